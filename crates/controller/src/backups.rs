//! The cluster's record of its last successful backup, the metrics that show it, and the backups that follow it.
//!
//! Backups are taken and stored by a client, which reports them. Every gateway polls the record: an alert about
//! its age must not depend on the gateway that wrote it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_cluster::health::Follower;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::v1::RecordBackupRequest;
use evenkeel_protocol::v3::FollowerReport;
use evenkeel_protocol::{ClusterUuid, ClusterVersion};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::Code;

use crate::clock::ticker;
use crate::metric_definitions;
use crate::system_store::{Expect, SystemStore, SystemStoreError};

/// Holds a [`Backup`], from cluster version 0.3.
const LAST_KEY: &str = "backup/last";
/// Holds the Unix time of the last backup that may have lost TTLs or rules. Earlier releases ignore it.
const LOSSY_KEY: &str = "backup/lossy";
/// Holds [`Followers`]. Releases before 0.5.0 ignore it.
const FOLLOWERS_KEY: &str = "backup/followers";
const FOLLOWERS_MAX: usize = 16;
const FOLLOWER_NAME_BYTES_MAX: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Stored, so the field names are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Backup {
    begun_at_unix_seconds: u64,
    records: u64,
}

/// By name.
type Followers = BTreeMap<String, Progress>;

/// Stored, so the field names are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Progress {
    every_ms: u64,
    cut_at_unix_ms: u64,
}

/// Why a backup was not recorded, or a follower not forgotten.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRecorded {
    #[error(
        "backups are recorded from cluster version 0.3, and the cluster is at {version}; upgrade every broker and \
         remove cluster.version_max from their settings"
    )]
    ClusterVersionTooLow { version: ClusterVersion },
    #[error("the backup is not of this cluster, whose UUID is {ours}; check the gateway's address")]
    OtherCluster { ours: String },
    #[error("another backup is waiting for the system group to record it; retry later")]
    Busy,
    #[error(
        "a follower needs an interval, and a name of 1 to {FOLLOWER_NAME_BYTES_MAX} bytes without control characters; \
         choose another directory"
    )]
    BadFollower,
    #[error(
        "the cluster knows {FOLLOWERS_MAX} followers already; remove one with `evenkeel backup forget`: {known:?}"
    )]
    TooManyFollowers { known: Vec<String> },
    #[error("no follower has this name; the cluster knows {known:?}")]
    UnknownFollower { known: Vec<String> },
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl NotRecorded {
    /// The gRPC code, and the stable name of the error.
    pub fn code_and_reason(&self) -> (Code, &'static str) {
        match self {
            Self::ClusterVersionTooLow { .. } => (Code::Unimplemented, "CLUSTER_VERSION_TOO_LOW"),
            Self::OtherCluster { .. } => (Code::InvalidArgument, "BACKUP_OF_OTHER_CLUSTER"),
            Self::BadFollower => (Code::InvalidArgument, "BAD_FOLLOWER"),
            Self::TooManyFollowers { .. } => (Code::FailedPrecondition, "TOO_MANY_FOLLOWERS"),
            Self::UnknownFollower { .. } => (Code::NotFound, "UNKNOWN_FOLLOWER"),
            Self::Busy | Self::Store(_) => (Code::Unavailable, "SYSTEM_GROUP_UNAVAILABLE"),
        }
    }
}

/// Records a backup, unless a later one is recorded already.
pub async fn record(
    store: &SystemStore,
    topology: &Topology,
    request: &RecordBackupRequest,
    now: SystemTime,
) -> Result<(), NotRecorded> {
    check_cluster(topology, &request.cluster_uuid)?;
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let reported = Backup { begun_at_unix_seconds: request.begun_at_unix_seconds, records: request.records };
    show(store.change(LAST_KEY, |stored| replacement(stored, reported, now)).await?);
    Ok(())
}

fn check_cluster(topology: &Topology, cluster_uuid: &str) -> Result<(), NotRecorded> {
    if topology.is_version_pending(ClusterVersion::V0_3) {
        return Err(SystemStoreError::starting().into());
    }
    if topology.cluster_version < ClusterVersion::V0_3 {
        return Err(NotRecorded::ClusterVersionTooLow { version: topology.cluster_version });
    }
    if ClusterUuid::from_wire(cluster_uuid) != topology.cluster_uuid {
        return Err(NotRecorded::OtherCluster { ours: ClusterUuid::to_wire(topology.cluster_uuid) });
    }
    Ok(())
}

/// Records how far a following backup has come.
pub async fn record_follower(
    store: &SystemStore,
    topology: &Topology,
    report: &FollowerReport,
    now: SystemTime,
) -> Result<(), NotRecorded> {
    check_cluster(topology, &report.cluster_uuid)?;
    let name = &report.name;
    if !(1..=FOLLOWER_NAME_BYTES_MAX).contains(&name.len())
        || name.contains(char::is_control)
        || report.every_ms == 0
    {
        return Err(NotRecorded::BadFollower);
    }
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let with_report = |stored: Option<&Followers>| {
        let mut followers = stored.cloned().unwrap_or_default();
        let cut_at_unix_ms =
            newest_cut(followers.get(name).map(|known| known.cut_at_unix_ms), report.cut_at_unix_ms, now);
        followers.insert(name.clone(), Progress { every_ms: report.every_ms, cut_at_unix_ms });
        (followers.len() <= FOLLOWERS_MAX).then_some(followers)
    };
    let followers = store.change(FOLLOWERS_KEY, with_report).await?.unwrap_or_default();
    if followers.contains_key(name) {
        Ok(())
    } else {
        Err(NotRecorded::TooManyFollowers { known: followers.into_keys().collect() })
    }
}

