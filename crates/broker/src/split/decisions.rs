//! What a leader has to do about splits, and how much it slows its writes meanwhile. Pure.

use std::time::Duration;

use evenkeel_cluster::map::{ClusterMap, Growth};
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};

const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(250);

/// The next task of a partition's leader. It follows from replicated state alone, so it survives a change of
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// The parent resolves the seal of any earlier attempt, and hands the keys over if the split is admitted.
    HandOver,
    /// The doubling was cancelled, so the parent deletes what the child has received.
    DiscardCopy,
    /// The parent has released the moving keys, and deletes their records.
    Sweep,
    /// A waiting child polls its parent. After a loss of writes, the parent may have released the keys already, and
    /// would never activate the child.
    AwaitParent,
}

/// Identifies one split. Invariant: `doublings >= 1`, and `child == parent + (first_count << (doublings - 1))`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairIds {
    pub parent: PartitionId,
    pub child: PartitionId,
    /// How many partitions the cluster began with.
    pub first_count: u32,
    /// How often the parent and the child have been split, once this split is done.
    pub doublings: u32,
}

pub fn duty(id: PartitionId, state: &SplitState, map: &ClusterMap) -> Option<(Duty, PairIds)> {
    duty_in(id, state, map.head.growth.as_ref()?, map.doublings())
}

fn duty_in(
    id: PartitionId,
    state: &SplitState,
    growth: &Growth,
    doublings_max: u32,
) -> Option<(Duty, PairIds)> {
    let (duty, doublings) = match state.unswept {
        _ if state.is_waiting() => (Duty::AwaitParent, state.doublings),
        Some(_) => (Duty::Sweep, state.doublings),
        None => (Duty::HandOver, state.doublings + 1),
    };
    if id == SYSTEM_GROUP || !(1..=doublings_max).contains(&doublings) {
        return None;
    }
    let distance = growth.first_count << (doublings - 1);
    let parent = if state.is_waiting() { id.0.checked_sub(distance)? } else { id.0 };
    // This id is too high for a parent in this doubling. It is a child whose replica has not received its state
    // yet.
    if parent > distance {
        return None;
    }
    let (parent, child) = (PartitionId(parent), PartitionId(parent + distance));
    let ids = PairIds { parent, child, first_count: growth.first_count, doublings };
    if duty != Duty::HandOver || state.is_sealed() || may_copy(growth, child) {
        return Some((duty, ids));
    }
    // The parent stores an attempt before its first import, so without one the child is empty.
    (state.attempt > 0).then_some((Duty::DiscardCopy, ids))
}

/// Whether the parent may copy to `child`, which normally needs the controller's admission. If the map lists the
/// split as finished, the parent has lost writes, and repeats the split without admission.
pub fn may_copy(growth: &Growth, child: PartitionId) -> bool {
    growth.admitted.contains(&child) || !growth.unfinished.contains(&child)
}

/// The next delay of the parent's writes, given the backlog in bytes before and after an import of changes.
///
/// The delay halves once the backlog fits one import. It doubles if the backlog shrank by less than a quarter of an
/// import, because the copy must outrun the writes.
pub fn next_delay(delay: Duration, [before, after]: [usize; 2], import_bytes: usize) -> Duration {
    if after <= import_bytes {
        delay / 2
    } else if after + import_bytes / 4 > before {
        (delay * 2).clamp(DELAY_MIN, DELAY_MAX)
    } else {
        delay
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::split_state::Phase;

    use super::*;

    #[test]
    fn a_leader_copies_when_admitted_and_always_finishes() {
        let growth = Growth {
            first_count: 3,
            unfinished: [7, 8].map(PartitionId).into(),
            admitted: [PartitionId(7)].into(),
        };
        for (id, phase, doublings, unswept, expected) in [
            (0, Phase::Serving, 0, None, None),
            (1, Phase::Serving, 1, None, Some((Duty::HandOver, 1, 7))),
            (2, Phase::Serving, 1, None, None),
            (2, Phase::Sealed, 1, None, Some((Duty::HandOver, 2, 8))),
            (2, Phase::Serving, 2, Some(0), Some((Duty::Sweep, 2, 8))),
            (2, Phase::Serving, 2, None, None),
            (2, Phase::Serving, 0, None, Some((Duty::HandOver, 2, 5))),
            (8, Phase::Waiting, 2, None, Some((Duty::AwaitParent, 2, 8))),
            (8, Phase::Serving, 0, None, None),
        ] {
            let state =
                SplitState { phase: phase.into(), first_count: 3, doublings, unswept, ..Default::default() };
            let found = duty_in(PartitionId(id), &state, &growth, 2);
            assert_eq!(
                found.map(|(duty, ids)| (duty, ids.parent.0, ids.child.0)),
                expected,
                "{id}: {state:?}"
            );
        }
    }

    #[test]
    fn a_copy_is_discarded_once_its_admission_is_withdrawn() {
        let mut growth =
            Growth { first_count: 1, unfinished: [PartitionId(2)].into(), admitted: [PartitionId(2)].into() };
        let copying = SplitState { first_count: 1, attempt: 7, ..Default::default() };
        assert_eq!(duty_in(PartitionId(1), &copying, &growth, 1).unwrap().0, Duty::HandOver);
        growth.admitted.clear();
        assert_eq!(duty_in(PartitionId(1), &copying, &growth, 1).unwrap().0, Duty::DiscardCopy);
    }

    #[test]
    fn writes_are_slowed_until_the_backlog_shrinks() {
        for (delay, backlog, expected) in [
            (0, [500, 600], 1),
            (8, [500, 490], 16),
            (200, [500, 500], 250),
            (8, [500, 420], 8),
            (8, [150, 90], 4),
        ] {
            assert_eq!(next_delay(Duration::from_millis(delay), backlog, 100).as_millis(), expected);
        }
    }
}
