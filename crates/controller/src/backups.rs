//! The cluster's record of its last successful backup, the metrics that show it, and its continuous backups.
//!
//! Backups are taken and stored by a client, which reports them. Every gateway polls the record: an alert about
//! its age must not depend on the gateway that wrote it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_cluster::advice::ranges;
use evenkeel_cluster::health::ContinuousBackup;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::v1::RecordBackupRequest;
use evenkeel_protocol::v3::FollowerReport;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::Code;

use crate::clock::ticker;
use crate::system_store::{SystemStore, SystemStoreError};
use crate::{lost_writes, metric_definitions};

/// Holds a [`Backup`].
const LAST_KEY: &str = "backup/last";
/// Holds [`Reports`].
const REPORTS_KEY: &str = "backup/followers";
/// Holds [`Recent`].
const RECENT_KEY: &str = "backup/recent";
const RECENT_MAX: usize = 256;
const NAMES_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 256;
/// More than one, because a report may be stored although its sender has seen it fail.
const REPORTED_CUTS_MAX: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Stored, so the field names are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Backup {
    begun_at_unix_seconds: u64,
    records: u64,
}

/// When the last reported backups began, in Unix seconds. A cluster that was put back to a snapshot lacks those since.
/// Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Recent {
    begun_at: BTreeSet<u64>,
    /// Nothing is known about backups up to this time.
    dropped_through: u64,
}

impl Recent {
    /// Releases before 0.6.0 store only the `last` backup.
    fn of(stored: Option<&Self>, last: Option<Backup>) -> Self {
        let last = last.map(|last| last.begun_at_unix_seconds);
        let mut recent =
            stored.cloned().unwrap_or_else(|| Self { dropped_through: last.unwrap_or(0), ..Self::default() });
        recent.begun_at.extend(last);
        recent
    }

    fn with(mut self, begun_at: u64) -> Self {
        self.begun_at.insert(begun_at);
        while self.begun_at.len() > RECENT_MAX
            && let Some(oldest) = self.begun_at.pop_first()
        {
            self.dropped_through = self.dropped_through.max(oldest);
        }
        self
    }

    fn lacks(&self, begun_at: u64) -> bool {
        begun_at > self.dropped_through && !self.begun_at.contains(&begun_at)
    }
}

/// The continuous backups by name: `HOST:DIRECTORY#ID`, or only the directory for those of release 0.5.0.
type Reports = BTreeMap<String, Progress>;

/// Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Progress {
    every_ms: u64,
    /// The time of its newest cut. It never falls, and is never in the future.
    cut_at_unix_ms: u64,
    /// The times of its last cuts exactly as they were reported, newest first.
    reported_cuts: Vec<u64>,
}

