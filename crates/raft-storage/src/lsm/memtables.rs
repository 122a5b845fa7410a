//! The memtables: the latest commits, which are not in tables yet.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use lsm_tree::{AbstractTree, Memtable};
use parking_lot::{Condvar, Mutex, RwLock};

use super::database::Rows;
use super::deferred_drop::DeferredDrop;
use super::key_filter::{KeyFilter, KeyHash};
use super::tree::StateTree;
use crate::background_priority::yield_if_due;

/// Memory that a row takes besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;
/// A memtable filled to less than one part in this many makes a small table.
const SMALL_SHARE: u64 = 8;

/// The active memtable, which commits are added to, and the sealed ones that are not tables yet.
pub(crate) struct Memtables {
    tree: Arc<StateTree>,
    deferred: DeferredDrop,
    /// The active memtable's filter. Held while writing to that memtable or sealing it, so that no commit
    /// spans two.
    newest: Mutex<Arc<KeyFilter>>,
    sealed: Mutex<Sealed>,
    /// One for each memtable that is not a table yet; the active one's is last. A filter has a key before its
    /// memtable does, and goes after the table is in the tree.
    filters: RwLock<VecDeque<Arc<KeyFilter>>>,
    /// Notified when a memtable is sealed, or has become a table.
    changed: Condvar,
    /// Bytes in the active memtable.
    bytes: AtomicU64,
    deletes: AtomicU64,
    /// The most that a memtable may hold.
    bytes_max: u64,
    small_tables: AtomicUsize,
}

#[derive(Default)]
struct Sealed {
    /// Number of memtables that were ever sealed.
    count: u64,
    /// Those that are not tables yet, with their bytes; oldest first.
    unwritten: VecDeque<(Arc<Memtable>, u64)>,
    /// Why there will be no more tables.
    failure: Option<io::Error>,
    is_closed: bool,
}

impl Memtables {
    pub(crate) fn new(tree: Arc<StateTree>, bytes_max: u64) -> Self {
        let filter = Arc::new(KeyFilter::new(bytes_max));
        let (newest, filters) = (Mutex::new(filter.clone()), RwLock::new(VecDeque::from([filter])));
        Self {
            tree,
            deferred: Default::default(),
            newest,
            sealed: Default::default(),
            filters,
            changed: Default::default(),
            bytes: Default::default(),
            deletes: Default::default(),
            bytes_max,
            small_tables: Default::default(),
        }
    }

    /// Adds a commit to the active memtable; it is visible when this returns.
    pub(crate) fn write(&self, rows: Rows) {
        let filter = self.newest.lock();
        let number = self.tree.next_seqno();
        let (mut bytes, mut deletes) = (ROW_OVERHEAD_BYTES * rows.0.len(), 0);
        for (key, value) in rows.0 {
            yield_if_due();
            filter.insert(KeyHash::of(&key));
            bytes += key.len();
            match value {
                Some(value) => {
                    bytes += value.len();
                    self.tree.insert(key, value, number);
                }
                None => {
                    deletes += 1;
                    self.tree.remove(key, number);
                }
            }
        }
        self.tree.publish();
        self.bytes.fetch_add(bytes as u64, Relaxed);
        self.deletes.fetch_add(deletes, Relaxed);
    }

    /// If not, the tables that the tree has from now on hold the key's last committed row, if it has one.
    pub(crate) fn may_contain(&self, key: KeyHash) -> bool {
        self.filters.read().iter().any(|filter| filter.may_contain(key))
    }

    /// Bytes in the active memtable.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Deletes in the active memtable.
    pub(crate) fn deletes(&self) -> u64 {
        self.deletes.load(Relaxed)
    }

    /// Bytes in all memtables that are not tables yet.
    pub(crate) fn bytes_of_all(&self) -> u64 {
        self.sealed.lock().unwritten.iter().map(|(_, bytes)| bytes).sum::<u64>() + self.bytes()
    }

