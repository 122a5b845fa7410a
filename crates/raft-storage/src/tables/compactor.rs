//! Compacts the state database for as long as there is something to compact (`merge_choice.rs`).
//!
//! # Space and time
//! A merge takes disk space before it gives any back. So its cost is estimated first (`merge_cost.rs`), and
//! its space reserved (`kept_room.rs`). If it does not fit all at once, on the disk beside writes or in
//! memory, it is done in parts, as lsm-tree does by itself, or the lower levels are left alone below new
//! tables. A merge that runs into a full disk nevertheless is abandoned, and started again later.
//!
//! If many large values were replaced, a merge of all tables may write gigabytes, and commits wait once there
//! are too many new tables. So new tables are merged meanwhile, each time into a level above those that are
//! already merged:
//! ```text
//! new ──► levels 1 to 4    beside    level 5 ──► the last one
//! ```
//!
//! # Damage
//! A merge reads all of its tables, and so finds damage that no client has asked for. It is then the last
//! merge. Commits continue until there are too many tables, some 500 MB later: time enough for other brokers
//! to take over, or for a backup if there are none.

mod merge_choice;
mod merge_cost;

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Once, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, PullDown};
use lsm_tree::file::BLOBS_FOLDER;
use lsm_tree::{AbstractTree, TableId};
use parking_lot::Mutex;

use super::background_priority::lower_this_thread;
use super::compaction_pace::CompactionPace;
use super::kept_room::KeptRoom;
use super::memtables::Memtables;
use super::state_database::FILES_OF_MEMTABLE;
use super::state_tree::StateTree;
use super::store_failure::{FirstFailure, may_pass};
use super::unfinished_files::UnfinishedFiles;
use crate::data_directory::sync_folder;
use crate::disk::is_full;
use crate::gradual_release::release;
use crate::state::state_layout::io_error;
use merge_choice::{
    Deletes, LAST_LEVEL, Merge, fits_one_level, merges_of_new, next_merges, steps_to_one_level,
    towards_one_level, wants_one_level,
};
use merge_cost::MergeCost;

/// New tables are merged once there are this many.
const MERGED_TOGETHER: usize = 4;
/// If some of them hold little, up to this many more are waited for.
const SMALL_TABLES_MAX: usize = 8;
/// Number of tables in a large database. lsm-tree examines every range of them in a level before it chooses
/// some.
const TABLES: u64 = 1000;
/// How long to wait for a memtable to be written, or for space.
const INTERVAL: Duration = Duration::from_millis(50);
/// This much is rewritten by each merge of new tables: as much per byte as levels would take. Together with
/// the newest tables and a memtable, 128 MiB, it fits a second time on a disk whose free space has just
/// become too little for writes (`data.free_bytes_min`), so that deletes can give some back.
pub(crate) const ONE_LEVEL_BYTES_MAX: u64 = 300 << 20;
/// How often to check whether deletes are worth a merge.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Writes count as few after this long without a full memtable.
const QUIET: Duration = Duration::from_secs(30);
/// A merge that writes more than this many times what one level may hold is large: it takes long, and a level
/// of that size is no longer merged with new tables.
const LARGE: u64 = 2;
/// A merge that would hold more in memory is not started: if many files of values had been left alone for
/// long, brokers would be killed for it, all of them and again and again.
const MEMORY_BYTES_MAX: u64 = 256 << 20;
/// On a full disk the compactor rests for this many times as long as it took to give back what was deleted,
/// or to find out that nothing can be merged.
const REST_TIMES: u32 = 3;
pub(crate) const LARGE_MERGE_THREAD: &str = "state-merger";

/// Limits for merges.
#[derive(Clone, Copy)]
pub(crate) struct Sizes {
    /// Minimum size of a table written by a merge of levels, and size of a file of large values. Such a merge
    /// takes longer the larger tables are: the first level has four, and is rewritten as a whole.
    pub(crate) file_bytes: u64,
    /// Up to this size there is a single level.
    pub(crate) one_level_bytes_max: u64,
    pub(crate) memory_bytes_max: u64,
}

