//! What all requests for records share: the topology, the links to brokers, the budgets, and waiting for
//! leaders.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_cluster::topology::{SeenLeader, SharedTopology};
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, SYSTEM_GROUP};
use metrics::Gauge;
use parking_lot::RwLock;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::cluster_identity::wait_for_uuid;
use super::exemptions;
use super::replay::{Replay, RetryReason};
use super::request_ids::Lanes;
use crate::admission::budget::{Budget, Permit};
use crate::admission::large_changes::LargeChanges;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, StreamedWritesPool};
use crate::admission::usage::Usage;
use crate::isolation::Isolation;
use crate::limit::{self, Full};
use crate::links::broker_links::BrokerLinks;
use crate::memory::Memory;
use crate::metric_definitions;
use crate::options::{Options, bound};
use crate::outcomes::Outcomes;
use crate::refusals::Refusal;
use crate::restore_gate::RestoreGate;
use crate::traffic::Meter;

/// If a response takes longer than this, the gateway also watches for a change of leader, which a dead broker
/// never reports.
pub(super) const RESPONSE_USUAL_MAX: Duration = Duration::from_millis(50);
/// For this long after another broker has taken over, the old leader's response may still arrive.
pub(super) const RESPONSE_GRACE: Duration = Duration::from_millis(20);
/// The longest wait for the owners to change before a retry. Lifting a seal does not change them, so it wakes
/// nobody.
const OWNERS_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Knows each partition's leader and how to reach it. Shared by every request.
pub(crate) struct Router {
    /// The sizes of all budgets, including those that others manage.
    pub(crate) memory: Memory,
    pub(crate) usage: Usage,
    /// That of the data plane, for tasks that an HTTP request may start and gRPC calls then depend on.
    pub(super) runtime: tokio::runtime::Handle,
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(super) leader_changes: watch::Receiver<()>,
    pub(crate) links: BrokerLinks,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) traffic: Arc<Meter>,
    pub(crate) isolation: Isolation,
    pub(crate) restore_gate: RestoreGate,
    pub(super) lanes: Lanes,
    /// Commands of calls in flight, parked or not, and of abandoned calls that are still queued for a broker.
    pub(super) call_bytes: Budget,
    /// The same for streams.
    pub(super) stream_bytes: Budget,
    /// Commands of calls that wait for a leader.
    pub(super) parked: Budget,
    /// As much again for those of streams.
    pub(super) parked_of_streams: Budget,
    pub(super) parked_count: Gauge,
    /// Calls in flight.
    pub(super) in_flight: Budget,
    pub(super) streamed: Arc<StreamedWritesPool>,
    /// Calls that wait for a leader. Smaller than `in_flight`, so that leaderless partitions cannot starve
    /// others.
    waiting: Budget,
    pub(super) large_changes: LargeChanges,
    pub(super) watch_messages: Budget,
    /// Watches at the leaders: one for each feed, and spare ones for watchers that catch up.
    pub(super) watch_feeds: Budget,
    /// The bytes of feeds' updates that some watcher has yet to read.
    pub(super) shared_changes: Budget,
    pub(crate) park_timeout: Duration,
    /// The newest rules of co-location that this gateway has seen, and their cluster. Partitions correct them.
    routing: RwLock<Option<(Option<ClusterUuid>, Arc<Routing>)>>,
}

/// What a gateway knows about the rules of co-location.
pub(super) enum KnownRules {
    /// No group that knows them has responded yet.
    Unknown,
    NoneDeclared,
    Declared(Arc<Routing>),
}

impl KnownRules {
    /// The rules to route by.
    pub(super) fn declared(&self) -> &[Colocation] {
        if let Self::Declared(routing) = self { &routing.rules } else { &[] }
    }
}

