//! Limits compactions to a quarter of a core while nothing waits for them, and to disk space that is really
//! there.
//!
//! A compaction is a few hundred milliseconds of pure computation. On a busy machine with, say, two cores,
//! that is half of it: whatever arrived meanwhile waited, and went on waiting for the second or two that it
//! took to work off the backlog. So a compaction rests after each step, through the filter that lsm-tree
//! shows every item to. It hurries once there are many new tables, since writes wait for that, and if disk
//! space is low, since they wait for that as well.
//!
//! A compaction may write more than a hundred megabytes before it gives as much back. So on a disk that is
//! nearly full it waits, too. Its space is reserved (`kept_room.rs`), and it waits only if others took even
//! what it was about to use. Space that merges have taken themselves is no reason to hurry, nor for others to
//! accept nothing new.
//!
//! A compaction is abandoned if a new table needs the space, and once the database is closed: it may take
//! minutes, and a process that stops has seconds.

use std::io;
use std::panic::RefUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lsm_tree::compaction::filter::{CompactionFilter, Context, Factory, ItemAccessor, Verdict};
use lsm_tree::file::BLOBS_FOLDER;

use super::background_priority::{STEP, let_others_run, rest_after};
use super::early_sync::EarlySync;
use super::kept_room::{AHEAD_BYTES, KeptRoom, LentRoom};
use crate::data_directory::sync_folder;
use crate::disk::patiently;

/// Items between two looks at the clock.
const ITEMS_PER_LOOK: u32 = 8;
/// With less free space, no tables are written except those that somebody waits for.
const FREE_BYTES_MIN: u64 = 48 << 20;
/// Of the space that should be free, merges leave one part in this many for others, unless space is low
/// anyway.
const OTHERS_SHARE: u64 = 4;
/// Interval for checking whether there is space again.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);
/// Writing a table takes about this many such intervals.
const TABLE_INTERVALS: u64 = 20;

/// Returns the free space on the disk, if it is known.
pub(crate) type FreeBytes = Arc<dyn Fn() -> Option<u64> + Send + Sync + RefUnwindSafe>;

/// Shared by all compactions: they hurry, and wait, together.
#[derive(Clone)]
pub(crate) struct CompactionPace {
    hurried: Arc<AtomicBool>,
    outrun: Arc<AtomicBool>,
    gives_way: Arc<AtomicBool>,
    stopping: Arc<AtomicBool>,
    free_bytes: FreeBytes,
    /// With less free space than this, the owner accepts nothing new but deletes.
    free_bytes_min: u64,
    pub(crate) lent: Arc<LentRoom>,
}

impl CompactionPace {
    pub(crate) fn new(free_bytes: FreeBytes, free_bytes_min: u64) -> Self {
        let (hurried, outrun, gives_way, stopping, lent) = Default::default();
        Self { hurried, outrun, gives_way, stopping, free_bytes, free_bytes_min, lent }
    }

    pub(crate) fn hurry(&self, hurried: bool) {
        self.hurried.store(hurried, Ordering::Relaxed);
    }

    /// Sets whether so much is written during one merge that merging would fall behind: values are then
    /// replaced faster than it gives their space back.
    pub(crate) fn outrun(&self, outrun: bool) {
        self.outrun.store(outrun, Ordering::Relaxed);
    }

    /// With `true`, compactions give up as if the disk were full: something more urgent needs the space.
    pub(crate) fn give_way(&self, gives_way: bool) {
        self.gives_way.store(gives_way, Ordering::Relaxed);
    }

