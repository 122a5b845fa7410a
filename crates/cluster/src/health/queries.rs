//! Queries on the topology that a gateway reports. Pure.

use std::collections::BTreeSet;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::v1::{Broker, Health, Partition, Replica, Role, TopologyResponse};

pub use crate::Lead;
use crate::Quorum;
use crate::advice::JointQuorums;

/// Whether every partition has a leader.
pub fn all_led(topology: &TopologyResponse) -> bool {
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    topology.partitions_count > 0 && led == topology.partitions_count as usize
}

/// Classifies a partition's leader. The gateway names the primary, which is never a drained broker.
pub fn lead(topology: &TopologyResponse, partition: &Partition) -> Lead {
    Lead::of(partition.leader, partition.primary, topology.priority_election, topology.any_leader)
}

/// Whether every partition has an acceptable leader.
pub fn is_balanced(topology: &TopologyResponse) -> bool {
    let known = topology.partitions.len() == topology.partitions_count as usize;
    let settled = |partition| lead(topology, partition).is_balanced();
    known && !topology.partitions.is_empty() && topology.partitions.iter().all(settled)
}

/// Partitions that should be led by their primary, but have another leader.
pub fn misplaced(topology: &TopologyResponse) -> BTreeSet<u32> {
    let misplaced =
        topology.partitions.iter().filter(|partition| lead(topology, partition) == Lead::NotPrimary);
    misplaced.map(|partition| partition.partition_id).collect()
}

/// Whether the lag of every reachable follower is known. Partitions without a quorum are ignored, since only
/// a leader reports lag.
pub fn lags_are_known(topology: &TopologyResponse) -> bool {
    let is_known = |(broker, replica): (&Broker, &Replica)| {
        !broker.reachable || replica.role() == Role::Leader || replica.lag_entries.is_some()
    };
    let mut alive = topology
        .partitions
        .iter()
        .filter(|partition| quorum_margin(topology, partition, &JointQuorums::new()) >= 0);
    alive.all(|partition| replicas(topology, partition).all(is_known))
}

/// Partitions led by each broker, by node id.
pub fn leaders_per_broker(topology: &TopologyResponse) -> Vec<(u64, usize)> {
    let led = |node| topology.partitions.iter().filter(|partition| partition.leader == Some(node)).count();
    topology.brokers.iter().map(|broker| (broker.node_id, led(broker.node_id))).collect()
}

/// A [`Role`] as shown in tables and JSON.
pub fn role_name(role: i32) -> &'static str {
    match Role::try_from(role) {
        Ok(Role::Leader) => "leader",
        Ok(Role::Follower) => "follower",
        Ok(Role::Candidate) => "candidate",
        Ok(Role::Inactive) => "inactive",
        Ok(Role::Unspecified) | Err(_) => "unknown",
    }
}

/// A [`Health`] as shown in tables and JSON.
pub fn health_name(health: i32) -> &'static str {
    match Health::try_from(health) {
        Ok(Health::Healthy) => "healthy",
        Ok(Health::Unhealthy) => "unhealthy",
        Ok(Health::Dead) => "dead",
        Ok(Health::Unspecified) | Err(_) => "unknown",
    }
}

/// The broker's replica of a partition.
pub fn replica_of(broker: &Broker, partition_id: u32) -> Option<&Replica> {
    broker.replicas.iter().find(|replica| replica.partition_id == partition_id)
}

/// The partition's replicas, each with its broker.
pub fn replicas<'a>(
    topology: &'a TopologyResponse,
    partition: &'a Partition,
) -> impl Iterator<Item = (&'a Broker, &'a Replica)> {
    topology.brokers.iter().filter_map(|broker| Some((broker, replica_of(broker, partition.partition_id)?)))
}

