//! Reads the input of [`advise`] from a gateway's topology.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::v1::{Broker, Role, TopologyResponse};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use super::{Advice, Brokers, Goal, advise};
use crate::group_health::{GroupHealth, ReplicaHealth};
use crate::lag::{LagVerdict, REPLICATION_LAG_BYTES_MAX, judge_lag};
use crate::quorum::Quorum;

/// The quorums of the groups that are in joint consensus. A `TopologyResponse` only lists the voters of both halves.
pub type JointQuorums = BTreeMap<PartitionId, Quorum>;

/// A whole cluster, as far as advice depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Situation {
    /// In order of id. The system group is missing if the gateway does not report it.
    pub groups: Vec<GroupHealth>,
    /// All brokers.
    pub brokers: Brokers,
}

impl Situation {
    /// The cluster as a gateway reports it.
    pub fn of(topology: &TopologyResponse, joint: &JointQuorums) -> Self {
        let brokers_where = |holds: fn(&Broker) -> bool| -> BTreeSet<NodeId> {
            topology
                .brokers
                .iter()
                .filter(|broker| holds(broker))
                .map(|broker| NodeId(broker.node_id))
                .collect()
        };
        let damaged = brokers_where(|broker| broker.state_damaged);
        let system = topology.system_group.as_ref();
        let leaders = topology.partitions.iter().map(|partition| (partition.partition_id, partition.leader));
        let leaders = leaders.chain(system.map(|group| (SYSTEM_GROUP.0, group.leader)));
        let group = |(id, leader): (u32, Option<u64>)| {
            let leader = leader.map(NodeId);
            (
                id,
                GroupHealth {
                    id: PartitionId(id),
                    leader,
                    replicas: Vec::new(),
                    joint: joint.get(&PartitionId(id)).cloned(),
                    damaged: damaged.clone(),
                },
            )
        };
        let mut groups: BTreeMap<u32, GroupHealth> = leaders.map(group).collect();
        for broker in &topology.brokers {
            let node = broker.node_id;
            let of_system = system.filter(|group| group.replicas.contains(&node)).map(|group| {
                (SYSTEM_GROUP.0, group.active_replicas.contains(&node).then_some(LagVerdict::WithinLimit))
            });
            let of_partitions = broker.replicas.iter().map(|replica| {
                let lag = judge_lag(replica.lag_entries, replica.lag_bytes, REPLICATION_LAG_BYTES_MAX);
                (replica.partition_id, (replica.role() != Role::Inactive).then_some(lag))
            });
            for (id, lag) in of_partitions.chain(of_system) {
                if let Some(group) = groups.get_mut(&id) {
                    group.replicas.push((NodeId(node), health(broker, id, lag)));
                }
            }
        }
        let down =
            brokers_where(|broker| !broker.reachable && !broker.state_damaged && broker.refused.is_empty());
        let brokers = Brokers { down, drained: brokers_where(|broker| broker.drained), ..Brokers::default() };
        Self { groups: groups.into_values().collect(), brokers }
    }

    /// [`advise`] for all groups.
    pub fn advice(&self, goal: Goal<'_>) -> Advice {
        advise(&self.groups, &self.brokers, goal)
    }

    /// [`advise`] for the groups that `wanted` selects.
    pub fn advice_for(&self, wanted: impl Fn(&GroupHealth) -> bool, goal: Goal<'_>) -> Advice {
        advise(self.groups.iter().filter(|group| wanted(group)), &self.brokers, goal)
    }

    /// Whether the system group is known to lack a quorum.
    pub fn lacks_system_quorum(&self) -> bool {
        self.groups.first().is_some_and(|group| group.id == SYSTEM_GROUP && !group.has_quorum())
    }
}

/// `lag` is `None` for an inactive replica.
fn health(broker: &Broker, id: u32, lag: Option<LagVerdict>) -> ReplicaHealth {
    match lag {
        _ if !broker.refused.is_empty() => ReplicaHealth::Refused,
        _ if !broker.reachable => ReplicaHealth::Unreachable,
        _ if broker.draining => ReplicaHealth::Stopping,
        _ if broker.disk_hangs => ReplicaHealth::DiskHangs,
        _ if broker.quarantined_partitions.contains(&id) => ReplicaHealth::Quarantined,
        None => ReplicaHealth::Inactive,
        Some(lag) if broker.disk_full => ReplicaHealth::DiskLow(lag),
        Some(lag) => ReplicaHealth::Active(lag),
    }
}
