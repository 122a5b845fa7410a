//! Monitors free disk space. A broker that runs out still serves reads, and leads only what no other broker
//! can.
//!
//! | headroom | client writes | entries from leaders | leadership |
//! | --- | --- | --- | --- |
//! | enough | accepted | accepted | as usual |
//! | low: less than `data.free_bytes_min` free | only deletes, touches and checks | accepted | transferred to brokers with space |
//! | none: less than an eighth of that, or the WAL hit a full disk | refused | commands refused, so the replica lags | the same |
//!
//! Space borrowed by compactions is returned soon. It counts as free until there is no headroom at all, so it
//! causes no refusals.
//!
//! While headroom is low, snapshots are received one at a time and aborted before it runs out. A snapshot is
//! written beside the data that it replaces, and a full database could not clean up an unfinished one.
//!
//! So a broker stops growing early, and the remaining space serves votes, purges and snapshots. Part of it is
//! reserved in a file that is released when headroom runs out, in case other programs have used the rest. An
//! eighth of that file stays for the cluster map: a broker must store it before it can delete a replica. If
//! the WAL hits a full disk anyway, it waits. To avoid flapping, a level is left only with an eighth more
//! than its threshold.
//!
//! Cost: one system call every [`POLL_INTERVAL`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::{Command, DataDirectory, DiskSpace, Offload, StateStore};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::metric_definitions as metric;

/// At 400 MB/s, 100 MB are written between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Headroom is `None` below this fraction of `data.free_bytes_min`.
const NONE_SHARE: u64 = 8;
/// The reserve file is this fraction of `data.free_bytes_min`…
const RESERVE_SHARE: u64 = 8;
/// …up to this much.
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// No snapshot is received below this fraction of `data.free_bytes_min`.
const SNAPSHOT_SHARE: u64 = 2;

/// The WAL may use this fraction of the disk or, without headroom, of `data.free_bytes_min`…
const LOG_SHARE: u64 = 4;
/// …up to this much, since all of it is read when the broker starts.
const LOG_BYTES_MAX: u64 = 8 << 30;
/// The WAL is trimmed once free space is within a quarter of `data.free_bytes_min`, or within this much.
/// Trimming takes time, and some space itself.
const TRIM_MARGIN_BYTES_MIN: u64 = 128 << 20;

/// Retained changes may use this fraction of the disk, and always enough for watchers that keep up.
const CHANGES_SHARE: u64 = 8;
pub const CHANGES_BYTES_MIN: u64 = 16 << 20;
/// An exporter's backlog leaves this fraction of the spare space to compactions, which must free it again.
const COMPACTION_SHARE: u64 = 8;

/// Twice what a compaction needs to start. With less, deleting a cancelled copy would free nothing.
const COPY_RESERVE_BYTES_MIN: u64 = 96 << 20;

/// The free space that splits and moves must leave. It is 0 if `data.free_bytes_min` disables the check. Pure.
pub fn copy_reserve(free_bytes_min: u64) -> u64 {
    if free_bytes_min == 0 { 0 } else { free_bytes_min.max(COPY_RESERVE_BYTES_MIN) }
}

/// How much disk space is left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Headroom {
    /// Hardly any: nothing may grow.
    Exhausted,
    /// Little: new client writes are refused.
    Low,
    /// At least `data.free_bytes_min`.
    #[default]
    Enough,
}

impl Headroom {
    /// Whether this group may grow. Pure.
    pub fn lets_grow(self, group: PartitionId) -> bool {
        // The system group is small, and operators need it most when disks are full.
        self == Self::Enough || self == Self::Low && group == SYSTEM_GROUP
    }

    /// Whether a write to this group is accepted. Pure.
    pub fn accepts(self, group: PartitionId, command: &Command) -> bool {
        // Deletes free space, and sessions must not expire for lack of it.
        self.lets_grow(group) || self == Self::Low && adds_nothing(command)
    }
}