/// The brokers whose replica of the partition can vote now. A recovering replica cannot.
fn active_nodes(topology: &TopologyResponse, partition: &Partition) -> Vec<NodeId> {
    let active = replicas(topology, partition)
        .filter(|(broker, replica)| broker.reachable && replica.role() != Role::Inactive);
    active.map(|(broker, _)| NodeId(broker.node_id)).collect()
}

/// How many of the partition's replicas are active, and how many there are.
pub fn active_replicas(topology: &TopologyResponse, partition: &Partition) -> (usize, usize) {
    (active_nodes(topology, partition).len(), replicas(topology, partition).count())
}

/// How many replicas the partition can lose and keep a quorum. Negative if it has none.
pub fn quorum_margin(topology: &TopologyResponse, partition: &Partition, joint: &JointQuorums) -> i64 {
    let active = active_nodes(topology, partition);
    let voters = replicas(topology, partition).map(|(broker, _)| NodeId(broker.node_id));
    let quorum = joint.get(&evenkeel_protocol::PartitionId(partition.partition_id)).cloned();
    quorum.unwrap_or_else(|| Quorum::of(voters)).margin(|node| active.contains(&node))
}

/// The largest lag; `None` if any is unknown. That replica may lag the most: its leader's log no longer holds
/// what it needs, or the two have not been in contact yet.
pub fn max_lag(lags: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    lags.into_iter().try_fold(0u64, |most, lag| Some(most.max(lag?)))
}

/// Brokers with corrupt state, including those that have exited since.
pub fn damaged(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.state_damaged).map(|broker| broker.node_id).collect()
}

/// Drained brokers. The gateway names no primary among them.
pub fn drained(topology: &TopologyResponse) -> BTreeSet<u64> {
    topology.brokers.iter().filter(|broker| broker.drained).map(|broker| broker.node_id).collect()
}

/// Brokers whose disks are too full for writes.
pub fn full(topology: &TopologyResponse) -> BTreeSet<u64> {
    let full = topology.brokers.iter().filter(|broker| broker.reachable && broker.disk_full);
    full.map(|broker| broker.node_id).collect()
}

/// Brokers whose disks hang. They can neither vote nor persist writes.
pub fn hanging(topology: &TopologyResponse) -> BTreeSet<u64> {
    let hanging = topology.brokers.iter().filter(|broker| broker.reachable && broker.disk_hangs);
    hanging.map(|broker| broker.node_id).collect()
}

/// Whether the partition has a leader that takes no writes, since too few disks would persist them.
pub fn takes_no_writes(topology: &TopologyResponse, partition: &Partition) -> bool {
    let state = |replica: &Replica| (replica.role(), replica.health());
    replicas(topology, partition).any(|(_, replica)| state(replica) == (Role::Leader, Health::Unhealthy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::example::topology;

    #[test]
    fn balanced_means_led_by_primaries() {
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert!(!is_balanced(&skewed));
        assert_eq!(misplaced(&skewed), [2].into());
        let even = topology(&[Some(0), Some(1), Some(2)]);
        assert!(is_balanced(&even));
        assert!(!is_balanced(&topology(&[Some(0), None, Some(2)])));
        let by_chance = TopologyResponse { priority_election: false, ..skewed.clone() };
        let by_count = TopologyResponse { any_leader: true, ..skewed };
        for view in [by_chance, by_count] {
            assert!(is_balanced(&view) && misplaced(&view).is_empty(), "as the gateway's API has it");
        }
    }

    #[test]
    fn lags_are_known_once_every_leader_knows_its_followers() {
        let mut view = topology(&[Some(0)]);
        assert!(lags_are_known(&view));
        view.brokers[1].replicas[0].lag_entries = None;
        assert!(!lags_are_known(&view));
        (view.partitions[0].leader, view.brokers[2].reachable) = (None, false);
        assert!(!lags_are_known(&view), "two of three elect a leader, which will know");
        view.brokers[0].reachable = false;
        assert!(lags_are_known(&view), "nobody will lead");
    }
}
