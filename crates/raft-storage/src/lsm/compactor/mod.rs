//! Compacts the state database. [`worker`] decides when, [`picker`] what, and [`runner`] runs a compaction.
//! [`reclaim`] frees the space of deleted and replaced rows, and [`table_drops`] that of whole ranges.
//!
//! # Space and time
//! A compaction takes disk space before it frees any. So its [`cost`] is estimated first, and its space is
//! [reserved](super::reservation). If a full compaction does not fit on the disk, lsm-tree's
//! leveled strategy does it in parts, or only L0 is compacted. A compaction that runs into a full disk is
//! aborted and retried later.
//!
//! If many blobs were replaced, a full compaction may write gigabytes, and commits stall once there are too
//! many L0 tables. So L0 is compacted concurrently, into the levels above:
//! ```text
//! L0 ──► levels 1 to 4    while    level 5 ──► level 6
//! ```
//!
//! # Damage
//! A compaction reads all of its tables, and so finds damage that no client has read. No compaction runs
//! after that. Commits continue until there are too many L0 tables, some 1.5 GB later: time enough for other
//! brokers to take over, or for a backup if there are none.

mod cost;
mod picker;
mod reclaim;
mod runner;
mod table_drops;
mod worker;

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lsm_tree::AbstractTree;
use parking_lot::Mutex;

use self::table_drops::TableDrop;
pub(crate) use self::table_drops::can_drop_tables;
use super::failure::FailureReporter;
use super::memtables::Memtables;
use super::throttle::Throttle;
use super::tree::StateTree;
use super::unfinished_files::UnfinishedFiles;

/// Tables that compactions write, and blob files, are smaller than a full memtable by this factor.
const FILES_OF_MEMTABLE: u64 = 2;

/// L0 tables are compacted once there are this many…
pub(crate) const L0_THRESHOLD: usize = 4;
/// …or up to this many, if they are small or their compaction is [deferred](picker::l0_tables_under_load).
/// Every read looks through them.
pub(crate) const L0_THRESHOLD_MAX: usize = 12;
/// Under load, L0 may hold one table for this many bytes in the levels.
const BYTES_PER_L0_TABLE: u64 = 4 << 20;
/// How long to wait for a memtable to be written, or for space.
const INTERVAL: Duration = Duration::from_millis(50);
/// Up to this size, each compaction of L0 rewrites everything: the write amplification equals that of levels.
/// Together with L0 and a memtable (128 MiB), it fits a second time on a disk that has just fallen below
/// `data.free_bytes_min`, so that deletes can free space.
pub(crate) const ONE_LEVEL_BYTES_MAX: u64 = 300 << 20;
/// A compaction that writes more than this many times what one level may hold is large: it takes long, and a
/// level of that size is no longer compacted with L0 tables.
const LARGE: u64 = 2;

pub(crate) const LARGE_COMPACTION_THREAD: &str = "state-merger";

/// Limits for compactions.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// Minimum size of a table written by a compaction of levels, and size of a blob file. Such a compaction
    /// takes longer the larger tables are: the first level has 4 to 12, and is rewritten as a whole.
    pub(crate) file_bytes: u64,
    /// Up to this size there is a single level.
    pub(crate) one_level_bytes_max: u64,

    pub(crate) bytes_per_l0_table: u64,
}

impl Sizes {
    /// The limits for memtables of this many bytes.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        let file_bytes = memtable_bytes / FILES_OF_MEMTABLE;
        Self { file_bytes, one_level_bytes_max: ONE_LEVEL_BYTES_MAX, bytes_per_l0_table: BYTES_PER_L0_TABLE }
    }

    fn is_large(self, bytes: u64) -> bool {
        bytes > LARGE * self.one_level_bytes_max
    }
}

/// What the rows take that are still needed.
#[derive(Default)]
struct LiveBytes {
    known: Option<u64>,
    /// When they were last unknown, because a replica was being received or dropped.
    moved_at: Option<Instant>,
}

/// What the compactor's thread shares with its handle.
struct Shared {
    live_bytes: Mutex<LiveBytes>,
    /// When a memtable was last full.
    written: Mutex<Instant>,
    failure: OnceLock<io::Error>,
    /// Whether there was no space for the last compaction that was considered.
    lacks_space: AtomicBool,
    /// See [`Compactor::deferred_tables`].
    deferred_tables: AtomicUsize,
}

impl Shared {
    fn new() -> Self {
        Self {
            live_bytes: Default::default(),
            written: Mutex::new(Instant::now()),
            failure: Default::default(),
            lacks_space: Default::default(),
            deferred_tables: Default::default(),
        }
    }
}

