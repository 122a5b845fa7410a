//! The cluster map and its changes: `/cluster/v2/map` and `/cluster/v2/changes`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;

/// Which brokers there are, and which replicas they should hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Map {
    /// Rises with every write of the map.
    pub version: u64,
    pub replication_factor: u32,
    /// The zones that should lead, best first.
    pub leader_zones: Vec<String>,
    pub brokers: Vec<MapBroker>,
    /// Partition 0 is the system group.
    pub partitions: Vec<MapPartition>,
    /// How many partitions the cluster began with. Absent unless they were doubled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_partitions_count: Option<u32>,
    /// New partitions whose splits are not done. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished_splits: Vec<u32>,
    /// Risks in the layout, such as a zone that holds a majority.
    pub warnings: Vec<String>,
}

/// A broker in the map.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MapBroker {
    pub node_id: u64,
    /// `HOST:PORT`.
    pub address: String,
    /// Empty if it has none.
    pub zone: String,
    #[schema(value_type = MapBrokerState)]
    pub state: Open<MapBrokerState>,
    pub reachable: bool,
    /// The number of partitions of which it holds a replica.
    pub replicas: usize,
    /// The number of partitions that it leads.
    pub leaders: usize,
    /// The estimated size of its replicas.
    pub bytes: u64,
}

/// A broker's place in the cluster. A `WAITING` broker has joined, and holds nothing until it is added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MapBrokerState {
    Waiting,
    Active,
    Leaving,
    Left,
}

/// The replicas of a partition.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MapPartition {
    pub partition_id: u32,
    /// Highest priority first.
    pub replicas: Vec<MapReplica>,
    /// What `replicas` will be when the running move has ended. Null without one.
    pub target: Option<Vec<MapReplica>>,
    /// During joint consensus, the two sets of voters of which each needs a majority. Otherwise empty.
    #[serde(default)]
    pub joint_voters: Vec<Vec<u64>>,
}

/// Partitions that have lost all their replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AcceptLossRequest {
    /// 0 is the system group.
    pub partitions: Vec<u32>,
}

/// Partitions that begin again, empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AcceptedLoss {
    /// 0 is the system group.
    pub partitions: Vec<u32>,
    /// Those of them that have no leader yet.
    pub leaderless: Vec<u32>,
    /// Other partitions to restore too, because an unfinished split shares their keys with a lost one.
    /// Absent if there are none.
    #[serde(default, rename = "alsoRestore", skip_serializing_if = "Vec::is_empty")]
    pub also_restore: Vec<u32>,
}

/// A replica in the map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MapReplica {
    pub node_id: u64,
    pub priority: u32,
}

/// What to change. `moves` and `priorities` cannot be combined with the fields that place replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ChangeRequest {
    /// Brokers that have joined, and are to hold replicas.
    pub add: Vec<u64>,
    /// Brokers to decommission, whether they run or not. With `add`, it replaces them.
    pub remove: Vec<u64>,
    pub replication_factor: Option<u32>,
    /// The zones that should lead, best first. An empty list makes all equal.
    pub leader_zones: Option<Vec<String>>,
    /// Spreads the replicas evenly over zones and brokers, even if nothing else changes.
    pub even_out: bool,
    /// Only admits the brokers in `add` and retires those in `remove`, which must hold no replica.
    pub keep_replicas: bool,
    /// Only takes the brokers in `remove` out of their groups, and copies nothing. Each group needs a majority
    /// without them.
    pub force: bool,
    pub moves: Vec<ReplicaMove>,
    pub priorities: Vec<PriorityChange>,
    /// Twice the present number splits every partition in two, before the other fields take effect. This cannot be
    /// undone. The present number continues a doubling that was cancelled.
    pub partitions: Option<u32>,
    /// Doubles even though that parts keys which a recent batch wrote together. Absent in any response.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub break_batches: bool,
    /// Start only if the plan still has this fingerprint, which a dry run reports. Absent in any response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
}

/// Moves a replica. Without `from` it adds one, and without `to` it removes one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ReplicaMove {
    /// 0 is the system group.
    pub partition_id: u32,
    pub from: Option<u64>,
    pub to: Option<u64>,
    /// The priority of the new replica. By default that of the one that it replaces, or else the lowest.
    pub priority: Option<u32>,
}

