//! The latest commits, in memory, and when a memtable ends: when it is full, or when disk space depends on
//! what is in it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use lsm_tree::{AbstractTree, Memtable};
use parking_lot::{Condvar, Mutex};

use super::background_priority::let_others_run;
use super::late_release::LateRelease;
use super::state_database::Rows;
use super::state_tree::StateTree;

/// Memory that a row takes besides its key and value.
const ROW_OVERHEAD_BYTES: usize = 64;
/// A memtable filled to less than one part in this many makes a small table.
const SMALL_SHARE: u64 = 8;

/// The memtables of a tree: one that commits are added to, and those that ended and are not tables yet.
pub(crate) struct Memtables {
    tree: Arc<StateTree>,
    done_with: LateRelease,
    /// Held while writing to the newest memtable or ending it, so that each commit is in a single one.
    newest: Mutex<()>,
    ended: Mutex<Ended>,
    /// Notified when a memtable has ended, or has become a table.
    changed: Condvar,
    /// Bytes in the newest memtable.
    bytes: AtomicU64,
    deletes: AtomicU64,
    /// The most that a memtable may hold.
    bytes_max: u64,
    small_tables: AtomicUsize,
}

#[derive(Default)]
struct Ended {
    /// Number of memtables that ever ended.
    count: u64,
    /// Those that are not tables yet, with their bytes; oldest first.
    unwritten: VecDeque<(Arc<Memtable>, u64)>,
    /// Why there will be no more tables.
    failure: Option<io::Error>,
    is_closed: bool,
}

impl Memtables {
    pub(crate) fn new(tree: Arc<StateTree>, bytes_max: u64) -> Self {
        let (done_with, newest, ended, changed) = Default::default();
        let (bytes, deletes, small_tables) = Default::default();
        Self { tree, done_with, newest, ended, changed, bytes, deletes, bytes_max, small_tables }
    }

    /// Adds a commit to the newest memtable; it is visible when this returns.
    pub(crate) fn write(&self, rows: Rows) {
        let _one_at_a_time = self.newest.lock();
        let number = self.tree.next_number();
        let (mut bytes, mut deletes) = (ROW_OVERHEAD_BYTES * rows.0.len(), 0);
        for (key, value) in rows.0 {
            let_others_run();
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
        self.tree.show_all();
        self.bytes.fetch_add(bytes as u64, Relaxed);
        self.deletes.fetch_add(deletes, Relaxed);
    }

    /// Bytes in the newest memtable.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Deletes in the newest memtable.
    pub(crate) fn deletes(&self) -> u64 {
        self.deletes.load(Relaxed)
    }

    /// Bytes in all memtables that are not tables yet.
    pub(crate) fn bytes_of_all(&self) -> u64 {
        self.ended.lock().unwritten.iter().map(|(_, bytes)| bytes).sum::<u64>() + self.bytes()
    }

    /// Begins a new memtable, unless the newest is empty. The old one soon becomes a table.
    pub(crate) fn end_newest(&self) {
        let _one_at_a_time = self.newest.lock();
        let mut ended = self.ended.lock();
        let version = self.tree.current_version();
        let Some(newest) = self.tree.rotate_memtable() else { return };
        self.done_with.hold(newest.clone(), version);
        self.small_tables.fetch_add(usize::from(self.newest_is_small()), Relaxed);
        ended.unwritten.push_back((newest, self.bytes.swap(0, Relaxed)));
        ended.count += 1;
        self.deletes.store(0, Relaxed);
        self.changed.notify_all();
    }

    /// The oldest memtable that is not a table yet; waits until there is one. `None` if there will be no
    /// other.
    pub(crate) fn next_to_write(&self) -> Option<Arc<Memtable>> {
        let mut ended = self.ended.lock();
        while ended.unwritten.is_empty() && !ended.is_closed && ended.failure.is_none() {
            self.changed.wait(&mut ended);
        }
        ended.unwritten.front().filter(|_| ended.failure.is_none()).map(|(memtable, _)| memtable.clone())
    }

    /// Notes that the oldest memtable is a table now.
    pub(crate) fn oldest_is_written(&self) {
        self.ended.lock().unwritten.pop_front();
        self.let_go();
        self.changed.notify_all();
    }

    /// Number of memtables that ended and are not tables yet.
    pub(crate) fn unwritten(&self) -> usize {
        self.ended.lock().unwritten.len()
    }

    /// Number of small tables among those that were added since tables were last merged.
    pub(crate) fn small_tables(&self) -> usize {
        self.small_tables.load(Relaxed)
    }

    /// Must be called when new tables have been merged.
    pub(crate) fn forget_small_tables(&self) {
        self.small_tables.store(0, Relaxed);
    }

    /// Whether the newest memtable would make a small table.
    pub(crate) fn newest_is_small(&self) -> bool {
        SMALL_SHARE * self.bytes() < self.bytes_max
    }

    /// The number of the newest memtable that has something in it.
    pub(crate) fn newest(&self) -> u64 {
        let ended = self.ended.lock();
        ended.count + u64::from(!self.tree.active_memtable().is_empty())
    }

    /// Whether this many memtables have ended.
    pub(crate) fn have_ended(&self, count: u64) -> bool {
        self.ended.lock().count >= count
    }

    /// Whether this many memtables have become tables, which are on disk by then. They do so in order.
    pub(crate) fn are_written(&self, count: u64) -> bool {
        let ended = self.ended.lock();
        ended.count - ended.unwritten.len() as u64 >= count
    }

    /// Waits until a memtable ends or becomes a table, but no longer than this.
    pub(crate) fn wait(&self, longest: Duration) {
        self.changed.wait_for(&mut self.ended.lock(), longest);
    }

    /// Notes that no other memtable will end.
    pub(crate) fn close(&self) {
        self.ended.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Notes that no other memtable will become a table.
    pub(crate) fn fail(&self, error: &io::Error) {
        let failure = io::Error::new(error.kind(), format!("a table was not written: {error}"));
        self.ended.lock().failure.get_or_insert(failure);
        self.changed.notify_all();
    }

    /// Fails if memtables no longer become tables.
    pub(crate) fn check(&self) -> io::Result<()> {
        match &self.ended.lock().failure {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(()),
        }
    }

    /// Frees what nobody can see any more: memtables that became tables, and tables that were merged.
    pub(crate) fn let_go(&self) {
        // If there is nothing to forget, nobody should have to wait for these locks.
        if self.tree.version_free_list_len() > 0 {
            {
                let _nothing_is_committed = self.newest.lock();
                self.tree.show_all();
            }
            self.tree.forget_replaced();
        }
        // In any case: lsm-tree may have forgotten long ago what a reader has only just finished with.
        self.done_with.sweep();
    }

    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.done_with.len()
    }
}
