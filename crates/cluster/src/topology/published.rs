//! The topology as `evenkeel.v1` publishes it.

use evenkeel_api::rebalance::Policy;
use evenkeel_protocol::{ClusterUuid, Epoch, v1};

use super::view::{BrokerView, ReplicaView, Topology};

/// Version of this gateway.
pub const GATEWAY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// `evenkeel.v1.Cluster/Topology`.
pub fn to_v1(topology: &Topology) -> v1::TopologyResponse {
    let replica = |replica: &ReplicaView| v1::Replica {
        partition_id: replica.partition.0,
        role: replica.role.into(),
        health: replica.health.into(),
        priority: replica.priority,
        term: replica.term,
        lag_entries: replica.lag_entries,
        lag_bytes: replica.lag_bytes,
    };
    let broker = |broker: &BrokerView| v1::Broker {
        node_id: broker.node.0,
        host: broker.host.clone(),
        port: broker.port,
        version: broker.version.clone(),
        reachable: broker.reachable,
        replicas: voters(broker).map(replica).collect(),
        draining: broker.stopping,
        drained: broker.drained,
        disk_full: broker.facts.disk_full,
        state_damaged: broker.facts.state_damaged,
        disk_hangs: broker.facts.disk_hangs,
        cluster_version_max: broker.integrity.version_max.map(String::from).unwrap_or_default(),
        refused: broker.integrity.refused.clone().unwrap_or_default(),
        quarantined_partitions: broker.integrity.quarantined.clone(),
        disputed_partitions: broker.integrity.disputed.clone(),
    };
    v1::TopologyResponse {
        brokers: topology.brokers.iter().map(broker).collect(),
        partitions: topology
            .partitions
            .iter()
            .map(|partition| v1::Partition {
                partition_id: partition.id.0,
                leader: partition.leader.map(|node| node.0),
                primary: partition.preferred_leader.map(|node| node.0),
                term: partition.epoch.map_or(0, |epoch| epoch.term),
                epoch: partition.epoch.map(epoch_to_v1),
            })
            .collect(),
        cluster_size: topology.cluster_size,
        partitions_count: topology.partitions_count,
        replication_factor: topology.replication_factor,
        gateway_version: GATEWAY_VERSION.into(),
        priority_election: topology.priority_election,
        any_leader: topology.rules.policy != Policy::Primary,
        cluster_uuid: ClusterUuid::to_wire(topology.cluster_uuid),
        cluster_version: topology.cluster_version.to_string(),
        disagreements: topology.disagreements.clone(),
        api_port: 0,
        monitoring_port: 0,
        system_group: topology.system.as_ref().map(|group| v1::SystemGroup {
            leader: group.leader.map(|node| node.0),
            replicas: group.replicas.iter().map(|node| node.0).collect(),
            active_replicas: topology.system_active().map(|node| node.0).collect(),
        }),
    }
}

/// A fencing token.
pub fn epoch_to_v1(epoch: Epoch) -> v1::Epoch {
    v1::Epoch { term: epoch.term, node_id: epoch.node.0 }
}

/// Its replicas without learners, which clients would take for failed voters.
pub fn voters(broker: &BrokerView) -> impl Iterator<Item = &ReplicaView> {
    broker.replicas.iter().filter(|replica| !replica.learner)
}
