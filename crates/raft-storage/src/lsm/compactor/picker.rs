//! Picks the next compaction, and decides whether deletes justify one. Pure.
//!
//! Up to `ONE_LEVEL_BYTES_MAX`, every compaction is a full one, so there is one level besides L0. A full
//! compaction drops tombstones along with the rows that they delete, and can rewrite stale blob
//! files. With several levels, neither happens for a long time: lists scan millions of tombstones, and 41 MB
//! of often replaced values took 587 MB. So a larger database is also compacted fully whenever that frees
//! more than its tables take.
//!
//! Deletes also trigger a compaction before L0 is due: under light load, and at once when the disk is nearly
//! full, since only deletes free space then. Under light load they must be many, or have cost scans as much time as
//! the compaction will take. So lists pay for them only for a while, and a scan that was slow for
//! another reason causes no more work than it took itself.

use std::io;
use std::time::Duration;

use super::cost::CompactionCost;
use super::{L0_THRESHOLD, L0_THRESHOLD_MAX, Sizes};

/// Fewer tombstones do no harm while no scan skips them…
const DELETES_MIN: u64 = 100_000;
/// …and fewer than this at most double the cost of a short list.
const SKIPPED_DELETES_MIN: u64 = 500;
/// A full compaction takes about this long, plus the time for its bytes.
const COMPACTION_TIME_MIN: Duration = Duration::from_millis(100);
const COMPACTION_NANOS_PER_BYTE: u64 = 10;
/// The last of lsm-tree's seven levels.
pub(super) const LAST_LEVEL: usize = 6;
/// Bytes of tables that may be rewritten for each tombstone that is dropped.
const BYTES_PER_DELETE: u64 = 512;
/// The load counts as light after this long without a full memtable…
const QUIET: Duration = Duration::from_secs(10);
/// …and this long without a move. Replicas move one after the other, and each would cause a full compaction.
const QUIET_AFTER_MOVE: Duration = Duration::from_secs(30);
/// Tables grow once there are this many, because lsm-tree examines every range of them before it chooses some…
const TABLES: u64 = 1000;
/// …but only by this factor.
const TABLE_GROWTH_MAX: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compaction {
    /// All of one level into another, with nothing between them: what is above is newer.
    Down(usize, usize),
    /// Some tables, as lsm-tree chooses them.
    Levels,
    /// L0 into small tables, each of which overlaps little of the last level.
    Split,
    /// As `Levels`, until no level but the last has more than this many tables.
    Drain { tables_kept: u8 },
}

pub(super) fn is_load_light(since_full_memtable: Duration, since_move: Option<Duration>) -> bool {
    since_full_memtable >= QUIET && since_move.is_none_or(|since| since >= QUIET_AFTER_MOVE)
}

/// How many L0 tables a compaction waits for under load. Each table spans all keys, so a compaction rewrites
/// the whole level below, however few tables it takes. Three times as many cost a third per table. Pure.
pub(super) fn l0_tables_under_load(levels: &[u64], sizes: Sizes) -> usize {
    let tables = levels[1..].iter().sum::<u64>() / sizes.bytes_per_l0_table;
    tables.clamp(L0_THRESHOLD as u64, L0_THRESHOLD_MAX as u64) as usize
}

/// The number of L0 tables that a compaction waits for from now on. It does not fall while L0 is overdue: the limit at
/// which commits stall would fall with it, and a load that flow control has slowed looks light. Pure.
pub(super) fn next_l0_threshold(current: usize, wanted: usize, l0_tables: usize) -> usize {
    if l0_tables > L0_THRESHOLD_MAX { wanted.max(current) } else { wanted }
}

/// The size of the tables that a leveled compaction writes. It bounds that compaction's work, for which L0 waits: the
/// first level's size is a number of tables, and lsm-tree merges into at most 50 tables of a lower one. Pure.
pub(super) fn table_bytes(levels: &[u64], sizes: Sizes) -> u64 {
    (levels.iter().sum::<u64>() / TABLES).clamp(sizes.file_bytes, TABLE_GROWTH_MAX * sizes.file_bytes)
}

