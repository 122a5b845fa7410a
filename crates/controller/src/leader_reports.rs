//! Builds the planner's view of the cluster from the topology and from leaders' fresh reports. Pure.

use std::collections::{BTreeSet, HashMap};

use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_protocol::internal::v1::BrokerStatus;
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, Priority};

use crate::planner::{BrokerState, ClusterView, PartitionState, ReplicaState};

/// What a leader reports about one follower.
#[derive(Clone, Copy, Debug)]
struct FollowerReport {
    lag_entries: Option<u64>,
    lag_bytes: Option<u64>,
    /// The leader is connected to it.
    reachable: bool,
    /// It did not respond to the leader's probe.
    unresponsive: bool,
    penalty: u32,
}

/// What a leader reports about its partition.
#[derive(Debug)]
struct Report {
    records: u64,
    /// Whether the records include everything that earlier leaders acknowledged.
    caught_up: bool,
    followers: HashMap<NodeId, FollowerReport>,
}

/// What leaders have just reported, by epoch. Brokers push their status once a second, but lag and record
/// counts change faster.
#[derive(Debug, Default)]
pub(crate) struct LeaderReports {
    by_epoch: HashMap<(PartitionId, Epoch), Report>,
    /// Brokers that were polled and have not responded. They hang, or are down and not yet shown so.
    unresponsive: BTreeSet<NodeId>,
}

impl LeaderReports {
    /// Counts the broker as unresponsive until it has [`responded`](Self::responded).
    pub(crate) fn polled(&mut self, node: NodeId) {
        self.unresponsive.insert(node);
    }

    /// The broker's response has begun. Its report on thousands of partitions may not arrive within the
    /// timeout.
    pub(crate) fn responded(&mut self, node: NodeId) {
        self.unresponsive.remove(&node);
    }

    /// Adds a broker's reports on the partitions that it leads.
    pub(crate) fn add(&mut self, status: &BrokerStatus) {
        for replica in status.replicas.iter().filter(|replica| replica.role() == Role::Leader) {
            let epoch = Epoch { term: replica.term, node: NodeId(status.node_id) };
            let penalty = |node: u64| replica.setbacks.iter().find(|reported| reported.node_id == node);
            let followers = replica.followers.iter().map(|reported| {
                let follower = FollowerReport {
                    lag_entries: reported.entries,
                    lag_bytes: reported.bytes,
                    reachable: !reported.unreachable,
                    unresponsive: reported.silent,
                    penalty: penalty(reported.node_id).map_or(0, |reported| reported.count),
                };
                (NodeId(reported.node_id), follower)
            });
            let (records, caught_up) = (replica.records, !replica.catching_up);
            let report = Report { records, caught_up, followers: followers.collect() };
            self.by_epoch.insert((PartitionId(replica.partition_id), epoch), report);
        }
    }

    /// Whether a polled broker has not responded.
    pub(crate) fn has_unresponsive(&self) -> bool {
        !self.unresponsive.is_empty()
    }

    /// Whether any leader is connected to the broker, and got a response to its probe.
    pub(crate) fn is_reached(&self, node: NodeId) -> bool {
        let mut reports = self.by_epoch.values().filter_map(|report| report.followers.get(&node));
        reports.any(|follower| follower.reachable && !follower.unresponsive)
    }

    /// The topology with the reported record counts. Unresponsive brokers are shown as unreachable, and their
    /// partitions as leaderless.
    pub(crate) fn applied_to(&self, topology: &Topology) -> Topology {
        let mut updated = topology.clone();
        for broker in &mut updated.brokers {
            broker.reachable &= !self.unresponsive.contains(&broker.node);
        }
        for partition in updated.partitions.iter_mut().chain(&mut updated.system) {
            if partition.leader.is_some_and(|leader| self.unresponsive.contains(&leader)) {
                (partition.leader, partition.leader_caught_up) = (None, false);
            } else if let Some(report) = self.of(partition) {
                (partition.records, partition.leader_caught_up) = (report.records, report.caught_up);
            }
        }
        updated
    }

    fn of(&self, partition: &PartitionView) -> Option<&Report> {
        self.by_epoch.get(&(partition.id, partition.epoch?))
    }
}

/// The cluster in the form that the planner needs.
pub(crate) fn cluster_view(topology: &Topology, reports: &LeaderReports) -> ClusterView {
    let state_of = |node| Some(topology.map.as_ref()?.brokers.get(&node)?.state);
    let broker = |broker: &BrokerView| BrokerState {
        node: broker.node,
        healthy: broker.reachable,
        drained: broker.stopping
            || broker.is_deprioritized()
            || state_of(broker.node) == Some(MemberState::Leaving),
    };
    let partitions =
        topology.partitions.iter().map(|partition| partition_state(topology, reports, partition));
    ClusterView {
        brokers: topology.brokers.iter().map(broker).collect(),
        partitions: partitions.collect(),
        paused: false,
    }
}

fn partition_state(
    topology: &Topology,
    reports: &LeaderReports,
    partition: &PartitionView,
) -> PartitionState {
    let report = reports.of(partition);
    let replica = |node: &NodeId| {
        let broker = topology.broker(*node)?;
        let at = broker.replicas.binary_search_by_key(&partition.id, |replica| replica.partition).ok()?;
        let replica = broker.replicas.get(at).filter(|replica| !replica.learner)?;
        let reported =
            report.and_then(|report| report.followers.get(node).copied()).unwrap_or(FollowerReport {
                lag_entries: replica.lag_entries,
                lag_bytes: replica.lag_bytes,
                reachable: true,
                unresponsive: false,
                penalty: 0,
            });
        // No follower is a target during joint consensus. A run defers the partition, and plans it again.
        let unless_joint = |lag: Option<u64>| lag.filter(|_| partition.joint.is_none());
        Some(ReplicaState {
            node: *node,
            priority: Priority(replica.priority),
            // Reachable both for this gateway and for the leader that would transfer to it.
            reachable: broker.reachable && reported.reachable,
            // Followers are probed by their leader, and the leader by the poll.
            unresponsive: reported.unresponsive
                || partition.leader == Some(*node) && reports.unresponsive.contains(node),
            lag_entries: unless_joint(reported.lag_entries),
            lag_bytes: unless_joint(reported.lag_bytes),
            penalty: reported.penalty,
        })
    };
    PartitionState {
        id: partition.id,
        leader: partition.leader,
        term: partition.epoch.map_or(0, |epoch| epoch.term),
        records: report.map_or(partition.records, |report| report.records),
        replicas: partition.replicas.iter().filter_map(replica).collect(),
        priority_election: topology.priority_election,
    }
}
