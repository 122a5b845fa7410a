//! Zeebe's cluster management API: `/actuator/cluster`. It hides the system group.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The brokers with their replicas, and the latest changes.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeCluster {
    /// The version of the cluster map.
    pub version: u64,
    pub brokers: Vec<ZeebeBroker>,
    /// Absent until a change has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub last_change: Option<ZeebeLastChange>,
    /// Absent unless a change is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub pending_change: Option<ZeebeChange>,
    pub routing: ZeebeRouting,
    /// The cluster's UUID.
    pub cluster_id: String,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeBroker {
    pub id: u64,
    pub state: ZeebeState,
    /// The version of the cluster map.
    pub version: u64,
    /// Always Zeebe's placeholder, `0000-01-01T00:00:00Z`.
    pub last_updated_at: String,
    pub partitions: Vec<ZeebeReplica>,
}

/// A broker's replica of a partition. A learner is `JOINING`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, ToSchema)]
pub struct ZeebeReplica {
    /// The partition.
    pub id: u32,
    pub state: ZeebeState,
    pub priority: u32,
}

/// The state of a broker or a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ZeebeState {
    Joining,
    Active,
    Leaving,
}

/// The change that ended last.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeLastChange {
    pub id: u64,
    pub status: ZeebeStatus,
    pub started_at: String,
    pub completed_at: String,
}

/// A change. Both lists are empty once it has ended.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeChange {
    pub id: u64,
    pub status: ZeebeStatus,
    pub started_at: String,
    /// Absent while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub completed_at: Option<String>,
    pub completed: Vec<ZeebeOperation>,
    pub pending: Vec<ZeebeOperation>,
}

/// How far a change is. One that is being cancelled is `IN_PROGRESS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ZeebeStatus {
    InProgress,
    Completed,
    Cancelled,
}

/// The running change and the most recent ones.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct ZeebeChangeList {
    /// Newest first.
    pub changes: Vec<ZeebeChange>,
}

/// A change that has started, or the result of a dry run.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebePlan {
    /// If nothing needs to change, the id of the last change, or 0.
    pub change_id: u64,
    pub current_topology: Vec<ZeebeBroker>,
    pub planned_changes: Vec<ZeebeOperation>,
    pub expected_topology: Vec<ZeebeBroker>,
}

/// One step of a change. A move is a join and a leave.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeOperation {
    pub operation: ZeebeOperationName,
    pub broker_id: u64,
    /// Absent if it concerns the whole broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub partition_id: Option<u32>,
    /// Absent unless it sets one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub priority: Option<u32>,
    /// Absent until it is completed. Steps keep no times, so it is then Zeebe's placeholder.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub completed_at: Option<String>,
}

/// What a step does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ZeebeOperationName {
    BrokerAdd,
    BrokerRemove,
    PartitionJoin,
    PartitionLeave,
    PartitionReconfigurePriority,
    StartPartitionScaleUp,
    PartitionBootstrap,
    AwaitRelocation,
}

/// How requests find their partition.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeRouting {
    pub version: u64,
    pub request_handling: ZeebeRequestHandling,
    pub message_correlation: ZeebeStrategy,
}

/// Which partitions take requests.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(untagged)]
pub enum ZeebeRequestHandling {
    All(ZeebeStrategy),
    Active(ZeebeActivePartitions),
}

/// The strategy while a doubling is unfinished.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeActivePartitions {
    /// `ActivePartitions`.
    pub strategy: String,
    /// The number of partitions before the doubling.
    pub base_partition_count: u32,
    /// New partitions whose splits are done.
    pub additional_active_partitions: Vec<u32>,
    /// The other new ones.
    pub inactive_partitions: Vec<u32>,
}

/// A routing strategy.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ZeebeStrategy {
    pub strategy: String,
    pub partition_count: u32,
}

/// What to change. A part may be left out, or null.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ZeebePatch {
    pub brokers: Option<ZeebeBrokersPatch>,
    pub partitions: Option<ZeebePartitionsPatch>,
}

/// Which brokers the cluster should have.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ZeebeBrokersPatch {
    pub add: Option<Vec<ZeebeBrokerId>>,
    pub remove: Option<Vec<ZeebeBrokerId>>,
    /// The brokers from 0 to `count` - 1. Not together with `add` or `remove`.
    pub count: Option<u32>,
    /// Must be null. A broker's zone is its `cluster.zone`.
    pub zone: Option<String>,
}

/// How many partitions there should be, and how they should be replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ZeebePartitionsPatch {
    /// The present number, or twice that.
    pub count: Option<u32>,
    /// By default the smallest that any partition has.
    pub replication_factor: Option<u32>,
}

/// A node id, as a number or a string.
#[derive(Clone, Debug, PartialEq, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a node id from 0, as a number or a string")]
pub enum ZeebeBrokerId {
    Number(u64),
    Text(String),
}

/// The ids of all brokers that the cluster should have.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, ToSchema)]
pub struct ZeebeBrokerIds(pub Vec<ZeebeBrokerId>);

/// A new replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ZeebeJoin {
    /// By default 0.
    pub priority: Option<u32>,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct ZeebeError {
    /// What is wrong and what to do.
    pub message: String,
}
