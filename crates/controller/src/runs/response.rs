//! Converts stored runs into the HTTP API's types. Pure.
//!
//! The stored enums are separate from the API's, so that neither format can change the other by accident.

use evenkeel_api::load::PlannedBroker;
use evenkeel_api::rebalance as api;
use evenkeel_cluster::expected_pause;
use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_protocol::{NodeId, PartitionId};

use super::model::{Run, RunHead, RunResult, StepState, Unchanged};
use crate::planner::{BrokerLoad, Policy, Reason};
use crate::run_settings::RunSettings;
use crate::steps::Sent;
use crate::steps::outcome::{PartitionResult, Phases};
use crate::steps::planned::{PlannedPartition, TOO_FAR};

/// How balanced the cluster is, with the active run and the last one.
pub(super) fn balance(topology: &Topology, running: Option<&Run>, last: Option<&Run>) -> api::Balance {
    let judged = crate::balance::judge(topology);
    let by_priority = judged.rules.policy == Policy::Primary;
    // A partition without a leader has no move, but may have a preferred leader.
    let desired = |partition: &PartitionView| {
        judged
            .desired_leader(partition.id, partition.leader)
            .or(partition.preferred_leader.filter(|_| by_priority))
    };
    let is_transferring =
        |partition: &PartitionView| running.is_some_and(|run| run.sent(partition.id) == Sent::Yes);
    let partition = |partition: &PartitionView| {
        let state = if is_transferring(partition) {
            api::PartitionState::Transferring
        } else if judged.accepts(partition.id, partition.leader) {
            api::PartitionState::Balanced
        } else {
            api::PartitionState::Unbalanced
        };
        api::PartitionBalance {
            partition_id: partition.id.0,
            physical_tenant_id: Default::default(),
            current_leader: partition.leader.map(text),
            desired_leader: desired(partition).map_or_else(String::new, text),
            state: state.into(),
        }
    };
    let state = if running.is_some_and(|run| run.head.finished_at.is_none()) {
        api::BalanceState::Balancing
    } else if judged.is_balanced() && !topology.partitions.iter().any(is_transferring) {
        api::BalanceState::Balanced
    } else {
        api::BalanceState::Unbalanced
    };
    api::Balance {
        state: state.into(),
        partitions: topology.partitions.iter().map(partition).collect(),
        running_rebalance: running.map(run),
        last_completed_rebalance: last.map(run),
    }
}

pub(super) fn summary(head: RunHead) -> api::RunSummary {
    api::RunSummary {
        rebalance_id: head.id,
        started_at: head.started_at,
        finished_at: head.finished_at,
        result: head.result.map(|result| run_result(result).into()),
        cancel_requested: head.cancel_requested,
        policy: policy(&head.settings).into(),
        plan: head.fingerprint,
        results: head.results,
    }
}

pub(super) fn run(run: &Run) -> api::Run {
    let planned = run.plan.iter().map(|planned| planned_partition(run, planned));
    let unchanged = run.unchanged.iter().flat_map(|group| {
        group.partitions.iter().map(move |partition| unchanged_partition(run, *partition, group))
    });
    let mut partitions: Vec<api::RunPartition> = planned.chain(unchanged).collect();
    partitions.sort_by_key(|partition| partition.partition_id);
    let head = &run.head;
    api::Run {
        rebalance_id: head.id,
        started_at: head.started_at.clone(),
        dry_run: false,
        cancel_requested: head.cancel_requested,
        partitions,
        finished_at: head.finished_at.clone(),
        result: head.result.map(|result| run_result(result).into()),
        policy: policy(&head.settings).into(),
        plan: head.fingerprint.clone(),
        brokers: Vec::new(),
        note: head.note.clone(),
        waiting: head.waiting.clone(),
    }
}

/// A run that has not begun, with the pause that each move will cause.
pub(super) fn dry_run(planned: &Run, topology: &Topology) -> api::Run {
    let mut shown = api::Run { dry_run: true, ..run(planned) };
    for step in &planned.plan {
        if let Some((partition, target)) = topology.partition(step.partition).zip(step.candidates.first())
            && let Ok(at) =
                shown.partitions.binary_search_by_key(&step.partition.0, |shown| shown.partition_id)
        {
            let pause = expected_pause(topology.transfer_round_trip(partition, *target));
            shown.partitions[at].expected_pause_ms = pause.as_millis().try_into().ok();
        }
    }
    shown
}

pub(super) fn planned_broker(broker: &BrokerLoad) -> PlannedBroker {
    PlannedBroker {
        node_id: broker.node.0,
        leaders_before: broker.leaders_before,
        leaders_after: broker.leaders_after,
        load_before: broker.load_before.into(),
        load_after: broker.load_after.into(),
    }
}

/// `None` if the run does not include the partition.
pub(super) fn partition(run: &Run, partition: PartitionId) -> Option<api::RunPartition> {
    if let Some(planned) = run.plan.iter().find(|planned| planned.partition == partition) {
        return Some(planned_partition(run, planned));
    }
    let group = run.unchanged.iter().find(|group| group.partitions.contains(&partition))?;
    Some(unchanged_partition(run, partition, group))
}

