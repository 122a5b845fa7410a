//! Moves the live values out of chosen blob files during a compaction, so that those files can be dropped.
//!
//! lsm-tree's own relocation (3.1.14) is switched off. It takes a fixed share of all stale files at once, which
//! a full disk has no space for, and it keeps a buffer for each. Here the compaction filter rewrites the values
//! instead. The filter is not told where a value is, so the keys are collected beforehand.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io;

use lsm_tree::compaction::{ItemAccessor, Verdict};
use lsm_tree::{Table, ValueType};
use prost::encoding::decode_varint;
use xxhash_rust::xxh3::xxh3_64;

thread_local! {
    /// For the compaction that this thread is about to make.
    static NEXT: RefCell<BlobRelocation> = RefCell::default();
}

/// The hashes of the keys whose values move. A collision only moves one more.
#[derive(Default)]
pub(crate) struct BlobRelocation(HashSet<u64>);

impl BlobRelocation {
    /// Has this thread's next compaction, which must be of `tables`, empty the blob files with these ids.
    pub(crate) fn prepare<'a>(
        tables: impl Iterator<Item = &'a Table>,
        files: &HashSet<u64>,
    ) -> lsm_tree::Result<()> {
        let mut keys = HashSet::new();
        for table in tables.filter(|_| !files.is_empty()) {
            let references = table.list_blob_file_references()?.unwrap_or_default();
            if !references.iter().any(|part| files.contains(&part.blob_file_id)) {
                continue;
            }
            for row in table.scan()? {
                let row = row?;
                if row.key.value_type == ValueType::Indirection && files.contains(&file_of(&row.value)?) {
                    keys.insert(xxh3_64(&row.key.user_key));
                }
            }
        }
        NEXT.set(Self(keys));
        Ok(())
    }

    /// Takes what was prepared for the compaction that this thread makes.
    pub(crate) fn take() -> Self {
        NEXT.take()
    }

    /// Never changes a value.
    pub(crate) fn verdict(&self, item: &ItemAccessor<'_>) -> lsm_tree::Result<Verdict> {
        let moves = item.is_indirection() && self.0.contains(&xxh3_64(item.key()));
        Ok(if moves { Verdict::ReplaceValue(item.value()?) } else { Verdict::Keep })
    }
}

/// A reference to a blob begins with its offset and the id of its file, as varints.
fn file_of(mut reference: &[u8]) -> io::Result<u64> {
    decode_varint(&mut reference)?;
    Ok(decode_varint(&mut reference)?)
}
