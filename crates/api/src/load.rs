//! The load of partitions and brokers.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What leaders serve, averaged over the last 30 seconds. Stale reads do not count: any replica serves them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Load {
    pub reads_per_second: f64,
    pub writes_per_second: f64,
    /// Written and read.
    pub bytes_per_second: f64,
    /// The three rates as one number, which the policy `load` evens out. A read counts 1, a write 2, and every
    /// 4 KiB another 1.
    pub work: f64,
}

/// What a plan does to one broker.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlannedBroker {
    pub node_id: u64,
    pub leaders_before: u32,
    pub leaders_after: u32,
    /// The load of the partitions that it leads now.
    pub load_before: Load,
    /// The present load of the partitions that it would lead.
    pub load_after: Load,
}
