//! What a rebalance request leads to, and what becomes of each partition. Pure; `runner` does the asking.
//!
//! Only partitions that are not led as wanted take part in a run: a balanced cluster is left alone. The
//! others are reported all the same, as in Zeebe 8.10. Result names are those of 8.10 and no others; `reason`
//! says more where they cannot.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{PassedOver, TransferPhases};
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantNames};

use crate::planner::{
    ClusterView, Decision as Verdict, Hindrance, PartitionDecision, Plan, PlanRequest, Policy, Reason, plan,
};
use crate::runs::request::RunSettings;

/// What to do about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Every partition is led as wanted, as far as any particular leader is wanted.
    Balanced,
    /// Nothing can be done, and why.
    Refused(RefusedBecause),
    /// What to do with these partitions, in the order in which to do it.
    Run(Vec<PlannedPartition>),
}

/// Why a rebalance cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedBecause {
    #[error("no broker can be reached; check cluster.brokers and that the brokers run")]
    NoBroker,
    #[error("priority election is switched off; set raft.priority_election = true on the brokers")]
    PriorityElectionDisabled,
    #[error("no partition has a single primary; give each a replica with the single highest priority")]
    NoPrimary,
}

/// What a run has to do with one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedPartition {
    pub partition: PartitionId,
    /// Who led when the plan was made, and in which term.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Who should lead.
    pub desired: Option<NodeId>,
    /// Whom to ask to take over, in this order. Empty if there is nothing to do, or nobody to ask.
    pub candidates: Vec<NodeId>,
    pub lag_entries: Option<u64>,
    pub lag_bytes: Option<u64>,
    pub reason: Reason,
    pub detail: String,
    /// Set if it is known without asking the partition's leader, or waiting for one.
    pub result: Option<PartitionResult>,
}

impl PlannedPartition {
    /// Whether it is held up by something that may soon pass.
    pub fn is_unsettled(&self) -> bool {
        self.result.is_none() && self.candidates.is_empty()
    }
}

/// Partitions that a run leaves alone because this broker leads them as wanted. There are many of them, so
/// only their numbers are remembered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftAlone {
    pub leader: NodeId,
    pub reason: Reason,
    pub partitions: Vec<PartitionId>,
}

/// What a plan leaves alone of the partitions that it was made for.
pub fn left_alone(plan: &Plan) -> Vec<LeftAlone> {
    let mut together: BTreeMap<(NodeId, Reason), Vec<PartitionId>> = BTreeMap::new();
    for decided in plan.decisions.iter().filter(|decided| is_led_as_wanted(decided)) {
        if let Some(leader) = decided.current {
            together.entry((leader, decided.reason)).or_default().push(decided.partition);
        }
    }
    let groups = together.into_iter();
    groups.map(|((leader, reason), partitions)| LeftAlone { leader, reason, partitions }).collect()
}

/// Why nothing can be done with this cluster, if that is the case.
pub fn refused(topology: &Topology, policy: Policy) -> Option<RefusedBecause> {
    if !topology.is_reachable() {
        return Some(RefusedBecause::NoBroker);
    }
    if policy != Policy::Primary {
        return None;
    }
    if !topology.priority_election {
        return Some(RefusedBecause::PriorityElectionDisabled);
    }
    let no_primary = topology.partitions.iter().all(|partition| partition.preferred_leader.is_none());
    no_primary.then_some(RefusedBecause::NoPrimary)
}

/// The same once there is a plan. What the request names, and what a drained broker leads, does not depend on
/// the policy.
pub fn refused_with(plan: &Plan, topology: &Topology, settings: &RunSettings) -> Option<RefusedBecause> {
    // Because of a pause.
    let is_put_off = |decided: &PartitionDecision| decided.reason == Reason::Paused;
    let hangs_on_policy =
        settings.targets.is_empty() && plan.is_empty() && !plan.decisions.iter().any(is_put_off);
    refused(topology, settings.policy)
        .filter(|because| *because == RefusedBecause::NoBroker || hangs_on_policy)
}

