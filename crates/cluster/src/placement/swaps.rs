//! Splits the change of one group into swaps of single replicas, and checks that each can be committed.

use std::cmp::Reverse;

use evenkeel_protocol::{NodeId, PartitionId, Priority};

use super::facts::Facts;
use super::outcome::{GroupPlan, Refusal, RefusalKind, Swap};
use crate::map::{ClusterMap, GroupEntry};
use crate::{Member, Quorum, words};

pub(super) fn members_of(entry: &GroupEntry) -> Vec<Member> {
    entry.replicas.iter().copied().map(Member::from).collect()
}

pub(super) fn holds(replicas: &[Member], node: NodeId) -> bool {
    replicas.iter().any(|member| member.node == node)
}

/// Gives `nodes`, best first, the priorities that the group has now, so that an operator's numbers last.
pub(super) fn with_priorities(
    nodes: impl ExactSizeIterator<Item = NodeId>,
    before: &[Member],
) -> Vec<Member> {
    let size = nodes.len();
    let has_no_preference =
        before.len() > 1 && before.iter().all(|other| other.priority == before[0].priority);
    let priority = |slot: usize| {
        if has_no_preference {
            before[0].priority
        } else if size == before.len() {
            before[slot].priority
        } else {
            Priority((size - slot) as u32)
        }
    };
    nodes.enumerate().map(|(slot, node)| Member { node, priority: priority(slot) }).collect()
}

/// The replicas after one swap. The newcomer gets `priority`, or that of the replica that it replaces, or the
/// lowest. If it asks for one that is taken, those above it move up.
pub(super) fn swapped(
    before: &[Member],
    add: Option<NodeId>,
    remove: Option<NodeId>,
    priority: Option<Priority>,
) -> Vec<Member> {
    let mut after = before.to_vec();
    let replaced = after.iter().position(|member| Some(member.node) == remove);
    match (add, replaced, priority) {
        (Some(node), Some(slot), None) => after[slot].node = node,
        (Some(node), ..) => {
            after.retain(|member| Some(member.node) != remove);
            let priority = priority.unwrap_or(Priority(1));
            let mut taken = priority;
            for member in after.iter_mut().rev().filter(|member| member.priority >= priority) {
                taken = member.priority.max(Priority(taken.0.saturating_add(1)));
                member.priority = taken;
            }
            after.push(Member { node, priority });
            after.sort_by_key(|member| Reverse(member.priority));
        }
        (None, ..) => after.retain(|member| Some(member.node) != remove),
    }
    after
}

/// The plan that gives the group these replicas; `None` if it has them.
pub(super) fn plan_group(
    map: &ClusterMap,
    id: PartitionId,
    replicas: Vec<Member>,
    facts: &Facts,
) -> Option<GroupPlan> {
    let before = members_of(map.group(id)?);
    if before.len() == replicas.len() && replicas.iter().all(|member| before.contains(member)) {
        return None;
    }
    let only_in = |these: &[Member], others: &[Member]| -> Vec<NodeId> {
        these.iter().map(|member| member.node).filter(|node| !holds(others, *node)).collect()
    };
    let (mut added, mut removed) = (only_in(&replicas, &before), only_in(&before, &replicas));
    // A dead replica goes first: every step before its removal has one vote less to spare.
    removed.sort_by_key(|node| facts.votes(id, *node));
    let zone = |node: &NodeId| map.brokers.get(node).map(|broker| &broker.zone);
    let mut steps = Vec::new();
    while !removed.is_empty() && !added.is_empty() {
        // Within a zone if possible, so that no zone holds more in between than before or after.
        let is_dead = !facts.votes(id, removed[0]);
        let mut candidates = removed.iter().enumerate().take(if is_dead { 1 } else { removed.len() });
        let within_zone = candidates
            .find_map(|(from, node)| Some((from, added.iter().position(|other| zone(other) == zone(node))?)));
        let (from, to) = within_zone.unwrap_or_default();
        steps.push((Some(added.remove(to)), Some(removed.remove(from))));
    }
    steps.extend(added.into_iter().map(|node| (Some(node), None)));
    steps.extend(removed.into_iter().map(|node| (None, Some(node))));
    let mut swaps: Vec<Swap> = Vec::new();
    for (add, remove) in steps {
        let replicas = swapped(swaps.last().map_or(&before, |swap| &swap.replicas), add, remove, None);
        swaps.push(Swap { add, remove, replicas });
    }
    if let Some(last) = swaps.last_mut() {
        last.replicas.clone_from(&replicas);
    }
    Some(GroupPlan { id, replicas, swaps, bytes: facts.bytes(id) })
}

/// Refuses if one of these groups has no majority now.
pub(super) fn check_majorities<'a>(
    groups: impl Iterator<Item = (PartitionId, &'a GroupEntry)>,
    facts: &Facts,
) -> Result<(), Refusal> {
    let (mut lost, mut missing) = (Vec::new(), Vec::new());
    for (id, entry) in groups {
        let nodes = entry.replicas.iter().map(|placed| placed.node);
        if !Quorum::of(nodes.clone()).is_met(|node| facts.votes(id, node)) {
            lost.push(id);
            missing.extend(nodes.filter(|node| !facts.votes(id, *node)));
        }
    }
    if lost.is_empty() {
        return Ok(());
    }
    let (recovering, down): (Vec<NodeId>, Vec<NodeId>) = missing.iter().partition(|node| facts.is_up(**node));
    let remedy = if down.is_empty() {
        format!("wait until the replicas on {} have recovered", words::brokers(recovering))
    } else {
        format!("start {}", words::brokers(down))
    };
    RefusalKind::LostMajority.because(format!(
        "a majority is lost in {}, and replicas can only be changed by a majority, even with force; {remedy}. If \
         the data is lost, start the brokers with their ids on empty disks, and run the `evenkeel broker rebuild \
         --rely-on` that `evenkeel health` names",
        words::groups(&lost)
    ))
}

/// Refuses if the replicas that vote would be no majority after one of the swaps.
pub(super) fn check_swaps(group: &GroupPlan, facts: &Facts) -> Result<(), Refusal> {
    for swap in &group.swaps {
        let nodes = swap.replicas.iter().map(|member| member.node);
        if !Quorum::of(nodes.clone()).is_met(|node| facts.votes(group.id, node)) {
            return RefusalKind::LostMajority.because(format!(
                "{} would lose its majority, because it gets no vote from {}; bring that back first, or remove \
                 that replica instead",
                words::group(group.id),
                words::brokers(nodes.filter(|node| !facts.votes(group.id, *node)))
            ));
        }
    }
    Ok(())
}