    /// Seals the active memtable, unless it is empty. It soon becomes a table.
    pub(crate) fn seal_active(&self) {
        let mut filter = self.newest.lock();
        let mut sealed = self.sealed.lock();
        let version = self.tree.current_version();
        let Some(newest) = self.tree.rotate_memtable() else { return };
        *filter = Arc::new(KeyFilter::new(self.bytes_max));
        self.filters.write().push_back(Arc::clone(&filter));
        self.deferred.hold(newest.clone(), version);
        self.small_tables.fetch_add(usize::from(self.active_is_small()), Relaxed);
        sealed.unwritten.push_back((newest, self.bytes.swap(0, Relaxed)));
        sealed.count += 1;
        self.deletes.store(0, Relaxed);
        self.changed.notify_all();
    }

    /// The oldest memtable that is not a table yet; waits until there is one. `None` if there will be no
    /// other.
    pub(crate) fn next_to_write(&self) -> Option<Arc<Memtable>> {
        let mut sealed = self.sealed.lock();
        while sealed.unwritten.is_empty() && !sealed.is_closed && sealed.failure.is_none() {
            self.changed.wait(&mut sealed);
        }
        sealed.unwritten.front().filter(|_| sealed.failure.is_none()).map(|(memtable, _)| memtable.clone())
    }

    /// Notes that the oldest memtable is a table now.
    pub(crate) fn oldest_is_written(&self) {
        let written = self.sealed.lock().unwritten.pop_front();
        assert!(written.is_some(), "only a sealed memtable becomes a table");
        self.filters.write().pop_front();
        // Dropped first, so that the sweep can free it.
        drop(written);
        self.release_obsolete();
        self.changed.notify_all();
    }

    /// Number of sealed memtables that are not tables yet.
    pub(crate) fn unwritten(&self) -> usize {
        self.sealed.lock().unwritten.len()
    }

    /// Number of small tables among those that were added since tables were last compacted.
    pub(crate) fn small_tables(&self) -> usize {
        self.small_tables.load(Relaxed)
    }

    /// Must be called when L0 tables have been compacted.
    pub(crate) fn reset_small_tables(&self) {
        self.small_tables.store(0, Relaxed);
    }

    /// Whether the active memtable would make a small table.
    pub(crate) fn active_is_small(&self) -> bool {
        SMALL_SHARE * self.bytes() < self.bytes_max
    }

    /// The number of the newest memtable that is not empty.
    pub(crate) fn newest(&self) -> u64 {
        let sealed = self.sealed.lock();
        sealed.count + u64::from(!self.tree.active_memtable().is_empty())
    }

    /// Whether this many memtables have been sealed.
    pub(crate) fn have_sealed(&self, count: u64) -> bool {
        self.sealed.lock().count >= count
    }

    /// Whether this many memtables have become tables, which are on disk by then. They do so in order.
    pub(crate) fn are_written(&self, count: u64) -> bool {
        let sealed = self.sealed.lock();
        sealed.count - sealed.unwritten.len() as u64 >= count
    }

    /// Waits until a memtable is sealed or becomes a table, but no longer than this.
    pub(crate) fn wait(&self, longest: Duration) {
        self.changed.wait_for(&mut self.sealed.lock(), longest);
    }

    /// Notes that no other memtable will be sealed.
    pub(crate) fn close(&self) {
        self.sealed.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Notes that no other memtable will become a table.
    pub(crate) fn fail(&self, error: &io::Error) {
        let failure = io::Error::new(error.kind(), format!("a table was not written: {error}"));
        self.sealed.lock().failure.get_or_insert(failure);
        self.changed.notify_all();
    }

    /// Fails if memtables no longer become tables.
    pub(crate) fn check(&self) -> io::Result<()> {
        match &self.sealed.lock().failure {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(()),
        }
    }

    /// Frees what no view can see any more: memtables that became tables, and tables that were compacted.
    pub(crate) fn release_obsolete(&self) {
        // Takes the locks only if there are old versions.
        if self.tree.version_free_list_len() > 0 {
            {
                let _nothing_is_committed = self.newest.lock();
                self.tree.publish();
            }
            self.tree.release_old_versions();
        }
        // Always: a reader may only just have finished with what lsm-tree dropped long ago.
        self.deferred.sweep();
    }

    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.deferred.len()
    }
}
