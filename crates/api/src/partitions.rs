//! Partitions and their replicas: `/cluster/v2/partitions`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;
use crate::load::Load;

/// All partitions, in order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartitionList {
    pub partitions: Vec<Partition>,
}

/// A partition, as the gateway sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Partition {
    pub partition_id: u32,
    pub leader: Option<u64>,
    /// The preferred leader.
    pub primary: Option<u64>,
    /// The term of the current or last leader. With the leader's node id, it forms the fencing token.
    pub term: Option<u64>,
    pub records: u64,
    /// An estimate of the bytes that one replica takes.
    #[serde(default)]
    pub size_bytes: u64,
    /// Null if no replica reports it.
    pub load: Option<Load>,
    /// Whether it has a leader that the gateway's policy would not move.
    pub balanced: bool,
    /// How many replicas it can lose and keep a quorum. Negative if it has no quorum.
    pub quorum_margin: i64,
    pub replicas: Vec<ReplicaView>,
}

/// A replica, as the gateway sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaView {
    pub node_id: u64,
    #[schema(value_type = Role)]
    pub role: Open<Role>,
    #[schema(value_type = ReplicaHealth)]
    pub health: Open<ReplicaHealth>,
    pub priority: u32,
    /// It does not vote, because a move is adding or removing it. Its role is `inactive`.
    #[serde(default)]
    pub learner: bool,
    pub lag_entries: Option<u64>,
    pub lag_bytes: Option<u64>,
    /// Absent unless a single partition is requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub last_log_index: Option<u64>,
    /// Absent unless a single partition is requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub commit_index: Option<u64>,
    /// Absent unless a single partition is requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub applied_index: Option<u64>,
}

/// A replica's role in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    #[default]
    Inactive,
}

/// A replica is `unhealthy` if it knows no leader, or leads but accepts no writes because disks are full or
/// hang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaHealth {
    Healthy,
    #[default]
    Unhealthy,
    Dead,
}

/// A partition with its recent leaders.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PartitionDetail {
    #[serde(flatten)]
    pub partition: Partition,
    /// The leader changes that this gateway saw, newest first.
    pub leaderships: Vec<Leadership>,
}

/// The start of a leadership, or of a period without a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Leadership {
    /// When the gateway saw it.
    #[schema(format = DateTime)]
    pub at: String,
    /// Null for a period without a leader.
    pub leader: Option<u64>,
    /// The term of this leader, or else of the last one.
    pub term: Option<u64>,
}
