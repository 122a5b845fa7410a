//! The verdict on a cluster's health: `/v1/health`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;
use crate::rebalance::Policy;

/// The header with which a gateway says, at `/`, that it reaches neither a leader nor most brokers.
pub const ISOLATED_HEADER: &str = "evenkeel-isolated";

/// The cluster's state, best first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = HealthState)]
pub enum State {
    /// Everything works, on every broker.
    Healthy,
    /// Everything can be read and written, but with reduced redundancy.
    Degraded,
    /// Some data cannot be read or written, or reads may be wrong.
    #[default]
    Unhealthy,
}

impl State {
    /// As in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// What a finding is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum FindingKind {
    /// The gateway knows no partition.
    Down,
    /// Too few disks would store the writes of some partitions.
    Unwritable,
    /// Partitions have no leader, or no quorum.
    Leaderless,
    /// Requests time out although their partitions have leaders.
    RequestsFailing,
    /// The system group cannot decide.
    SystemGroup,
    /// Replicas differ.
    Diverged,
    /// A broker runs, but the gateway ignores it or cannot reach it.
    Refused,
    /// A broker does not respond.
    Unreachable,
    /// Two brokers run, and one cannot reach the other.
    LinkCut,
    DiskFull,
    DiskHangs,
    StateDamaged,
    /// Replicas are inactive, or lag too far to lead.
    ReplicaLag,
    /// Committed writes are not applied in time.
    ApplyLag,
    /// A process has run out of file descriptors.
    Descriptors,
    /// A certificate has expired, or will soon.
    Certificate,
    /// A changed certificate or token file cannot be loaded.
    UnusableFile,
    /// Processes accept different tokens, or a file still lists a revoked one.
    Tokens,
    /// Processes trust different CAs.
    Trust,
    SlowDisk,
    DiskFilling,
    /// A broker keeps far more changes than its limit, because an exporter has yet to export them.
    ExportBacklog,
    /// Changes were dropped before an exporter had exported them.
    ExportGap,
    /// Writes are slowed because compaction lags.
    Throttled,
    /// The gateway reaches a broker only through another.
    Relayed,
    /// A round trip is too long for the lease.
    Distance,
    /// A round trip has grown too long for the lease, and distance does not explain it.
    Congestion,
    /// The loss of one zone would stop partitions.
    Layout,
    /// Brokers disagree on a setting.
    Settings,
    Unbalanced,
    /// A broker is drained or may not lead because its disk is slow, or ownership is paused.
    Maintenance,
    RebalanceStuck,
    /// The last rebalance left partitions whose targets lag.
    RebalanceSkipped,
    ChangeStalled,
    ShardsUnowned,
    BackupOld,
    /// A continuous backup has stored no cut for too long.
    BackupBehind,
    /// A restore of the whole cluster is running, or was interrupted.
    Restoring,
    /// A doubling of the partitions has ended before all of them were split.
    SplitUnfinished,
    /// A split has left keys with no partition that serves them, or with two.
    SplitStuck,
    /// The gateway keeps refusing requests, because clients send more than the cluster can take.
    Overloaded,
    /// One of the gateway's limits is full, or has just refused something.
    LimitReached,
    /// Partitions have recovered from a loss, and no restore has applied the writes that only a backup has.
    LostWrites,
}

/// The body of `/cluster/v2/status`, as in Camunda 8.10.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    pub status: Availability,
}

/// `DOWN` if no partition has a leader. Otherwise `HEALTHY` if the verdict is, and `DEGRADED` if not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub enum Availability {
    Healthy,
    Degraded,
    Down,
}

/// A problem or a warning, with its remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    #[schema(value_type = FindingKind)]
    pub kind: Open<FindingKind>,
    /// The state that it causes. A warning leaves the cluster healthy.
    pub state: State,
    pub what: String,
    pub fix: String,
}

impl Finding {
    pub fn new(kind: FindingKind, state: State, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { kind: kind.into(), state, what: what.into(), fix: fix.into() }
    }

    pub fn warning(kind: FindingKind, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(kind, State::Healthy, what, fix)
    }
}

/// A cluster's health, and the numbers behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Assessment {
    /// The brokers' `cluster.id`; null while it is unknown.
    pub cluster_name: Option<String>,
    pub state: State,
    pub healthy: bool,
    /// Whether every partition has a leader, and `policy` would move none. False if that is unknown.
    pub balanced: bool,
    /// The gateway's `rebalance.policy`, or `even-count` if that cannot work. Null if it is unknown.
    #[serde(default)]
    #[schema(value_type = Option<Policy>)]
    pub policy: Option<Open<Policy>>,
    /// One line for people. It begins with the cause of `state`, unless that is healthy.
    pub verdict: String,
    /// Why it is not healthy, worst first.
    pub problems: Vec<Finding>,
    /// What needs attention, and threatens no record.
    pub warnings: Vec<Finding>,
    pub brokers: usize,
    pub brokers_reachable: usize,
    #[serde(rename = "brokersDrained")]
    pub drained: usize,
    pub partitions: usize,
    #[serde(rename = "partitionsLeaderless")]
    pub leaderless: usize,
    /// How many leaders `policy` would move.
    #[serde(rename = "partitionsMisplaced")]
    pub misplaced: usize,
    /// How many more replicas the worst partition can lose.
    pub quorum_margin_min: i64,
    /// The lag of the follower that is furthest behind, also on a broker that is down. Null while any follower's lag
    /// is unknown.
    pub lag_bytes_max: Option<u64>,
    pub lag_entries_max: Option<u64>,
    /// The number of partitions that each broker leads, by node id.
    #[schema(value_type = BTreeMap<String, usize>)]
    pub leaders: BTreeMap<u64, usize>,
    /// Null if it cannot be read.
    pub paused: Option<bool>,
}

impl Assessment {
    /// Problems, then warnings.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.problems.iter().chain(&self.warnings)
    }
}