fn planned_partition(run: &Run, planned: &PlannedPartition) -> api::RunPartition {
    let outcome = run.outcome(planned.partition);
    let new_leader = outcome.filter(|outcome| outcome.result.is_success()).and_then(|outcome| outcome.to);
    let current = outcome.map_or(planned.leader, |outcome| new_leader.or(outcome.leader));
    let planned_for = planned.desired.or(planned.leader);
    let desired = outcome.and_then(|outcome| outcome.desired).or(planned_for);
    // The stored lag is that of the broker that the plan names.
    let lag = |lag: Option<u64>| lag.filter(|_| desired == planned_for);
    let progress = match run.state(planned.partition) {
        None | Some(StepState::Next) => api::Progress::Pending,
        Some(StepState::Begun) => api::Progress::Transferring,
        Some(StepState::Ended(_)) => api::Progress::Completed,
    };
    let reason = outcome.and_then(|outcome| outcome.reason).unwrap_or(planned.reason);
    let is_too_far = outcome.is_some_and(|outcome| (outcome.result, reason) == TOO_FAR);
    let detail = outcome.map_or(&planned.detail, |outcome| &outcome.detail);
    api::RunPartition {
        partition_id: planned.partition.0,
        physical_tenant_id: Default::default(),
        current_leader: current.map(text),
        desired_leader: desired.map_or_else(String::new, text),
        progress: progress.into(),
        result: outcome.map(|outcome| partition_result(outcome.result).into()),
        lag_entries: lag(planned.lag_entries),
        lag_bytes: lag(planned.lag_bytes),
        from: outcome.map_or(planned.leader, |outcome| outcome.from).map(text),
        to: outcome.map_or(planned.candidates.first().copied(), |outcome| outcome.to).map(text),
        gap_ms: outcome.and_then(|outcome| outcome.frozen_us).map(millis),
        phases: outcome.and_then(|outcome| outcome.phases).map(phases),
        reason: Some(if is_too_far { "TOO_FAR" } else { reason.name() }.to_owned()),
        expected_pause_ms: None,
        detail: (!detail.is_empty()).then(|| detail.clone()),
    }
}

fn unchanged_partition(run: &Run, partition: PartitionId, group: &Unchanged) -> api::RunPartition {
    let correction = run.outcome(partition);
    let result = correction.map_or(PartitionResult::AlreadyLeader, |outcome| outcome.result);
    api::RunPartition {
        partition_id: partition.0,
        current_leader: correction.map_or(Some(group.leader), |outcome| outcome.leader).map(text),
        desired_leader: text(group.leader),
        progress: api::Progress::Completed.into(),
        result: Some(partition_result(result).into()),
        lag_entries: Some(0),
        lag_bytes: Some(0),
        from: Some(text(group.leader)),
        reason: Some(correction.and_then(|outcome| outcome.reason).unwrap_or(group.reason).name().to_owned()),
        detail: Some(
            correction.map_or_else(|| why_unchanged(partition, group), |outcome| outcome.detail.clone()),
        ),
        ..api::RunPartition::default()
    }
}

/// Stands in for the planner's explanation, which is not stored for unchanged partitions.
/// The compatibility fixtures compare these sentences with those of earlier releases.
fn why_unchanged(partition: PartitionId, Unchanged { leader, reason, .. }: &Unchanged) -> String {
    let why = match reason {
        Reason::NoPrimary | Reason::PriorityElectionDisabled => "may lead it, as others may",
        Reason::Drained => "is the next best, since its preferred leader is drained",
        Reason::Splitting => "keeps it while it is being split",
        Reason::Capped => "keeps it, since no better broker may lead more",
        Reason::EvenAlready | Reason::NoCandidate => "keeps it: no move would make this more even",
        _ => "leads it, as wanted",
    };
    format!("partition {partition}: broker {leader} {why}")
}

/// A drain is no policy that can be requested, but it explains why the leaders moved.
fn policy(settings: &RunSettings) -> api::RunPolicy {
    if settings.is_drain { api::RunPolicy::Drain } else { settings.policy.into() }
}

fn run_result(result: RunResult) -> api::RunResult {
    match result {
        RunResult::Completed => api::RunResult::Completed,
        RunResult::Cancelled => api::RunResult::Cancelled,
        RunResult::Failed => api::RunResult::Failed,
    }
}

fn partition_result(result: PartitionResult) -> api::PartitionResult {
    match result {
        PartitionResult::Transferred => api::PartitionResult::Transferred,
        PartitionResult::AlreadyLeader => api::PartitionResult::AlreadyLeader,
        PartitionResult::Cancelled => api::PartitionResult::Cancelled,
        PartitionResult::LagTooHigh => api::PartitionResult::LagTooHigh,
        PartitionResult::Unreachable => api::PartitionResult::Unreachable,
        PartitionResult::NoResponse => api::PartitionResult::NoResponse,
        PartitionResult::NotMember => api::PartitionResult::NotMember,
        PartitionResult::NotReplicating => api::PartitionResult::NotReplicating,
        PartitionResult::TransferInProgress => api::PartitionResult::TransferInProgress,
        PartitionResult::ReplicationTimedOut => api::PartitionResult::ReplicationTimedOut,
        PartitionResult::TimeoutNowExhausted => api::PartitionResult::TimeoutNowExhausted,
        PartitionResult::LeaderChanged => api::PartitionResult::LeaderChanged,
        PartitionResult::LeaderInitializing => api::PartitionResult::LeaderInitializing,
        PartitionResult::NoLeader => api::PartitionResult::NoLeader,
        PartitionResult::PauseFailed => api::PartitionResult::PauseFailed,
    }
}

fn phases(phases: Phases) -> api::Phases {
    api::Phases {
        probe_ms: millis(phases.probe_us),
        catch_up_ms: millis(phases.catch_up_us),
        freeze_ms: millis(phases.freeze_us),
        election_ms: millis(phases.election_us),
    }
}

fn millis(us: u64) -> f64 {
    us as f64 / 1000.0
}

/// Zeebe's API gives node ids as strings.
fn text(node: NodeId) -> String {
    node.to_string()
}
