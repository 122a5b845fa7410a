//! Runs one compaction: checks its cost, reserves disk space, and releases what it replaced.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::compaction::{Choice, CompactionStrategy, Leveled, PullDown};
use lsm_tree::{AbstractTree, TableId};

use super::cost::{CompactionCost, Estimate};
use super::picker::{Compaction, LAST_LEVEL, l0_compactions, table_bytes};
use super::{Attempt, FILES_OF_MEMTABLE, INTERVAL, LARGE_COMPACTION_THREAD, Worker};
use crate::disk::gradual_release::release;
use crate::disk::is_full;
use crate::lsm::blob_relocation::BlobRelocation;
use crate::lsm::failure::is_transient;
use crate::lsm::reservation::Reservation;
use crate::lsm::thread_writes::CountedWrites;
use crate::lsm::tree::io_error;
use crate::metric_definitions::COMPACTED_BYTES;

/// [`Compaction::Split`] makes tables this much smaller than others.
const SPLIT_SHARE: u64 = 32;

impl Worker {
    pub(super) fn try_compaction(&self, compaction: Compaction) -> io::Result<Attempt> {
        let tree = &self.tree;
        let before = tree.current_version();
        let file_bytes = table_bytes(&self.bytes_of_levels(), self.sizes);
        // Each level may hold as many tables as L0.
        let flat = |tables| Leveled::default().with_l0_threshold(tables).with_level_ratio_policy(vec![1.0]);
        // Only lsm-tree can implement a strategy like this: the types of its arguments have no public name
        // (3.1.14). `PullDown` is hidden and meant for lsm-tree's tests. It compacts two whole levels through
        // the ordinary code, and does not check that the levels between them are empty.
        let strategy: Arc<dyn CompactionStrategy> = match compaction {
            Compaction::Down(from, to) => {
                let skips_tables = before.iter_levels().take(to).skip(from + 1).any(|level| level.size() > 0);
                assert!(from < to && !skips_tables, "{compaction:?} would let old rows shadow new ones");
                Arc::new(PullDown(from as u8, to as u8))
            }
            Compaction::Split => Arc::new(flat(1).with_table_target_size(file_bytes / SPLIT_SHARE)),
            Compaction::Drain { tables_kept } => {
                Arc::new(flat(tables_kept).with_table_target_size(file_bytes))
            }
            Compaction::Levels => {
                let threshold = self.l0_threshold();
                // The size limit of levels is the product of the two. It follows what L0 holds under load, so
                // that a pause in the writes does not reshape the levels.
                let file_bytes = file_bytes * self.l0_capacity() as u64 / threshold as u64;
                Arc::new(
                    Leveled::default().with_l0_threshold(threshold as u8).with_table_target_size(file_bytes),
                )
            }
        };
        let cost = match strategy.choose(&before, tree.tree_config(), &Default::default()) {
            Choice::DoNothing => return Ok(Attempt::Nothing),
            Choice::Merge(tables) => self.cost(compaction, |table| tables.table_ids.contains(&table))?,
            // lsm-tree would move a single run as it is. It stays until the next flush adds another.
            Choice::Move(_) if compaction == Compaction::Split => return Ok(Attempt::Nothing),
            Choice::Move(_) | Choice::Drop(_) => CompactionCost::default(),
        };
        if !self.has_space(compaction, cost) {
            return Ok(Attempt::LacksSpace);
        }
        self.shared.lacks_space.store(false, Relaxed);
        let number = before.id();
        drop(before);
        let attempt = match compaction {
            Compaction::Down(from, LAST_LEVEL) if self.sizes.is_large(cost.written()) => {
                self.compact_large(from, cost)?
            }
            Compaction::Down(from @ 2.., to) if self.sizes.is_large(cost.written()) => {
                self.compact_beside_l0(from, to, cost)?
            }
            _ => self.compact(strategy, cost)?,
        };
        if tree.current_version().id() == number {
            return Ok(attempt);
        }
        self.drop_dead_blob_files()?;
        Ok(Attempt::Compacted)
    }

