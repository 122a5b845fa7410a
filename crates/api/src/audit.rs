//! The audit log: `/cluster/v2/audit`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Operator actions, newest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditLog {
    pub entries: Vec<AuditEntry>,
}

/// An action that was carried out or refused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// Increases by one with each entry.
    pub number: u64,
    #[schema(format = DateTime)]
    pub at: String,
    /// The name of the token or certificate, `anonymous` without authentication, or the automatic trigger.
    pub who: String,
    /// The address of the caller.
    pub source: Option<String>,
    pub action: String,
    /// What it acted on; null for the whole cluster.
    pub target: Option<String>,
    pub outcome: String,
    /// The rebalance that it started or concerned.
    pub rebalance_id: Option<u64>,
    /// Why it was refused.
    pub detail: Option<String>,
}
