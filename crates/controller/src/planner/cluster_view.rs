//! The planner's input: the cluster as its leaders report it.

use evenkeel_cluster::Load;
use evenkeel_protocol::{NodeId, PartitionId, Priority};

/// The cluster at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Every broker in the configuration, in any order, each once.
    pub brokers: Vec<BrokerState>,
    /// Every partition, in any order, each once.
    pub partitions: Vec<PartitionState>,
    /// Whether ownership is paused, so that nothing is moved.
    pub paused: bool,
}

impl ClusterView {
    /// Replaces the measured loads. Index 0 is partition 1.
    pub(crate) fn set_loads(&mut self, loads: &[Load]) {
        for partition in &mut self.partitions {
            let index = (partition.id.0 as usize).checked_sub(1);
            partition.load = index.and_then(|index| loads.get(index)).copied().unwrap_or_default();
        }
    }
}

/// One broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerState {
    /// Its node id.
    pub node: NodeId,
    /// It is reachable.
    pub healthy: bool,
    /// Why it should lead nothing. Plans report every cause as `DRAINED`.
    pub ineligible: Option<Ineligible>,
    /// The position of its zone among those preferred for leaders. Other zones come last, together.
    pub zone_rank: usize,
}

/// Why a broker is ineligible to lead. It still leads a partition that no other broker can.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ineligible {
    /// An operator has drained it.
    Drained,
    /// Its process is about to exit.
    Stopping,
    /// A change is removing it.
    Leaving,
    /// It has found damage in its state database.
    Damaged,
    /// Its storage is much slower than the others'.
    SlowDisk,
}

impl BrokerState {
    pub(super) fn may_lead(&self) -> bool {
        self.healthy && self.ineligible.is_none()
    }
}

/// One partition, as its leader reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionState {
    /// Its id.
    pub id: PartitionId,
    /// Who leads it, if anybody does.
    pub leader: Option<NodeId>,
    /// Term of that leadership.
    pub term: u64,
    /// How many records it holds.
    pub records: u64,
    /// What its leaders have recently served.
    pub load: Load,
    /// Its replicas, in any order.
    pub replicas: Vec<ReplicaState>,
    /// Whether priorities decide who leads it.
    pub priority_election: bool,
    /// Whether the leader is copying keys to a child. A leader transfer would restart that copy.
    pub splitting: bool,
}

/// One replica, as its partition's leader sees it. What the leader's own entry says about lag does not
/// matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The broker that holds it.
    pub node: NodeId,
    /// The highest should lead.
    pub priority: Priority,
    /// It is connected to the leader.
    pub reachable: bool,
    /// It did not respond to its leader's probe or, if it is the leader, to the gateway's poll.
    pub unresponsive: bool,
    /// How many log entries it lags by; `None` while unknown.
    pub lag_entries: Option<u64>,
    /// How many bytes it lags by; `None` while unknown.
    pub lag_bytes: Option<u64>,
    /// How far a drain demotes it as a target, after recent failed transfers to it. Usually 0.
    pub penalty: u32,
}
