//! Presents a change and its progress to the HTTP API. Pure.

use evenkeel_api::changes::{
    Change, ChangeStatus, MoveState, PlannedMove, PlannedSplit, PreferredLeaderChange, PriorityChange,
    SplitStage,
};
use evenkeel_cluster::map::{ClusterMap, GroupEntry};
use evenkeel_cluster::topology::Topology;

use super::model::{ChangeHead, GroupSteps, Split, Stalls, SwapStep};
use super::schedule::is_copying;
use super::splits::Pair;
use super::summary::summary;
use crate::moves::{Newcomer, replica_on};

/// A change without its moves. The totals are those of its end, if it has one.
pub(super) fn overview(head: &ChangeHead, status: ChangeStatus) -> Change {
    let end = head.end.as_ref();
    let handed_over: u64 = head.pairs().filter(|split| split.done).map(|split| split.bytes).sum();
    Change {
        id: head.id,
        status: status.into(),
        summary: summary(head),
        request: (&head.request).into(),
        requested_by: head.requested_by.clone(),
        started_at: head.started_at.clone(),
        ended_at: end.map(|end| end.at.clone()),
        copies: head.copies,
        copies_done: end.map_or(0, |end| end.copies_done),
        bytes: head.bytes + head.pairs().map(|split| split.bytes).sum::<u64>(),
        bytes_done: handed_over + end.map_or(0, |end| end.bytes_done),
        stalled: None,
        warnings: head
            .splits
            .iter()
            .flat_map(|splits| &splits.warnings)
            .chain(&head.warnings)
            .cloned()
            .collect(),
        splits: Vec::new(),
        moves: Vec::new(),
        priorities: Vec::new(),
        preferred_leaders: Vec::new(),
        plan: None,
        rebalance_id: end.and_then(|end| end.rebalance_id),
    }
}

/// The status of a change that has ended.
pub(super) fn final_status(head: &ChangeHead) -> Option<ChangeStatus> {
    head.end.as_ref().map(|end| if end.completed { ChangeStatus::Completed } else { ChangeStatus::Cancelled })
}

/// A change that has ended, or one that has not begun.
pub(super) fn at_rest(head: &ChangeHead, plan: &[GroupSteps], status: ChangeStatus) -> Change {
    let mut change = with_plan(head, plan, status);
    let Some(end) = &head.end else { return change };
    let is_done = plan.iter().enumerate().flat_map(|(at, group)| {
        let done =
            if end.completed { group.swaps.len() } else { end.swaps_done.get(at).copied().unwrap_or(0) };
        (0..group.swaps.len()).map(move |swap| swap < done)
    });
    for (shown, is_done) in change.moves.iter_mut().zip(is_done) {
        shown.state = if is_done { MoveState::Done } else { MoveState::Cancelled }.into();
        shown.bytes_done = if is_done { shown.bytes } else { 0 };
    }
    change
}

/// The partitions whose preferred leader differs between the maps before and after a change.
pub(super) fn preferred_leaders(before: &ClusterMap, after: &ClusterMap) -> Vec<PreferredLeaderChange> {
    let preferred = |entry: &GroupEntry| entry.preferred_leader().map(|node| node.0);
    let partitions = before.groups().zip(&after.groups).skip(1);
    partitions
        .map(|((id, before), after)| PreferredLeaderChange {
            partition_id: id.0,
            from: preferred(before),
            to: preferred(after),
        })
        .filter(|change| change.from != change.to)
        .collect()
}

