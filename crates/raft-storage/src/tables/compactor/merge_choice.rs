//! Which tables are merged next, and when a merge is worth it for the sake of deletes. Pure.
//!
//! Up to `ONE_LEVEL_BYTES_MAX`, all tables are merged each time, so that there is one level besides what was
//! written recently. When all tables are merged at once, deletes go along with what they deleted, and
//! lsm-tree can rewrite the large values that are left in files of dead ones. With several levels, neither
//! happens for a long time: lists passed over millions of deleted rows, and 41 MB of values that were
//! replaced over and over took 587 MB. So larger tables become one level, too, whenever that gives back more
//! than they take.
//!
//! Deletes also cause a merge before there are many tables: when writes are few, and at once when the disk is
//! nearly full, since deletes are what frees space on it.

use std::io;

use super::Sizes;
use super::merge_cost::MergeCost;

/// With fewer deletes nobody notices: a list passes over a million in about a second.
const DELETES_MIN: u64 = 100_000;
/// The last of lsm-tree's seven levels.
pub(super) const LAST_LEVEL: usize = 6;
/// Bytes of tables that may be rewritten for each delete that goes.
const BYTES_FOR_DELETE: u64 = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// All of one level into another, with nothing between them: what is above is newer.
    Down(usize, usize),
    /// Some tables, as lsm-tree chooses them.
    Levels,
}

/// What could be merged next, best first, given the bytes in each level. Pure.
pub(super) fn next_merges(levels: &[u64], has_new: bool, one_level: bool, sizes: Sizes) -> Vec<Merge> {
    let (from, to) = towards_one_level(levels);
    if one_level && from == 0 && !has_new {
        return Vec::new();
    }
    let mut merges = if one_level { vec![Merge::Down(from, to)] } else { Vec::new() };
    // In debug builds, lsm-tree treats an empty level between others as a fault.
    let above_gap = (1..LAST_LEVEL).rev().find(|level| levels[*level] > 0 && levels[level + 1] == 0);
    merges.push(above_gap.map_or(Merge::Levels, |level| Merge::Down(level, level + 1)));
    if has_new {
        // Commits wait if there are too many new tables.
        merges.extend(merges_of_new(levels, LAST_LEVEL, sizes));
    }
    merges
}

/// How new tables can be merged above a level that is left alone: with what is already there, unless that is
/// a lot, or with each other, which takes hardly more than their own size. Pure.
pub(super) fn merges_of_new(levels: &[u64], below: usize, sizes: Sizes) -> impl Iterator<Item = Merge> {
    let first = (1..below).find(|level| levels[*level] > 0).unwrap_or(below);
    let is_closed = first == below || sizes.is_large(levels[first]);
    let to = (1..=first).rev().take(2).skip(usize::from(is_closed && first > 1));
    to.map(|to| Merge::Down(0, to))
}

/// The next step, from one level into another. The last level is by far the largest, so its turn comes last.
pub(super) fn towards_one_level(levels: &[u64]) -> (usize, usize) {
    let mut between = (1..LAST_LEVEL).filter(|level| levels[*level] > 0);
    (between.next().unwrap_or(0), between.next().unwrap_or(LAST_LEVEL))
}

/// How many of these steps there are; at least one, since lsm-tree may have moved the new tables into the
/// last level. Tables that are written meanwhile do not count, or merging would go on for as long as writes
/// do. Pure.
pub(super) fn steps_to_one_level(levels: &[u64]) -> usize {
    levels[..LAST_LEVEL].iter().filter(|bytes| **bytes > 0).count().max(1)
}

pub(super) fn fits_one_level(levels: &[u64], bytes_max: u64) -> bool {
    levels[1..].iter().sum::<u64>() <= bytes_max
}

/// Whether to merge all tables rather than some at a time: if they are small, or if that gives back more than
/// they take. Finding that out means reading a little of each table, so it is done only for new tables, and
/// only if there are that many `dead` bytes of large values at all.
pub(super) fn wants_one_level(
    levels: &[u64],
    bytes_max: u64,
    has_new: bool,
    dead: u64,
    all: impl FnOnce() -> io::Result<MergeCost>,
) -> io::Result<bool> {
    let may_pay = has_new && dead >= levels.iter().sum();
    Ok(fits_one_level(levels, bytes_max) || (may_pay && all().map(|all| all.dead >= all.tables)?))
}

/// What speaks for merging tables because of deletes, and what against it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deletes {
    /// Deletes since the last time.
    pub(super) count: u64,
    /// Other deletes have gone with new tables since then. The files of what they deleted go only with the
    /// next merge, and there may be none.
    pub(super) has_dead: bool,
    pub(super) table_bytes: u64,
    pub(super) fit_one_level: bool,
    pub(super) writes_are_few: bool,
    pub(super) room_is_low: bool,
}

