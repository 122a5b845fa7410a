//! Tells the operator how much `--overwrite` will undo, and what a restore leaves with another value.

use std::collections::BTreeSet;

use bytes::Bytes;
use evenkeel_admin::import::writers::Existing;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::quoted;
use evenkeel_admin::window::Window;
use evenkeel_client::Client;
use evenkeel_protocol::v1::Consistency;
use futures::{TryStreamExt, stream};

use super::command_line;
use super::differences::{BACKUP, CLUSTER, list};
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

/// Records of the cluster that have another value or TTL in the backup.
#[derive(Default)]
pub struct Differing {
    pub count: u64,
    /// The key of one.
    pub example: Option<Bytes>,
}

impl Differing {
    fn described(&self) -> String {
        let example = self.example.as_ref().map(|key| format!(", such as {},", quoted(key)));
        format!("{} records{}", self.count, example.unwrap_or_default())
    }

    /// Says that they stay, and how to see them.
    pub fn warn(&self, prepared: &Prepared, existing: Existing) {
        if self.count == 0 {
            return;
        }
        let why = if replaces(existing) {
            "because they are key locks that are held"
        } else {
            "unless you give --overwrite, which also replaces those that are later in the cluster"
        };
        note(format_args!(
            "warning: {} had other values as of {}; they stay, {why}. `{}` lists both values of each",
            self.described(),
            prepared.backup.newest().at(),
            command_line::with_diff()
        ));
    }
}

/// Reads the backup's keys from the cluster, and `lists` those that differ or are missing. Also returns how many are missing.
pub async fn compare(client: &Client, prepared: &Prepared, lists: bool) -> Result<(Differing, u64), Error> {
    let progress = Progress::of_lines("compared");
    let window = &Window::default();
    let gets = stream::iter(prepared.records()).map_ok(|item| async move {
        let permit = window.admit(item.key.len() + item.value.len()).await;
        let current = permit.client(client).get_with_ttl(item.key.clone(), Consistency::Linearizable).await?;
        Ok::<_, Error>((item, current))
    });
    let mut gets = Box::pin(gets.try_buffer_unordered(GETS_IN_FLIGHT_MAX));
    let mut differing = Differing::default();
    let mut missing = 0;
    while let Some((item, current)) = gets.try_next().await? {
        progress.bar.inc(1);
        match current {
            None => {
                if lists {
                    list(BACKUP, &item.key, &item.value, item.ttl_ms)?;
                }
                missing += 1;
            }
            Some(record) if record.value == item.value && record.ttl_ms == item.ttl_ms => {}
            Some(record) => {
                if lists {
                    list(CLUSTER, &record.key, &record.value, record.ttl_ms)?;
                    list(BACKUP, &item.key, &item.value, item.ttl_ms)?;
                }
                differing.count += 1;
                differing.example.get_or_insert(item.key);
            }
        }
    }
    Ok((differing, missing))
}

/// Says what `--overwrite` will do, and returns how many records it replaces.
///
/// Fails for partitions that are named after the loss of their majority, unless their survivor was behind the backup.
/// That is an attempt to get lost writes back, which would undo those that have survived.
pub async fn announce(client: &Client, prepared: &Prepared) -> Result<u64, Error> {
    let (differing, missing) = Box::pin(compare(client, prepared, false)).await?;
    // Only the backup's own cluster can have deleted a record that it lacks.
    if differing.count == 0 && (missing == 0 || !prepared.plan.is_own) {
        return Ok(0);
    }
    let effect = format!(
        "--overwrite replaces {} with their values as of {}, and writes {missing} that are missing or were deleted",
        differing.described(),
        prepared.backup.newest().at()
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
    Ok(differing.count)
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
