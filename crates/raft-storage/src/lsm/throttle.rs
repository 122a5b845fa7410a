//! Limits compactions to a quarter of a core while nothing waits for them, and to the disk's free space.
//!
//! A compaction takes a few hundred milliseconds of CPU time. On a busy machine with two cores, the backlog
//! from that takes a second or two to clear. So a compaction pauses after each step, in the compaction filter
//! that lsm-tree calls for every item. It does not pause once there are many L0 tables or disk space is low,
//! since writes then wait for it.
//!
//! A compaction may write more than a hundred megabytes before it frees as much, so on a nearly full disk it
//! waits, too. Its space is [reserved](super::reservation), and it waits only if others took even what it was
//! about to use. Space that compactions have borrowed counts as free: it neither lifts the throttle nor makes
//! the broker refuse writes.
//!
//! A compaction is aborted if a memtable's table needs the space, and when the database is closed: it may
//! take minutes, and a stopping process has seconds.

use std::io;
use std::panic::RefUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};

use super::blob_relocation::BlobRelocation;
use super::incremental_sync::IncrementalSync;
use super::reservation::{AHEAD_BYTES, BorrowedSpace, Reservation};
use crate::background_priority::{STEP, pause_after, yield_if_due};

/// Items between two reads of the clock.
const ITEMS_PER_CHECK: u32 = 8;
/// With less free space, no tables are written except those that somebody waits for.
const FREE_BYTES_MIN: u64 = 48 << 20;
/// Of the space that should be free, compactions leave one part in this many for others, unless space is low
/// anyway.
const OTHERS_SHARE: u64 = 4;
/// Interval for checking whether there is space again.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Writing a table takes about this many such intervals.
const TABLE_INTERVALS: u64 = 20;

/// Returns the free space on the disk, if it is known.
pub(crate) type FreeBytes = Arc<dyn Fn() -> Option<u64> + Send + Sync + RefUnwindSafe>;

/// Shared by all compactions.
#[derive(Clone)]
pub(crate) struct Throttle {
    expedited: Arc<AtomicBool>,
    falling_behind: Arc<AtomicBool>,
    preempted: Arc<AtomicBool>,
    stopping: Arc<AtomicBool>,
    free_bytes: FreeBytes,
    /// With less free space than this, the broker accepts only deletes.
    free_bytes_min: u64,
    pub(crate) borrowed: Arc<BorrowedSpace>,
}

impl Throttle {
    pub(crate) fn new(free_bytes: FreeBytes, free_bytes_min: u64) -> Self {
        Self {
            expedited: Default::default(),
            falling_behind: Default::default(),
            preempted: Default::default(),
            stopping: Default::default(),
            free_bytes,
            free_bytes_min,
            borrowed: Default::default(),
        }
    }

    pub(crate) fn expedite(&self, expedited: bool) {
        self.expedited.store(expedited, Ordering::Relaxed);
    }

    /// Sets whether values are replaced faster than a throttled compaction frees their space.
    pub(crate) fn falling_behind(&self, falling_behind: bool) {
        self.falling_behind.store(falling_behind, Ordering::Relaxed);
    }

    /// With `true`, compactions abort as if the disk were full: a memtable's table needs the space.
    pub(crate) fn preempt(&self, preempted: bool) {
        self.preempted.store(preempted, Ordering::Relaxed);
    }

