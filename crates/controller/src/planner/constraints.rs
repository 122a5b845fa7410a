//! Each partition's constraints: which replicas are eligible to lead it, and whether it may move at all.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use evenkeel_cluster::{LagVerdict, judge_lag};
use evenkeel_protocol::{NodeId, Priority};

use super::cluster_view::{BrokerState, ClusterView, PartitionState, ReplicaState};
use super::decisions::Reason;
use super::plan_request::{PlanRequest, Policy};

/// The brokers in order of node id. Everything in a plan refers to them by index.
pub(super) struct Brokers {
    states: Vec<BrokerState>,
    index: BTreeMap<NodeId, usize>,
}

impl Brokers {
    pub(super) fn new(cluster: &ClusterView) -> Self {
        let by_node: BTreeMap<NodeId, BrokerState> = cluster.brokers.iter().map(|b| (b.node, *b)).collect();
        let index = by_node.keys().enumerate().map(|(i, node)| (*node, i)).collect();
        Self { states: by_node.into_values().collect(), index }
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn at(&self, broker: usize) -> BrokerState {
        self.states[broker]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &BrokerState> {
        self.states.iter()
    }

    pub(super) fn find(&self, node: NodeId) -> Option<usize> {
        self.index.get(&node).copied()
    }

    /// The brokers among which policies even out: those that may lead, in the best zone that has any.
    pub(super) fn sharing(&self) -> impl Iterator<Item = usize> {
        let may_lead = (0..self.len()).filter(|broker| self.states[*broker].may_lead());
        let best = may_lead.clone().map(|broker| self.states[broker].zone_rank).min();
        may_lead.filter(move |broker| Some(self.states[*broker].zone_rank) == best)
    }

    pub(super) fn healthy(&self, node: NodeId) -> bool {
        self.find(node).is_some_and(|i| self.states[i].healthy)
    }

    /// Whether the broker should lead nothing, for any [cause](super::cluster_view::Ineligible).
    pub(super) fn is_ineligible(&self, node: NodeId) -> bool {
        self.find(node).is_some_and(|i| self.states[i].ineligible.is_some())
    }
}

/// Why a replica cannot take the leadership now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    Unreachable,
    /// Its broker should lead nothing.
    Ineligible,
    NotReplicating,
    Lag,
}

impl Obstacle {
    /// The reason to report for a target with this obstacle.
    pub(super) fn of_target(self) -> Reason {
        match self {
            Self::Unreachable => Reason::TargetUnreachable,
            Self::Ineligible => Reason::Drained,
            Self::NotReplicating => Reason::NotReplicating,
            Self::Lag => Reason::TargetLagging,
        }
    }
}

pub(super) fn obstacle(replica: &ReplicaState, brokers: &Brokers, lag_bytes_max: u64) -> Option<Obstacle> {
    if brokers.is_ineligible(replica.node) {
        return Some(Obstacle::Ineligible);
    }
    if !replica.reachable || !brokers.healthy(replica.node) {
        return Some(Obstacle::Unreachable);
    }
    match judge_lag(replica.lag_entries, replica.lag_bytes, lag_bytes_max) {
        // Checked last, as leaders do: they do not probe a replica that lags.
        LagVerdict::WithinLimit => replica.unresponsive.then_some(Obstacle::Unreachable),
        LagVerdict::TooHigh => Some(Obstacle::Lag),
        LagVerdict::NotReplicating => Some(Obstacle::NotReplicating),
    }
}

/// Whether a partition may move.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mobility {
    /// It may not, for this reason.
    Fixed(Reason),
    /// It goes to this broker.
    Pinned(usize),
    /// The policy decides.
    Free,
}

/// A partition as the policies see it.
pub(super) struct Constraints<'a> {
    pub(super) partition: &'a PartitionState,
    pub(super) mobility: Mobility,
    /// The leader's broker, if it is known.
    pub(super) leader: Option<usize>,
    /// Whether the leader's broker is ineligible.
    pub(super) must_leave: bool,
    /// The eligible followers, highest priority first.
    pub(super) successors: Vec<usize>,
    /// How many of them have a higher priority than the leader.
    pub(super) leader_rank: usize,
    /// The eligible brokers that the policy passes over, because one in a better zone can lead.
    pub(super) outranked: Vec<usize>,
    /// The broker that an override requests.
    pub(super) named: Option<NodeId>,
}

