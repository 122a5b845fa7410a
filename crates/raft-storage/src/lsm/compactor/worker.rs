//! The compactor's loop: decides when to compact.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use lsm_tree::{AbstractTree, Table};

use super::picker::{
    Compaction, is_load_light, l0_tables_under_load, next_compactions, next_l0_threshold, wants_one_level,
};
use super::table_drops::TableDrop;
use super::{Attempt, INTERVAL, L0_THRESHOLD, L0_THRESHOLD_MAX, Worker};
use crate::background_priority::take_breaks;
use crate::lsm::failure::is_transient;

/// Compactions are deferred only with space for this much: the tables that accumulate, and their compaction.
const DEFERRAL_BYTES: u64 = 2 << 30;
/// No compaction is deferred with this many tombstones in L0: a list scans them in about a second.
const DEFERRED_DELETES_MAX: u64 = 1_000_000;
/// How often to check whether deletes are worth a compaction.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// On a full disk the compactor pauses for this many times as long as it took to reclaim deletes, or to find
/// out that nothing can be compacted.
pub(super) const PAUSE_FACTOR: u32 = 3;

impl Worker {
    pub(super) fn run(mut self, woken: &Receiver<()>, drops: &Receiver<TableDrop>) {
        take_breaks();
        while !matches!(woken.recv_timeout(POLL_INTERVAL), Err(RecvTimeoutError::Disconnected)) {
            self.clean_up();
            if let Err(error) = self.compact_while_due(drops).and_then(|()| self.reclaim())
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
        let _ = self.shared.failure.set(error);
    }

    /// Frees obsolete files that views had pinned, and unfinished files.
    fn clean_up(&self) {
        self.memtables.release_obsolete();
        if let Err(error) = self.files.remove() {
            self.memtables.fail(&error);
        }
    }

    pub(super) fn load_is_light(&self) -> bool {
        let since_move = self.shared.live_bytes.lock().moved_at.map(|at| at.elapsed());
        is_load_light(self.shared.written.lock().elapsed(), since_move)
    }

    /// Compacts until nothing is due.
    fn compact_while_due(&mut self, drops: &Receiver<TableDrop>) -> io::Result<()> {
        while !self.throttle.is_stopping() {
            self.drop_tables(drops)?;
            // Read first, so that a table that is written meanwhile is not missed.
            let writes_tables = self.memtables.unwritten() > 0;
            let deletes = self.tree.tombstone_count();
            let began = Instant::now();
            if self.compact_next()? {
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
        let wanted = if may_defer { self.l0_capacity() } else { L0_THRESHOLD };
        let current = L0_THRESHOLD + self.shared.deferred_tables.load(Relaxed);
        let threshold = next_l0_threshold(current, wanted, self.tree.l0_run_count());
        self.shared.deferred_tables.store(threshold - L0_THRESHOLD, Relaxed);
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

    /// Runs the compaction that is due. Returns whether there was something to compact, and space for it.
    fn compact_next(&self) -> io::Result<bool> {
        let tree = &self.tree;
        let levels = self.bytes_of_levels();

        let is_l0_due = tree.current_version().l0().table_count() >= self.l0_threshold();
        let bytes_max = self.sizes.one_level_bytes_max;
        let dead = tree.stale_blob_bytes();
        let one_level = wants_one_level(&levels, bytes_max, is_l0_due, dead, || self.cost_of_all())?;
        self.try_compactions(next_compactions(&levels, is_l0_due, one_level, self.sizes))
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
        self.shared.lacks_space.store(lacks_space && self.is_l0_due(), Relaxed);
        Ok(false)
    }
}
