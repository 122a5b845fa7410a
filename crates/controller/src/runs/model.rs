//! A run as it is stored, and as the API shows it. Pure.
//!
//! What is stored is a head, the plan in chunks that never change, and a journal of what happened to
//! partitions, whose records are only ever added. So a run of 10,000 partitions never rewrites more than a
//! few of them. [`Run`] puts all of that together.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use crate::clock::timestamp;
use crate::planner::{Policy, Reason};
use crate::runs::plan::{LeftAlone, Outcome, PartitionResult, Phases, PlannedPartition, RunResult};
use crate::runs::request::RunSettings;

/// The run that is under way in the cluster, and which gateway carries it out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveRun {
    pub id: u64,
    /// The gateway. Empty if the last one has stopped in order.
    pub owner: String,
    /// Grows for as long as the owner lives, and continues from there with the next one.
    pub beat: u64,
    pub cancel_requested: bool,
}

/// What there is to say about a run as a whole.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunHead {
    pub id: u64,
    /// RFC 3339.
    pub started_at: String,
    pub settings: RunSettings,
    /// Fingerprint of the plan.
    pub fingerprint: String,
    pub cancel_requested: bool,
    pub finished_at: Option<String>,
    pub result: Option<RunResult>,
    /// Partitions by result; empty until the run has ended.
    pub results: BTreeMap<String, u64>,
}

/// One entry of a run's journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transition {
    /// Its turn comes soon. A gateway that takes the run over cannot tell whether it has come.
    Next(PartitionId),
    /// Its leader is being asked.
    Begun(PartitionId),
    /// The run is done with it.
    Ended(PartitionId, Outcome),
}

/// A run, assembled from what is stored.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    pub head: RunHead,
    /// In the order in which it is carried out.
    pub plan: Vec<PlannedPartition>,
    pub left_alone: Vec<LeftAlone>,
    pub states: HashMap<PartitionId, PartitionRunState>,
}

/// How far a partition has got. Those to which nothing has happened have no state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionRunState {
    Next,
    Begun,
    Ended(Outcome),
}

/// Whether the run has asked a partition's leader to hand over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked {
    No,
    /// By a gateway that is gone and had no time to note it, if at all.
    Perhaps,
    Yes,
}

impl RunHead {
    /// The head of a run that begins.
    pub fn new(id: u64, settings: &RunSettings, fingerprint: &str, now: SystemTime) -> Self {
        Self {
            id,
            started_at: timestamp(now),
            settings: settings.clone(),
            fingerprint: fingerprint.to_owned(),
            cancel_requested: false,
            finished_at: None,
            result: None,
            results: BTreeMap::new(),
        }
    }

    /// Adds what the record of the active run says about it. The head of a run says that it has to stop only
    /// once it has stopped.
    pub fn under_way_as(mut self, active: Option<&ActiveRun>) -> Self {
        self.cancel_requested |= active.is_some_and(|active| active.id == self.id && active.cancel_requested);
        self
    }
}

impl Run {
    /// Assembles a run from what is stored. The journal has to be in order.
    pub fn assemble(
        head: RunHead,
        plan: Vec<PlannedPartition>,
        journal: impl IntoIterator<Item = Transition>,
    ) -> Self {
        let decided = plan.iter().filter_map(|planned| {
            Some((planned.partition, PartitionRunState::Ended(outcome_of_plan(planned)?)))
        });
        let states = decided.collect();
        let mut run = Self { head, plan, left_alone: Vec::new(), states };
        for transition in journal {
            run.take(transition);
        }
        run
    }

    /// See [`RunHead::under_way_as`].
    pub fn under_way_as(self, active: Option<&ActiveRun>) -> Self {
        Self { head: self.head.under_way_as(active), ..self }
    }

    /// Takes in an entry of the journal, and returns the partition that it is about.
    pub fn take(&mut self, transition: Transition) -> PartitionId {
        match transition {
            Transition::Next(partition) => {
                self.states.entry(partition).or_insert(PartitionRunState::Next);
                partition
            }
            Transition::Begun(partition) => {
                if self.outcome(partition).is_none() {
                    self.states.insert(partition, PartitionRunState::Begun);
                }
                partition
            }
            Transition::Ended(partition, outcome) => {
                self.states.insert(partition, PartitionRunState::Ended(outcome));
                partition
            }
        }
    }

    /// Ends the run at this time. All partitions that took part must be done with.
    pub fn end(&mut self, at: SystemTime, cancel_requested: bool) -> RunResult {
        let result = RunResult::of(&self.outcomes().collect::<Vec<_>>(), cancel_requested);
        self.head.finished_at = Some(timestamp(at));
        self.head.result = Some(result);
        self.head.results = self.results();
        result
    }

