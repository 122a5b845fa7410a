//! What a caller asks of a plan.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::rebalance as api;
use evenkeel_cluster::REPLICATION_LAG_BYTES_MAX;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// Which brokers should lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Policy {
    /// The highest-priority replica that is caught up.
    #[default]
    Primary,
    /// Leaders per broker differ by at most one, as far as the replicas allow, with the fewest moves.
    EvenCount,
    /// Records owned per broker as even as the partitions allow.
    Records,
    /// The busiest broker's work as low as the partitions allow. Like `Primary` while the cluster is idle.
    Load,
}

impl From<api::Policy> for Policy {
    fn from(policy: api::Policy) -> Self {
        match policy {
            api::Policy::Primary => Self::Primary,
            api::Policy::EvenCount => Self::EvenCount,
            api::Policy::Records => Self::Records,
            api::Policy::Load => Self::Load,
        }
    }
}

impl From<Policy> for api::Policy {
    fn from(policy: Policy) -> Self {
        match policy {
            Policy::Primary => Self::Primary,
            Policy::EvenCount => Self::EvenCount,
            Policy::Records => Self::Records,
            Policy::Load => Self::Load,
        }
    }
}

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
