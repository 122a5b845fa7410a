//! Whether there is room on the disk, and what a broker does without any: it serves reads, and leads only
//! what no other broker can.
//!
//! | room | client writes | entries from leaders | leads |
//! | --- | --- | --- | --- |
//! | enough | taken | taken | as usual |
//! | low: less than `data.free_bytes_min` free | deletes taken, others refused, typed | taken | hands over to brokers with room |
//! | none: less than an eighth of that, or the log found none | refused, typed | commands refused: the replica lags | the same |
//!
//! Space that merges of the state database have taken is free again in a moment, and counts as free until
//! there is none at all: no write is refused because of it.
//!
//! While room is low, snapshots from leaders are received one at a time, and given up before there is none:
//! what they bring is written beside what they replace, and a database without room could not clean up after
//! an unfinished one.
//!
//! So a broker stops growing in good time, and the rest serves votes, purges and snapshots. A part of it is
//! set aside in a file and given back when there is no room, so that there is some even if other programs
//! have taken what was left. Should the log meet a full disk all the same, it waits
//! (`raft-storage/log/committer.rs`). Room counts as back only with an eighth more than was missing, so that
//! a disk on the edge does not flap.
//!
//! Cost: one system call every [`POLL_INTERVAL`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::v1::BatchOperation;
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use evenkeel_raft_storage::{Command, DataDirectory, DiskSpace, Offload, StateStore};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::metric_definitions as metric;

/// At 400 MB/s, 100 MB are written between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// There is no room if less than this part of `data.free_bytes_min` is free.
const NONE_SHARE: u64 = 8;
/// What is set aside: this part of `data.free_bytes_min`…
const RESERVE_SHARE: u64 = 8;
/// …up to this much.
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// If less than this part of what should be free is free, no snapshot is received.
const SNAPSHOT_SHARE: u64 = 2;

/// The log may take this part of the disk or, without room, this part of what should be free…
const LOG_SHARE: u64 = 4;
/// …up to this much, since all of it is read when the broker starts.
const LOG_BYTES_MAX: u64 = 8 << 30;
/// The log gives way if less is free than a quarter above what should be, or than this much above: cutting it
/// takes a moment, and some room itself.
const LOG_SPARES_BYTES_MIN: u64 = 128 << 20;

/// How much room there is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Headroom {
    /// Hardly any: nothing may grow.
    Exhausted,
    /// Little: nothing new is taken.
    Low,
    /// As much as was asked for.
    #[default]
    Enough,
}

impl Headroom {
    /// Whether this group may grow. Pure.
    pub fn lets_grow(self, group: PartitionId) -> bool {
        // What the cluster remembers about itself is small, and operators need it most now.
        self == Self::Enough || self == Self::Low && group == SYSTEM_GROUP
    }

    /// Whether a write to this group is accepted. Pure.
    pub fn accepts(self, group: PartitionId, command: &Command) -> bool {
        // Deletes make room.
        self.lets_grow(group) || self == Self::Low && only_deletes(command)
    }
}

fn only_deletes(Command(bytes): &Command) -> bool {
    let deletes = |write: &BatchOperation| matches!(write.operation, Some(Operation::Delete(_)));
    let command = pb::Command::decode(bytes.clone());
    command.is_ok_and(|command| !command.operations.is_empty() && command.operations.iter().all(deletes))
}

/// How much room there is if `free` bytes are free, `lent` more are only lent to merges, and `least` should
/// be free; `log_is_full` says that the log found no room. Pure.
fn judge(before: Headroom, free: u64, lent: u64, least: u64, log_is_full: bool) -> Headroom {
    let more = |bytes: u64, wanted: bool| if wanted { bytes.saturating_add(bytes / 8) } else { bytes };
    if log_is_full || free < more(least / NONE_SHARE, before == Headroom::Exhausted) {
        Headroom::Exhausted
    } else if free.saturating_add(lent) < more(least, before != Headroom::Enough) {
        Headroom::Low
    } else {
        Headroom::Enough
    }
}

/// How many bytes of entries the log may hold, if it holds `held` now: a part of the disk, and hardly
/// anything if there is little room. Pure.
fn log_bytes_max(room: Headroom, space: Option<DiskSpace>, least: u64, held: u64) -> u64 {
    let hardly_any = (least / LOG_SHARE).min(LOG_BYTES_MAX);
    match (room, space) {
        (Headroom::Enough, Some(space)) => {
            // In good time: no write should be refused for the sake of entries that nobody needs.
            let spared = least.saturating_add((least / 4).max(LOG_SPARES_BYTES_MIN));
            let left = held.saturating_add(space.free_bytes).saturating_sub(spared);
            (space.size_bytes / LOG_SHARE).min(LOG_BYTES_MAX).min(left.max(hardly_any))
        }
        (Headroom::Enough, None) => LOG_BYTES_MAX,
        (Headroom::Low | Headroom::Exhausted, _) => hardly_any,
    }
}

