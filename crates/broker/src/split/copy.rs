//! Sends the parent's rows to the child, one import at a time.

use std::io;

use bytes::Bytes;
use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1::import::{Activate, Record};
use evenkeel_protocol::internal::v1::{Import, SplitState};
use evenkeel_raft_storage::SplitSource;
use prost::Message;

use super::decisions::next_delay;
use super::pair::Pair;

/// The scan resumes after this many consecutive imports of changes, so that writes cannot starve it.
const CHANGES_BEFORE_SCAN_MAX: usize = 64;
/// After this many consecutive imports of changes, the parent seals whatever its backlog. Delaying its writes has
/// not helped by then.
const CHANGES_BEFORE_SEAL_MAX: usize = 1_024;
/// Most bytes in an import of the scan, because other partitions' writes wait while it is applied. Imports of changes
/// are larger: they must outrun the parent's writes.
const SCAN_BYTES_MAX: usize = 64 << 10;
/// Most deletes in one import. Each reads its record.
const LEFTOVERS_MAX: usize = 256;
/// The parent seals once the backlog is at most an import's size divided by this. The moving keys are unavailable
/// while that backlog is sent.
const SEAL_SHARE: usize = 8;
/// After this many consecutive imports of changes, a backlog of one whole import is small enough to seal.
const SEAL_TRIES: usize = 3;

/// Deletes what an earlier attempt has left in the child, beginning with these keys.
pub async fn delete_leftovers(pair: &mut Pair, mut keys: Vec<Bytes>) -> Result<(), String> {
    while !keys.is_empty() && !has_bug!(KeepOldCopy) {
        let rest = keys.split_off(keys.len().min(LEFTOVERS_MAX));
        let keys_after = keys.last().filter(|_| rest.is_empty()).cloned();
        let records = keys.into_iter().map(|key| Record { key, stored: Bytes::new() }).collect();
        let import = Import { records, ..Import::default() };
        pair.pace(import.records.len(), import.encoded_len()).await;
        keys = [rest, pair.import(import, keys_after).await?.keys].concat();
    }
    Ok(())
}

/// Copies while the parent still serves the moving keys, until the scan is complete and the backlog is small enough
/// to seal. Returns `None` if the doubling was cancelled.
pub async fn copy_while_serving(
    pair: &mut Pair,
    mut source: SplitSource,
) -> Result<Option<SplitSource>, String> {
    let estimate = pair.replica.reader().records_bytes() / 2;
    pair.report_progress(|progress| (progress.bytes, progress.bytes_done) = (estimate, 0));
    let mut changes_in_a_row = 0;
    while pair.may_copy() {
        pair.check_preconditions()?;
        let import;
        let backlog = source.backlog_bytes();
        let changes_max =
            if source.has_scanned() { CHANGES_BEFORE_SEAL_MAX } else { CHANGES_BEFORE_SCAN_MAX };
        let share = if source.has_scanned() && changes_in_a_row < SEAL_TRIES { SEAL_SHARE } else { 1 };
        if backlog > pair.import_bytes() / share && changes_in_a_row < changes_max {
            (source, import) = read(pair, source, SplitSource::changes).await?;
            pair.import(import, None).await?;
            let writes = pair.replica.splitting();
            writes.set_delay(next_delay(
                writes.delay(),
                [backlog, source.backlog_bytes()],
                pair.import_bytes(),
            ));
            changes_in_a_row += 1;
        } else if source.has_scanned() {
            return Ok(Some(source));
        } else {
            (source, import) =
                read(pair, source, |source, bytes| source.scan(bytes.min(SCAN_BYTES_MAX))).await?;
            let copied: usize =
                import.records.iter().map(|record| record.key.len() + record.stored.len()).sum();
            pair.pace(import.records.len(), import.encoded_len()).await;
            pair.import(import, None).await?;
            pair.report_progress(|progress| {
                progress.bytes_done += copied as u64;
                progress.bytes = progress.bytes.max(progress.bytes_done);
            });
            let writes = pair.replica.splitting();
            writes.set_delay(writes.delay() / 2);
            changes_in_a_row = 0;
        }
    }
    Ok(None)
}

/// Sends the remaining backlog, activates the child with the last import, and returns the child's state. The loop
/// ends because the backlog of a sealed parent does not grow.
pub async fn copy_after_seal(
    pair: &mut Pair,
    mut source: SplitSource,
    activate: Activate,
) -> Result<SplitState, String> {
    assert!(source.has_scanned(), "a child is activated only with a complete copy");
    loop {
        let import;
        (source, import) = read(pair, source, SplitSource::changes).await?;
        let activate = (source.backlog_bytes() == 0).then_some(activate);
        let response = pair.import(Import { activate, ..import }, None).await?;
        if activate.is_some() {
            return Ok(response.state.unwrap_or_default());
        }
    }
}

async fn read(
    pair: &Pair,
    mut source: SplitSource,
    part: fn(&mut SplitSource, usize) -> io::Result<Import>,
) -> Result<(SplitSource, Import), String> {
    let bytes_max = pair.import_bytes();
    let read = pair
        .replica
        .reader()
        .off_runtime(move |_| part(&mut source, bytes_max).map(|import| (source, import)));
    read.await.flatten().map_err(|error| error.to_string())
}
