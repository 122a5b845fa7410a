//! Turns sealed memtables into L0 tables. The thread keeps its priority, because commits stall if it falls behind.
//!
//! On a full disk, the partial table is removed and written again once there is space: the WAL has all of it.
//! Running compactions are aborted and their output is removed, too. Tables come first because they let the
//! WAL be purged, which frees space.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use evenkeel_protocol::Backoff;
use lsm_tree::{AbstractTree, InternalValue, Memtable};
use parking_lot::Mutex;

use super::failure::is_transient;
use super::incremental_sync::IncrementalSync;
use super::memtables::Memtables;
use super::throttle::Throttle;
use super::tree::{StateTree, io_error};
use super::unfinished_files::UnfinishedFiles;
use crate::background_priority::{take_breaks, yield_if_due};
use crate::lsm::thread_writes::CountedWrites;
use crate::metric_definitions::FLUSHED_BYTES;

/// Space that is left beside the tables of memtables. Compactions leave more, so that these tables can be
/// written and the WAL purged.
pub(crate) const HEADROOM_BYTES: u64 = 16 << 20;
/// A table is abandoned if less is free, because the WAL still needs some.
const FREE_BYTES_MIN: u64 = 2 << 20;
/// Bytes written between two checks of the free space.
const BYTES_PER_CHECK: usize = 1 << 20;
/// Interval for checking whether there is space again.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After each failed try, the next one waits twice as long, up to this: a quota may be used up on a disk with
/// free space.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long closing the database waits for tables.
const CLOSING_TIME_MAX: Duration = Duration::from_secs(5);

pub(crate) struct TableWriter {
    work: Arc<Worker>,
    thread: Option<JoinHandle<()>>,
}

struct Worker {
    tree: Arc<StateTree>,
    memtables: Arc<Memtables>,
    files: Arc<UnfinishedFiles>,
    throttle: Throttle,
    lacks_space: AtomicBool,
    /// The deadline for writing tables, once the database is closing.
    ends_at: Mutex<Option<Instant>>,
}

impl TableWriter {
    pub(crate) fn start(
        tree: Arc<StateTree>,
        memtables: Arc<Memtables>,
        files: Arc<UnfinishedFiles>,
        throttle: Throttle,
    ) -> io::Result<Self> {
        let work = Arc::new(Worker {
            tree,
            memtables,
            files,
            throttle,
            lacks_space: Default::default(),
            ends_at: Default::default(),
        });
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
    pub(crate) fn has_space_beside(&self, bytes: u64) -> bool {
        self.work.has_space_beside(bytes)
    }

    /// Whether the writer is waiting for space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.work.lacks_space.load(Relaxed)
    }

    /// Returns when the sealed memtables are tables, or after [`CLOSING_TIME_MAX`]. No table is written
    /// afterwards.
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

impl Worker {
    fn run(&self) {
        take_breaks();
        let fresh = Backoff::new(SPACE_POLL_INTERVAL, PAUSE_MAX);
        let mut backoff = fresh;
        while let Some(memtable) = self.memtables.next_to_write() {
            match self.write(&memtable) {
                Ok(()) => {
                    // Otherwise it could not be freed yet.
                    drop(memtable);
                    backoff = fresh;
                    self.memtables.oldest_is_written();
                }
                // The WAL has what is in it.
                Err(error) if self.is_closing() => {
                    return tracing::info!(%error, "what was applied last is applied again at the next start");
                }
                Err(error) if is_transient(&error) => {
                    tracing::warn!(%error, "a table of the state database could not be written: it is retried, and the WAL keeps what is in it");
                    if let Err(error) = self.make_space(backoff.next_delay(1.0, None)) {
                        return self.memtables.fail(&error);
                    }
                }
                Err(error) => return self.memtables.fail(&error),
            }
        }
    }

    fn write(&self, memtable: &Memtable) -> io::Result<()> {
        let _alone = self.tree.get_flush_lock();
        let _writing = self.files.writing();
        let _counted = CountedWrites::begin(FLUSHED_BYTES);
        let (mut unchecked, mut incremental_sync) = (0, IncrementalSync::new(self.tree.path()));
        let rows = newest_rows(memtable).map(|row| -> lsm_tree::Result<_> {
            yield_if_due();
            incremental_sync.sync_if_due()?;
            unchecked += row.key.user_key.len() + row.value.len();
            if unchecked >= BYTES_PER_CHECK {
                unchecked = 0;
                self.check_can_continue()?;
            }
            Ok(row)
        });
        let written = self.tree.flush_to_tables(rows).map_err(io_error)?;
        let (tables, values) = written.unwrap_or_default();
        let gc_watermark = self.tree.gc_watermark();
        let added =
            self.tree.register_tables(&tables, values.as_deref(), None, &[memtable.id()], gc_watermark);
        added.map_err(io_error)?;
        let tables = tables.iter().map(|table| self.tree.file_of_table(table.id()));
        self.files.finish(tables.chain(values.iter().flatten().map(|values| values.path().to_owned())));
        Ok(())
    }

    fn check_can_continue(&self) -> io::Result<()> {
        if self.is_over() {
            return Err(io::Error::new(io::ErrorKind::Interrupted, "the database is closed"));
        }
        match self.throttle.free_bytes() {
            Some(free) if free < FREE_BYTES_MIN => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    /// Removes unfinished files, then waits for `pause`, and until there is enough space to retry.
    fn make_space(&self, pause: Duration) -> io::Result<()> {
        self.lacks_space.store(true, Relaxed);
        self.files.leave();
        self.throttle.preempt(true);
        while !self.files.remove()? && !self.is_over() {
            std::thread::sleep(SPACE_POLL_INTERVAL);
        }
        self.throttle.preempt(false);
        let paused = Instant::now() + pause;
        while !self.is_closing() && (Instant::now() < paused || !self.has_space_beside(0)) {
            std::thread::sleep(SPACE_POLL_INTERVAL);
        }
        self.lacks_space.store(false, Relaxed);
        Ok(())
    }

    fn has_space_beside(&self, bytes: u64) -> bool {
        let needed = self.memtables.bytes_of_all() + bytes + HEADROOM_BYTES;
        // If the system does not report the free space, the write will find out.
        self.throttle.free_bytes().is_none_or(|free| free >= needed)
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
