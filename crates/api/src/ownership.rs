//! Cisco ESC's ownership API: `/ESCManager/internal/ownership`. The field names and the error format are
//! ESC's. What ESC calls a configuration is a record here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Which broker owns how many records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ownership {
    /// Null while the system group is unavailable.
    pub paused: Option<bool>,
    /// In order of node id.
    #[serde(default)]
    pub brokers: Vec<Owner>,
}

/// A broker, and what it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Owner {
    /// Null until the broker has reported.
    pub uuid: Option<String>,
    pub node_id: u64,
    pub records: u64,
    pub partitions_led: u64,
    pub healthy: bool,
}

/// The response to a pause or a resume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Paused {
    pub paused: bool,
}

/// The response to an ownership rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum OwnershipRebalance {
    /// No broker owns too many records.
    NothingToMove { message: String },
    /// The record counts by broker UUID.
    Moved(BTreeMap<String, OwnerCounts>),
}

/// The record counts of one broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OwnerCounts {
    /// Owned before the rebalance.
    pub previous_configs_count: u64,
    /// Planned to move away.
    pub requested_unload_count: u64,
    /// Moved away.
    pub accepted_unload_count: u64,
    /// Owned after the rebalance.
    pub current_configs_count: u64,
}

/// An error response in ESC's format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EscError {
    #[schema(inline)]
    pub error: EscErrorDetail,
}

/// The HTTP status, and a message for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EscErrorDetail {
    #[serde(default)]
    pub error_code: u16,
    pub error_message: String,
}