fn adds_nothing(Command(bytes): &Command) -> bool {
    let deletes = |write: &BatchOperation| {
        matches!(
            write.operation,
            Some(Operation::Delete(_) | Operation::Touch(_) | Operation::Check(_) | Operation::Get(_))
        )
    };
    let command = pb::Command::decode(bytes.clone());
    command.is_ok_and(|command| !command.operations.is_empty() && command.operations.iter().all(deletes))
}

/// The headroom with `free` bytes free, `borrowed` more held by compactions, and `least` required.
/// `wal_is_full` says that the WAL hit a full disk. Pure.
fn judge(before: Headroom, free: u64, borrowed: u64, least: u64, wal_is_full: bool) -> Headroom {
    let more = |bytes: u64, wanted: bool| if wanted { bytes.saturating_add(bytes / 8) } else { bytes };
    if wal_is_full || free < more(least / NONE_SHARE, before == Headroom::Exhausted) {
        Headroom::Exhausted
    } else if free.saturating_add(borrowed) < more(least, before != Headroom::Enough) {
        Headroom::Low
    } else {
        Headroom::Enough
    }
}

/// The WAL's budget in bytes, given that it holds `held`: a fraction of the disk, or very little without
/// headroom. Pure.
fn log_bytes_max(headroom: Headroom, space: Option<DiskSpace>, least: u64, held: u64) -> u64 {
    let hardly_any = (least / LOG_SHARE).min(LOG_BYTES_MAX);
    match (headroom, space) {
        (Headroom::Enough, Some(space)) => {
            let left = spare_bytes(space, least, held);
            (space.size_bytes / LOG_SHARE).min(LOG_BYTES_MAX).min(left.max(hardly_any))
        }
        (Headroom::Enough, None) => LOG_BYTES_MAX,
        (Headroom::Low | Headroom::Exhausted, _) => hardly_any,
    }
}

/// The budget for retained changes, given that they take `held`. They go before any write is refused. Pure.
fn changes_bytes_max(space: Option<DiskSpace>, least: u64, held: u64) -> u64 {
    let Some(space) = space else { return u64::MAX };
    (space.size_bytes / CHANGES_SHARE).min(spare_bytes(space, least, held)).max(CHANGES_BYTES_MIN)
}

/// The same for changes that exporters still need. They too go before any write is refused. Pure.
fn backlog_bytes_max(space: Option<DiskSpace>, least: u64, held: u64) -> u64 {
    let spare = space.map_or(u64::MAX, |space| spare_bytes(space, least, held));
    spare - spare / COMPACTION_SHARE
}

/// What a user of `held` bytes may take, and still be trimmed before writes are refused. Pure.
fn spare_bytes(space: DiskSpace, least: u64, held: u64) -> u64 {
    let spared = least.saturating_add((least / 4).max(TRIM_MARGIN_BYTES_MIN));
    held.saturating_add(space.free_bytes).saturating_sub(spared)
}

/// Cheap handle.
#[derive(Clone)]
pub struct FreeSpace {
    data: Arc<DataDirectory>,
    store: StateStore,
    offload: Offload,
    /// 0 disables the check.
    free_bytes_min: u64,
    node: u64,
    headroom: watch::Sender<Headroom>,
    /// As of the last poll.
    free_bytes: Arc<AtomicU64>,
    /// Held by the one snapshot that may be received while headroom is low.
    snapshot_turn: Arc<Semaphore>,
}

impl FreeSpace {
    pub fn new(data: Arc<DataDirectory>, store: StateStore, offload: Offload, free_bytes_min: u64) -> Self {
        let (headroom, snapshot_turn) = (watch::Sender::new(Headroom::Enough), Arc::new(Semaphore::new(1)));
        let free_bytes = Arc::new(AtomicU64::new(u64::MAX));
        let node = data.node_id().0;
        Self { data, store, offload, free_bytes_min, node, headroom, free_bytes, snapshot_turn }
    }

    /// The current headroom.
    pub fn headroom(&self) -> Headroom {
        *self.headroom.borrow()
    }

    /// Admits a snapshot for as long as the returned permit is held, or returns the reason to refuse it.
    pub fn admit_snapshot(&self) -> Result<Option<OwnedSemaphorePermit>, String> {
        match (self.headroom(), self.snapshot_refusal()) {
            (_, Some(refusal)) => Err(refusal),
            (Headroom::Enough, None) => Ok(None),
            _ => self.snapshot_turn.clone().try_acquire_owned().map(Some).map_err(|_| self.refusal()),
        }
    }

