//! Decides whether a run waits for a target that is briefly unavailable or is catching up, and for how long. Pure.
//!
//! The wait pauses no writes: it only watches the lag, and has leaders probe the target. The whole broker's lag counts,
//! since its partitions share a link and a disk.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_cluster::topology::{BrokerView, Topology};
use evenkeel_cluster::words;
use evenkeel_protocol::{NodeId, PartitionId};
use tokio::time::Instant;

use crate::planner::{ClusterView, Reason};
use crate::run_settings::{RunLimits, RunSettings};
use crate::steps::outcome::{Outcome, PartitionResult};
use crate::steps::planned::PlannedPartition;

/// The longest that a run with the default limits waits for a lag to shrink.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// A transfer can make up for this much by itself.
const CAUGHT_UP_BYTES: u64 = 256 << 10;

/// What keeps a broker from taking over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// It should lead nothing now.
    Ineligible,
    /// It is unreachable, or fails its leader's probe, as with a stalled disk.
    Unavailable,
    /// It has yet to receive this many bytes, beyond what is in flight.
    Lag(u64),
    /// It shows no progress until it is installed.
    Snapshot,
}

fn is_eligible(broker: &BrokerView) -> bool {
    !broker.stopping && !broker.is_deprioritized()
}

/// The obstacle that the topology shows.
fn shown_obstacle(topology: &Topology, node: NodeId) -> Option<Obstacle> {
    let Some(broker) = topology.broker(node).filter(|broker| is_eligible(broker)) else {
        return Some(Obstacle::Ineligible);
    };
    if !broker.reachable {
        return Some(Obstacle::Unavailable);
    }
    let mut total = 0_u64;
    for replica in broker.replicas.iter().filter(|replica| !replica.learner && !replica.cut_off) {
        match (replica.lag_entries, replica.lag_bytes) {
            (Some(1..), None) => return Some(Obstacle::Snapshot),
            (_, bytes) => {
                let (_, in_flight) = topology.in_flight(replica.partition, node);
                total = total.saturating_add(bytes.unwrap_or(0).saturating_sub(in_flight));
            }
        }
    }
    (total > CAUGHT_UP_BYTES).then_some(Obstacle::Lag(total))
}

/// What keeps `node` from taking over these partitions. `probed` has the results of their leaders' probes.
pub(super) fn obstacle(
    topology: &Topology,
    probed: &ClusterView,
    node: NodeId,
    partitions: &BTreeSet<PartitionId>,
) -> Option<Obstacle> {
    shown_obstacle(topology, node).or_else(|| {
        let wanted = probed.partitions.iter().filter(|partition| partitions.contains(&partition.id));
        let is_ready = wanted
            .flat_map(|partition| &partition.replicas)
            .filter(|replica| replica.node == node)
            .all(|replica| replica.reachable && !replica.unresponsive && replica.lag_entries.is_some());
        (!is_ready).then_some(Obstacle::Unavailable)
    })
}

/// The broker to wait for before the partition gets its second and last turn; `None` if the outcome is final.
pub(super) fn awaited(
    partition: PartitionId,
    outcome: &Outcome,
    settings: &RunSettings,
    topology: &Topology,
) -> Option<NodeId> {
    let has_used_cap = settings.pause_max.is_some() && outcome.frozen_us.is_some();
    // A second turn would exceed a number of attempts that somebody has chosen.
    let has_own_attempts = settings.transfer_attempts_max != RunLimits::default().transfer_attempts_max;
    if has_own_attempts || settings.is_drain || has_used_cap || outcome.reason == Some(Reason::BudgetSpent) {
        return None;
    }
    let wanted = match (outcome.result, outcome.reason) {
        // The next best replica has taken it.
        (
            PartitionResult::Transferred,
            Some(Reason::PrimaryLagging | Reason::PrimaryUnreachable | Reason::NotReplicating),
        ) => {
            let mut by_priority = topology.partition(partition)?.replicas.iter().copied();
            by_priority.find(|node| topology.broker(*node).is_some_and(is_eligible))
        }
        (result, _) => {
            outcome.desired.filter(|_| result.is_retryable() || result == PartitionResult::LagTooHigh)
        }
    }?;
    // A leader's word is newer than the topology.
    let was_behind =
        outcome.result == PartitionResult::LagTooHigh || outcome.reason == Some(Reason::PrimaryLagging);
    // These are failures of the leader, and say nothing about the target.
    let blames_leader =
        matches!(outcome.result, PartitionResult::PauseFailed | PartitionResult::LeaderInitializing)
            || outcome.reason == Some(Reason::NoLeader);
    let waits = match shown_obstacle(topology, wanted) {
        // As in Zeebe, a broker that is down fails the run at once.
        Some(Obstacle::Ineligible | Obstacle::Unavailable) => false,
        None if !was_behind => !blames_leader,
        Some(Obstacle::Lag(_) | Obstacle::Snapshot) | None => !settings.has_own_limits,
    };
    waits.then_some(wanted)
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
    describe(
        plan.iter().filter_map(|planned| awaited_by_plan(planned, settings, topology)).collect(),
        settings,
    )
}

