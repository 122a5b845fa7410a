//! The one meaning of "balanced": every partition has a leader, and the policy in effect would move none.
//!
//! Only an operator changes what the policy wants, as by a drain. A leader that cannot move yet, because its target is down,
//! lags or has a bad disk, is unbalanced all the same.

use std::collections::BTreeMap;

use evenkeel_api::Open;
use evenkeel_api::rebalance::Policy;
use evenkeel_protocol::{NodeId, PartitionId};

use crate::lag::REPLICATION_LAG_BYTES_MAX;

/// The settings of a gateway by which it judges balance and advises a rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BalanceRules {
    /// `rebalance.policy`.
    pub policy: Policy,
    /// `rebalance.load_tolerance_percent`; `None` for the planner's default.
    pub load_tolerance_percent: Option<u32>,
    /// The most bytes by which a rebalance lets a target lag.
    pub lag_bytes_max: u64,
}

impl Default for BalanceRules {
    fn default() -> Self {
        Self {
            policy: Policy::Primary,
            load_tolerance_percent: None,
            lag_bytes_max: REPLICATION_LAG_BYTES_MAX,
        }
    }
}

/// How far a cluster is from being balanced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balance {
    /// With the policy in effect, which is `even-count` if the configured one cannot work.
    pub rules: BalanceRules,
    /// The partitions that the policy wants led by another broker, and that broker.
    pub moves: BTreeMap<PartitionId, NodeId>,
    /// Whether there are partitions, and each has a leader.
    pub all_led: bool,
}

impl Balance {
    /// Whether the cluster is balanced.
    pub fn is_balanced(&self) -> bool {
        self.all_led && self.moves.is_empty()
    }

    /// The most bytes by which a follower may lag in a healthy cluster.
    ///
    /// The dashboard and the console call a rebalance safe if the cluster is healthy, so this is the limit of runs. A limit
    /// below the default counts only while leaders have to move, or ordinary load would degrade a balanced cluster.
    pub fn healthy_lag_bytes_max(&self) -> u64 {
        let limit = self.rules.lag_bytes_max;
        if self.moves.is_empty() { limit.max(REPLICATION_LAG_BYTES_MAX) } else { limit }
    }

    /// The broker that should lead a partition which `leader` leads now. `None` if it has no leader.
    pub fn desired_leader(&self, id: PartitionId, leader: Option<NodeId>) -> Option<NodeId> {
        self.moves.get(&id).copied().or(leader)
    }

    /// Whether a partition with this leader is balanced.
    pub fn accepts(&self, id: PartitionId, leader: Option<NodeId>) -> bool {
        leader.is_some() && !self.moves.contains_key(&id)
    }

    /// The command that makes the moves. It names the policy, because the one in effect may not be the configured one.
    pub fn command(&self) -> String {
        match self.rules.policy {
            Policy::Primary => "evenkeel rebalance".to_owned(),
            policy => format!("evenkeel rebalance --policy {}", Open::from(policy)),
        }
    }
}
