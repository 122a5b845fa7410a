//! What restarting a broker would cost: `/cluster/v2/brokers/{node}/restart-risk`, and a broker's own
//! `/actuator/restart-risk`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Open;

/// What restarting a broker would cost now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestartRisk {
    pub node_id: u64,
    /// Whether no group would lose availability or durability, and the broker could return.
    pub safe: bool,
    /// Whether all its replicas are active and caught up. After a restart, this means that the next broker
    /// may follow, if that is safe.
    pub recovered: bool,
    /// One sentence for people.
    pub verdict: String,
    /// What is left to recover, with the remedy. Absent once the broker has recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub recovery: Option<String>,
    /// Every group in which the broker has a replica, in order.
    pub partitions: Vec<GroupRisk>,
}

/// What a restart would do to one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupRisk {
    /// 0 is the system group.
    pub partition_id: u32,
    /// Whether the broker leads the group.
    pub leads: bool,
    /// Whether the group would pause for a failover, or for the leader transfer of a graceful stop.
    pub pauses: bool,
    /// Whether only stale reads would work until the broker is back. If the other replicas only lack disk
    /// space, all reads still work.
    pub loses_availability: bool,
    /// Whether acknowledged writes would be on fewer running brokers than a majority.
    pub loses_durability: bool,
    /// Whether the broker's own replica is active and caught up.
    pub recovered: bool,
    /// How many replicas form a majority.
    pub majority: usize,
    /// How many replicas on other brokers are active.
    pub working_elsewhere: usize,
    /// How many of those are caught up.
    pub caught_up_elsewhere: usize,
    /// Why the restart is unsafe for this group; null if it is safe.
    #[schema(value_type = Option<RiskReason>)]
    pub reason: Option<Open<RiskReason>>,
    /// The same for people, with the remedy.
    pub detail: Option<String>,
}

/// Why a restart is unsafe for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RiskReason {
    /// There is no other replica.
    OnlyReplica,
    /// There is only one other replica, and a majority needs both.
    TwoReplicas,
    /// The other active replicas do not form a majority.
    NoMajority,
    /// There is no leader, so the lag of the replicas is unknown.
    NoLeader,
    /// The other replicas have too little disk space for writes.
    OthersFull,
    /// The other caught-up replicas do not form a majority.
    OthersLag,
}