    /// Fails if running compactions must abort.
    fn check(&self) -> io::Result<()> {
        if self.is_stopping() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the database is closed"));
        }
        if self.preempted.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "a new table needs the space"));
        }
        Ok(())
    }

    fn is_urgent(&self) -> bool {
        self.expedited.load(Ordering::Relaxed) || self.falling_behind.load(Ordering::Relaxed)
    }

    fn pauses(&self) -> bool {
        !self.is_urgent() && !self.is_space_low()
    }

    /// From now on nothing waits, and no compaction continues: the database is closed.
    pub(crate) fn stop(&self) {
        self.expedite(true);
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// Free space on the disk, if it is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        (self.free_bytes)()
    }

    /// Whether there is space to write tables of this many bytes.
    pub(crate) fn has_space(&self, bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| free >= FREE_BYTES_MIN.saturating_add(bytes))
    }

    /// The same for a compaction, which must not make the broker refuse writes. If space is low already,
    /// whether the tables can be written at all.
    pub(crate) fn has_space_beside_others(&self, bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| {
            let beside = if self.is_low(free) { 0 } else { self.free_bytes_min / OTHERS_SHARE };
            free >= FREE_BYTES_MIN.saturating_add(bytes).saturating_add(beside)
        })
    }

    /// Whether there is still enough space for all writes once these tables are written, even if others write
    /// a quarter as much meanwhile. If space is low already, whether the tables can be written at all.
    pub(crate) fn has_space_beside_writes(&self, bytes: u64) -> bool {
        let beside = if self.is_space_low() { 0 } else { self.low_bytes().saturating_add(bytes / 4) };
        self.has_space(bytes.saturating_add(beside))
    }

    /// Whether tables can still be written if the disk goes on filling at its present pace, which is fast
    /// when other programs fill it. Takes a moment.
    pub(crate) fn has_lasting_space(&self, bytes: u64) -> bool {
        let Some(before) = self.free_bytes() else { return true };
        std::thread::sleep(SPACE_POLL_INTERVAL);
        let lost = before.saturating_sub(self.free_bytes().unwrap_or(before));
        self.has_space(bytes.saturating_add(lost.saturating_mul(TABLE_INTERVALS)))
    }

    /// Whether space has to be reclaimed at once.
    pub(crate) fn is_space_low(&self) -> bool {
        self.free_bytes().is_some_and(|free| self.is_low(free))
    }

    /// Read `free` before calling this: then space that is given back in between counts twice, instead of not
    /// at all.
    fn is_low(&self, free: u64) -> bool {
        free.saturating_add(self.borrowed_bytes()) < self.low_bytes()
    }

    /// Space that counts as free although compactions have it.
    pub(crate) fn borrowed_bytes(&self) -> u64 {
        self.borrowed.bytes().min(self.free_bytes_min - self.free_bytes_min / OTHERS_SHARE)
    }

    /// A quarter above the limit at which everything is accepted again.
    fn low_bytes(&self) -> u64 {
        self.free_bytes_min.saturating_add(self.free_bytes_min / 4)
    }

    fn wait_for_space(&self, free_bytes_min: u64) {
        let waits = || self.check().is_ok() && self.free_bytes().is_some_and(|free| free < free_bytes_min);
        if waits() {
            tracing::warn!(
                "the state database waits for more disk space, without which it cannot free the space of deleted records"
            );
        }
        while waits() {
            std::thread::sleep(SPACE_POLL_INTERVAL);
        }
    }
}

/// Creates the filter of each compaction.
pub(crate) struct ThrottleFilters {
    pub(crate) throttle: Throttle,
    /// The directory of the tree.
    pub(crate) tree: PathBuf,
}

impl ThrottleFilters {
    fn filter(&self) -> ThrottleFilter {
        let (throttle, incremental_sync) = (self.throttle.clone(), IncrementalSync::new(&self.tree));
        ThrottleFilter {
            throttle,
            reservation: Reservation::take(),
            relocation: BlobRelocation::take(),
            incremental_sync,
            items: 0,
            step_began: Instant::now(),
        }
    }
}

impl Factory for ThrottleFilters {
    fn name(&self) -> &str {
        "pace"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.filter())
    }
}

/// A single compaction.
struct ThrottleFilter {
    throttle: Throttle,
    reservation: Option<Reservation>,
    relocation: BlobRelocation,
    incremental_sync: IncrementalSync,
    items: u32,
    step_began: Instant,
}

impl ThrottleFilter {
    /// Called after each step. Fails if the compaction is to be abandoned.
    fn pause(&mut self) -> io::Result<()> {
        // A break is no work. One is due after each pause, and on a busy machine it is as long as a step: if it
        // counted, a compaction would pause after every few items.
        if !self.throttle.is_urgent() {
            self.step_began += yield_if_due();
        }
        let worked = self.step_began.elapsed();
        if worked >= STEP {
            self.incremental_sync.sync_if_due()?;
            if self.throttle.pauses() {
                pause_after(worked);
            }
            self.reservation =
                self.reservation.take().filter(|reservation| reservation.release_written().is_ok());
            self.throttle.wait_for_space(if self.reservation.is_some() {
                AHEAD_BYTES
            } else {
                FREE_BYTES_MIN
            });
            self.step_began = Instant::now();
        }
        self.throttle.check()
    }
}