/// What could be compacted next, best first, given the bytes in each level. Pure.
pub(super) fn next_compactions(
    levels: &[u64],
    is_l0_due: bool,
    one_level: bool,
    sizes: Sizes,
) -> Vec<Compaction> {
    let (from, to) = towards_one_level(levels);
    if one_level && from == 0 && !is_l0_due {
        return Vec::new();
    }
    let mut compactions = if one_level { vec![Compaction::Down(from, to)] } else { Vec::new() };
    compactions.push(closing_a_gap(levels).unwrap_or(Compaction::Levels));
    if is_l0_due {
        // Commits wait if there are too many L0 tables.
        compactions.extend(l0_compactions(levels, LAST_LEVEL, sizes));
    }
    compactions
}

/// How L0 tables can be compacted above a level that is left alone: with what is already there, unless that
/// is a lot, or with each other, which takes hardly more than their own size. Pure.
pub(super) fn l0_compactions(levels: &[u64], below: usize, sizes: Sizes) -> impl Iterator<Item = Compaction> {
    let first = (1..below).find(|level| levels[*level] > 0).unwrap_or(below);
    let is_closed = first == below || sizes.is_large(levels[first]);
    let to = (1..=first).rev().take(2).skip(usize::from(is_closed && first > 1));
    to.map(|to| Compaction::Down(0, to))
}

/// The next step, from one level into another. The last level is by far the largest, so its turn comes last.
pub(super) fn towards_one_level(levels: &[u64]) -> (usize, usize) {
    let mut between = (1..LAST_LEVEL).filter(|level| levels[*level] > 0);
    (between.next().unwrap_or(0), between.next().unwrap_or(LAST_LEVEL))
}

/// The first level below `from` that has tables, or the last one. Pure.
pub(super) fn level_below(levels: &[u64], from: usize) -> usize {
    (from + 1..LAST_LEVEL).find(|level| levels[*level] > 0).unwrap_or(LAST_LEVEL)
}

/// Closes the lowest gap between levels, which lsm-tree treats as a fault in debug builds. Pure.
fn closing_a_gap(levels: &[u64]) -> Option<Compaction> {
    let above = (1..LAST_LEVEL).rev().find(|level| levels[*level] > 0 && levels[level + 1] == 0)?;
    Some(Compaction::Down(above, above + 1))
}

/// The possible next steps of a full compaction that needs little free space, best first. Pure.
pub(super) fn parts_of_full_compaction(levels: &[u64]) -> Vec<Compaction> {
    match closing_a_gap(levels) {
        Some(down) => vec![down],
        None if level_below(levels, 0) == LAST_LEVEL => vec![Compaction::Split],
        None => vec![Compaction::Drain { tables_kept: 0 }, Compaction::Drain { tables_kept: 1 }],
    }
}

pub(super) fn fits_one_level(levels: &[u64], bytes_max: u64) -> bool {
    levels[1..].iter().sum::<u64>() <= bytes_max
}

/// Whether to compact fully: if the tables are small, or if that frees more than they take. The estimate
/// reads a little of each table, so it is made only when L0 is due and there are that many `dead` bytes of
/// blobs.
pub(super) fn wants_one_level(
    levels: &[u64],
    bytes_max: u64,
    is_l0_due: bool,
    dead: u64,
    all: impl FnOnce() -> io::Result<CompactionCost>,
) -> io::Result<bool> {
    let may_pay = is_l0_due && dead >= levels.iter().sum();
    Ok(fits_one_level(levels, bytes_max) || (may_pay && all().map(|all| all.dead >= all.tables)?))
}

/// Disk space that no live row needs. All in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waste {
    pub(super) live: u64,
    pub(super) bytes: u64,
    /// The part that compacting is known not to free.
    pub(super) overhead: u64,
    pub(super) memtable_bytes: u64,
}

