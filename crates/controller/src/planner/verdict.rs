//! Turns the place where a partition goes into what the plan says about it: decision, reason, alternatives.

use evenkeel_protocol::NodeId;

use super::decisions::{Decision, Hindrance, PartitionDecision, Reason};
use super::explanation::Explanation;
use super::placement::Placement;
use super::plan_request::{PlanRequest, Policy};
use super::records;
use super::standing::{Brokers, Freedom, Obstacle, Standing, obstacle};

/// What each broker leads and owns.
#[derive(Clone)]
pub(super) struct Loads {
    pub(super) leaders: Vec<u32>,
    pub(super) records: Vec<u64>,
}

impl Loads {
    /// The loads with every partition at its goal.
    pub(super) fn of(standings: &[Standing<'_>], goal: &[Option<usize>], brokers: usize) -> Self {
        let mut loads = Self { leaders: vec![0; brokers], records: vec![0; brokers] };
        for (standing, broker) in standings.iter().zip(goal) {
            if let Some(broker) = *broker {
                loads.leaders[broker] += 1;
                loads.records[broker] = loads.records[broker].saturating_add(standing.partition.records);
            }
        }
        loads
    }
}

/// Everything that decisions are based on.
pub(super) struct Court<'a> {
    pub(super) brokers: &'a Brokers,
    pub(super) request: &'a PlanRequest,
    pub(super) placement: &'a Placement,
    pub(super) before: &'a Loads,
    pub(super) after: &'a Loads,
    pub(super) records_optimal: u64,
    pub(super) paused: bool,
}