    /// Why an incoming snapshot must be aborted; `None` if it may continue.
    pub fn snapshot_refusal(&self) -> Option<String> {
        let is_short = self.free_bytes.load(Ordering::Relaxed) < self.free_bytes_min / SNAPSHOT_SHARE;
        (is_short || self.headroom() == Headroom::Exhausted).then(|| self.refusal())
    }

    /// Why a split must not copy now; `None` if it may.
    pub fn copy_refusal(&self) -> Option<String> {
        if self.headroom() != Headroom::Enough {
            return Some(self.refusal());
        }
        // The headroom covers a larger reserve, and allows for what compactions have borrowed.
        let needed = copy_reserve(self.free_bytes_min).min(COPY_RESERVE_BYTES_MIN);
        (self.free_bytes.load(Ordering::Relaxed) < needed).then(|| {
            format!(
                "broker {}: a copy must leave {} MiB free for compactions; free up space or enlarge the disk",
                self.node,
                needed >> 20
            )
        })
    }

    /// The WAL's budget in bytes, given that it holds `held`. With `u64::MAX`, the budget shrinks only once
    /// headroom is low.
    pub async fn log_bytes_max(&self, held: u64) -> u64 {
        let space = self.lasting_space().await;
        log_bytes_max(self.headroom(), space, self.free_bytes_min, held)
    }

    /// The budget for retained changes in bytes, given that they take `held`.
    pub async fn changes_bytes_max(&self, held: u64) -> u64 {
        if self.free_bytes_min == 0 {
            return u64::MAX;
        }
        changes_bytes_max(self.lasting_space().await, self.free_bytes_min, held)
    }

    /// The budget for retained changes in bytes if exporters need them, given that they take `held`.
    pub async fn backlog_bytes_max(&self, held: u64) -> u64 {
        backlog_bytes_max(self.lasting_space().await, self.free_bytes_min, held)
    }

    /// The disk's space once compactions have returned what they borrowed.
    async fn lasting_space(&self) -> Option<DiskSpace> {
        let (space, borrowed) = self.space().await;
        space.map(|space| DiskSpace { free_bytes: space.free_bytes.saturating_add(borrowed), ..space })
    }

    /// The disk's space, and how much of it compactions have borrowed.
    async fn space(&self) -> (Option<DiskSpace>, u64) {
        let (data, store) = (Arc::clone(&self.data), self.store.clone());
        // In this order, so that space returned in between counts twice rather than not at all.
        let space = self.offload.run(move || (data.disk_space().ok(), store.borrowed_bytes())).await;
        space.unwrap_or_default()
    }

    /// The message for a refused write.
    pub fn refusal(&self) -> String {
        format!(
            "broker {}: its disk is full (less than data.free_bytes_min = {} bytes are free for {}); delete \
             records, free up space or enlarge the disk; writes then resume automatically",
            self.node,
            self.free_bytes_min,
            self.data.path().display()
        )
    }