/// A restart without a cut renews nothing, or a follower that keeps crashing would never be behind.
fn newest_cut(stored: Option<u64>, reported: u64, now: u64) -> u64 {
    match (stored, reported) {
        (None, 0) => now,
        _ => reported.max(stored.unwrap_or(0)).min(now),
    }
}

/// Forgets a following backup, until it reports again.
pub async fn forget_follower(store: &SystemStore, name: &str) -> Result<(), NotRecorded> {
    let known = followers(store).await?;
    if !known.contains_key(name) {
        return Err(NotRecorded::UnknownFollower { known: known.into_keys().collect() });
    }
    let without = |stored: Option<&Followers>| {
        let mut followers = stored?.clone();
        followers.remove(name).map(|_| followers)
    };
    store.change(FOLLOWERS_KEY, without).await?;
    Ok(())
}

pub(crate) async fn followers(store: &SystemStore) -> Result<BTreeMap<String, Follower>, SystemStoreError> {
    let stored = store.get::<Followers>(FOLLOWERS_KEY).await?.map(|stored| stored.value).unwrap_or_default();
    let followers = stored.into_iter().map(|(name, Progress { every_ms, cut_at_unix_ms })| {
        let cut_at = UNIX_EPOCH + Duration::from_millis(cut_at_unix_ms);
        (name, Follower { every: Duration::from_millis(every_ms), cut_at })
    });
    Ok(followers.collect())
}

/// What to store, if anything. A time in the future would silence the alert until then, so none is stored or kept.
fn replacement(stored: Option<&Backup>, reported: Backup, now: u64) -> Option<Backup> {
    let began = reported.begun_at_unix_seconds.min(now);
    let is_later =
        |stored: &Backup| began < stored.begun_at_unix_seconds && stored.begun_at_unix_seconds <= now;
    (!stored.is_some_and(is_later)).then_some(Backup { begun_at_unix_seconds: began, ..reported })
}

/// `None` if no backup is recorded.
pub(crate) async fn last_begun_at(store: &SystemStore) -> Result<Option<SystemTime>, SystemStoreError> {
    let last = store.get::<Backup>(LAST_KEY).await?;
    Ok(last.and_then(|last| UNIX_EPOCH.checked_add(Duration::from_secs(last.value.begun_at_unix_seconds))))
}

/// Records that a backup may have lost TTLs or rules, so that every gateway warns of it.
pub async fn record_lossy(store: &SystemStore, now: SystemTime) -> Result<(), SystemStoreError> {
    let seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    store.put(LOSSY_KEY, &seconds, Expect::Anything).await.map(drop)
}

pub(crate) async fn last_lossy_at(store: &SystemStore) -> Result<Option<SystemTime>, SystemStoreError> {
    let last = store.get::<u64>(LOSSY_KEY).await?;
    Ok(last.and_then(|last| UNIX_EPOCH.checked_add(Duration::from_secs(last.value))))
}

/// Keeps the metrics current until the topology closes. They are absent until the first read, so that 0 always
/// means that there was no backup.
pub(crate) async fn run_gauges(store: SystemStore, mut topology: watch::Receiver<SharedTopology>) {
    let mut poll = ticker(POLL_INTERVAL);
    loop {
        poll.tick().await;
        let is_ready =
            |view: &SharedTopology| view.cluster_version >= ClusterVersion::V0_3 && view.has_system_leader();
        if topology.wait_for(is_ready).await.is_err() {
            return;
        }
        match store.get(LAST_KEY).await {
            Ok(stored) => show(stored.map(|stored| stored.value)),
            Err(error) => tracing::debug!("the metrics of the last backup may be stale: {error}"),
        }
    }
}

fn show(last: Option<Backup>) {
    let Backup { begun_at_unix_seconds, records } = last.unwrap_or_default();
    metric_definitions::last_backup(begun_at_unix_seconds, records);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_cut_renews_a_follower() {
        let table = [
            ("it starts", None, 0, 100),
            ("it restarts without a cut", Some(40), 0, 40),
            ("a newer cut", Some(40), 50, 50),
            ("a delayed report", Some(60), 50, 60),
            ("a clock is ahead", Some(60), 500, 100),
        ];
        for (name, stored, reported, expected) in table {
            assert_eq!(newest_cut(stored, reported, 100), expected, "{name}");
        }
    }

    #[test]
    fn the_latest_backup_is_kept_and_none_is_in_the_future() {
        let at = |begun_at_unix_seconds| Backup { begun_at_unix_seconds, records: 7 };
        let table = [
            ("the first", None, 50, Some(50)),
            ("a later one", Some(40), 50, Some(50)),
            ("an old file is verified", Some(60), 50, None),
            ("the client's clock is ahead", Some(60), 500, Some(100)),
            ("a gateway's clock was ahead", Some(500), 50, Some(50)),
        ];
        for (name, stored, reported, expected) in table {
            assert_eq!(replacement(stored.map(at).as_ref(), at(reported), 100), expected.map(at), "{name}");
        }
    }
}
