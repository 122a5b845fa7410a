//! What needs no cluster: the fewest copies that a change can make, and the time to plan a large one.

use std::time::Instant;

use anyhow::anyhow;
use evenkeel_api::changes::{ChangeRequest, Map};
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};
use evenkeel_cluster::placement::{Distribution, Facts, plan};
use evenkeel_protocol::NodeId;

use crate::bench::scale::report::Planning;

const REPLICATION_FACTOR: u32 = 3;

/// The fewest replicas of partitions that must be copied to spread them evenly over `brokers`.
pub fn copies_min(map: &Map, brokers: &[u64]) -> usize {
    let partitions = map.partitions.iter().filter(|partition| partition.partition_id != 0);
    let holders: Vec<u64> = partitions.flat_map(|p| &p.replicas).map(|replica| replica.node_id).collect();
    let held = brokers.iter().map(|node| holders.iter().filter(|holder| *holder == node).count());
    missing_from_even(holders.len(), held.collect())
}

/// How many of `replicas` the brokers lack for an even share. Those that hold most get the larger shares.
fn missing_from_even(replicas: usize, mut held: Vec<usize>) -> usize {
    held.sort_unstable_by(|a, b| b.cmp(a));
    let share = |rank| replicas / held.len() + usize::from(rank < replicas % held.len());
    held.iter().enumerate().map(|(rank, held)| share(rank).saturating_sub(*held)).sum()
}

/// Times the plans that add a tenth more brokers to a cluster of this size, and that remove a tenth.
pub fn time_plans(partitions: u32, brokers: u32) -> anyhow::Result<Planning> {
    let (members, tenth) = (u64::from(brokers), u64::from(brokers.div_ceil(10)));
    let nodes: Vec<NodeId> = (0..members).map(NodeId).collect();
    let layout = Distribution::round_robin(&nodes, partitions, REPLICATION_FACTOR)?;
    let entry = |node: u64| BrokerEntry {
        uuid: String::new(),
        address: format!("broker-{node}:26501"),
        zone: String::new(),
        state: if node < members { MemberState::Active } else { MemberState::Waiting },
    };
    let groups = layout.partitions().map(|id| GroupEntry::seeded(layout.replicas(id).iter().copied()));
    let map = ClusterMap {
        head: Head {
            version: 0,
            cluster_uuid: None,
            cluster_id: "bench".into(),
            layout: String::new(),
            replication_factor: REPLICATION_FACTOR,
            leader_zones: Vec::new(),
            exporting: None,
            growth: None,
            hand_ranked: Some([].into()),
        },
        brokers: (0..members + tenth).map(|node| (NodeId(node), entry(node))).collect(),
        groups: std::iter::once(GroupEntry::seeded(Distribution::system_group(&nodes)))
            .chain(groups)
            .collect(),
    };
    let facts = Facts::reachable(map.brokers.keys().copied());
    let seconds = |request: ChangeRequest| {
        let began = Instant::now();
        plan(&map, &request, &facts)
            .map_err(|refusal| anyhow!("the plan was refused: {}", refusal.message))?;
        anyhow::Ok(began.elapsed().as_secs_f64())
    };
    Ok(Planning {
        partitions,
        brokers,
        add_seconds: seconds(ChangeRequest {
            add: (members..members + tenth).collect(),
            ..Default::default()
        })?,
        remove_seconds: seconds(ChangeRequest { remove: (0..tenth).collect(), ..Default::default() })?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_counts_only_what_brokers_lack() {
        assert_eq!(missing_from_even(36, vec![12, 12, 12, 0, 0, 0]), 18);
        assert_eq!(missing_from_even(36, vec![6, 6, 6]), 18);
        assert_eq!(missing_from_even(9, vec![3, 0, 3, 3]), 2);
        let nine = [334, 334, 334, 333, 333, 333, 333, 333, 333, 0];
        assert_eq!(missing_from_even(3_000, nine.into()), 300);
    }
}
