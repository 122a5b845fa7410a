//! Decides what a change writes to the map, and when. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use evenkeel_cluster::map::{ClusterMap, GroupEntry, MemberState, Placed};
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId, Priority, SYSTEM_GROUP};

use super::model::{ChangeHead, GroupSteps, SwapStep};
use crate::moves::{cannot_receive, leaderless};

/// Most copies that arrive at one broker at a time. More would only share its disk and network.
const COPIES_PER_BROKER_MAX: usize = 2;
/// Most moves in flight. Those that only remove a replica have no other limit.
pub(super) const MOVES_MAX: usize = 64;

/// The moves that can begin now, and those that cannot for a reason that needs an operator.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Schedule {
    pub(super) targets: Vec<(PartitionId, Vec<Placed>)>,
    /// The first [`MOVES_MAX`] of them.
    pub(super) blocked: BTreeMap<PartitionId, String>,
}

/// Whether the group's newcomer has yet to become a voter.
pub(super) fn is_copying(topology: &Topology, id: PartitionId, newcomer: NodeId) -> bool {
    topology.partition(id).is_none_or(|view| !view.replicas.contains(&newcomer))
}

/// `map` has the version that the targets will be written with.
pub(super) fn schedule(plan: &[GroupSteps], map: &ClusterMap, topology: &Topology) -> Schedule {
    let mut arriving: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut in_flight = 0;
    for (id, entry) in map.groups().filter(|(_, entry)| entry.target.is_some()) {
        in_flight += 1;
        if let Some(placed) = entry.incoming().filter(|placed| is_copying(topology, id, placed.node)) {
            *arriving.entry(placed.node).or_default() += 1;
        }
    }
    let mut schedule = Schedule::default();
    for group in plan {
        let (Some(swap), Some(entry)) = (group.swaps.get(group.swaps_done(map)), map.group(group.id)) else {
            continue;
        };
        if entry.target.is_none() {
            let copies = swap.add.map(|node| arriving.entry(node).or_default());
            if let Some(why) = obstacle(group.id, swap, topology) {
                if schedule.blocked.len() < MOVES_MAX {
                    schedule.blocked.insert(group.id, why);
                }
            } else if in_flight < MOVES_MAX
                && copies.as_deref().is_none_or(|copies| *copies < COPIES_PER_BROKER_MAX)
            {
                in_flight += 1;
                if let Some(copies) = copies {
                    *copies += 1;
                }
                schedule.targets.push((group.id, target(entry, swap, map.head.version)));
            }
        }
        // Every other move is recorded in the system group, so it moves first and alone.
        if group.id == SYSTEM_GROUP {
            break;
        }
    }
    schedule
}

fn obstacle(id: PartitionId, swap: &SwapStep, topology: &Topology) -> Option<String> {
    let has_leader = topology.partition(id).is_some_and(|view| view.leader.is_some());
    swap.add
        .and_then(|node| cannot_receive(topology, node))
        .or_else(|| (!has_leader).then(|| leaderless(topology, id)))
}

/// Built from the present replicas, so it adds and removes at most one, whatever the plan assumed.
fn target(entry: &GroupEntry, swap: &SwapStep, version: u64) -> Vec<Placed> {
    let added = swap.add.filter(|node| entry.on(*node).is_none());
    let added = added.map(|node| Placed { node, priority: Priority(1), since: version });
    let staying = entry.replicas.iter().copied().filter(|placed| Some(placed.node) != swap.remove);
    let mut target: Vec<Placed> = staying.chain(added).collect();
    rerank(&mut target, &swap.ranks);
    target
}

fn rerank(replicas: &mut [Placed], ranks: &[(NodeId, Priority)]) {
    for placed in &mut *replicas {
        if let Some((_, priority)) = ranks.iter().find(|(node, _)| *node == placed.node) {
            placed.priority = *priority;
        }
    }
    replicas.sort_by_key(|placed| Reverse(placed.priority));
}

/// Whether any group has a target.
pub(super) fn has_moves(map: &ClusterMap) -> bool {
    map.groups.iter().any(|entry| entry.target.is_some())
}

/// What the first write of a change does.
pub(super) fn begin(head: &ChangeHead, map: &mut ClusterMap) {
    for (node, broker) in &mut map.brokers {
        if head.admit.contains_key(node) {
            broker.state = MemberState::Active;
        } else if head.retire.contains(node) && broker.state.is_member() {
            broker.state = MemberState::Leaving;
        }
    }
}

/// What the last write of a completed change does.
pub(super) fn complete(head: &ChangeHead, plan: &[GroupSteps], map: &mut ClusterMap) {
    for group in plan {
        if let Some(entry) = map.groups.get_mut(group.id.0 as usize) {
            rerank(&mut entry.replicas, &group.priorities);
        }
    }
    map.head.replication_factor = head.replication_factor.unwrap_or(map.head.replication_factor);
    map.head.hand_ranked = head.hand_ranked.clone().or(map.head.hand_ranked.take());
    if let Some(zones) = &head.leader_zones {
        map.head.leader_zones.clone_from(zones);
    }
    for node in &head.retire {
        set_state_if_empty(map, *node, MemberState::Left);
    }
}

/// What the last write of a cancelled change does. A broker that got no replica is no member after all.
pub(super) fn undo(head: &ChangeHead, map: &mut ClusterMap) {
    for (node, before) in &head.admit {
        set_state_if_empty(map, *node, *before);
    }
    stop_leaving(map);
}

/// Makes the brokers that are leaving active again.
pub(crate) fn stop_leaving(map: &mut ClusterMap) {
    for broker in map.brokers.values_mut().filter(|broker| broker.state == MemberState::Leaving) {
        broker.state = MemberState::Active;
    }
}

/// A broker that holds a replica is active, whatever was planned for it.
fn set_state_if_empty(map: &mut ClusterMap, node: NodeId, state: MemberState) {
    let is_empty = map.placed_on(node).next().is_none();
    if let Some(broker) = map.brokers.get_mut(&node) {
        broker.state = if is_empty { state } else { MemberState::Active };
    }
}
