//! The topology in the two gRPC formats: `evenkeel.v1`, and Zeebe's gateway protocol.
//!
//! Zeebe's format lists only brokers that can be reached, as Zeebe does. Ours lists all members. Neither
//! lists learners, which clients would take for failed voters.

use evenkeel_cluster::topology::published::{GATEWAY_VERSION, voters};
pub(crate) use evenkeel_cluster::topology::published::{epoch_to_v1, to_v1};
use evenkeel_cluster::topology::{BrokerView, ReplicaView, Topology};
use evenkeel_protocol::gateway_protocol as zeebe;
use evenkeel_protocol::v1::{Health, Role};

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

fn reachable(topology: &Topology) -> impl Iterator<Item = &BrokerView> {
    topology.brokers.iter().filter(|broker| broker.reachable)
}

fn signed(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
