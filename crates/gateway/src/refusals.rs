//! The errors that clients of the gateway see: gRPC statuses with `ErrorInfo`, and with `RetryInfo` or
//! `BadRequest` where they help.

use std::collections::HashMap;
use std::time::Duration;

use evenkeel_controller::backups::NotRecorded;
use evenkeel_controller::pools::Refused;
use evenkeel_protocol::internal::v1::Recovery;
use evenkeel_protocol::v1::{RequestId, WriteError};
use evenkeel_protocol::{ClusterUuid, ERROR_DOMAIN, NodeId, PartitionId, Revision};
use evenkeel_transport::Denied;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::limit::Full;

/// When a client should retry after an exhausted budget.
const RETRY_WHEN_FULL: Duration = Duration::from_millis(200);
/// When a client should retry at the earliest after its request was shed. A sooner attempt would meet the same queue,
/// with less time left.
pub(crate) const RETRY_WHEN_OVERLOADED: Duration = Duration::from_secs(1);
/// When a client should retry after a full disk: an operator has to free space first.
const RETRY_WHEN_DISK_FULL: Duration = Duration::from_secs(5);
/// When a client whose partition had no leader should try again.
const RETRY_WHEN_LEADERLESS: Duration = Duration::from_millis(500);
/// The `last` of [`Refusal::Unavailable`] if the partition responded, but did not serve the key.
pub(crate) const MISROUTED: &str = "misrouted";

/// Why the cluster does not answer for records. Nothing was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Lack {
    #[error(
        "the cluster awaits a restore, and serves no record until then; retry. An operator restores it with \
         `evenkeel restore BACKUP`, or accepts the records as they are with `evenkeel restore --abandon`"
    )]
    RestoreAwaited,
    #[error(
        "the cluster is being restored, and serves no record until that has ended; retry. If the restore was interrupted, \
         `evenkeel health` prints the command that continues it, and `evenkeel restore --abandon` gives it up"
    )]
    RestoreUnfinished,
    #[error(
        "partition {0} has recovered from a loss, and serves no record until its lost writes are restored; retry. An operator \
         runs `evenkeel restore BACKUP --lost-writes`, or accepts the records as they are with `evenkeel restore --abandon --partition {0}`"
    )]
    LostWrites(PartitionId),
}

