//! The WAL's options and handle.

use std::collections::hash_map::RandomState;
use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher, Hasher};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metrics::gauge;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::committer::{self, Committer};
use super::error::{OpenWalError, WalFailure, WalUnavailable};
use super::frame::Salt;
use super::group_log::GroupLog;
use super::recovery;
use super::wal_core::{Waiter, WalCore};
use crate::disk::{Disk, RealDisk};
use crate::dispatcher::Dispatcher;
use crate::metric_definitions::LOG_SEGMENTS;
use crate::type_config::GroupId;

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

    fn check(&self) -> Result<(), OpenWalError> {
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
    failure: watch::Sender<Option<Arc<WalFailure>>>,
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

/// The shared write-ahead log of a broker. Cheap to clone; see the [module](super).
#[derive(Clone)]
pub struct Wal {
    pub(super) handle: Arc<WalHandle>,
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Wal({})", self.directory().display())
    }
}

impl Wal {
    /// Recovers the WAL in the options' directory, or creates one, and starts its committer. With
    /// [`CommitterDriver::Task`] this must be called on a tokio runtime. Blocks while it reads the WAL.
    pub fn open(disk: Arc<dyn Disk>, options: WalOptions) -> Result<Self, OpenWalError> {
        options.check()?;
        #[cfg_attr(not(feature = "known-bugs"), expect(unused_mut))]
        let mut recovered = recovery::recover(&*disk, &options.directory, fresh_salt())?;
        #[cfg(feature = "known-bugs")]
        if crate::known_bugs::KnownBug::ForgetVote.is_awake() {
            recovered.groups.values_mut().for_each(|group| group.vote = None);
        }
        let salt = recovered.salt;
        gauge!(LOG_SEGMENTS).set(recovered.segments.len() as f64);
        let core = WalCore::new(recovered, options.segment_bytes_max, options.cache_bytes_max);
        let wal = Arc::new(WalShared {
            disk,
            options,
            salt,
            core: Mutex::new(core),
            work_for_thread: Condvar::new(),
            work_for_task: Notify::new(),
            queue_drained: Notify::new(),
            round_since: Mutex::new(None),
            failure: watch::Sender::new(None),
            stopped: watch::Sender::new(false),
            full: watch::Sender::new(false),
            durable: Dispatcher::new(committer::complete),
        });
        let driven = Committer(wal.clone());
        match wal.options.driver {
            CommitterDriver::Thread => {
                let spawned = std::thread::Builder::new()
                    .name("log-committer".into())
                    .spawn(move || committer::run_on_thread(driven));
                spawned.map_err(|source| OpenWalError::Io {
                    action: "start the committer of",
                    path: wal.options.directory.clone(),
                    source,
                })?;
            }
            CommitterDriver::Task => drop(tokio::spawn(committer::run_on_task(driven))),
        }
        Ok(Self { handle: Arc::new(WalHandle { wal }) })
    }

    /// [`Wal::open`] on this machine's file system.
    pub fn open_on_disk(options: WalOptions) -> Result<Self, OpenWalError> {
        Self::open(Arc::new(RealDisk), options)
    }

    /// The Raft log of one group, empty if the group never wrote anything.
    pub fn group(&self, group: GroupId) -> GroupLog {
        GroupLog::new(group, self.handle.clone())
    }

    /// Groups that have anything in the WAL, in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.handle.wal.core.lock().groups.keys().copied().collect()
    }

    /// Resolves when the WAL has failed, and never while it works. The broker must then stop.
    pub fn failure(&self) -> impl Future<Output = Arc<WalFailure>> + Send + 'static {
        let mut failure = self.handle.wal.failure.subscribe();
        async move {
            let known = failure.wait_for(Option::is_some).await.ok().and_then(|known| known.clone());
            match known {
                Some(failure) => failure,
                // Every handle is gone: nothing can fail any more.
                None => std::future::pending().await,
            }
        }
    }

    /// Whether a batch is waiting for disk space: nothing is lost, and nothing is acknowledged meanwhile.
    pub fn full(&self) -> watch::Receiver<bool> {
        self.handle.wal.full.subscribe()
    }

    /// Makes everything queued durable, committed positions included, and stops the committer. Later calls on
    /// any handle are refused.
    pub async fn close(&self) -> Result<(), WalUnavailable> {
        let wal = &self.handle.wal;
        wal.core.lock().close();
        wal.wake_committer();
        let mut stopped = wal.stopped.subscribe();
        // Cannot end early: this WAL holds the sender.
        drop(stopped.wait_for(|stopped| *stopped).await);
        match &wal.core.lock().failure {
            Some(failure) => Err(WalUnavailable::Failed(failure.clone())),
            None => Ok(()),
        }
    }

    /// Directory of the WAL.
    pub fn directory(&self) -> &Path {
        &self.handle.wal.options.directory
    }
}

fn fresh_salt() -> Salt {
    Salt(RandomState::new().build_hasher().finish())
}