impl Court<'_> {
    /// Decides what to do with the `i`th partition. `room` is how many leaderships each broker can be given
    /// beyond the plan, as an alternative. `hoped` is the loads once everything that waits for a broker has
    /// reached it, too.
    pub(super) fn decide(
        &self,
        i: usize,
        standing: &Standing<'_>,
        room: &mut [u32],
        hoped: &mut Loads,
    ) -> PartitionDecision {
        let (decision, desired, reason) = self.verdict(i, standing, room, hoped);
        let (decision, reason) = match decision {
            Decision::Move { .. } if self.paused => (Decision::Skip, Reason::Paused),
            decided => (decided, reason),
        };
        let partition = standing.partition;
        let replica = partition.replicas.iter().find(|replica| Some(replica.node) == desired);
        let (lag_entries, lag_bytes) = match desired {
            Some(node) if Some(node) == partition.leader => (Some(0), Some(0)),
            _ => replica.map_or((None, None), |replica| (replica.lag_entries, replica.lag_bytes)),
        };
        let explanation = Explanation { court: self, standing, desired };
        let detail = explanation.sentence(&decision, reason);
        PartitionDecision {
            partition: partition.id,
            current: partition.leader,
            desired,
            lag_entries,
            lag_bytes,
            decision,
            reason,
            hindrance: self.hindrance(standing, reason),
            detail,
        }
    }

    fn hindrance(&self, standing: &Standing<'_>, reason: Reason) -> Option<Hindrance> {
        let partition = standing.partition;
        let others = partition.replicas.iter().filter(|replica| Some(replica.node) != partition.leader);
        let obstacles = others
            .filter(|_| reason == Reason::NoCandidate)
            .filter_map(|replica| obstacle(replica, self.brokers, self.request.replication_lag_bytes_max));
        let hindrances = obstacles.map(|obstacle| match obstacle {
            Obstacle::Unreachable | Obstacle::Drained => Hindrance::Unavailable,
            Obstacle::NotReplicating => Hindrance::NotReplicating,
            Obstacle::Lag => Hindrance::Lagging,
        });
        hindrances.max()
    }

    /// How many leaderships each broker can be given beyond the plan.
    pub(super) fn room(&self) -> Vec<u32> {
        let cap = self.request.leaders_per_broker_max.unwrap_or(u32::MAX);
        self.after.leaders.iter().map(|leaders| cap.saturating_sub(*leaders)).collect()
    }

    fn verdict(
        &self,
        i: usize,
        standing: &Standing<'_>,
        room: &mut [u32],
        hoped: &mut Loads,
    ) -> (Decision, Option<NodeId>, Reason) {
        let node = |broker: usize| self.brokers.at(broker).node;
        if let Freedom::Fixed(reason) = standing.freedom {
            return (Decision::Skip, self.out_of_reach(standing, reason), reason);
        }
        if let Some(target) = self.placement.held_back[i] {
            return (Decision::Skip, Some(node(target)), Reason::Capped);
        }
        let (Some(from), Some(to)) = (standing.leader, self.placement.goal[i]) else {
            return (Decision::Skip, None, Reason::NoLeader);
        };
        if from == to {
            return self.stay(standing, from, hoped);
        }
        let reason = self.reason_to_move(standing, from, to);
        let mut takers = vec![node(to)];
        takers.extend(self.alternatives(standing, to, room).into_iter().map(node));
        // Stable: this is the order in which the leader will ask them.
        takers.sort_by_key(|taker| standing.setbacks(*taker));
        let first = takers.remove(0);
        // The broker that the request names should lead, even if another one has to relieve a drained broker
        // of the partition. Without a name any broker will do for that; otherwise the best should lead,
        // though it is asked later.
        let desired = standing.named.unwrap_or(if standing.must_leave { first } else { node(to) });
        (Decision::Move { from: node(from), to: first, alternatives: takers }, Some(desired), reason)
    }

    /// The broker that the request wants for a partition that is left alone.
    fn out_of_reach(&self, standing: &Standing<'_>, reason: Reason) -> Option<NodeId> {
        match reason {
            Reason::Filtered | Reason::NoPrimary | Reason::PriorityElectionDisabled => None,
            _ if standing.named.is_some() => standing.named,
            _ if self.request.policy == Policy::Primary => standing.wanted(self.brokers).map(|r| r.node),
            _ => None,
        }
    }

    fn stay(
        &self,
        standing: &Standing<'_>,
        leader: usize,
        hoped: &mut Loads,
    ) -> (Decision, Option<NodeId>, Reason) {
        let node = self.brokers.at(leader).node;
        let stay = |reason| (Decision::Stay, Some(node), reason);
        if matches!(standing.freedom, Freedom::Named(_)) {
            return stay(Reason::AlreadyLeader);
        }
        if self.request.leaders_per_broker_max.is_some_and(|cap| self.after.leaders[leader] > cap) {
            // Nobody has room for the excess.
            return (Decision::Skip, Some(node), Reason::Capped);
        }
        match self.request.policy {
            Policy::Primary => match self.wanted_obstacle(standing) {
                Some((wanted, reason)) if wanted != node => (Decision::Skip, Some(wanted), reason),
                _ if standing.wanted(self.brokers).is_some_and(|r| r.node != node) => stay(Reason::Capped),
                _ if self.drained_primary(standing).is_some() => stay(Reason::Drained),
                _ => stay(Reason::AlreadyLeader),
            },
            Policy::EvenCount if self.after.leaders[leader] <= self.least_led().saturating_add(1) => {
                stay(Reason::EvenAlready)
            }
            Policy::Records if self.after.records[leader] <= self.records_most() => stay(Reason::EvenAlready),
            Policy::EvenCount | Policy::Records => match self.awaited(standing, leader, hoped) {
                Some((awaited, reason)) => (Decision::Skip, Some(awaited), reason),
                None => stay(Reason::NoCandidate),
            },
        }
    }

    /// The broker that would make things more even by taking this partition but cannot do so yet, and why
    /// not. The partition then counts as given to that broker: other partitions need not wait for what this
    /// one will achieve.
    fn awaited(&self, standing: &Standing<'_>, leader: usize, hoped: &mut Loads) -> Option<(NodeId, Reason)> {
        let (brokers, partition) = (self.brokers, standing.partition);
        let by_records = self.request.policy == Policy::Records;
        let load = |broker: usize| match by_records {
            true => hoped.records[broker],
            false => u64::from(hoped.leaders[broker]),
        };
        let (weight, most) = if by_records { (partition.records, self.records_most()) } else { (1, 0) };
        if weight == 0 || load(leader) <= most {
            return None;
        }
        let worth = if by_records { records::tolerance(self.records_optimal) } else { 0 };
        let cap = self.request.leaders_per_broker_max.unwrap_or(u32::MAX);
        let improves = |to: usize| {
            hoped.leaders[to] < cap && load(to).saturating_add(weight).saturating_add(worth) < load(leader)
        };
        let there = partition.replicas.iter().filter(|replica| brokers.healthy(replica.node));
        let hindered = there.filter_map(|replica| {
            let obstacle = obstacle(replica, brokers, self.request.replication_lag_bytes_max)?;
            brokers.find(replica.node).zip(Some(obstacle))
        });
        let may_pass = hindered.filter(|(to, obstacle)| *obstacle != Obstacle::Drained && improves(*to));
        let (to, obstacle) = may_pass.min_by_key(|(to, _)| (load(*to), *to))?;
        hoped.leaders[leader] -= 1;
        hoped.leaders[to] += 1;
        hoped.records[leader] = hoped.records[leader].saturating_sub(partition.records);
        hoped.records[to] = hoped.records[to].saturating_add(partition.records);
        Some((brokers.at(to).node, obstacle.of_target()))
    }

    /// How many records a broker may own without having to give any away.
    fn records_most(&self) -> u64 {
        self.records_optimal.saturating_add(records::tolerance(self.records_optimal))
    }

    /// The fewest leaders that a broker which may lead has after the plan.
    pub(super) fn least_led(&self) -> u32 {
        let brokers = self.brokers.iter().zip(&self.after.leaders);
        let may_lead = brokers.filter(|(broker, _)| broker.healthy && !broker.drained);
        may_lead.map(|(_, leaders)| *leaders).min().unwrap_or(0)
    }

    /// The primary, if its broker is drained.
    pub(super) fn drained_primary(&self, standing: &Standing<'_>) -> Option<NodeId> {
        let primary = standing.partition.replicas.iter().max_by_key(|replica| replica.priority)?;
        self.brokers.drained(primary.node).then_some(primary.node)
    }

    /// The replica that priorities want and the reason why it cannot lead, if it cannot and does not.
    fn wanted_obstacle(&self, standing: &Standing<'_>) -> Option<(NodeId, Reason)> {
        let wanted = standing.wanted(self.brokers)?;
        if Some(wanted.node) == standing.partition.leader {
            return None;
        }
        let obstacle = obstacle(wanted, self.brokers, self.request.replication_lag_bytes_max)?;
        let reason = match obstacle {
            Obstacle::Unreachable => Reason::PrimaryUnreachable,
            Obstacle::Drained => Reason::Drained,
            Obstacle::NotReplicating => Reason::NotReplicating,
            Obstacle::Lag => Reason::PrimaryLagging,
        };
        Some((wanted.node, reason))
    }

    fn reason_to_move(&self, standing: &Standing<'_>, from: usize, to: usize) -> Reason {
        if matches!(standing.freedom, Freedom::Named(_)) {
            return Reason::Override;
        }
        if standing.must_leave {
            return Reason::Drained;
        }
        match self.request.policy {
            Policy::Primary => match self.wanted_obstacle(standing) {
                Some((_, reason)) => reason,
                None if standing.wanted(self.brokers).is_some_and(|r| r.node == self.brokers.at(to).node) => {
                    Reason::Misplaced
                }
                None => Reason::Capped,
            },
            Policy::EvenCount => Reason::Uneven,
            Policy::Records if self.over_cap(from) => Reason::Capped,
            Policy::Records => Reason::Overloaded,
        }
    }

    fn over_cap(&self, broker: usize) -> bool {
        self.request.leaders_per_broker_max.is_some_and(|cap| self.before.leaders[broker] > cap)
    }

    /// Which other brokers would improve things, best first. Each uses up some of its broker's room, since
    /// all partitions may come to need their alternatives.
    fn alternatives(&self, standing: &Standing<'_>, to: usize, room: &mut [u32]) -> Vec<usize> {
        if matches!(standing.freedom, Freedom::Named(_)) {
            return Vec::new();
        }
        let has_room = |broker: usize| room[broker] > 0;
        let better = match self.request.policy {
            _ if standing.must_leave => &standing.successors[..],
            Policy::Primary => &standing.successors[..standing.leader_rank],
            // Only all moves together make loads even: a broker that took another's share would have too
            // much.
            Policy::EvenCount | Policy::Records => return Vec::new(),
        };
        let load = |broker: usize| match self.request.policy {
            Policy::Primary => 0,
            Policy::EvenCount => u64::from(self.after.leaders[broker]),
            Policy::Records => self.after.records[broker],
        };
        let may_take = |broker: usize| broker != to && (standing.must_leave || has_room(broker));
        let mut others: Vec<usize> = better.iter().copied().filter(|broker| may_take(*broker)).collect();
        // Stable: equals stay in order of priority.
        others.sort_by_key(|broker| (!has_room(*broker), load(*broker)));
        for broker in &others {
            room[*broker] = room[*broker].saturating_sub(1);
        }
        others
    }
}