impl Router {
    pub(crate) fn new(
        options: &Options,
        memory: Memory,
        topology: watch::Receiver<SharedTopology>,
        links: BrokerLinks,
    ) -> Self {
        // Created at the start, so that a rate over them begins at 0.
        RetryReason::ALL.iter().for_each(|reason| metric_definitions::replays(reason.label()).increment(0));
        let in_flight_max = bound(options.routing.in_flight_max);
        // Whatever is parked is also in flight.
        let parked_bytes_max = bound(options.routing.parked_bytes_max).min(memory.calls);
        let usage = Usage::default();
        let shared_bytes = memory.changes / 4;
        Self {
            memory,
            isolation: Isolation::new(topology.clone()),
            restore_gate: RestoreGate::new(topology.clone()),
            outcomes: Arc::new(Outcomes::new(topology.clone())),
            traffic: Arc::new(Meter::new(Instant::now().into_std())),
            leader_changes: super::leader_changes::signal(topology.clone()),
            topology,
            links,
            lanes: Lanes::default(),
            call_bytes: usage.budget(limit::CALL_BYTES, memory.calls),
            stream_bytes: usage.budget(limit::STREAM_BYTES, memory.streams),
            parked: usage.budget(limit::PARKED_BYTES, parked_bytes_max),
            parked_of_streams: usage.budget(limit::PARKED_STREAM_BYTES, parked_bytes_max),
            parked_count: metric_definitions::parked(),
            in_flight: usage.budget(limit::CALLS, in_flight_max),
            streamed: StreamedWritesPool::new(in_flight_max),
            waiting: usage.budget(limit::WAITING_CALLS, in_flight_max - in_flight_max / ALWAYS_FREE_SHARE),
            large_changes: LargeChanges::new(memory.changes - shared_bytes),
            watch_messages: Budget::new(limit::RESPONSE_BYTES, memory.watch_messages),
            watch_feeds: usage.budget(limit::WATCH_FEEDS, memory.watch_feeds),
            shared_changes: Budget::new(limit::RESPONSE_BYTES, shared_bytes),
            usage,
            runtime: tokio::runtime::Handle::current(),
            park_timeout: options.routing.park_timeout,
            routing: RwLock::default(),
        }
    }

    /// A permit for one more call in flight.
    pub(crate) fn admit(&self) -> Result<Permit, Refusal> {
        Ok(self.in_flight.acquire(1)?)
    }

    /// `None` until the cluster has one and a broker has reported it.
    pub(crate) fn cluster_uuid(&self) -> Option<ClusterUuid> {
        self.topology.borrow().cluster_uuid
    }

    /// Waits for the first broker, and then briefly for the UUID of a new cluster.
    pub(crate) async fn require_uuid(&self, deadline: Instant) -> Result<(), Refusal> {
        self.partitions_count(deadline).await?;
        wait_for_uuid(&self.topology, deadline).await.map(drop)
    }

    /// Which partition serves which keys, as far as this gateway knows.
    pub(crate) fn owners(&self) -> Owners {
        self.topology.borrow().owners()
    }

    /// Returns once the owners differ from `seen`, after a short pause, or at `deadline`.
    pub(crate) async fn wait_for_owners(&self, seen: &Owners, deadline: Instant) {
        let pause = OWNERS_PAUSE_MAX.mul_f64(rand::random_range(0.5..1.0));
        self.wait_for(|view| view.owners() != *seen, pause, deadline).await;
    }

    /// For a request that was routed by `seen`, and refused as [`Refusal::Misrouted`]: waits until it is worth routing
    /// again. Fails at `deadline`, or if too many calls wait.
    pub(crate) async fn after_misrouted(&self, seen: &Owners, deadline: Instant) -> Result<(), Refusal> {
        if self.owners() == *seen {
            let _waiting = self.waiting.try_acquire(1).ok_or(Refusal::Misrouted)?;
            // Boxed because it is large and rarely needed.
            Box::pin(self.wait_for_owners(seen, deadline)).await;
        }
        if Instant::now() < deadline { Ok(()) } else { Err(Refusal::Misrouted) }
    }

    /// Like [`Self::after_misrouted`], for a read that `partition` has refused. Returns at once if the key's route
    /// has changed.
    pub(super) async fn after_misrouted_key(
        &self,
        key: &[u8],
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let owners = self.owners();
        if owners.of_key(self.rules().declared(), key) != partition && Instant::now() < deadline {
            return Ok(());
        }
        self.after_misrouted(&owners, deadline)
            .await
            .map_err(|_| Refusal::Unavailable { partition, last: RetryReason::Misrouted.label() })
    }

