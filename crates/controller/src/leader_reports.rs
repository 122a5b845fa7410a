//! Builds the planner's view of the cluster from the topology and from leaders' fresh reports. Pure.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_protocol::internal::v1::{BrokerStatus, TornBatch};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, Priority};

use crate::planner::{BrokerState, ClusterView, Ineligible, PartitionState, ReplicaState};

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
    torn_batch: Option<Arc<TornBatch>>,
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
            let torn_batch = replica.torn_batch.clone().map(Arc::from);
            let report = Report { records, caught_up, torn_batch, followers: followers.collect() };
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

    /// The topology with the reported record counts and torn batches. Unresponsive brokers are shown as unreachable, and their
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
                partition.torn_batch.clone_from(&report.torn_batch);
            }
        }
        updated
    }

    fn of(&self, partition: &PartitionView) -> Option<&Report> {
        self.by_epoch.get(&(partition.id, partition.epoch?))
    }
}

/// Whether a change is moving the broker's replicas away. It then counts as drained.
pub(crate) fn is_leaving(topology: &Topology, node: NodeId) -> bool {
    let entry = topology.map.as_ref().and_then(|map| map.brokers.get(&node));
    entry.is_some_and(|entry| entry.state == MemberState::Leaving)
}

/// Why a broker is ineligible to lead. A drain is reported last, because ending it would not remove any other
/// cause.
fn why_ineligible(topology: &Topology, broker: &BrokerView) -> Option<Ineligible> {
    let causes = [
        (broker.stopping, Ineligible::Stopping),
        (is_leaving(topology, broker.node), Ineligible::Leaving),
        (broker.facts.state_damaged, Ineligible::Damaged),
        (broker.vitals.storage_lags, Ineligible::SlowDisk),
        (broker.is_deprioritized(), Ineligible::Drained),
    ];
    causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause))
}

/// The cluster in the form that the planner needs.
pub(crate) fn cluster_view(topology: &Topology, reports: &LeaderReports) -> ClusterView {
    let broker = |broker: &BrokerView| BrokerState {
        node: broker.node,
        healthy: broker.reachable,
        ineligible: why_ineligible(topology, broker),
        zone_rank: topology.map.as_ref().map_or(0, |map| {
            let zone = map.brokers.get(&broker.node).map(|entry| &entry.zone);
            map.head.leader_zones.iter().take_while(|preferred| Some(*preferred) != zone).count()
        }),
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
        let replica = broker.replica(partition.id).filter(|replica| !replica.learner)?;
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
    let splitting = topology.map.as_ref().is_some_and(|map| {
        let child = PartitionId(partition.id.0 + map.partitions_count() / 2);
        map.head.growth.as_ref().is_some_and(|growth| growth.admitted.contains(&child))
    });
    PartitionState {
        id: partition.id,
        splitting,
        leader: partition.leader,
        term: partition.epoch.map_or(0, |epoch| epoch.term),
        records: report.map_or(partition.records, |report| report.records),
        load: partition.load.unwrap_or_default(),
        replicas: partition.replicas.iter().filter_map(replica).collect(),
        priority_election: topology.priority_election,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_cluster::Quorum;
    use evenkeel_cluster::topology::ReplicaView;

    use super::*;
    use crate::fake_cluster::seed;
    use crate::planner::{PlanRequest, plan};

    #[test]
    fn no_leader_is_planned_on_a_learner_or_a_leaving_broker_or_during_a_joint() {
        let target = |change: fn(&mut Topology)| {
            let broker = |node: u64| {
                let replica = ReplicaView {
                    priority: node as u32 + 1,
                    lag_entries: Some(0),
                    ..ReplicaView::following(1)
                };
                BrokerView { replicas: vec![replica], ..BrokerView::reachable(node) }
            };
            let replicas = (0..3).map(NodeId).collect();
            let mut topology = Topology {
                priority_election: true,
                brokers: (0..3).map(broker).collect(),
                partitions: vec![PartitionView {
                    leader: Some(NodeId(0)),
                    replicas,
                    ..PartitionView::unknown(1)
                }],
                ..Topology::default()
            };
            change(&mut topology);
            let planned = plan(&cluster_view(&topology, &LeaderReports::default()), &PlanRequest::default());
            planned.transfers.first().map(|transfer| transfer.to.0)
        };
        let leaving = |topology: &mut Topology| {
            let mut map = seed(3, 1, 3);
            map.brokers.get_mut(&NodeId(2)).unwrap().state = MemberState::Leaving;
            topology.map = Some(Arc::new(map));
        };
        assert_eq!(target(|_| {}), Some(2));
        assert_eq!(target(|topology| topology.brokers[2].replicas[0].learner = true), Some(1));
        assert_eq!(target(leaving), Some(1));
        assert_eq!(
            target(|topology| topology.partitions[0].joint = Some(Quorum::joint([NodeId(0)], [NodeId(2)]))),
            None
        );
    }
}