    /// Partitions by result, once all that took part have one.
    pub fn results(&self) -> BTreeMap<String, u64> {
        let left_alone = self.left_alone.iter().flat_map(|group| &group.partitions);
        let still_so = left_alone.filter(|partition| self.outcome(**partition).is_none());
        let still_so = still_so.map(|_| PartitionResult::AlreadyLeader);
        let mut results = BTreeMap::new();
        for result in self.outcomes().map(|outcome| outcome.result).chain(still_so) {
            *results.entry(result.name().to_owned()).or_default() += 1;
        }
        results
    }

    /// What became of all partitions that are done with.
    pub fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.states.values().filter_map(|state| match state {
            PartitionRunState::Ended(outcome) => Some(outcome),
            PartitionRunState::Next | PartitionRunState::Begun => None,
        })
    }

    /// Partitions that have got another leader, or lost theirs, since they were done with or left alone, and
    /// what to say about them instead, so that the run does not contradict the topology at its end.
    pub fn overtaken(&self, topology: &Topology) -> Vec<(PartitionId, Outcome)> {
        let taking_part = self.plan.iter().filter_map(|planned| {
            let outcome = self.outcome(planned.partition)?.clone();
            Some((planned.partition, outcome.desired.or(planned.desired), outcome))
        });
        let left_alone = self.left_alone.iter().flat_map(|group| {
            let outcome = Outcome {
                result: PartitionResult::AlreadyLeader,
                reason: Some(group.reason),
                detail: String::new(),
                from: Some(group.leader),
                to: None,
                leader: Some(group.leader),
                desired: Some(group.leader),
                frozen_us: None,
                phases: None,
            };
            group.partitions.iter().map(move |partition| (*partition, Some(group.leader), outcome.clone()))
        });
        let overtaken = taking_part.chain(left_alone).filter_map(|(partition, desired, outcome)| {
            let leader = topology.partition(partition).and_then(|shown| shown.leader);
            let was_well_led = outcome.result.is_success();
            let believed = outcome.to.filter(|_| was_well_led).or(outcome.leader);
            // It may have got a leader at the very moment that this was reported.
            let was_given_up = outcome.result == PartitionResult::NoLeader && leader.is_some();
            if leader == believed && !was_given_up {
                return None;
            }
            let since = leader.map_or_else(
                || "it has no leader since".to_owned(),
                |leader| format!("broker {leader} leads it since"),
            );
            let detail = match believed.filter(|_| was_well_led) {
                Some(believed) => format!("partition {partition} was led by broker {believed}, and {since}"),
                None => format!("{}; {since}", outcome.detail),
            };
            let anybody_will_do =
                matches!(outcome.reason, Some(Reason::NoPrimary | Reason::PriorityElectionDisabled));
            let result = match leader {
                Some(_) if anybody_will_do || leader == desired => PartitionResult::AlreadyLeader,
                _ if was_well_led || was_given_up => PartitionResult::LeaderChanged,
                _ => outcome.result,
            };
            let reason = match (result, leader) {
                (PartitionResult::AlreadyLeader, _) if !anybody_will_do => Some(Reason::AlreadyLeader),
                (PartitionResult::LeaderChanged, Some(_)) => Some(match self.head.settings.policy {
                    Policy::Primary => Reason::Misplaced,
                    Policy::EvenCount => Reason::Uneven,
                    Policy::Records => Reason::Overloaded,
                }),
                (PartitionResult::LeaderChanged, None) => Some(Reason::NoLeader),
                _ => outcome.reason,
            };
            Some((partition, Outcome { result, reason, detail, to: None, leader, ..outcome }))
        });
        overtaken.collect()
    }

    /// What became of the partition, once it is done with.
    pub fn outcome(&self, partition: PartitionId) -> Option<&Outcome> {
        match self.states.get(&partition) {
            Some(PartitionRunState::Ended(outcome)) => Some(outcome),
            Some(PartitionRunState::Next | PartitionRunState::Begun) | None => None,
        }
    }

    /// Whether the leader of a partition that is not done with has been asked, as far as the journal tells.
    pub fn asked(&self, partition: PartitionId) -> Asked {
        match self.states.get(&partition) {
            Some(PartitionRunState::Next) => Asked::Perhaps,
            Some(PartitionRunState::Begun) => Asked::Yes,
            Some(PartitionRunState::Ended(_)) | None => Asked::No,
        }
    }

    /// How long all transfers so far have held writes back.
    pub fn frozen(&self) -> Duration {
        let frozen = self.plan.iter().filter_map(|planned| self.outcome(planned.partition)?.frozen_us);
        Duration::from_micros(frozen.sum())
    }
}