impl Waste {
    /// Under load, ordinary compactions free most of it soon, and L0 holds many replaced rows.
    pub(super) fn is_worth_compacting(self, is_idle: bool) -> bool {
        let tolerated = match is_idle {
            true => self.live / 4 + self.memtable_bytes / 2,
            false => self.live + 4 * L0_THRESHOLD_MAX as u64 * self.memtable_bytes,
        };
        self.bytes > self.overhead + tolerated
    }

    /// The most that the live rows take in tables. `live` is an estimate, and a moment old.
    pub(super) fn compacted_bytes_max(self) -> u64 {
        self.live + self.live / 4 + self.overhead + 2 * self.memtable_bytes
    }
}

/// The inputs for deciding whether to compact because of deletes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deletes {
    /// Deletes since the last time.
    pub(super) count: u64,
    /// See [`StateTree::skip_time`](crate::lsm::tree::StateTree::skip_time).
    pub(super) skip_time: Duration,
    /// Stale blob files may be left, although no tombstones are: only the compaction after the one that drops a
    /// tombstone knows that its blob is dead.
    pub(super) has_dead: bool,
    pub(super) table_bytes: u64,
    pub(super) fit_one_level: bool,
    pub(super) load_is_light: bool,
    pub(super) space_is_low: bool,
}