impl Deletes {
    pub(super) fn are_worth_a_merge(self) -> bool {
        let Self { count, has_dead, table_bytes, fit_one_level, writes_are_few, room_is_low } = self;
        let are_many = count >= DELETES_MIN && count.saturating_mul(BYTES_FOR_DELETE) >= table_bytes;
        (room_is_low && (count > 0 || has_dead)) || (writes_are_few && are_many && fit_one_level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::compactor::{MERGED_TOGETHER, ONE_LEVEL_BYTES_MAX};

    const MB: u64 = 1 << 20;
    const SIZES: Sizes =
        Sizes { file_bytes: 16 * MB, one_level_bytes_max: ONE_LEVEL_BYTES_MAX, memory_bytes_max: 0 };

    #[test]
    fn a_small_database_has_one_level_and_a_large_one_several_unless_one_pays() {
        let table = [
            ([128 * MB, 0, 0, 0, 0, 0, 0], 4, 0, true),
            // New tables do not count: they are merged whatever that takes.
            ([128 * MB, 0, 0, 0, 0, 0, 290 * MB], 4, 0, true),
            ([0, 0, 0, 0, 0, 20 * MB, 290 * MB], 0, 0, false),
            ([128 * MB, 0, 0, 0, 0, 0, 400 * MB], 4, 300 * MB, false),
            ([128 * MB, 0, 0, 0, 0, 0, 400 * MB], 4, 600 * MB, true),
            ([96 * MB, 0, 0, 0, 0, 0, 400 * MB], 3, 600 * MB, false),
        ];
        for (levels, new_tables, dead, expected) in table {
            let all = || Ok(MergeCost { tables: levels.iter().sum(), dead, ..MergeCost::default() });
            let has_new = new_tables >= MERGED_TOGETHER;
            let one_level = wants_one_level(&levels, ONE_LEVEL_BYTES_MAX, has_new, dead, all).unwrap();
            assert_eq!(one_level, expected, "{levels:?} {dead}");
        }
    }

    #[test]
    fn tables_are_not_read_for_fewer_dead_values_than_they_take() {
        let levels = [128 * MB, 0, 0, 0, 0, 0, 400 * MB];
        let all = || panic!("read");
        assert!(!wants_one_level(&levels, ONE_LEVEL_BYTES_MAX, true, 527 * MB, all).unwrap());
    }

    #[test]
    fn all_levels_are_merged_once() {
        let table = [
            ([MB, 0, 0, 0, 0, 0, 300 * MB], 1),
            ([MB, 0, 0, 0, 5 * MB, 60 * MB, 150 * MB], 3),
            // lsm-tree moved the new table.
            ([0, 0, 0, 0, 0, 0, 300 * MB], 1),
            ([0, 0, 0, 0, 0, 60 * MB, 150 * MB], 1),
        ];
        for (mut levels, steps) in table {
            assert_eq!(steps_to_one_level(&levels), steps, "{levels:?}");
            for _ in 0..steps {
                let (from, to) = towards_one_level(&levels);
                levels[to] += std::mem::take(&mut levels[from]);
            }
            assert_eq!(levels[..LAST_LEVEL], [0; LAST_LEVEL]);
        }
    }

    #[test]
    fn all_tables_are_merged_if_that_can_be_done_and_else_some_of_them() {
        use Merge::{Down, Levels};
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
            // Levels written alongside a large merge.
            ([MB, 0, 0, 5 * MB, 60 * MB, 0, 900 * MB], 4, false, vec![Down(4, 5), Down(0, 3), Down(0, 2)]),
            ([MB, 0, 0, 5 * MB, 0, 60 * MB, 900 * MB], 3, false, vec![Down(3, 4)]),
            ([MB, 0, 0, 0, 0, 0, 900 * MB], 3, false, vec![Levels]),
        ];
        for (levels, new_tables, one_level, merges) in table {
            let has_new = new_tables >= MERGED_TOGETHER;
            assert_eq!(next_merges(&levels, has_new, one_level, SIZES), merges, "{levels:?}");
        }
    }

    #[test]
    fn new_tables_are_merged_with_those_that_came_lately_until_these_are_many() {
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
            let merges: Vec<_> = to.into_iter().map(|to| Merge::Down(0, to)).collect();
            assert_eq!(
                merges_of_new(&levels, below, SIZES).collect::<Vec<_>>(),
                merges,
                "{levels:?} {below}"
            );
        }
    }

    #[test]
    fn no_merge_skips_a_level_with_tables() {
        // Each level is empty, small or large.
        for shape in 0..3usize.pow(7) {
            let levels = [0, 1, 2, 3, 4, 5, 6].map(|level| [0, MB, 900 * MB][shape / 3usize.pow(level) % 3]);
            let (from, to) = towards_one_level(&levels);
            let mut merges = vec![Merge::Down(from, to)];
            merges.extend([false, true].into_iter().flat_map(|one| next_merges(&levels, true, one, SIZES)));
            merges.extend(merges_of_new(&levels, LAST_LEVEL - 1, SIZES));
            for merge in merges {
                let Merge::Down(from, to) = merge else { continue };
                assert!(
                    from < to && levels[from + 1..to].iter().all(|bytes| *bytes == 0),
                    "{merge:?} {levels:?}"
                );
            }
        }
    }

    #[test]
    fn tables_are_merged_for_many_deletes_in_a_quiet_hour_and_for_any_on_a_full_disk() {
        let many = Deletes {
            count: 1_000_000,
            has_dead: false,
            table_bytes: 390 * MB,
            fit_one_level: true,
            writes_are_few: true,
            room_is_low: false,
        };
        let few = Deletes { count: 500_000, ..many };
        let table = [
            (many, true),
            (few, false),
            (Deletes { table_bytes: 200 * MB, ..few }, true),
            (Deletes { fit_one_level: false, ..many }, false),
            (Deletes { writes_are_few: false, ..many }, false),
            (Deletes { count: 1, writes_are_few: false, room_is_low: true, ..many }, true),
            (Deletes { count: 0, room_is_low: true, ..many }, false),
            (Deletes { count: 0, has_dead: true, room_is_low: true, ..many }, true),
            (Deletes { count: 0, has_dead: true, ..many }, false),
            (Deletes { count: 1, fit_one_level: false, room_is_low: true, ..many }, true),
            (Deletes { count: 90_000, table_bytes: MB, ..many }, false),
        ];
        for (deletes, worth_it) in table {
            assert_eq!(deletes.are_worth_a_merge(), worth_it, "{deletes:?}");
        }
    }
}
