//! What a caller asks of a plan.

use std::collections::{BTreeMap, BTreeSet};

pub use evenkeel_api::rebalance::Policy;
use evenkeel_cluster::REPLICATION_LAG_BYTES_MAX;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// The default of [`PlanRequest::load_tolerance_percent`].
pub const LOAD_TOLERANCE_PERCENT: u32 = 10;
/// The most that users may ask for.
pub const LOAD_TOLERANCE_PERCENT_MAX: u32 = 100;

/// A request for a plan. The default moves leaders to the preferred replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRequest {
    /// Which brokers should lead.
    pub policy: Policy,
    /// [`Policy::Load`] moves leaders only to lower a broker's work by more than this.
    pub load_tolerance_percent: u32,
    /// Most bytes by which a new leader may lag.
    pub replication_lag_bytes_max: u64,
    /// Most leaderships that a broker may be given; `None` for no cap. Only a drain may exceed it.
    pub leaders_per_broker_max: Option<u32>,
    /// Only these partitions may be moved; `None` for all. The others still count as load. Unknown ids have
    /// no effect.
    pub partitions: Option<BTreeSet<PartitionId>>,
    /// These partitions go to these brokers, whatever the policy wants. Unknown ids have no effect.
    pub targets: BTreeMap<PartitionId, NodeId>,
}

impl Default for PlanRequest {
    fn default() -> Self {
        Self {
            policy: Policy::default(),
            load_tolerance_percent: LOAD_TOLERANCE_PERCENT,
            replication_lag_bytes_max: REPLICATION_LAG_BYTES_MAX,
            leaders_per_broker_max: None,
            partitions: None,
            targets: BTreeMap::new(),
        }
    }
}
