//! When a run believes what it sees of a partition that had no leader, or whose replicas were not heard.
//! Pure.
//!
//! After an election, or when a broker returns, not everybody has heard from everybody yet. A leader that was
//! away may have been deposed in the meantime, and a replica may not have answered its new leader yet.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::PartitionId;
use tokio::time::Instant;

use crate::planner::Reason;
use crate::runs::plan::{PartitionResult, PlannedPartition};

/// Such a state is believed once it has lasted this long.
const SETTLED_AFTER: Duration = Duration::from_secs(1);
/// A partition that keeps changing its leader may never settle, so after this long its present state is
/// believed as well.
const SETTLING_MAX: Duration = Duration::from_secs(5);

/// What has been seen of each partition that has yet to settle.
#[derive(Debug, Default)]
pub struct Settling(BTreeMap<PartitionId, Seen>);

#[derive(Clone, Copy, Debug)]
struct Seen {
    /// Of its last leader.
    term: u64,
    /// `None` while no broker that answers leads it.
    led_since: Option<Instant>,
    /// Whether its leader had been away before.
    returned: bool,
    /// When it first got a leader that it did not have at the look before. Moments without a leader do not
    /// end that: there is one between any two.
    changing_since: Option<Instant>,
}

impl Settling {
    /// Takes in how a partition is planned now, and returns whether that can be believed.
    pub fn believes(&mut self, planned: &PlannedPartition, now: Instant) -> bool {
        let term = planned.term;
        let first = Seen { term, led_since: Some(now), returned: false, changing_since: None };
        let seen = self.0.entry(planned.partition).or_insert(first);
        if planned.reason == Reason::NoLeader {
            (seen.term, seen.led_since) = (term, None);
            return false;
        }
        if seen.term != term || seen.led_since.is_none() {
            let changing_since = seen.changing_since.or(Some(now));
            *seen = Seen { returned: seen.term == term, changing_since, ..first };
        }
        let has_lasted = |since: Option<Instant>, time| since.is_some_and(|since| now - since >= time);
        let may_pass = seen.returned || planned.result.is_some_and(PartitionResult::may_pass);
        !may_pass
            || has_lasted(seen.led_since, SETTLED_AFTER)
            || has_lasted(seen.changing_since, SETTLING_MAX)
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

    /// Whether each state is believed; they are seen this many milliseconds after the first.
    fn believed(seen: &[(u64, PlannedPartition)]) -> Vec<bool> {
        let (mut settling, began) = (Settling::default(), Instant::now());
        let looks = seen.iter().map(|(ms, planned)| (began + Duration::from_millis(*ms), planned));
        looks.map(|(at, planned)| settling.believes(planned, at)).collect()
    }

    #[test]
    fn a_newly_elected_leader_is_believed_at_once_and_one_that_returned_after_a_second() {
        assert_eq!(believed(&[(0, leaderless(4)), (300, movable(5))]), [false, true]);
        let returned = [(0, leaderless(4)), (300, movable(4)), (1_299, movable(4)), (1_300, movable(4))];
        assert_eq!(believed(&returned), [false, false, false, true]);
    }

    #[test]
    fn a_leader_that_falls_silent_again_starts_again() {
        let flapping = [(0, leaderless(4)), (100, movable(4)), (900, leaderless(4)), (1_200, movable(4))];
        assert_eq!(believed(&flapping), [false; 4]);
    }

    #[test]
    fn a_target_is_told_as_away_after_a_second_under_one_leader_and_used_as_soon_as_it_is_there() {
        assert_eq!(
            believed(&[(0, unreachable(4)), (999, unreachable(4)), (1_000, unreachable(4))]),
            [false, false, true]
        );
        assert_eq!(believed(&[(0, unreachable(4)), (50, movable(4))]), [false, true]);
        // It has to hear from the next leader first.
        for changed in [1_000, 6_000] {
            assert_eq!(believed(&[(0, unreachable(4)), (changed, unreachable(5))]), [false, false]);
        }
    }

    #[test]
    fn a_partition_that_changes_its_leader_again_and_again_is_told_as_it_looks() {
        let looks: Vec<_> = (0..8).map(|change| (900 * change, unreachable(4 + change))).collect();
        assert_eq!(believed(&looks), [false, false, false, false, false, false, false, true]);
    }

    #[test]
    fn the_elections_between_its_leaders_do_not_put_that_off() {
        let change = |n: u64| [(900 * n, unreachable(4 + n)), (900 * n + 500, leaderless(4 + n))];
        let looks: Vec<_> = (0..8).flat_map(change).collect();
        let first = believed(&looks).iter().position(|is_believed| *is_believed);
        assert_eq!(first.map(|look| looks[look].0), Some(6_300));
    }

    #[test]
    fn nobody_is_never_believed_to_lead_for_good() {
        assert_eq!(believed(&[(0, leaderless(4)), (60_000, leaderless(4))]), [false, false]);
    }
}
