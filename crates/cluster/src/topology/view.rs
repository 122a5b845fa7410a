//! The cluster as the gateway sees it: one value, which takes in [`TopologyDelta`] and is published as a whole.

use std::sync::Arc;

use evenkeel_protocol::v1::{Disagreement, Health, Role};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, Epoch, NodeId, PartitionId, SYSTEM_GROUP};

use crate::Quorum;

/// One replica as the gateway sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaView {
    /// The partition that it belongs to.
    pub partition: PartitionId,
    /// `Leader` only for the partition's one leader; `Inactive` if the broker is unreachable.
    pub role: Role,
    /// `Dead` if the broker is unreachable.
    pub health: Health,
    /// The highest should lead.
    pub priority: u32,
    /// Term of the leadership that the replica knows about.
    pub term: u64,
    /// How many log entries it lags by, as the leader sees it.
    pub lag_entries: Option<u64>,
    /// How many bytes it lags by, as the leader sees it.
    pub lag_bytes: Option<u64>,
    /// How far its log has got.
    pub indices: Indices,
}

/// How far a replica's log has got, as its broker last reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Indices {
    /// Index of the last entry.
    pub last_log: u64,
    /// Index of the last entry known to be committed.
    pub commit: u64,
    /// Index of the last entry that was applied.
    pub applied: u64,
}

/// What a broker reports about the machine on which it runs. Empty until the broker has been heard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Free space on the disk with its data folder.
    pub disk_free_bytes: Option<u64>,
    /// Size of that disk.
    pub disk_size_bytes: Option<u64>,
    /// It has no room on that disk, and takes no writes.
    pub disk_full: bool,
    /// That disk does not answer, so it can neither vote nor save writes.
    pub disk_hangs: bool,
    /// That disk has damaged something in its state database. If the broker has ended because of that, this
    /// is remembered until it runs again.
    pub state_damaged: bool,
    /// When its certificate expires, in seconds since 1970; `None` without TLS.
    pub certificate_expires_at: Option<u64>,
}

/// Whether a broker belongs to the cluster and holds what the others hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Integrity {
    /// The highest cluster version that it agrees to; `None` until it has been heard.
    pub version_max: Option<ClusterVersion>,
    /// Why the process at its address is ignored.
    pub refused: Option<String>,
    /// Groups in which its replica differs from the majority.
    pub quarantined: Vec<u32>,
    /// Groups in which its replica differs from another, while no majority decides.
    pub disputed: Vec<u32>,
}

/// One broker as the gateway sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct BrokerView {
    /// Its node id.
    pub node: NodeId,
    /// The host that clients are shown.
    pub host: String,
    /// The port that clients are shown.
    pub port: u32,
    /// Version of its program. Empty while unknown.
    pub version: String,
    /// Created at its first start, and kept in its data folder. Empty while unknown.
    pub uuid: String,
    /// It is connected, and has been heard lately.
    pub reachable: bool,
    /// It is stopping: it hands over its leaderships and must be given none.
    pub stopping: bool,
    /// An operator wants it to lead nothing.
    pub drained: bool,
    /// Whether it has been told so, according to itself.
    pub reports_drained: bool,
    /// Bytes of entries that its leaders have replicated since it started.
    pub replicated_bytes_total: u64,
    /// About its machine.
    pub facts: HostFacts,
    /// About its data.
    pub integrity: Integrity,
    /// In order of partition.
    pub replicas: Vec<ReplicaView>,
}

impl BrokerView {
    /// Whether it is reachable and not stopping.
    pub fn is_healthy(&self) -> bool {
        self.reachable && !self.stopping
    }

    /// Whether it leaves leadership to others whenever another broker can take it.
    pub fn is_deprioritized(&self) -> bool {
        self.drained || self.facts.state_damaged
    }

    fn replica(&self, partition: PartitionId) -> Option<&ReplicaView> {
        let at = self.replicas.binary_search_by_key(&partition, |replica| replica.partition).ok()?;
        self.replicas.get(at)
    }

    /// Everything but the replicas, for comparison.
    fn head(&self) -> impl PartialEq {
        let Self { node, host, port, version, uuid, reachable, stopping, drained, reports_drained, .. } =
            self;
        let names = (*node, host, *port, version, uuid);
        let state = (*reachable, *stopping, *drained, *reports_drained);
        (names, state, self.replicated_bytes_total, self.facts, &self.integrity)
    }
}

impl BrokerView {
    /// For tests: a broker that can be reached and has no replicas.
    pub fn reachable(node: u64) -> Self {
        Self {
            node: NodeId(node),
            host: "b".into(),
            port: 1,
            version: String::new(),
            uuid: String::new(),
            reachable: true,
            stopping: false,
            drained: false,
            reports_drained: false,
            replicated_bytes_total: 0,
            facts: HostFacts::default(),
            integrity: Integrity::default(),
            replicas: Vec::new(),
        }
    }
}