    /// lsm-tree drops a blob file in the compaction after the one that emptied it. One of no tables will do.
    pub(super) fn drop_dead_blob_files(&self) -> io::Result<()> {
        let levels = self.bytes_of_levels();
        if let Some(empty) = (1..LAST_LEVEL).find(|level| levels[*level] == 0)
            && Estimate::has_dead_files(&self.tree).map_err(io_error)?
        {
            self.compact(Arc::new(PullDown(empty as u8, empty as u8)), CompactionCost::default())?;
        }
        Ok(())
    }

    /// Whether there is space for a compaction.
    pub(super) fn has_space(&self, compaction: Compaction, cost: CompactionCost) -> bool {
        // Sealed memtables were promised space for their tables, and are still to be written.
        let sealed = self.memtables.unwritten() as u64 * FILES_OF_MEMTABLE * self.sizes.file_bytes;
        let (written, throttle) = (cost.written(), &self.throttle);
        // Writes wait only for compactions of L0 tables.
        let is_awaited = matches!(compaction, Compaction::Down(_, ..LAST_LEVEL));
        match self.sizes.is_large(written) && !is_awaited {
            true => throttle.has_space_beside_writes(written + sealed),
            false => throttle.has_space_beside_others(written + sealed),
        }
    }

    /// Compacts a level into the last one, and L0 concurrently.
    fn compact_large(&self, from: usize, cost: CompactionCost) -> io::Result<Attempt> {
        // This keeps levels free above it for the L0 tables.
        let next_to_last = LAST_LEVEL - 1;
        let is_there = from == next_to_last
            || self.bytes_of_levels()[from] == 0
            || self.try_compaction(Compaction::Down(from, next_to_last))? == Attempt::Compacted;
        if !is_there || !self.has_space(Compaction::Down(next_to_last, LAST_LEVEL), cost) {
            return Ok(Attempt::LacksSpace);
        }
        self.compact_beside_l0(next_to_last, LAST_LEVEL, cost)
    }