/// Why a request could not be carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Full(#[from] Full),
    #[error("the request did not arrive within {} s; send it again", .waited.as_secs())]
    RequestLate { waited: Duration },
    #[error(
        "the broker that leads partition {partition} can take no more requests now, or the network to it cannot carry them; \
         retry later"
    )]
    BrokerOverloaded { partition: PartitionId, pause: Duration },
    #[error("this connection has used its share, and {0}")]
    ShareOfCallsUsed(Full),
    #[error(
        "the gateway is behind with this connection's requests, or its stream has as many in flight as it may; retry \
         later, and send fewer at once"
    )]
    GatewayOverloaded,
    #[error(
        "the watcher read nothing for {} while changes were waiting; read faster, and resume after the last position \
         received", humantime::format_duration(*.timeout)
    )]
    SlowWatcher { timeout: Duration },
    #[error(
        "the client read no responses for {}; read them while you write, and resend writes without a response with the same request ids",
        humantime::format_duration(*.timeout)
    )]
    ResponsesUnread { timeout: Duration },
    #[error("partition {partition} is changing leader, and {full}")]
    ParkedFull { partition: PartitionId, full: Full },
    #[error("partition {partition} takes no writes: {detail}")]
    DiskFull { partition: PartitionId, broker: NodeId, detail: String },
    #[error("no broker has been reached yet; check cluster.brokers and that the brokers run")]
    NoTopology,
    #[error(
        "partition {partition} had no leader that could take the request in time ({last}); retry, and if that \
         lasts, `evenkeel health` names the remedy"
    )]
    Unavailable { partition: PartitionId, last: &'static str },
    #[error(
        "partition {partition} did not respond in time; retry, and if that lasts, `evenkeel health` names the remedy"
    )]
    ReadTimedOut { partition: PartitionId },
    #[error(
        "the write to partition {partition} may or may not have taken effect; retry it with the same request id \
         (client {}, sequence {}) or read the record", .id.client_id, .id.sequence
    )]
    OutcomeUnknown { partition: PartitionId, id: RequestId, id_given: bool },
    #[error(
        "a newer request of the same client id was applied before (sequence {last_sequence}); use a growing \
         sequence and one client id for each concurrent request"
    )]
    Superseded { last_sequence: u64 },
    #[error("precondition of operation {operation} does not hold: {}", describe_version(*.current_version))]
    PreconditionFailed { operation: u32, current_version: u64 },
    #[error("precondition of operation {operation} does not hold: the record's revision is {current}")]
    RevisionDiffers { operation: u32, current_version: u64, current: Revision },
    #[error(
        "precondition of operation {operation} does not hold: the revision is from cluster {theirs}, and this is \
         cluster {ours}; read the record again"
    )]
    ForeignRevision { operation: u32, theirs: ClusterUuid, ours: ClusterUuid },
    #[error(
        "a different write was already applied under this request id, and this one was not; give each write a new \
         sequence, and each process a random client id of its own"
    )]
    RequestIdReused,
    #[error("partition {partition} does not exist: the cluster has 1 to {partitions_count}")]
    UnknownPartition { partition: u32, partitions_count: u32 },
    #[error("{what} is {actual} bytes, at most {limit} are allowed; make it smaller or raise {setting}")]
    TooLarge {
        reason: &'static str,
        what: String,
        field: String,
        actual: usize,
        limit: usize,
        setting: &'static str,
    },
    #[error("{problem}")]
    Invalid { reason: &'static str, field: String, problem: String },
    #[error(
        "changes of partition {partition} are kept from position {first_available_position} on; list the \
         records again and watch from there"
    )]
    OutOfRange { partition: PartitionId, first_available_position: u64 },
    #[error(
        "partition {partition} has never been at position {after}, which is from another cluster, or from before its disks were restored; \
         list the records again and watch from there"
    )]
    BeyondEnd { partition: PartitionId, after: u64, first_available_position: u64, recoveries: Vec<Recovery> },
    #[error(
        "the watch had not begun in partition {partition}, which had no leader, and would miss changes; list the records again and watch from there"
    )]
    NotBegun { partition: PartitionId },
    #[error(
        "the positions or the page token are from cluster {theirs}, and this is {}; check the gateway's address, or \
         list the records again and watch from there", describe_cluster(*.ours)
    )]
    ForeignCursor { theirs: ClusterUuid, ours: Option<ClusterUuid> },
    #[error(
        "the shard has passed to another owner, whose token is {current_token}; nothing was written: stop working on \
         the shard"
    )]
    Fenced { current_token: u64 },
    #[error(
        "the cluster is starting and has no UUID yet, and nothing was done; retry, and if that lasts, start all \
         brokers"
    )]
    UuidPending,
    #[error(
        "operation {operation}: the record is a key lock, and nothing was written; change its value with a write that \
         keeps the TTL, or delete it to break the lock"
    )]
    KeyLocked { operation: u32 },
    #[error(
        "the key is in partition {partition}, which the watch or its positions do not cover; read the record again and \
         watch from there"
    )]
    KeyElsewhere { partition: PartitionId },
    #[error(
        "partition {partition} has handed keys to partition {child}, and this watch would miss their changes; list the \
         records again and watch from there"
    )]
    KeysMoved { partition: PartitionId, child: PartitionId },
    #[error(
        "operation {operation}: the record is not a decimal int64, and nothing was written; put a number, or delete it"
    )]
    NotANumber { operation: u32 },
    #[error(
        "operation {operation}: the sum does not fit an int64, and nothing was written; add less, or put a new number"
    )]
    Overflow { operation: u32 },
    #[error(
        "partition {partition} has been split since the first page; list it and its child from the start, or list all partitions"
    )]
    ListedPartitionSplit { partition: PartitionId },
    #[error(
        "the keys are changing their partition, because of a split or a new co-location; retry, and if that lasts, \
         `evenkeel health` names the remedy"
    )]
    Misrouted,
    #[error("this gateway has yet to learn which keys are co-located, and nothing was done; retry")]
    RoutingUnknown,
    #[error("found no instant at which all partitions could be read: {problem}; retry")]
    NoCut { problem: String },
    #[error(
        "no lock is granted until a restore of the cluster has finished; retry, or see `evenkeel health`"
    )]
    Restoring,
    #[error(transparent)]
    Lacks(Lack),
    /// The cluster's state does not allow it.
    #[error("{problem}")]
    Conflict { reason: &'static str, problem: String },
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error(transparent)]
    Pool(#[from] Refused),
    #[error(transparent)]
    Backup(#[from] NotRecorded),
    #[error("the gateway is stopping; connect to another one or wait for it to return")]
    Stopping,
    #[error(
        "this gateway reaches no majority of the brokers and no leader; connect to another one, or wait for the \
         brokers to return"
    )]
    Isolated,
    #[error("invalid response from a broker: {detail}")]
    BrokerMisbehaved { detail: String },
}

