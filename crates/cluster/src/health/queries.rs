//! Queries on the topology that a gateway reports. Pure.

use std::collections::BTreeSet;

use evenkeel_protocol::v1::{Broker, Health, Partition, Replica, Role, TopologyResponse};
use evenkeel_protocol::{NodeId, PartitionId};

pub use crate::Lead;
use crate::advice::JointQuorums;
use crate::{Balance, BalanceRules, Quorum};

/// Whether every partition has a leader.
pub fn all_led(topology: &TopologyResponse) -> bool {
    let led = topology.partitions.iter().filter(|partition| partition.leader.is_some()).count();
    topology.partitions_count > 0 && led == topology.partitions_count as usize
}

/// Classifies a partition's leader. The gateway names the primary, which is never a drained broker.
pub fn lead(topology: &TopologyResponse, partition: &Partition) -> Lead {
    Lead::of(partition.leader, partition.primary, topology.priority_election, topology.any_leader)
}

/// Whether every partition has a leader, and none is [`misplaced`]. Only under the policy `primary` is that balanced.
pub fn all_preferred_lead(topology: &TopologyResponse) -> bool {
    all_led(topology) && misplaced(topology).is_empty()
}

/// The balance, if priorities decide it. Any other policy needs a gateway's planner.
pub fn balance_by_priority(topology: &TopologyResponse) -> Option<Balance> {
    let partitions = || topology.partitions.iter();
    let has_primaries = partitions().any(|partition| partition.primary.is_some());
    let moves = partitions()
        .filter(|partition| lead(topology, partition) == Lead::NotPrimary)
        .filter_map(|partition| Some((PartitionId(partition.partition_id), NodeId(partition.primary?))));
    (topology.priority_election && !topology.any_leader && has_primaries).then(|| Balance {
        rules: BalanceRules::default(),
        moves: moves.collect(),
        all_led: all_led(topology),
    })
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

/// Such as `4/0/8 leaders per broker`.
pub(super) fn spread(topology: &TopologyResponse) -> String {
    let counts: Vec<String> = leaders_per_broker(topology).iter().map(|(_, led)| led.to_string()).collect();
    format!("{} leaders per broker", counts.join("/"))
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
    let quorum = joint.get(&PartitionId(partition.partition_id)).cloned();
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
    fn the_topology_shows_balance_only_if_priorities_decide() {
        let skewed = topology(&[Some(0), Some(0), Some(2)]);
        assert_eq!(balance_by_priority(&skewed).unwrap().moves, [(PartitionId(2), NodeId(1))].into());
        let is_balanced =
            |leaders: &[Option<u64>]| balance_by_priority(&topology(leaders)).unwrap().is_balanced();
        assert!(is_balanced(&[Some(0), Some(1), Some(2)]));
        assert!(!is_balanced(&[Some(0), None, Some(2)]));
        let by_chance = TopologyResponse { priority_election: false, ..skewed.clone() };
        let by_count = TopologyResponse { any_leader: true, ..skewed.clone() };
        let mut tied = skewed;
        tied.partitions.iter_mut().for_each(|partition| partition.primary = None);
        for view in [by_chance, by_count, tied] {
            assert_eq!((balance_by_priority(&view), misplaced(&view)), (None, BTreeSet::new()));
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
