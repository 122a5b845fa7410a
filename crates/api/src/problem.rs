//! Error responses: `application/problem+json` (RFC 9457).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;

/// An error response.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    #[serde(default)]
    #[schema(required)]
    pub r#type: String,
    #[serde(default)]
    #[schema(required)]
    pub title: String,
    #[serde(default)]
    #[schema(required)]
    pub status: u16,
    /// For people: what is wrong and what to do.
    pub detail: String,
    /// The path of the request.
    #[serde(default)]
    #[schema(required)]
    pub instance: String,
    #[serde(flatten)]
    #[schema(inline)]
    pub cause: Cause,
}

/// The members of a problem that programs read. Each is absent unless it applies.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Cause {
    /// A stable name for the error. Errors of records have the same reasons as in gRPC.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, value_type = Option<String>)]
    pub reason: Option<Open<Reason>>,
    /// The metadata of the gRPC error.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// How long to wait before a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub retry_after_ms: Option<u64>,
    /// With `ACTIVE`, the running rebalance. With `UNKNOWN_RUN`, the requested one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub rebalance_id: Option<u64>,
    /// With `CHANGE_ACTIVE`, the running change. With `UNKNOWN_CHANGE`, the requested one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub change_id: Option<u64>,
    /// With `UNKNOWN_BROKER`, the requested broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub node_id: Option<u64>,
    /// With `PLAN_CHANGED`, the fingerprint of the current plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub plan: Option<String>,
    /// With `BROKERS_NOT_TOLD`, the brokers that did not confirm.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub brokers: Vec<u64>,
}

impl From<Reason> for Cause {
    fn from(reason: Reason) -> Self {
        Self { reason: Some(reason.into()), ..Self::default() }
    }
}

/// Why an HTTP handler refused a request. Reasons that come from gRPC or from authentication are passed on as
/// [`Open::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Reason {
    /// Another rebalance is running.
    Active,
    /// Ownership is paused.
    Paused,
    /// The plan no longer has the fingerprint that the request names.
    PlanChanged,
    /// Priority election is off, so partitions have no preferred leaders.
    PriorityElectionDisabled,
    /// No partition has a single preferred leader.
    NoPrimary,
    /// A leader does not report the load that the policy needs.
    LoadUnknown,
    /// No broker that the request needs is reachable.
    NoBroker,
    /// A drain would leave no broker that can lead.
    LastBroker,
    UnknownBroker,
    UnknownPartition,
    /// The history has no such rebalance.
    UnknownRun,
    /// Another change of the cluster is running.
    ChangeActive,
    /// The history has no such change.
    UnknownChange,
    /// The cluster cannot carry out the change in its present state.
    ChangeRefused,
    /// The cluster has not stored its map.
    NoMap,
    /// No reachable broker reports which replicas the requested broker has.
    NotKnown,
    /// Some brokers did not pause or resume their exporters.
    BrokersNotTold,
    /// Too many event streams are open.
    TooMany,
    TooManyVerifications,
    NoRecord,
    PreconditionFailed,
}
