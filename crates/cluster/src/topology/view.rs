//! The cluster as a gateway sees it: one value, published as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::rebalance::Policy;
use evenkeel_protocol::internal::v1::{
    GroupMembers, JoinRequest, SplitProgress, SplitState, TornBatch, Vitals,
};
use evenkeel_protocol::v1::{Disagreement, Health, Role};
use evenkeel_protocol::{ClusterUuid, ClusterVersion, Epoch, NodeId, PartitionId, SYSTEM_GROUP};

use crate::load::Load;
use crate::map::ClusterMap;
use crate::quorum::Quorum;
use crate::{Balance, BalanceRules, Lead, Owners};

/// One replica as the gateway sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaView {
    /// The partition that it belongs to.
    pub partition: PartitionId,
    /// `Leader` only for the partition's one leader; `Inactive` for a learner, and if the broker is unreachable.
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
    /// Its broker runs, but its leader has no connection to it.
    pub cut_off: bool,
    /// How far its log has got.
    pub indices: Indices,
    /// It does not vote: a move is adding it, or has just removed it.
    pub learner: bool,
    /// It does not durably hold its leader's log yet. Also set for a learner that has reported nothing.
    pub recovering: bool,
    /// Bytes of a snapshot that have arrived so far.
    pub received_bytes: u64,
    /// The map version that placed the copy which its broker reports; 0 if it reports none.
    pub since: u64,
}

impl ReplicaView {
    /// For tests: a healthy follower of priority 1.
    pub fn following(partition: u32) -> Self {
        Self {
            partition: PartitionId(partition),
            role: Role::Follower,
            health: Health::Healthy,
            priority: 1,
            term: 1,
            lag_entries: None,
            lag_bytes: None,
            indices: Indices::default(),
            learner: false,
            cut_off: false,
            recovering: false,
            received_bytes: 0,
            since: 0,
        }
    }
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

/// What a broker reports about its machine. Empty until its first status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Free space on the disk of its data directory.
    pub disk_free_bytes: Option<u64>,
    /// Size of that disk.
    pub disk_size_bytes: Option<u64>,
    /// That disk is full, so it accepts no writes.
    pub disk_full: bool,
    /// That disk hangs, so it can neither vote nor persist writes.
    pub disk_hangs: bool,
    /// Its state database is damaged. If the broker has exited because of that, this is kept until it runs
    /// again.
    pub state_damaged: bool,
    /// When its certificate expires, in seconds since 1970; `None` without TLS.
    pub certificate_expires_at: Option<u64>,
}

/// Whether a broker belongs to the cluster and holds what the others hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Integrity {
    /// The highest cluster version that it supports; `None` until its first status.
    pub version_max: Option<ClusterVersion>,
    /// Why the process at its address is ignored.
    pub refused: Option<String>,
    /// Groups in which its replica differs from the majority.
    pub quarantined: Vec<u32>,
    /// Groups in which its replica differs from another, while no majority decides.
    pub disputed: Vec<u32>,
    /// Groups that it recovers because it has an old copy of them, and where the log of that ends.
    pub old_copies: BTreeMap<PartitionId, u64>,
    /// It has empty replicas, and has yet to learn whether their groups are new.
    pub undetermined: bool,
}

/// The way from a gateway to a broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The broker that relays the gateway's calls, if they do not get through directly.
    pub via: Option<NodeId>,
    /// Why the direct connection last failed. Empty while it works.
    pub error: String,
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
    /// Created at its first start, and kept in its data directory. Empty while unknown.
    pub uuid: String,
    /// Its `cluster.zone`, or the map's until it has reported. Empty if it has none.
    pub zone: String,
    /// The version of the map that it acts on; 0 without one.
    pub map_version: u64,
    /// Its `cluster.replace_after`; `None` if self-healing is off.
    pub replace_after: Option<Duration>,
    /// It is connected, and its last status is recent.
    pub reachable: bool,
    /// It is stopping: it transfers its leaderships and must be given none.
    pub stopping: bool,
    /// An operator wants it to lead nothing.
    pub drained: bool,
    /// Its own drained flag, which follows `drained` with a delay.
    pub reports_drained: bool,
    /// Bytes of entries that its leaders have replicated since it started.
    pub replicated_bytes_total: u64,
    /// About its machine.
    pub facts: HostFacts,
    /// What it measures about itself. Empty while it is unreachable.
    pub vitals: Vitals,
    /// How this gateway reaches it, or why not.
    pub route: Route,
    /// About its data.
    pub integrity: Integrity,
    /// In order of partition, with learners. Copies that a move has left behind are omitted.
    pub replicas: Vec<ReplicaView>,
}