    /// Compacts one level into another on a second thread, so that L0 does not wait for it.
    fn compact_beside_l0(&self, from: usize, to: usize, cost: CompactionCost) -> io::Result<Attempt> {
        std::thread::scope(|scope| {
            let compaction = || self.compact(Arc::new(PullDown(from as u8, to as u8)), cost);
            let thread = std::thread::Builder::new().name(LARGE_COMPACTION_THREAD.into());
            let Ok(large) = thread.spawn_scoped(scope, compaction) else {
                // The system has no thread to spare right now. The compaction is tried again with the next
                // tables.
                return Ok(Attempt::Nothing);
            };
            if let Err(error) = self.compact_l0_until(from, || large.is_finished())
                && !is_transient(&error)
            {
                // Reported now: the other compaction may take minutes.
                self.fail(error);
            }
            large.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Compacts L0 whenever it is due, but leaves the levels from `below` on alone.
    fn compact_l0_until(&self, below: usize, is_over: impl Fn() -> bool) -> io::Result<()> {
        let mut compactions = 0;
        while !is_over() {
            let levels = self.bytes_of_levels();
            if self.is_l0_due() && self.try_compactions(l0_compactions(&levels, below, self.sizes))? {
                compactions += 1;
                self.throttle.falling_behind(compactions > 1);
            } else {
                std::thread::sleep(INTERVAL);
            }
        }
        self.throttle.falling_behind(false);
        Ok(())
    }

    /// Does nothing if others have just taken the space.
    fn compact(&self, strategy: Arc<dyn CompactionStrategy>, cost: CompactionCost) -> io::Result<Attempt> {
        self.memtables.check()?;
        let tree = &self.tree;
        let input = match strategy.choose(&tree.current_version(), tree.tree_config(), &Default::default()) {
            Choice::Merge(tables) => tables.table_ids,
            _ => Default::default(),
        };
        self.prepare_relocation(|table| input.contains(&table), cost.values).map_err(io_error)?;
        // One of the tables that this compaction replaces: when they go, the space that the compaction takes
        // is given back.
        let replaced = input.iter().min().copied();
        let file = replaced.map(|table| tree.file_of_table(table));
        let cancel = || file.iter().for_each(|file| self.throttle.borrowed.cancel(file));
        file.iter().for_each(|file| self.throttle.borrowed.borrow(file.clone(), cost.written()));
        // No space is reserved for tombstones: the filter shrinks the reservation, and never sees them.
        if let Err(error) = Reservation::reserve(tree.path(), cost.written() - cost.deletes) {
            cancel();
            if is_full(&error) {
                return Ok(Attempt::LacksSpace);
            }
            // Not every system can reserve space: then the compaction waits when there is none left.
        }
        // Tables that become superfluous are freed along with this version, here, and not under the lock that
        // all reads and writes take.
        let (before, files_before) = (tree.current_version(), tree.files());
        let compacted = {
            let _writing = self.files.writing();
            let _counted = CountedWrites::begin(COMPACTED_BYTES);
            let compacted = tree.compact(strategy, tree.gc_watermark()).map_err(io_error);
            self.files.finish(tree.files());
            compacted
        };
        self.release_replaced(files_before);
        self.memtables.release_obsolete();
        if tree.l0_run_count() < before.l0().run_count() {
            self.memtables.reset_small_tables();
        }
        // There may have been nothing left to compact.
        drop(Reservation::take());
        if tree.current_version().iter_tables().any(|table| Some(table.id()) == replaced) {
            cancel();
        }
        match compacted {
            Err(error) if is_transient(&error) => {
                self.files.leave();
                Ok(Attempt::LacksSpace)
            }
            compacted => compacted.map(|()| Attempt::Compacted),
        }
    }

    /// Has those of these files that have left the tree freed gradually, once lsm-tree deletes them.
    pub(super) fn release_replaced(&self, files: Vec<PathBuf>) {
        let kept: HashSet<_> = self.tree.files().into_iter().collect();
        let replaced = files.into_iter().filter(|file| !kept.contains(file));
        replaced.flat_map(|file| File::options().write(true).open(file)).map(Arc::new).for_each(release);
    }

    pub(super) fn bytes_of_levels(&self) -> Vec<u64> {
        self.tree.current_version().iter_levels().map(|level| level.size()).collect()
    }

    /// Includes the stale blob files that take at most half of the space left.
    fn cost(&self, compaction: Compaction, is_input: impl Fn(TableId) -> bool) -> io::Result<CompactionCost> {
        let mut estimate = Estimate::of(&self.tree, is_input).map_err(io_error)?;
        if let Some(max) = self.output_bytes_max {
            let cost = &mut estimate.tables;
            cost.tables = cost.tables.min(max + cost.deletes);
        }
        let fits = |cost: CompactionCost| {
            self.has_space(compaction, CompactionCost { values: 2 * cost.values, ..cost })
        };
        Ok(estimate.with_blobs(self.urgency, fits).0)
    }

    fn prepare_relocation(&self, is_input: impl Fn(TableId) -> bool, bytes_max: u64) -> lsm_tree::Result<()> {
        let files = match bytes_max {
            0 => HashSet::new(),
            _ => {
                Estimate::of(&self.tree, &is_input)?
                    .with_blobs(self.urgency, |cost| cost.values <= bytes_max)
                    .1
            }
        };
        let version = self.tree.current_version();
        BlobRelocation::prepare(version.iter_tables().filter(|table| is_input(table.id())), &files)
    }

    pub(super) fn cost_of_all(&self) -> io::Result<CompactionCost> {
        self.cost(Compaction::Down(0, LAST_LEVEL), |_| true)
    }
}
