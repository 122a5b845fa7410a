//! Notices that a cluster was put back to snapshots since the previous backup in a destination.
//!
//! No broker notices that, and their positions soon pass the backup's again. But the system group has gone back too,
//! and no longer has the record of that backup. The next backup counts this in [`Header::reverts`], and later ones
//! inherit the count, so none of them supersedes the last one before the revert.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use evenkeel_client::Client;
use evenkeel_input::Stream;
use evenkeel_protocol::ClusterUuid;

use crate::directory::{self, digits};
use crate::format::{Header, Time};
use crate::reporter::{Confirmation, CutId, Reporter};

/// A backup matters most when the system group does not respond, so it waits only this long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The first line of this file, if it is a backup.
pub fn header_of(file: &Path) -> Option<Header> {
    Header::read(Stream::new(File::open(file).ok()?).ok()?).ok()
}

/// The first line of the cluster's newest readable full backup in a directory.
pub fn newest_header(path: &Path, cluster: Option<ClusterUuid>) -> Option<Header> {
    let (chains, ours) = (directory::list(path).ok()?, digits(cluster));
    let fulls =
        chains.iter().filter(|chain| chain.last().cluster == ours).map(|chain| chain.full().file_name());
    // By the count first, because the clock may have gone back with the snapshot.
    fulls.filter_map(|name| header_of(&path.join(name))).max_by_key(|header| header.reverts)
}

/// The count for the backup that follows `previous`.
pub async fn count_after(client: &Client, previous: Option<Header>) -> u32 {
    let Some(previous) = previous else { return 0 };
    previous.reverts.saturating_add(is_unconfirmed(client, &previous).await.into())
}

/// Whether the cluster fails to confirm this full backup. Without an answer, the backup stays as if it were forgotten.
pub async fn is_unconfirmed(client: &Client, backup: &Header) -> bool {
    // A backup of some partitions is never recorded.
    let (Ok(begun_at), true) = (backup.begun_at.parse::<Time>(), backup.only.is_empty()) else {
        return false;
    };
    let cut = CutId { cluster: backup.cluster(), gateway_unix_ms: begun_at.unix_ms() };
    let unnamed = Reporter::new(client.clone(), String::new(), Duration::ZERO);
    !matches!(tokio::time::timeout(TIMEOUT, unnamed.confirm(cut)).await, Ok(Ok(answer)) if answer != Confirmation::Forgotten)
}