    /// The key's partition by the known rules. A broker must have reported the number of partitions.
    pub(crate) fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.partitioner(self.owners())(key)
    }

    pub(super) fn rules(&self) -> KnownRules {
        let cluster = self.cluster_uuid();
        match self.routing.read().as_ref().filter(|(of, _)| *of == cluster) {
            Some((_, routing)) if routing.version > 0 => KnownRules::Declared(Arc::clone(routing)),
            // No rule can be declared before the cluster has its UUID.
            None if cluster.is_some() => KnownRules::Unknown,
            _ => KnownRules::NoneDeclared,
        }
    }

    /// Adopts rules unless newer ones are known.
    pub(crate) fn learn(&self, routing: Routing) {
        let (cluster, routing) = (self.cluster_uuid(), exemptions::revoke(routing));
        let mut known = self.routing.write();
        if known.as_ref().is_none_or(|(of, known)| *of != cluster || known.version < routing.version) {
            *known = Some((cluster, Arc::new(routing)));
        }
    }

    /// Maps keys to partitions by the known rules. That is a guess, which the partition corrects.
    pub(crate) fn partitioner(&self, owners: Owners) -> impl Fn(&[u8]) -> PartitionId + use<> {
        let rules = self.rules();
        move |key| owners.of_key(rules.declared(), key)
    }

    /// The partition of all keys with this prefix, if a known rule gives them the same. Rules are permanent.
    pub(super) fn partition_of_prefix(&self, prefix: &[u8]) -> Option<PartitionId> {
        self.owner_of_prefix(&self.owners(), prefix)
    }

    /// Like [`Self::partition_of_prefix`], with the given owners.
    pub(super) fn owner_of_prefix(&self, owners: &Owners, prefix: &[u8]) -> Option<PartitionId> {
        let KnownRules::Declared(routing) = self.rules() else { return None };
        let is_within_group = routing.rules.iter().any(|rule| {
            let rest = prefix.strip_prefix(rule.prefix.as_bytes());
            rest.is_some_and(|rest| rest.split(|byte| *byte == b'/').count() > rule.segments as usize)
        });
        (is_within_group && owners.count() > 0).then(|| owners.of_key(&routing.rules, prefix))
    }

    /// The number of partitions in the cluster. Waits for the first broker if necessary.
    pub(crate) async fn partitions_count(&self, deadline: Instant) -> Result<u32, Refusal> {
        let known = self.topology.borrow().partitions_count;
        if known != 0 {
            return Ok(known);
        }
        let mut topology = self.topology.clone();
        match timeout_at(deadline, topology.wait_for(|view| view.partitions_count != 0)).await {
            Ok(Ok(view)) => Ok(view.partitions_count),
            Ok(Err(_)) | Err(_) => Err(Refusal::NoTopology),
        }
    }

    /// The same wait for a caller that already has a request, which it gets back. Meanwhile the request is kept
    /// encoded, as it would be sent: decoded it takes many times as much, and holds the message in which it
    /// came. It counts as parked.
    pub(crate) async fn wait_for_partitions<M: Message + Default>(
        &self,
        request: M,
        deadline: Instant,
    ) -> Result<M, Refusal> {
        if self.topology.borrow().partitions_count != 0 {
            return Ok(request);
        }
        let kept = Bytes::from(request.encode_to_vec());
        drop(request);
        let _permit = self.parked.try_acquire(kept.len()).ok_or(Refusal::NoTopology)?;
        self.partitions_count(deadline).await?;
        // What was encoded here can be decoded again.
        M::decode(kept).map_err(|_| Refusal::NoTopology)
    }

    /// A permit to wait for the partition's leader; `None` if the partition needs none.
    pub(crate) fn admit_waiter(&self, partition: PartitionId) -> Result<Option<Permit>, Full> {
        is_bounded(partition).then(|| self.waiting.acquire(1)).transpose()
    }

    /// Whom to ask now, and who leads according to the published view.
    pub(crate) fn target(&self, replay: &Replay, partition: PartitionId) -> (Option<NodeId>, SeenLeader) {
        let topology = self.topology.borrow();
        match topology.partition(partition) {
            Some(view) => {
                // A broker may be named whose address, as configured here, leads to another cluster.
                let is_there = |node: &NodeId| topology.broker(*node).is_some_and(|broker| broker.reachable);
                (replay.target(view).filter(is_there), view.seen())
            }
            None => (None, (None, None)),
        }
    }

    /// Returns once it is futile to wait for a response from `node`, which was asked while `seen` was the
    /// leader: another broker has taken over and a moment more has passed, or it is `deadline`.
    pub(crate) async fn until_futile(
        &self,
        partition: PartitionId,
        (node, seen): (NodeId, SeenLeader),
        deadline: Instant,
    ) {
        sleep_until((Instant::now() + RESPONSE_USUAL_MAX).min(deadline)).await;
        // Boxed because it is large and rarely needed.
        Box::pin(async {
            let mut topology = self.topology.clone();
            let replaced = async {
                leader_replaced(&mut topology, partition, node, seen).await;
                // A broker that was only about to lead has lost, and gets no such grace.
                if seen.0 == Some(node) {
                    sleep(RESPONSE_GRACE).await;
                }
            };
            tokio::select! {
                () = replaced => {}
                () = sleep_until(deadline) => {}
            }
        })
        .await;
    }

    /// Returns once the partition's leader differs from `seen`, once it has split, or after `pause`.
    pub(crate) async fn wait_for_leader_change(
        &self,
        partition: PartitionId,
        seen: SeenLeader,
        pause: Duration,
        deadline: Instant,
    ) {
        let doublings = self.owners().doublings(partition);
        let is_changed = |view: &SharedTopology| {
            view.owners().doublings(partition) != doublings
                || view.partition(partition).is_some_and(|p| p.leader.is_some() && p.seen() != seen)
        };
        self.wait_for(is_changed, pause, deadline).await;
    }

    /// Returns once the view `is_changed`, or after `pause`.
    async fn wait_for(
        &self,
        is_changed: impl FnMut(&SharedTopology) -> bool,
        pause: Duration,
        deadline: Instant,
    ) {
        let mut topology = self.topology.clone();
        let changed = topology.wait_for(is_changed);
        let until = (Instant::now() + pause).min(deadline);
        // A closed topology means that the gateway stops; the pause still bounds the rate of attempts.
        let stopped = timeout_at(until, changed).await.is_ok_and(|changed| changed.is_err());
        if stopped {
            sleep_until(until).await;
        }
    }
}

