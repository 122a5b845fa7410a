//! A run as it is stored. Pure. The names of serialized fields and variants are fixed.
//!
//! A run consists of a head, an immutable plan, and an append-only journal of what happened to its
//! partitions. So even with 10,000 partitions, progress never rewrites more than a few records. [`Run`]
//! assembles the three.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::clock::timestamp;
use crate::jobs::{ActiveJob, Summary};
use crate::planner::{Policy, Reason};
use crate::run_settings::RunSettings;
use crate::steps::Sent;
use crate::steps::outcome::{Outcome, PartitionResult};
use crate::steps::planned::PlannedPartition;

/// A run's summary.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RunHead {
    pub(crate) id: u64,
    /// RFC 3339.
    pub(crate) started_at: String,
    pub(crate) settings: RunSettings,
    /// Fingerprint of the plan.
    pub(crate) fingerprint: String,
    /// Stored only when the run ends. Until then [`ActiveJob`] has it.
    pub(crate) cancel_requested: bool,
    pub(crate) finished_at: Option<String>,
    pub(crate) result: Option<RunResult>,
    /// The number of partitions with each result; empty until the run has ended.
    pub(crate) results: BTreeMap<String, u64>,
    /// What limited the plan as a whole. Earlier versions do not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) note: Option<String>,
    /// What the run is waiting for. Earlier versions do not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waiting: Option<String>,
}

impl Summary for RunHead {
    type Transition = Transition;

    fn sealed(self, cancel_requested: bool) -> Self {
        assert!(self.finished_at.is_some() && self.result.is_some(), "a finished run has a result");
        Self { cancel_requested, ..self }
    }
}

impl RunHead {
    /// The head of a new run.
    pub(crate) fn new(id: u64, settings: &RunSettings, fingerprint: &str, now: SystemTime) -> Self {
        Self {
            id,
            started_at: timestamp(now),
            settings: settings.clone(),
            fingerprint: fingerprint.to_owned(),
            ..Self::default()
        }
    }

    /// Takes over a request to cancel from the active run's record, if that is about this run.
    pub(crate) fn merge_active(&mut self, active: Option<&ActiveJob>) {
        self.cancel_requested |= active.is_some_and(|active| active.id == self.id && active.cancel_requested);
    }
}

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum RunResult {
    /// Every partition is balanced.
    Completed,
    /// It was stopped early.
    Cancelled,
    /// At least one partition is unbalanced.
    Failed,
}

impl RunResult {
    pub(crate) fn of(outcomes: &[&Outcome], cancel_requested: bool) -> Self {
        let was_halted = |outcome: &&Outcome| {
            outcome.result == PartitionResult::Cancelled
                && (cancel_requested || outcome.reason == Some(Reason::BudgetSpent))
        };
        if outcomes.iter().any(was_halted) {
            Self::Cancelled
        } else if outcomes.iter().all(|outcome| outcome.result.is_success()) {
            Self::Completed
        } else {
            Self::Failed
        }
    }

    /// The name in metrics and logs.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// Balanced partitions with one leader and reason. There may be thousands, so only their ids are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unchanged {
    pub(crate) leader: NodeId,
    pub(crate) reason: Reason,
    pub(crate) partitions: Vec<PartitionId>,
}

/// One entry of a run's journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Transition {
    /// The partition's step may begin at any moment. Durable before its command is sent.
    Next(PartitionId),
    /// The step has begun. The command does not wait for this entry, so a takeover may miss it.
    Begun(PartitionId),
    /// The step has ended. A later entry of this kind corrects an earlier one.
    Ended(PartitionId, Outcome),
}

/// The furthest [`Transition`] of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepState {
    Next,
    Begun,
    Ended(Outcome),
}

/// A run, assembled from its stored records.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Run {
    pub(crate) head: RunHead,
    /// In the order of execution.
    pub(crate) plan: Vec<PlannedPartition>,
    pub(crate) unchanged: Vec<Unchanged>,
    states: HashMap<PartitionId, StepState>,
}

impl Run {
    /// `journal` must be in order.
    pub(crate) fn assemble(
        head: RunHead,
        plan: Vec<PlannedPartition>,
        journal: impl IntoIterator<Item = Transition>,
    ) -> Self {
        let known = |planned: &PlannedPartition| {
            Some((planned.partition, StepState::Ended(planned.known_outcome()?)))
        };
        let states = plan.iter().filter_map(known).collect();
        let mut run = Self { head, plan, unchanged: Vec::new(), states };
        for transition in journal {
            run.apply(transition);
        }
        run
    }

    /// Applies a journal entry, and returns its partition. A partition's state never goes back.
    pub(crate) fn apply(&mut self, transition: Transition) -> PartitionId {
        match transition {
            Transition::Next(partition) => {
                self.states.entry(partition).or_insert(StepState::Next);
                partition
            }
            Transition::Begun(partition) => {
                if self.outcome(partition).is_none() {
                    self.states.insert(partition, StepState::Begun);
                }
                partition
            }
            Transition::Ended(partition, outcome) => {
                self.states.insert(partition, StepState::Ended(outcome));
                partition
            }
        }
    }

    /// Whether every partition of the plan has an outcome.
    pub(crate) fn is_complete(&self) -> bool {
        self.plan.iter().all(|planned| self.outcome(planned.partition).is_some())
    }