impl<'a> Constraints<'a> {
    pub(super) fn new(partition: &'a PartitionState, brokers: &Brokers, request: &PlanRequest) -> Self {
        let mut eligible: Vec<&ReplicaState> = partition
            .replicas
            .iter()
            .filter(|replica| Some(replica.node) != partition.leader)
            .filter(|replica| obstacle(replica, brokers, request.replication_lag_bytes_max).is_none())
            .collect();
        eligible.sort_by_key(|replica| rank(replica));
        let leader = partition.replicas.iter().find(|replica| Some(replica.node) == partition.leader);
        let leader_rank =
            leader.map_or(eligible.len(), |leader| eligible.partition_point(|r| rank(r) < rank(leader)));
        let mut constraints = Self {
            partition,
            mobility: Mobility::Free,
            leader: partition.leader.and_then(|node| brokers.find(node)),
            must_leave: partition.leader.is_some_and(|node| brokers.is_ineligible(node)),
            successors: eligible.iter().filter_map(|replica| brokers.find(replica.node)).collect(),
            leader_rank,
            outranked: Vec::new(),
            named: request.targets.get(&partition.id).copied(),
        };
        constraints.mobility = constraints.mobility(brokers, request);
        // Priorities follow the preferred zones already.
        if request.policy != Policy::Primary {
            let (mut eligible, rank) =
                (constraints.candidates(), |broker: &usize| brokers.at(*broker).zone_rank);
            let best = eligible.iter().map(rank).min();
            eligible.retain(|broker| Some(rank(broker)) > best);
            constraints.outranked = eligible;
        }
        constraints
    }

    fn mobility(&self, brokers: &Brokers, request: &PlanRequest) -> Mobility {
        let partition = self.partition;
        if request.partitions.as_ref().is_some_and(|wanted| !wanted.contains(&partition.id)) {
            return Mobility::Fixed(Reason::Filtered);
        }
        // An unresponsive leader cannot transfer.
        let hangs =
            |leader| partition.replicas.iter().any(|replica| replica.node == leader && replica.unresponsive);
        if !partition.leader.is_some_and(|leader| brokers.healthy(leader) && !hangs(leader)) {
            return Mobility::Fixed(Reason::NoLeader);
        }
        if let Some(named) = self.named {
            match self.named(named, brokers, request) {
                // It has to leave an ineligible broker, so any eligible target is better than none.
                Mobility::Fixed(_) if self.must_leave && !self.successors.is_empty() => {}
                decided => return decided,
            }
        }
        if self.must_leave {
            return if self.successors.is_empty() {
                Mobility::Fixed(Reason::NoCandidate)
            } else {
                Mobility::Free
            };
        }
        match request.policy {
            _ if partition.splitting => Mobility::Fixed(Reason::Splitting),
            Policy::Primary if !partition.priority_election => {
                Mobility::Fixed(Reason::PriorityElectionDisabled)
            }
            Policy::Primary if highest_priority(partition, brokers).len() != 1 => {
                Mobility::Fixed(Reason::NoPrimary)
            }
            _ => Mobility::Free,
        }
    }

    /// The mobility that follows if the request names this broker.
    pub(super) fn named(&self, node: NodeId, brokers: &Brokers, request: &PlanRequest) -> Mobility {
        let replica = self.partition.replicas.iter().find(|replica| replica.node == node);
        let (Some(replica), Some(broker)) = (replica, brokers.find(node)) else {
            return Mobility::Fixed(Reason::NotMember);
        };
        let obstacle = if self.leader == Some(broker) {
            brokers.is_ineligible(node).then_some(Obstacle::Ineligible)
        } else {
            obstacle(replica, brokers, request.replication_lag_bytes_max)
        };
        obstacle.map_or(Mobility::Pinned(broker), |obstacle| Mobility::Fixed(obstacle.of_target()))
    }

    /// The preferred leader, eligible or not. Replicas on ineligible brokers do not count.
    pub(super) fn preferred(&self, brokers: &Brokers) -> Option<&'a ReplicaState> {
        let candidates =
            self.partition.replicas.iter().filter(|replica| !brokers.is_ineligible(replica.node));
        candidates.min_by_key(|replica| rank(replica))
    }

    /// The broker's penalty for recent failed transfers.
    pub(super) fn penalty(&self, node: NodeId) -> u32 {
        let replica = self.partition.replicas.iter().find(|replica| replica.node == node);
        replica.map_or(0, |replica| replica.penalty)
    }

    /// The brokers that may lead if the policy decides: the successors, and the leader unless it must leave,
    /// highest priority first. A leader without a replica comes last. Never empty for a free partition.
    pub(super) fn candidates(&self) -> Vec<usize> {
        let mut candidates = self.successors.clone();
        if let Some(leader) = self.leader.filter(|_| !self.must_leave) {
            candidates.insert(self.leader_rank, leader);
        }
        candidates.retain(|broker| !self.outranked.contains(broker));
        candidates
    }
}

/// Sorts replicas by priority, highest first.
fn rank(replica: &ReplicaState) -> (Reverse<Priority>, NodeId) {
    (Reverse(replica.priority), replica.node)
}

/// The replicas that share the highest priority. As for the preferred leader, ineligible brokers do not count.
pub(super) fn highest_priority(partition: &PartitionState, brokers: &Brokers) -> Vec<NodeId> {
    let candidates = || partition.replicas.iter().filter(|replica| !brokers.is_ineligible(replica.node));
    let highest = candidates().map(|replica| replica.priority).max();
    let top = candidates().filter(|replica| Some(replica.priority) == highest);
    top.map(|replica| replica.node).collect()
}
