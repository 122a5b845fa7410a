//! Turns the planner's decisions into the stored form from which steps are built. Pure.

use std::collections::BTreeSet;

use evenkeel_cluster::expected_pause;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::outcome::{Outcome, PartitionResult};
use crate::planner::{Blocker, ClusterView, Decision, PartitionDecision, Plan, PlanRequest, Reason, plan};
use crate::run_settings::RunSettings;

/// How a target that is too far away is stored.
pub(crate) const TOO_FAR: (PartitionResult, Reason) = (PartitionResult::PauseFailed, Reason::BudgetSpent);

/// What a run has to do with one partition. Stored, so the field names are fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PlannedPartition {
    pub(crate) partition: PartitionId,
    /// The leader when the plan was made, and its term.
    pub(crate) leader: Option<NodeId>,
    pub(crate) term: u64,
    /// The broker that should lead.
    pub(crate) desired: Option<NodeId>,
    /// The transfer targets, in the order in which to try them. Empty if there is nothing to do, or no
    /// target.
    pub(crate) candidates: Vec<NodeId>,
    pub(crate) lag_entries: Option<u64>,
    pub(crate) lag_bytes: Option<u64>,
    pub(crate) reason: Reason,
    pub(crate) detail: String,
    /// Set if the result is known without a step.
    pub(crate) result: Option<PartitionResult>,
}

impl PlannedPartition {
    pub(crate) fn new(topology: &Topology, decided: &PartitionDecision) -> Self {
        let partition = topology.partition(decided.partition);
        let candidates = match &decided.decision {
            Decision::Move { to, alternatives, .. } => {
                std::iter::once(*to).chain(alternatives.iter().copied()).collect()
            }
            Decision::Stay | Decision::Skip => Vec::new(),
        };
        let preferred =
            partition.and_then(|partition| partition.preferred_leader).filter(|_| !decided.needs_no_move());
        Self {
            partition: decided.partition,
            leader: decided.current,
            term: partition.and_then(|partition| partition.epoch).map_or(0, |epoch| epoch.term),
            desired: decided.desired.or(preferred).or(decided.current),
            result: candidates.is_empty().then(|| result_without_move(decided)),
            candidates,
            lag_entries: decided.lag_entries,
            lag_bytes: decided.lag_bytes,
            reason: decided.reason,
            detail: decided.detail.clone(),
        }
    }

    /// Drops the targets that are too far away for the run's cap on a pause.
    pub(crate) fn within(mut self, settings: &RunSettings, topology: &Topology) -> Self {
        let (Some(cap), Some(partition), Some(&first)) =
            (settings.pause_max, topology.partition(self.partition), self.candidates.first())
        else {
            return self;
        };
        let round_trip = |target| topology.transfer_round_trip(partition, target);
        self.candidates.retain(|target| expected_pause(round_trip(*target)) <= cap);
        if self.candidates.contains(&first) || self.reason == Reason::Drained && !self.candidates.is_empty() {
            return self;
        }
        let detail = format!(
            "partition {}: broker {first} is too far away for maxPause: at a round trip of {} ms, writes would pause for about {} ms",
            self.partition,
            round_trip(first).as_millis(),
            expected_pause(round_trip(first)).as_millis()
        );
        let (result, reason) = TOO_FAR;
        Self { candidates: Vec::new(), result: Some(result), reason, detail, ..self }
    }

    /// Whether a transient obstacle kept the planner from deciding. The run plans the partition again later.
    pub(crate) fn is_deferred(&self) -> bool {
        self.result.is_none() && self.candidates.is_empty()
    }

    /// The outcome, if the plan settles it without a step.
    pub(crate) fn known_outcome(&self) -> Option<Outcome> {
        let outcome = Outcome::unmoved(self.result?, self.reason, self.detail.clone(), self.leader);
        Some(Outcome { desired: self.desired, ..outcome })
    }
}

/// Plans `partitions`, assuming that all others stay as they are.
pub(crate) fn plan_partitions(
    partitions: BTreeSet<PartitionId>,
    topology: &Topology,
    view: &ClusterView,
    settings: &RunSettings,
) -> Vec<PlannedPartition> {
    let plan = plan(view, &PlanRequest { partitions: Some(partitions), ..settings.plan_request() });
    all_planned(topology, &plan).into_iter().map(|planned| planned.within(settings, topology)).collect()
}

/// Every partition that a plan was requested for, as a dry run shows it.
pub(crate) fn all_planned(topology: &Topology, plan: &Plan) -> Vec<PlannedPartition> {
    plan.in_execution_order().map(|decided| PlannedPartition::new(topology, decided)).collect()
}

fn result_without_move(decided: &PartitionDecision) -> PartitionResult {
    if decided.needs_no_move() {
        return PartitionResult::AlreadyLeader;
    }
    match decided.reason {
        Reason::PrimaryLagging | Reason::TargetLagging => PartitionResult::LagTooHigh,
        Reason::NoLeader if decided.current.is_some() => PartitionResult::NoResponse,
        Reason::NoLeader => PartitionResult::NoLeader,
        Reason::NotReplicating => PartitionResult::NotReplicating,
        Reason::NotMember => PartitionResult::NotMember,
        Reason::PrimaryUnreachable | Reason::TargetUnreachable => PartitionResult::Unreachable,
        Reason::NoCandidate => match decided.blocker {
            Some(Blocker::Lagging) => PartitionResult::LagTooHigh,
            Some(Blocker::NotReplicating) => PartitionResult::NotReplicating,
            Some(Blocker::Unavailable) | None => PartitionResult::Unreachable,
        },
        Reason::NoPrimary
        | Reason::PriorityElectionDisabled
        | Reason::Paused
        // A partition is skipped for this reason only if the request names a drained broker.
        | Reason::Drained
        | Reason::Capped
        | Reason::Filtered
        | Reason::Splitting
        | Reason::BudgetSpent => PartitionResult::Cancelled,
        // The best eligible replica already leads.
        Reason::AlreadyLeader
        | Reason::Misplaced
        | Reason::Uneven
        | Reason::Overloaded
        | Reason::EvenAlready
        | Reason::Override => PartitionResult::AlreadyLeader,
    }
}
