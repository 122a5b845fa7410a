//! What a compaction of tables will write, estimated before it begins.
//!
//! Along with the tables, lsm-tree rewrites blobs that are left in files with many dead ones (3.1.10,
//! `pick_blob_files_to_rewrite`). It takes the oldest of these files, and leaves alone those that other
//! tables refer to. Everything is written before anything is removed.

use std::collections::BTreeMap;

use lsm_tree::blob_tree::FragmentationMap;
use lsm_tree::{AbstractTree, AnyTree, KvSeparationOptions, TableId};

/// All in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CompactionCost {
    /// Tables, at most.
    pub(super) tables: u64,
    /// Blobs that are rewritten…
    pub(super) values: u64,
    /// …and the dead ones in the same files, which are reclaimed.
    pub(super) dead: u64,
    /// Held in memory meanwhile: a buffer and a value for each file that is rewritten.
    pub(super) memory: u64,
    /// The part of the tables that consists of tombstones. lsm-tree does not pass these to the compaction
    /// filter.
    pub(super) deletes: u64,
}

/// lsm-tree's buffer for each such file.
const BUFFER_BYTES: u64 = 32_000;
/// The most that a tombstone takes in a table, unless its key is very long.
const DELETE_BYTES_MAX: u64 = 256;

/// A blob file.
#[derive(Clone, Copy, Debug, Default)]
struct BlobFile {
    live: u64,
    dead: u64,
    /// Mean size of the values that a table refers to, for the table where it is largest: the values are read
    /// in that table's order.
    value: u64,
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

    /// The cost of compacting the tables that `is_input` selects.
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
                file.value = file.value.max(part.on_disk_bytes / part.len.max(1) as u64);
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
        let options = tree.tree_config().kv_separation_opts.as_ref();
        let values = options.map(|options| blob_rewrite_cost(files.into_values(), options));
        Ok(Self { tables, deletes, ..values.unwrap_or_default() })
    }
}

/// What a compaction costs for blobs alone. The oldest file comes first. Pure.
fn blob_rewrite_cost(files: impl Iterator<Item = BlobFile>, options: &KvSeparationOptions) -> CompactionCost {
    let has_many_dead =
        |file: &BlobFile| file.dead as f32 >= options.staleness_threshold * (file.live + file.dead) as f32;
    let files: Vec<_> = files.filter(|file| file.is_input && has_many_dead(file)).collect();
    let oldest = (files.len() as f32 * options.age_cutoff) as usize;
    let written = files[..oldest].iter().filter(|file| !file.is_referenced_elsewhere);
    written.fold(CompactionCost::default(), |cost, file| CompactionCost {
        values: cost.values + file.live,
        dead: cost.dead + file.dead,
        memory: cost.memory + BUFFER_BYTES + file.value,
        ..cost
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use lsm_tree::compaction::PullDown;

    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn only_old_and_stale_blob_files_are_rewritten() {
        let file = |dead: u64| BlobFile {
            live: 16 * MB - dead,
            dead,
            value: MB,
            is_input: true,
            is_referenced_elsewhere: false,
        };
        let kept = BlobFile { is_referenced_elsewhere: true, ..file(8 * MB) };
        let of_others = BlobFile { is_input: false, ..kept };
        let table = [
            // A single dead value in each does not count, however many files there are.
            (vec![file(64 << 10); 4_000], (0, 0)),
            (vec![file(4 * MB); 4_000], (12_000 * MB, 4_000 * MB)),
            (vec![file(8 * MB); 3], (0, 0)),
            (
                [vec![file(MB); 100], vec![file(8 * MB); 4], vec![file(12 * MB); 4]].concat(),
                (16 * MB, 16 * MB),
            ),
            ([vec![of_others; 100], vec![kept; 2], vec![file(8 * MB); 6]].concat(), (0, 0)),
            ([vec![kept; 2], vec![file(8 * MB); 10]].concat(), (8 * MB, 8 * MB)),
        ];
        for (files, expected) in table {
            let reported = format!("{} files, first {:?}", files.len(), files[0]);
            let cost = blob_rewrite_cost(files.into_iter(), &KvSeparationOptions::default());
            assert_eq!((cost.values, cost.dead), expected, "{reported}");
        }
    }

    #[test]
    fn memory_cost_counts_one_value_per_blob_file() {
        for value in [MB, 64 << 10] {
            let file = BlobFile {
                live: 8 * MB,
                dead: 8 * MB,
                value,
                is_input: true,
                is_referenced_elsewhere: false,
            };
            let cost = blob_rewrite_cost([file; 8_000].into_iter(), &KvSeparationOptions::default());
            assert_eq!(cost.memory, 2_000 * (value + BUFFER_BYTES));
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
            CompactionCost::of(&tree, |_| true).unwrap()
        };
        let rows = write(false);
        assert_eq!(rows.deletes, 0);
        let all = write(true);
        let (deletes, share) = (all.tables - rows.tables, all.deletes * 100 / (all.tables - rows.tables));
        assert!(deletes > 2_000_000 && (95..=100).contains(&share), "{deletes} {share}");
    }

    #[test]
    fn estimate_matches_what_lsm_tree_rewrites() {
        let dir = tempfile::tempdir().unwrap();
        let tree = lsm_tree::Config::new(dir.path(), Default::default(), Default::default())
            .with_kv_separation(Some(KvSeparationOptions::default()))
            .open()
            .unwrap();
        let mut written = 0;
        let mut write = |keys: &[u8]| {
            written += 1;
            for key in keys {
                tree.insert([*key], [*key; 4096], written);
            }
            tree.flush_active_memtable(0).unwrap();
        };
        let compaction = || tree.compact(Arc::new(PullDown(0, 6)), 1_000).unwrap();
        // Eight files with ten values each, and half of the values replaced.
        let keys: Vec<u8> = (0..80).collect();
        keys.chunks(10).for_each(&mut write);
        compaction();
        write(&keys.iter().copied().filter(|key| key % 2 == 0).collect::<Vec<_>>());
        compaction();
        let all = CompactionCost::of(&tree, |_| true).unwrap();
        assert_eq!((all.values, all.dead), (10 * 4096, 10 * 4096));
        assert_eq!(all.memory, 2 * (4096 + BUFFER_BYTES));
        write(&[100]);
        assert_eq!(CompactionCost::of(&tree, |_| false).unwrap(), CompactionCost::default());
        let (files, dead) = (tree.blob_file_count(), tree.stale_blob_bytes());
        compaction();
        // Two files became one.
        assert_eq!((tree.blob_file_count(), tree.stale_blob_bytes()), (files - 1, dead - all.dead));
    }
}