/// Decides from the topology. `view` is the planner's picture of it. Returns the plan as well.
pub fn decide(topology: &Topology, view: &ClusterView, settings: &RunSettings) -> (Decision, Plan) {
    let plan = plan(view, &settings.plan_request());
    if let Some(because) = refused_with(&plan, topology, settings) {
        return (Decision::Refused(because), plan);
    }
    if !plan.decisions.iter().any(concerns_a_run) {
        return (Decision::Balanced, plan);
    }
    let partitions = in_order(&plan).filter(|decided| concerns_a_run(decided)).map(|decided| {
        let planned = planned(topology, decided);
        // It gets a plan of its own once it has settled.
        PlannedPartition { result: planned.result.filter(|result| !result.may_pass()), ..planned }
    });
    (Decision::Run(partitions.collect()), plan)
}

/// What to do with `partitions`, if all others stay as they are.
pub fn plan_of(
    partitions: BTreeSet<PartitionId>,
    topology: &Topology,
    view: &ClusterView,
    settings: &RunSettings,
) -> Vec<PlannedPartition> {
    let plan = plan(view, &PlanRequest { partitions: Some(partitions), ..settings.plan_request() });
    all_planned(topology, &plan)
}

/// Whether a run has anything to do with the partition.
fn concerns_a_run(decided: &PartitionDecision) -> bool {
    decided.reason != Reason::Filtered && !is_led_as_wanted(decided)
}

/// If nobody in particular is wanted, any leader will do.
fn is_led_as_wanted(decided: &PartitionDecision) -> bool {
    match decided.decision {
        Verdict::Stay => true,
        Verdict::Skip => matches!(decided.reason, Reason::NoPrimary | Reason::PriorityElectionDisabled),
        Verdict::Move { .. } => false,
    }
}

/// Every decision of a plan: first the transfers in their order, then the others in order of partition.
fn in_order(plan: &Plan) -> impl Iterator<Item = &PartitionDecision> {
    let decision = |id: PartitionId| {
        let at = plan.decisions.binary_search_by_key(&id, |decision| decision.partition).ok()?;
        plan.decisions.get(at)
    };
    let moves = plan.transfers.iter().filter_map(move |transfer| decision(transfer.partition));
    moves.chain(plan.decisions.iter().filter(|d| !matches!(d.decision, Verdict::Move { .. })))
}

/// Every partition that a plan was made for, as a dry run shows it.
pub fn all_planned(topology: &Topology, plan: &Plan) -> Vec<PlannedPartition> {
    let asked_for = in_order(plan).filter(|decided| decided.reason != Reason::Filtered);
    asked_for.map(|decided| planned(topology, decided)).collect()
}

fn planned(topology: &Topology, decided: &PartitionDecision) -> PlannedPartition {
    let seen = topology.partition(decided.partition);
    let candidates = match &decided.decision {
        Verdict::Move { to, alternatives, .. } => {
            std::iter::once(*to).chain(alternatives.iter().copied()).collect()
        }
        Verdict::Stay | Verdict::Skip => Vec::new(),
    };
    let primary =
        seen.and_then(|partition| partition.preferred_leader).filter(|_| !is_led_as_wanted(decided));
    PlannedPartition {
        partition: decided.partition,
        leader: decided.current,
        term: seen.and_then(|partition| partition.epoch).map_or(0, |epoch| epoch.term),
        desired: decided.desired.or(primary).or(decided.current),
        result: candidates.is_empty().then(|| untouched(decided)),
        candidates,
        lag_entries: decided.lag_entries,
        lag_bytes: decided.lag_bytes,
        reason: decided.reason,
        detail: decided.detail.clone(),
    }
}

/// The result to report for a partition that is left as it is.
fn untouched(decided: &PartitionDecision) -> PartitionResult {
    if is_led_as_wanted(decided) {
        return PartitionResult::AlreadyLeader;
    }
    match decided.reason {
        Reason::PrimaryLagging | Reason::TargetLagging => PartitionResult::LagTooHigh,
        Reason::NoLeader if decided.current.is_some() => PartitionResult::NoResponse,
        Reason::NoLeader => PartitionResult::NoLeader,
        Reason::NotReplicating => PartitionResult::NotReplicating,
        Reason::NotMember => PartitionResult::NotMember,
        Reason::PrimaryUnreachable | Reason::TargetUnreachable => PartitionResult::Unreachable,
        Reason::NoCandidate => match decided.hindrance {
            Some(Hindrance::Lagging) => PartitionResult::LagTooHigh,
            Some(Hindrance::NotReplicating) => PartitionResult::NotReplicating,
            Some(Hindrance::Unavailable) | None => PartitionResult::Unreachable,
        },
        Reason::NoPrimary
        | Reason::PriorityElectionDisabled
        | Reason::Paused
        // Only a broker that the request names is skipped because it is drained.
        | Reason::Drained
        | Reason::Capped
        | Reason::Filtered
        | Reason::BudgetSpent => PartitionResult::Cancelled,
        // The best of those that can lead already does.
        Reason::AlreadyLeader
        | Reason::Misplaced
        | Reason::Uneven
        | Reason::Overloaded
        | Reason::EvenAlready
        | Reason::Override => PartitionResult::AlreadyLeader,
    }
}

