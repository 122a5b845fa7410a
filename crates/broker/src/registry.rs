//! The replicas that this broker hosts. Starts, finds and stops them one at a time.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use evenkeel_protocol::PartitionId;
use parking_lot::{Mutex, RwLock};

use crate::clock;
use crate::error::BrokerError;
use crate::replica::Replica;
use crate::replica::participation::Stage;
use crate::replica::start::{Host, Stored};

/// All replicas at one moment, in order of partition. It is the same allocation until another replica starts.
pub type ReplicaList = Arc<[Arc<Replica>]>;

/// Cheap handle.
#[derive(Clone, Default)]
pub struct Registry(Arc<Inner>);

#[derive(Default)]
struct Inner {
    replicas: RwLock<Replicas>,
    last_quarantine: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Replicas {
    by_partition: BTreeMap<PartitionId, Arc<Replica>>,
    /// Built on demand, so that starting many replicas takes linear time.
    list: OnceLock<ReplicaList>,
}

impl Registry {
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

    /// Stops all replicas that run. One that is dropped while it runs logs spurious errors.
    pub async fn stop_all(&self) {
        let running = self.iter().filter(|replica| !replica.is_quarantined());
        futures::future::join_all(running.map(|replica| self.stop(replica.partition()))).await;
    }

    pub fn get(&self, partition: u32) -> Option<Arc<Replica>> {
        self.0.replicas.read().by_partition.get(&PartitionId(partition)).cloned()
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

    /// Any replica, for what all of them share, such as the WAL.
    pub fn any(&self) -> Option<Arc<Replica>> {
        self.0.replicas.read().by_partition.values().next().cloned()
    }

    /// `raft.lease`; zero without replicas.
    pub fn lease(&self) -> Duration {
        self.any().map_or(Duration::ZERO, |replica| replica.lease())
    }

    /// Whether the WAL's disk hangs.
    pub fn disk_hangs(&self) -> bool {
        self.any().is_some_and(|replica| replica.disk_hangs())
    }

    /// Records that a replica was just quarantined. If it was a quiesced leader, its followers still rely on
    /// this broker's node heartbeat.
    pub fn note_quarantine(&self) {
        *self.0.last_quarantine.lock() = Some(clock::now());
    }

    pub fn quarantined_within(&self, time: Duration) -> bool {
        self.0.last_quarantine.lock().is_some_and(|at| clock::now() - at < time)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::{Member, ReplicaSet};
    use evenkeel_protocol::{NodeId, Priority};
    use evenkeel_raft_storage::testing::SimulatedState;
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;
    use evenkeel_raft_storage::{StateStore, StoreOptions, Wal, WalOptions};
    use openraft::ServerState;

    use super::*;
    use crate::config::Options;
    use crate::replication::peer::Peers;

    #[tokio::test]
    async fn replicas_start_and_stop_while_others_run() {
        let log = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap();
        let store = StateStore::open_simulated(&SimulatedState::new(), StoreOptions::default()).unwrap();
        let host = Host::new(&Options::default(), log, store, Peers::default());
        let registry = Registry::default();
        let start = async |partition| {
            let alone = ReplicaSet::new([Member { node: NodeId(0), priority: Priority(1) }]);
            let stored = host.open(PartitionId(partition), alone).unwrap();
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
        assert!(seventh.raft_metrics().running_state.is_err());
        assert!(seventh.confirm_leadership().await.is_err());
        assert!(third.has_caught_up().await && third.confirm_leadership().await.is_ok());
    }
}