/// Cheap handle.
#[derive(Clone)]
pub struct FreeSpace {
    data: Arc<DataDirectory>,
    store: StateStore,
    offload: Offload,
    /// 0 never refuses anything in advance.
    free_bytes_min: u64,
    node: u64,
    room: watch::Sender<Headroom>,
    /// As it was at the last look.
    free_bytes: Arc<AtomicU64>,
    /// Taken by the one snapshot that is received while room is low.
    snapshot_turn: Arc<Semaphore>,
}

impl FreeSpace {
    pub fn new(
        data: Arc<DataDirectory>,
        store: StateStore,
        offload: Offload,
        free_bytes_min: u64,
        node: u64,
    ) -> Self {
        let (room, snapshot_turn) = (watch::Sender::new(Headroom::Enough), Arc::new(Semaphore::new(1)));
        let free_bytes = Arc::new(AtomicU64::new(u64::MAX));
        Self { data, store, offload, free_bytes_min, node, room, free_bytes, snapshot_turn }
    }

    /// How much room there is now.
    pub fn headroom(&self) -> Headroom {
        *self.room.borrow()
    }

    /// Whether a snapshot may be received now, for as long as the permit that comes with it is held; if not,
    /// why not.
    pub fn admit_snapshot(&self) -> Result<Option<OwnedSemaphorePermit>, String> {
        match (self.headroom(), self.snapshot_refusal()) {
            (_, Some(refusal)) => Err(refusal),
            (Headroom::Enough, None) => Ok(None),
            _ => self.snapshot_turn.clone().try_acquire_owned().map(Some).map_err(|_| self.refusal()),
        }
    }

    /// Why a snapshot that is being received has to be given up; `None` if it may go on.
    pub fn snapshot_refusal(&self) -> Option<String> {
        let is_short = self.free_bytes.load(Ordering::Relaxed) < self.free_bytes_min / SNAPSHOT_SHARE;
        (is_short || self.headroom() == Headroom::Exhausted).then(|| self.refusal())
    }

    /// How many bytes of entries the log may hold now, if it holds `held`. With `u64::MAX`, it gives way only
    /// once there is little room already.
    pub async fn log_bytes_max(&self, held: u64) -> u64 {
        let (space, lent) = self.space().await;
        let space =
            space.map(|space| DiskSpace { free_bytes: space.free_bytes.saturating_add(lent), ..space });
        log_bytes_max(self.headroom(), space, self.free_bytes_min, held)
    }

    /// The disk's space, and how much is only lent to merges.
    async fn space(&self) -> (Option<DiskSpace>, u64) {
        let (data, store) = (Arc::clone(&self.data), self.store.clone());
        // In this order, so that what is given back in between counts twice rather than as missing.
        let space = self.offload.run(move || (data.disk_space().ok(), store.lent_bytes())).await;
        space.unwrap_or_default()
    }

    /// Why nothing is written here, for whoever wanted to.
    pub fn refusal(&self) -> String {
        format!(
            "broker {}: its disk is full (less than data.free_bytes_min = {} bytes are free for {}); delete \
             records, make room on it or give it a larger one; it takes writes again by itself",
            self.node,
            self.free_bytes_min,
            self.data.path().display()
        )
    }