    /// Polls the disk, and passes each sample to `report`. Returns when the WAL is closed.
    pub async fn monitor(
        &self,
        mut wal_is_full: watch::Receiver<bool>,
        report: impl Fn(Option<DiskSpace>, Headroom),
    ) {
        // With little space, the reserve is allocated once there is more.
        if self.space().await.0.is_none_or(|space| space.free_bytes >= self.free_bytes_min) {
            self.keep_reserve(true).await;
        }
        loop {
            let is_full = *wal_is_full.borrow_and_update();
            self.poll(is_full, &report).await;
            if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, wal_is_full.changed()).await {
                return;
            }
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Headroom> {
        self.headroom.subscribe()
    }

    async fn poll(&self, wal_is_full: bool, report: impl Fn(Option<DiskSpace>, Headroom)) {
        let (space, borrowed) = self.space().await;
        // If the system does not report the free space, that is no reason to refuse.
        let free = space.map_or(u64::MAX, |space| space.free_bytes);
        self.free_bytes.store(free, Ordering::Relaxed);
        let before = self.headroom();
        let headroom = judge(before, free, borrowed, self.free_bytes_min, wal_is_full);
        if before != Headroom::Enough && headroom == Headroom::Enough && !self.store.takes_writes().await {
            // A write has hit a full disk. The broker is about to exit, and should get no leaderships until
            // then.
            return;
        }
        metric::disk_full(headroom != Headroom::Enough);
        report(space, headroom);
        if headroom == before {
            return;
        }
        self.headroom.send_replace(headroom);
        match headroom {
            Headroom::Enough => tracing::info!(free, "the disk has space again: writes are accepted"),
            Headroom::Low => {
                tracing::warn!(
                    free,
                    "the disk is filling: writes are refused, and leaderships are transferred"
                )
            }
            Headroom::Exhausted => {
                tracing::error!(free, "the disk is full: nothing is written but votes and positions")
            }
        }
        match headroom {
            Headroom::Exhausted => self.keep_reserve(false).await,
            Headroom::Enough => self.keep_reserve(true).await,
            Headroom::Low => {}
        }
    }

    async fn keep_reserve(&self, keep: bool) {
        let bytes = (self.free_bytes_min / RESERVE_SHARE).min(RESERVE_BYTES_MAX);
        let data = Arc::clone(&self.data);
        let resize =
            move || if keep { data.keep_reserve(bytes) } else { data.shrink_reserve(bytes / RESERVE_SHARE) };
        if let Ok(Err(error)) = self.offload.run(resize).await {
            tracing::warn!(%error, "cannot reserve space on the disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::BatchDelete;
    use evenkeel_protocol::v2::BatchPut;
    use evenkeel_raft_storage::StoreOptions;
    use evenkeel_raft_storage::testing::SimulatedState;

    use super::*;

    #[test]
    fn low_headroom_accepts_deletes_and_system_writes() {
        let put = || Operation::Put(BatchPut::default());
        let delete = || Operation::Delete(BatchDelete::default());
        let command = |operations: Vec<Operation>| {
            let operations =
                operations.into_iter().map(|one| BatchOperation { operation: Some(one) }).collect();
            Command(pb::Command { operations, ..Default::default() }.encode_to_vec().into())
        };
        let table = [
            (Headroom::Enough, 1, vec![put()], true),
            (Headroom::Low, 1, vec![put()], false),
            (Headroom::Low, 1, vec![delete(), delete()], true),
            (Headroom::Low, 1, vec![delete(), put()], false),
            (Headroom::Low, 1, vec![], false),
            (Headroom::Low, 0, vec![put()], true),
            (Headroom::Exhausted, 1, vec![delete()], false),
            (Headroom::Exhausted, 0, vec![put()], false),
        ];
        for (headroom, group, operations, taken) in table {
            let case = format!("{headroom:?}, group {group}: {operations:?}");
            assert_eq!(headroom.accepts(PartitionId(group), &command(operations)), taken, "{case}");
        }
    }

    #[tokio::test]
    async fn low_headroom_admits_one_snapshot_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 1, 1).unwrap());
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let disk = FreeSpace::new(data, store, Offload::InPlace, 100);
        let admits = || disk.admit_snapshot().is_ok();
        let _first = disk.admit_snapshot().unwrap();
        assert!(admits());
        disk.headroom.send_replace(Headroom::Low);
        let second = disk.admit_snapshot().unwrap();
        assert!(!admits());
        drop(second);
        assert!(admits());
        disk.free_bytes.store(49, Ordering::Relaxed);
        assert!(!admits() && disk.snapshot_refusal().is_some());
        disk.free_bytes.store(50, Ordering::Relaxed);
        assert!(admits());
        disk.headroom.send_replace(Headroom::Exhausted);
        assert!(!admits());
    }

    #[test]
    fn headroom_falls_at_once_and_rises_with_hysteresis() {
        let table = [
            (Headroom::Enough, 1_000, false, Headroom::Enough),
            (Headroom::Enough, 999, false, Headroom::Low),
            (Headroom::Low, 125, false, Headroom::Low),
            (Headroom::Enough, 124, false, Headroom::Exhausted),
            (Headroom::Enough, 5_000, true, Headroom::Exhausted),
            (Headroom::Low, 1_124, false, Headroom::Low),
            (Headroom::Low, 1_125, false, Headroom::Enough),
            (Headroom::Exhausted, 139, false, Headroom::Exhausted),
            (Headroom::Exhausted, 140, false, Headroom::Low),
            (Headroom::Exhausted, 1_124, false, Headroom::Low),
            (Headroom::Exhausted, 1_125, false, Headroom::Enough),
        ];
        for (before, free, wal_is_full, after) in table {
            assert_eq!(judge(before, free, 0, 1_000, wal_is_full), after, "{before:?}, {free} free");
        }
    }

    #[test]
    fn space_borrowed_by_compactions_counts_as_free() {
        let table = [
            (Headroom::Enough, 700, 400, Headroom::Enough),
            (Headroom::Enough, 599, 400, Headroom::Low),
            (Headroom::Low, 725, 400, Headroom::Enough),
            // That much is needed at once.
            (Headroom::Enough, 124, 1_000, Headroom::Exhausted),
        ];
        for (before, free, borrowed, after) in table {
            assert_eq!(
                judge(before, free, borrowed, 1_000, false),
                after,
                "{before:?}, {free} free, {borrowed} borrowed"
            );
        }
    }

    #[test]
    fn the_wal_budget_shrinks_before_the_disk_is_full() {
        const MIB: u64 = 1 << 20;
        let disk = |free: u64, size: u64| Some(DiskSpace { free_bytes: free * MIB, size_bytes: size * MIB });
        let table = [
            (Headroom::Enough, disk(528, 4_000), 400, 900, 900),
            (Headroom::Enough, disk(3_000, 4_000), 400, 900, 1_000),
            (Headroom::Enough, disk(428, 4_000), 400, 900, 800),
            (Headroom::Enough, disk(428, 4_000), 400, u64::MAX / MIB, 1_000),
            (Headroom::Enough, disk(900, 4_000), 800, 900, 800),
            (Headroom::Enough, disk(700, 20_000), 512, 300, 360),
            (Headroom::Enough, disk(400, 4_000), 400, 90, 100),
            (Headroom::Enough, disk(100, 4_000), 0, 900, 872),
            (Headroom::Enough, disk(1 << 40, 1 << 40), 400, 0, LOG_BYTES_MAX / MIB),
            (Headroom::Enough, None, 400, 0, LOG_BYTES_MAX / MIB),
            (Headroom::Low, disk(3_000, 4_000), 400, 900, 100),
            (Headroom::Exhausted, None, 400, 900, 100),
        ];
        for (headroom, space, least, held, most) in table {
            let case = format!("{headroom:?}, {space:?}, {least} should be free, {held} held");
            assert_eq!(log_bytes_max(headroom, space, least * MIB, held * MIB), most * MIB, "{case}");
        }
    }

    #[test]
    fn a_backlog_may_take_most_of_the_spare_space() {
        const MIB: u64 = 1 << 20;
        for (free, held, most) in [(8_528, 0, 7_000), (1_528, 7_000, 7_000), (528, 800, 700), (400, 100, 0)] {
            let space = Some(DiskSpace { free_bytes: free * MIB, size_bytes: 10_000 * MIB });
            assert_eq!(
                backlog_bytes_max(space, 400 * MIB, held * MIB),
                most * MIB,
                "{free} free, {held} held"
            );
        }
    }

    #[test]
    fn without_a_minimum_only_the_wal_reports_a_full_disk() {
        assert_eq!(judge(Headroom::Enough, 0, 0, 0, false), Headroom::Enough);
        assert_eq!(judge(Headroom::Exhausted, 0, 0, 0, false), Headroom::Enough);
        assert_eq!(judge(Headroom::Enough, 0, 0, 0, true), Headroom::Exhausted);
        assert_eq!(judge(Headroom::Enough, u64::MAX, 0, u64::MAX, false), Headroom::Enough);
    }
}
