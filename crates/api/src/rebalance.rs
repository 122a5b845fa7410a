//! Rebalances: `/cluster/v2/rebalance`, wire-compatible with Zeebe 8.10.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;
use crate::load::PlannedBroker;

/// The settings of a rebalance. Durations are written as `PT10S` or `10s`, and are at most a day.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RebalanceRequest {
    /// The most bytes by which a new leader may lag at the start.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, default = 8_388_608)]
    pub replication_lag_threshold: Option<u64>,
    /// How long a target may take to catch up.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, default = "PT10S", examples("PT10S"))]
    pub replication_timeout: Option<String>,
    /// How long a leaderless partition may take to elect a leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, default = "PT1M", examples("PT1M"))]
    pub leader_wait_timeout: Option<String>,
    /// How many times a transfer is attempted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, default = 3, minimum = 1, maximum = 100)]
    pub max_transfer_attempts: Option<u32>,
    /// The default is the gateway's `rebalance.policy`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub policy: Option<Policy>,
    /// The policy `load` moves leaders only to lower a broker's load by more than this. The default is the gateway's
    /// `rebalance.load_tolerance_percent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, minimum = 1, maximum = 100)]
    pub load_tolerance_percent: Option<u32>,
    /// The most transfers in flight at once. The default is one for every 100 partitions, from 1 to 4.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, minimum = 1, maximum = 64)]
    pub max_concurrent: Option<u32>,
    /// Only these partitions may move.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, value_type = Option<Vec<u32>>, min_items = 1)]
    pub partitions: Option<BTreeSet<u32>>,
    /// No broker is given more leaderships than this.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub max_leaders_per_broker: Option<u32>,
    /// Node ids by partition: the brokers that must lead these partitions, whatever the policy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>)]
    pub targets: BTreeMap<u32, u64>,
    /// The rebalance stops once it has paused writes for this long in total.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, examples("PT0.5S"))]
    pub pause_budget: Option<String>,
    /// The longest pause of one partition's writes. A partition whose target is too far away for it stays.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, examples("PT0.1S"))]
    pub max_pause: Option<String>,
    /// Start only if the plan still has this fingerprint.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub plan: Option<String>,
}

/// How leaders are chosen.
// Settings and stored runs use these names too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The highest-priority replica that is caught up.
    #[default]
    Primary,
    /// Leader counts differ by at most one, as far as the replicas allow, with the fewest moves.
    EvenCount,
    /// Brokers lead equally many records, as far as the partitions allow.
    Records,
    /// The busiest broker has as little load as the partitions allow. Like `primary` while the cluster is idle.
    Load,
}

/// How a rebalance chose leaders: by a requested policy, or (`drain`) from any broker that is not drained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RunPolicy {
    #[default]
    Primary,
    EvenCount,
    Records,
    Load,
    Drain,
}

impl From<Policy> for RunPolicy {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::Primary => Self::Primary,
            Policy::EvenCount => Self::EvenCount,
            Policy::Records => Self::Records,
            Policy::Load => Self::Load,
        }
    }
}

/// Whether the cluster is balanced, with the running rebalance and the last one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Balance {
    #[schema(value_type = BalanceState)]
    pub state: Open<BalanceState>,
    pub partitions: Vec<PartitionBalance>,
    /// After a POST, the requested rebalance. After a dry run, the plan.
    #[schema(required)]
    pub running_rebalance: Option<Run>,
    #[schema(required)]
    pub last_completed_rebalance: Option<Run>,
}

/// Whether every partition has its desired leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum BalanceState {
    #[default]
    Balanced,
    Balancing,
    Unbalanced,
}

/// The current and the desired leader of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartitionBalance {
    pub partition_id: u32,
    #[schema(value_type = PhysicalTenant)]
    pub physical_tenant_id: Open<PhysicalTenant>,
    /// Node id; null without a leader.
    #[schema(required)]
    pub current_leader: Option<String>,
    /// Node id of the broker that should lead under the gateway's policy, by default the preferred leader. Empty if
    /// there is no leader, and any will do.
    pub desired_leader: String,
    #[schema(value_type = PartitionState)]
    pub state: Open<PartitionState>,
}

/// Whether a partition has its desired leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PartitionState {
    Transferring,
    Unbalanced,
    #[default]
    Balanced,
}

