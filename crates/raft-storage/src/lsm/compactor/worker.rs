//! The compactor's loop: decides when to compact, for L0 tables and for the sake of deletes.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, Table};

use super::picker::{
    Compaction, Deletes, LAST_LEVEL, fits_one_level, l0_tables_under_load, next_compactions,
    steps_to_one_level, towards_one_level, wants_one_level,
};
use super::{Attempt, INTERVAL, L0_THRESHOLD, L0_THRESHOLD_MAX, Worker};
use crate::background_priority::lower_this_thread;
use crate::lsm::failure::is_transient;

/// Compactions are deferred only with space for this much: the tables that accumulate, and their compaction.
const DEFERRAL_BYTES: u64 = 2 << 30;
/// No compaction is deferred with this many tombstones in L0: a list scans them in about a second.
const DEFERRED_DELETES_MAX: u64 = 1_000_000;
/// How often to check whether deletes are worth a compaction.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The write load counts as light after this long without a full memtable.
const QUIET: Duration = Duration::from_secs(30);
/// On a full disk the compactor pauses for this many times as long as it took to reclaim deletes, or to find
/// out that nothing can be compacted.
const PAUSE_FACTOR: u32 = 3;

impl Worker {
    pub(super) fn run(mut self, woken: &Receiver<()>) {
        lower_this_thread();
        while !matches!(woken.recv_timeout(POLL_INTERVAL), Err(RecvTimeoutError::Disconnected)) {
            self.clean_up();
            if let Err(error) = self.compact_while_due().and_then(|()| self.reclaim_deletes())
                && !is_transient(&error)
            {
                self.fail(error);
                return;
            }
        }
    }

    pub(super) fn fail(&self, error: io::Error) {
        // An aborted compaction has not failed.
        if self.throttle.is_stopping() {
            return;
        }
        tracing::warn!(%error, "a compaction of the state database failed: compaction has stopped");
        // Reported now, so that others can take over before commits fail.
        self.damage.read_failed(&error);
        let _ = self.failure.set(error);
    }

    /// Frees obsolete files that views had pinned, and unfinished files.
    fn clean_up(&self) {
        self.memtables.release_obsolete();
        if let Err(error) = self.files.remove() {
            self.memtables.fail(&error);
        }
    }

    fn load_is_light(&self) -> bool {
        self.written.lock().elapsed() >= QUIET
    }

    /// Compacts until nothing is due.
    fn compact_while_due(&mut self) -> io::Result<()> {
        while !self.throttle.is_stopping() {
            // Read first, so that a table that is written meanwhile is not missed.
            let writes_tables = self.memtables.unwritten() > 0;
            let deletes = self.tree.tombstone_count();
            let began = Instant::now();
            if self.compact_next(false)? {
                // Deletes in memory are not counted: they are new.
                let left = self.tree.tombstone_count();
                self.has_dead |= left < deletes;
                self.deletes_left = self.deletes_left.min(left);
                continue;
            }
            // There may be many tables to examine, only to find that there is no space for them.
            let pause = INTERVAL + began.elapsed() * PAUSE_FACTOR;
            self.clean_up();
            if !writes_tables && !self.is_l0_due() {
                break;
            }
            std::thread::sleep(pause);
        }
        Ok(())
    }

    pub(super) fn is_l0_due(&self) -> bool {
        self.tree.l0_run_count() >= self.l0_threshold()
    }

    /// Compactions are deferred under load only: afterwards reads have fewer tables to look through.
    pub(super) fn l0_threshold(&self) -> usize {
        let version = self.tree.current_version();
        let tables = version.l0().iter().flat_map(|run| run.iter());
        let deletes: u64 = tables.map(Table::tombstone_count).sum();
        let may_defer = !self.load_is_light() && deletes < DEFERRED_DELETES_MAX;
        let threshold = if may_defer { self.l0_capacity() } else { L0_THRESHOLD };
        self.deferred_tables.store(threshold - L0_THRESHOLD, Relaxed);
        // Small tables count only once there are many: one is written for each snapshot that is received.
        (threshold + self.memtables.small_tables()).min(L0_THRESHOLD_MAX)
    }

