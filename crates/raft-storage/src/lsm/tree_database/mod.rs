//! The state database on disk, and its write stalls.
//!
//! There is no journal. A commit is added to a memtable and is durable once that is a table. Until then the
//! WAL keeps it. A stall is the last resort: leaders slow their writes as [`Backlog::pressure`] rises.
//! ```text
//! memtables.rs ──► table_writer.rs ──► L0 tables ──► compactor/ ──► levels      all in one tree.rs
//! ```

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, Guard, IterGuardImpl, SeqNo};

use super::background_check::BackgroundCheck;
use super::compactor::{Compactor, Sizes, can_drop_tables};
use super::database::{KeyIter, RowIter, Rows, StateDatabase, StateView, UserKey, UserValue};
use super::failure::FailureReporter;
use super::file_check;
use super::key_filter::KeyHash;
use super::memtables::Memtables;
use super::table_writer::TableWriter;
use super::throttle::{FreeBytes, Throttle};
use super::tree::{PinnedSeqNo, StateTree, io_error};
use super::unfinished_files::UnfinishedFiles;
use crate::Backlog;
use crate::disk::DiskSpace;
use crate::lsm::compactor::{L0_THRESHOLD, L0_THRESHOLD_MAX};
use crate::store_options::StoreOptions;

/// Sealed memtables that may wait to be written.
const SEALED_MEMTABLES_MAX: usize = 3;
/// Commits stall at this many L0 tables, counting the sealed memtables but not the
/// [deferred](Compactor::deferred_tables) tables…
const L0_TABLES_MAX: usize = 32;
/// …or this many if there is no space to compact them. Every read looks through them, and lsm-tree cannot
/// open a tree that has 256.
const L0_TABLES_WHEN_STUCK_MAX: usize = 48;
/// After that, the active memtable grows to this many times its normal size. More deletes would not free any
/// space either.
const GROWN_TIMES_MAX: u64 = 8;
/// The same if there is no space for a table: a larger one needs more.
const GROWN_TIMES_WITHOUT_SPACE: u64 = 2;
/// From this many L0 tables on, besides the deferred ones, compactions are not throttled.
const L0_TABLES_UNTHROTTLED: usize = 8;
/// While compaction lags, a persist waits this many times as long for a memtable to fill. Partitions take their
/// snapshots at about the same time, and a table for each would stall commits before flow control could react.
const LAGGING_DELAY_FACTOR: u32 = 15;
/// While waiting for a table, how often to check whether anything else has changed, such as the free space.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A scan skips some hundred tombstones in this time. See [`StateTree::skip_time`].
const SLOW_STEP: Duration = Duration::from_micros(100);

/// What happens to the active memtable, once it is full, before the next commit.
#[derive(Debug, PartialEq, Eq)]
enum FullMemtable {
    Seal,
    /// Too many memtables are to be written, or too many tables to be compacted.
    Stall,
    /// There is no space for its table, or for compactions, and it has not grown much yet
    /// ([`GROWN_TIMES_WITHOUT_SPACE`], [`GROWN_TIMES_MAX`]); or the database is about to be closed.
    Grow,
}

/// The [`StateDatabase`] on disk.
pub(crate) struct TreeDatabase {
    check: Option<BackgroundCheck>,
    compactor: Compactor,
    writer: TableWriter,
    memtables: Arc<Memtables>,
    tree: Arc<StateTree>,
    throttle: Throttle,
    memtable_bytes_max: u64,
    /// Set when nothing is to be waited for any more.
    stopping: AtomicBool,
    pub(crate) failure: Arc<FailureReporter>,
}

impl TreeDatabase {
    /// Opens or creates the database in `directory`, as [`StateTree::open`] does. Blocks for disk reads,
    /// writes and syncs.
    pub(crate) fn open(directory: &Path, options: &StoreOptions) -> io::Result<Self> {
        let dir = directory.to_path_buf();
        let free_bytes = move || DiskSpace::of(&dir).ok().map(|space| space.free_bytes);
        Self::open_with(directory, options, Arc::new(free_bytes), Sizes::new(options.memtable_bytes))
    }

    fn open_with(
        directory: &Path,
        options: &StoreOptions,
        free_bytes: FreeBytes,
        sizes: Sizes,
    ) -> io::Result<Self> {
        let throttle = Throttle::new(free_bytes, options.free_bytes_min);
        let tree = Arc::new(StateTree::open(
            directory,
            options.block_cache_bytes(),
            sizes.file_bytes,
            throttle.clone(),
        )?);
        let memtables = Arc::new(Memtables::new(tree.clone(), options.memtable_bytes));
        let files = Arc::new(UnfinishedFiles::new(tree.clone()));
        let failure = Arc::new(FailureReporter::of(directory));
        let writer = TableWriter::start(tree.clone(), memtables.clone(), files.clone(), throttle.clone())?;
        let compactor = Compactor::start(
            tree.clone(),
            memtables.clone(),
            files,
            throttle.clone(),
            sizes,
            failure.clone(),
        )?;
        Ok(Self {
            check: None,
            compactor,
            writer,
            memtables,
            tree,
            throttle,
            memtable_bytes_max: options.memtable_bytes,
            stopping: AtomicBool::new(false),
            failure,
        })
    }

