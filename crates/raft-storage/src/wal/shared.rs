//! What the WAL's handles share with its committer.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::error::{OpenWalError, WalFailure};
use super::frame::Salt;
use super::wal_core::{Waiter, WalCore};
use crate::Syncs;
use crate::disk::Disk;
use crate::dispatcher::Dispatcher;

/// What drives the committer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitterDriver {
    /// A thread of its own, so that syncs block nobody else.
    Thread,
    /// A task on the runtime that opens the WAL; everything runs on that runtime, stored entries are read in
    /// place.
    Task,
}

/// Options of a WAL.
#[derive(Debug, Clone)]
pub struct WalOptions {
    /// Where the segments are.
    pub directory: PathBuf,
    /// The node that keeps the WAL, if it may ask others for their votes while its own is still awaiting
    /// fsync.
    pub node: Option<u64>,
    /// A segment that has grown to this size is finished, and the next one started.
    pub segment_bytes_max: u64,
    /// Segments are preallocated in steps of this size; 0 for none. One sync has to write all of a step: 1
    /// MiB takes 10 ms, and 128 KiB take 2.
    pub preallocate_bytes: u64,
    /// Memory for recent entries, over all groups.
    pub cache_bytes_max: u64,
    /// Appends wait while this much is queued.
    pub queue_bytes_max: u64,
    /// The most payload bytes that a limited read returns, though always at least one entry.
    pub read_bytes_max: u64,
    pub driver: CommitterDriver,
}

impl WalOptions {
    /// The default options for this directory.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            node: None,
            segment_bytes_max: 64 << 20,
            preallocate_bytes: 128 << 10,
            cache_bytes_max: 64 << 20,
            queue_bytes_max: 16 << 20,
            read_bytes_max: 1 << 20,
            driver: CommitterDriver::Thread,
        }
    }

    pub(super) fn check(&self) -> Result<(), OpenWalError> {
        let ranges = [
            ("segment_bytes_max", self.segment_bytes_max, 1 << 10, 1 << 30),
            ("preallocate_bytes", self.preallocate_bytes, 0, 64 << 20),
            ("cache_bytes_max", self.cache_bytes_max, 0, 1 << 40),
            ("queue_bytes_max", self.queue_bytes_max, 1, 1 << 30),
            ("read_bytes_max", self.read_bytes_max, 1, 1 << 30),
        ];
        for (name, value, least, most) in ranges {
            if !(least..=most).contains(&value) {
                return Err(OpenWalError::Option { name, value, least, most });
            }
        }
        Ok(())
    }
}

/// What the handles and the committer share.
pub(super) struct WalShared {
    pub disk: Arc<dyn Disk>,
    pub options: WalOptions,
    pub salt: Salt,
    pub core: Mutex<WalCore>,
    pub work_for_thread: Condvar,
    pub work_for_task: Notify,
    /// Notified whenever the queue has been emptied.
    pub queue_drained: Notify,
    /// When the committer's last round began; `None` while there is nothing to do.
    pub round_since: Mutex<Option<Instant>>,
    pub syncs: Mutex<Syncs>,
    pub(super) failure: watch::Sender<Option<Arc<WalFailure>>>,
    pub stopped: watch::Sender<bool>,
    /// Whether a batch waits for disk space.
    pub full: watch::Sender<bool>,
    /// Completes waiters whose frames are durable.
    pub durable: Dispatcher<Vec<Waiter>>,
}

impl WalShared {
    /// Tells the committer that something is queued.
    pub fn wake_committer(&self) {
        match self.options.driver {
            CommitterDriver::Thread => {
                self.work_for_thread.notify_one();
            }
            CommitterDriver::Task => self.work_for_task.notify_one(),
        }
    }

    /// Stops the WAL if its committer ended in any other way than by closing or failing.
    pub fn committer_ended(&self) {
        if !self.core.lock().is_finished() {
            self.fail(WalFailure {
                action: "continue writing to",
                path: self.options.directory.clone(),
                reason: "its committer was stopped".into(),
            });
        }
        self.stopped.send_replace(true);
    }

    /// Stops the WAL permanently: waiters are notified, later calls refused. The first failure is kept.
    pub fn fail(&self, failure: WalFailure) -> Arc<WalFailure> {
        let (failure, waiters) = {
            let mut core = self.core.lock();
            let failure = core.failure.get_or_insert_with(|| Arc::new(failure)).clone();
            (failure, core.take_waiters())
        };
        // First, so that nobody sees a replica stop without the reason.
        self.failure.send_if_modified(|known| known.is_none() && known.replace(failure.clone()).is_none());
        for waiter in waiters {
            waiter.complete(&Err(failure.clone()));
        }
        self.queue_drained.notify_waiters();
        failure
    }

    /// Returns once the queue is not full, or at once if the WAL is no longer usable.
    pub async fn wait_for_queue(&self) {
        loop {
            let emptied = self.queue_drained.notified();
            tokio::pin!(emptied);
            emptied.as_mut().enable();
            {
                let mut core = self.core.lock();
                if core.check_usable().is_err() || (core.queued_bytes() as u64) < self.options.queue_bytes_max
                {
                    return;
                }
                core.queue_full_since.get_or_insert_with(Instant::now);
            }
            emptied.await;
        }
    }
}

/// Closes the WAL when the last handle is dropped.
pub(super) struct WalHandle {
    pub wal: Arc<WalShared>,
}

impl Drop for WalHandle {
    fn drop(&mut self) {
        self.wal.core.lock().close();
        self.wal.wake_committer();
    }
}
