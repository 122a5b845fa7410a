//! Changes that wait for their new brokers to join, or for their splits. They are planned only then, when zones, disks
//! and sizes are known.

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::map::{BrokerEntry, ClusterMap, MemberState};
use evenkeel_cluster::placement::{self, Facts, Plan};
use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::NodeId;

use super::model::ChangeHead;
use super::refusals::{facts, refused_by_partitions};

/// A request that would wait for more brokers is taken for a typo, and refused.
pub const AWAITED_MAX: usize = 100;

fn awaited(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Vec<NodeId> {
    let is_up = |node: &NodeId| facts.brokers.get(node).is_some_and(|broker| broker.reachable);
    let is_there =
        |node: &NodeId| map.brokers.get(node).is_some_and(|entry| entry.state.is_member() || is_up(node));
    request.add.iter().copied().map(NodeId).filter(|node| !is_there(node)).collect()
}

/// The map once the awaited brokers have joined, if there are any. Adds them to `facts`.
pub(super) fn as_if_joined(
    map: &ClusterMap,
    request: &ChangeRequest,
    facts: &mut Facts,
) -> Option<ClusterMap> {
    let awaited = awaited(map, request, facts);
    let mut map = (1..=AWAITED_MAX).contains(&awaited.len()).then(|| map.clone())?;
    for node in &awaited {
        map.brokers.entry(*node).or_insert(BrokerEntry {
            uuid: Default::default(),
            address: Default::default(),
            zone: Default::default(),
            state: MemberState::Waiting,
        });
    }
    facts.brokers.extend(Facts::reachable(awaited).brokers);
    Some(map)
}

/// The plan, or what the change still waits for.
pub(super) fn plan(map: &ClusterMap, head: &ChangeHead, topology: &Topology) -> Result<Plan, String> {
    let request = &ChangeRequest::from(&head.request);
    let facts = facts(topology);
    let awaited = awaited(map, request, &facts);
    if !awaited.is_empty() {
        return Err(format!(
            "it waits for {} to start with cluster.join; `evenkeel cluster cancel` gives up",
            words::brokers(awaited)
        ));
    }
    refused_by_partitions(topology).map_or(Ok(()), Err)?;
    let planner = if head.splits.is_some() { placement::plan_after_splits } else { placement::plan };
    planner(map, request, &facts).map_err(|refusal| refusal.message)
}