    /// Polls the disk, and passes each sample to `report`. Returns when the WAL is closed.
    pub async fn monitor(
        &self,
        mut log_is_full: watch::Receiver<bool>,
        report: impl Fn(Option<DiskSpace>, Headroom),
    ) {
        // With little space, the reserve is allocated once there is more.
        if self.space().await.0.is_none_or(|space| space.free_bytes >= self.free_bytes_min) {
            self.keep_reserve(true).await;
        }
        loop {
            let is_full = *log_is_full.borrow_and_update();
            self.poll(is_full, &report).await;
            if let Ok(Err(_)) = tokio::time::timeout(POLL_INTERVAL, log_is_full.changed()).await {
                return;
            }
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Headroom> {
        self.room.subscribe()
    }

    async fn poll(&self, log_is_full: bool, report: impl Fn(Option<DiskSpace>, Headroom)) {
        let (space, lent) = self.space().await;
        // If the system does not report the free space, that is no reason to refuse.
        let free = space.map_or(u64::MAX, |space| space.free_bytes);
        self.free_bytes.store(free, Ordering::Relaxed);
        let before = self.headroom();
        let room = judge(before, free, lent, self.free_bytes_min, log_is_full);
        if before != Headroom::Enough && room == Headroom::Enough && !self.store.takes_writes().await {
            // Something was written for which there was no room. The broker is about to end, and should not
            // be given leaderships before it does.
            return;
        }
        metric::disk_full(room != Headroom::Enough);
        report(space, room);
        if room == before {
            return;
        }
        self.room.send_replace(room);
        match room {
            Headroom::Enough => tracing::info!(free, "the disk has room again: writes are taken"),
            Headroom::Low => {
                tracing::warn!(free, "the disk is filling: writes are refused, leaderships handed over")
            }
            Headroom::Exhausted => {
                tracing::error!(free, "the disk is full: nothing is written but votes and positions")
            }
        }
        match room {
            Headroom::Exhausted => self.keep_reserve(false).await,
            Headroom::Enough => self.keep_reserve(true).await,
            Headroom::Low => {}
        }
    }

    async fn keep_reserve(&self, keep: bool) {
        let bytes = if keep { (self.free_bytes_min / RESERVE_SHARE).min(RESERVE_BYTES_MAX) } else { 0 };
        let data = Arc::clone(&self.data);
        if let Ok(Err(error)) = self.offload.run(move || data.keep_reserve(bytes)).await {
            tracing::warn!(%error, "no room could be set aside on the disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{BatchDelete, BatchPut};
    use evenkeel_raft_storage::{SimulatedState, StoreOptions};

    use super::*;

    #[test]
    fn with_little_room_deletes_are_taken_and_what_the_cluster_remembers_about_itself() {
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
        for (room, group, operations, taken) in table {
            let told = format!("{room:?}, group {group}: {operations:?}");
            assert_eq!(room.accepts(PartitionId(group), &command(operations)), taken, "{told}");
        }
    }

    #[tokio::test]
    async fn with_little_room_snapshots_are_taken_one_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 1, 1).unwrap());
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let disk = FreeSpace::new(data, store, Offload::InPlace, 100, 1);
        let admits = || disk.admit_snapshot().is_ok();
        let _first = disk.admit_snapshot().unwrap();
        assert!(admits());
        disk.room.send_replace(Headroom::Low);
        let second = disk.admit_snapshot().unwrap();
        assert!(!admits());
        drop(second);
        assert!(admits());
        disk.free_bytes.store(49, Ordering::Relaxed);
        assert!(!admits() && disk.snapshot_refusal().is_some());
        disk.free_bytes.store(50, Ordering::Relaxed);
        assert!(admits());
        disk.room.send_replace(Headroom::Exhausted);
        assert!(!admits());
    }

    #[test]
    fn room_shrinks_at_once_and_returns_with_some_to_spare() {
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
        for (before, free, log_is_full, after) in table {
            assert_eq!(judge(before, free, 0, 1_000, log_is_full), after, "{before:?}, {free} free");
        }
    }

    #[test]
    fn merges_make_no_disk_full_that_has_room_beside_them() {
        let table = [
            (Headroom::Enough, 700, 400, Headroom::Enough),
            (Headroom::Enough, 599, 400, Headroom::Low),
            (Headroom::Low, 725, 400, Headroom::Enough),
            // That much is needed at once.
            (Headroom::Enough, 124, 1_000, Headroom::Exhausted),
        ];
        for (before, free, lent, after) in table {
            assert_eq!(
                judge(before, free, lent, 1_000, false),
                after,
                "{before:?}, {free} free, {lent} lent"
            );
        }
    }

    #[test]
    fn the_log_may_take_a_part_of_the_disk_and_gives_way_before_it_is_full() {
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
        for (room, space, least, held, most) in table {
            let told = format!("{room:?}, {space:?}, {least} should be free, {held} held");
            assert_eq!(log_bytes_max(room, space, least * MIB, held * MIB), most * MIB, "{told}");
        }
    }

    #[test]
    fn with_no_bytes_asked_for_only_the_log_says_that_there_is_no_room() {
        assert_eq!(judge(Headroom::Enough, 0, 0, 0, false), Headroom::Enough);
        assert_eq!(judge(Headroom::Exhausted, 0, 0, 0, false), Headroom::Enough);
        assert_eq!(judge(Headroom::Enough, 0, 0, 0, true), Headroom::Exhausted);
        assert_eq!(judge(Headroom::Enough, u64::MAX, 0, u64::MAX, false), Headroom::Enough);
    }
}