/// The outcome of a partition about which the plan left nothing open.
pub fn outcome_of_plan(planned: &PlannedPartition) -> Option<Outcome> {
    Some(Outcome {
        result: planned.result?,
        reason: Some(planned.reason),
        detail: planned.detail.clone(),
        from: planned.leader,
        to: None,
        leader: planned.leader,
        desired: planned.desired,
        frozen_us: None,
        phases: None,
    })
}

/// Zeebe 8.10 names the tenant of every partition; we have only one.
const PHYSICAL_TENANT: &str = "default";

/// One run, as the API shows it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RunJson {
    rebalance_id: u64,
    started_at: String,
    dry_run: bool,
    cancel_requested: bool,
    partitions: Vec<PartitionRunJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    finished_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<RunResult>,
    policy: serde_json::Value,
    /// Fingerprint of the plan.
    plan: String,
}

/// One partition of a run, as the API shows it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PartitionRunJson {
    partition_id: u32,
    physical_tenant_id: &'static str,
    current_leader: Option<String>,
    desired_leader: String,
    progress: Progress,
    result: Option<PartitionResult>,
    lag_entries: Option<u64>,
    lag_bytes: Option<u64>,
    from: Option<String>,
    to: Option<String>,
    gap_ms: Option<f64>,
    phases: Option<PhasesJson>,
    reason: Option<Reason>,
    detail: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct PhasesJson {
    probe_ms: f64,
    catch_up_ms: f64,
    freeze_ms: f64,
    election_ms: f64,
}

impl From<Phases> for PhasesJson {
    fn from(phases: Phases) -> Self {
        Self {
            probe_ms: millis(phases.probe_us),
            catch_up_ms: millis(phases.catch_up_us),
            freeze_ms: millis(phases.freeze_us),
            election_ms: millis(phases.election_us),
        }
    }
}

