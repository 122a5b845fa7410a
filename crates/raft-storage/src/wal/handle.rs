//! The WAL's options and handle.

use std::collections::hash_map::RandomState;
use std::fmt;
use std::future::Future;
use std::hash::{BuildHasher, Hasher};
use std::path::Path;
use std::sync::Arc;

use evenkeel_protocol::has_bug;
use metrics::gauge;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, watch};

use super::committer::{self, Committer};
use super::error::{OpenWalError, WalFailure, WalUnavailable};
use super::frame::Salt;
use super::group_log::GroupLog;
use super::recovery;
use super::shared::{CommitterDriver, WalHandle, WalOptions, WalShared};
use super::wal_core::WalCore;
use crate::Syncs;
use crate::disk::{Disk, RealDisk};
use crate::dispatcher::Dispatcher;
use crate::first_report::first_report;
use crate::metric_definitions::LOG_SEGMENTS;
use crate::type_config::GroupId;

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
        let mut recovered = recovery::recover(&*disk, &options.directory, fresh_salt())?;
        if has_bug!(ForgetVote) {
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
            syncs: Mutex::default(),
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
        first_report(self.handle.wal.failure.subscribe())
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

    /// The syncs since the last call.
    pub fn take_syncs(&self) -> Syncs {
        std::mem::take(&mut self.handle.wal.syncs.lock())
    }

    /// Starts a small write and its sync, so that [`Wal::take_syncs`] measures a disk that is otherwise idle. It does not
    /// wait, and calls that the committer has not got to share one write.
    pub fn probe_disk(&self) {
        let wal = &self.handle.wal;
        let mut core = wal.core.lock();
        if core.check_usable().is_ok() {
            core.repeat_committed();
        }
        drop(core);
        wal.wake_committer();
    }

    /// Bytes of all segments.
    pub fn disk_bytes(&self) -> u64 {
        self.handle.wal.core.lock().segments.values().map(|segment| segment.bytes).sum()
    }

    /// Tells this WAL from one that has replaced it, whose batches are numbered anew.
    pub fn id(&self) -> u64 {
        self.handle.wal.salt.0
    }

    /// The number of the last durable batch. It never falls, also across restarts.
    pub fn durable_batch(&self) -> u64 {
        self.handle.wal.core.lock().durable_batch
    }

    /// Whether any group has voted, or followed a leader.
    pub fn has_votes(&self) -> bool {
        self.handle.wal.core.lock().groups.values().any(|group| group.vote.is_some())
    }

    /// Directory of the WAL.
    pub fn directory(&self) -> &Path {
        &self.handle.wal.options.directory
    }
}

fn fresh_salt() -> Salt {
    Salt(RandomState::new().build_hasher().finish())
}