impl CompactionFilter for ThrottleFilter {
    /// Keeps everything.
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.items = self.items.wrapping_add(1);
        // A value stored outside the tables may be megabytes long, and be written again.
        if item.is_indirection() || self.items.is_multiple_of(ITEMS_PER_CHECK) {
            self.pause()?;
        }
        self.relocation.verdict(&item)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn compaction_waits_for_space_or_close() {
        for closed in [false, true] {
            let free = Arc::new(AtomicU64::new(FREE_BYTES_MIN - 1));
            let reported = free.clone();
            let throttle = Throttle::new(Arc::new(move || Some(reported.load(Ordering::Relaxed))), 0);
            std::thread::scope(|scope| {
                let waiting = scope.spawn(|| throttle.wait_for_space(FREE_BYTES_MIN));
                assert!(!waiting.is_finished());
                match closed {
                    true => throttle.stop(),
                    false => free.store(FREE_BYTES_MIN, Ordering::Relaxed),
                }
            });
        }
    }

    #[test]
    fn fast_filling_disk_has_no_lasting_space() {
        for (lost, lasts) in [(0, true), (1 << 20, true), (20 << 20, false)] {
            let free = AtomicU64::new(FREE_BYTES_MIN + (100 << 20));
            let free_bytes = move || Some(free.fetch_sub(lost, Ordering::Relaxed));
            let throttle = Throttle::new(Arc::new(free_bytes), 0);
            assert_eq!(throttle.has_lasting_space(64 << 20), lasts, "{lost}");
        }
    }

    #[test]
    fn large_compaction_leaves_headroom_unless_space_is_low() {
        const MB: u64 = 1 << 20;
        let table =
            [(10_000, true), (5_688, true), (5_687, false), (4_200, false), (640, false), (639, false)];
        for (free, has_space) in table {
            let throttle = Throttle::new(Arc::new(move || Some(free * MB)), 512 * MB);
            assert_eq!(throttle.has_space_beside_writes(4_000 * MB), has_space, "{free}");
        }
        let throttle = Throttle::new(Arc::new(|| Some(5_000 * MB)), 4_096 * MB);
        assert!(throttle.has_space_beside_writes(4_000 * MB));
    }

    #[test]
    fn admitted_compaction_leaves_enough_space() {
        const MB: u64 = 1 << 20;
        let mut begun = 0;
        for (free, compacted) in (500..2_000)
            .step_by(20)
            .flat_map(|free| [100, 300, 500, 1_000].map(|compacted| (free, compacted)))
        {
            let now = Arc::new(AtomicU64::new(free * MB));
            let reported = now.clone();
            let throttle = Throttle::new(Arc::new(move || Some(reported.load(Ordering::Relaxed))), 512 * MB);
            if throttle.is_space_low() || !throttle.has_space_beside_others(compacted * MB) {
                continue;
            }
            begun += 1;
            throttle.borrowed.borrow("/".into(), compacted * MB);
            let left = now.fetch_sub(compacted * MB, Ordering::Relaxed) - compacted * MB;
            assert!(left >= 128 * MB && left + throttle.borrowed_bytes() >= 512 * MB, "{free} {compacted}");
        }
        assert!(begun > 100, "{begun}");
    }

    #[test]
    fn compaction_aborts_for_a_memtable_and_on_close() {
        let throttle = Throttle::new(Arc::new(|| None), 0);
        let mut filter = ThrottleFilters { throttle: throttle.clone(), tree: PathBuf::new() }.filter();
        throttle.preempt(true);
        assert_eq!(filter.pause().unwrap_err().kind(), io::ErrorKind::StorageFull);
        throttle.preempt(false);
        assert!(filter.pause().is_ok());
        throttle.stop();
        assert_eq!(filter.pause().unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