    /// Starts checking everything that is there now for damage, while it is in use.
    pub(crate) fn check_in_background(&mut self) -> io::Result<()> {
        let files = file_check::files(&self.tree);
        self.check = Some(BackgroundCheck::start(files, self.failure.clone())?);
        Ok(())
    }

    /// Seals the active memtable if it is full. Stalls if [`FullMemtable`] says so.
    fn seal_if_full(&self) -> io::Result<()> {
        while let Some(next) = self.next_of_full_memtable() {
            self.memtables.check()?;
            match next {
                FullMemtable::Grow => break,
                FullMemtable::Seal => self.memtables.seal_active(),
                FullMemtable::Stall => {
                    if self.memtables.unwritten() == 0 {
                        // There are too many tables.
                        self.compactor.check_compactor()?;
                    }
                    if self.has_grown(GROWN_TIMES_WITHOUT_SPACE) {
                        static WARNED: Once = Once::new();
                        WARNED.call_once(|| {
                            tracing::warn!(
                                "writes stall until the state database has compacted its tables; if that lasts, the compaction lacks disk space or memory"
                            );
                        });
                    }
                    self.memtables.wait(POLL_INTERVAL);
                }
            }
            self.compactor.memtable_is_full();
        }
        Ok(())
    }

    fn has_grown(&self, times: u64) -> bool {
        self.memtables.bytes() >= times * self.memtable_bytes_max
    }

    /// `None` if the active memtable is not full.
    fn next_of_full_memtable(&self) -> Option<FullMemtable> {
        if self.memtables.bytes() < self.memtable_bytes_max {
            return None;
        }
        let (sealed, written) = (self.memtables.unwritten(), self.tree.l0_run_count());
        let may_seal = sealed < SEALED_MEMTABLES_MAX;
        let are_compacted = !self.compactor.is_stuck();
        let tables_max = if are_compacted {
            L0_TABLES_MAX + self.compactor.deferred_tables()
        } else {
            L0_TABLES_WHEN_STUCK_MAX
        };
        let has_space = self.writer.has_space_beside(0);
        let grown_times_max = match (has_space, may_seal && !are_compacted) {
            (false, _) => GROWN_TIMES_WITHOUT_SPACE,
            (true, true) => GROWN_TIMES_MAX,
            (true, false) => 0,
        };
        Some(if has_space && may_seal && sealed + written < tables_max {
            FullMemtable::Seal
        } else if self.stopping.load(Relaxed) || !self.has_grown(grown_times_max) {
            FullMemtable::Grow
        } else {
            FullMemtable::Stall
        })
    }

    /// Whether the active memtable can be sealed although it is not full.
    fn may_seal_early(&self) -> bool {
        self.memtables.unwritten() < SEALED_MEMTABLES_MAX && self.may_add_table()
    }

    fn may_add_table(&self) -> bool {
        let tables = self.memtables.unwritten() + self.tree.l0_run_count();
        tables < L0_TABLES_WHEN_STUCK_MAX && self.writer.has_space_beside(0)
    }

    /// Whether it is worth waiting until the active memtable is full, and its table will still have space
    /// then.
    fn may_fill_active(&self, waited: Duration, delay_max: Duration) -> bool {
        let is_worth_waiting = if self.tree.l0_run_count() > L0_THRESHOLD_MAX && !self.compactor.is_stuck() {
            waited < delay_max * LAGGING_DELAY_FACTOR
        } else {
            waited < delay_max && !self.memtables.active_is_small()
        };
        is_worth_waiting
            && !self.stopping.load(Relaxed)
            && self.writer.has_space_beside(self.memtable_bytes_max)
            && !self.throttle.is_space_low()
    }

    /// The tree that holds everything.
    pub(crate) fn tree(&self) -> &Arc<StateTree> {
        &self.tree
    }
}

impl Drop for TreeDatabase {
    /// Has what is in memory written as a table, so that the next start need not apply it again.
    fn drop(&mut self) {
        // A compaction would take time, and space.
        self.throttle.stop();
        if self.may_add_table() {
            self.memtables.seal_active();
        }
        self.writer.close();
    }
}

