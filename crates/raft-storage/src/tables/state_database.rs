//! What the state store needs from its database, an ordered map of bytes, and the real one.
//!
//! The store works through [`StateDatabase`] so that the same code runs on disk ([`TreeDatabase`]) and inside a
//! simulation ([`crate::tables::simulated_state::SimulatedState`]); one suite of tests runs against both.
//!
//! Both guarantee that a view has everything that was committed when it was made, and nothing that is
//! committed later, and that a crash leaves the commits up to some point, including all that were persisted.
//!
//! # No journal
//! Commits are added to a memtable and are durable once that is a table: the log already has all of it, and
//! keeps it until then. What is in memory and when that ends, writing tables, and merging them each have a
//! file:
//! ```text
//! memtables.rs ──► table_writer.rs ──► new tables ──► compactor.rs ──► levels      all in one state_tree.rs
//! ```

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, Guard, IterGuardImpl, SeqNo};
pub(crate) use lsm_tree::{UserKey, UserValue};

use super::background_check::BackgroundCheck;
use super::compaction_pace::{CompactionPace, FreeBytes};
use super::compactor::{Compactor, Sizes};
use super::memtables::Memtables;
use super::state_check;
use super::state_tree::{StateTree, ViewNumber};
use super::store_failure::FirstFailure;
use super::table_writer::TableWriter;
use super::unfinished_files::UnfinishedFiles;
use crate::data_directory::DiskSpace;
use crate::state::state_layout::io_error;
use crate::state::state_store::StoreOptions;

/// Tables that merges write, and files of large values, are smaller than a full memtable by this factor.
pub(crate) const FILES_OF_MEMTABLE: u64 = 2;
/// Ended memtables that may wait to be written.
const ENDED_MEMTABLES_MAX: usize = 3;
/// The most new tables, including those that the memtables will become, before they are merged…
const WRITTEN_TABLES_MAX: usize = 16;
/// …and if there is no space for merging. Every read looks through them, and lsm-tree cannot open a tree that
/// has 256.
const UNMERGED_TABLES_MAX: usize = 24;
/// After that, the newest memtable grows to this many times its normal size. More deletes would not free any
/// space either.
const GROWN_TIMES_MAX: u64 = 8;
/// The same if there is no space for a table: a larger one needs more.
const GROWN_TIMES_WITHOUT_ROOM: u64 = 2;
/// From this many tables on, compactions do not rest.
const WRITTEN_TABLES_MANY: usize = 8;
/// While waiting for a table, how often to check whether anything else has changed, such as the free space.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Rows in key order.
pub(crate) type RowIter = Box<dyn Iterator<Item = io::Result<(UserKey, UserValue)>> + Send>;
/// Keys in order.
pub(crate) type KeyIter = Box<dyn Iterator<Item = io::Result<UserKey>> + Send>;

/// Rows to write (`Some`) or to remove (`None`), in order.
#[derive(Default)]
pub(crate) struct Rows(pub Vec<(UserKey, Option<UserValue>)>);

impl Rows {
    pub(crate) fn insert(&mut self, key: impl Into<UserKey>, value: impl Into<UserValue>) {
        self.0.push((key.into(), Some(value.into())));
    }

    pub(crate) fn remove(&mut self, key: impl Into<UserKey>) {
        self.0.push((key.into(), None));
    }
}

/// The database as it was when the view was made.
///
/// Iterators over rows stay readable when the view is dropped, and hold less of the database than the view
/// does: nothing that is written later.
pub(crate) trait StateView: Send + Sync {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter;
    /// One row.
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.range(key, &[key, &[0]].concat()).next().map(|row| row.map(|(_, value)| value)).transpose()
    }
    /// The keys of these rows, for callers that remove them: large values are not read, so this costs little
    /// and finds no damage in them.
    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        Box::new(self.range(from, to).map(|row| row.map(|(key, _)| key)))
    }
}