    /// Fills in the head's result.
    pub(crate) fn end(&mut self, at: SystemTime, cancel_requested: bool) -> RunResult {
        assert!(self.is_complete(), "a run ends only when every partition has an outcome");
        let outcomes: Vec<&Outcome> =
            self.states.keys().filter_map(|partition| self.outcome(*partition)).collect();
        let result = RunResult::of(&outcomes, cancel_requested);
        let mut results = BTreeMap::new();
        for (_, result) in self.results() {
            *results.entry(result.name().to_owned()).or_default() += 1;
        }
        self.head.finished_at = Some(timestamp(at));
        self.head.result = Some(result);
        self.head.results = results;
        self.head.waiting = None;
        result
    }

    /// The partitions that were balanced when the run was planned.
    pub(crate) fn unchanged_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.unchanged.iter().flat_map(|group| group.partitions.iter().copied())
    }

    /// The result of each partition that has one, in no order.
    pub(crate) fn results(&self) -> impl Iterator<Item = (PartitionId, PartitionResult)> {
        let ended = self.states.keys().filter_map(|id| Some((*id, self.outcome(*id)?.result)));
        let uncorrected = self.unchanged_partitions().filter(|id| self.outcome(*id).is_none());
        ended.chain(uncorrected.map(|id| (id, PartitionResult::AlreadyLeader)))
    }

    /// New outcomes for the partitions whose leader has changed since their step ended, or since they were
    /// planned as unchanged. With them, the run's result does not contradict the topology.
    pub(crate) fn corrections(&self, topology: &Topology) -> Vec<(PartitionId, Outcome)> {
        let planned = self.plan.iter().filter_map(|planned| {
            let outcome = self.outcome(planned.partition)?.clone();
            Some((planned.partition, outcome.desired.or(planned.desired), outcome))
        });
        let unchanged = self.unchanged.iter().flat_map(|group| {
            let leader = Some(group.leader);
            let outcome =
                Outcome::unmoved(PartitionResult::AlreadyLeader, group.reason, String::new(), leader);
            let outcome = Outcome { desired: leader, ..outcome };
            group.partitions.iter().map(move |partition| (*partition, leader, outcome.clone()))
        });
        let corrected = planned.chain(unchanged).filter_map(|(partition, desired, outcome)| {
            let leader = topology.partition(partition).and_then(|partition| partition.leader);
            Some((partition, self.correct(partition, outcome, desired, leader)?))
        });
        corrected.collect()
    }

    /// The outcome to report now that `leader` leads; `None` if `outcome` still holds.
    fn correct(
        &self,
        partition: PartitionId,
        outcome: Outcome,
        desired: Option<NodeId>,
        leader: Option<NodeId>,
    ) -> Option<Outcome> {
        let was_balanced = outcome.result.is_success();
        let reported = outcome.to.filter(|_| was_balanced).or(outcome.leader);
        // It may have got a leader at the very moment that the step gave up.
        let elected_late = outcome.result == PartitionResult::NoLeader && leader.is_some();
        if leader == reported && !elected_late {
            return None;
        }
        let now = leader.map_or_else(
            || "it has no leader now".to_owned(),
            |leader| format!("broker {leader} leads it now"),
        );
        let detail = match reported.filter(|_| was_balanced) {
            Some(reported) => format!("partition {partition} was led by broker {reported}, but {now}"),
            None => format!("{}; {now}", outcome.detail),
        };
        let any_will_do =
            matches!(outcome.reason, Some(Reason::NoPrimary | Reason::PriorityElectionDisabled));
        let result = match leader {
            Some(_) if any_will_do || leader == desired => PartitionResult::AlreadyLeader,
            _ if was_balanced || elected_late => PartitionResult::LeaderChanged,
            _ => outcome.result,
        };
        let reason = match (result, leader) {
            (PartitionResult::AlreadyLeader, _) if !any_will_do => Some(Reason::AlreadyLeader),
            (PartitionResult::LeaderChanged, Some(_)) => Some(match self.head.settings.policy {
                Policy::Primary => Reason::Misplaced,
                Policy::EvenCount => Reason::Uneven,
                Policy::Records | Policy::Load => Reason::Overloaded,
            }),
            (PartitionResult::LeaderChanged, None) => Some(Reason::NoLeader),
            _ => outcome.reason,
        };
        Some(Outcome { result, reason, detail, to: None, leader, ..outcome })
    }

    /// `None` until something has happened to the partition.
    pub(crate) fn state(&self, partition: PartitionId) -> Option<&StepState> {
        self.states.get(&partition)
    }

    pub(crate) fn outcome(&self, partition: PartitionId) -> Option<&Outcome> {
        match self.state(partition)? {
            StepState::Ended(outcome) => Some(outcome),
            StepState::Next | StepState::Begun => None,
        }
    }

    /// What the journal says about the command of a step that has not ended.
    pub(crate) fn sent(&self, partition: PartitionId) -> Sent {
        match self.state(partition) {
            Some(StepState::Next) => Sent::Maybe,
            Some(StepState::Begun) => Sent::Yes,
            Some(StepState::Ended(_)) | None => Sent::No,
        }
    }

    /// The outcomes of the plan's partitions, as far as their steps have ended.
    pub(crate) fn planned_outcomes(&self) -> impl Iterator<Item = (PartitionId, &Outcome)> {
        self.plan.iter().filter_map(|planned| Some((planned.partition, self.outcome(planned.partition)?)))
    }

    /// How long the steps that have ended froze writes.
    pub(crate) fn frozen(&self) -> Duration {
        let frozen = self.planned_outcomes().filter_map(|(_, outcome)| outcome.frozen_us);
        Duration::from_micros(frozen.fold(0, u64::saturating_add))
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
