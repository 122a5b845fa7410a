//! Who causes the load, and on which keys: `/cluster/v2/traffic`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The requests to all gateways, averaged over the last 25 to 30 seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Traffic {
    /// False if some gateway's requests may be missing. It may be of release 0.8.0, or no broker passes its report on.
    pub complete: bool,
    /// The busiest first.
    pub callers: Vec<CallerTraffic>,
    /// Each key that has a fifth of its partition's requests, and at least 20. The busiest comes first. A key with less
    /// than an eighth is never listed.
    pub keys: Vec<HotKey>,
}

/// The requests of one caller.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct CallerTraffic {
    /// The name of the token or certificate, or `anonymous` without a valid one. A gateway counts names beyond 256 as
    /// `(other callers)`.
    pub name: String,
    pub requests_per_second: f64,
    /// Of its requests for records and their responses, and of the changes that its watches get.
    pub bytes_per_second: f64,
    /// The requests that got an error. A missing record and a failed precondition do not count.
    pub refusals_per_second: f64,
}

/// A key that has a large share of its partition's requests. Each operation of a batch counts as a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct HotKey {
    pub partition_id: u32,
    /// Absent unless the key is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub key: Option<String>,
    /// Absent if the key is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, content_encoding = "base64")]
    pub key_base64: Option<String>,
    /// Whether the key has more than 256 bytes, so that only its beginning is given.
    pub truncated: bool,
    /// Reads, stale reads and writes, also those whose precondition fails. An estimate, which may be too high by 6 % of the
    /// partition's requests.
    pub requests_per_second: f64,
    /// Of the partition's requests, from 0.2 to 1.
    pub share: f64,
}