/// Every method may block, and may be called from several threads at once.
pub(crate) trait StateDatabase: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>>;
    /// Whether [`get`](Self::get) answers at once, from recent commits.
    fn is_at_hand(&self, _key: &[u8]) -> bool {
        false
    }
    /// Whether there is memory for a small commit.
    fn has_memory(&self) -> bool {
        false
    }
    /// Like [`commit`](Self::commit), for a small commit when there [was memory](Self::has_memory): waits for
    /// nothing.
    fn commit_little(&self, rows: Rows) -> io::Result<()> {
        self.commit(rows, false)
    }
    /// Whether a commit would have to wait for the database to catch up.
    fn would_wait(&self) -> bool {
        false
    }
    /// Everything that was committed, and nothing of what is being committed.
    fn view(&self) -> io::Result<Box<dyn StateView>>;
    /// Everything that was committed up to some time ago, for callers that do not need the latest.
    fn earlier_view(&self) -> io::Result<Box<dyn StateView>> {
        self.view()
    }
    /// Writes all rows or none; with `sync`, durably, together with everything written before.
    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()>;
    /// Makes everything that was written durable.
    fn persist(&self) -> io::Result<()>;
    /// The same for callers that have time: it costs less together with what is written meanwhile.
    fn persist_within(&self, _patience: Duration) -> io::Result<()> {
        self.persist()
    }
    /// Fails if every commit would fail, now and later.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }
    /// Fails if there is room for only a few more tables, ever.
    fn check_that_it_merges(&self) -> io::Result<()> {
        Ok(())
    }
    /// Bytes of commits that a crash would lose.
    fn unsaved_bytes(&self) -> u64 {
        0
    }
    /// Disk space that the database has taken for a moment, and that counts as free.
    fn lent_bytes(&self) -> u64 {
        0
    }
    /// From now on nothing waits. Whatever there is no space for fails.
    fn stop_waiting(&self) {}
}

/// What happens to the newest memtable, once it is full, before the next commit.
#[derive(Debug, PartialEq, Eq)]
enum FullMemtable {
    Ends,
    /// Too many memtables are to be written, or too many tables to be merged.
    Waits,
    /// There is no space for its table, or for merges, and it has not grown much yet
    /// ([`GROWN_TIMES_WITHOUT_ROOM`], [`GROWN_TIMES_MAX`]); or the database is about to be closed.
    GoesOn,
}

/// The real database.
pub(crate) struct TreeDatabase {
    check: Option<BackgroundCheck>,
    compactor: Compactor,
    writer: TableWriter,
    memtables: Arc<Memtables>,
    tree: Arc<StateTree>,
    pace: CompactionPace,
    memtable_bytes_max: u64,
    /// Set when nothing is to be waited for any more.
    in_haste: AtomicBool,
    pub(crate) failure: Arc<FirstFailure>,
}

impl TreeDatabase {
    /// Opens or creates the database in `directory`, as [`StateTree::open`] does. Blocks for disk reads, writes
    /// and syncs.
    pub(crate) fn open(directory: &Path, options: &StoreOptions) -> io::Result<Self> {
        let folder = directory.to_path_buf();
        let free_bytes = move || DiskSpace::of(&folder).ok().map(|space| space.free_bytes);
        Self::open_with(directory, options, Arc::new(free_bytes), Sizes::new(options.memtable_bytes))
    }

    fn open_with(
        directory: &Path,
        options: &StoreOptions,
        free_bytes: FreeBytes,
        sizes: Sizes,
    ) -> io::Result<Self> {
        let pace = CompactionPace::new(free_bytes, options.free_bytes_min);
        let tree = Arc::new(StateTree::open(directory, options.cache_bytes, sizes.file_bytes, pace.clone())?);
        let memtables = Arc::new(Memtables::new(tree.clone(), options.memtable_bytes));
        let files = Arc::new(UnfinishedFiles::new(tree.clone()));
        let failure = Arc::new(FirstFailure::of(directory));
        let writer = TableWriter::start(tree.clone(), memtables.clone(), files.clone(), pace.clone())?;
        let compactor =
            Compactor::start(tree.clone(), memtables.clone(), files, pace.clone(), sizes, failure.clone())?;
        Ok(Self {
            check: None,
            compactor,
            writer,
            memtables,
            tree,
            pace,
            memtable_bytes_max: options.memtable_bytes,
            in_haste: AtomicBool::new(false),
            failure,
        })
    }

