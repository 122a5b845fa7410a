//! Decides when a deferred partition's state is stable enough to act on, or to report. Pure.
//!
//! Just after an election or a broker's return, replicas have not all heard from each other. A returning
//! leader may have been deposed, and a follower may not have responded to its new leader yet.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::PartitionId;
use tokio::time::Instant;

use crate::planner::Reason;
use crate::steps::outcome::PartitionResult;
use crate::steps::planned::PlannedPartition;

/// A transient state is accepted once it has lasted this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// A partition that keeps changing its leader never becomes stable, so its state is accepted after this long.
const DEBOUNCE_MAX: Duration = Duration::from_secs(5);

/// The history of each deferred partition.
#[derive(Debug, Default)]
pub(crate) struct Debouncer(BTreeMap<PartitionId, History>);

#[derive(Clone, Copy, Debug)]
struct History {
    /// Of its last leader.
    term: u64,
    /// `None` while it has no responsive leader.
    led_since: Option<Instant>,
    /// Whether its leader has returned in the same term.
    returned: bool,
    /// When its leader first changed. Leaderless moments do not reset this, since there is one between any
    /// two leaders.
    changing_since: Option<Instant>,
}

impl Debouncer {
    /// Records the partition's latest plan, and returns whether to accept it.
    pub(crate) fn is_stable(&mut self, planned: &PlannedPartition, now: Instant) -> bool {
        let term = planned.term;
        let first = History { term, led_since: Some(now), returned: false, changing_since: None };
        let seen = self.0.entry(planned.partition).or_insert(first);
        if planned.reason == Reason::NoLeader {
            (seen.term, seen.led_since) = (term, None);
            return false;
        }
        if seen.term != term || seen.led_since.is_none() {
            let changing_since = seen.changing_since.or(Some(now));
            *seen = History { returned: seen.term == term, changing_since, ..first };
        }
        let has_lasted = |since: Option<Instant>, time| since.is_some_and(|since| now - since >= time);
        // A move to the next best replica would be wasted if the primary is about to respond.
        let skips_primary = !planned.candidates.is_empty()
            && matches!(planned.reason, Reason::PrimaryUnreachable | Reason::NotReplicating);
        let is_transient =
            seen.returned || skips_primary || planned.result.is_some_and(PartitionResult::is_transient);
        !is_transient
            || has_lasted(seen.led_since, STABLE_AFTER)
            || has_lasted(seen.changing_since, DEBOUNCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::NodeId;

    use super::*;

    const PARTITION: PartitionId = PartitionId(1);

    fn leaderless(term: u64) -> PlannedPartition {
        PlannedPartition {
            partition: PARTITION,
            leader: None,
            term,
            desired: Some(NodeId(0)),
            candidates: Vec::new(),
            lag_entries: None,
            lag_bytes: None,
            reason: Reason::NoLeader,
            detail: String::new(),
            result: Some(PartitionResult::NoLeader),
        }
    }

    fn movable(term: u64) -> PlannedPartition {
        let candidates = vec![NodeId(0)];
        PlannedPartition { reason: Reason::Misplaced, candidates, result: None, ..leaderless(term) }
    }

    fn unreachable(term: u64) -> PlannedPartition {
        let result = Some(PartitionResult::Unreachable);
        PlannedPartition { reason: Reason::PrimaryUnreachable, result, ..leaderless(term) }
    }

    /// Whether each state is stable, if it is seen this many milliseconds after the first.
    fn stable(seen: &[(u64, PlannedPartition)]) -> Vec<bool> {
        let (mut debouncer, began) = (Debouncer::default(), Instant::now());
        let polls = seen.iter().map(|(ms, planned)| (began + Duration::from_millis(*ms), planned));
        polls.map(|(at, planned)| debouncer.is_stable(planned, at)).collect()
    }

    #[test]
    fn only_a_returning_leader_is_debounced() {
        assert_eq!(stable(&[(0, leaderless(4)), (300, movable(5))]), [false, true]);
        let returned = [(0, leaderless(4)), (300, movable(4)), (1_299, movable(4)), (1_300, movable(4))];
        assert_eq!(stable(&returned), [false, false, false, true]);
    }

    #[test]
    fn a_flapping_leader_restarts_the_wait() {
        let flapping = [(0, leaderless(4)), (100, movable(4)), (900, leaderless(4)), (1_200, movable(4))];
        assert_eq!(stable(&flapping), [false; 4]);
    }

    #[test]
    fn a_target_is_unreachable_after_a_second_under_one_leader() {
        assert_eq!(
            stable(&[(0, unreachable(4)), (999, unreachable(4)), (1_000, unreachable(4))]),
            [false, false, true]
        );
        assert_eq!(stable(&[(0, unreachable(4)), (50, movable(4))]), [false, true]);
        // It has to hear from the next leader first.
        for changed in [1_000, 6_000] {
            assert_eq!(stable(&[(0, unreachable(4)), (changed, unreachable(5))]), [false, false]);
        }
    }

    #[test]
    fn the_next_best_waits_a_second_for_the_primary() {
        for reason in [Reason::NotReplicating, Reason::PrimaryUnreachable] {
            let next_best = || PlannedPartition { reason, candidates: vec![NodeId(1)], ..movable(5) };
            let silent = [(0, leaderless(4)), (300, next_best()), (1_299, next_best()), (1_300, next_best())];
            assert_eq!(stable(&silent), [false, false, false, true]);
            assert_eq!(stable(&[(300, next_best()), (350, movable(5))]), [false, true]);
        }
    }

    #[test]
    fn constant_leader_changes_end_the_wait() {
        let polls: Vec<_> = (0..8).map(|change| (900 * change, unreachable(4 + change))).collect();
        assert_eq!(stable(&polls), [false, false, false, false, false, false, false, true]);
    }

    #[test]
    fn elections_do_not_extend_the_longest_wait() {
        let change = |n: u64| [(900 * n, unreachable(4 + n)), (900 * n + 500, leaderless(4 + n))];
        let polls: Vec<_> = (0..8).flat_map(change).collect();
        let first = stable(&polls).iter().position(|is_stable| *is_stable);
        assert_eq!(first.map(|poll| polls[poll].0), Some(6_300));
    }

    #[test]
    fn leaderless_is_never_stable() {
        assert_eq!(stable(&[(0, leaderless(4)), (60_000, leaderless(4))]), [false, false]);
    }
}