impl StateDatabase for TreeDatabase {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        let hash = KeyHash::of(key);
        let found = if self.memtables.may_contain(hash) {
            self.tree.get(key, SeqNo::MAX)
        } else {
            self.tree.get_from_tables(key, hash)
        };
        found.map_err(io_error).inspect_err(|error| self.failure.read_failed(error))
    }

    fn would_stall(&self) -> bool {
        matches!(self.next_of_full_memtable(), Some(FullMemtable::Stall))
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        let (number, tree, failure) = (self.tree.view(), self.tree.clone(), self.failure.clone());
        Ok(Box::new(TreeView { number, tree, failure }))
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        let unthrottled = L0_TABLES_UNTHROTTLED + self.compactor.deferred_tables();
        self.throttle.expedite(self.tree.l0_run_count() >= unthrottled);
        self.seal_if_full()?;
        self.memtables.check()?;
        self.memtables.write(rows);
        if sync { self.persist() } else { Ok(()) }
    }

    /// Waits for a memtable that is not empty to fill up, and then for disk space.
    fn persist_within(&self, delay_max: Duration) -> io::Result<()> {
        let (newest, began) = (self.memtables.newest(), Instant::now());
        let mut reported = false;
        while !self.memtables.are_written(newest) {
            self.memtables.check()?;
            let should_seal =
                !self.memtables.have_sealed(newest) && !self.may_fill_active(began.elapsed(), delay_max);
            if should_seal && self.may_seal_early() {
                self.memtables.seal_active();
                self.compactor.wake();
                continue;
            }
            let is_blocked = should_seal || self.writer.lacks_space();
            let waits_for_compaction = self.writer.has_space_beside(0) && !self.compactor.is_stuck();
            if is_blocked && !waits_for_compaction && self.stopping.load(Relaxed) {
                let text = "the disk is full; what the state database lacks is applied again from the WAL";
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
            if is_blocked && !self.writer.has_space_beside(0) && !std::mem::replace(&mut reported, true) {
                tracing::warn!("the disk is full: the WAL keeps what was applied until there is space again");
            }
            self.memtables.wait(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails once no table can be written any more.
    fn check(&self) -> io::Result<()> {
        self.memtables.check()
    }

    fn check_compactor(&self) -> io::Result<()> {
        self.compactor.check_compactor()
    }

    fn unsaved_bytes(&self) -> u64 {
        self.memtables.bytes_of_all()
    }

    fn borrowed_bytes(&self) -> u64 {
        self.throttle.borrowed_bytes()
    }

    fn backlog(&self) -> Backlog {
        let version = self.tree.current_version();
        let l0_tables = version.l0().run_count();
        let overdue = l0_tables.saturating_sub(L0_THRESHOLD + self.compactor.deferred_tables());
        let pressure = (overdue as f32 / (L0_TABLES_MAX - L0_THRESHOLD) as f32).min(1.0);
        let memtables = self.memtables.bytes_of_all() as f32 / self.memtable_bytes_max as f32;
        let flush_pressure = ((memtables - 2.0) / (SEALED_MEMTABLES_MAX - 1) as f32).clamp(0.0, 1.0);
        let is_stuck = self.compactor.is_stuck();
        Backlog {
            l0_tables,
            uncompacted_bytes: version
                .iter_levels()
                .take(version.level_count() - 1)
                .map(|level| level.size())
                .sum(),
            disk_bytes: self.tree.disk_space(),
            // Slower writes would not help, and deletes must get through.
            pressure: if is_stuck { 0.0 } else { pressure },
            flush_pressure: if flush_pressure > 0.0 && !is_stuck && self.writer.has_space_beside(0) {
                flush_pressure
            } else {
                0.0
            },
        }
    }

    fn set_live_bytes(&self, bytes: Option<u64>) {
        self.compactor.set_live_bytes(bytes);
    }

    fn can_drop_tables(&self, keys: &Range<UserKey>) -> bool {
        can_drop_tables(&self.tree, keys)
    }

    fn drop_tables(&self, keys: Range<UserKey>, stop: &AtomicBool) {
        self.compactor.drop_tables(keys, stop);
    }

    fn stop_waiting(&self) {
        self.stopping.store(true, Relaxed);
    }
}

struct TreeView {
    number: PinnedSeqNo,
    tree: Arc<StateTree>,
    failure: Arc<FailureReporter>,
}

impl TreeView {
    /// An iterator pins the current memtables and tables, but not the view. The view would pin every memtable
    /// that is written meanwhile, for as long as a snapshot is sent to a slow broker.
    fn read<T: 'static>(
        &self,
        from: &[u8],
        to: &[u8],
        read: fn(IterGuardImpl) -> lsm_tree::Result<T>,
    ) -> Box<dyn Iterator<Item = io::Result<T>> + Send> {
        let mut rows = self.tree.range(from..to, self.number.get(), None);
        let failure = self.failure.clone();
        let skip_time = self.tree.skip_time.clone();
        Box::new(std::iter::from_fn(move || {
            let began = Instant::now();
            let row = rows.next();
            let took = began.elapsed();
            if took >= SLOW_STEP {
                *skip_time.lock() += took;
            }
            Some(read(row?).map_err(io_error).inspect_err(|error| failure.read_failed(error)))
        }))
    }
}

impl StateView for TreeView {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter {
        self.read(from, to, Guard::into_inner)
    }

    /// A range would step over every earlier version of the row.
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.tree
            .get(key, self.number.get())
            .map_err(io_error)
            .inspect_err(|error| self.failure.read_failed(error))
    }

    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        self.read(from, to, Guard::key)
    }
}

#[cfg(test)]
mod tests;