    /// Starts checking everything that is there now for damage, while it is in use.
    pub(crate) fn check_in_background(&mut self) -> io::Result<()> {
        let files = state_check::files(&self.tree);
        self.check = Some(BackgroundCheck::start(files, self.failure.clone())?);
        Ok(())
    }

    /// Begins a new memtable if the newest is full. Waits if [`FullMemtable`] says so.
    fn end_full_memtable(&self) -> io::Result<()> {
        while let Some(next) = self.next_of_full_memtable() {
            self.memtables.check()?;
            match next {
                FullMemtable::GoesOn => break,
                FullMemtable::Ends => self.memtables.end_newest(),
                FullMemtable::Waits => {
                    if self.memtables.unwritten() == 0 {
                        // There are too many tables.
                        self.compactor.check_that_it_merges()?;
                    }
                    if self.has_grown(GROWN_TIMES_WITHOUT_ROOM) {
                        static TOLD: Once = Once::new();
                        TOLD.call_once(|| {
                            tracing::warn!(
                                "writes wait until the state database has merged its tables; if that lasts, there is no room for it, on the disk or in memory"
                            );
                        });
                    }
                    self.memtables.wait(LOOK_INTERVAL);
                }
            }
            self.compactor.memtable_is_full();
        }
        Ok(())
    }

    fn has_grown(&self, times: u64) -> bool {
        self.memtables.bytes() >= times * self.memtable_bytes_max
    }

    /// `None` if the newest memtable is not full.
    fn next_of_full_memtable(&self) -> Option<FullMemtable> {
        if self.memtables.bytes() < self.memtable_bytes_max {
            return None;
        }
        let (ended, written) = (self.memtables.unwritten(), self.tree.l0_run_count());
        let may_end = ended < ENDED_MEMTABLES_MAX;
        let are_merged = !self.compactor.merges_nothing();
        let tables_max = if are_merged { WRITTEN_TABLES_MAX } else { UNMERGED_TABLES_MAX };
        let has_room = self.writer.has_room_beside(0);
        let grown_times_max = match (has_room, may_end && !are_merged) {
            (false, _) => GROWN_TIMES_WITHOUT_ROOM,
            (true, true) => GROWN_TIMES_MAX,
            (true, false) => 0,
        };
        Some(if has_room && may_end && ended + written < tables_max {
            FullMemtable::Ends
        } else if self.in_haste.load(Relaxed) || !self.has_grown(grown_times_max) {
            FullMemtable::GoesOn
        } else {
            FullMemtable::Waits
        })
    }

    /// Whether the newest memtable can end although it is not full.
    fn may_end_early(&self) -> bool {
        self.memtables.unwritten() < ENDED_MEMTABLES_MAX && self.may_add_table()
    }

    fn may_add_table(&self) -> bool {
        let tables = self.memtables.unwritten() + self.tree.l0_run_count();
        tables < UNMERGED_TABLES_MAX && self.writer.has_room_beside(0)
    }

    /// Whether it is worth waiting until the newest memtable is full, and its table will still have space
    /// then.
    fn may_fill_newest(&self) -> bool {
        !self.in_haste.load(Relaxed)
            && !self.memtables.newest_is_small()
            && self.writer.has_room_beside(self.memtable_bytes_max)
            && !self.pace.is_room_low()
    }

    /// The tree that holds everything.
    pub(crate) fn tree(&self) -> &Arc<StateTree> {
        &self.tree
    }
}

