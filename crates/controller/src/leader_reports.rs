//! The planner's picture of the cluster, drawn from the topology and from what leaders have just answered.
//! Pure.

use std::collections::{BTreeSet, HashMap};

use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_protocol::internal::v1::BrokerStatus;
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, Priority};

use crate::planner::{BrokerState, ClusterView, PartitionState, ReplicaState};

/// What a leader says about one follower.
#[derive(Clone, Copy, Debug)]
struct Follower {
    lag_entries: Option<u64>,
    lag_bytes: Option<u64>,
    /// The leader is connected to it.
    reachable: bool,
    /// It did not answer the leader's probe.
    silent: bool,
    setbacks: u32,
}

/// What a leader says about its partition.
#[derive(Debug)]
struct Led {
    records: u64,
    /// Whether the records include everything that earlier leaders acknowledged.
    counted: bool,
    followers: HashMap<NodeId, Follower>,
}

/// What leaders have just answered, by leadership. Statuses are pushed once a second; lag and records change
/// faster.
#[derive(Debug, Default)]
pub struct LeadersNow {
    by_epoch: HashMap<(PartitionId, Epoch), Led>,
    /// Brokers that were asked and have not answered: they hang, or will soon be seen to be gone.
    silent: BTreeSet<NodeId>,
}

impl LeadersNow {
    /// Notes that a broker has been asked.
    pub fn asked(&mut self, node: NodeId) {
        self.silent.insert(node);
    }

    /// Notes that a broker has begun to answer. Its report on thousands of partitions may take longer than
    /// anybody waits.
    pub fn answers(&mut self, node: NodeId) {
        self.silent.remove(&node);
    }

    /// Takes in what a broker says about the partitions that it leads.
    pub fn take(&mut self, status: &BrokerStatus) {
        for replica in status.replicas.iter().filter(|replica| replica.role() == Role::Leader) {
            let epoch = Epoch { term: replica.term, node: NodeId(status.node_id) };
            let setbacks = |node: u64| replica.setbacks.iter().find(|told| told.node_id == node);
            let followers = replica.followers.iter().map(|told| {
                let follower = Follower {
                    lag_entries: told.entries,
                    lag_bytes: told.bytes,
                    reachable: !told.unreachable,
                    silent: told.silent,
                    setbacks: setbacks(told.node_id).map_or(0, |told| told.count),
                };
                (NodeId(told.node_id), follower)
            });
            let (records, counted) = (replica.records, !replica.catching_up);
            let led = Led { records, counted, followers: followers.collect() };
            self.by_epoch.insert((PartitionId(replica.partition_id), epoch), led);
        }
    }

    /// Whether a broker that was asked has not answered.
    pub fn misses_somebody(&self) -> bool {
        !self.silent.is_empty()
    }

    /// The topology with the record counts that leaders reported. Brokers that did not answer are shown as
    /// away, and what they led as not taken over yet.
    pub fn counted(&self, topology: &Topology) -> Topology {
        let mut counted = topology.clone();
        for broker in &mut counted.brokers {
            broker.reachable &= !self.silent.contains(&broker.node);
        }
        for partition in counted.partitions.iter_mut().chain(&mut counted.system) {
            if partition.leader.is_some_and(|leader| self.silent.contains(&leader)) {
                (partition.leader, partition.leader_caught_up) = (None, false);
            } else if let Some(led) = self.of(partition) {
                (partition.records, partition.leader_caught_up) = (led.records, led.counted);
            }
        }
        counted
    }

    fn of(&self, partition: &PartitionView) -> Option<&Led> {
        self.by_epoch.get(&(partition.id, partition.epoch?))
    }
}

/// The cluster in the form that the planner needs.
pub fn cluster_view(topology: &Topology, now: &LeadersNow) -> ClusterView {
    let broker = |broker: &BrokerView| BrokerState {
        node: broker.node,
        healthy: broker.reachable,
        drained: broker.stopping || broker.is_deprioritized(),
    };
    let partitions = topology.partitions.iter().map(|partition| partition_state(topology, now, partition));
    ClusterView {
        brokers: topology.brokers.iter().map(broker).collect(),
        partitions: partitions.collect(),
        paused: false,
    }
}

fn partition_state(topology: &Topology, now: &LeadersNow, partition: &PartitionView) -> PartitionState {
    let led = now.of(partition);
    let replica = |node: &NodeId| {
        let broker = topology.broker(*node)?;
        let at = broker.replicas.binary_search_by_key(&partition.id, |replica| replica.partition).ok()?;
        let replica = broker.replicas.get(at)?;
        let told = led.and_then(|led| led.followers.get(node).copied()).unwrap_or(Follower {
            lag_entries: replica.lag_entries,
            lag_bytes: replica.lag_bytes,
            reachable: true,
            silent: false,
            setbacks: 0,
        });
        Some(ReplicaState {
            node: *node,
            priority: Priority(replica.priority),
            // Reachable both for this gateway and for the leader that would hand over to it.
            reachable: broker.reachable && told.reachable,
            // A follower's broker answers its leader. Only we ask the leader's broker.
            silent: told.silent || partition.leader == Some(*node) && now.silent.contains(node),
            lag_entries: told.lag_entries,
            lag_bytes: told.lag_bytes,
            setbacks: told.setbacks,
        })
    };
    PartitionState {
        id: partition.id,
        leader: partition.leader,
        term: partition.epoch.map_or(0, |epoch| epoch.term),
        records: led.map_or(partition.records, |led| led.records),
        replicas: partition.replicas.iter().filter_map(replica).collect(),
        priority_election: topology.priority_election,
    }
}
