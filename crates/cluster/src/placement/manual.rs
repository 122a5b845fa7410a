//! Plans the moves and priorities that an operator names one by one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use evenkeel_api::changes::{ChangeRequest, PriorityChange, ReplicaMove};
use evenkeel_protocol::{NodeId, PartitionId, Priority};

use super::facts::Facts;
use super::outcome::{GroupPlan, Refusal, RefusalKind, Swap};
use super::request::{check_receiver, known};
use super::swaps::{holds, members_of, swapped};
use crate::map::{ClusterMap, MemberState};
use crate::words;

/// Leaves room to raise priorities within the signed 32 bits in which Zeebe's API reports them.
const PRIORITY_MAX: u32 = 1_000_000_000;

pub(super) fn plan(
    map: &ClusterMap,
    request: &ChangeRequest,
    facts: &Facts,
) -> Result<Vec<GroupPlan>, Refusal> {
    let mut groups = BTreeMap::new();
    let mut received: BTreeMap<NodeId, u64> = BTreeMap::new();
    for step in &request.moves {
        let group = group_of(&mut groups, map, step.partition_id, facts)?;
        add_move(group, map, step)?;
        if let Some(to) = step.to.map(NodeId) {
            let bytes = received.entry(to).or_default();
            *bytes = bytes.saturating_add(group.bytes);
            check_receiver(map, to, *bytes, facts)?;
        }
    }
    for change in &request.priorities {
        set_priority(group_of(&mut groups, map, change.partition_id, facts)?, change)?;
    }
    for change in &request.priorities {
        check_distinct(group_of(&mut groups, map, change.partition_id, facts)?, change)?;
    }
    let changes = |group: &GroupPlan| {
        let before = map.group(group.id).map(members_of).unwrap_or_default();
        !group.swaps.is_empty() || group.replicas.iter().any(|member| !before.contains(member))
    };
    Ok(groups.into_values().filter(changes).collect())
}

fn group_of<'a>(
    groups: &'a mut BTreeMap<PartitionId, GroupPlan>,
    map: &ClusterMap,
    partition: u32,
    facts: &Facts,
) -> Result<&'a mut GroupPlan, Refusal> {
    let id = PartitionId(partition);
    match (groups.entry(id), map.group(id)) {
        (Entry::Occupied(known), _) => Ok(known.into_mut()),
        (Entry::Vacant(free), Some(entry)) => {
            let replicas = members_of(entry);
            Ok(free.insert(GroupPlan { id, replicas, swaps: Vec::new(), bytes: facts.bytes(id) }))
        }
        (Entry::Vacant(_), None) => RefusalKind::Invalid.because(format!(
            "there is no partition {id}; choose one from 1 to {}, or 0 for the system group",
            map.partitions_count()
        )),
    }
}

fn add_move(group: &mut GroupPlan, map: &ClusterMap, step: &ReplicaMove) -> Result<(), Refusal> {
    let (add, remove) = (step.to.map(NodeId), step.from.map(NodeId));
    let name = words::group(group.id);
    let refused = |problem: String| RefusalKind::Invalid.because(problem);
    if add.is_none() && remove.is_none() {
        return refused(format!("the move of {name} names no broker; set from, to or both"));
    }
    for node in add.into_iter().chain(remove) {
        if group.swaps.iter().any(|swap| swap.add == Some(node) || swap.remove == Some(node)) {
            return refused(format!("two moves of {name} name broker {node}; combine them into one"));
        }
    }
    if let Some(node) = remove {
        check_holder(group, node)?;
        if add.is_none() && group.replicas.len() == 1 {
            return refused(format!(
                "broker {node} has the only replica of {name}; move it to another broker"
            ));
        }
    }
    if let Some(node) = add {
        if holds(&group.replicas, node) {
            return refused(format!("broker {node} already has a replica of {name}; choose another broker"));
        }
        if known(map, node)?.state != MemberState::Active {
            return refused(format!(
                "broker {node} is no active member, so it cannot take a replica; run `evenkeel cluster add {node}` \
                 first"
            ));
        }
    }
    // Zeebe's callers send 0 for the lowest.
    let priority = step.priority.map(|priority| checked_priority(priority.max(1))).transpose()?;
    group.replicas = swapped(&group.replicas, add, remove, priority);
    group.swaps.push(Swap { add, remove, replicas: group.replicas.clone() });
    Ok(())
}

fn set_priority(group: &mut GroupPlan, change: &PriorityChange) -> Result<(), Refusal> {
    let (node, priority) = (NodeId(change.node_id), checked_priority(change.priority)?);
    check_holder(group, node)?;
    group
        .replicas
        .iter_mut()
        .filter(|member| member.node == node)
        .for_each(|member| member.priority = priority);
    group.replicas.sort_by_key(|member| Reverse(member.priority));
    if let Some(last) = group.swaps.last_mut() {
        last.replicas.clone_from(&group.replicas);
    }
    Ok(())
}

/// Runs after all priorities are set, so that two replicas can exchange theirs.
fn check_distinct(group: &GroupPlan, change: &PriorityChange) -> Result<(), Refusal> {
    let (node, name) = (NodeId(change.node_id), words::group(group.id));
    let with_priority = || group.replicas.iter().filter(|member| member.priority.0 == change.priority);
    if with_priority().all(|member| member.node != node) {
        return RefusalKind::Invalid
            .because(format!("broker {node} gets two priorities in {name}; name each replica once"));
    }
    match with_priority().find(|member| member.node != node) {
        None => Ok(()),
        Some(other) => RefusalKind::Invalid.because(format!(
            "brokers {} and {node} would both have priority {} in {name}; choose a free one, such as {} to make \
             broker {node} the preferred leader",
            other.node,
            change.priority,
            group.replicas[0].priority.0.saturating_add(1)
        )),
    }
}

fn check_holder(group: &GroupPlan, node: NodeId) -> Result<(), Refusal> {
    if holds(&group.replicas, node) {
        return Ok(());
    }
    RefusalKind::Invalid.because(format!(
        "broker {node} has no replica of {}; choose among {}",
        words::group(group.id),
        words::brokers(group.replicas.iter().map(|member| member.node))
    ))
}

fn checked_priority(priority: u32) -> Result<Priority, Refusal> {
    if (1..=PRIORITY_MAX).contains(&priority) {
        return Ok(Priority(priority));
    }
    RefusalKind::Invalid.because(format!("priority {priority} is out of range; choose 1 to {PRIORITY_MAX}"))
}