pub(crate) struct Compactor {
    shared: Arc<Shared>,
    table_drops: SyncSender<TableDrop>,
    wake: Option<SyncSender<()>>,
    throttle: Throttle,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(crate) fn start(
        tree: Arc<StateTree>,
        memtables: Arc<Memtables>,
        files: Arc<UnfinishedFiles>,
        throttle: Throttle,
        sizes: Sizes,
        damage: Arc<FailureReporter>,
    ) -> io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        let (table_drops, drops) = sync_channel(1);
        // An earlier process may have left something to compact.
        let _ = wake.try_send(());
        let shared = Arc::new(Shared::new());
        let work = Worker {
            shared: shared.clone(),
            overhead: 0,
            has_dead: tree.stale_blob_bytes() > 0,
            output_bytes_max: None,
            urgency: cost::Urgency::Routine,
            tree,
            memtables,
            files,
            throttle: throttle.clone(),
            sizes,
            damage,
            paused_until: Instant::now(),
            deletes_left: 0,
        };
        let thread = std::thread::Builder::new()
            .name("state-compactor".into())
            .spawn(move || work.run(&woken, &drops))?;
        Ok(Self { shared, table_drops, wake: Some(wake), throttle, thread: Some(thread) })
    }

    /// Notes that a memtable is full. It will be a table soon, or a commit waits for that.
    pub(crate) fn memtable_is_full(&self) {
        // Set here, not by the thread: under load it is always busy compacting.
        *self.shared.written.lock() = Instant::now();
        self.wake();
    }

    /// See [`StateDatabase::set_live_bytes`](super::database::StateDatabase::set_live_bytes).
    pub(crate) fn set_live_bytes(&self, bytes: Option<u64>) {
        let mut live = self.shared.live_bytes.lock();
        live.known = bytes;
        if bytes.is_none() {
            live.moved_at = Some(Instant::now());
        }
    }

    /// Wakes the compactor, because there will be another table soon.
    pub(crate) fn wake(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake.as_ref().map(|wake| wake.try_send(()));
    }

    /// Whether L0 tables stay as they are: there is no space to compact them, or compacting is no longer
    /// possible.
    pub(crate) fn is_stuck(&self) -> bool {
        self.shared.lacks_space.load(Relaxed) || self.shared.failure.get().is_some()
    }

    /// How many more L0 tables than usual a compaction waits for. They are no sign that it lags.
    pub(crate) fn deferred_tables(&self) -> usize {
        self.shared.deferred_tables.load(Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn full_at(&self) -> Instant {
        *self.shared.written.lock()
    }

    /// For callers that cannot continue without a compaction.
    pub(crate) fn check_compactor(&self) -> io::Result<()> {
        match self.shared.failure.get() {
            Some(error) => Err(io::Error::new(error.kind(), format!("a compaction failed: {error}"))),
            None if self.thread.as_ref().is_some_and(JoinHandle::is_finished) => {
                Err(io::Error::other("the thread that compacts the state database has panicked"))
            }
            None => Ok(()),
        }
    }
}

impl Drop for Compactor {
    /// Abandons a compaction that is running: it may take minutes.
    fn drop(&mut self) {
        self.throttle.stop();
        self.wake = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Worker {
    tree: Arc<StateTree>,
    memtables: Arc<Memtables>,
    files: Arc<UnfinishedFiles>,
    throttle: Throttle,
    sizes: Sizes,
    damage: Arc<FailureReporter>,
    shared: Arc<Shared>,
    /// No full compaction to reclaim space starts before then.
    paused_until: Instant,
    /// Tombstones that do not justify another full compaction: the last one could not drop them, because a
    /// view still needed the rows that they delete.
    deletes_left: u64,
    /// See [`picker::Deletes::has_dead`].
    has_dead: bool,
    /// Bytes beyond the live ones that the last full compaction could not free.
    overhead: u64,
    /// Set during a full compaction, which keeps only live rows.
    output_bytes_max: Option<u64>,
    urgency: cost::Urgency,
}

/// Outcome of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Compacted,
    LacksSpace,
    /// There was nothing to compact.
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// The thread reads it during a compaction, when it cannot be woken.
    #[test]
    fn full_memtable_is_noted_at_once() {
        let throttle = Throttle::new(Arc::new(|| None), 0);
        let shared = Arc::new(Shared::new());
        let table_drops = sync_channel(1).0;
        let compactor = Compactor { shared: shared.clone(), wake: None, table_drops, throttle, thread: None };
        let before = *shared.written.lock();
        std::thread::sleep(Duration::from_millis(1));
        compactor.memtable_is_full();
        assert!(*shared.written.lock() > before);
    }

    #[test]
    fn full_compaction_fits_at_the_free_space_limit() {
        // Three L0 tables, and what is in memory: written once by itself, and once compacted.
        let tables = ONE_LEVEL_BYTES_MAX + (3 + 2) * crate::StoreOptions::default().memtable_bytes;
        let throttle = Throttle::new(Arc::new(|| Some(512 * MB)), 512 * MB);
        assert!(throttle.has_space_beside_others(tables));
    }
}
