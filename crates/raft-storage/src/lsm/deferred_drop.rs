//! Keeps a reference to what lsm-tree is done with, so that it is freed outside lsm-tree's lock.
//!
//! lsm-tree drops old versions of a tree under the lock that every read and write takes (3.1.10,
//! `SuperVersions::maintenance`). Dropping the last version with a memtable frees it, which takes tens of
//! milliseconds. Dropping the last one with a table or blob file deletes the file. Without this module, all
//! partitions stall for 60 to 80 ms each time a memtable has become a table.

use std::sync::Arc;

use lsm_tree::Memtable;
use parking_lot::Mutex;

/// Shares what lsm-tree holds, until the first sweep after lsm-tree has dropped it.
#[derive(Default)]
pub(crate) struct DeferredDrop(Mutex<Vec<Box<dyn Shared>>>);

/// A memtable, and the version of the tree when it was sealed, with its tables and blobs.
trait Shared: Send + Sync {
    /// Whether nobody else holds the memtable any more, so that every version with it is gone.
    fn is_unshared(&self) -> bool;
}

impl<M: Send + Sync, V: Send + Sync> Shared for (Arc<M>, V) {
    fn is_unshared(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
}

impl DeferredDrop {
    /// Holds a memtable that was just sealed, and the version of the tree at that time.
    pub(crate) fn hold<V: Send + Sync + 'static>(&self, memtable: Arc<Memtable>, version: V) {
        self.0.lock().push(Box::new((memtable, version)));
    }

    /// Frees what lsm-tree has dropped. May take long.
    pub(crate) fn sweep(&self) {
        while let Some(shared) = self.pop_unshared() {
            drop(shared);
        }
    }

    fn pop_unshared(&self) -> Option<Box<dyn Shared>> {
        let mut held = self.0.lock();
        // Not always the oldest: a reader of rows may hold that one for minutes.
        let free = held.iter().position(|shared| shared.is_unshared())?;
        Some(held.remove(free))
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }
}