fn describe_version(current: u64) -> String {
    match current {
        0 => "there is no such record".to_owned(),
        current => format!("the record's version is {current}"),
    }
}

fn describe_cluster(cluster: Option<ClusterUuid>) -> String {
    cluster.map_or_else(|| "a cluster without a UUID".to_owned(), |uuid| format!("cluster {uuid}"))
}

impl Refusal {
    /// An `INVALID_ARGUMENT`.
    pub(crate) fn invalid(
        reason: &'static str,
        field: impl Into<String>,
        problem: impl Into<String>,
    ) -> Self {
        Self::Invalid { reason, field: field.into(), problem: problem.into() }
    }

    /// Turns an unknown outcome into a retryable timeout. Only for idempotent writes.
    pub(crate) fn repeatable(self) -> Self {
        match self {
            Self::OutcomeUnknown { partition, .. } => Self::ReadTimedOut { partition },
            other => other,
        }
    }

    /// Whether clients send more requests than the cluster can take.
    pub(crate) fn is_overload(&self) -> bool {
        matches!(self.classify().1, "TOO_MANY_IN_FLIGHT" | "BYTES_IN_FLIGHT_FULL" | "BROKER_OVERLOADED")
    }

    /// Whether a condition on a revision did not hold.
    pub(crate) fn is_lost_revision(&self) -> bool {
        matches!(
            self,
            Self::PreconditionFailed { .. } | Self::RevisionDiffers { .. } | Self::ForeignRevision { .. }
        )
    }

    /// The status code, the reason, and when the same request may succeed if it is sent again. That is `None` if a
    /// retry cannot help.
    fn classify(&self) -> (Code, &'static str, Option<Duration>) {
        let exhausted = |reason, after| (Code::ResourceExhausted, reason, Some(after));
        let unavailable = |reason| (Code::Unavailable, reason, Some(RETRY_WHEN_LEADERLESS));
        match self {
            Self::Full(full) | Self::ParkedFull { full, .. } => exhausted(full.limit.reason, RETRY_WHEN_FULL),
            Self::ShareOfCallsUsed(full) => exhausted(full.limit.reason, RETRY_WHEN_OVERLOADED),
            Self::GatewayOverloaded => exhausted("TOO_MANY_IN_FLIGHT", RETRY_WHEN_OVERLOADED),
            Self::RequestLate { .. } => (Code::DeadlineExceeded, "REQUEST_LATE", None),
            Self::BrokerOverloaded { pause, .. } => {
                exhausted("BROKER_OVERLOADED", RETRY_WHEN_FULL.max(*pause))
            }
            Self::SlowWatcher { .. } => (Code::ResourceExhausted, "SLOW_WATCHER", None),
            Self::ResponsesUnread { .. } => exhausted("ANSWERS_UNTAKEN", RETRY_WHEN_FULL),
            Self::DiskFull { .. } => exhausted("DISK_FULL", RETRY_WHEN_DISK_FULL),
            Self::NoTopology | Self::UuidPending => unavailable("NO_TOPOLOGY"),
            Self::Isolated | Self::Unavailable { .. } => unavailable("NO_LEADER"),
            Self::ReadTimedOut { .. } => unavailable("NO_ANSWER"),
            // With the client's own id a retry is safe. With ours, a client that retries blindly writes
            // twice.
            Self::OutcomeUnknown { id_given: true, .. } => {
                (Code::Aborted, "OUTCOME_UNKNOWN", Some(RETRY_WHEN_LEADERLESS))
            }
            Self::OutcomeUnknown { id_given: false, .. } => (Code::Unknown, "OUTCOME_UNKNOWN", None),
            Self::Superseded { .. } => (Code::InvalidArgument, "SUPERSEDED", None),
            Self::RequestIdReused => (Code::InvalidArgument, "REQUEST_ID_REUSED", None),
            Self::PreconditionFailed { .. } | Self::RevisionDiffers { .. } | Self::ForeignRevision { .. } => {
                (Code::FailedPrecondition, "PRECONDITION_FAILED", None)
            }
            Self::UnknownPartition { .. } => (Code::NotFound, "UNKNOWN_PARTITION", None),
            Self::TooLarge { reason, .. } | Self::Invalid { reason, .. } => {
                (Code::InvalidArgument, reason, None)
            }
            Self::NotBegun { .. }
            | Self::KeyElsewhere { .. }
            | Self::KeysMoved { .. }
            | Self::OutOfRange { .. }
            | Self::BeyondEnd { .. }
            | Self::ListedPartitionSplit { .. }
            | Self::ForeignCursor { .. } => (Code::OutOfRange, "POSITION_NOT_AVAILABLE", None),
            Self::Fenced { .. } => (Code::FailedPrecondition, "FENCED", None),
            Self::KeyLocked { .. } => (Code::FailedPrecondition, "KEY_LOCKED", None),
            Self::NotANumber { .. } => (Code::FailedPrecondition, "NOT_A_NUMBER", None),
            Self::Overflow { .. } => (Code::FailedPrecondition, "OVERFLOW", None),
            Self::Misrouted => (Code::Unavailable, "NO_TOPOLOGY", Some(Duration::ZERO)),
            Self::RoutingUnknown => (Code::Unavailable, "NO_TOPOLOGY", Some(Duration::from_millis(100))),
            Self::NoCut { .. } => unavailable("NO_CUT"),
            Self::Restoring | Self::Lacks(_) => unavailable("RESTORING"),
            Self::Conflict { reason, .. } => (Code::FailedPrecondition, reason, None),
            Self::Denied(denied) if denied.is_forbidden() => (Code::PermissionDenied, denied.reason(), None),
            Self::Denied(denied) => (Code::Unauthenticated, denied.reason(), None),
            Self::Pool(refused) => {
                let (code, reason) = refused.code_and_reason();
                match refused {
                    Refused::Busy => (code, reason, Some(RETRY_WHEN_FULL)),
                    Refused::Stopping | Refused::Store(_) => (code, reason, Some(RETRY_WHEN_LEADERLESS)),
                    _ => (code, reason, None),
                }
            }
            Self::Backup(refused) => {
                let (code, reason) = refused.code_and_reason();
                let may_pass = matches!(refused, NotRecorded::Busy | NotRecorded::Store(_));
                (code, reason, may_pass.then_some(RETRY_WHEN_LEADERLESS))
            }
            Self::Stopping => unavailable("STOPPING"),
            Self::BrokerMisbehaved { .. } => (Code::Internal, "BROKER_MISBEHAVED", None),
        }
    }

