//! A broker's machine: its disk, its clock, and the real broker that runs on them.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Context as _;
use evenkeel_broker::{BrokerError, Observer, Options, SplitHook, Surroundings, run_on};
use evenkeel_raft_storage::testing::SimulatedState;
use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
use evenkeel_raft_storage::{
    CommitterDriver, DataDirectory, DiskSpace, Offload, StateStore, StoreOptions, Wal, WalOptions,
};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{Notify, watch};

use crate::checker::{Ended, Shared};
use crate::shape::Shape;
use crate::split_tap::SplitTap;
use crate::{monitoring, network};

pub const PORT: u16 = 26501;
pub const CLUSTER: &str = "simulated";
/// The disk space that brokers report. The real disk's free space is not a function of the seed.
const SPACE: DiskSpace = DiskSpace { free_bytes: 1 << 40, size_bytes: 1 << 41 };
/// How often a machine's clock is moved ahead.
const CLOCK_STEP: Duration = Duration::from_millis(50);
/// By then a WAL that ran out of space has retried: releasing its preallocation may be enough.
const WAL_RETRY_DELAY: Duration = Duration::from_millis(75);
/// How long it takes to drop the state of a replica: long enough for the replica to come back meanwhile.
const CLEANUP_DELAY: Duration = Duration::from_secs(8);

/// What outlives a broker's process.
pub struct Machine {
    pub node: usize,
    pub disk: FaultyDisk,
    pub state: Mutex<SimulatedState>,
    /// The identity and the lock of the data directory, on the real disk. Created before randomness is
    /// simulated, because how many names are tried depends on the directories that exist.
    folder: TempDir,
    /// The data directory as the running broker has opened it.
    data: Mutex<Weak<DataDirectory>>,
    /// Asks the broker to stop gracefully.
    pub stop: Notify,
    /// By how many millionths the clock runs too fast.
    pub drift_ppm: AtomicU64,
    /// By how many milliseconds the clock is to jump forward.
    pub jump_ms: AtomicU64,
    /// Makes the jump happen at once.
    pub jump_now: Notify,
    /// Set before the first start, in runs with doublings.
    pub split_tap: OnceLock<Arc<SplitTap>>,
    shape: Shape,
}

pub fn name(node: usize) -> String {
    format!("broker-{node}")
}

/// The value of `cluster.brokers`.
pub fn contacts(brokers: usize) -> Vec<String> {
    (0..brokers).map(|node| format!("{node}={}:{PORT}", name(node))).collect()
}