/// Zeebe names the tenant of every partition. Evenkeel has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PhysicalTenant {
    #[default]
    Default,
}

/// A rebalance, or the plan of a dry run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    /// 0 in a dry run.
    pub rebalance_id: u64,
    #[schema(format = DateTime)]
    pub started_at: String,
    pub dry_run: bool,
    pub cancel_requested: bool,
    /// Every requested partition. Those that needed no transfer are `ALREADY_LEADER`.
    pub partitions: Vec<RunPartition>,
    /// Absent while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = DateTime)]
    pub finished_at: Option<String>,
    /// Absent while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, value_type = Option<RunResult>)]
    pub result: Option<Open<RunResult>>,
    #[schema(value_type = RunPolicy)]
    pub policy: Open<RunPolicy>,
    /// The fingerprint of the plan.
    pub plan: String,
    /// Each broker before and after the plan. Absent except in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub brokers: Vec<PlannedBroker>,
    /// For people: what limits the plan as a whole, such as a partition that is too hot. One line for each
    /// remark. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub note: Option<String>,
    /// While the run waits for brokers to respond or catch up: for which, and how long at most. Absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub waiting: Option<String>,
}

/// How a rebalance ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RunResult {
    /// Every partition has its desired leader.
    Completed,
    /// It was stopped early.
    Cancelled,
    /// At least one partition does not have its desired leader.
    Failed,
}

/// One partition of a rebalance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RunPartition {
    pub partition_id: u32,
    #[schema(value_type = PhysicalTenant)]
    pub physical_tenant_id: Open<PhysicalTenant>,
    /// Node id; null without a leader.
    #[schema(required)]
    pub current_leader: Option<String>,
    /// Node id; empty if there is none.
    pub desired_leader: String,
    #[schema(value_type = Progress)]
    pub progress: Open<Progress>,
    /// Null until the partition is done, and in a dry run if it would move.
    #[schema(required, value_type = Option<PartitionResult>)]
    pub result: Option<Open<PartitionResult>>,
    /// The lag of the desired leader when the plan was made; null if unknown.
    pub lag_entries: Option<u64>,
    pub lag_bytes: Option<u64>,
    /// Node id of the old leader.
    pub from: Option<String>,
    /// Node id of the new leader.
    pub to: Option<String>,
    /// How long writes were paused.
    pub gap_ms: Option<f64>,
    /// In a dry run: how long the move will pause writes, going by the round trips between its brokers. Absent
    /// otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub expected_pause_ms: Option<u64>,
    pub phases: Option<Phases>,
    /// For programs: why the partition moves, or why it does not.
    pub reason: Option<String>,
    /// The same for people, with what would help.
    pub detail: Option<String>,
}

/// How far a rebalance has got with a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Progress {
    #[default]
    Pending,
    Transferring,
    Completed,
}

/// How a rebalance ended for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PartitionResult {
    Transferred,
    AlreadyLeader,
    Cancelled,
    LagTooHigh,
    Unreachable,
    NoResponse,
    NotMember,
    NotReplicating,
    TransferInProgress,
    ReplicationTimedOut,
    TimeoutNowExhausted,
    LeaderChanged,
    LeaderInitializing,
    NoLeader,
    PauseFailed,
}

impl PartitionResult {
    /// Whether the partition has its desired leader.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Transferred | Self::AlreadyLeader)
    }
}

/// How long each phase of a leader transfer took.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Phases {
    pub probe_ms: f64,
    pub catch_up_ms: f64,
    pub freeze_ms: f64,
    pub election_ms: f64,
}

/// Recent rebalances, newest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct History {
    pub rebalances: Vec<RunSummary>,
}

/// A rebalance without its partitions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RunSummary {
    pub rebalance_id: u64,
    #[schema(format = DateTime)]
    pub started_at: String,
    #[schema(format = DateTime)]
    pub finished_at: Option<String>,
    #[schema(value_type = Option<RunResult>)]
    pub result: Option<Open<RunResult>>,
    pub cancel_requested: bool,
    #[schema(value_type = RunPolicy)]
    pub policy: Open<RunPolicy>,
    /// The fingerprint of the plan.
    pub plan: String,
    /// The number of partitions with each result; empty while it runs.
    pub results: BTreeMap<String, u64>,
}

/// The response to a cancellation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Cancelled {
    pub was_running: bool,
}
