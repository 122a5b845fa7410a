//! Builds maps for the tests, and measures them.

use std::collections::BTreeMap;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::{NodeId, SYSTEM_GROUP};

use super::{Distribution, DistributionError, Facts, Plan, plan};
use crate::map::{BrokerEntry, ClusterMap, GroupEntry, Head, MemberState};

pub(super) type Scheme = fn(&[NodeId], u32, u32) -> Result<Distribution, DistributionError>;

/// Brokers `0..brokers` hold the partitions, and `waiting` more have joined.
pub(super) fn seeded(scheme: Scheme, brokers: u64, waiting: u64, partitions: u32, factor: u32) -> ClusterMap {
    let nodes: Vec<NodeId> = (0..brokers).map(NodeId).collect();
    let layout = scheme(&nodes, partitions, factor).unwrap();
    let entry = |node: u64| BrokerEntry {
        uuid: String::new(),
        address: format!("broker-{node}:26501"),
        zone: String::new(),
        state: if node < brokers { MemberState::Active } else { MemberState::Waiting },
    };
    let mut groups = vec![GroupEntry::seeded(Distribution::system_group(&nodes))];
    groups.extend(layout.partitions().map(|id| GroupEntry::seeded(layout.replicas(id).iter().copied())));
    let head = Head {
        version: 1,
        cluster_uuid: None,
        cluster_id: "test".into(),
        layout: String::new(),
        replication_factor: factor,
        leader_zones: Vec::new(),
        exporting: None,
        growth: None,
        hand_ranked: Some([].into()),
    };
    let brokers = (0..brokers + waiting).map(|node| (NodeId(node), entry(node))).collect();
    ClusterMap { head, brokers, groups }
}

/// Each letter is the zone of one broker.
pub(super) fn zoned(mut map: ClusterMap, zones: &str) -> ClusterMap {
    map.brokers.values_mut().zip(zones.chars()).for_each(|(broker, zone)| broker.zone = zone.to_string());
    map
}

pub(super) fn all_up(map: &ClusterMap) -> Facts {
    Facts::reachable(map.brokers.keys().copied())
}

pub(super) fn down(map: &ClusterMap, nodes: &[u64]) -> Facts {
    Facts::reachable(map.brokers.keys().copied().filter(|node| !nodes.contains(&node.0)))
}

pub(super) fn scale(
    add: impl IntoIterator<Item = u64>,
    remove: impl IntoIterator<Item = u64>,
) -> ChangeRequest {
    let (add, remove) = (add.into_iter().collect(), remove.into_iter().collect());
    ChangeRequest { add, remove, ..ChangeRequest::default() }
}

pub(super) fn factor(replicas: u32) -> ChangeRequest {
    ChangeRequest { replication_factor: Some(replicas), ..ChangeRequest::default() }
}

pub(super) fn even_out() -> ChangeRequest {
    ChangeRequest { even_out: true, ..ChangeRequest::default() }
}

/// Plans with every broker up, and applies the plan.
pub(super) fn change(map: &ClusterMap, request: &ChangeRequest) -> (Plan, ClusterMap) {
    let plan = plan(map, request, &all_up(map)).unwrap();
    let after = plan.applied_to(map);
    (plan, after)
}

pub(super) fn partition_copies(plan: &Plan) -> usize {
    let partitions = plan.groups.iter().filter(|group| group.id != SYSTEM_GROUP);
    partitions.flat_map(|group| &group.swaps).filter(|swap| swap.add.is_some()).count()
}

pub(super) fn holders(map: &ClusterMap, group: usize) -> Vec<u64> {
    map.groups[group].replicas.iter().map(|placed| placed.node.0).collect()
}

/// How often each member other than `without` is among `nodes`.
fn tally(map: &ClusterMap, nodes: impl Iterator<Item = u64>, without: Option<u64>) -> Vec<usize> {
    let members = map.members().map(|(node, _)| node.0).filter(|node| Some(*node) != without);
    let mut counts: BTreeMap<u64, usize> = members.map(|node| (node, 0)).collect();
    nodes.for_each(|node| *counts.get_mut(&node).unwrap() += 1);
    counts.into_values().collect()
}

fn partitions(map: &ClusterMap) -> impl Iterator<Item = Vec<u64>> {
    (1..map.groups.len()).map(|group| holders(map, group))
}

pub(super) fn loads(map: &ClusterMap) -> Vec<usize> {
    tally(map, partitions(map).flatten(), None)
}

/// How many partitions each member leads while `failed` is down.
pub(super) fn leaders(map: &ClusterMap, failed: Option<u64>) -> Vec<usize> {
    let leader = |nodes: Vec<u64>| nodes.into_iter().find(|node| Some(*node) != failed);
    tally(map, partitions(map).filter_map(leader), failed)
}

pub(super) fn difference(counts: &[usize]) -> usize {
    counts.iter().max().unwrap_or(&0) - counts.iter().min().unwrap_or(&0)
}

/// The largest difference between what two survivors inherit from one failed broker.
pub(super) fn worst_inheritance(map: &ClusterMap) -> usize {
    let from = |failed: u64| {
        let heirs =
            partitions(map).filter(|nodes| nodes[0] == failed).filter_map(|nodes| nodes.get(1).copied());
        difference(&tally(map, heirs, Some(failed)))
    };
    map.members().map(|(node, _)| from(node.0)).max().unwrap()
}
