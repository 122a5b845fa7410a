//! Turns memtables that have ended into tables, on a thread that yields to others.
//!
//! On a full disk, a table is started again once there is space: the log has everything that is in it. What
//! was written of it is removed first. Merges under way are abandoned, and what they have written is removed,
//! too: tables let the log be purged, which gives space back, and merges can come later.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lsm_tree::file::BLOBS_FOLDER;
use lsm_tree::{AbstractTree, InternalValue, Memtable};
use parking_lot::Mutex;

use super::background_priority::{let_others_run, lower_this_thread};
use super::compaction_pace::CompactionPace;
use super::early_sync::EarlySync;
use super::memtables::Memtables;
use super::state_tree::StateTree;
use super::store_failure::may_pass;
use super::unfinished_files::UnfinishedFiles;
use crate::data_directory::sync_folder;
use crate::state::state_layout::io_error;

/// Space that is left beside the tables of memtables. Merges leave more, so that these tables can be written
/// and the log purged.
pub(crate) const ROOM_BYTES_MIN: u64 = 16 << 20;
/// A table is abandoned if less is free, because the log still needs some.
const FREE_BYTES_MIN: u64 = 2 << 20;
/// Bytes written between two checks of the free space.
const BYTES_PER_LOOK: usize = 1 << 20;
/// Interval for checking whether there is space again.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);
/// After each failed try, the next one waits twice as long, up to this: a quota may be used up on a disk with
/// free space.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long closing the database waits for tables.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(5);

pub(crate) struct TableWriter {
    work: Arc<Work>,
    thread: Option<JoinHandle<()>>,
}

struct Work {
    tree: Arc<StateTree>,
    memtables: Arc<Memtables>,
    files: Arc<UnfinishedFiles>,
    pace: CompactionPace,
    lacks_room: AtomicBool,
    /// Memtables that are not tables by then will not become any.
    ends_at: Mutex<Option<Instant>>,
}

impl TableWriter {
    pub(crate) fn start(
        tree: Arc<StateTree>,
        memtables: Arc<Memtables>,
        files: Arc<UnfinishedFiles>,
        pace: CompactionPace,
    ) -> io::Result<Self> {
        let (lacks_room, ends_at) = Default::default();
        let work = Arc::new(Work { tree, memtables, files, pace, lacks_room, ends_at });
        let run = {
            let work = work.clone();
            move || {
                if catch_unwind(AssertUnwindSafe(|| work.run())).is_err() {
                    work.memtables.fail(&io::Error::other("the thread that writes tables has panicked"));
                }
            }
        };
        let thread = std::thread::Builder::new().name("state-tables".into()).spawn(run)?;
        Ok(Self { work, thread: Some(thread) })
    }

    /// Whether there is space for the tables of all memtables, and this many bytes more.
    pub(crate) fn has_room_beside(&self, bytes: u64) -> bool {
        self.work.has_room_beside(bytes)
    }

    /// Whether the writer is waiting for space.
    pub(crate) fn lacks_room(&self) -> bool {
        self.work.lacks_room.load(Relaxed)
    }

    /// Returns when the memtables that ended are tables, or when that takes too long. There will be no other
    /// tables.
    pub(crate) fn close(&mut self) {
        *self.work.ends_at.lock() = Some(Instant::now() + CLOSING_TIME_MAX);
        self.work.memtables.close();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for TableWriter {
    fn drop(&mut self) {
        self.close();
    }
}

impl Work {
    fn run(&self) {
        lower_this_thread();
        let mut pause = ROOM_INTERVAL;
        while let Some(memtable) = self.memtables.next_to_write() {
            match self.write(&memtable) {
                Ok(()) => {
                    // Otherwise it could not be freed yet.
                    drop(memtable);
                    pause = ROOM_INTERVAL;
                    self.memtables.oldest_is_written();
                }
                // The log has what is in it.
                Err(error) if self.is_closing() => {
                    return tracing::info!(%error, "what was applied last is applied again at the next start");
                }
                Err(error) if may_pass(&error) => {
                    tracing::warn!(%error, "a table of the state database could not be written: it is tried again, and the log keeps what is in it");
                    if let Err(error) = self.make_room(pause) {
                        return self.memtables.fail(&error);
                    }
                    pause = (2 * pause).min(PAUSE_MAX);
                }
                Err(error) => return self.memtables.fail(&error),
            }
        }
    }

    fn write(&self, memtable: &Memtable) -> io::Result<()> {
        let _alone = self.tree.get_flush_lock();
        let _writing = self.files.writing();
        let (mut unlooked, mut early_sync) = (0, EarlySync::new(self.tree.path()));
        let rows = newest_rows(memtable).map(|row| -> lsm_tree::Result<_> {
            let_others_run();
            early_sync.keep_up()?;
            unlooked += row.key.user_key.len() + row.value.len();
            if unlooked >= BYTES_PER_LOOK {
                unlooked = 0;
                self.may_go_on()?;
            }
            Ok(row)
        });
        let written = self.tree.flush_to_tables(rows).map_err(io_error)?;
        let (tables, values) = written.unwrap_or_default();
        // lsm-tree syncs only the names of tables (3.1.10).
        if values.as_ref().is_some_and(|files| !files.is_empty()) {
            sync_folder(&self.tree.path().join(BLOBS_FOLDER))?;
        }
        let keeps_from = self.tree.keeps_from();
        let added = self.tree.register_tables(&tables, values.as_deref(), None, &[memtable.id()], keeps_from);
        added.map_err(io_error)?;
        let tables = tables.iter().map(|table| self.tree.file_of_table(table.id()));
        self.files.finish(tables.chain(values.iter().flatten().map(|values| values.path().to_owned())));
        Ok(())
    }

    fn may_go_on(&self) -> io::Result<()> {
        if self.is_over() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the database is closed"));
        }
        match self.pace.free_bytes() {
            Some(free) if free < FREE_BYTES_MIN => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    /// Gives back what was begun, then waits for `pause`, and until there is enough space for another try.
    fn make_room(&self, pause: Duration) -> io::Result<()> {
        self.lacks_room.store(true, Relaxed);
        self.files.leave();
        self.pace.give_way(true);
        while !self.files.remove()? && !self.is_over() {
            std::thread::sleep(ROOM_INTERVAL);
        }
        self.pace.give_way(false);
        let paused = Instant::now() + pause;
        while !self.is_closing() && (Instant::now() < paused || !self.has_room_beside(0)) {
            std::thread::sleep(ROOM_INTERVAL);
        }
        self.lacks_room.store(false, Relaxed);
        Ok(())
    }

    fn has_room_beside(&self, bytes: u64) -> bool {
        let needed = self.memtables.bytes_of_all() + bytes + ROOM_BYTES_MIN;
        // If the system does not report the free space, the write will find out.
        self.pace.free_bytes().is_none_or(|free| free >= needed)
    }

    fn is_closing(&self) -> bool {
        self.ends_at.lock().is_some()
    }

    fn is_over(&self) -> bool {
        self.ends_at.lock().is_some_and(|end| Instant::now() >= end)
    }
}

/// The last state of each key. A reader that sees an earlier row holds the memtable itself.
fn newest_rows(memtable: &Memtable) -> impl Iterator<Item = InternalValue> {
    let mut rows = memtable.iter().peekable();
    std::iter::from_fn(move || {
        // The newest row of a key comes first.
        let newest = rows.next()?;
        while rows.next_if(|row| row.key.user_key == newest.key.user_key).is_some() {}
        Some(newest)
    })
}