impl Deletes {
    pub(super) fn are_worth_compacting(self) -> bool {
        let Self { count, skip_time, has_dead, table_bytes, fit_one_level, load_is_light, space_is_low } =
            self;
        let are_many = count >= DELETES_MIN && count.saturating_mul(BYTES_PER_DELETE) >= table_bytes;
        let cost = COMPACTION_TIME_MIN + Duration::from_nanos(table_bytes * COMPACTION_NANOS_PER_BYTE);
        let it_pays = are_many || count >= SKIPPED_DELETES_MIN && skip_time >= cost;
        (space_is_low && (count > 0 || has_dead)) || (load_is_light && it_pays && fit_one_level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::compactor::{BYTES_PER_L0_TABLE, ONE_LEVEL_BYTES_MAX};

    const MB: u64 = 1 << 20;
    const SIZES: Sizes = Sizes {
        file_bytes: 16 * MB,
        one_level_bytes_max: ONE_LEVEL_BYTES_MAX,

        bytes_per_l0_table: BYTES_PER_L0_TABLE,
    };

    #[test]
    fn l0_grows_with_the_levels() {
        for (last_level, tables) in [(0, 4), (19 * MB, 4), (32 * MB, 8), (48 * MB, 12), (9_000 * MB, 12)] {
            let levels = [128 * MB, 0, 0, 0, 0, 0, last_level];
            assert_eq!(l0_tables_under_load(&levels, SIZES), tables, "{levels:?}");
        }
    }

    #[test]
    fn a_deferral_does_not_end_during_a_backlog() {
        for (current, wanted, l0_tables, expected) in
            [(12, 4, 33, 12), (12, 4, 13, 12), (12, 4, 12, 4), (8, 4, 9, 4), (4, 12, 33, 12), (4, 4, 33, 4)]
        {
            assert_eq!(next_l0_threshold(current, wanted, l0_tables), expected, "{l0_tables} tables");
        }
    }

    #[test]
    fn tables_stop_growing_with_the_data() {
        for (last_level, table) in [(0, 16), (16_000, 16), (32_000, 32), (64_000, 64), (4_000_000, 64)] {
            assert_eq!(table_bytes(&[0, 0, 0, 0, 0, 0, last_level * MB], SIZES), table * MB);
        }
    }

    #[test]
    fn large_database_has_several_levels_unless_one_pays() {
        let table = [
            ([128 * MB, 0, 0, 0, 0, 0, 0], 4, 0, true),
            // L0 tables do not count: they are compacted whatever that takes.
            ([128 * MB, 0, 0, 0, 0, 0, 290 * MB], 4, 0, true),
            ([0, 0, 0, 0, 0, 20 * MB, 290 * MB], 0, 0, false),
            ([128 * MB, 0, 0, 0, 0, 0, 400 * MB], 4, 300 * MB, false),
            ([128 * MB, 0, 0, 0, 0, 0, 400 * MB], 4, 600 * MB, true),
            ([96 * MB, 0, 0, 0, 0, 0, 400 * MB], 3, 600 * MB, false),
        ];
        for (levels, l0_tables, dead, expected) in table {
            let all =
                || Ok(CompactionCost { tables: levels.iter().sum(), dead, ..CompactionCost::default() });
            let is_l0_due = l0_tables >= L0_THRESHOLD;
            let one_level = wants_one_level(&levels, ONE_LEVEL_BYTES_MAX, is_l0_due, dead, all).unwrap();
            assert_eq!(one_level, expected, "{levels:?} {dead}");
        }
    }

    #[test]
    fn tables_are_not_read_for_few_dead_blobs() {
        let levels = [128 * MB, 0, 0, 0, 0, 0, 400 * MB];
        let all = || panic!("read");
        assert!(!wants_one_level(&levels, ONE_LEVEL_BYTES_MAX, true, 527 * MB, all).unwrap());
    }

    #[test]
    fn more_waste_is_tolerated_under_load() {
        let table = [
            (0, 16, 0, [false, false]),
            (0, 17, 0, [true, false]),
            (4_000, 1_000, 0, [false, false]),
            (4_000, 1_100, 0, [true, false]),
            (4_000, 1_100, 900, [false, false]),
            (4_000, 5_600, 0, [true, true]),
        ];
        for (live, bytes, overhead, expected) in table {
            let waste = Waste {
                live: live * MB,
                bytes: bytes * MB,
                overhead: overhead * MB,
                memtable_bytes: 32 * MB,
            };
            assert_eq!(
                [true, false].map(|is_idle| waste.is_worth_compacting(is_idle)),
                expected,
                "{waste:?}"
            );
        }
    }

    #[test]
    fn prefers_full_compaction_then_partial() {
        use Compaction::{Down, Levels};
        let table = [
            ([MB, 0, 0, 0, 0, 0, 300 * MB], 4, true, vec![Down(0, 6), Levels, Down(0, 5)]),
            ([MB, 0, 0, 0, 0, 0, 300 * MB], 3, true, vec![]),
            // The database has shrunk, or the levels were made while there was no space.
            (
                [MB, 0, 0, 0, 5 * MB, 60 * MB, 150 * MB],
                4,
                true,
                vec![Down(4, 5), Levels, Down(0, 4), Down(0, 3)],
            ),
            ([MB, 0, 0, 0, 0, 60 * MB, 150 * MB], 3, true, vec![Down(5, 6), Levels]),
            ([MB, 0, 0, 0, 5 * MB, 60 * MB, 900 * MB], 4, false, vec![Levels, Down(0, 4), Down(0, 3)]),
            // Levels written alongside a large compaction.
            ([MB, 0, 0, 5 * MB, 60 * MB, 0, 900 * MB], 4, false, vec![Down(4, 5), Down(0, 3), Down(0, 2)]),
            ([MB, 0, 0, 5 * MB, 0, 60 * MB, 900 * MB], 3, false, vec![Down(3, 4)]),
            ([MB, 0, 0, 0, 0, 0, 900 * MB], 3, false, vec![Levels]),
        ];
        for (levels, l0_tables, one_level, compactions) in table {
            let is_l0_due = l0_tables >= L0_THRESHOLD;
            assert_eq!(next_compactions(&levels, is_l0_due, one_level, SIZES), compactions, "{levels:?}");
        }
    }

    #[test]
    fn l0_joins_the_top_level_until_it_is_large() {
        let table = [
            ([MB, 0, 0, 0, 0, 0, MB], 6, vec![5]),
            ([MB, 0, 0, 0, 0, 900 * MB, MB], 5, vec![4]),
            // Into the empty level above if there are too many values to rewrite.
            ([MB, 0, 0, 0, 600 * MB, 900 * MB, MB], 5, vec![4, 3]),
            ([MB, 0, 0, 0, 601 * MB, 900 * MB, MB], 5, vec![3]),
            ([MB, 0, 0, MB, 601 * MB, 900 * MB, MB], 5, vec![3, 2]),
            ([MB, 601 * MB, MB, MB, MB, 900 * MB, MB], 5, vec![1]),
        ];
        for (levels, below, to) in table {
            let compactions: Vec<_> = to.into_iter().map(|to| Compaction::Down(0, to)).collect();
            assert_eq!(
                l0_compactions(&levels, below, SIZES).collect::<Vec<_>>(),
                compactions,
                "{levels:?} {below}"
            );
        }
    }

    #[test]
    fn no_compaction_skips_a_nonempty_level() {
        // Each level is empty, small or large.
        for shape in 0..3usize.pow(7) {
            let levels = [0, 1, 2, 3, 4, 5, 6].map(|level| [0, MB, 900 * MB][shape / 3usize.pow(level) % 3]);
            let (from, to) = towards_one_level(&levels);
            let mut compactions = vec![Compaction::Down(from, to)];
            compactions.extend(
                [false, true].into_iter().flat_map(|one| next_compactions(&levels, true, one, SIZES)),
            );
            compactions.extend(l0_compactions(&levels, LAST_LEVEL - 1, SIZES));
            for compaction in compactions {
                let Compaction::Down(from, to) = compaction else { continue };
                assert!(
                    from < to && levels[from + 1..to].iter().all(|bytes| *bytes == 0),
                    "{compaction:?} {levels:?}"
                );
            }
        }
    }

    #[test]
    fn deletes_trigger_compaction_when_idle_or_low_on_space() {
        let many = Deletes {
            count: 1_000_000,
            skip_time: Duration::ZERO,
            has_dead: false,
            table_bytes: 390 * MB,
            fit_one_level: true,
            load_is_light: true,
            space_is_low: false,
        };
        let few = Deletes { count: 500_000, ..many };
        let skipped = Deletes { count: 1_000, skip_time: Duration::from_secs(5), ..many };
        let table = [
            (skipped, true),
            (Deletes { count: 100, ..skipped }, false),
            (Deletes { skip_time: Duration::from_secs(1), ..skipped }, false),
            (Deletes { skip_time: Duration::from_secs(1), table_bytes: 10 * MB, ..skipped }, true),
            (Deletes { skip_time: Duration::from_millis(10), table_bytes: 0, ..skipped }, false),
            (Deletes { load_is_light: false, ..skipped }, false),
            (Deletes { fit_one_level: false, ..skipped }, false),
            (many, true),
            (few, false),
            (Deletes { table_bytes: 200 * MB, ..few }, true),
            (Deletes { fit_one_level: false, ..many }, false),
            (Deletes { load_is_light: false, ..many }, false),
            (Deletes { count: 1, load_is_light: false, space_is_low: true, ..many }, true),
            (Deletes { count: 0, space_is_low: true, ..many }, false),
            (Deletes { count: 0, has_dead: true, space_is_low: true, ..many }, true),
            (Deletes { count: 0, has_dead: true, ..many }, false),
            (Deletes { count: 1, fit_one_level: false, space_is_low: true, ..many }, true),
            (Deletes { count: 90_000, table_bytes: MB, ..many }, false),
        ];
        for (deletes, worth_it) in table {
            assert_eq!(deletes.are_worth_compacting(), worth_it, "{deletes:?}");
        }
    }

    #[test]
    fn a_recent_move_counts_as_load() {
        for (written, moved, is_light) in
            [(5, None, false), (15, None, true), (15, Some(15), false), (15, Some(45), true)]
        {
            let seconds = Duration::from_secs;
            assert_eq!(is_load_light(seconds(written), moved.map(seconds)), is_light, "{written} {moved:?}");
        }
    }
}