/// Why a backup was not recorded, or a continuous backup not forgotten.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotRecorded {
    #[error("the backup is not of this cluster, whose UUID is {ours}; check the gateway's address")]
    OtherCluster { ours: String },
    #[error("another backup is waiting for the system group to record it; retry later")]
    Busy,
    #[error(
        "a continuous backup needs an interval, and a name of 1 to {NAME_BYTES_MAX} bytes without control characters; \
         choose another directory"
    )]
    BadFollower,
    #[error(
        "the cluster knows {NAMES_MAX} continuous backups already; remove one with `evenkeel backup forget`: {known:?}"
    )]
    TooManyFollowers { known: Vec<String> },
    #[error("no continuous backup has this name; the cluster knows {known:?}")]
    UnknownFollower { known: Vec<String> },
    #[error("several continuous backups write to a directory of this name; give one of {known:?}")]
    AmbiguousName { known: Vec<String> },
    #[error("the cluster has no recent report of this cut; begin a new chain")]
    UnknownCut,
    #[error(
        "partition {partitions} recovered from a loss, so keep the backup from before that; run `evenkeel restore BACKUP \
         --lost-writes`, or accept the records as they are with `evenkeel restore --abandon --partition {partitions}`, and back up again"
    )]
    LostWrites { partitions: String },
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl NotRecorded {
    /// The gRPC code, and the stable name of the error.
    pub fn code_and_reason(&self) -> (Code, &'static str) {
        match self {
            Self::OtherCluster { .. } => (Code::InvalidArgument, "BACKUP_OF_OTHER_CLUSTER"),
            Self::LostWrites { .. } => (Code::FailedPrecondition, "LOST_WRITES"),
            Self::UnknownCut => (Code::NotFound, "UNKNOWN_CUT"),
            Self::BadFollower | Self::AmbiguousName { .. } => (Code::InvalidArgument, "BAD_FOLLOWER"),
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
    let last = store.get(LAST_KEY).await?.map(|stored| stored.value);
    store
        .change(RECENT_KEY, |stored| Some(Recent::of(stored, last).with(request.begun_at_unix_seconds)))
        .await?;
    // A script that pipes a backup replaces the previous one once this succeeds.
    let unrestored = lost_writes::unrestored(store, topology).await?;
    if !unrestored.is_empty() {
        return Err(NotRecorded::LostWrites { partitions: ranges(&unrestored.into_iter().collect()) });
    }
    show(store.change(LAST_KEY, |stored| replacement(stored, reported, now)).await?);
    Ok(())
}

fn check_cluster(topology: &Topology, cluster_uuid: &str) -> Result<(), NotRecorded> {
    if topology.cluster_uuid.is_none() {
        return Err(SystemStoreError::starting().into());
    }
    if ClusterUuid::from_wire(cluster_uuid) != topology.cluster_uuid {
        return Err(NotRecorded::OtherCluster { ours: ClusterUuid::to_wire(topology.cluster_uuid) });
    }
    Ok(())
}

/// Records how far a continuous backup has come.
pub async fn record_progress(
    store: &SystemStore,
    topology: &Topology,
    report: &FollowerReport,
    now: SystemTime,
) -> Result<(), NotRecorded> {
    check_cluster(topology, &report.cluster_uuid)?;
    let name = &report.name;
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) || report.every_ms == 0
    {
        return Err(NotRecorded::BadFollower);
    }
    let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let with_report = |stored: Option<&Reports>| {
        let mut reports = stored.cloned().unwrap_or_default();
        // After an upgrade it takes the place of its old name, which would otherwise be behind for ever.
        let known = reports.remove(name).or_else(|| reports.remove(directory_of(name)?));
        let stored_cut = known.as_ref().map(|known| known.cut_at_unix_ms);
        let mut reported_cuts = known.unwrap_or_default().reported_cuts;
        if report.cut_at_unix_ms > 0 && !reported_cuts.contains(&report.cut_at_unix_ms) {
            reported_cuts.insert(0, report.cut_at_unix_ms);
            reported_cuts.truncate(REPORTED_CUTS_MAX);
        }
        let cut_at_unix_ms = newest_cut(stored_cut, report.cut_at_unix_ms, now);
        reports.insert(name.clone(), Progress { every_ms: report.every_ms, cut_at_unix_ms, reported_cuts });
        (reports.len() <= NAMES_MAX).then_some(reports)
    };
    let reports = store.change(REPORTS_KEY, with_report).await?.unwrap_or_default();
    if reports.contains_key(name) {
        Ok(())
    } else {
        Err(NotRecorded::TooManyFollowers { known: reports.into_keys().collect() })
    }
}

/// Fails unless a continuous backup has lately reported this cut. A cluster whose disks were put back to a snapshot
/// from before the cut has lost that report too. Without a name, it asks about the full backup that began then.
pub async fn confirm_cut(
    store: &SystemStore,
    topology: &Topology,
    report: &FollowerReport,
) -> Result<(), NotRecorded> {
    check_cluster(topology, &report.cluster_uuid)?;
    let cut = report.cut_at_unix_ms;
    if report.name.is_empty() {
        let last = store.get(LAST_KEY).await?.map(|stored| stored.value);
        let recent = store.get(RECENT_KEY).await?.map(|stored| stored.value);
        let is_unknown = Recent::of(recent.as_ref(), last).lacks(cut / 1000);
        return if is_unknown { Err(NotRecorded::UnknownCut) } else { Ok(()) };
    }
    let has_cut = |known: &Progress| known.cut_at_unix_ms == cut || known.reported_cuts.contains(&cut);
    if reports(store).await?.values().any(has_cut) { Ok(()) } else { Err(NotRecorded::UnknownCut) }
}

/// The continuous backups, and when the last full backup up to a time began. With the time 0 it is the last successful
/// one, which is from before any loss that awaits its restore.
pub async fn known(
    store: &SystemStore,
    until_unix_ms: u64,
) -> Result<(Vec<FollowerReport>, u64), NotRecorded> {
    let begun_at = match until_unix_ms / 1000 {
        0 => store.get::<Backup>(LAST_KEY).await?.map(|last| last.value.begun_at_unix_seconds),
        until => store
            .get::<Recent>(RECENT_KEY)
            .await?
            .and_then(|it| it.value.begun_at.range(..until).last().copied()),
    };
    let followers =
        reports(store).await?.into_iter().map(|(name, Progress { every_ms, cut_at_unix_ms, .. })| {
            FollowerReport { name, every_ms, cut_at_unix_ms, ..FollowerReport::default() }
        });
    Ok((followers.collect(), begun_at.unwrap_or(0).saturating_mul(1000)))
}

/// The directory in a name of the form `HOST:DIRECTORY#ID`.
fn directory_of(name: &str) -> Option<&str> {
    Some(name.split_once(':')?.1.rsplit_once('#')?.0)
}

/// A restart without a cut renews nothing, or a continuous backup that keeps crashing would never be behind.
fn newest_cut(stored: Option<u64>, reported: u64, now: u64) -> u64 {
    match (stored, reported) {
        (None, 0) => now,
        _ => reported.max(stored.unwrap_or(0)).min(now),
    }
}

/// Forgets a continuous backup, until it reports again. Its directory stands for its name, unless others share that.
pub async fn forget(store: &SystemStore, name: &str) -> Result<(), NotRecorded> {
    let known = reports(store).await?;
    let in_directory: Vec<String> =
        known.keys().filter(|known| directory_of(known) == Some(name)).cloned().collect();
    let name = match &in_directory[..] {
        _ if known.contains_key(name) => name,
        [only] => only,
        [] => return Err(NotRecorded::UnknownFollower { known: known.into_keys().collect() }),
        _ => return Err(NotRecorded::AmbiguousName { known: in_directory }),
    };
    let without = |stored: Option<&Reports>| {
        let mut reports = stored?.clone();
        reports.remove(name).map(|_| reports)
    };
    store.change(REPORTS_KEY, without).await?;
    Ok(())
}

async fn reports(store: &SystemStore) -> Result<Reports, SystemStoreError> {
    Ok(store.get(REPORTS_KEY).await?.map(|stored| stored.value).unwrap_or_default())
}

pub(crate) async fn continuous_backups(
    store: &SystemStore,
) -> Result<BTreeMap<String, ContinuousBackup>, SystemStoreError> {
    let backups =
        reports(store).await?.into_iter().map(|(name, Progress { every_ms, cut_at_unix_ms, .. })| {
            let cut_at = UNIX_EPOCH + Duration::from_millis(cut_at_unix_ms);
            (name, ContinuousBackup { every: Duration::from_millis(every_ms), cut_at })
        });
    Ok(backups.collect())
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

/// Keeps the metrics current until the topology closes. They are absent until the first read, so that 0 always
/// means that there was no backup.
pub(crate) async fn run_gauges(store: SystemStore, mut topology: watch::Receiver<SharedTopology>) {
    let mut poll = ticker(POLL_INTERVAL);
    loop {
        poll.tick().await;
        if topology.wait_for(|view| view.is_system_group_ready()).await.is_err() {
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
    fn a_later_backup_does_not_vouch_for_a_forgotten_one() {
        let upgraded = Recent::of(None, Some(Backup { begun_at_unix_seconds: 20, records: 1 })).with(40);
        assert_eq!([10, 20, 30, 40, 50].map(|at| upgraded.lacks(at)), [false, false, true, false, true]);
        let busy = (100..1_000).fold(upgraded, Recent::with);
        assert!(busy.begun_at.len() == RECENT_MAX && !busy.lacks(40) && busy.lacks(1_000));
    }

    #[test]
    fn only_a_newer_cut_renews_a_continuous_backup() {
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
