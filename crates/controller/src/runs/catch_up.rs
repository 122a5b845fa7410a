//! Decides whether a run waits for a broker that is catching up, and for how long. Pure.
//!
//! The whole broker's lag counts, since its partitions share a link and a disk.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::words;
use evenkeel_protocol::{NodeId, PartitionId};
use tokio::time::Instant;

use crate::planner::Reason;
use crate::run_settings::RunSettings;
use crate::steps::outcome::{Outcome, PartitionResult};
use crate::steps::planned::PlannedPartition;

/// The longest that a run waits.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// A lag that has not reached a new low for this long is not shrinking.
const STALL_MAX: Duration = Duration::from_secs(10);
/// A transfer can make up for this much by itself.
const CAUGHT_UP_BYTES: u64 = 256 << 10;

/// What a broker has yet to receive, beyond what is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lag {
    Bytes(u64),
    /// It shows no progress until it is installed.
    Snapshot,
}

/// `None` if the broker could not lead even without lag.
pub(super) fn lag_of(topology: &Topology, node: NodeId) -> Option<Lag> {
    let broker = topology.broker(node).filter(|broker| broker.is_healthy() && !broker.is_deprioritized())?;
    let mut total = 0_u64;
    for replica in broker.replicas.iter().filter(|replica| !replica.learner && !replica.cut_off) {
        match (replica.lag_entries, replica.lag_bytes) {
            (Some(1..), None) => return Some(Lag::Snapshot),
            (_, bytes) => {
                let (_, in_flight) = topology.in_flight(replica.partition, node);
                total = total.saturating_add(bytes.unwrap_or(0).saturating_sub(in_flight));
            }
        }
    }
    Some(Lag::Bytes(total))
}

/// The broker to wait for before the partition is tried again; `None` if the outcome is final.
pub(super) fn awaited(
    partition: PartitionId,
    outcome: &Outcome,
    settings: &RunSettings,
    topology: &Topology,
) -> Option<NodeId> {
    let has_used_cap = settings.pause_max.is_some() && outcome.frozen_us.is_some();
    if settings.has_own_limits
        || settings.is_drain
        || has_used_cap
        || outcome.reason == Some(Reason::BudgetSpent)
    {
        return None;
    }
    let wanted = match (outcome.result, outcome.reason) {
        // The next best replica has taken it.
        (
            PartitionResult::Transferred,
            Some(Reason::PrimaryLagging | Reason::PrimaryUnreachable | Reason::NotReplicating),
        ) => topology.partition(partition)?.preferred_leader,
        (result, _) => {
            outcome.desired.filter(|_| result.is_retryable() || result == PartitionResult::LagTooHigh)
        }
    }?;
    let is_behind = !matches!(lag_of(topology, wanted)?, Lag::Bytes(..=CAUGHT_UP_BYTES));
    // A leader's word is newer than the topology.
    (is_behind || outcome.result == PartitionResult::LagTooHigh).then_some(wanted)
}

fn awaited_by_plan(
    planned: &PlannedPartition,
    settings: &RunSettings,
    topology: &Topology,
) -> Option<NodeId> {
    awaited(planned.partition, &planned.known_outcome()?, settings, topology)
}

/// Leaves the result open if the run is going to wait.
pub(super) fn defer(
    planned: PlannedPartition,
    settings: &RunSettings,
    topology: &Topology,
) -> PlannedPartition {
    let result = planned.result.filter(|_| awaited_by_plan(&planned, settings, topology).is_none());
    PlannedPartition { result, ..planned }
}

/// What a run with this plan would wait for.
pub(super) fn forecast(
    plan: &[PlannedPartition],
    settings: &RunSettings,
    topology: &Topology,
) -> Option<String> {
    describe(plan.iter().filter_map(|planned| awaited_by_plan(planned, settings, topology)).collect())
}

pub(super) fn describe(awaited: BTreeSet<NodeId>) -> Option<String> {
    let minutes = WAIT_MAX.as_secs() / 60;
    (!awaited.is_empty()).then(|| {
        format!("the run waits for broker {} to catch up: while the lag shrinks, and for {minutes} minutes at most", words::listed(awaited))
    })
}

/// The wait for one broker.
pub(super) struct Wait {
    began: Instant,
    lowest: (u64, Instant),
}

impl Wait {
    pub(super) fn new(now: Instant) -> Self {
        Self { began: now, lowest: (u64::MAX, now) }
    }

    /// Whether the broker has caught up or is getting no closer.
    pub(super) fn is_over(&mut self, lag: Option<Lag>, now: Instant) -> bool {
        match lag {
            None | Some(Lag::Bytes(..=CAUGHT_UP_BYTES)) => return true,
            Some(Lag::Snapshot) => self.lowest = (u64::MAX, now),
            Some(Lag::Bytes(bytes)) => self.lowest = self.lowest.min((bytes, now)),
        }
        now - self.lowest.1 >= STALL_MAX || now - self.began >= WAIT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds_waited(lag: fn(u64) -> Option<Lag>) -> Option<u64> {
        let start = Instant::now();
        let mut wait = Wait::new(start);
        (0..1_000).find(|second| wait.is_over(lag(*second), start + Duration::from_secs(*second)))
    }

    #[test]
    fn a_wait_lasts_while_the_lag_shrinks_and_is_bounded() {
        assert_eq!(seconds_waited(|second| Some(Lag::Bytes((40 - second) << 20))), Some(40));
        assert_eq!(seconds_waited(|second| Some(Lag::Bytes((40 + second % 3) << 20))), Some(10));
        assert_eq!(seconds_waited(|second| Some(Lag::Bytes((4_000 - second) << 20))), Some(300));
        assert_eq!(seconds_waited(|second| (second < 30).then_some(Lag::Snapshot)), Some(30));
    }
}
