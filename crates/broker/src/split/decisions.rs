//! What a leader has to do about splits, and how much it slows its writes meanwhile. Pure.

use std::time::Duration;

use evenkeel_cluster::map::{ClusterMap, Growth};
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};

const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Of a parent: resolves an earlier seal, and hands the keys over if it may.
    HandOver,
    /// Of a parent whose copy was cancelled: deletes what the child has received.
    DiscardCopy,
    /// Of a parent that has released keys: deletes their records.
    Sweep,
    /// Of a waiting child, whose parent may have nothing left to hand over.
    AwaitParent,
}

/// Names one split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PairIds {
    pub parent: PartitionId,
    pub child: PartitionId,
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
    // A child's replica has no state until it has received one.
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

/// A parent that is behind a finished split has lost writes, and needs no admission to catch up.
pub fn may_copy(growth: &Growth, child: PartitionId) -> bool {
    growth.admitted.contains(&child) || !growth.unfinished.contains(&child)
}

/// The delay of the parent's writes, after an import of changes has taken the backlog from one size to another.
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
