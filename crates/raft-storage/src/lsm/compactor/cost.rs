//! What a compaction of tables will write, estimated before it begins.
//!
//! Along with the tables, it [relocates](crate::lsm::blob_relocation) the live values of stale blob files.
//! Everything is written before anything is removed.

use std::collections::{BTreeMap, HashSet};

use lsm_tree::blob_tree::FragmentationMap;
use lsm_tree::{AbstractTree, AnyTree, TableId};

/// All in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CompactionCost {
    /// Tables, at most.
    pub(super) tables: u64,
    /// Blobs that are rewritten…
    pub(super) values: u64,
    /// …and the dead ones in the same files, which are reclaimed.
    pub(super) dead: u64,

    /// The part of the tables that consists of tombstones. lsm-tree does not pass these to the compaction
    /// filter.
    pub(super) deletes: u64,
}

/// One compaction relocates at most this much, which bounds the keys that it holds in memory.
const RELOCATED_BYTES_MAX: u64 = 2 << 30;
/// The most that a tombstone takes in a table, unless its key is very long.
const DELETE_BYTES_MAX: u64 = 256;

/// A blob file.
#[derive(Clone, Copy, Debug, Default)]
struct BlobFile {
    id: u64,
    live: u64,
    dead: u64,

    /// A table that is compacted refers to it.
    is_input: bool,
    /// Another table refers to it.
    is_referenced_elsewhere: bool,
}

impl CompactionCost {
    /// Everything that the compaction writes.
    pub(super) fn written(self) -> u64 {
        self.tables + self.values
    }
}

/// How much rewriting the space of dead blobs is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Most stale files are left for later, when more of them is dead.
    Routine,
    Reclaiming,
    SpaceIsLow,
}

/// The input of a compaction.
pub(super) struct Estimate {
    /// The cost without any blobs.
    pub(super) tables: CompactionCost,
    files: Vec<BlobFile>,
}

impl Estimate {
    /// For the tables that `is_input` selects.
    pub(super) fn of(tree: &AnyTree, is_input: impl Fn(TableId) -> bool) -> lsm_tree::Result<Self> {
        let version = tree.current_version();
        let all_dead = version.gc_stats();
        let (mut tables, mut deletes) = (0, 0);
        let mut files = BTreeMap::<_, BlobFile>::new();
        for table in version.iter_tables() {
            let is_input = is_input(table.id());
            if is_input {
                let (bytes, rows) = (table.metadata.file_size, table.metadata.item_count.max(1));
                tables += bytes;
                deletes += table.tombstone_count() * (bytes / rows).min(DELETE_BYTES_MAX);
            }
            if all_dead.is_empty() {
                continue;
            }
            for part in table.list_blob_file_references()?.into_iter().flatten() {
                let file = files.entry(part.blob_file_id).or_default();
                file.live += part.on_disk_bytes;
                file.id = part.blob_file_id;
                file.is_input |= is_input;
                file.is_referenced_elsewhere |= !is_input;
            }
        }
        for (number, entry) in all_dead.iter() {
            if let Some(file) = files.get_mut(number) {
                // lsm-tree does not report this for a single file, but it does for a map that contains no
                // other.
                let mut only = FragmentationMap::default();
                only.insert(*number, *entry);
                file.dead = only.stale_bytes();
            }
        }
        let tables = CompactionCost { tables, deletes, ..CompactionCost::default() };
        Ok(Self { tables, files: files.into_values().collect() })
    }

    /// The cost with as many stale blob files as `fits` allows, and their ids. Those with the largest share of
    /// dead values come first. Pure.
    pub(super) fn with_blobs(
        self,
        urgency: Urgency,
        fits: impl Fn(CompactionCost) -> bool,
    ) -> (CompactionCost, HashSet<u64>) {
        let (live_per_dead_max, share_taken) = match urgency {
            Urgency::Routine => (3, 4),
            Urgency::Reclaiming => (7, 1),
            Urgency::SpaceIsLow => (31, 1),
        };
        let Self { tables: mut cost, mut files } = self;
        files.retain(|file| {
            file.is_input && !file.is_referenced_elsewhere && file.live <= file.dead * live_per_dead_max
        });
        files.sort_by_key(|file| 1024 * file.live / file.dead.max(1));
        let mut ids = HashSet::new();
        for file in &files[..files.len() / share_taken] {
            let with_file =
                CompactionCost { values: cost.values + file.live, dead: cost.dead + file.dead, ..cost };
            if with_file.values > RELOCATED_BYTES_MAX || !fits(with_file) {
                break;
            }
            cost = with_file;
            ids.insert(file.id);
        }
        (cost, ids)
    }

    /// Whether the tree has blob files that no table refers to.
    pub(super) fn has_dead_files(tree: &AnyTree) -> lsm_tree::Result<bool> {
        // In this order, a file that is flushed meanwhile cannot hide a dead one.
        Ok(tree.stale_blob_bytes() > 0 && Self::of(tree, |_| true)?.files.len() < tree.blob_file_count())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn the_stalest_blob_files_that_fit_are_rewritten() {
        let file = |dead: u64| BlobFile {
            live: (16 - dead) * MB,
            dead: dead * MB,
            is_input: true,
            ..BlobFile::default()
        };
        let shared = BlobFile { is_referenced_elsewhere: true, ..file(15) };
        let mixed = [vec![file(1); 100], vec![file(8); 4], vec![file(12); 4], vec![shared; 9]].concat();
        for (files, urgency, space, expected) in [
            (&mixed, Urgency::Routine, 9_000, (8, 24)),
            (&mixed, Urgency::Reclaiming, 9_000, (48, 80)),
            (&mixed, Urgency::SpaceIsLow, 9_000, (1_548, 180)),
            (&mixed, Urgency::SpaceIsLow, 30, (24, 56)),
            (&mixed, Urgency::SpaceIsLow, 3, (0, 0)),
            (&vec![file(8); 4_000], Urgency::Routine, 9_000, (2_048, 2_048)),
        ] {
            let estimate = Estimate { tables: CompactionCost::default(), files: files.clone() };
            let (cost, _) = estimate.with_blobs(urgency, |cost| cost.written() <= space * MB);
            assert_eq!((cost.values / MB, cost.dead / MB), expected, "{urgency:?} in {space} MiB");
        }
    }

    #[test]
    fn tombstone_bytes_are_counted_separately() {
        let dir = tempfile::tempdir().unwrap();
        let tree = lsm_tree::Config::new(dir.path(), Default::default(), Default::default());
        let tree = tree.open().unwrap();
        let write = |remove: bool| {
            for number in 0..10_000u32 {
                let key = [number.to_be_bytes(); 50].concat();
                if remove {
                    tree.remove(key, 1)
                } else {
                    tree.insert(key, [0; 2_000], 0)
                };
            }
            tree.flush_active_memtable(0).unwrap();
            Estimate::of(&tree, |_| true).unwrap().tables
        };
        let rows = write(false);
        assert_eq!(rows.deletes, 0);
        let all = write(true);
        let (deletes, share) = (all.tables - rows.tables, all.deletes * 100 / (all.tables - rows.tables));
        assert!(deletes > 2_000_000 && (95..=100).contains(&share), "{deletes} {share}");
    }
}
