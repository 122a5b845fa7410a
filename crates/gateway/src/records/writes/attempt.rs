//! Interprets a broker's response to one attempt of a write.

use std::time::Duration;

use evenkeel_cluster::topology::SeenLeader;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::internal::v1::{Misrouted, outcome, write_result};
use evenkeel_protocol::v1::{BatchResult, RequestId};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, OperationResult, WriteResponse};
use evenkeel_protocol::{ClusterUuid, NodeId, OUTCOME_RECORDS_BYTES_MAX, PartitionId, Position, Revision};

use crate::links::write_stream::Completion;
use crate::metric_definitions;
use crate::records::cluster_identity::{revision, set_revision};
use crate::records::replay::RetryReason;
use crate::refusals::Refusal;

/// What a known outcome means for the caller.
pub(crate) fn applied(
    outcome: outcome::Outcome,
    cluster: Option<ClusterUuid>,
) -> Result<outcome::Applied, Refusal> {
    match outcome {
        outcome::Outcome::Applied(applied) => Ok(applied),
        outcome::Outcome::PreconditionFailed(failed) => {
            let outcome::PreconditionFailed { operation, current_version, current_position } = failed;
            Err(match cluster.filter(|_| current_position > 0) {
                Some(cluster) => {
                    let current = Revision { cluster, position: Position(current_position) };
                    Refusal::RevisionDiffers { operation, current_version, current }
                }
                None => Refusal::PreconditionFailed { operation, current_version },
            })
        }
        outcome::Outcome::Fenced(outcome::Fenced { current_token }) => {
            metric_definitions::fenced_writes().increment(1);
            Err(Refusal::Fenced { current_token })
        }
        outcome::Outcome::Superseded(newer) => {
            Err(Refusal::Superseded { last_sequence: newer.last_sequence })
        }
        outcome::Outcome::NotIncremented(outcome::NotIncremented { operation, overflows }) => {
            Err(if overflows { Refusal::Overflow { operation } } else { Refusal::NotANumber { operation } })
        }
        outcome::Outcome::Malformed(malformed) if malformed.request_id_reused => {
            Err(Refusal::RequestIdReused)
        }
        outcome::Outcome::Malformed(outcome::Malformed { locked_operation: Some(operation), .. }) => {
            Err(Refusal::KeyLocked { operation })
        }
        outcome::Outcome::Malformed(malformed) if malformed.gets_too_large => {
            let problem = format!(
                "the gets have found more than {OUTCOME_RECORDS_BYTES_MAX} bytes, and nothing was written; send them in a \
                 batch of only gets without conditions, and make the writes depend on their revisions"
            );
            Err(Refusal::invalid("GETS_TOO_LARGE", "operations", problem))
        }
        outcome::Outcome::Malformed(malformed) if malformed.rewrites_too_large => {
            Err(Refusal::invalid("BATCH_TOO_LARGE", "operations", malformed.reason))
        }
        outcome::Outcome::Malformed(malformed) => Err(Refusal::BrokerMisbehaved { detail: malformed.reason }),
    }
}

/// Which results of a batch carry more than a version. The outcome lists sums and records without their operations.
pub(crate) struct Shape {
    operations: usize,
    increments: Vec<usize>,
    gets: Vec<usize>,
}

impl Shape {
    pub(crate) fn of(operations: &[BatchOperation]) -> Self {
        let indexes = |of: fn(&Operation) -> bool| -> Vec<usize> {
            (0..operations.len()).filter(|at| operations[*at].operation.as_ref().is_some_and(of)).collect()
        };
        Self {
            operations: operations.len(),
            increments: indexes(|operation| matches!(operation, Operation::Increment(_))),
            gets: indexes(|operation| matches!(operation, Operation::Get(_))),
        }
    }

    /// The response to the applied batch with the request id `id`.
    pub(crate) fn response(
        self,
        partition: PartitionId,
        id: RequestId,
        outcome::Applied { position, results, values, records, token, .. }: outcome::Applied,
        cluster: Option<ClusterUuid>,
    ) -> Result<WriteResponse, Refusal> {
        let Self { operations, increments, mut gets } = self;
        if results.len() != operations {
            let detail = format!("{} results for {operations} operations", results.len());
            return Err(Refusal::BrokerMisbehaved { detail });
        }
        let extended = |BatchResult { version, existed }| OperationResult {
            version,
            existed,
            value: None,
            record: None,
        };
        let mut results: Vec<_> = results.into_iter().map(extended).collect();
        increments.into_iter().zip(values).for_each(|(at, value)| results[at].value = Some(value));
        gets.retain(|at| results[*at].existed);
        if records.len() != gets.len() {
            // A late retry: the partition has forgotten what the gets found. Another retry would not help.
            return Err(Refusal::OutcomeUnknown { partition, id, id_given: false });
        }
        for (at, mut record) in gets.into_iter().zip(records) {
            set_revision(&mut record, cluster);
            results[at].record = Some(record);
        }
        let revision = revision(cluster, position);
        Ok(WriteResponse { partition_id: partition.0, position, results, revision, token })
    }
}

/// One attempt: who was asked, who led according to the published view, and the result.
pub(crate) struct Attempted {
    pub(crate) target: Option<NodeId>,
    pub(crate) seen: SeenLeader,
    pub(crate) attempt: Attempt,
}

/// The result of one attempt.
pub(crate) enum Attempt {
    Known(outcome::Outcome),
    Refused(Refusal),
    Misrouted(Misrouted),
    DiskFull(String),
    Retry(RetryReason),
}

impl From<Completion> for Attempt {
    fn from(ended: Completion) -> Self {
        match ended {
            Completion::NotSent => Self::Retry(RetryReason::NotSent),
            Completion::Overdue(pause) => Self::Retry(RetryReason::Overloaded(pause)),
            Completion::Unknown => Self::Retry(RetryReason::Disconnected),
            Completion::Responded(result) => Self::from(result),
        }
    }
}

impl From<write_result::Result> for Attempt {
    fn from(result: write_result::Result) -> Self {
        match result {
            write_result::Result::Outcome(outcome) => match outcome.outcome {
                Some(outcome::Outcome::Malformed(outcome::Malformed {
                    misrouted: Some(misrouted), ..
                })) => Self::Misrouted(misrouted),
                Some(outcome) => Self::Known(outcome),
                None => Self::Retry(RetryReason::UnknownOutcome),
            },
            write_result::Result::NotLeader(not) => {
                Self::Retry(RetryReason::NotLeader { hint: not.leader.map(NodeId), term: not.term })
            }
            write_result::Result::Refused(refused) => match refused.reason() {
                Reason::Overloaded => Self::Retry(RetryReason::Overloaded(Duration::ZERO)),
                Reason::DiskFull => Self::DiskFull(refused.detail),
                Reason::Stopped | Reason::UnknownPartition => Self::Retry(RetryReason::Stopped),
                Reason::TooLarge => {
                    Self::Refused(Refusal::invalid("BATCH_TOO_LARGE", "operations", refused.detail))
                }
                Reason::Malformed => Self::Refused(Refusal::BrokerMisbehaved { detail: refused.detail }),
                Reason::UnknownOutcome | Reason::Storage | Reason::Unspecified => {
                    Self::Retry(RetryReason::UnknownOutcome)
                }
            },
        }
    }
}
