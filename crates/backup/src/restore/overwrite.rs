//! Tells the operator how much `--overwrite` will undo, or `--keep-existing` will leave, before it writes anything.

use std::collections::BTreeSet;

use evenkeel_admin::import::writers::Existing;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::readable;
use evenkeel_admin::window::Window;
use evenkeel_client::Client;
use evenkeel_protocol::v1::Consistency;
use futures::{TryStreamExt, stream};

use super::prepared::Prepared;
use super::present::Present;
use crate::error::Error;
use crate::format::listed;
use crate::lineage::Survivor;
use crate::progress::Progress;

/// Each holds a record of the backup and one of the cluster.
pub const GETS_IN_FLIGHT_MAX: usize = 64;

/// Whether this is what `--overwrite` asks for.
pub fn replaces(existing: Existing) -> bool {
    matches!(existing, Existing::Replace | Existing::ReplaceUnlessLocked)
}

/// Compares the backup's records with the cluster's, and returns how many would be replaced.
///
/// Fails for partitions that are named after the loss of their majority, unless their survivor was behind the backup.
/// That is an attempt to get lost writes back, which would undo those that have survived.
pub async fn announce(client: &Client, prepared: &Prepared, overwrites: bool) -> Result<u64, Error> {
    let progress = Progress::of_lines("compared");
    let window = &Window::default();
    let gets = stream::iter(prepared.records()).map_ok(|item| async move {
        let permit = window.admit(item.key.len() + item.value.len()).await;
        let current = permit.client(client).get_with_ttl(item.key.clone(), Consistency::Linearizable).await?;
        Ok::<_, Error>((item, current))
    });
    let mut gets = Box::pin(gets.try_buffer_unordered(GETS_IN_FLIGHT_MAX));
    let (mut replaced, mut missing, mut example) = (0_u64, 0_u64, None);
    while let Some((item, current)) = gets.try_next().await? {
        progress.bar.inc(1);
        match current {
            None => missing += 1,
            Some(record) if record.value == item.value && record.ttl_ms == item.ttl_ms => {}
            Some(record) => {
                replaced += 1;
                example.get_or_insert_with(|| format!(", such as {:?},", readable(&record.key)));
            }
        }
    }
    drop(progress);
    // Only the backup's own cluster can have deleted a record that it lacks.
    if replaced == 0 && (missing == 0 || !prepared.plan.is_own || !overwrites) {
        return Ok(0);
    }
    let example = example.unwrap_or_default();
    let at = prepared.backup.newest().at();
    if !overwrites {
        note(format_args!(
            "warning: {replaced} records{example} had other values as of {at}; they stay, unless you give --overwrite"
        ));
        return Ok(0);
    }
    let effect = format!(
        "--overwrite replaces {replaced} records{example} with their values as of {at}, and writes {missing} that are missing or were deleted"
    );
    let spared = Box::pin(spared_partitions(client, prepared)).await?;
    if !spared.is_empty() {
        return Err(Error::Conflict(format!(
            "partition {} has recovered from a survivor that may be newer than this backup, and {effect}; nothing was \
             written. To add only what the survivor lacks, give --lost-writes instead of --partition and --overwrite. \
             To go back in time all the same, leave --partition out",
            listed(&spared)
        )));
    }
    note(format_args!("warning: {effect}"));
    Ok(replaced)
}

/// Those of `--partition` that have lost a majority since the backup, and are not known to be behind it.
async fn spared_partitions(client: &Client, prepared: &Prepared) -> Result<BTreeSet<u32>, Error> {
    let (Some(only), true) = (&prepared.wanted.only, prepared.plan.is_own) else {
        return Ok(BTreeSet::new());
    };
    let mut forks = Present::read(client, only.serving().collect()).await?.forks(prepared.backup.last());
    forks.retain(|_, survivor| !matches!(survivor, Survivor::Behind { .. }));
    Ok(forks.into_keys().collect())
}