pub(super) fn describe(awaited: BTreeSet<NodeId>, settings: &RunSettings) -> Option<String> {
    let longer = if settings.has_own_limits {
        String::new()
    } else {
        format!(", or up to {} minutes while its lag shrinks", WAIT_MAX.as_secs() / 60)
    };
    (!awaited.is_empty()).then(|| {
        format!(
            "the run waits for broker {} to respond and catch up: for {} s{longer}",
            words::listed(awaited),
            settings.replication_timeout.as_secs_f64()
        )
    })
}

/// How a wait goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    /// The partitions get their second turn.
    Retry,
    /// Their first outcomes stand.
    GiveUp,
}

/// The wait for one broker.
pub(super) struct Wait {
    /// How long it lasts without progress.
    timeout: Duration,
    deadline: Instant,
    lowest_lag: u64,
    progressed_at: Instant,
}

impl Wait {
    pub(super) fn new(settings: &RunSettings, now: Instant) -> Self {
        let timeout = settings.replication_timeout;
        let deadline = now + if settings.has_own_limits { timeout } else { WAIT_MAX };
        Self { timeout, deadline, lowest_lag: u64::MAX, progressed_at: now }
    }

    /// Takes the broker's current obstacle.
    pub(super) fn next(&mut self, obstacle: Option<Obstacle>, now: Instant) -> Next {
        let at_timeout = match obstacle {
            None => return Next::Retry,
            Some(Obstacle::Ineligible) => return Next::GiveUp,
            Some(Obstacle::Unavailable) => Next::GiveUp,
            Some(Obstacle::Snapshot) => {
                (self.lowest_lag, self.progressed_at) = (u64::MAX, now);
                Next::Retry
            }
            // A lag that stays may still be within the run's limit.
            Some(Obstacle::Lag(bytes)) => {
                if bytes < self.lowest_lag {
                    (self.lowest_lag, self.progressed_at) = (bytes, now);
                }
                Next::Retry
            }
        };
        if now < self.deadline.min(self.progressed_at + self.timeout) { Next::Wait } else { at_timeout }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When and how a wait ends, given the obstacle in each second.
    fn end(settings: &RunSettings, obstacle: fn(u64) -> Option<Obstacle>) -> (u64, Next) {
        let start = Instant::now();
        let mut wait = Wait::new(settings, start);
        (0..1_000)
            .map(|second| (second, wait.next(obstacle(second), start + Duration::from_secs(second))))
            .find(|(_, next)| *next != Next::Wait)
            .unwrap()
    }

    #[test]
    fn a_wait_lasts_while_the_lag_shrinks_and_is_bounded() {
        let default = &RunSettings::default();
        assert_eq!(
            end(default, |second| (second < 40).then(|| Obstacle::Lag(40 - second))),
            (40, Next::Retry)
        );
        assert_eq!(end(default, |second| Some(Obstacle::Lag(40 + second % 3))), (10, Next::Retry));
        assert_eq!(end(default, |second| Some(Obstacle::Lag(4_000 - second))), (300, Next::Retry));
        assert_eq!(end(default, |second| (second < 30).then_some(Obstacle::Snapshot)), (30, Next::Retry));
    }

    #[test]
    fn an_unavailable_target_has_the_replication_timeout_to_recover() {
        let default = &RunSettings::default();
        assert_eq!(end(default, |second| (second < 3).then_some(Obstacle::Unavailable)), (3, Next::Retry));
        assert_eq!(end(default, |_| Some(Obstacle::Unavailable)), (10, Next::GiveUp));
        assert_eq!(end(default, |_| Some(Obstacle::Ineligible)), (0, Next::GiveUp));
        let limits = RunLimits { replication_timeout: Duration::from_secs(30), ..RunLimits::default() };
        let own = &RunSettings::from(limits);
        assert_eq!(end(own, |_| Some(Obstacle::Unavailable)), (30, Next::GiveUp));
        assert_eq!(end(own, |second| Some(Obstacle::Lag(4_000 - second))), (30, Next::Retry));
    }
}
