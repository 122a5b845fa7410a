//! The topology in the two gRPC formats: `evenkeel.v1`, and Zeebe's gateway protocol.
//!
//! Zeebe's format lists only brokers that can be reached, as Zeebe does. Ours lists all members. Neither
//! lists learners, which clients would take for failed voters.

use evenkeel_cluster::topology::{BrokerView, ReplicaView, Topology};
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{ClusterUuid, Epoch, gateway_protocol as zeebe, v1};

/// Version of this gateway.
pub(crate) const GATEWAY_VERSION: &str = env!("CARGO_PKG_VERSION");

/// `evenkeel.v1.Cluster/Topology`.
pub(crate) fn to_v1(topology: &Topology) -> v1::TopologyResponse {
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
        any_leader: topology.any_leader,
        cluster_uuid: ClusterUuid::to_wire(topology.cluster_uuid),
        cluster_version: topology.cluster_version.to_string(),
        disagreements: topology.disagreements.clone(),
        system_group: topology.system.as_ref().map(|group| v1::SystemGroup {
            leader: group.leader.map(|node| node.0),
            replicas: group.replicas.iter().map(|node| node.0).collect(),
            active_replicas: topology.system_active().map(|node| node.0).collect(),
        }),
    }
}

/// A fencing token.
pub(crate) fn epoch_to_v1(epoch: Epoch) -> v1::Epoch {
    v1::Epoch { term: epoch.term, node_id: epoch.node.0 }
}

/// `gateway_protocol.Gateway/Topology`.
pub(crate) fn to_zeebe(topology: &Topology) -> zeebe::TopologyResponse {
    use zeebe::partition::{PartitionBrokerHealth, PartitionBrokerRole};
    let partition = |replica: &ReplicaView| zeebe::Partition {
        partition_id: signed(replica.partition.0),
        role: match replica.role {
            Role::Leader => PartitionBrokerRole::Leader,
            Role::Follower | Role::Candidate => PartitionBrokerRole::Follower,
            Role::Inactive | Role::Unspecified => PartitionBrokerRole::Inactive,
        }
        .into(),
        health: match replica.health {
            Health::Healthy => PartitionBrokerHealth::Healthy,
            Health::Dead => PartitionBrokerHealth::Dead,
            Health::Unhealthy | Health::Unspecified => PartitionBrokerHealth::Unhealthy,
        }
        .into(),
    };
    zeebe::TopologyResponse {
        brokers: reachable(topology)
            .map(|broker| zeebe::BrokerInfo {
                node_id: i32::try_from(broker.node.0).unwrap_or(i32::MAX),
                host: broker.host.clone(),
                port: signed(broker.port),
                partitions: voters(broker).map(partition).collect(),
                version: broker.version.clone(),
            })
            .collect(),
        cluster_size: signed(topology.cluster_size),
        partitions_count: signed(topology.partitions_count),
        replication_factor: signed(topology.replication_factor),
        gateway_version: GATEWAY_VERSION.into(),
    }
}

fn voters(broker: &BrokerView) -> impl Iterator<Item = &ReplicaView> {
    broker.replicas.iter().filter(|replica| !replica.learner)
}

fn reachable(topology: &Topology) -> impl Iterator<Item = &BrokerView> {
    topology.brokers.iter().filter(|broker| broker.reachable)
}

fn signed(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