/// One partition as the gateway sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionView {
    /// Its id.
    pub id: PartitionId,
    /// Who leads it, if anybody does.
    pub leader: Option<NodeId>,
    /// The highest leadership ever seen. That is the current one if there is a leader.
    pub epoch: Option<Epoch>,
    /// The replica with the single highest priority among those whose broker is neither drained nor damaged.
    pub preferred_leader: Option<NodeId>,
    /// Brokers that hold a replica.
    pub replicas: Vec<NodeId>,
    /// How many records its leader has applied; without a leader, the most that any replica has reported.
    pub records: u64,
    /// Whether there is a leader that had applied everything acknowledged by earlier ones when it counted.
    pub leader_caught_up: bool,
}

/// Who led when a request was sent. A change of this is news for the request.
pub type SeenLeader = (Option<NodeId>, Option<Epoch>);

impl PartitionView {
    /// The broker that should lead: the preferred leader if there is one and `by_priority` is set, otherwise
    /// the current leader.
    pub fn desired_leader(&self, by_priority: bool) -> Option<NodeId> {
        self.preferred_leader.filter(|_| by_priority).or(self.leader)
    }

    /// Whether the partition is led by its [desired leader](Self::desired_leader).
    pub fn is_balanced(&self, by_priority: bool) -> bool {
        self.leader.is_some() && self.leader == self.desired_leader(by_priority)
    }

    /// Who leads it, if that leadership is later than this epoch.
    pub fn leader_after(&self, before: Epoch) -> Option<NodeId> {
        self.leader.filter(|_| self.epoch > Some(before))
    }

    /// The present leadership.
    #[must_use]
    pub fn seen(&self) -> SeenLeader {
        (self.leader, self.epoch)
    }

    /// Whether a broker other than `node` has come to lead since `seen`.
    #[must_use]
    pub fn is_led_by_other(&self, node: NodeId, seen: SeenLeader) -> bool {
        self.leader.is_some_and(|leader| leader != node) && self.seen() != seen
    }
}

/// The cluster as the gateway sees it. Immutable, and published as a whole.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Topology {
    /// `None` until the cluster has one and a broker has reported it.
    pub cluster_uuid: Option<ClusterUuid>,
    /// Decides which formats and features may be used.
    pub cluster_version: ClusterVersion,
    /// Settings in which reachable brokers differ although they must not.
    pub disagreements: Vec<Disagreement>,
    /// How many brokers the cluster should have.
    pub cluster_size: u32,
    /// How many partitions there are; 0 until a broker has been heard.
    pub partitions_count: u32,
    /// How many replicas each partition has.
    pub replication_factor: u32,
    /// Whether any reachable broker elects by priority.
    pub priority_election: bool,
    /// This gateway's `rebalance.policy` does not ask for primaries, so any leader is right.
    pub any_leader: bool,
    /// In order of node id.
    pub brokers: Vec<BrokerView>,
    /// In order of id, all of 1..=`partitions_count`.
    pub partitions: Vec<PartitionView>,
    /// The system group. Requests are routed to it like to a partition, but it is not shown as one.
    pub system: Option<PartitionView>,
}

/// A published [`Topology`].
pub type SharedTopology = Arc<Topology>;

impl Topology {
    /// The partition, if the cluster has it, or the system group.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<&PartitionView> {
        if id == SYSTEM_GROUP {
            return self.system.as_ref();
        }
        self.partitions.get((id.0 as usize).checked_sub(1)?)
    }

    /// The broker, if it is a contact point.
    #[must_use]
    pub fn broker(&self, node: NodeId) -> Option<&BrokerView> {
        self.brokers.binary_search_by_key(&node, |broker| broker.node).ok().map(|i| &self.brokers[i])
    }

    /// Whether the system group has a leader.
    #[must_use]
    pub fn has_system_leader(&self) -> bool {
        self.system.as_ref().is_some_and(|group| group.leader.is_some())
    }

    /// Whether any broker can be reached.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.brokers.iter().any(|broker| broker.reachable)
    }
}

/// What has changed in a view. [`Topology::apply`] takes it in.
#[derive(Debug)]
pub struct TopologyDelta {
    pub(super) cluster: Cluster,
    /// Those that have changed.
    pub groups: Vec<Group>,
}

/// Everything in a view but its groups.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) uuid: Option<ClusterUuid>,
    pub(super) version: ClusterVersion,
    pub(super) disagreements: Vec<Disagreement>,
    pub(super) size: u32,
    pub(super) partitions_count: u32,
    pub(super) replication_factor: u32,
    pub(super) priority_election: bool,
    /// Without replicas.
    pub(super) brokers: Vec<BrokerView>,
}

/// A partition, or the system group, with its replicas and the brokers that hold them.
#[derive(Debug, PartialEq)]
pub struct Group {
    pub view: PartitionView,
    pub replicas: Vec<(NodeId, ReplicaView)>,
}