    /// Fails if nobody should wait for a compaction any more, be it for its rest or for disk space.
    fn check(&self) -> io::Result<()> {
        if self.is_stopping() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the database is closed"));
        }
        if self.gives_way.load(Ordering::Relaxed) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "a new table needs the room"));
        }
        Ok(())
    }

    fn rests(&self) -> bool {
        let hurries = self.hurried.load(Ordering::Relaxed) || self.outrun.load(Ordering::Relaxed);
        !hurries && !self.is_room_low()
    }

    /// From now on nothing waits, and no compaction continues: the database is closed.
    pub(crate) fn stop(&self) {
        self.hurry(true);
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
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| free >= FREE_BYTES_MIN.saturating_add(bytes))
    }

    /// The same for a merge, which must not be the reason why the owner accepts nothing new. If space is low
    /// already, whether the tables can be written at all.
    pub(crate) fn has_room_beside_others(&self, bytes: u64) -> bool {
        self.free_bytes().is_none_or(|free| {
            let beside = if self.is_low(free) { 0 } else { self.free_bytes_min / OTHERS_SHARE };
            free >= FREE_BYTES_MIN.saturating_add(bytes).saturating_add(beside)
        })
    }

    /// Whether there is still enough space for all writes once these tables are written, even if others write
    /// a quarter as much meanwhile. If space is low already, whether the tables can be written at all.
    pub(crate) fn has_room_beside_writes(&self, bytes: u64) -> bool {
        let beside = if self.is_room_low() { 0 } else { self.low_bytes().saturating_add(bytes / 4) };
        self.has_room(bytes.saturating_add(beside))
    }

    /// Whether tables can still be written if the disk goes on filling at its present pace, which is fast
    /// when other programs fill it. Takes a moment.
    pub(crate) fn has_lasting_room(&self, bytes: u64) -> bool {
        let Some(before) = self.free_bytes() else { return true };
        std::thread::sleep(ROOM_INTERVAL);
        let lost = before.saturating_sub(self.free_bytes().unwrap_or(before));
        self.has_room(bytes.saturating_add(lost.saturating_mul(TABLE_INTERVALS)))
    }

    /// Whether more space has to be given back at once.
    pub(crate) fn is_room_low(&self) -> bool {
        self.free_bytes().is_some_and(|free| self.is_low(free))
    }

    /// Read `free` before calling this: then space that is given back in between counts twice, instead of not
    /// at all.
    fn is_low(&self, free: u64) -> bool {
        free.saturating_add(self.lent_bytes()) < self.low_bytes()
    }

    /// Space that counts as free although merges have it.
    pub(crate) fn lent_bytes(&self) -> u64 {
        self.lent.bytes().min(self.free_bytes_min - self.free_bytes_min / OTHERS_SHARE)
    }

    /// A quarter above the limit at which everything is accepted again.
    fn low_bytes(&self) -> u64 {
        self.free_bytes_min.saturating_add(self.free_bytes_min / 4)
    }

    fn wait_for_room(&self, free_bytes_min: u64) {
        let waits = || self.check().is_ok() && self.free_bytes().is_some_and(|free| free < free_bytes_min);
        if waits() {
            tracing::warn!(
                "the state database waits for more room on the disk, without which it cannot free the space of deleted records"
            );
        }
        while waits() {
            std::thread::sleep(ROOM_INTERVAL);
        }
    }
}

/// Creates the filter of each compaction.
pub(crate) struct PacedFilters {
    pub(crate) pace: CompactionPace,
    /// The folder of the tree.
    pub(crate) tree: PathBuf,
}

impl PacedFilters {
    fn paced(&self) -> Paced {
        let (pace, early_sync) = (self.pace.clone(), EarlySync::new(&self.tree));
        let values_folder = self.tree.join(BLOBS_FOLDER);
        Paced {
            pace,
            kept: KeptRoom::take(),
            early_sync,
            values_folder,
            items: 0,
            step_began: Instant::now(),
        }
    }
}

impl Factory for PacedFilters {
    fn name(&self) -> &str {
        "pace"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.paced())
    }
}

/// A single compaction.
struct Paced {
    pace: CompactionPace,
    kept: Option<KeptRoom>,
    early_sync: EarlySync,
    values_folder: PathBuf,
    items: u32,
    step_began: Instant,
}

impl Paced {
    /// Called after each step. Fails if the compaction is to be abandoned.
    fn rest(&mut self) -> io::Result<()> {
        let_others_run();
        let worked = self.step_began.elapsed();
        if worked >= STEP {
            self.early_sync.keep_up()?;
            if self.pace.rests() {
                rest_after(worked);
            }
            self.kept = self.kept.take().filter(|kept| kept.give_back_written().is_ok());
            self.pace.wait_for_room(if self.kept.is_some() { AHEAD_BYTES } else { FREE_BYTES_MIN });
            self.step_began = Instant::now();
        }
        self.pace.check()
    }
}