/// Returns once a broker other than `node` has become leader since `seen`.
pub(super) async fn leader_replaced(
    topology: &mut watch::Receiver<SharedTopology>,
    partition: PartitionId,
    node: NodeId,
    seen: SeenLeader,
) {
    let is_replaced =
        |view: &SharedTopology| view.partition(partition).is_some_and(|p| p.is_led_by_other(node, seen));
    if topology.wait_for(is_replaced).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Whether budgets apply to this partition. The system group stores little, and is never refused.
pub(super) fn is_bounded(partition: PartitionId) -> bool {
    partition != SYSTEM_GROUP
}

/// The refusal with which a request goes back to its client at once, if it does: asking an overloaded broker again from
/// here would keep it overloaded.
pub(crate) fn sheds(reason: RetryReason, partition: PartitionId) -> Option<Refusal> {
    let RetryReason::Overloaded(pause) = reason else { return None };
    is_bounded(partition).then_some(Refusal::BrokerOverloaded { partition, pause })
}

#[cfg(test)]
impl Router {
    /// For tests: a router with unreachable brokers and the given topology.
    pub(crate) fn unreachable(
        contacts: &[evenkeel_cluster::topology::Contact],
        topology: watch::Receiver<SharedTopology>,
    ) -> Arc<Self> {
        let (events, _) = tokio::sync::mpsc::channel(1);
        let links = BrokerLinks::start(contacts, &evenkeel_protocol::Dialer::network(), &events).unwrap();
        Arc::new(Self::new(&Options::default(), Memory::default(), topology, links))
    }
}