    fn metadata(&self) -> HashMap<String, String> {
        let pairs: Vec<(&str, String)> = match self {
            Self::Full(full) | Self::ShareOfCallsUsed(full) => vec![("limit", full.capacity.to_string())],
            Self::ParkedFull { partition, full } => {
                vec![("partition_id", partition.to_string()), ("limit", full.capacity.to_string())]
            }
            Self::DiskFull { partition, broker, .. } => {
                vec![("partition_id", partition.to_string()), ("broker_id", broker.to_string())]
            }
            Self::Unavailable { partition, last } => {
                vec![("partition_id", partition.to_string()), ("last_setback", (*last).to_owned())]
            }
            Self::ReadTimedOut { partition }
            | Self::NotBegun { partition }
            | Self::ListedPartitionSplit { partition }
            | Self::KeyElsewhere { partition }
            | Self::KeysMoved { partition, .. }
            | Self::BrokerOverloaded { partition, .. } => {
                vec![("partition_id", partition.to_string())]
            }
            Self::OutcomeUnknown { partition, id, .. } => vec![
                ("partition_id", partition.to_string()),
                ("client_id", id.client_id.to_string()),
                ("sequence", id.sequence.to_string()),
            ],
            Self::Superseded { last_sequence } => vec![("last_sequence", last_sequence.to_string())],
            Self::PreconditionFailed { operation, current_version } => {
                vec![("operation", operation.to_string()), ("current_version", current_version.to_string())]
            }
            Self::RevisionDiffers { operation, current_version, current } => vec![
                ("operation", operation.to_string()),
                ("current_version", current_version.to_string()),
                ("current_revision", current.to_string()),
            ],
            Self::ForeignRevision { operation, ours, .. } => {
                vec![("operation", operation.to_string()), ("cluster_uuid", ours.to_string())]
            }
            Self::ForeignCursor { ours, .. } => vec![("cluster_uuid", ClusterUuid::to_wire(*ours))],
            Self::NotANumber { operation } | Self::Overflow { operation } | Self::KeyLocked { operation } => {
                vec![("operation", operation.to_string())]
            }
            Self::UnknownPartition { partition, partitions_count } => vec![
                ("partition_id", partition.to_string()),
                ("partitions_count", partitions_count.to_string()),
            ],
            Self::TooLarge { actual, limit, .. } => {
                vec![("actual", actual.to_string()), ("limit", limit.to_string())]
            }
            Self::BeyondEnd { partition, first_available_position, recoveries, .. }
                if !recoveries.is_empty() =>
            {
                vec![
                    ("partition_id", partition.to_string()),
                    ("first_available_position", first_available_position.to_string()),
                    ("recoveries", serde_json::json!(recoveries).to_string()),
                ]
            }
            Self::OutOfRange { partition, first_available_position }
            | Self::BeyondEnd { partition, first_available_position, .. } => vec![
                ("partition_id", partition.to_string()),
                ("first_available_position", first_available_position.to_string()),
            ],
            Self::Fenced { current_token } => vec![("current_token", current_token.to_string())],
            Self::NoTopology
            | Self::UuidPending
            | Self::NoCut { .. }
            | Self::Restoring
            | Self::Lacks(_)
            | Self::Pool(_)
            | Self::Misrouted
            | Self::RoutingUnknown
            | Self::Conflict { .. }
            | Self::Denied(_)
            | Self::Backup(_)
            | Self::RequestIdReused
            | Self::RequestLate { .. }
            | Self::SlowWatcher { .. }
            | Self::ResponsesUnread { .. }
            | Self::Invalid { .. }
            | Self::Stopping
            | Self::Isolated
            | Self::GatewayOverloaded
            | Self::BrokerMisbehaved { .. } => Vec::new(),
        };
        pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    pub(crate) fn code(&self) -> Code {
        self.classify().0
    }
}

/// The error of one write on a stream.
impl From<Refusal> for WriteError {
    fn from(refusal: Refusal) -> Self {
        let (code, reason, retry_after) = refusal.classify();
        Self {
            code: code.into(),
            message: refusal.to_string(),
            reason: reason.to_owned(),
            metadata: refusal.metadata(),
            retry_after_ms: retry_after.map(|after| u32::try_from(after.as_millis()).unwrap_or(u32::MAX)),
        }
    }
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        let (code, reason, retry_after) = refusal.classify();
        let message = refusal.to_string();
        let mut details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, refusal.metadata());
        // An empty RetryInfo would ask for a retry as well.
        if let Some(after) = retry_after {
            details.set_retry_info(Some(after));
        }
        match &refusal {
            Refusal::TooLarge { field, .. } | Refusal::Invalid { field, .. } => {
                details.add_bad_request_violation(field.clone(), message.clone());
            }
            Refusal::PreconditionFailed { operation, .. } => {
                details.add_precondition_failure_violation(
                    "VERSION",
                    format!("operations[{operation}]"),
                    message.clone(),
                );
            }
            Refusal::RevisionDiffers { operation, .. } | Refusal::ForeignRevision { operation, .. } => {
                let subject = format!("operations[{operation}]");
                details.add_precondition_failure_violation("REVISION", subject, message.clone());
            }
            _ => {}
        }
        Status::with_error_details(code, message, details)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_carry_reason_and_retry_advice() {
        let status = Status::from(Refusal::PreconditionFailed { operation: 0, current_version: 4 });
        assert_eq!(status.code(), Code::FailedPrecondition);
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.domain.as_str(), info.reason.as_str()), (ERROR_DOMAIN, "PRECONDITION_FAILED"));
        assert_eq!(info.metadata["current_version"], "4");

        let status = Status::from(Refusal::ParkedFull {
            partition: PartitionId(3),
            full: Full { limit: crate::limit::PARKED_BYTES, capacity: 10 },
        });
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.get_details_retry_info().is_some());

        let id = RequestId { client_id: 7, sequence: 9 };
        for (id_given, code) in [(true, Code::Aborted), (false, Code::Unknown)] {
            let unknown = Refusal::OutcomeUnknown { partition: PartitionId(3), id, id_given };
            let status = Status::from(unknown);
            assert_eq!(status.code(), code);
            assert_eq!(status.get_details_error_info().unwrap().metadata["sequence"], "9");
            assert_eq!(
                status.get_details_retry_info().is_some(),
                id_given,
                "a blind retry could apply twice"
            );
        }
    }
}
