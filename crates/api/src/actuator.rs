//! The monitoring ports of gateways and brokers: `/actuator`, in the formats of Spring Boot and Zeebe.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::Open;

/// The actuator's endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Links {
    /// By name.
    #[serde(rename = "_links")]
    pub links: BTreeMap<String, Link>,
}

/// The path of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Link {
    pub href: String,
    pub templated: bool,
}

/// A health report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// By name, each with its `status` and `details`.
    pub components: BTreeMap<String, Value>,
    /// Absent in the report of a group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// `UP` or `DOWN`.
    pub status: String,
}

/// A broker's replicas, by partition id.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaStates(pub BTreeMap<String, ReplicaState>);

/// A replica, as its own broker sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaState {
    #[schema(value_type = ReplicaRole)]
    pub role: Open<ReplicaRole>,
    pub term: u64,
    pub leader: Option<u64>,
    pub last_log_position: u64,
    pub committed_position: u64,
    /// The last position that this replica applied.
    pub processed_position: u64,
    /// Changes from this position on can still be exported.
    pub first_change_position: u64,
    /// Null if no exporter is configured.
    #[schema(required, value_type = Option<ExporterPhase>)]
    pub exporter_phase: Option<Open<ExporterPhase>>,
    /// The lowest position of all exporters; null without any.
    #[schema(required)]
    pub exported_position: Option<u64>,
    /// By exporter id.
    pub exporters: BTreeMap<String, Value>,
}

/// A replica's role in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ReplicaRole {
    Leader,
    Follower,
    Candidate,
    #[default]
    Inactive,
}

/// The state of a replica's exporters. They are `CLOSED` unless it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ExporterPhase {
    Exporting,
    Paused,
    SoftPaused,
    Closed,
}