impl Drop for TreeDatabase {
    /// Has what is in memory written as a table, so that the next start need not apply it again.
    fn drop(&mut self) {
        // A merge would take time, and space.
        self.pace.stop();
        if self.may_add_table() {
            self.memtables.end_newest();
        }
        self.writer.close();
    }
}

impl StateDatabase for TreeDatabase {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.tree.get(key, SeqNo::MAX).map_err(io_error).inspect_err(|error| self.failure.unread(error))
    }

    fn would_wait(&self) -> bool {
        matches!(self.next_of_full_memtable(), Some(FullMemtable::Waits))
    }

    fn view(&self) -> io::Result<Box<dyn StateView>> {
        let (number, tree, failure) = (self.tree.view(), self.tree.clone(), self.failure.clone());
        Ok(Box::new(TreeView { number, tree, failure }))
    }

    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
        self.pace.hurry(self.tree.l0_run_count() >= WRITTEN_TABLES_MANY);
        self.end_full_memtable()?;
        self.memtables.check()?;
        self.memtables.write(rows);
        if sync { self.persist() } else { Ok(()) }
    }

    fn persist(&self) -> io::Result<()> {
        self.persist_within(Duration::ZERO)
    }

    /// Waits up to `patience` for a memtable that is not empty to fill up, and then for disk space.
    fn persist_within(&self, patience: Duration) -> io::Result<()> {
        let (newest, began) = (self.memtables.newest(), Instant::now());
        let mut told = false;
        while !self.memtables.are_written(newest) {
            self.memtables.check()?;
            let is_to_end = !self.memtables.have_ended(newest)
                && (began.elapsed() >= patience || !self.may_fill_newest());
            if is_to_end && self.may_end_early() {
                self.memtables.end_newest();
                self.compactor.look();
                continue;
            }
            let cannot_go_on = is_to_end || self.writer.lacks_room();
            let waits_for_merge = self.writer.has_room_beside(0) && !self.compactor.merges_nothing();
            if cannot_go_on && !waits_for_merge && self.in_haste.load(Relaxed) {
                let text = "the disk is full; what the state database lacks is applied again from the log";
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            }
            if cannot_go_on && !self.writer.has_room_beside(0) && !std::mem::replace(&mut told, true) {
                tracing::warn!("the disk is full: the log keeps what was applied until there is room again");
            }
            self.memtables.wait(LOOK_INTERVAL);
        }
        Ok(())
    }

    /// Fails once no table can be written any more.
    fn check(&self) -> io::Result<()> {
        self.memtables.check()
    }

    fn check_that_it_merges(&self) -> io::Result<()> {
        self.compactor.check_that_it_merges()
    }

    fn unsaved_bytes(&self) -> u64 {
        self.memtables.bytes_of_all()
    }

    fn lent_bytes(&self) -> u64 {
        self.pace.lent_bytes()
    }

    fn stop_waiting(&self) {
        self.in_haste.store(true, Relaxed);
    }
}

struct TreeView {
    number: ViewNumber,
    tree: Arc<StateTree>,
    failure: Arc<FirstFailure>,
}

impl TreeView {
    /// Rows hold the current memtables and tables, but not the view: otherwise they would hold every memtable
    /// that is written meanwhile, 1 MB of memory per MB, for as long as a replica is sent to a slow broker.
    fn read<T: 'static>(
        &self,
        from: &[u8],
        to: &[u8],
        read: fn(IterGuardImpl) -> lsm_tree::Result<T>,
    ) -> Box<dyn Iterator<Item = io::Result<T>> + Send> {
        let (rows, failure) = (self.tree.range(from..to, self.number.get(), None), self.failure.clone());
        Box::new(rows.map(move |row| read(row).map_err(io_error).inspect_err(|error| failure.unread(error))))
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
            .inspect_err(|error| self.failure.unread(error))
    }

    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        self.read(from, to, Guard::key)
    }
}

#[cfg(test)]
#[path = "state_database_tests.rs"]
mod tests;
