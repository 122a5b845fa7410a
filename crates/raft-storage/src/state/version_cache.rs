//! Versions and positions of a partition's records in memory: an apply that finds all it needs there reads
//! nothing from the database, and is done inline.
//!
//! For a partition that began empty, all versions are known. So a record that is not among them does not
//! exist, and new records are written without consulting the database, too. When the versions of all
//! partitions would take more memory than allowed, the partition that adds one starts over, with what it
//! writes from then on.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::layout::RecordHead;

/// Approximate memory of a version besides its key.
const VERSION_BYTES: usize = 64;

/// The memory that the versions of all partitions may take together. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MemoryBudget {
    bytes_max: usize,
    taken: Arc<AtomicUsize>,
}

impl MemoryBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, taken: Arc::default() }
    }

    fn take(&self, bytes: usize) -> bool {
        let fits = self.taken.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.bytes_max;
        if !fits {
            self.release(bytes);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.taken.fetch_sub(bytes, Ordering::Relaxed);
    }
}

pub(crate) struct VersionCache {
    /// Keys are copied: a slice would keep in memory the whole frame that it came in.
    versions: HashMap<Box<[u8]>, RecordHead, foldhash::fast::RandomState>,
    /// Whether every record is among them.
    complete: bool,
    /// Memory taken from `budget`.
    bytes: usize,
    budget: MemoryBudget,
}

impl VersionCache {
    /// For a partition with this many records, whose versions are not known.
    pub(crate) fn new(budget: MemoryBudget, records_count: u64) -> Self {
        Self { versions: HashMap::default(), complete: records_count == 0, bytes: 0, budget }
    }

    /// `None` if only the database knows.
    pub(crate) fn get(&self, key: &[u8]) -> Option<RecordHead> {
        self.versions.get(key).copied().or(self.complete.then(RecordHead::default))
    }

    /// Whether the record's version is known.
    pub(crate) fn knows(&self, key: &[u8]) -> bool {
        self.complete || self.versions.contains_key(key)
    }

    /// Notes what was written; version 0 for a deleted record.
    pub(crate) fn set(&mut self, key: &[u8], head: RecordHead) {
        let bytes = VERSION_BYTES + key.len();
        if head.version == 0 && self.complete {
            if self.versions.remove(key).is_some() {
                self.bytes -= bytes;
                self.budget.release(bytes);
                if self.versions.is_empty() {
                    // The map does not shrink by itself, and others have its memory now.
                    self.versions = HashMap::default();
                }
            }
        } else if let Some(known) = self.versions.get_mut(key) {
            *known = head;
        } else if self.budget.take(bytes) {
            self.bytes += bytes;
            self.versions.insert(key.into(), head);
        } else {
            *self = Self::new(self.budget.clone(), u64::MAX);
        }
    }
}

impl Drop for VersionCache {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(version: u64) -> RecordHead {
        RecordHead { version, position: 10 * version, ..RecordHead::default() }
    }

    #[test]
    fn cache_is_complete_until_the_budget_runs_out() {
        let budget = MemoryBudget::new(2 * (VERSION_BYTES + 1));
        let mut known = VersionCache::new(budget.clone(), 0);
        known.set(b"a", head(1));
        known.set(b"b", head(1));
        known.set(b"b", head(2));
        assert_eq!(
            [b"a", b"b", b"c"].map(|key| known.get(key)),
            [Some(head(1)), Some(head(2)), Some(head(0))]
        );
        known.set(b"a", head(0));
        known.set(b"c", head(1));
        assert_eq!(
            [b"a", b"b", b"c"].map(|key| known.get(key)),
            [Some(head(0)), Some(head(2)), Some(head(1))]
        );
        known.set(b"a", head(1));
        assert_eq!([b"a", b"b", b"d"].map(|key| known.get(key)), [None; 3], "starts over");
        known.set(b"b", head(0));
        assert_eq!([b"a", b"b"].map(|key| known.get(key)), [None, Some(head(0))]);

        let mut of_another = VersionCache::new(budget.clone(), 7);
        assert_eq!(of_another.get(b"a"), None);
        of_another.set(b"a", head(8));
        assert_eq!(of_another.get(b"a"), Some(head(8)));
        drop((known, of_another));
        assert_eq!(budget.taken.load(Ordering::Relaxed), 0);
    }
}
