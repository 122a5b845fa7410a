//! Converts the cluster map, with what the gateway sees of its brokers, to the API's types. Pure.

use std::collections::BTreeMap;

use evenkeel_api::changes::{Map, MapBroker, MapBrokerState, MapPartition, MapReplica};
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, MemberState, Placed};
use evenkeel_cluster::placement;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::NodeId;

/// What one broker holds, apart from the system group.
#[derive(Clone, Copy, Default)]
struct Load {
    replicas: usize,
    leaders: usize,
    bytes: u64,
}

pub(super) fn map(map: &ClusterMap, topology: &Topology) -> Map {
    let mut loads: BTreeMap<NodeId, Load> = BTreeMap::new();
    for partition in &topology.partitions {
        for placed in map.group(partition.id).into_iter().flat_map(|group| &group.replicas) {
            let load = loads.entry(placed.node).or_default();
            load.replicas += 1;
            load.bytes = load.bytes.saturating_add(partition.size_bytes);
        }
        if let Some(leader) = partition.leader {
            loads.entry(leader).or_default().leaders += 1;
        }
    }
    let broker = |(node, entry): (&NodeId, &BrokerEntry)| {
        let Load { replicas, leaders, bytes } = loads.get(node).copied().unwrap_or_default();
        MapBroker {
            node_id: node.0,
            address: entry.address.clone(),
            zone: entry.zone.clone(),
            state: state(entry.state).into(),
            reachable: topology.any_broker(*node).is_some_and(|broker| broker.reachable),
            replicas,
            leaders,
            bytes,
        }
    };
    let joint_voters = |id| {
        let joint = topology.partition(id).and_then(|group| group.joint.as_ref());
        let sets = joint.into_iter().flat_map(|quorum| [quorum.voters(), quorum.next_voters()]);
        sets.map(|set| set.iter().map(|node| node.0).collect()).collect()
    };
    let partitions = map.groups().map(|(id, group)| MapPartition {
        partition_id: id.0,
        replicas: replicas(&group.replicas),
        target: group.target.as_deref().map(replicas),
        joint_voters: joint_voters(id),
    });
    Map {
        version: map.head.version,
        replication_factor: map.head.replication_factor,
        leader_zones: map.head.leader_zones.clone(),
        brokers: map.brokers.iter().map(broker).collect(),
        partitions: partitions.collect(),
        first_partitions_count: map.head.growth.as_ref().map(|growth| growth.first_count),
        unfinished_splits: map
            .head
            .growth
            .iter()
            .flat_map(|growth| &growth.unfinished)
            .map(|child| child.0)
            .collect(),
        warnings: placement::warnings(map),
    }
}

fn replicas(placed: &[Placed]) -> Vec<MapReplica> {
    placed.iter().map(|placed| MapReplica { node_id: placed.node.0, priority: placed.priority.0 }).collect()
}

fn state(state: MemberState) -> MapBrokerState {
    match state {
        MemberState::Waiting => MapBrokerState::Waiting,
        MemberState::Active => MapBrokerState::Active,
        MemberState::Leaving => MapBrokerState::Leaving,
        MemberState::Left => MapBrokerState::Left,
    }
}
