//! A model of a cluster in memory, for tests of the whole controller.
//!
//! Brokers take one small step in each tick: they open what their map places on them, copy it, commit entries
//! and leave joint consensus. Gateways see the result only in the next tick. Every membership step arrives
//! twice, the second time late. The model panics if the controller breaks an invariant.

mod splits;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::Member;
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::internal::v1::{
    BrokerListRequest, BrokerStatus, ChangeMembersRequest, ChangeMembersResponse, EncodedMap, GetMapRequest,
    Page, PutMapResponse, StepDownRequest, StepDownResponse, WatchStatusRequest,
};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v2::batch_operation::Operation;
use evenkeel_protocol::v2::{BatchOperation, Record};
use evenkeel_protocol::{NodeId, Priority};
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Status, Streaming};

pub(crate) use self::world::World;
use crate::Controller;
use crate::cluster::{Brokers, SystemGroup, Unavailable, Written};

pub(crate) const TICK: Duration = Duration::from_millis(10);
const LATENCY: Duration = Duration::from_millis(1);

/// A round-robin layout with version 0.
pub(crate) fn seed(brokers: u64, partitions: u64, replication_factor: u32) -> ClusterMap {
    let entry = |node| {
        let (uuid, address) = (format!("u{node}"), format!("b{node}:1"));
        (NodeId(node), BrokerEntry { uuid, address, zone: String::new(), state: MemberState::Active })
    };
    let group = |id: u64| {
        let count = if id == 0 { brokers.min(3) as u32 } else { replication_factor };
        let node = |at| NodeId((id.saturating_sub(1) + u64::from(at)) % brokers);
        GroupEntry::seeded((0..count).map(|at| Member { node: node(at), priority: Priority(count - at) }))
    };
    let head = Head {
        version: 0,
        cluster_uuid: None,
        cluster_id: "test".into(),
        layout: "layout".into(),
        replication_factor,
        leader_zones: Vec::new(),
        exporting: None,
        growth: None,
        hand_ranked: Some([].into()),
    };
    ClusterMap {
        head,
        brokers: (0..brokers).map(entry).collect(),
        groups: (0..=partitions).map(group).collect(),
    }
}

/// The model, and the task that ticks it.
pub(crate) struct FakeCluster {
    world: Arc<Mutex<World>>,
    topology: watch::Receiver<SharedTopology>,
    _ticker: JoinSet<()>,
}

impl FakeCluster {
    pub(crate) fn start(seed: ClusterMap) -> Self {
        let world = Arc::new(Mutex::new(World::new(seed)));
        let (publish, topology) = watch::channel(Arc::new(world.lock().topology()));
        let (ticked, mut ticker) = (Arc::clone(&world), JoinSet::new());
        ticker.spawn(async move {
            loop {
                sleep(TICK).await;
                let mut world = ticked.lock();
                let next = Arc::new(world.topology());
                publish.send_if_modified(|shown| std::mem::replace(shown, Arc::clone(&next)) != next);
                world.tick();
            }
        });
        Self { world, topology, _ticker: ticker }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    /// Another cluster takes over the brokers' addresses.
    pub(crate) fn replace(&self, seed: ClusterMap) {
        *self.world() = World::new(seed);
    }

    pub(crate) fn gateway(&self) -> Gateway {
        let (world, topology) = (Arc::clone(&self.world), self.topology.clone());
        let link = Arc::new(Link { world, topology, is_frozen: AtomicBool::new(false) });
        let (stopping, mut background) = (CancellationToken::new(), JoinSet::new());
        let controller = Controller::start(
            link.clone(),
            Default::default(),
            None,
            &TaskTracker::new(),
            &stopping,
            &mut background,
        );
        Gateway { controller, stopping, link, _background: background }
    }

    /// Waits for a condition, for at most two minutes of the paused clock.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&World) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !holds(&self.world()) {
            assert!(Instant::now() < deadline, "never: {what}\n{:?}", self.world().groups);
            sleep(TICK).await;
        }
    }
}

pub(crate) struct Gateway {
    pub(crate) controller: Controller,
    pub(crate) stopping: CancellationToken,
    link: Arc<Link>,
    _background: JoinSet<()>,
}

impl Gateway {
    pub(crate) fn cluster(&self) -> Arc<dyn crate::cluster::Cluster> {
        self.link.clone()
    }

    /// A frozen gateway's calls are held back, and arrive when it thaws.
    pub(crate) fn set_frozen(&self, is_frozen: bool) {
        self.link.is_frozen.store(is_frozen, Ordering::Relaxed);
    }
}

