//! Turns each partition's placement into a decision, with its reason and alternative targets.

use evenkeel_cluster::Load;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::has_bug;

use super::constraints::{Brokers, Constraints, Mobility, Obstacle, obstacle};
use super::decisions::{Blocker, Decision, Reason};
use super::load::{self, Share};
use super::placement::Placement;
use super::plan_request::{PlanRequest, Policy};
use super::records;

/// What each broker leads and owns.
#[derive(Clone)]
pub(super) struct Loads {
    pub(super) leaders: Vec<u32>,
    pub(super) records: Vec<u64>,
    pub(super) load: Vec<Load>,
    /// The load as one number.
    pub(super) work: Vec<u64>,
}

impl Loads {
    /// The loads with every partition at its goal.
    pub(super) fn of(all_constraints: &[Constraints<'_>], goal: &[Option<usize>], brokers: usize) -> Self {
        let mut loads = Self {
            leaders: vec![0; brokers],
            records: vec![0; brokers],
            load: vec![Load::default(); brokers],
            work: vec![0; brokers],
        };
        for (constraints, broker) in all_constraints.iter().zip(goal) {
            if let Some(broker) = *broker {
                loads.leaders[broker] += 1;
                loads.records[broker] = loads.records[broker].saturating_add(constraints.partition.records);
                loads.load[broker] = loads.load[broker].plus(constraints.partition.load);
                loads.work[broker] += load::work(constraints.partition);
            }
        }
        loads
    }

    /// How much the broker has of what the policy evens out.
    fn measure(&self, policy: Policy, broker: usize) -> u64 {
        match policy {
            Policy::Primary => 0,
            Policy::EvenCount => u64::from(self.leaders[broker]),
            Policy::Records => self.records[broker],
            Policy::Load => self.work[broker],
        }
    }
}

/// Everything that decisions are based on.
pub(super) struct Evaluator<'a> {
    pub(super) brokers: &'a Brokers,
    pub(super) request: &'a PlanRequest,
    pub(super) placement: &'a Placement,
    pub(super) before: &'a Loads,
    pub(super) after: &'a Loads,
    pub(super) records_optimal: u64,
    pub(super) share: Share,
    pub(super) paused: bool,
}

