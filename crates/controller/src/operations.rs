//! Reads what the verdict on health needs from the system group.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::rebalance::{PartitionResult, Run};
use evenkeel_cluster::health::Operations;
use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::PartitionId;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::changes::Changes;
use crate::pools::Pools;
use crate::runs::Rebalancer;
use crate::system_store::SystemStore;
use crate::{backups, balance, lost_writes};

/// Health is asked for when things are broken, so it must not wait for long.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Known {
    operations: Operations,
    /// The running rebalance and how many partitions it has finished, and since when.
    progress: Option<((u64, usize), Instant)>,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct OperationsReader {
    store: SystemStore,
    rebalancer: Rebalancer,
    changes: Changes,
    pools: Pools,
    /// `rebalance.cool_down`; `None` if this gateway does not rebalance automatically.
    cool_down: Option<Duration>,
    known: Arc<Mutex<Known>>,
}

impl OperationsReader {
    pub(crate) fn new(
        store: SystemStore,
        rebalancer: Rebalancer,
        changes: Changes,
        pools: Pools,
        cool_down: Option<Duration>,
    ) -> Self {
        Self { store, rebalancer, changes, pools, cool_down, known: Arc::default() }
    }

    /// As they were last read.
    pub fn last(&self) -> Operations {
        self.known.lock().operations.clone()
    }

    /// What cannot be read keeps its last value.
    pub async fn read(&self, topology: &Topology) -> Operations {
        let mut found = self.last();
        found.intent.unknown = Some("the gateway cannot read it from the system group".to_owned());
        if topology.has_system_leader() {
            let _ = timeout(READ_TIMEOUT, Box::pin(self.read_into(&mut found, topology))).await;
        }
        self.known.lock().operations = found.clone();
        found
    }

    /// The reads run side by side, so that one to a distant leader leaves time for the others.
    async fn read_into(&self, found: &mut Operations, topology: &Topology) {
        let ownership = async {
            found.intent.paused = self.store.ownership().await.ok()?.paused;
            found.intent.unknown = None;
            Some(())
        };
        let backup = async {
            let last_backup = backups::last_begun_at(&self.store).await.ok()?;
            found.no_backup_since = last_backup.or(found.no_backup_since).or_else(|| Some(SystemTime::now()));
            Some(())
        };
        let continuous_backups = async {
            found.continuous_backups = backups::continuous_backups(&self.store).await.ok()?;
            Some(())
        };
        let restore = async {
            let restore = self.pools.unfinished_restore().await.ok()?;
            found.restoring = restore.map(|restore| (restore.since, RestoreSource::parse(&restore.source)));
            Some(())
        };
        let unrestored = async {
            found.unrestored = lost_writes::unrestored(&self.store, topology).await.ok()?;
            Some(())
        };
        let change = async {
            let active = self.changes.active_id().await.ok()?;
            found.intent.change = active;
            found.no_change_after =
                topology.map.as_ref().filter(|_| active.is_none()).map(|map| map.head.version);
            found.stalled_change = match active {
                Some(id) => self.changes.get(id).await.ok()?.stalled.map(|why| (id, why)),
                None => None,
            };
            Some(())
        };
        let runs = async {
            let (running, last) = self.runs(topology).await?;
            found.intent.running = running.as_ref().map(|run| run.rebalance_id);
            found.run_idle_for = running.as_ref().map_or(Duration::ZERO, |run| self.idle_for(run));
            let partitions = last.iter().filter(|_| running.is_none()).flat_map(|run| &run.partitions);
            let skipped =
                partitions.filter(|partition| partition.result == Some(PartitionResult::LagTooHigh.into()));
            found.skipped_for_lag = skipped.map(|partition| PartitionId(partition.partition_id)).collect();
            found.intent.cooling_down = match self.cool_down.filter(|_| last.is_some()) {
                Some(cool_down) => self.rebalancer.cooling_down(cool_down).await.ok()?,
                None => [].into(),
            };
            Some(())
        };
        found.unowned_pools = self.pools.with_unowned_shards();
        tokio::join!(ownership, backup, continuous_backups, restore, unrestored, change, runs);
    }

    /// The running rebalance and the last one. A run has an entry for each partition, so none is read without a reason.
    async fn runs(&self, topology: &Topology) -> Option<(Option<Run>, Option<Run>)> {
        let is_misplaced = !balance::judge(topology).moves.is_empty();
        if !is_misplaced && !self.rebalancer.is_running().await.ok()? {
            return Some((None, None));
        }
        let balance = self.rebalancer.balance(None).await.ok()?;
        Some((
            balance.running_rebalance.filter(|run| run.finished_at.is_none()),
            balance.last_completed_rebalance,
        ))
    }

    fn idle_for(&self, run: &Run) -> Duration {
        let now =
            (run.rebalance_id, run.partitions.iter().filter(|partition| partition.result.is_some()).count());
        let progress = &mut self.known.lock().progress;
        progress.take_if(|(before, _)| *before != now);
        progress.get_or_insert((now, Instant::now())).1.elapsed()
    }
}