impl Machine {
    pub fn new(node: usize, folder: TempDir, shape: Shape) -> Arc<Self> {
        Arc::new(Self {
            node,
            disk: FaultyDisk::new(),
            state: Mutex::default(),
            folder,
            data: Mutex::default(),
            stop: Notify::new(),
            drift_ppm: AtomicU64::new(0),
            jump_ms: AtomicU64::new(0),
            jump_now: Notify::new(),
            split_tap: OnceLock::new(),
            shape,
        })
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Whether the broker runs, and all its replicas count towards quorums.
    pub fn counts(&self) -> bool {
        let data = self.data.lock().upgrade();
        data.is_some_and(|data| data.rebuilding().is_ok_and(|uncounted| uncounted.groups.is_empty()))
    }

    fn options(&self) -> Options {
        let mut options = Options::default();
        options.cluster.id = CLUSTER.into();
        options.cluster.node_id = self.node as u64;
        if self.node < self.shape.brokers {
            // Also after its disk was emptied, when its replicas may long have moved.
            options.cluster.brokers = contacts(self.shape.brokers);
        } else if self.shape.has_losses {
            // Also after that founder has left.
            options.cluster.join = vec![format!("{}:{PORT}", name(0))];
        } else {
            let others = (0..self.shape.machines()).filter(|other| *other != self.node);
            options.cluster.join = others.map(|other| format!("{}:{PORT}", name(other))).collect();
        }
        // Elsewhere faults begin after two seconds, and most founders keep their disks.
        if !self.shape.has_losses {
            options.cluster.bootstrap_delay = Duration::ZERO;
        }
        options.cluster.zone =
            self.shape.zone(self.node).map_or_else(String::new, |zone| format!("zone-{zone}"));
        options.cluster.partitions = self.shape.partitions;
        options.cluster.replication_factor = self.shape.replication_factor;
        options.network.host = name(self.node);
        // Nobody else is on the simulated network.
        options.network.insecure = true;
        options.network.port = PORT;
        options.data.directory = self.folder.path().display().to_string();
        // The simulated WAL runs into a full disk by itself.
        options.data.free_bytes_min = 0;
        options.raft.snapshot_after_entries = self.shape.snapshot_after_entries;
        options.raft.log_entries_kept = self.shape.log_entries_kept;
        options.raft.lease = self.shape.lease;
        options.raft.lease_reads = self.shape.lease_reads.on(self.node);
        options
    }

    /// One incarnation of the broker's process. Reports to the checker how it ended.
    pub async fn run(self: Arc<Self>, shared: Shared) {
        tokio::spawn(self.clone().skew_clock());
        let ended = match Box::pin(self.clone().serve(&shared)).await {
            Ok(()) => Ended::AskedTo,
            Err(error) => {
                // The directory's name is not a function of the seed, and the trace has to be.
                let why = format!("{error:#}").replace(&self.folder().display().to_string(), "DATA");
                match error.downcast_ref() {
                    Some(BrokerError::OtherCluster { .. }) => Ended::OtherCluster,
                    Some(BrokerError::ReplicaStopped { partition, .. }) => {
                        Ended::ReplicaStopped(*partition, why)
                    }
                    _ => Ended::Failed(why),
                }
            }
        };
        shared.lock().broker_ended(self.node, ended);
    }

    async fn serve(self: Arc<Self>, shared: &Shared) -> anyhow::Result<()> {
        let options = self.options();
        let incoming = network::listen(PORT).await.context("listen")?;
        let (node, partitions) = (options.cluster.node_id, options.cluster.partitions);
        let data = DataDirectory::open(&options.data.directory, CLUSTER, node, partitions)?
            .with_space(watch::channel(SPACE).1);
        let data = Arc::new(data);
        *self.data.lock() = Arc::downgrade(&data);
        let mut log_options = WalOptions::new(PathBuf::from("/log"));
        log_options.driver = CommitterDriver::Task;
        log_options.node = Some(node);
        // Small, so that segments end, are rewritten and deleted, and entries are read back from the disk.
        log_options.segment_bytes_max = 64 << 10;
        log_options.cache_bytes_max = 16 << 10;
        // Little, because otherwise a full disk would have no effect: the WAL would continue in its
        // preallocated space.
        log_options.preallocate_bytes = 512;
        let log = Wal::open(Arc::new(self.disk.clone()), log_options)?;
        tokio::spawn(count_waits_for_space(log.full(), shared.clone()));
        self.state.lock().delay_cleanup(CLEANUP_DELAY);
        let mut store_options = StoreOptions::default();
        if self.shape.has_backups {
            // So few that a follower which is down for some seconds loses changes.
            store_options.changes_retained_max = 100;
        }
        let store = StateStore::open_simulated(&self.state.lock(), store_options)?;
        let storage = (log.clone(), store.clone());
        let surroundings = Surroundings {
            log,
            store,
            data,
            offload: Offload::InPlace,
            dialer: network::dialer(),
            incoming: Box::pin(incoming),
            split_hook: self.split_tap.get().map(|tap| tap.clone() as Arc<dyn SplitHook>),
        };
        let started = |observer: Observer| {
            if let Some(tap) = self.split_tap.get() {
                tokio::spawn(tap.clone().propose_duplicates(observer.clone()));
            }
            tokio::spawn(monitoring::scrape(self.node, observer.clone(), shared.clone()));
            shared.lock().broker_started(self.node, observer, storage);
        };
        Ok(run_on(options, surroundings, started, self.stop.notified()).await?)
    }

    /// Moves this machine's clock ahead of the others.
    async fn skew_clock(self: Arc<Self>) {
        let mut ahead = Duration::ZERO;
        loop {
            let _ = tokio::time::timeout(CLOCK_STEP, self.jump_now.notified()).await;
            let drift = self.drift_ppm.load(Ordering::Relaxed);
            ahead += CLOCK_STEP.mul_f64(drift as f64 / 1e6);
            ahead += Duration::from_millis(self.jump_ms.swap(0, Ordering::Relaxed));
            let step = Duration::from_millis(u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX));
            if !step.is_zero() {
                ahead -= step;
                tokio::time::advance(step).await;
            }
        }
    }
}

/// Runs until the WAL is closed.
async fn count_waits_for_space(mut full: watch::Receiver<bool>, shared: Shared) {
    while full.wait_for(|full| *full).await.is_ok() {
        tokio::time::sleep(WAL_RETRY_DELAY).await;
        if *full.borrow() {
            shared.lock().count("logs that waited for room");
            drop(full.wait_for(|full| !*full).await);
        }
    }
}