impl Sizes {
    /// The limits for memtables of this many bytes.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        let file_bytes = memtable_bytes / FILES_OF_MEMTABLE;
        Self { file_bytes, one_level_bytes_max: ONE_LEVEL_BYTES_MAX, memory_bytes_max: MEMORY_BYTES_MAX }
    }

    fn is_large(self, bytes: u64) -> bool {
        bytes > LARGE * self.one_level_bytes_max
    }
}

pub(crate) struct Compactor {
    wake: Option<SyncSender<()>>,
    pace: CompactionPace,
    written: Arc<Mutex<Instant>>,
    failure: Arc<OnceLock<io::Error>>,
    lacks_room: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Compactor {
    pub(crate) fn start(
        tree: Arc<StateTree>,
        memtables: Arc<Memtables>,
        files: Arc<UnfinishedFiles>,
        pace: CompactionPace,
        sizes: Sizes,
        damage: Arc<FirstFailure>,
    ) -> io::Result<Self> {
        let (wake, woken) = sync_channel(1);
        // An earlier process may have left something to merge.
        let _ = wake.try_send(());
        let written = Arc::new(Mutex::new(Instant::now()));
        let failure = Arc::<OnceLock<_>>::default();
        let lacks_room = Arc::<AtomicBool>::default();
        let work = Work {
            tree,
            memtables,
            files,
            pace: pace.clone(),
            sizes,
            damage,
            failure: failure.clone(),
            lacks_room: lacks_room.clone(),
            written: written.clone(),
            rests_until: Instant::now(),
            deletes_left: 0,
            has_dead: false,
        };
        let thread =
            std::thread::Builder::new().name("state-compactor".into()).spawn(move || work.run(&woken))?;
        Ok(Self { wake: Some(wake), pace, written, failure, lacks_room, thread: Some(thread) })
    }

    /// Notes that a memtable is full. It will be a table soon, or a commit waits for that.
    pub(crate) fn memtable_is_full(&self) {
        // Noted here, not once the thread is awake: while writes are many, it merges without a pause.
        *self.written.lock() = Instant::now();
        self.look();
    }

    /// Wakes the compactor, because there will be another table soon.
    pub(crate) fn look(&self) {
        // If the channel is full, a wake-up is already pending.
        let _ = self.wake.as_ref().map(|wake| wake.try_send(()));
    }

    /// Whether new tables stay as they are: there is no space to merge them, or merging is no longer
    /// possible.
    pub(crate) fn merges_nothing(&self) -> bool {
        self.lacks_room.load(Relaxed) || self.failure.get().is_some()
    }

    #[cfg(test)]
    pub(crate) fn full_at(&self) -> Instant {
        *self.written.lock()
    }

    /// For callers that cannot continue without a merge.
    pub(crate) fn check_that_it_merges(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(error) => Err(io::Error::new(error.kind(), format!("a compaction failed: {error}"))),
            None if self.thread.as_ref().is_some_and(JoinHandle::is_finished) => {
                Err(io::Error::other("the thread that compacts the state database has panicked"))
            }
            None => Ok(()),
        }
    }
}