impl BrokerView {
    /// Whether it is reachable and not stopping.
    pub fn is_healthy(&self) -> bool {
        self.reachable && !self.stopping
    }

    /// Whether it should lead only if no other broker can.
    pub fn is_deprioritized(&self) -> bool {
        self.drained || self.facts.state_damaged || self.vitals.storage_lags
    }

    /// For tests: a broker that can be reached and has no replicas.
    pub fn reachable(node: u64) -> Self {
        Self {
            node: NodeId(node),
            host: "b".into(),
            port: 1,
            version: String::new(),
            uuid: String::new(),
            zone: String::new(),
            map_version: 0,
            replace_after: None,
            reachable: true,
            stopping: false,
            drained: false,
            reports_drained: false,
            replicated_bytes_total: 0,
            facts: HostFacts::default(),
            integrity: Integrity::default(),
            vitals: Vitals::default(),
            route: Route::default(),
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
    /// The replica with the single highest priority among brokers that are not drained. A fault does not change it.
    /// The APIs call it the primary.
    pub preferred_leader: Option<NodeId>,
    /// The brokers whose replicas vote, of both halves during joint consensus. Highest priority first.
    pub replicas: Vec<NodeId>,
    /// Its quorum during joint consensus. Ask [`Self::quorum`].
    pub joint: Option<Quorum>,
    /// The newest membership in its leader's log. `None` without a leader.
    pub members: Option<GroupMembers>,
    /// Estimated bytes that a copy takes, by its leader; without one, the most that any replica has reported.
    pub size_bytes: u64,
    /// What its leaders have recently served. `None` if no reachable replica reports that.
    pub load: Option<Load>,
    /// How many records its leader has applied; without a leader, the most that any replica has reported.
    pub records: u64,
    /// Whether there is a leader that had applied everything acknowledged by earlier ones when it counted.
    pub leader_caught_up: bool,
    /// The split state of the replica with the highest applied index. `None` if it has never taken part in a split.
    pub split: Option<Arc<SplitState>>,
    /// What its leader reports about splitting it.
    pub split_progress: Option<Arc<SplitProgress>>,
    /// The last batch whose keys a doubling would separate, as reported by the leader.
    pub torn_batch: Option<Arc<TornBatch>>,
    /// Identifies its last recovery from a loss; 0 if it has had none since release 0.6.0.
    pub recovery_id: u64,
}

/// The leader and epoch when a request was sent. A request is retried when they change.
pub type SeenLeader = (Option<NodeId>, Option<Epoch>);

impl PartitionView {
    /// For tests: a partition about which nothing is known.
    pub fn unknown(id: u32) -> Self {
        Self {
            id: PartitionId(id),
            leader: None,
            epoch: None,
            preferred_leader: None,
            replicas: Vec::new(),
            joint: None,
            members: None,
            size_bytes: 0,
            load: None,
            records: 0,
            leader_caught_up: false,
            split: None,
            split_progress: None,
            torn_batch: None,
            recovery_id: 0,
        }
    }

    /// The voters that its elections and commits need.
    pub fn quorum(&self) -> Quorum {
        self.joint.clone().unwrap_or_else(|| Quorum::of(self.replicas.iter().copied()))
    }

    /// Who leads it, if that leadership is later than this epoch.
    pub fn leader_after(&self, before: Epoch) -> Option<NodeId> {
        self.leader.filter(|_| self.epoch > Some(before))
    }

    /// The current leader and epoch.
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
    /// The brokers' `cluster.id`.
    pub cluster_name: Option<String>,
    /// Decides which formats and features may be used.
    pub cluster_version: ClusterVersion,
    /// Settings in which reachable brokers differ although they must not.
    pub disagreements: Vec<Disagreement>,
    /// How many brokers the cluster should have.
    pub cluster_size: u32,
    /// How many partitions there are, with waiting children; 0 until the first status.
    pub partitions_count: u32,
    /// `None` unless the partitions were doubled. Ask [`Self::owners`].
    pub grown: Option<Owners>,
    /// How many replicas each partition has.
    pub replication_factor: u32,
    /// Whether any reachable broker elects by priority.
    pub priority_election: bool,
    /// This gateway's settings, as configured. They never change.
    pub rules: BalanceRules,
    /// The newest stored map that this gateway has seen.
    pub map: Option<Arc<ClusterMap>>,
    /// The members: brokers that are active or leaving. In order of node id.
    pub brokers: Vec<BrokerView>,
    /// Brokers that are waiting or have left, without replicas. In order of node id.
    pub standby: Vec<BrokerView>,
    /// Requests to join that reachable brokers have received. In order of node id.
    pub joiners: Vec<JoinRequest>,
    /// In order of id, all of 1..=`partitions_count`.
    pub partitions: Vec<PartitionView>,
    /// The system group. Requests are routed to it like to a partition, but it is not shown as one.
    pub system: Option<PartitionView>,
    /// The replicas of the system group, in order of node id.
    pub system_replicas: Vec<(NodeId, ReplicaView)>,
}

/// A published [`Topology`].
pub type SharedTopology = Arc<Topology>;

impl Topology {
    /// Which partition serves which keys. Cheap.
    #[must_use]
    pub fn owners(&self) -> Owners {
        self.grown.clone().unwrap_or_else(|| Owners::fixed(self.partitions_count))
    }

    /// Derives [`Self::owners`] from the map and the partitions, for a cluster that began with `first_count`.
    pub fn derive_owners(&mut self, first_count: u32) {
        let count = self.partitions_count;
        // An older map knows nothing of the last children.
        let map = self.map.as_ref().filter(|map| map.partitions_count() == count);
        let split = |id| self.partition(PartitionId(id))?.split.as_deref();
        let is_waiting = |child: &PartitionId| {
            split(child.0).is_none_or(SplitState::is_waiting)
                && split(child.0 - count / 2).is_none_or(|parent| parent.modulus() < count)
        };
        self.grown = (count > first_count).then(|| match map.and_then(|map| map.head.growth.as_ref()) {
            Some(growth) => {
                Owners::new(first_count, count, growth.unfinished.iter().copied().filter(is_waiting))
            }
            None => {
                Owners::new(first_count, count, (count / 2 + 1..=count).map(PartitionId).filter(is_waiting))
            }
        });
    }

    /// The partition, if the cluster has it, or the system group.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<&PartitionView> {
        if id == SYSTEM_GROUP {
            return self.system.as_ref();
        }
        self.partitions.get((id.0 as usize).checked_sub(1)?)
    }

    /// The epoch of the partition's leader, if it has one.
    #[must_use]
    pub fn leader_epoch(&self, id: PartitionId) -> Option<Epoch> {
        self.partition(id).and_then(|view| view.leader.and(view.epoch))
    }

    /// Whether there are partitions, and each has a leader.
    #[must_use]
    pub fn all_led(&self) -> bool {
        !self.partitions.is_empty() && self.partitions.iter().all(|partition| partition.leader.is_some())
    }

    /// The balance under the policy `primary`. It wants a preferred leader to lead even while that cannot.
    #[must_use]
    pub fn balance_by_priority(&self) -> Balance {
        let misplaced = self.partitions.iter().filter(|view| {
            Lead::of(view.leader, view.preferred_leader, self.priority_election, false) == Lead::NotPrimary
        });
        Balance {
            rules: BalanceRules { policy: Policy::Primary, ..self.rules },
            moves: misplaced.filter_map(|view| Some((view.id, view.preferred_leader?))).collect(),
            all_led: self.all_led(),
        }
    }

    /// The broker, if it is a member.
    #[must_use]
    pub fn broker(&self, node: NodeId) -> Option<&BrokerView> {
        self.brokers.binary_search_by_key(&node, |broker| broker.node).ok().map(|i| &self.brokers[i])
    }

    /// The broker, whether it is a member or on standby.
    #[must_use]
    pub fn any_broker(&self, node: NodeId) -> Option<&BrokerView> {
        self.broker(node).or_else(|| self.standby.iter().find(|broker| broker.node == node))
    }

    /// The brokers that give their leaders away, because their disks are much slower than the others'.
    #[must_use]
    pub fn slow_brokers(&self) -> BTreeSet<NodeId> {
        let slow = self.brokers.iter().filter(|broker| broker.reachable && broker.vitals.storage_lags);
        slow.map(|broker| broker.node).collect()
    }

    /// The reachable brokers whose replica of the system group votes.
    pub fn system_active(&self) -> impl Iterator<Item = NodeId> {
        let active = self.system_replicas.iter().filter(|(_, replica)| replica.role != Role::Inactive);
        active.map(|(node, _)| *node)
    }

    /// The quorums of the groups that are in joint consensus.
    #[must_use]
    pub fn joint_quorums(&self) -> BTreeMap<PartitionId, Quorum> {
        let groups = self.system.iter().chain(&self.partitions);
        groups.filter_map(|group| Some((group.id, group.joint.clone()?))).collect()
    }

    /// The brokers whose inactive replicas are not known to be lost. They have yet to learn whether their empty replicas
    /// are new, or are restarting one that has its data, as a survivor does to skip the lost positions.
    pub fn undetermined(&self) -> impl Iterator<Item = NodeId> {
        let is_restarting = |broker: &BrokerView| {
            let of_system = self.system_replicas.iter().filter(|(node, _)| *node == broker.node);
            broker.replicas.iter().chain(of_system.map(|(_, replica)| replica)).any(|replica| {
                let is_intact =
                    !replica.recovering && !broker.integrity.quarantined.contains(&replica.partition.0);
                replica.role == Role::Inactive
                    && is_intact
                    && !replica.learner
                    && replica.indices.last_log > 0
            })
        };
        let is_undetermined = move |broker: &&BrokerView| {
            broker.integrity.undetermined || broker.reachable && is_restarting(broker)
        };
        self.brokers.iter().filter(is_undetermined).map(|broker| broker.node)
    }

    /// For each group of which reachable brokers have an old copy, the one whose log is longest. A group is left out
    /// unless that copy has committed more than any intact replica holds.
    #[must_use]
    pub fn newest_old_copies(&self) -> BTreeMap<PartitionId, NodeId> {
        let reachable = self.brokers.iter().filter(|broker| broker.reachable);
        let mut copies: Vec<(u64, PartitionId, NodeId)> = reachable
            .flat_map(|broker| broker.integrity.old_copies.iter().map(|(id, last)| (*last, *id, broker.node)))
            .collect();
        copies.sort_unstable();
        let mut newest: BTreeMap<_, _> = copies.into_iter().map(|(_, id, node)| (id, node)).collect();
        newest.retain(|id, node| {
            let replicas = self.group(*id).map(|group| group.replicas).unwrap_or_default();
            let copy = replicas.iter().find(|(holder, _)| holder == node);
            let committed = copy.map_or(0, |(_, copy)| copy.indices.commit);
            replicas
                .iter()
                .all(|(_, other)| other.role == Role::Inactive || other.indices.last_log < committed)
        });
        newest
    }

    /// Whether the system group has a leader.
    #[must_use]
    pub fn has_system_leader(&self) -> bool {
        self.system.as_ref().is_some_and(|group| group.leader.is_some())
    }

    /// Whether the system group has a leader, and the cluster the UUID that its map and its backups name.
    #[must_use]
    pub fn is_system_group_ready(&self) -> bool {
        self.cluster_uuid.is_some() && self.has_system_leader()
    }

    /// Whether this gateway reaches neither a majority of the brokers nor any partition's leader. Another may do better.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        let reachable = self.brokers.iter().filter(|broker| broker.reachable).count();
        reachable < Quorum::majority_of(self.brokers.len())
            && self.partitions.iter().all(|partition| partition.leader.is_none())
    }

    /// Whether any broker can be reached.
    #[must_use]
    pub fn is_reachable(&self) -> bool {
        self.brokers.iter().any(|broker| broker.reachable)
    }
}