impl TopologyDelta {
    /// The cluster's UUID, once a broker has reported one.
    pub fn cluster_uuid(&self) -> Option<ClusterUuid> {
        self.cluster.uuid
    }

    /// All brokers, without their replicas.
    pub fn brokers(&self) -> &[BrokerView] {
        &self.cluster.brokers
    }

    pub fn priority_election(&self) -> bool {
        self.cluster.priority_election
    }
}

impl Group {
    /// How many more replicas it can lose and still have a majority; below 0 it has none now.
    pub fn quorum_margin(&self) -> i64 {
        // Replicas of unreachable brokers are shown as inactive.
        let is_up =
            |node| self.replicas.iter().any(|(n, replica)| *n == node && replica.role != Role::Inactive);
        Quorum::of(self.view.replicas.iter().copied()).margin(is_up)
    }

    /// Whether there may be a leader that this gateway does not reach: a replica follows one, or there may be
    /// a majority among the replicas that are out of reach.
    pub fn may_have_unseen_leader(&self) -> bool {
        let follows =
            |replica: &ReplicaView| replica.role == Role::Follower && replica.health == Health::Healthy;
        self.view.leader.is_none()
            && (self.quorum_margin() < 0 || self.replicas.iter().any(|(_, replica)| follows(replica)))
    }
}

impl Cluster {
    /// Whether this may make groups look different, although nothing was heard about them.
    pub(super) fn concerns_groups(&self, view: &Topology) -> bool {
        let state = |broker: &BrokerView| (broker.node, broker.reachable, broker.is_deprioritized());
        self.partitions_count != view.partitions_count
            || !self.brokers.iter().map(state).eq(view.brokers.iter().map(state))
    }

    pub(super) fn is_shown(&self, view: &Topology) -> bool {
        let rules = (self.size, self.partitions_count, self.replication_factor, self.priority_election);
        let shown =
            (view.cluster_size, view.partitions_count, view.replication_factor, view.priority_election);
        rules == shown
            && (self.uuid, self.version) == (view.cluster_uuid, view.cluster_version)
            && self.disagreements == view.disagreements
            && self.brokers.len() == view.brokers.len()
            && self.brokers.iter().zip(&view.brokers).all(|(now, shown)| now.head() == shown.head())
    }
}

impl Topology {
    /// Takes in what has changed.
    pub fn apply(&mut self, news: TopologyDelta) {
        let Cluster {
            uuid,
            version,
            disagreements,
            size,
            partitions_count,
            replication_factor,
            priority_election,
            brokers,
        } = news.cluster;
        (self.cluster_uuid, self.cluster_version, self.disagreements) = (uuid, version, disagreements);
        let mut before = std::mem::take(&mut self.brokers);
        self.brokers = brokers;
        if self.partitions_count == partitions_count {
            for (now, before) in self.brokers.iter_mut().zip(&mut before) {
                now.replicas = std::mem::take(&mut before.replicas);
            }
        } else {
            self.partitions.clear();
        }
        self.cluster_size = size;
        self.partitions_count = partitions_count;
        self.replication_factor = replication_factor;
        self.priority_election = priority_election;
        for group in news.groups {
            self.put(group);
        }
    }

    fn put(&mut self, Group { view, replicas }: Group) {
        if view.id == SYSTEM_GROUP {
            self.system = Some(view).filter(|view| !view.replicas.is_empty());
            return;
        }
        for broker in &mut self.brokers {
            let now =
                replicas.iter().find(|(node, _)| *node == broker.node).map(|(_, replica)| replica.clone());
            match (broker.replicas.binary_search_by_key(&view.id, |replica| replica.partition), now) {
                (Ok(at), Some(now)) => broker.replicas[at] = now,
                (Ok(at), None) => drop(broker.replicas.remove(at)),
                (Err(at), Some(now)) => broker.replicas.insert(at, now),
                (Err(_), None) => {}
            }
        }
        match self.partitions.binary_search_by_key(&view.id, |partition| partition.id) {
            Ok(at) => self.partitions[at] = view,
            Err(at) => self.partitions.insert(at, view),
        }
    }

    /// A group as it is shown.
    pub fn group(&self, id: PartitionId) -> Option<Group> {
        let view = self.partition(id)?.clone();
        let replica = |broker: &BrokerView| Some((broker.node, broker.replica(id)?.clone()));
        Some(Group { view, replicas: self.brokers.iter().filter_map(replica).collect() })
    }

    pub(super) fn shows(&self, group: &Group) -> bool {
        if group.view.id == SYSTEM_GROUP {
            return self.system.as_ref() == Some(&group.view).filter(|view| !view.replicas.is_empty());
        }
        let shown =
            self.brokers.iter().filter_map(|broker| Some((broker.node, broker.replica(group.view.id)?)));
        self.partition(group.view.id) == Some(&group.view)
            && shown.eq(group.replicas.iter().map(|(node, replica)| (*node, replica)))
    }
}
