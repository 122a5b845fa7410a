//! Turns the outcome of a transfer into the result and message of a step-down response.

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;

use super::machine::Outcome;
use crate::replica::Replica;

pub fn code(outcome: &Outcome) -> Code {
    match outcome {
        Outcome::Transferred => Code::Transferred,
        Outcome::LagTooHigh { .. } => Code::LagTooHigh,
        Outcome::NotReplicating => Code::NotReplicating,
        Outcome::Unreachable(_) => Code::Unreachable,
        Outcome::PauseFailed => Code::PauseFailed,
        Outcome::ReplicationTimedOut => Code::ReplicationTimedOut,
        Outcome::TimeoutNowExhausted(_) => Code::TimeoutNowExhausted,
        Outcome::LeaderChanged(_) => Code::LeaderChanged,
    }
}

pub fn message(replica: &Replica, target: NodeId, outcome: &Outcome) -> String {
    let (partition, me) = (replica.partition(), replica.node());
    match outcome {
        Outcome::Transferred => format!("partition {partition} moved from broker {me} to broker {target}"),
        Outcome::LagTooHigh { entries, bytes } => format!(
            "partition {partition} stays on broker {me}: broker {target} lags by {entries} entries ({} bytes); \
             rebalance again when its non-replicated records are near 0",
            bytes.map_or_else(|| "unknown".to_owned(), |bytes| bytes.to_string())
        ),
        Outcome::Unreachable(reason) => {
            format!("partition {partition} stays on broker {me}: broker {target} is not reachable ({reason})")
        }
        Outcome::NotReplicating => format!(
            "partition {partition} stays on broker {me}: broker {target} has not responded to this leader yet; rebalance \
             again when it accepts entries"
        ),
        Outcome::PauseFailed => format!(
            "partition {partition} stays on broker {me}: writes in flight did not complete in time to pause new \
             ones; rebalance again under less load, or when more replicas respond"
        ),
        Outcome::ReplicationTimedOut => format!(
            "partition {partition} stays on broker {me}: broker {target} did not catch up in time; rebalance again \
             under less load"
        ),
        Outcome::TimeoutNowExhausted(reason) => {
            let reads = if replica.has_void_lease() {
                "; until the leader changes, reads ask a majority first"
            } else {
                ""
            };
            format!(
                "partition {partition} stays on broker {me}: broker {target} was asked to lead, but {reason}{reads}"
            )
        }
        Outcome::LeaderChanged(Some(leader)) => {
            format!("partition {partition} was taken over by broker {leader} meanwhile")
        }
        Outcome::LeaderChanged(None) => format!("partition {partition} lost its leader meanwhile"),
    }
}