/// What became of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr, VariantNames)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum PartitionResult {
    Transferred,
    AlreadyLeader,
    Cancelled,
    LagTooHigh,
    Unreachable,
    NoResponse,
    NotMember,
    NotReplicating,
    TransferInProgress,
    ReplicationTimedOut,
    TimeoutNowExhausted,
    LeaderChanged,
    LeaderInitializing,
    NoLeader,
    PauseFailed,
}

impl PartitionResult {
    /// The name that metrics use as a label.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether the partition is led as wanted.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Transferred | Self::AlreadyLeader)
    }

    /// Whether it may soon change by itself: an election is under way, or a broker has just come back.
    pub fn may_pass(self) -> bool {
        matches!(self, Self::NoLeader | Self::NoResponse | Self::Unreachable | Self::NotReplicating)
    }

    /// Whether asking again soon may have a better outcome.
    pub fn is_worth_a_retry(self) -> bool {
        matches!(
            self,
            Self::Unreachable
                | Self::NoResponse
                | Self::NotReplicating
                | Self::TransferInProgress
                | Self::ReplicationTimedOut
                | Self::TimeoutNowExhausted
                | Self::LeaderChanged
                | Self::LeaderInitializing
                | Self::PauseFailed
        )
    }
}

/// A leader's answer, translated into the run's result names, and the obstacle if the answer names one.
/// `planned` is why the partition was to be moved.
pub fn result_of(answer: StepDown, planned: Reason) -> (PartitionResult, Option<Reason>) {
    let of_target = |of_named, of_primary| match planned {
        Reason::Override => Some(of_named),
        // It was not meant for its primary, so the reason to move it stays.
        Reason::Uneven | Reason::Overloaded | Reason::Drained | Reason::Capped => None,
        _ => Some(of_primary),
    };
    match answer {
        StepDown::Transferred => (PartitionResult::Transferred, None),
        StepDown::AlreadyLeader => (PartitionResult::AlreadyLeader, None),
        StepDown::LagTooHigh => {
            (PartitionResult::LagTooHigh, of_target(Reason::TargetLagging, Reason::PrimaryLagging))
        }
        StepDown::Unreachable => {
            (PartitionResult::Unreachable, of_target(Reason::TargetUnreachable, Reason::PrimaryUnreachable))
        }
        StepDown::TransferInProgress => (PartitionResult::TransferInProgress, None),
        StepDown::ReplicationTimedOut => (PartitionResult::ReplicationTimedOut, None),
        StepDown::TimeoutNowExhausted => (PartitionResult::TimeoutNowExhausted, None),
        StepDown::NotLeader | StepDown::LeaderChanged => (PartitionResult::LeaderChanged, None),
        StepDown::LeaderInitializing => (PartitionResult::LeaderInitializing, None),
        StepDown::PauseFailed => (PartitionResult::PauseFailed, None),
        StepDown::NotReplicating => (PartitionResult::NotReplicating, Some(Reason::NotReplicating)),
        StepDown::UnknownPartition | StepDown::NotMember => {
            (PartitionResult::NotMember, Some(Reason::NotMember))
        }
        StepDown::Unspecified => (PartitionResult::NoResponse, None),
    }
}

/// What became of one partition, in full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    pub result: PartitionResult,
    pub reason: Option<Reason>,
    pub detail: String,
    pub from: Option<NodeId>,
    pub to: Option<NodeId>,
    /// Who led when the run was done with it, according to the topology.
    pub leader: Option<NodeId>,
    /// Who should lead, by what was known then; `None` for the broker that the plan names.
    pub desired: Option<NodeId>,
    /// How long old leaders held writes back.
    pub frozen_us: Option<u64>,
    /// How the time of all its transfers was spent.
    pub phases: Option<Phases>,
}

