//! Frees the space of deleted and replaced rows, by compacting everything into the last level.

use std::io;
use std::time::{Duration, Instant};

use lsm_tree::AbstractTree;

use super::cost::{CompactionCost, Urgency};
use super::picker::{
    Compaction, Deletes, LAST_LEVEL, Waste, fits_one_level, level_below, parts_of_full_compaction,
};
use super::worker::PAUSE_FACTOR;
use super::{Attempt, FILES_OF_MEMTABLE, INTERVAL, Worker};

/// Each round rewrites the stale blob files that there is space for.
const ROUNDS_MAX: usize = 8;
/// Another round follows if the last one freed this fraction of the waste.
const PROGRESS_SHARE: u64 = 16;

impl Worker {
    /// Runs full compactions if deletes or wasted space justify them, and then pauses.
    pub(super) fn reclaim(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let levels = self.bytes_of_levels();
        let deletes = Deletes {
            count: self.deletes().saturating_sub(self.deletes_left),
            skip_time: *self.tree.skip_time.lock(),
            has_dead: self.has_dead,
            table_bytes: levels.iter().sum(),
            fit_one_level: fits_one_level(&levels, self.sizes.one_level_bytes_max),
            load_is_light: self.load_is_light(),
            space_is_low: self.throttle.is_space_low(),
        };
        self.overhead = self.waste().map_or(self.overhead, |waste| waste.bytes.min(self.overhead));
        if began < self.paused_until || !(deletes.are_worth_compacting() || self.is_wasteful()) {
            return Ok(());
        }
        let bytes_before = self.tree.disk_space();
        let reclaimed = self.reclaim_now(deletes.space_is_low);
        *self.tree.skip_time.lock() = Duration::ZERO;
        self.urgency = Urgency::Routine;
        self.output_bytes_max = None;
        tracing::debug!(?deletes, left = ?self.waste(), took = ?began.elapsed(), "reclaimed space");
        let is_awaited = self.throttle.is_space_low() && self.tree.disk_space() < bytes_before;
        if !is_awaited {
            self.paused_until = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        }
        reclaimed
    }

    fn reclaim_now(&mut self, space_is_low: bool) -> io::Result<()> {
        // The active memtable is written as a table first, and compacted with the others.
        let flushed = 2 * self.memtables.bytes();
        self.output_bytes_max = self.waste().map(|waste| waste.compacted_bytes_max());
        self.drop_dead_blob_files()?;
        let mut cost = CompactionCost { values: 0, ..self.cost_of_all()? };
        cost.tables += flushed;
        if !self.has_space(Compaction::Down(0, LAST_LEVEL), cost)
            || space_is_low && !self.throttle.has_lasting_space(cost.written())
        {
            self.output_bytes_max = None;
            return if self.throttle.has_space(flushed) { self.compact_in_parts() } else { Ok(()) };
        }
        for _ in 0..ROUNDS_MAX {
            let before = self.waste();
            let is_complete = self.compact_all()?;
            self.urgency =
                if self.throttle.is_space_low() { Urgency::SpaceIsLow } else { Urgency::Reclaiming };
            self.has_dead = self.cost_of_all()?.dead > 0;
            let has_freed = before
                .zip(self.waste())
                .is_some_and(|(before, after)| after.bytes < before.bytes - before.bytes / PROGRESS_SHARE);
            if self.has_dead && self.urgency == Urgency::SpaceIsLow
                || self.is_wasteful() && (self.has_dead || has_freed)
            {
                continue;
            }
            // Rows that were deleted meanwhile are no overhead.
            if is_complete
                && self.is_wasteful()
                && let Some((before, after)) = before.zip(self.waste())
                && after.live >= before.live
            {
                self.overhead = after.bytes;
            }
            break;
        }
        Ok(())
    }

    /// Compacts from the top down, so that tombstones meet their rows in one pass. Returns whether it could
    /// drop every row that was dead when it began.
    fn compact_all(&mut self) -> io::Result<bool> {
        self.output_bytes_max = self.waste().map(|waste| waste.compacted_bytes_max());
        self.seal_and_write()?;
        let is_pinned = self.tree.get_highest_persisted_seqno() >= Some(self.tree.gc_watermark());
        let mut from = 0;
        while from < LAST_LEVEL && !self.throttle.is_stopping() {
            let to = level_below(&self.bytes_of_levels(), from);
            if !self.try_compactions([Compaction::Down(from, to)])? {
                break;
            }
            from = to;
        }
        // Deletes in memory are not counted: they were made meanwhile.
        self.deletes_left = self.tree.tombstone_count();
        Ok(from == LAST_LEVEL && !is_pinned)
    }

    /// Moves tombstones down a few tables at a time, because the live rows do not fit on the disk twice.
    fn compact_in_parts(&self) -> io::Result<()> {
        if self.memtables.deletes() > 0 && !self.is_l0_due() {
            self.seal_and_write()?;
        }
        'parts: while !self.throttle.is_stopping() && !self.is_l0_due() {
            for part in parts_of_full_compaction(&self.bytes_of_levels()) {
                if self.try_compaction(part)? == Attempt::Compacted {
                    continue 'parts;
                }
            }
            break;
        }
        Ok(())
    }

    /// `None` while the live bytes are unknown.
    fn waste(&self) -> Option<Waste> {
        let live = self.shared.live_bytes.lock().known?;
        let memtable_bytes = FILES_OF_MEMTABLE * self.sizes.file_bytes;
        Some(Waste {
            live,
            bytes: self.tree.disk_space().saturating_sub(live),
            overhead: self.overhead,
            memtable_bytes,
        })
    }

    fn is_wasteful(&self) -> bool {
        self.waste().is_some_and(|waste| {
            waste.is_worth_compacting(self.load_is_light() || self.throttle.is_space_low())
        })
    }

    /// Number of tombstones.
    fn deletes(&self) -> u64 {
        self.tree.tombstone_count() + self.memtables.deletes()
    }

    /// Returns once everything that was committed is in tables, or when the compactor has to stop.
    fn seal_and_write(&self) -> io::Result<()> {
        self.memtables.seal_active();
        while self.memtables.unwritten() > 0 && !self.throttle.is_stopping() {
            self.memtables.check()?;
            self.memtables.wait(INTERVAL);
        }
        Ok(())
    }
}
