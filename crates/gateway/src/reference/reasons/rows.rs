//! What each error reason means, with samples of the refusals that have it.

use std::time::Duration;

use evenkeel_controller::backups::NotRecorded;
use evenkeel_controller::pools::Refused;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_transport::Denied;

use super::Row;
use crate::limit::{self, Full, Limit};
use crate::refusals::{Lack, Refusal};

const PARTITION: PartitionId = PartitionId(1);

/// In the order of the table.
pub(super) fn rows() -> Vec<Row> {
    [bad_requests(), callers(), records(), availability(), overload(), pools(), backups(), operations()]
        .into_iter()
        .flatten()
        .collect()
}

/// Stands for a name or a message, which the table does not show.
fn any() -> String {
    String::new()
}

fn invalid(reasons: &[&'static str], meaning: &'static str) -> Row {
    Row::of(reasons.iter().copied().map(|reason| Refusal::invalid(reason, any(), any())), meaning)
}

fn conflict(reasons: &[&'static str], meaning: &'static str) -> Row {
    Row::of(reasons.iter().copied().map(|reason| Refusal::Conflict { reason, problem: any() }), meaning)
}

fn too_large(reason: &'static str) -> Refusal {
    Refusal::TooLarge { reason, what: any(), field: any(), actual: 0, limit: 0, setting: "" }
}

fn full(limit: &'static Limit) -> Refusal {
    Refusal::Full(Full { limit, capacity: 0 })
}

fn bad_requests() -> Vec<Row> {
    vec![
        invalid(
            &[
                "EMPTY_KEY",
                "EMPTY_BATCH",
                "EMPTY_OPERATION",
                "BAD_AFTER",
                "BAD_COLOCATION",
                "BAD_GET",
                "BAD_PAGE_SIZE",
                "BAD_PAGE_TOKEN",
                "BAD_PRECONDITION",
                "BAD_RANGE",
                "BAD_REQUEST_ID",
                "BAD_TTL",
                "BAD_WATCH",
            ],
            "Correct the field that the message names.",
        ),
        invalid(&["BAD_BODY", "BAD_PARAMETER", "BAD_IDEMPOTENCY_KEY"], "Correct the request.").http_only(),
        invalid(
            &["SEVERAL_PARTITIONS"],
            "The keys of a batch are in different partitions. \
             [Co-locate](../applications/records.md#batches-and-co-location) them.",
        ),
        Row::of(
            ["KEY_TOO_LARGE", "BATCH_TOO_LARGE"].map(too_large),
            "The key or the batch exceeds its [limit](limits.md#requests).",
        ),
        Row::of([too_large("VALUE_TOO_LARGE")], "The value exceeds its [limit](limits.md#requests)."),
        invalid(
            &["GETS_TOO_LARGE", "TOO_MANY_OPERATIONS"],
            "The request exceeds a [limit](limits.md#requests). Split it.",
        ),
        invalid(&["TOO_MANY_PARTITIONS"], "The watch's event ids would not fit into a header. Use gRPC.")
            .http_only(),
        Row::of_http(
            &["DRY_RUN_UNSUPPORTED", "PARTIAL_WRITE_UNSUPPORTED", "METHOD_OVERRIDE_UNSUPPORTED"],
            "400",
            "The request asks for [a feature that its route lacks](http-api.md#conventions).",
        ),
        Row::of_http(&["CONTENT_ENCODING_UNSUPPORTED"], "415", "Send the value without `Content-Encoding`."),
        Row::of_grpc(
            &["UNKNOWN_METHOD", "UNSUPPORTED"],
            "UNIMPLEMENTED",
            "The gateway lacks the method or the compression.",
        ),
        Row::of_grpc(
            &["UNKNOWN_SERVICE"],
            "NOT_FOUND",
            "A health check names a service that the gateway lacks.",
        ),
        Row::of_grpc(&["MESSAGE_TOO_LARGE"], "OUT_OF_RANGE", "The message is too large to be decoded."),
        Row::of_grpc(&["BAD_MESSAGE"], "INTERNAL", "The message cannot be decoded."),
        Row::of(
            [Refusal::RequestLate { waited: Duration::ZERO }],
            "The request arrived too slowly. Send it again.",
        )
        .grpc_only(),
    ]
}

fn callers() -> Vec<Row> {
    vec![
        Row::of(
            [
                Denied::NoCredentials { accepts_certificates: false },
                Denied::UnknownToken,
                Denied::CertificateExpired { name: any() },
            ],
            "Send valid credentials.",
        ),
        Row::of(
            [Denied::BeyondPrefixes { name: any(), prefixes: any(), what: any() }],
            "The caller lacks the [role](../operations/security.md#roles) or the prefix.",
        ),
        Row::of([Denied::NotABroker { name: any() }], "Only a broker's certificate may make this call.")
            .grpc_only(),
        Row::of_http(&["FOREIGN_PAGE"], "403", "A browser sent the request for a page of another site."),
        Row::of_http(
            &["FOREIGN_HOST"],
            "403",
            "The `Host` header names another server. Add a proxy's name to `network.host_names`.",
        ),
    ]
}

fn records() -> Vec<Row> {
    vec![
        Row::of_http(&["NO_RECORD"], "404", "The record does not exist."),
        Row::of(
            [Refusal::UnknownPartition { partition: 0, partitions_count: 0 }],
            "The partition does not exist. In the body of a rebalance, the status is 400.",
        ),
        Row::of(
            [Refusal::PreconditionFailed { operation: 0, current_version: 0 }],
            "Nothing was written. For a condition on a revision, the metadata may also have `current_revision`, or \
             `cluster_uuid` if the revision is another cluster's.",
        ),
        Row::of(
            [Refusal::Fenced { current_token: 0 }],
            "Nothing was written, because the shard or the key lock has passed on. Only a shard has metadata.",
        ),
        Row::of(
            [Refusal::NotANumber { operation: 0 }, Refusal::Overflow { operation: 0 }],
            "An increment failed, and nothing was written.",
        ),
        Row::of(
            [Refusal::KeyLocked { operation: 0 }],
            "The record is a key lock, and nothing was written. Change its value with `update`, which keeps the TTL, or \
             delete it.",
        ),
        conflict(
            &["NOT_A_LOCK"],
            "The record is an ordinary one, such as a restored lock. Resign, and campaign again.",
        ),
        Row::of([Refusal::Superseded { last_sequence: 0 }], "A later write of this client id was applied."),
        Row::of([Refusal::RequestIdReused], "A different write used this request id. Use a new one."),
        conflict(
            &["PREFIX_NOT_EMPTY", "PREFIX_OVERLAPS", "TOO_MANY_COLOCATIONS"],
            "The prefix cannot be co-located. Choose another.",
        ),
        conflict(
            &["SPLIT_UNFINISHED"],
            "Finish the doubling of the partitions before you co-locate a prefix or repair misplaced records.",
        ),
        Row::of(
            [Refusal::OutOfRange { partition: PARTITION, first_available_position: 0 }],
            "The position is no longer retained, was never reached, or belongs to another cluster. \
             [List again](#list-then-watch). If this is frequent, raise `data.changes_retained_max`. For a position that \
             was never reached, the metadata's `recoveries` has the partition's \
             [recoveries](../internals/storage.md#recoveries) as JSON, if it has had any.",
        ),
    ]
}

fn availability() -> Vec<Row> {
    let unknown =
        |id_given| [Refusal::OutcomeUnknown { partition: PARTITION, id: RequestId::default(), id_given }];
    vec![
        Row::of(
            unknown(true),
            "The write may have been applied. Retry with the same request id or `Idempotency-Key`.",
        ),
        Row::of(
            unknown(false),
            "The same, for a write without a request id. Read the record before you write again.",
        ),
        Row::of(
            [Refusal::Unavailable { partition: PARTITION, last: "" }, Refusal::Isolated],
            "The partition has no leader, or the gateway is [isolated](#isolated-gateways).",
        ),
        Row::of(
            [Refusal::Misrouted, Refusal::RoutingUnknown, Refusal::NoTopology],
            "The key is changing its partition. Or the gateway has yet to reach a broker, or to learn the cluster's UUID \
             or the co-located prefixes.",
        ),
        Row::of([Refusal::ReadTimedOut { partition: PARTITION }], "The partition did not respond in time."),
        Row::of([Refusal::Stopping], "The gateway is stopping. Use another."),
        Row::of(
            [Refusal::Restoring, Refusal::Lacks(Lack::RestoreAwaited)],
            "The records await a [restore](../operations/backup.md#restore), or no key lock is granted until one has finished.",
        ),
        Row::of(
            [NotRecorded::Busy],
            "A request about a pool or a backup may or may not have been applied. Repeat it.",
        ),
        Row::of(
            [Refusal::DiskFull { partition: PARTITION, broker: NodeId(0), detail: any() }],
            "No leader or no majority has [free space](../runbooks/EvenkeelDiskFilling.md).",
        ),
        Row::of([Refusal::BrokerMisbehaved { detail: any() }], "Report a bug."),
    ]
}

fn overload() -> Vec<Row> {
    vec![
        Row::of(
            [Refusal::BrokerOverloaded { partition: PARTITION, pause: Duration::ZERO }],
            "The broker is [overloaded](limits.md#overload). The error may give a longer delay.",
        ),
        Row::of(
            [full(limit::CALLS), Refusal::GatewayOverloaded],
            "Send fewer requests at once, unless `evenkeel health` shows a partition without a leader or a slow disk: \
             requests that wait for those count too.",
        ),
        Row::of(
            [
                limit::CALL_BYTES,
                limit::REQUEST_BYTES,
                limit::RESPONSE_BYTES,
                limit::PARKED_BYTES,
                limit::WATCHES,
                limit::WRITE_STREAMS,
            ]
            .map(full),
            "The gateway is [at a limit](limits.md#at-a-limit), and the message names the remedy.",
        ),
        Row::of(
            [full(limit::GRPC_CONNECTIONS)],
            "The connection is [beyond the gateway's limit](limits.md#reserves), and ends. Retry at another gateway.",
        ),
        Row::of(
            [Refusal::SlowWatcher { timeout: Duration::ZERO }],
            "The watcher stopped reading. Resume after the last position.",
        ),
        Row::of(
            [Refusal::ResponsesUnread { timeout: Duration::ZERO }],
            "A request stream's client stopped reading. Writes in flight may have been applied, so resend them with the \
             same ids.",
        )
        .grpc_only(),
        Row::of_http(&["TOO_MANY_VERIFICATIONS"], "429", "Retry when another verification has ended."),
        Row::of_http(&["TOO_MANY"], "503", "Too many event streams of the topology are open. Close some."),
    ]
}

fn pools() -> Vec<Row> {
    vec![
        invalid(
            &["BAD_POOL_NAME", "BAD_MEMBER", "BAD_SHARDS", "BAD_TIMEOUT", "BAD_GRANT", "BAD_FENCE"],
            "Correct the request. A grant or a fence must be one that was granted.",
        ),
        Row::of(
            [Refused::UnknownPool { pool: any() }, Refused::UnknownMember { pool: any(), member: any() }],
            "The pool or the member does not exist.",
        ),
        Row::of(
            [Refused::MemberGone { pool: any(), member: any() }],
            "The pool no longer has this member. Unload all shards, and join with a new id.",
        ),
        Row::of(
            [
                Refused::ShardsDiffer { pool: any(), shards: 0, asked: 0 },
                Refused::MemberIdInUse { pool: any(), member: any() },
                Refused::NotOwner { shard: 0, token: 0 },
            ],
            "The pool has another number of shards, the id has joined with other fields, or another member holds the grant.",
        ),
        Row::of(
            [
                Refused::TooManyPools { limit: 0 },
                Refused::TooManyMembers { limit: 0 },
                Refused::TooManyShards { limit: 0, free: 0 },
            ],
            "The cluster is [at a limit](limits.md#at-a-limit). Delete pools or stop members.",
        ),
        Row::of([Refused::Busy], "Too many requests about pools are waiting."),
        Row::of(
            [
                Refused::Failover { pool: any(), member: any() },
                Refused::TooFewMembers { pool: any(), members: 0 },
                Refused::NotEmpty { pool: any(), members: 0 },
            ],
            "The pool cannot be [rebalanced](../applications/pools.md#rebalance) or deleted now.",
        )
        .http_only(),
    ]
}

fn backups() -> Vec<Row> {
    let of_grpc = [
        invalid(&["BAD_FOLLOWER", "BAD_RESTORE"], "Correct the request."),
        Row::of(
            [NotRecorded::OtherCluster { ours: any() }],
            "The report of a backup named another cluster. Check the gateway's address.",
        ),
        Row::of(
            [NotRecorded::UnknownCut],
            "A `ReportFollower` without an interval asked about a cut that the cluster does not remember, or without a name \
             about the full backup that began then. Begin a new chain, and keep the old one.",
        ),
        Row::of([NotRecorded::UnknownFollower { known: Vec::new() }], "No continuous backup has this name."),
        Row::of(
            [NotRecorded::TooManyFollowers { known: Vec::new() }],
            "The cluster already knows 16 continuous backups. Remove one with `evenkeel backup forget`.",
        ),
        Row::of(
            [NotRecorded::LostWrites { partitions: any() }],
            "`RecordBackup` came after a [recovery](../operations/disaster-recovery.md), and before the restore of its lost \
             writes. Keep the previous backup. `EndRestore` ends this.",
        ),
        Row::of(
            [Refusal::NoCut { problem: any() }],
            "A partition has no leader, or leaders paused writes for another cut too recently.",
        ),
    ];
    of_grpc.into_iter().map(Row::grpc_only).collect()
}

fn operations() -> Vec<Row> {
    vec![
        Row::of_http(
            &["ACTIVE"],
            "409",
            "Another rebalance is running. Wait for it, or cancel the run that `Location` names.",
        ),
        Row::of_http(&["PAUSED"], "409", "Rebalancing is paused. Run `evenkeel resume`."),
        Row::of_http(
            &["PLAN_CHANGED"],
            "409",
            "The plan differs from the request's `plan`. Repeat the dry run.",
        ),
        Row::of_http(
            &["PRIORITY_ELECTION_DISABLED", "NO_PRIMARY"],
            "409",
            "The policy `primary` cannot work. Use another, or `targets`.",
        ),
        Row::of_http(
            &["LOAD_UNKNOWN"],
            "409",
            "A leader has reported no load. Retry, or use another policy.",
        ),
        Row::of_http(&["LAST_BROKER"], "409", "After this drain, no broker could lead."),
        Row::of_http(
            &["UNKNOWN_BROKER"],
            "400 or 404",
            "The broker in the body or in the path does not exist.",
        ),
        Row::of_http(
            &["UNKNOWN_RUN", "UNKNOWN_CHANGE"],
            "404",
            "The history has no such rebalance or change.",
        ),
        Row::of_http(
            &["CHANGE_ACTIVE"],
            "409",
            "Another change is running, named by `changeId`. Wait for it or cancel it.",
        ),
        Row::of_http(
            &["CHANGE_REFUSED"],
            "409",
            "The change cannot work now: a broker is down, full or too old, a majority is lost, or a doubling would break \
             batches.",
        ),
        Row::of_http(&["NO_MAP"], "503", "The cluster map is not stored yet."),
        Row::of_http(&["NO_BROKER"], "503", "The gateway reaches no broker that the request needs."),
        Row::of_http(
            &["NOT_KNOWN"],
            "503",
            "The restart risk is unknown: neither the broker nor its peers responded.",
        ),
        Row::of_http(
            &["BROKERS_NOT_TOLD"],
            "502",
            "The `brokers` in the error did not pause or resume their exporters. Repeat the request.",
        ),
        conflict(
            &["REPAIR_CONTENDED"],
            "The misplaced records kept changing. Stop other repairs, and repeat this one.",
        )
        .http_only(),
    ]
}
