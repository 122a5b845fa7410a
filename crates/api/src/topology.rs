//! The whole cluster: Zeebe's `/v2/topology`, and the events of `/cluster/v2/topology/events`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;
use crate::brokers::Broker;
use crate::partitions::{Partition, ReplicaHealth, Role};

/// The topology in Zeebe's format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Topology {
    /// Only the reachable brokers.
    pub brokers: Vec<TopologyBroker>,
    /// The cluster's UUID; null until it has one.
    #[schema(required)]
    pub cluster_id: Option<String>,
    pub cluster_size: u32,
    pub partitions_count: u32,
    pub replication_factor: u32,
    pub gateway_version: String,
    /// The id of the last completed membership change, or `-1` if there has been none.
    #[serde(default = "no_change_id")]
    #[schema(required)]
    pub last_completed_change_id: String,
}

/// Zeebe's `lastCompletedChangeId` for a cluster whose membership has never changed.
pub fn no_change_id() -> String {
    "-1".to_owned()
}

/// A broker in Zeebe's format.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopologyBroker {
    pub node_id: u64,
    /// The node id as a string.
    #[serde(default)]
    #[schema(required)]
    pub broker_id: String,
    pub host: String,
    pub port: u32,
    pub partitions: Vec<TopologyReplica>,
    pub version: String,
}

/// A replica in Zeebe's format, which shows a candidate as a follower.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopologyReplica {
    pub partition_id: u32,
    #[schema(value_type = Role)]
    pub role: Open<Role>,
    #[schema(value_type = ReplicaHealth)]
    pub health: Open<ReplicaHealth>,
    #[serde(default)]
    #[schema(required, value_type = MembershipState)]
    pub state: Open<MembershipState>,
}

/// A replica's place in its partition's membership, whatever its role and health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum MembershipState {
    /// It is a member, and is neither joining nor leaving.
    #[default]
    Active,
    /// A move is adding it.
    Joining,
    /// A move is removing it.
    Leaving,
}

/// The data of a `snapshot` event: the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSnapshot {
    pub cluster_size: u32,
    pub partitions_count: u32,
    pub replication_factor: u32,
    pub priority_election: bool,
    pub gateway_version: String,
    /// The leader of the system group. Without one, no rebalance can start.
    pub system_leader: Option<u64>,
    /// As `GET /v1/health` returns it.
    pub health: crate::health::Assessment,
    pub brokers: Vec<Broker>,
    pub partitions: Vec<Partition>,
}

/// The data of a `changed` event: the brokers and partitions that changed, each in full.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterChanges {
    /// Absent if it has not changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub health: Option<crate::health::Assessment>,
    pub brokers: Vec<Broker>,
    pub partitions: Vec<Partition>,
}