impl Drop for Compactor {
    /// Abandons a compaction that is under way: it may take minutes.
    fn drop(&mut self) {
        self.pace.stop();
        self.wake = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Work {
    tree: Arc<StateTree>,
    memtables: Arc<Memtables>,
    files: Arc<UnfinishedFiles>,
    pace: CompactionPace,
    sizes: Sizes,
    damage: Arc<FirstFailure>,
    failure: Arc<OnceLock<io::Error>>,
    /// Whether there was no space for the last merge that was considered.
    lacks_room: Arc<AtomicBool>,
    /// When a memtable was last full.
    written: Arc<Mutex<Instant>>,
    /// Until then, not all tables are merged again.
    rests_until: Instant,
    /// This many deletes are no reason to merge all tables again: last time they could not be removed,
    /// because somebody was reading what they delete.
    deletes_left: u64,
    /// See [`Deletes::has_dead`].
    has_dead: bool,
}

impl Work {
    fn run(mut self, woken: &Receiver<()>) {
        lower_this_thread();
        while !matches!(woken.recv_timeout(LOOK_INTERVAL), Err(RecvTimeoutError::Disconnected)) {
            self.clean_up();
            if let Err(error) = self.merge_tables().and_then(|()| self.give_back_deleted())
                && !may_pass(&error)
            {
                self.fail(error);
                return;
            }
        }
    }

    fn fail(&self, error: io::Error) {
        // What was abandoned has not failed.
        if self.pace.is_stopping() {
            return;
        }
        tracing::warn!(%error, "a merge of the state database's tables failed: there will be no other");
        // Reported now, so that others can take over before commits fail.
        self.damage.unread(&error);
        let _ = self.failure.set(error);
    }

    /// Frees what was replaced while somebody still read it, and what others could not remove.
    fn clean_up(&self) {
        self.memtables.let_go();
        if let Err(error) = self.files.remove() {
            self.memtables.fail(&error);
        }
    }

    fn writes_are_few(&self) -> bool {
        self.written.lock().elapsed() >= QUIET
    }

    /// Merges for as long as there is something to merge.
    fn merge_tables(&mut self) -> io::Result<()> {
        while !self.pace.is_stopping() {
            // Read first, so that a table that is written meanwhile is not missed.
            let writes_tables = self.memtables.unwritten() > 0;
            let deletes = self.tree.tombstone_count();
            let began = Instant::now();
            if self.merge(false)? {
                // Deletes in memory are not counted: they are new.
                let left = self.tree.tombstone_count();
                self.has_dead |= left < deletes;
                self.deletes_left = self.deletes_left.min(left);
                continue;
            }
            // There may be many tables to examine, only to find that there is no space for them.
            let rest = INTERVAL + began.elapsed() * REST_TIMES;
            self.clean_up();
            if !writes_tables && !self.has_to_merge() {
                break;
            }
            std::thread::sleep(rest);
        }
        Ok(())
    }

    fn has_to_merge(&self) -> bool {
        self.tree.l0_run_count() >= self.merged_together()
    }

    /// Small tables count only once there are many: one is written for each snapshot that is received.
    fn merged_together(&self) -> usize {
        MERGED_TOGETHER + self.memtables.small_tables().min(SMALL_TABLES_MAX)
    }

    /// Merges what was written recently, once there are enough tables, or levels if there are too many; or
    /// `all` tables. Returns whether there was something to merge, and space for it.
    fn merge(&self, all: bool) -> io::Result<bool> {
        let tree = &self.tree;
        let levels = self.bytes_of_levels();
        let merges = if all {
            let (from, to) = towards_one_level(&levels);
            vec![Merge::Down(from, to)]
        } else {
            let has_new = tree.current_version().l0().table_count() >= self.merged_together();
            let bytes_max = self.sizes.one_level_bytes_max;
            let dead = tree.stale_blob_bytes();
            let one_level = wants_one_level(&levels, bytes_max, has_new, dead, || self.cost_of_all())?;
            next_merges(&levels, has_new, one_level, self.sizes)
        };
        self.try_merges(merges)
    }

    /// Makes the first of these merges that is possible. Returns whether there was one.
    fn try_merges(&self, merges: impl IntoIterator<Item = Merge>) -> io::Result<bool> {
        let mut lacks_room = false;
        for merge in merges {
            match self.try_merge(merge)? {
                Tried::Merged => return Ok(true),
                Tried::LacksRoom => lacks_room = true,
                Tried::Nothing => {}
            }
        }
        // Lower levels that stay apart hold up no commit.
        self.lacks_room.store(lacks_room && self.has_to_merge(), Relaxed);
        Ok(false)
    }

    fn try_merge(&self, merge: Merge) -> io::Result<Tried> {
        let tree = &self.tree;
        let before = tree.current_version();
        // Only lsm-tree can implement a strategy like this: the types of its arguments have no public name
        // (3.1.10). `PullDown` is hidden and meant for lsm-tree's tests. It merges two whole levels through the
        // ordinary compaction code, and does not check that the levels between them are empty. If they were
        // not, old rows would shadow new ones; `merge_choice` never asks for that.
        let strategy: Arc<dyn CompactionStrategy> = match merge {
            Merge::Down(from, to) => Arc::new(PullDown(from as u8, to as u8)),
            Merge::Levels => {
                let bytes: u64 = self.bytes_of_levels().iter().sum();
                let file_bytes = (bytes / TABLES).max(self.sizes.file_bytes);
                let threshold = self.merged_together();
                // The size limit of levels is the product of the two.
                let file_bytes = file_bytes * MERGED_TOGETHER as u64 / threshold as u64;
                Arc::new(
                    Leveled::default().with_l0_threshold(threshold as u8).with_table_target_size(file_bytes),
                )
            }
        };
        let cost = match strategy.choose(&before, tree.tree_config(), &Default::default()) {
            Choice::DoNothing => return Ok(Tried::Nothing),
            Choice::Merge(tables) => self.cost(|table| tables.table_ids.contains(&table))?,
            Choice::Move(_) | Choice::Drop(_) => MergeCost::default(),
        };
        if !self.has_room(merge, cost) {
            return Ok(Tried::LacksRoom);
        }
        self.lacks_room.store(false, Relaxed);
        let number = before.id();
        drop(before);
        let tried = match merge {
            Merge::Down(from, LAST_LEVEL) if self.sizes.is_large(cost.written()) => {
                self.merge_large(from, cost)?
            }
            _ => self.compact(strategy, cost)?,
        };
        Ok(if tree.current_version().id() == number { tried } else { Tried::Merged })
    }

    /// Whether there is space for a merge, on the disk and in memory.
    fn has_room(&self, merge: Merge, cost: MergeCost) -> bool {
        // Memtables that ended had space for their tables at that time, and are still to be written.
        let ended = self.memtables.unwritten() as u64 * FILES_OF_MEMTABLE * self.sizes.file_bytes;
        let (written, pace) = (cost.written(), &self.pace);
        // Writes wait only for merges of new tables.
        let is_awaited = matches!(merge, Merge::Down(_, ..LAST_LEVEL));
        let has_room = match self.sizes.is_large(written) && !is_awaited {
            true => pace.has_room_beside_writes(written + ended),
            false => pace.has_room_beside_others(written + ended),
        } && cost.memory <= self.sizes.memory_bytes_max;
        if !has_room && cost.values > 0 {
            static TOLD: Once = Once::new();
            TOLD.call_once(|| {
                tracing::warn!(
                    bytes = written,
                    memory = cost.memory,
                    "replaced values stay on the disk for now: there is not enough room, on disk or in memory, to rewrite the values stored beside them"
                );
            });
        }
        has_room
    }

    /// Merges a level into the last one, and new tables meanwhile.
    fn merge_large(&self, from: usize, cost: MergeCost) -> io::Result<Tried> {
        // This keeps levels free above it for the new tables.
        let next_to_last = LAST_LEVEL - 1;
        let is_there = from == next_to_last
            || self.bytes_of_levels()[from] == 0
            || self.try_merge(Merge::Down(from, next_to_last))? == Tried::Merged;
        if !is_there || !self.has_room(Merge::Down(next_to_last, LAST_LEVEL), cost) {
            return Ok(Tried::LacksRoom);
        }
        std::thread::scope(|scope| {
            let merge = || self.compact(Arc::new(PullDown(next_to_last as u8, LAST_LEVEL as u8)), cost);
            let thread = std::thread::Builder::new().name(LARGE_MERGE_THREAD.into());
            let Ok(large) = thread.spawn_scoped(scope, merge) else {
                // The system has no thread to spare right now. The merge is tried again with the next tables.
                return Ok(Tried::Nothing);
            };
            if let Err(error) = self.merge_new_until(next_to_last, || large.is_finished())
                && !may_pass(&error)
            {
                // Reported now: the other merge may take minutes.
                self.fail(error);
            }
            large.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Merges new tables with each other, but with nothing from level `below` on.
    fn merge_new_until(&self, below: usize, is_over: impl Fn() -> bool) -> io::Result<()> {
        let mut merges = 0;
        while !is_over() {
            let levels = self.bytes_of_levels();
            if self.has_to_merge() && self.try_merges(merges_of_new(&levels, below, self.sizes))? {
                merges += 1;
                self.pace.outrun(merges > 1);
            } else {
                std::thread::sleep(INTERVAL);
            }
        }
        self.pace.outrun(false);
        Ok(())
    }

    /// Does nothing if others have just taken the space.
    fn compact(&self, strategy: Arc<dyn CompactionStrategy>, cost: MergeCost) -> io::Result<Tried> {
        self.memtables.check()?;
        let tree = &self.tree;
        // One of the tables that this merge replaces: when they go, the space that the merge takes is given
        // back.
        let replaced = match strategy.choose(&tree.current_version(), tree.tree_config(), &Default::default())
        {
            Choice::Merge(tables) => tables.table_ids.iter().min().copied(),
            _ => None,
        };
        let file = replaced.map(|table| tree.file_of_table(table));
        let write_off = || file.iter().for_each(|file| self.pace.lent.write_off(file));
        file.iter().for_each(|file| self.pace.lent.lend(file.clone(), cost.written()));
        // No space is reserved for deletes: it is released when a filter sees what is written, and none sees
        // deletes.
        if let Err(error) = KeptRoom::keep(tree.path(), cost.written() - cost.deletes) {
            write_off();
            if is_full(&error) {
                return Ok(Tried::LacksRoom);
            }
            // Not every system can reserve space: then the merge waits when there is none left.
        }
        // Tables that become superfluous are freed along with this version, here, and not under the lock that
        // all reads and writes take.
        let (before, files_before) = (tree.current_version(), tree.files());
        let merged = {
            let _writing = self.files.writing();
            let merged = tree.compact(strategy, tree.keeps_from()).map_err(io_error);
            self.files.finish(tree.files());
            // The compaction filter has synced this folder before the manifest, but cannot report a failure.
            merged.and_then(|()| sync_folder(&tree.path().join(BLOBS_FOLDER)))
        };
        self.release_replaced(files_before);
        self.memtables.let_go();
        if tree.l0_run_count() < before.l0().run_count() {
            self.memtables.forget_small_tables();
        }
        // There may have been nothing left to merge.
        drop(KeptRoom::take());
        if tree.current_version().iter_tables().any(|table| Some(table.id()) == replaced) {
            write_off();
        }
        match merged {
            Err(error) if may_pass(&error) => {
                self.files.leave();
                Ok(Tried::LacksRoom)
            }
            merged => merged.map(|()| Tried::Merged),
        }
    }

    /// Sees to it that those of these files that are no longer part of the tree go gradually, once lsm-tree
    /// deletes them.
    fn release_replaced(&self, files: Vec<PathBuf>) {
        let kept: HashSet<_> = self.tree.files().into_iter().collect();
        let replaced = files.into_iter().filter(|file| !kept.contains(file));
        replaced.flat_map(|file| File::options().write(true).open(file)).map(Arc::new).for_each(release);
    }

    fn bytes_of_levels(&self) -> Vec<u64> {
        self.tree.current_version().iter_levels().map(|level| level.size()).collect()
    }

    fn cost(&self, is_merged: impl Fn(TableId) -> bool) -> io::Result<MergeCost> {
        MergeCost::of(&self.tree, is_merged).map_err(io_error)
    }

    fn cost_of_all(&self) -> io::Result<MergeCost> {
        self.cost(|_| true)
    }

    /// Merges all tables if the deletes are worth it, and then rests.
    fn give_back_deleted(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let levels = self.bytes_of_levels();
        let deletes = Deletes {
            count: self.deletes().saturating_sub(self.deletes_left),
            has_dead: self.has_dead,
            table_bytes: levels.iter().sum(),
            fit_one_level: fits_one_level(&levels, self.sizes.one_level_bytes_max),
            writes_are_few: self.writes_are_few(),
            room_is_low: self.pace.is_room_low(),
        };
        if began < self.rests_until || !deletes.are_worth_a_merge() {
            return Ok(());
        }
        let mut cost = self.cost_of_all()?;
        // The newest memtable is written as a table first, and merged with the others.
        cost.tables += 2 * self.memtables.bytes();
        let has_room = self.has_room(Merge::Down(0, LAST_LEVEL), cost)
            && (!deletes.room_is_low || self.pace.has_lasting_room(cost.written()));
        if has_room {
            // Files whose values are all dead go only with the merge after the one that finds this out.
            self.merge_all(if deletes.room_is_low { 2 } else { 1 })?;
            let (left, seconds) = (self.deletes_left, began.elapsed().as_secs_f64());
            tracing::debug!(?deletes, left, seconds, "merged deletes");
        }
        self.rests_until = Instant::now() + began.elapsed() * REST_TIMES;
        Ok(())
    }

    /// Merges everything that is there now, this many times.
    fn merge_all(&mut self, times: usize) -> io::Result<()> {
        for round in 0..times {
            // What was deleted since the last round is found dead by this one, and would go with another.
            self.has_dead = round == 0 || self.memtables.deletes() > 0;
            self.end_memtable()?;
            for _ in 0..steps_to_one_level(&self.bytes_of_levels()) {
                if self.pace.is_stopping() || !self.merge(true)? {
                    break;
                }
            }
        }
        // Deletes in memory are not counted: they were made meanwhile.
        self.deletes_left = self.tree.tombstone_count();
        Ok(())
    }

    /// Number of rows that mark something as deleted.
    fn deletes(&self) -> u64 {
        self.tree.tombstone_count() + self.memtables.deletes()
    }

    /// Returns once everything that was committed is in tables, or when the compactor has to stop.
    fn end_memtable(&self) -> io::Result<()> {
        self.memtables.end_newest();
        while self.memtables.unwritten() > 0 && !self.pace.is_stopping() {
            self.memtables.check()?;
            self.memtables.wait(INTERVAL);
        }
        Ok(())
    }
}

/// Outcome of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tried {
    Merged,
    LacksRoom,
    /// There was nothing to merge.
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    /// The thread reads it while it merges, when it cannot be woken.
    #[test]
    fn a_full_memtable_is_known_at_once() {
        let written = Arc::new(Mutex::new(Instant::now()));
        let pace = CompactionPace::new(Arc::new(|| None), 0);
        let (failure, lacks_room) = Default::default();
        let compactor =
            Compactor { wake: None, pace, written: written.clone(), failure, lacks_room, thread: None };
        let before = *written.lock();
        std::thread::sleep(Duration::from_millis(1));
        compactor.memtable_is_full();
        assert!(*written.lock() > before);
    }

    #[test]
    fn one_level_fits_beside_itself_where_writes_have_just_been_refused() {
        // Three new tables, and what is in memory: written once by itself, and once merged.
        let tables =
            ONE_LEVEL_BYTES_MAX + (3 + 2) * crate::state::state_store::StoreOptions::default().memtable_bytes;
        let pace = CompactionPace::new(Arc::new(|| Some(512 * MB)), 512 * MB);
        assert!(pace.has_room_beside_others(tables));
    }
}
