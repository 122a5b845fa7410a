//! A cluster for tests.

use evenkeel_protocol::v1::{Broker, Partition, Replica, Role, TopologyResponse};

/// Three brokers. `leaders[p-1]` leads partition p; partition p's primary is broker (p-1) mod 3.
pub fn topology(leaders: &[Option<u64>]) -> TopologyResponse {
    let partitions = leaders.iter().zip(1u32..).map(|(leader, partition_id)| Partition {
        partition_id,
        leader: *leader,
        primary: Some(u64::from(partition_id - 1) % 3),
        term: 1,
        ..Partition::default()
    });
    let partitions: Vec<Partition> = partitions.collect();
    let brokers = (0..3u64).map(|node_id| {
        let replicas = partitions.iter().map(|partition| {
            let leads = partition.leader == Some(node_id);
            let lag = if leads { 0 } else { node_id };
            Replica {
                partition_id: partition.partition_id,
                role: if leads { Role::Leader } else { Role::Follower }.into(),
                priority: if partition.primary == Some(node_id) { 3 } else { 1 },
                lag_entries: Some(lag * 10),
                lag_bytes: Some(lag * 1_000),
                ..Replica::default()
            }
        });
        Broker {
            node_id,
            host: "h".into(),
            port: 1,
            reachable: true,
            replicas: replicas.collect(),
            ..Broker::default()
        }
    });
    TopologyResponse {
        brokers: brokers.collect(),
        partitions_count: partitions.len() as u32,
        partitions,
        cluster_size: 3,
        replication_factor: 3,
        priority_election: true,
        ..TopologyResponse::default()
    }
}
