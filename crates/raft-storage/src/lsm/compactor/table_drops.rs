//! Drops the tables that lie within a range of keys, without reading them.
//!
//! The compactor does this between compactions. On another thread, lsm-tree would make it wait for a large
//! compaction, and those of L0 would wait behind it.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};

use lsm_tree::{AbstractTree, UserKey};

use super::cost::Estimate;
use super::{Compactor, INTERVAL, Worker};
use crate::lsm::tree::{StateTree, io_error};

pub(super) struct TableDrop {
    keys: Range<UserKey>,
    /// The caller waits until this is dropped.
    _done: SyncSender<()>,
}

/// Whether some tables have only these keys, and none of them refers to blobs. lsm-tree (3.1.14) undercounts the
/// dead blobs of a dropped table, so their space would not be reclaimed.
pub(crate) fn can_drop_tables(tree: &StateTree, keys: &Range<UserKey>) -> bool {
    let version = tree.current_version();
    let mut within = version
        .iter_tables()
        .filter(|table| {
            let range = &table.metadata.key_range;
            keys.contains(range.min()) && keys.contains(range.max())
        })
        .peekable();
    within.peek().is_some() && within.all(|table| table.referenced_blob_bytes().is_ok_and(|bytes| bytes == 0))
}

impl Compactor {
    /// See [`StateDatabase::drop_tables`](crate::lsm::database::StateDatabase::drop_tables).
    pub(crate) fn drop_tables(&self, keys: Range<UserKey>, stop: &AtomicBool) {
        let (done, outcome) = sync_channel(0);
        // A compactor that has failed drops the request, and no table.
        drop(self.table_drops.try_send(TableDrop { keys, _done: done }));
        self.wake();
        while !stop.load(Relaxed) && outcome.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {}
    }
}

impl Worker {
    pub(super) fn drop_tables(&mut self, requests: &Receiver<TableDrop>) -> io::Result<()> {
        let Some(request) = requests.try_iter().find(|request| can_drop_tables(&self.tree, &request.keys))
        else {
            return Ok(());
        };
        self.memtables.check()?;
        // lsm-tree (3.1.14) would drop dead blob files too, but keep their statistics. After a restart it reuses their
        // ids, and would delete a new file as dead while some of its values are live.
        self.drop_dead_blob_files()?;
        if Estimate::has_dead_files(&self.tree).map_err(io_error)? {
            return Ok(());
        }
        let files_before = self.tree.files();
        let dropped = {
            let _writing = self.files.writing();
            self.tree.drop_range(request.keys).map_err(io_error).inspect_err(|_| self.files.leave())
        };
        self.release_replaced(files_before);
        // Before the caller continues: its next view must see the rows that dropped tombstones have hidden.
        self.memtables.release_obsolete();
        self.deletes_left = self.deletes_left.min(self.tree.tombstone_count());
        dropped
    }
}