struct Link {
    world: Arc<Mutex<World>>,
    topology: watch::Receiver<SharedTopology>,
    is_frozen: AtomicBool,
}

impl Link {
    async fn call<T>(&self, call: impl FnOnce(&mut World) -> T) -> T {
        sleep(LATENCY).await;
        while self.is_frozen.load(Ordering::Relaxed) {
            sleep(TICK).await;
        }
        call(&mut self.world.lock())
    }
}

#[tonic::async_trait]
impl Brokers for Link {
    fn topology(&self) -> &watch::Receiver<SharedTopology> {
        &self.topology
    }

    async fn publish_drained(&self, drained: BTreeSet<NodeId>) {
        self.world.lock().drained = drained;
    }

    fn status_age(&self, _: NodeId) -> Duration {
        Duration::ZERO
    }

    async fn watch_status(
        &self,
        _: NodeId,
        _: WatchStatusRequest,
    ) -> Result<Streaming<BrokerStatus>, Status> {
        // A stream that ends at once: the topology has everything that a status would add.
        let decoder = tonic_prost::ProstDecoder::new(tonic::codec::BufferSettings::default());
        Ok(Streaming::new_empty(decoder, tonic::body::Body::empty()))
    }

    async fn step_down(&self, node: NodeId, request: StepDownRequest) -> Result<StepDownResponse, Status> {
        Ok(self.call(|world| world.step_down(node, &request)).await)
    }

    async fn set_drained(&self, _: NodeId, _: bool) -> Result<(), Status> {
        Ok(())
    }

    async fn publish_map(&self, map: Arc<ClusterMap>) {
        self.world.lock().publish(map);
    }

    async fn get_map(&self, node: NodeId, request: GetMapRequest) -> Result<EncodedMap, Status> {
        Ok(self.call(|world| world.map_of(node, request.or_seed)).await)
    }

    async fn put_map(&self, node: NodeId, map: EncodedMap) -> Result<PutMapResponse, Status> {
        let map = ClusterMap::decode(&map).unwrap().unwrap();
        Ok(PutMapResponse { version: self.call(|world| world.put_map(node, map)).await })
    }

    async fn change_members(
        &self,
        node: NodeId,
        request: ChangeMembersRequest,
    ) -> Result<ChangeMembersResponse, Status> {
        Ok(self.call(|world| world.change_members_twice(node, request)).await)
    }
}

#[tonic::async_trait]
impl SystemGroup for Link {
    fn changes(&self, _: Bytes) -> BoxStream<'static, ()> {
        Box::pin(futures::stream::pending())
    }

    async fn get(&self, key: Bytes, _: Instant) -> Result<Option<Record>, Unavailable> {
        Ok(self.call(|world| world.records.get(&key).cloned()).await)
    }

    async fn list(&self, request: BrokerListRequest, _: Instant) -> Result<Page, Unavailable> {
        let is_listed =
            |record: &&Record| record.key.starts_with(&request.prefix) && record.key > request.after_key;
        let records = self.call(|world| world.records.values().filter(is_listed).cloned().collect()).await;
        Ok(Page { records, ..Page::default() })
    }

    async fn write(&self, operations: Vec<BatchOperation>, _: Instant) -> Result<Written, Unavailable> {
        Ok(self
            .call(|world| {
                world.writes += 1;
                apply(&mut world.records, operations)
            })
            .await)
    }
}

fn apply(records: &mut BTreeMap<Bytes, Record>, operations: Vec<BatchOperation>) -> Written {
    let mut next = records.clone();
    let mut versions = Vec::new();
    for (operation, change) in operations.into_iter().enumerate() {
        let (key, value, precondition) = match change.operation.unwrap() {
            Operation::Put(put) => (put.key, Some(put.value), put.precondition),
            Operation::Delete(delete) => (delete.key, None, delete.precondition),
            other => panic!("{other:?} is not modelled"),
        };
        let current_version = next.remove(&key).map_or(0, |record| record.version);
        let expected = match precondition.and_then(|precondition| precondition.condition) {
            None => current_version,
            Some(Condition::VersionEquals(version)) => version,
            Some(Condition::MustNotExist(_)) => 0,
            Some(other) => panic!("{other:?} is not modelled"),
        };
        if expected != current_version {
            return Written::Conflict { operation, current_version };
        }
        let version = value.as_ref().map_or(0, |_| current_version + 1);
        next.extend(value.map(|value| (key.clone(), Record { key, value, version, ..Record::default() })));
        versions.push(version);
    }
    *records = next;
    Written::Applied(versions)
}