/// A replica's new priority. The highest marks the preferred leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PriorityChange {
    pub partition_id: u32,
    pub node_id: u64,
    pub priority: u32,
}

/// A change of the cluster, or the plan for one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    /// For a dry run, the id that the change would get. If nothing needs to change, the id of the last one, or 0.
    pub id: u64,
    #[schema(value_type = ChangeStatus)]
    pub status: Open<ChangeStatus>,
    /// The request in words, such as `add brokers 3, 4`.
    pub summary: String,
    pub request: ChangeRequest,
    /// The caller's name, or what started the change by itself.
    pub requested_by: String,
    pub started_at: Option<String>,
    pub ended_at: Option<String>,
    /// How many replicas are copied.
    pub copies: usize,
    pub copies_done: usize,
    /// The estimated size of those copies, and of the records that splits hand over.
    pub bytes: u64,
    pub bytes_done: u64,
    /// Why it makes no progress, and what would help. Null while it does.
    pub stalled: Option<String>,
    /// Risks in the layout that it leads to, and what programs will notice of a doubling.
    pub warnings: Vec<String>,
    /// Empty in the list of changes.
    pub moves: Vec<PlannedMove>,
    /// The splits of a doubling. Moves are planned when all are done. Absent from other changes, and in the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub splits: Vec<PlannedSplit>,
    /// New priorities of replicas that stay where they are. Empty in the list of changes.
    pub priorities: Vec<PriorityChange>,
    /// The partitions that get another preferred leader. Absent except in a dry run, and if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub preferred_leaders: Vec<PreferredLeaderChange>,
    /// The fingerprint of the plan. Absent except in a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub plan: Option<String>,
    /// The id of the leader rebalance with which it ended.
    pub rebalance_id: Option<u64>,
}

/// A partition's preferred leader before and after a change. A new partition begins with that of its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PreferredLeaderChange {
    pub partition_id: u32,
    /// Null if the highest priorities tie.
    pub from: Option<u64>,
    /// Null if the highest priorities tie.
    pub to: Option<u64>,
}

/// How far a change is. `PLANNED` is the result of a dry run, and `UNCHANGED` that of a request that is already
/// met. Neither is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ChangeStatus {
    Planned,
    Unchanged,
    Running,
    Cancelling,
    Completed,
    Cancelled,
}

/// One move of a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedMove {
    /// 0 is the system group.
    pub partition_id: u32,
    /// Null if it only adds a replica.
    pub from: Option<u64>,
    /// Null if it only removes one.
    pub to: Option<u64>,
    /// The priority of the new replica.
    pub priority: Option<u32>,
    #[schema(value_type = MoveState)]
    pub state: Open<MoveState>,
    /// The estimated size of the copy.
    pub bytes: u64,
    pub bytes_done: u64,
    /// Why it makes no progress. Null while it does.
    pub stalled: Option<String>,
}

/// How far a move is. While it is `COPYING`, the new replica is a learner. `SWITCHING` is joint consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum MoveState {
    Pending,
    Copying,
    Switching,
    Done,
    Cancelled,
}

/// One partition handing half of its keys to a new one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedSplit {
    pub partition_id: u32,
    /// The new partition.
    pub child_id: u32,
    #[schema(value_type = SplitStage)]
    pub state: Open<SplitStage>,
    /// The estimated size of the records that move.
    pub bytes: u64,
    pub bytes_done: u64,
    /// How long requests for the moving keys waited. Null before that, or if the leader that measured it is gone.
    pub pause_ms: Option<f64>,
    /// Why it makes no progress. Null while it does.
    pub stalled: Option<String>,
}

/// How far a split is. The moving keys wait while it is `SWITCHING`. While it is `SWEEPING`, the new partition serves
/// them, and the old one deletes its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum SplitStage {
    Pending,
    Copying,
    Switching,
    Sweeping,
    Done,
    Cancelled,
}

/// The running change and the most recent ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ChangeList {
    /// Newest first.
    pub changes: Vec<Change>,
}