impl Outcome {
    /// Describes a partition that was handed over as a plan would have, had it known which brokers its leader
    /// could not use. `primary` is the partition's.
    pub fn in_hindsight(
        self,
        planned: &PlannedPartition,
        primary: Option<NodeId>,
        passed_over: &[PassedOver],
    ) -> Self {
        if planned.reason == Reason::Drained {
            // It had to leave, whoever took it. If the request names a broker that could not take it, the
            // plan says why.
            return match planned.desired.filter(|named| !planned.candidates.contains(named)) {
                Some(named) => Self { desired: Some(named), detail: planned.detail.clone(), ..self },
                None => Self { desired: self.to, ..self },
            };
        }
        let why =
            |node: NodeId| passed_over.iter().find(|passed| passed.node_id == node.0).map(PassedOver::why);
        // A plan knows about lag and silence, but not that a broker would be asked in vain.
        let known_obstacle = |node: NodeId| result_of(why(node)?, Reason::Misplaced).1;
        // The broker that should lead is not necessarily asked first.
        let mut by_merit = planned.desired.into_iter().chain(planned.candidates.iter().copied());
        let best = by_merit.find(|node| known_obstacle(*node).is_none());
        let reason = primary.and_then(known_obstacle).or(self.reason);
        match best.or(planned.desired) {
            Some(desired) if self.to != Some(desired) => {
                let missed = match why(desired) {
                    Some(StepDown::ReplicationTimedOut) => "did not catch up in time",
                    Some(StepDown::TimeoutNowExhausted) => "did not win its election in time",
                    None if planned.candidates.first() != Some(&desired) => "was lately asked in vain",
                    _ => "did not take over",
                };
                let detail = format!("{}; broker {desired} was to lead it, but {missed}", self.detail);
                Self { desired: Some(desired), reason, detail, ..self }
            }
            desired => Self { desired, reason, ..self },
        }
    }

    /// A partition that went to a broker other than the one that should lead it is not where it was meant to
    /// be.
    pub fn judged(self) -> Self {
        let is_elsewhere = self.result == PartitionResult::Transferred && self.to != self.desired;
        let result = if is_elsewhere { PartitionResult::LeaderChanged } else { self.result };
        Self { result, ..self }
    }
}

/// Time spent in each phase of transfers, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phases {
    /// Until targets answered.
    pub probe_us: u64,
    /// Until they had nearly caught up. Writes were served meanwhile.
    pub catch_up_us: u64,
    /// While writes were held back, until targets had every entry.
    pub freeze_us: u64,
    /// While targets stood for election.
    pub election_us: u64,
}

impl From<TransferPhases> for Phases {
    fn from(phases: TransferPhases) -> Self {
        let TransferPhases { probe_us, catch_up_us, freeze_us, election_us } = phases;
        Self { probe_us, catch_up_us, freeze_us, election_us }
    }
}

impl std::ops::Add for Phases {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            probe_us: self.probe_us.saturating_add(other.probe_us),
            catch_up_us: self.catch_up_us.saturating_add(other.catch_up_us),
            freeze_us: self.freeze_us.saturating_add(other.freeze_us),
            election_us: self.election_us.saturating_add(other.election_us),
        }
    }
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "lowercase")]
pub enum RunResult {
    /// Every partition was transferred, or already led as wanted.
    Completed,
    /// It was stopped early.
    Cancelled,
    /// At least one partition is not led as wanted.
    Failed,
}

impl RunResult {
    /// Derived from the outcomes of all partitions.
    pub fn of(outcomes: &[&Outcome], cancel_requested: bool) -> Self {
        let stopped = |outcome: &&Outcome| {
            outcome.result == PartitionResult::Cancelled
                && (cancel_requested || outcome.reason == Some(Reason::BudgetSpent))
        };
        if outcomes.iter().any(stopped) {
            Self::Cancelled
        } else if outcomes.iter().all(|outcome| outcome.result.is_success()) {
            Self::Completed
        } else {
            Self::Failed
        }
    }

    /// The name that metrics and the log use.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
pub(crate) mod tests;