    /// The number of L0 tables that a compaction waits for under load.
    pub(super) fn l0_capacity(&self) -> usize {
        let tables = l0_tables_under_load(&self.bytes_of_levels(), self.sizes);
        let has_space =
            || !self.throttle.is_space_low() && self.throttle.has_space_beside_writes(DEFERRAL_BYTES);
        if tables > L0_THRESHOLD && has_space() { tables } else { L0_THRESHOLD }
    }

    /// Runs the compaction that is due, or with `all` the next step of a full one. Returns whether there was
    /// something to compact, and space for it.
    fn compact_next(&self, all: bool) -> io::Result<bool> {
        let tree = &self.tree;
        let levels = self.bytes_of_levels();
        let compactions = if all {
            let (from, to) = towards_one_level(&levels);
            vec![Compaction::Down(from, to)]
        } else {
            let is_l0_due = tree.current_version().l0().table_count() >= self.l0_threshold();
            let bytes_max = self.sizes.one_level_bytes_max;
            let dead = tree.stale_blob_bytes();
            let one_level = wants_one_level(&levels, bytes_max, is_l0_due, dead, || self.cost_of_all())?;
            next_compactions(&levels, is_l0_due, one_level, self.sizes)
        };
        self.try_compactions(compactions)
    }

    /// Runs the first of these compactions that is possible. Returns whether there was one.
    pub(super) fn try_compactions(
        &self,
        compactions: impl IntoIterator<Item = Compaction>,
    ) -> io::Result<bool> {
        let mut lacks_space = false;
        for compaction in compactions {
            match self.try_compaction(compaction)? {
                Attempt::Compacted => return Ok(true),
                Attempt::LacksSpace => lacks_space = true,
                Attempt::Nothing => {}
            }
        }
        // Lower levels that stay apart hold up no commit.
        self.lacks_space.store(lacks_space && self.is_l0_due(), Relaxed);
        Ok(false)
    }

    /// Runs a full compaction if the deletes justify it, and then pauses.
    fn reclaim_deletes(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let levels = self.bytes_of_levels();
        let deletes = Deletes {
            count: self.deletes().saturating_sub(self.deletes_left),
            has_dead: self.has_dead,
            table_bytes: levels.iter().sum(),
            fit_one_level: fits_one_level(&levels, self.sizes.one_level_bytes_max),
            load_is_light: self.load_is_light(),
            space_is_low: self.throttle.is_space_low(),
        };
        if began < self.paused_until || !deletes.are_worth_compacting() {
            return Ok(());
        }
        let mut cost = self.cost_of_all()?;
        // The active memtable is written as a table first, and compacted with the others.
        cost.tables += 2 * self.memtables.bytes();
        let has_space = self.has_space(Compaction::Down(0, LAST_LEVEL), cost)
            && (!deletes.space_is_low || self.throttle.has_lasting_space(cost.written()));
        if has_space {
            // A blob file without live values is freed only by the compaction after the one that finds this
            // out.
            self.compact_all(if deletes.space_is_low { 2 } else { 1 })?;
            let (left, seconds) = (self.deletes_left, began.elapsed().as_secs_f64());
            tracing::debug!(?deletes, left, seconds, "compacted deletes");
        }
        self.paused_until = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        Ok(())
    }

    /// Runs this many full compactions.
    fn compact_all(&mut self, times: usize) -> io::Result<()> {
        for round in 0..times {
            // What was deleted since the last round is found dead by this one, and would go with another.
            self.has_dead = round == 0 || self.memtables.deletes() > 0;
            self.seal_and_write()?;
            for _ in 0..steps_to_one_level(&self.bytes_of_levels()) {
                if self.throttle.is_stopping() || !self.compact_next(true)? {
                    break;
                }
            }
        }
        // Deletes in memory are not counted: they were made meanwhile.
        self.deletes_left = self.tree.tombstone_count();
        Ok(())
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
