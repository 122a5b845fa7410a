//! The replicas that this broker hosts. Starts, finds, stops and removes them one at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, PartitionId, ReadVotes, SYSTEM_GROUP};
use evenkeel_raft_storage::{GroupLog, Wal};
use parking_lot::{Mutex, RwLock};

use crate::clock;
use crate::error::BrokerError;
use crate::replica::participation::Stage;
use crate::replica::start::{Host, Stored};
use crate::replica::{CUT_OFF_LEASES, Replica};

/// All replicas at one moment, in order of partition. It is the same allocation until a replica starts or is removed.
pub type ReplicaList = Arc<[Arc<Replica>]>;

/// Cheap handle.
#[derive(Clone, Default)]
pub struct Registry(Arc<Inner>);

#[derive(Default)]
struct Inner {
    lease: Duration,
    /// Any group's handle shows how the shared WAL fares, whether or not the broker has replicas.
    wal: Option<GroupLog>,
    replicas: RwLock<Replicas>,
    stopped_one_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Replicas {
    by_partition: BTreeMap<PartitionId, Arc<Replica>>,
    /// Built on demand, so that starting many replicas takes linear time.
    list: OnceLock<ReplicaList>,
}

impl Registry {
    /// `lease` is `raft.lease`.
    pub fn new(lease: Duration, wal: &Wal) -> Self {
        Self(Arc::new(Inner { lease, wal: Some(wal.group(SYSTEM_GROUP.0)), ..Inner::default() }))
    }

    /// Starts a replica and lists it.
    pub async fn start(
        &self,
        host: &Host,
        stored: Stored,
        stage: Stage,
    ) -> Result<Arc<Replica>, BrokerError> {
        let partition = stored.partition();
        let is_running = |replica: Arc<Replica>| replica.raft_metrics().running_state.is_ok();
        assert!(!self.get(partition.0).is_some_and(is_running), "partition {partition} is already running");
        let replica = Arc::new(host.start(stored, stage).await?);
        let mut replicas = self.0.replicas.write();
        replicas.by_partition.insert(partition, replica.clone());
        replicas.list.take();
        Ok(replica)
    }

    /// Stops a replica's Raft instance, which ends its drivers. It stays listed, and is reported as inactive.
    pub async fn stop(&self, partition: PartitionId) {
        let Some(replica) = self.get(partition.0) else { return };
        if let Err(error) = replica.raft().shutdown().await {
            tracing::warn!(%partition, %error, "a replica did not stop cleanly");
        }
    }

    /// No longer lists a replica that has stopped.
    pub fn remove(&self, partition: PartitionId) -> Option<Arc<Replica>> {
        let mut replicas = self.0.replicas.write();
        replicas.list.take();
        replicas.by_partition.remove(&partition)
    }

    /// Stops all replicas that run. One that is dropped while it runs logs spurious errors.
    pub async fn stop_all(&self) {
        let running = self.iter().filter(|replica| !replica.is_quarantined());
        futures::future::join_all(running.map(|replica| self.stop(replica.partition()))).await;
    }

    pub fn get(&self, partition: u32) -> Option<Arc<Replica>> {
        self.0.replicas.read().by_partition.get(&PartitionId(partition)).cloned()
    }

    /// What the replicas of these groups report to a leader's vote check.
    pub fn votes(&self, groups: impl IntoIterator<Item = u32>) -> Vec<pb::GroupVote> {
        groups.into_iter().filter_map(|group| self.get(group)?.reported_vote()).collect()
    }

    /// Lets a gateway in this process read the votes. It keeps no replica alive. Those that it finds hold the lock of
    /// the state database, so no later process can have voted from this data directory.
    pub fn votes_for_gateway(&self, node: NodeId, process: u32) -> ReadVotes {
        let registry = Arc::downgrade(&self.0);
        Arc::new(move |groups| {
            let votes = Self(registry.upgrade()?).votes(groups.iter().copied());
            Some(pb::PiggybackedVotes { node_id: node.0, process, votes })
        })
    }

    pub fn list(&self) -> ReplicaList {
        let replicas = self.0.replicas.read();
        replicas.list.get_or_init(|| replicas.by_partition.values().cloned().collect()).clone()
    }

    /// Iterates over [`Self::list`].
    pub fn iter(&self) -> impl Iterator<Item = Arc<Replica>> + use<> {
        let list = self.list();
        (0..list.len()).map(move |at| list[at].clone())
    }

    /// Whether no replica holds a record or has promised anything.
    pub fn is_blank(&self) -> bool {
        self.iter().all(|replica| replica.reader().records_count() == 0 && replica.log().vote().is_none())
    }

    /// `raft.lease`.
    pub fn lease(&self) -> Duration {
        self.0.lease
    }

    /// Since when the WAL's queue has been full.
    pub fn queue_full_since(&self) -> Option<tokio::time::Instant> {
        self.0.wal.as_ref()?.queue_full_since()
    }

    /// Whether the WAL's disk hangs.
    pub fn disk_hangs(&self) -> bool {
        let busy_since = self.0.wal.as_ref().and_then(GroupLog::disk_busy_since);
        busy_since.is_some_and(|since| since.elapsed() > self.0.lease * CUT_OFF_LEASES)
    }

    /// Records that a replica was just stopped without a transfer. If it was a quiesced leader, its followers still
    /// rely on this broker's node heartbeat.
    pub fn note_stopped_one(&self) {
        *self.0.stopped_one_at.lock() = Some(clock::now());
    }

    pub fn stopped_one_within(&self, time: Duration) -> bool {
        self.0.stopped_one_at.lock().is_some_and(|at| clock::now() - at < time)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_cluster::map::GroupEntry;
    use evenkeel_protocol::{NodeId, Priority};
    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::{StateStore, StoreOptions, WalOptions};
    use openraft::ServerState;

    use super::*;
    use crate::config::Options;
    use crate::replication::peers::Peers;

    #[tokio::test]
    async fn replicas_start_and_stop_while_others_run() {
        let log = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap();
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let host = Host::new(&Options::default(), log, store, Peers::default());
        let registry = Registry::default();
        let start = async |partition| {
            let alone = GroupEntry::seeded([Member { node: NodeId(0), priority: Priority(1) }]);
            let mut stored = host.open(PartitionId(partition), alone, 0).unwrap();
            stored.found([NodeId(0)]).await.unwrap();
            let replica = registry.start(&host, stored, Stage::Voter).await.unwrap();
            replica.campaign().await;
            replica.raft().wait(None).state(ServerState::Leader, "it leads").await.unwrap();
            replica
        };
        let seventh = start(7).await;
        let before = registry.list();
        assert!(Arc::ptr_eq(&before, &registry.list()));
        let third = start(3).await;
        assert_eq!(registry.iter().map(|replica| replica.partition().0).collect::<Vec<_>>(), [3, 7]);
        assert_eq!(before.len(), 1);

        registry.stop(PartitionId(7)).await;
        assert!(registry.remove(PartitionId(7)).is_some());
        assert!(registry.get(7).is_none() && registry.list().len() == 1);
        assert!(seventh.raft_metrics().running_state.is_err());
        assert!(seventh.confirm_leadership(None).await.is_err());
        assert!(third.has_caught_up().await && third.confirm_leadership(None).await.is_ok());
    }
}