/// The active change.
pub(super) fn running(
    head: &ChangeHead,
    plan: &[GroupSteps],
    status: ChangeStatus,
    stalls: &Stalls,
    map: &ClusterMap,
    topology: &Topology,
) -> Change {
    let mut change = with_plan(head, plan, status);
    change.stalled.clone_from(&stalls.change);
    for (shown, split) in change.splits.iter_mut().zip(head.pairs()).filter(|(_, split)| !split.done) {
        let pair = Pair::of(split.child, map, topology);
        let (stage, progress) = (pair.stage(), pair.progress());
        shown.state = stage.into();
        shown.bytes_done = match stage {
            SplitStage::Pending => 0,
            SplitStage::Copying => progress.map_or(0, |progress| progress.bytes_done.min(split.bytes)),
            _ => split.bytes,
        };
        shown.pause_ms = progress.and_then(|progress| progress.pause_us).map(as_ms);
        shown.stalled = stalls.moves.get(&pair.parent).cloned();
        change.bytes_done += shown.bytes_done;
    }
    let mut moves = change.moves.iter_mut();
    for group in plan {
        let done = group.swaps_done(map);
        for (at, shown) in moves.by_ref().take(group.swaps.len()).enumerate() {
            if at < done {
                (shown.state, shown.bytes_done) = (MoveState::Done.into(), shown.bytes);
                change.copies_done += usize::from(shown.to.is_some());
            } else if at == done {
                let (state, bytes_done) = current_move(group, map, topology);
                (shown.state, shown.bytes_done) = (state.into(), bytes_done.min(shown.bytes));
                shown.stalled = stalls.moves.get(&group.id).cloned();
            }
            change.bytes_done += shown.bytes_done;
        }
    }
    change
}

/// The state of the group's first unfinished move, and how many bytes have arrived.
fn current_move(group: &GroupSteps, map: &ClusterMap, topology: &Topology) -> (MoveState, u64) {
    let Some(entry) = map.group(group.id).filter(|entry| entry.target.is_some()) else {
        return (MoveState::Pending, 0);
    };
    let Some(placed) = entry.incoming().filter(|placed| is_copying(topology, group.id, placed.node)) else {
        return (MoveState::Switching, group.bytes);
    };
    let received = match Newcomer::of(topology, group.id, placed) {
        Newcomer::CaughtUp => group.bytes,
        Newcomer::Unopened => 0,
        _ => replica_on(topology, group.id, placed.node).map_or(0, |replica| replica.received_bytes),
    };
    (MoveState::Copying, received)
}

fn with_plan(head: &ChangeHead, plan: &[GroupSteps], status: ChangeStatus) -> Change {
    let moves = plan.iter().flat_map(|group| group.swaps.iter().map(move |swap| pending(group, swap)));
    let priorities = plan.iter().flat_map(|group| {
        group.priorities.iter().map(move |(node, priority)| PriorityChange {
            partition_id: group.id.0,
            node_id: node.0,
            priority: priority.0,
        })
    });
    Change {
        moves: moves.collect(),
        priorities: priorities.collect(),
        splits: stored_splits(head),
        ..overview(head, status)
    }
}

fn stored_splits(head: &ChangeHead) -> Vec<PlannedSplit> {
    let Some(splits) = &head.splits else { return Vec::new() };
    let undone = if head.end.is_some() { SplitStage::Cancelled } else { SplitStage::Pending };
    let shown = |split: &Split| PlannedSplit {
        partition_id: split.child.0.saturating_sub(splits.count / 2),
        child_id: split.child.0,
        state: if split.done { SplitStage::Done } else { undone }.into(),
        bytes: split.bytes,
        bytes_done: if split.done { split.bytes } else { 0 },
        pause_ms: split.pause_us.map(as_ms),
        stalled: None,
    };
    splits.pairs.iter().map(shown).collect()
}

fn as_ms(microseconds: u64) -> f64 {
    microseconds as f64 / 1_000.0
}

fn pending(group: &GroupSteps, swap: &SwapStep) -> PlannedMove {
    let last = group.swaps.last().unwrap_or(swap);
    PlannedMove {
        partition_id: group.id.0,
        from: swap.remove.map(|node| node.0),
        to: swap.add.map(|node| node.0),
        priority: swap.add.and_then(|node| last.priority_of(node)).map(|priority| priority.0),
        state: MoveState::Pending.into(),
        bytes: if swap.add.is_some() { group.bytes } else { 0 },
        bytes_done: 0,
        stalled: None,
    }
}
