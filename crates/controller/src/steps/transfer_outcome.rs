//! Translates a leader's response to a transfer into an outcome. Pure.

use evenkeel_protocol::has_bug;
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

/// Compares a completed transfer with the plan. If another broker than the desired one got the partition, the result
/// is `LeaderChanged`, and says why the old leader passed the desired one over.
pub(crate) fn review_transfer(
    mut outcome: Outcome,
    planned: &PlannedPartition,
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
        outcome.desired = if has_bug!(NextBestCountsAsTarget) { outcome.to } else { planned.desired };
        if let Some(desired) = outcome.desired.filter(|desired| outcome.to != Some(*desired)) {
            let why = passed_over.iter().find(|passed| passed.node_id == desired.0).map(PassedOver::why);
            let failure = match why {
                Some(StepDown::Unreachable) => "did not respond",
                Some(StepDown::LagTooHigh | StepDown::ReplicationTimedOut) => "did not catch up in time",
                Some(StepDown::TimeoutNowExhausted) => "did not win its election in time",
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
