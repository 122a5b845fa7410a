//! What the verdict needs beyond the topology that `evenkeel.v1` publishes.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::v1::TopologyResponse;
use evenkeel_protocol::{NodeId, PartitionId};

use crate::advice::{Goal, JointQuorums, Situation};

/// What operators have requested that the topology does not show, as reported by the gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intent {
    /// Whether every rebalance is refused.
    pub paused: bool,
    /// The running rebalance. Only set while there is something to rebalance.
    pub running: Option<u64>,
    /// The running change of the cluster. Only a gateway knows it.
    pub change: Option<u64>,
    /// The partitions that automatic rebalancing leaves alone for now. Only a gateway knows them.
    pub cooling_down: BTreeSet<PartitionId>,
    /// Why the pause state is unknown.
    pub unknown: Option<String>,
    /// The moves that are in joint consensus. Only set while a replica is inactive.
    pub joint: JointQuorums,
    /// For each group, the broker with the newest old copy. Only a gateway knows them.
    pub old_copies: BTreeMap<PartitionId, NodeId>,
    /// The brokers whose inactive replicas may be new, or are restarting. Only a gateway knows them.
    pub undetermined: BTreeSet<NodeId>,
    /// Waiting children, whose keys their parents still serve. Only a gateway knows them.
    pub keyless: BTreeSet<PartitionId>,
    /// The replicas to which their leaders have no connection. Only a gateway knows them.
    pub cut_off: BTreeSet<(PartitionId, NodeId)>,
    /// The brokers that give their leaders away because their disks are slow. Only a gateway knows them.
    pub slow: BTreeSet<NodeId>,
    /// Whether the cluster runs in Kubernetes. Only a gateway knows that.
    pub in_kubernetes: bool,
}

impl Intent {
    pub(super) fn situation(&self, topology: &TopologyResponse) -> Situation {
        let mut situation = Situation::of(topology, &self.joint);
        situation.brokers.old_copies.clone_from(&self.old_copies);
        situation.brokers.undetermined.clone_from(&self.undetermined);
        situation.brokers.keyless.clone_from(&self.keyless);
        situation.brokers.slow.clone_from(&self.slow);
        situation.brokers.in_kubernetes = self.in_kubernetes;
        situation
    }

    /// Whether the remedy for a group without a leader would discard data, or give it up.
    pub fn advises_loss(&self, topology: &TopologyResponse) -> bool {
        let advice = self.situation(topology).advice(Goal::Leader);
        advice.rebuild.is_some() || !advice.lost.is_empty()
    }
}