impl CompactionFilter for Paced {
    /// Keeps everything.
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        self.items = self.items.wrapping_add(1);
        // A value stored outside the tables may be megabytes long, and be written again.
        if item.is_indirection() || self.items.is_multiple_of(ITEMS_PER_LOOK) {
            self.rest()?;
        }
        Ok(Verdict::Keep)
    }

    /// Makes the names of rewritten files of large values durable before the manifest refers to them.
    /// lsm-tree (3.1.10) syncs their contents but not their folder. It calls this after it has created the
    /// last of them, and before it writes the manifest.
    fn finish(self: Box<Self>) {
        // No error can be returned from here. The compactor syncs the folder again, and fails if that does.
        if let Err(error) = patiently(|| sync_folder(&self.values_folder)) {
            tracing::warn!(%error, folder = %self.values_folder.display(), "cannot sync a folder; check the disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[test]
    fn a_compaction_waits_for_room_or_until_the_database_is_closed() {
        for closed in [false, true] {
            let free = Arc::new(AtomicU64::new(FREE_BYTES_MIN - 1));
            let told = free.clone();
            let pace = CompactionPace::new(Arc::new(move || Some(told.load(Ordering::Relaxed))), 0);
            std::thread::scope(|scope| {
                let waiting = scope.spawn(|| pace.wait_for_room(FREE_BYTES_MIN));
                assert!(!waiting.is_finished());
                match closed {
                    true => pace.stop(),
                    false => free.store(FREE_BYTES_MIN, Ordering::Relaxed),
                }
            });
        }
    }

    #[test]
    fn room_that_vanishes_is_none() {
        for (lost, lasts) in [(0, true), (1 << 20, true), (20 << 20, false)] {
            let free = AtomicU64::new(FREE_BYTES_MIN + (100 << 20));
            let free_bytes = move || Some(free.fetch_sub(lost, Ordering::Relaxed));
            let pace = CompactionPace::new(Arc::new(free_bytes), 0);
            assert_eq!(pace.has_lasting_room(64 << 20), lasts, "{lost}");
        }
    }

    #[test]
    fn a_large_merge_leaves_room_for_writes_unless_they_have_too_little_anyway() {
        const MB: u64 = 1 << 20;
        let table =
            [(10_000, true), (5_688, true), (5_687, false), (4_200, false), (640, false), (639, false)];
        for (free, has_room) in table {
            let pace = CompactionPace::new(Arc::new(move || Some(free * MB)), 512 * MB);
            assert_eq!(pace.has_room_beside_writes(4_000 * MB), has_room, "{free}");
        }
        let pace = CompactionPace::new(Arc::new(|| Some(5_000 * MB)), 4_096 * MB);
        assert!(pace.has_room_beside_writes(4_000 * MB));
    }

    #[test]
    fn a_merge_that_begins_with_enough_room_leaves_enough() {
        const MB: u64 = 1 << 20;
        let mut begun = 0;
        for (free, merged) in
            (500..2_000).step_by(20).flat_map(|free| [100, 300, 500, 1_000].map(|merged| (free, merged)))
        {
            let now = Arc::new(AtomicU64::new(free * MB));
            let told = now.clone();
            let pace = CompactionPace::new(Arc::new(move || Some(told.load(Ordering::Relaxed))), 512 * MB);
            if pace.is_room_low() || !pace.has_room_beside_others(merged * MB) {
                continue;
            }
            begun += 1;
            pace.lent.lend("/".into(), merged * MB);
            let left = now.fetch_sub(merged * MB, Ordering::Relaxed) - merged * MB;
            assert!(left >= 128 * MB && left + pace.lent_bytes() >= 512 * MB, "{free} {merged}");
        }
        assert!(begun > 100, "{begun}");
    }

    #[test]
    fn a_compaction_is_given_up_for_a_new_table_and_once_the_database_is_closed() {
        let pace = CompactionPace::new(Arc::new(|| None), 0);
        let mut paced = PacedFilters { pace: pace.clone(), tree: PathBuf::new() }.paced();
        pace.give_way(true);
        assert_eq!(paced.rest().unwrap_err().kind(), io::ErrorKind::StorageFull);
        pace.give_way(false);
        assert!(paced.rest().is_ok());
        pace.stop();
        assert_eq!(paced.rest().unwrap_err().kind(), io::ErrorKind::Interrupted);
    }
}
