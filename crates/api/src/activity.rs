//! The last hour of the cluster, as one gateway saw it: `/cluster/v2/activity`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Samples and failovers, oldest first. A gateway keeps them in memory, and begins anew when it restarts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Activity {
    /// The gateway's clock.
    #[schema(format = DateTime)]
    pub now: String,
    /// The time between two samples.
    pub interval_ms: u64,
    /// The append rate below which the load counts as low: this gateway's `rebalance.idle_bytes_per_s`.
    pub low_load_bytes_per_second: u64,
    pub samples: Vec<ActivitySample>,
    pub failovers: Vec<Failover>,
}

/// One point in time. Latencies and failed requests are this gateway's; everything else is of the whole cluster.
/// What is unknown is null.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ActivitySample {
    #[schema(format = DateTime)]
    pub at: String,
    /// As leaders report them: the mean of the last 30 seconds.
    pub writes_per_second: Option<f64>,
    /// The same for reads, without stale ones.
    pub reads_per_second: Option<f64>,
    /// Of the writes that this gateway answered since the previous sample. Rounded up, by at most an eighth.
    pub write_p99_ms: Option<f64>,
    /// The same for gets.
    pub read_p99_ms: Option<f64>,
    /// The clients' attempts at this gateway that failed or were abandoned since the previous sample. A missing record,
    /// a failed precondition, an operator's request and one that waits by design, such as a campaign, do not count.
    pub failed_requests: u64,
    /// The lag of all followers and learners in log entries. Null if any is unknown.
    pub non_replicated_records: Option<u64>,
    /// What leaders sent to followers since the previous sample.
    pub append_bytes_per_second: Option<f64>,
    pub brokers: Vec<BrokerSample>,
}

/// What a broker led, and how far it lagged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BrokerSample {
    pub node_id: u64,
    pub leaders: u32,
    /// The `work` of those partitions.
    pub work: f64,
    /// The lag of all its replicas in log entries. Null if any is unknown.
    pub non_replicated_records: Option<u64>,
}

/// Others took over from a leader that was down, hung or cut off.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    /// When the gateway saw it lose the first partition.
    #[schema(format = DateTime)]
    pub at: String,
    /// The broker that lost them.
    pub node_id: u64,
    /// How many it lost.
    pub partitions: u32,
}
