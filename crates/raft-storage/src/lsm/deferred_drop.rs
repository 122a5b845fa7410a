//! Keeps a reference to what lsm-tree is done with, so that it is freed outside lsm-tree's lock.
//!
//! lsm-tree drops old versions of a tree under the lock that every read and write takes (3.1.14,
//! `SuperVersions::maintenance`). Dropping the last version with a memtable frees it, which takes tens of
//! milliseconds. Dropping the last one with a table or blob file deletes the file. Without this module, all
//! partitions stall for 60 to 80 ms each time a memtable has become a table.

use std::sync::Arc;

use lsm_tree::Memtable;
use parking_lot::Mutex;

/// Shares what lsm-tree holds, until the first sweep after lsm-tree has dropped it.
#[derive(Default)]
pub(crate) struct DeferredDrop(Mutex<Vec<Held>>);

/// A memtable, and the version of the tree when it was sealed, with its tables and blobs.
type Held = (Arc<Memtable>, Box<dyn Send + Sync>);

impl DeferredDrop {
    /// Holds a memtable that was just sealed, and the version of the tree at that time.
    pub(crate) fn hold<V: Send + Sync + 'static>(&self, memtable: Arc<Memtable>, version: V) {
        self.0.lock().push((memtable, Box::new(version)));
    }

    /// Frees what lsm-tree has dropped. May take long.
    pub(crate) fn sweep(&self) {
        while let Some(shared) = self.pop_unshared() {
            drop(shared);
        }
    }

    /// One whose memtable nobody else holds any more, so that every version with it is gone.
    fn pop_unshared(&self) -> Option<Held> {
        let mut held = self.0.lock();
        // Not always the oldest: a reader of rows may hold that one for minutes.
        let free = held.iter().position(|(memtable, _)| Arc::strong_count(memtable) == 1)?;
        Some(held.remove(free))
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }
}