impl Evaluator<'_> {
    pub(super) fn blocker(&self, constraints: &Constraints<'_>, reason: Reason) -> Option<Blocker> {
        let partition = constraints.partition;
        let others = partition.replicas.iter().filter(|replica| Some(replica.node) != partition.leader);
        let obstacles = others
            .filter(|_| reason == Reason::NoCandidate)
            .filter_map(|replica| obstacle(replica, self.brokers, self.request.replication_lag_bytes_max));
        let blockers = obstacles.map(|obstacle| match obstacle {
            Obstacle::Unreachable | Obstacle::Ineligible => Blocker::Unavailable,
            Obstacle::NotReplicating => Blocker::NotReplicating,
            Obstacle::Lag => Blocker::Lagging,
        });
        blockers.max()
    }

    /// How many leaderships each broker can be given beyond the plan.
    pub(super) fn headroom(&self) -> Vec<u32> {
        let cap = self.request.leaders_per_broker_max.unwrap_or(u32::MAX);
        self.after.leaders.iter().map(|leaders| cap.saturating_sub(*leaders)).collect()
    }

    pub(super) fn choose(
        &self,
        i: usize,
        constraints: &Constraints<'_>,
        headroom: &mut [u32],
        projected: &mut Loads,
    ) -> (Decision, Option<NodeId>, Reason) {
        let node = |broker: usize| self.brokers.at(broker).node;
        if let Mobility::Fixed(reason) = constraints.mobility {
            return (Decision::Skip, self.blocked_target(constraints, reason), reason);
        }
        if let Some(target) = self.placement.capped[i] {
            return (Decision::Skip, Some(node(target)), Reason::Capped);
        }
        let (Some(from), Some(to)) = (constraints.leader, self.placement.goal[i]) else {
            return (Decision::Skip, None, Reason::NoLeader);
        };
        if from == to {
            return self.stay(constraints, from, projected);
        }
        let reason = self.reason_to_move(constraints, from, to);
        let mut targets = vec![node(to)];
        targets.extend(self.alternatives(constraints, to, headroom).into_iter().map(node));
        // Only where any target will do. Otherwise an old failure would keep a healthy cluster unbalanced.
        if reason == Reason::Drained || has_bug!(PenaltyOutlastsFault) {
            targets.sort_by_key(|target| constraints.penalty(*target));
        }
        debug_assert!(
            targets.iter().all(|target| constraints.successors.iter().any(|broker| node(*broker) == *target)),
            "only eligible replicas are targets"
        );
        let first = targets.remove(0);
        // A broker that the request names stays desired. Otherwise any target will do for leaving an ineligible
        // broker, and in all other cases the best one is desired.
        let any_will_do = constraints.must_leave || has_bug!(PenaltyOutlastsFault);
        let desired = constraints.named.unwrap_or(if any_will_do { first } else { node(to) });
        (Decision::Move { from: node(from), to: first, alternatives: targets }, Some(desired), reason)
    }

    /// The desired leader of a partition that cannot move.
    fn blocked_target(&self, constraints: &Constraints<'_>, reason: Reason) -> Option<NodeId> {
        match reason {
            Reason::Filtered | Reason::NoPrimary | Reason::PriorityElectionDisabled => None,
            _ if constraints.named.is_some() => constraints.named,
            _ if self.request.policy == Policy::Primary => {
                constraints.preferred(self.brokers).map(|r| r.node)
            }
            _ => None,
        }
    }

    fn stay(
        &self,
        constraints: &Constraints<'_>,
        leader: usize,
        projected: &mut Loads,
    ) -> (Decision, Option<NodeId>, Reason) {
        let node = self.brokers.at(leader).node;
        let stay = |reason| (Decision::Stay, Some(node), reason);
        if matches!(constraints.mobility, Mobility::Pinned(_)) {
            return stay(Reason::AlreadyLeader);
        }
        if self.request.leaders_per_broker_max.is_some_and(|cap| self.after.leaders[leader] > cap) {
            // No broker has headroom for the excess.
            return (Decision::Skip, Some(node), Reason::Capped);
        }
        if let Some(wanted) = self.lagging_in_better_zone(constraints, leader) {
            return (Decision::Skip, Some(wanted), Reason::TargetLagging);
        }
        match self.request.policy {
            Policy::Primary => match self.preferred_obstacle(constraints) {
                Some((wanted, reason)) if wanted != node => (Decision::Skip, Some(wanted), reason),
                _ if constraints.preferred(self.brokers).is_some_and(|r| r.node != node) => {
                    stay(Reason::Capped)
                }
                _ if self.ineligible_preferred(constraints).is_some() => stay(Reason::Drained),
                _ => stay(Reason::AlreadyLeader),
            },
            Policy::EvenCount if self.after.leaders[leader] <= self.least_led().saturating_add(1) => {
                stay(Reason::EvenAlready)
            }
            Policy::Records if self.after.records[leader] <= self.records_most() => stay(Reason::EvenAlready),
            Policy::Load if self.after.work[leader] <= self.share.most() => stay(Reason::EvenAlready),
            Policy::EvenCount | Policy::Records | Policy::Load => {
                // Only a partition that is too hot by itself is worth pointing at.
                let is_cool = self.request.policy == Policy::Load && !self.is_too_hot(constraints);
                match self.pending_target(constraints, leader, projected) {
                    Some((pending_target, reason)) => (Decision::Skip, Some(pending_target), reason),
                    None if is_cool => stay(Reason::EvenAlready),
                    None => stay(Reason::NoCandidate),
                }
            }
        }
    }

    /// A replica that will outrank the leader once it has caught up.
    fn lagging_in_better_zone(&self, constraints: &Constraints<'_>, leader: usize) -> Option<NodeId> {
        let (brokers, request) = (self.brokers, self.request);
        let is_better = |broker: usize| brokers.at(broker).zone_rank < brokers.at(leader).zone_rank;
        let lagging = constraints.partition.replicas.iter().filter(|replica| {
            request.policy != Policy::Primary
                && obstacle(replica, brokers, request.replication_lag_bytes_max) == Some(Obstacle::Lag)
        });
        lagging.map(|replica| replica.node).filter(|node| brokers.find(*node).is_some_and(is_better)).min()
    }

    /// The broker that would even out the loads by taking this partition but is not eligible yet, and why
    /// not. The partition is then projected onto that broker, so that other partitions do not wait for the
    /// same improvement.
    fn pending_target(
        &self,
        constraints: &Constraints<'_>,
        leader: usize,
        projected: &mut Loads,
    ) -> Option<(NodeId, Reason)> {
        let (brokers, partition) = (self.brokers, constraints.partition);
        let load = |broker: usize| projected.measure(self.request.policy, broker);
        let (weight, most, worth) = match self.request.policy {
            Policy::Primary | Policy::EvenCount => (1, 0, 0),
            Policy::Records => {
                (partition.records, self.records_most(), records::tolerance(self.records_optimal))
            }
            Policy::Load => {
                (load::work(partition), self.share.most(), load(leader) - self.share.worthwhile(load(leader)))
            }
        };
        if weight == 0 || load(leader) <= most {
            return None;
        }
        let cap = self.request.leaders_per_broker_max.unwrap_or(u32::MAX);
        let improves = |to: usize| {
            projected.leaders[to] < cap
                && brokers.at(to).zone_rank <= brokers.at(leader).zone_rank
                && load(to).saturating_add(weight).saturating_add(worth) < load(leader)
        };
        let there = partition.replicas.iter().filter(|replica| brokers.healthy(replica.node));
        let blocked = there.filter_map(|replica| {
            let obstacle = obstacle(replica, brokers, self.request.replication_lag_bytes_max)?;
            brokers.find(replica.node).zip(Some(obstacle))
        });
        let transient = blocked.filter(|(to, obstacle)| *obstacle != Obstacle::Ineligible && improves(*to));
        let (to, obstacle) = transient.min_by_key(|(to, _)| (load(*to), *to))?;
        projected.leaders[leader] -= 1;
        projected.leaders[to] += 1;
        projected.records[leader] = projected.records[leader].saturating_sub(partition.records);
        projected.records[to] = projected.records[to].saturating_add(partition.records);
        projected.work[leader] -= load::work(partition);
        projected.work[to] += load::work(partition);
        Some((brokers.at(to).node, obstacle.of_target()))
    }

    /// Whether the partition would overload any broker, even one that leads nothing else.
    fn is_too_hot(&self, constraints: &Constraints<'_>) -> bool {
        load::work(constraints.partition) > self.share.most()
    }

    /// How many records a broker may own without having to give any away.
    fn records_most(&self) -> u64 {
        self.records_optimal.saturating_add(records::tolerance(self.records_optimal))
    }

    /// The fewest leaders that a broker which may lead has after the plan.
    pub(super) fn least_led(&self) -> u32 {
        self.brokers.sharing().map(|broker| self.after.leaders[broker]).min().unwrap_or(0)
    }

    /// The replica with the highest priority, if its broker is ineligible and no other has as high a one.
    pub(super) fn ineligible_preferred(&self, constraints: &Constraints<'_>) -> Option<NodeId> {
        let replicas = constraints.partition.replicas.iter();
        let preferred =
            replicas.max_by_key(|of| (of.priority, !self.brokers.is_ineligible(of.node), of.node))?;
        self.brokers.is_ineligible(preferred.node).then_some(preferred.node)
    }

    /// The preferred leader and its obstacle, if it is ineligible and does not lead.
    fn preferred_obstacle(&self, constraints: &Constraints<'_>) -> Option<(NodeId, Reason)> {
        let wanted = constraints.preferred(self.brokers)?;
        if Some(wanted.node) == constraints.partition.leader {
            return None;
        }
        let obstacle = obstacle(wanted, self.brokers, self.request.replication_lag_bytes_max)?;
        let reason = match obstacle {
            Obstacle::Unreachable => Reason::PrimaryUnreachable,
            Obstacle::Ineligible => Reason::Drained,
            Obstacle::NotReplicating => Reason::NotReplicating,
            Obstacle::Lag => Reason::PrimaryLagging,
        };
        Some((wanted.node, reason))
    }

    fn reason_to_move(&self, constraints: &Constraints<'_>, from: usize, to: usize) -> Reason {
        if matches!(constraints.mobility, Mobility::Pinned(_)) {
            return Reason::Override;
        }
        if constraints.must_leave {
            return Reason::Drained;
        }
        match self.request.policy {
            Policy::Primary => match self.preferred_obstacle(constraints) {
                Some((_, reason)) => reason,
                None if constraints
                    .preferred(self.brokers)
                    .is_some_and(|r| r.node == self.brokers.at(to).node) =>
                {
                    Reason::Misplaced
                }
                None => Reason::Capped,
            },
            Policy::EvenCount => Reason::Uneven,
            Policy::Records | Policy::Load if self.over_cap(from) => Reason::Capped,
            Policy::Records | Policy::Load => Reason::Overloaded,
        }
    }

    fn over_cap(&self, broker: usize) -> bool {
        self.request.leaders_per_broker_max.is_some_and(|cap| self.before.leaders[broker] > cap)
    }

    /// The other brokers that would be an improvement, best first. Each uses up headroom, since every
    /// partition may need its alternatives.
    fn alternatives(&self, constraints: &Constraints<'_>, to: usize, headroom: &mut [u32]) -> Vec<usize> {
        if matches!(constraints.mobility, Mobility::Pinned(_)) {
            return Vec::new();
        }
        let has_headroom = |broker: usize| headroom[broker] > 0;
        let better = match self.request.policy {
            _ if constraints.must_leave => &constraints.successors[..],
            Policy::Primary => &constraints.successors[..constraints.leader_rank],
            // Only all moves together make loads even: a broker that took another's share would have too
            // much.
            Policy::EvenCount | Policy::Records | Policy::Load => return Vec::new(),
        };
        let load = |broker: usize| self.after.measure(self.request.policy, broker);
        let may_take = |broker: usize| broker != to && (constraints.must_leave || has_headroom(broker));
        let mut others: Vec<usize> = better.iter().copied().filter(|broker| may_take(*broker)).collect();
        // Stable: equals stay in order of priority.
        others.sort_by_key(|broker| {
            (constraints.outranked.contains(broker), !has_headroom(*broker), load(*broker))
        });
        for broker in &others {
            headroom[*broker] = headroom[*broker].saturating_sub(1);
        }
        others
    }
}
