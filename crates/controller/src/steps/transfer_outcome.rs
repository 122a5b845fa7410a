//! Translates a leader's response to a transfer into an outcome. Pure.

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::PassedOver;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;

use super::outcome::{Outcome, PartitionResult};
use super::planned::PlannedPartition;
use crate::planner::Reason;

/// The result for a leader's response, and the obstacle if the response names one. `planned` is the reason
/// for the move.
pub(crate) fn result_of(response: StepDown, planned: Reason) -> (PartitionResult, Option<Reason>) {
    let of_target = |of_named, of_preferred| match planned {
        Reason::Override => Some(of_named),
        // The target was not the preferred leader, so the reason for the move stays.
        Reason::Uneven | Reason::Overloaded | Reason::Drained | Reason::Capped => None,
        _ => Some(of_preferred),
    };
    match response {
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

/// Reviews a completed transfer. The desired leader becomes the one that the planner would have chosen, had
/// it known which candidates the old leader passed over. If another broker got the partition, the result is
/// `LeaderChanged`.
pub(crate) fn review_transfer(
    mut outcome: Outcome,
    planned: &PlannedPartition,
    preferred_leader: Option<NodeId>,
    passed_over: &[PassedOver],
) -> Outcome {
    debug_assert_eq!(outcome.result, PartitionResult::Transferred);
    if planned.reason == Reason::Drained {
        // Any broker will do, unless the request names one that could not take over. Then the plan says why.
        let named = planned.desired.filter(|named| !planned.candidates.contains(named));
        outcome.desired = named.or(outcome.to);
        if named.is_some() {
            outcome.detail.clone_from(&planned.detail);
        }
    } else {
        let why =
            |node: NodeId| passed_over.iter().find(|passed| passed.node_id == node.0).map(PassedOver::why);
        // The planner avoids lagging and unreachable replicas, but cannot foresee a failed attempt.
        let foreseeable = |node: NodeId| result_of(why(node)?, Reason::Misplaced).1;
        // The desired leader is not always the first candidate.
        let mut by_merit = planned.desired.into_iter().chain(planned.candidates.iter().copied());
        outcome.desired = by_merit.find(|node| foreseeable(*node).is_none()).or(planned.desired);
        outcome.reason = preferred_leader.and_then(foreseeable).or(outcome.reason);
        if let Some(desired) = outcome.desired.filter(|desired| outcome.to != Some(*desired)) {
            let failure = match why(desired) {
                Some(StepDown::ReplicationTimedOut) => "did not catch up in time",
                Some(StepDown::TimeoutNowExhausted) => "did not win its election in time",
                None if planned.candidates.first() != Some(&desired) => "failed a recent transfer",
                _ => "did not take over",
            };
            outcome.detail = format!("{}; broker {desired} should lead it, but {failure}", outcome.detail);
        }
    }
    if outcome.to != outcome.desired {
        outcome.result = PartitionResult::LeaderChanged;
    }
    outcome
}