fn millis(us: u64) -> f64 {
    us as f64 / 1000.0
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Progress {
    Pending,
    Transferring,
    Completed,
}

fn text(node: NodeId) -> String {
    node.to_string()
}

impl RunJson {
    /// A stored run.
    pub fn of(run: &Run) -> Self {
        let taking_part =
            run.plan.iter().map(|planned| partition_json(planned, run.states.get(&planned.partition)));
        let left_alone = run.left_alone.iter().flat_map(|group| {
            let partitions = group.partitions.iter();
            partitions.map(|partition| left_alone_json(*partition, group, run.outcome(*partition)))
        });
        let mut partitions: Vec<PartitionRunJson> = taking_part.chain(left_alone).collect();
        partitions.sort_by_key(|partition| partition.partition_id);
        let head = &run.head;
        Self {
            rebalance_id: head.id,
            started_at: head.started_at.clone(),
            dry_run: false,
            cancel_requested: head.cancel_requested,
            partitions,
            finished_at: head.finished_at.clone(),
            result: head.result,
            policy: head.settings.policy_shown(),
            plan: head.fingerprint.clone(),
        }
    }

    /// A run that will not take place: id 0, nothing begun.
    pub fn dry(
        settings: &RunSettings,
        fingerprint: &str,
        plan: Vec<PlannedPartition>,
        now: SystemTime,
    ) -> Self {
        let head = RunHead::new(0, settings, fingerprint, now);
        Self { dry_run: true, ..Self::of(&Run::assemble(head, plan, [])) }
    }
}

/// How far the partition has got, if the run includes it.
pub fn partition_of_run(run: &Run, partition: PartitionId) -> Option<PartitionRunJson> {
    if let Some(planned) = run.plan.iter().find(|planned| planned.partition == partition) {
        return Some(partition_json(planned, run.states.get(&partition)));
    }
    let group = run.left_alone.iter().find(|group| group.partitions.contains(&partition))?;
    Some(left_alone_json(partition, group, run.outcome(partition)))
}

/// `overtaken` is what has happened to it since.
fn left_alone_json(
    partition: PartitionId,
    group: &LeftAlone,
    overtaken: Option<&Outcome>,
) -> PartitionRunJson {
    PartitionRunJson {
        partition_id: partition.0,
        physical_tenant_id: PHYSICAL_TENANT,
        current_leader: overtaken.map_or(Some(group.leader), |outcome| outcome.leader).map(text),
        desired_leader: text(group.leader),
        progress: Progress::Completed,
        result: Some(overtaken.map_or(PartitionResult::AlreadyLeader, |outcome| outcome.result)),
        lag_entries: Some(0),
        lag_bytes: Some(0),
        from: Some(text(group.leader)),
        to: None,
        gap_ms: None,
        phases: None,
        reason: overtaken.and_then(|outcome| outcome.reason).or(Some(group.reason)),
        detail: Some(overtaken.map_or_else(|| still_led(partition, group), |outcome| outcome.detail.clone())),
    }
}

/// Why nothing was done. What the plan said about each of these partitions is not stored, since there may be
/// thousands.
fn still_led(partition: PartitionId, LeftAlone { leader, reason, .. }: &LeftAlone) -> String {
    let why = match reason {
        Reason::NoPrimary | Reason::PriorityElectionDisabled => "may lead it, as others may",
        Reason::Drained => "is the next best, since its primary is drained",
        Reason::Capped => "keeps it, since no better broker may lead more",
        Reason::EvenAlready | Reason::NoCandidate => "keeps it: no move would make this more even",
        _ => "leads it, as wanted",
    };
    format!("partition {partition}: broker {leader} {why}")
}

fn partition_json(planned: &PlannedPartition, state: Option<&PartitionRunState>) -> PartitionRunJson {
    let outcome = match state {
        Some(PartitionRunState::Ended(outcome)) => Some(outcome),
        Some(PartitionRunState::Next | PartitionRunState::Begun) | None => None,
    };
    // Also a broker that has come to lead without being asked.
    let leads_now = outcome.filter(|outcome| outcome.result.is_success()).and_then(|outcome| outcome.to);
    let current = outcome.map_or(planned.leader, |outcome| leads_now.or(outcome.leader));
    let planned_for = planned.desired.or(planned.leader);
    let wanted = outcome.and_then(|outcome| outcome.desired).or(planned_for);
    // This is the lag of the broker that the plan names.
    let lag = |lag: Option<u64>| lag.filter(|_| wanted == planned_for);
    PartitionRunJson {
        partition_id: planned.partition.0,
        physical_tenant_id: PHYSICAL_TENANT,
        current_leader: current.map(text),
        desired_leader: wanted.map_or_else(String::new, text),
        progress: match state {
            None | Some(PartitionRunState::Next) => Progress::Pending,
            Some(PartitionRunState::Begun) => Progress::Transferring,
            Some(PartitionRunState::Ended(_)) => Progress::Completed,
        },
        result: outcome.map(|outcome| outcome.result),
        lag_entries: lag(planned.lag_entries),
        lag_bytes: lag(planned.lag_bytes),
        from: outcome.map_or(planned.leader, |outcome| outcome.from).map(text),
        to: outcome.map_or(planned.candidates.first().copied(), |outcome| outcome.to).map(text),
        gap_ms: outcome.and_then(|outcome| outcome.frozen_us).map(millis),
        phases: outcome.and_then(|outcome| outcome.phases).map(PhasesJson::from),
        reason: outcome.and_then(|outcome| outcome.reason).or(Some(planned.reason)),
        detail: outcome
            .map_or_else(|| Some(planned.detail.clone()), |outcome| Some(outcome.detail.clone()))
            .filter(|detail| !detail.is_empty()),
    }
}

/// `GET /cluster/v2/rebalance`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BalanceJson {
    state: &'static str,
    partitions: Vec<PartitionBalance>,
    /// In the answer to a dry run: what a run would do, as in Zeebe.
    pub running_rebalance: Option<RunJson>,
    last_completed_rebalance: Option<RunJson>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PartitionBalance {
    partition_id: u32,
    physical_tenant_id: &'static str,
    current_leader: Option<String>,
    desired_leader: String,
    state: &'static str,
}

/// How balanced the cluster is, and what is being done about it.
pub fn balance(topology: &Topology, running: Option<&Run>, last: Option<&Run>) -> BalanceJson {
    let transferring = |partition: PartitionId| running.is_some_and(|run| run.asked(partition) == Asked::Yes);
    let partitions: Vec<PartitionBalance> = topology
        .partitions
        .iter()
        .map(|partition| PartitionBalance {
            partition_id: partition.id.0,
            physical_tenant_id: PHYSICAL_TENANT,
            current_leader: partition.leader.map(text),
            desired_leader: partition
                .desired_leader(topology.priority_election)
                .map_or_else(String::new, text),
            state: if transferring(partition.id) {
                "TRANSFERRING"
            } else if partition.is_balanced(topology.priority_election) {
                "BALANCED"
            } else {
                "UNBALANCED"
            },
        })
        .collect();
    let state = if running.is_some_and(|run| run.head.finished_at.is_none()) {
        "BALANCING"
    } else if partitions.iter().all(|partition| partition.state == "BALANCED") {
        "BALANCED"
    } else {
        "UNBALANCED"
    };
    BalanceJson {
        state,
        partitions,
        running_rebalance: running.map(RunJson::of),
        last_completed_rebalance: last.map(RunJson::of),
    }
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
