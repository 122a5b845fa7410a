//! What a doubling of the partitions means for health. Pure.

use std::collections::BTreeSet;

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::{Role, TopologyResponse};

use crate::topology::{PartitionView, ReplicaView, Topology};
use crate::words;

/// Why a child's keys do not have exactly one partition. Every split passes through a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ownership {
    /// The parent is sealed, or the child waits for keys that are routed to it.
    Gap,
    /// The child serves them, and its parent has gone back to before the seal.
    Overlap,
}

/// The `(parent, child)` pairs of all doublings.
fn pairs(topology: &Topology) -> impl Iterator<Item = (&PartitionView, &PartitionView)> {
    let owners = topology.owners();
    let children = topology.partitions.iter().skip(owners.first_count() as usize);
    children.filter_map(move |child| Some((topology.partition(owners.parent_of(child.id)?)?, child)))
}

/// The children whose keys do not have exactly one partition now. Without a leader a state may be outdated.
pub(super) fn unsettled(topology: &Topology) -> impl Iterator<Item = (PartitionId, Ownership)> {
    let owners = topology.owners();
    pairs(topology).filter_map(move |(parent, child)| {
        let (of_parent, of_child) = (parent.split.as_deref(), child.split.as_deref());
        let (modulus, before_split) =
            (of_parent.map_or(0, |split| split.modulus()), child.id.0 - parent.id.0);
        let is_sealed = of_parent.is_some_and(|split| split.is_sealed()) && modulus == before_split;
        let ownership = match of_child.map(|split| split.is_waiting()) {
            _ if is_sealed => parent.leader.and(Some(Ownership::Gap)),
            Some(true) if !owners.is_waiting(child.id) => child.leader.and(Some(Ownership::Gap)),
            Some(false) if modulus <= before_split => parent.leader.and(Some(Ownership::Overlap)),
            _ => None,
        };
        Some((child.id, ownership?))
    })
}

/// The waiting children whose parents still serve their keys.
pub(super) fn keyless(topology: &Topology) -> BTreeSet<PartitionId> {
    let owners = topology.owners();
    let serves_all = |parent: &PartitionView| {
        parent.leader.is_some() && parent.split.as_ref().is_none_or(|split| !split.is_sealed())
    };
    let keyless = pairs(topology).filter(|(parent, child)| owners.is_waiting(child.id) && serves_all(parent));
    keyless.map(|(_, child)| child.id).collect()
}

/// Whether a new child has yet to elect a leader, or that leader has yet to hear from all running replicas. A
/// leaderless child whose parent has no quorum does not count: it shares that outage, and the remedy must name
/// both.
pub(super) fn is_bootstrapping(topology: &Topology, child: &PartitionView) -> bool {
    let is_late = |replica: &ReplicaView| replica.role == Role::Inactive || replica.lag_entries.is_none();
    let running = topology.brokers.iter().filter(|broker| broker.reachable);
    let owners = topology.owners();
    let parent = owners.parent_of(child.id).and_then(|id| topology.group(id));
    match child.leader {
        None => owners.is_waiting(child.id) && parent.is_some_and(|parent| parent.quorum_margin() >= 0),
        Some(_) => running.filter_map(|broker| broker.replica(child.id)).any(is_late),
    }
}

/// The topology as if these partitions did not exist yet.
pub(super) fn without(mut topology: TopologyResponse, ids: &BTreeSet<PartitionId>) -> TopologyResponse {
    topology.partitions.retain(|partition| !ids.contains(&PartitionId(partition.partition_id)));
    for broker in &mut topology.brokers {
        broker.replicas.retain(|replica| !ids.contains(&PartitionId(replica.partition_id)));
    }
    topology.partitions_count = topology.partitions_count.saturating_sub(ids.len() as u32);
    topology
}

/// Warns of a doubling with unfinished splits. Call it only while no change is running.
pub(super) fn unfinished(topology: &Topology) -> Option<Finding> {
    let map = topology.map.as_ref()?;
    let (left, count) = (map.head.growth.as_ref()?.unfinished.len(), map.partitions_count());
    (left > 0).then(|| {
        Finding::warning(
            FindingKind::SplitUnfinished,
            format!("the doubling to {count} partitions has left {left} of {} splits unfinished", count / 2),
            format!("run `evenkeel cluster set-partitions {count}` again"),
        )
    })
}

/// The findings for children that have been [`unsettled`] for too long.
pub(super) fn stuck(topology: &Topology, lasting: &BTreeSet<(PartitionId, Ownership)>) -> Vec<Finding> {
    let finding = |(ownership, effect): (Ownership, &str)| {
        let affected = || pairs(topology).filter(|(_, child)| lasting.contains(&(child.id, ownership)));
        let (parent, child) = affected().next()?;
        let children: Vec<PartitionId> = affected().map(|(_, child)| child.id).collect();
        let stalled = parent.split_progress.as_ref().filter(|progress| !progress.stalled.is_empty());
        let why = stalled.map_or_else(String::new, |progress| format!(" ({})", progress.stalled));
        Some(Finding::new(
            FindingKind::SplitStuck,
            State::Unhealthy,
            format!("the keys of {} {effect}{why}", words::groups(&children)),
            format!(
                "the split continues by itself while partitions {0} and {1} take writes: repair the other problems, \
                 and see the log of the leader of partition {0}",
                parent.id, child.id
            ),
        ))
    };
    [
        (Ownership::Gap, "wait for a split"),
        (Ownership::Overlap, "are also held by a parent that has lost its split"),
    ]
    .into_iter()
    .filter_map(finding)
    .collect()
}
