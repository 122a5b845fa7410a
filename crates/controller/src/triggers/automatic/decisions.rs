//! Decides whether an automatic round starts a run. Pure.
//!
//! A round starts a run only if the cluster is idle and every desired leader has caught up. It skips
//! partitions that were recently moved, or failed to move. Every reason to skip a round has a name, for the
//! log and the metric.
//!
//! The policy `load` exists for busy clusters. A plan by load needs no idleness. Nor does a round under
//! `automatic = "always"`, which also moves what it can while other partitions lag or have no leader: a busy
//! cluster may never be free of both.
//!
//! ```text
//! busy ─── below the limit ───► quieting ─── for a whole window ───► idle
//!   ▲                              │ at the limit                       │
//!   └──────────────────────────────┘◄──── at twice the limit ───────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use chrono::{DateTime, Utc};
use evenkeel_protocol::{NodeId, PartitionId};
use strum::{IntoStaticStr, VariantNames};

use crate::planner::{Decision, PartitionDecision, Plan, Reason};

/// Rates are measured over at least this much time: brokers report their totals once a second.
const RATE_OVER_MIN: Duration = Duration::from_secs(2);
/// An idle cluster counts as busy again only at this multiple of the limit, so that the state does not flap.
const BUSY_FACTOR: f64 = 2.0;
/// A desired leader that lags by more entries than this is not caught up.
const CAUGHT_UP_ENTRIES_MAX: u64 = 64;

/// The result of a sample.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    /// The last sample is too recent.
    TooSoon,
    /// A broker is reachable that was not in the last sample, so the time since then is unknown.
    Unknown,
    /// No broker is reachable.
    NoBrokers,
    BytesPerS(f64),
}

/// Bytes replicated per second by all leaders, from the totals that brokers report.
#[derive(Debug, Default)]
pub struct AppendRate {
    last: Option<(Instant, BTreeMap<NodeId, u64>)>,
}

impl AppendRate {
    /// Samples the totals of all reachable brokers.
    pub fn observe(&mut self, totals: BTreeMap<NodeId, u64>, now: Instant) -> Rate {
        if totals.is_empty() {
            self.last = None;
            return Rate::NoBrokers;
        }
        let compares = |(_, before): &&(Instant, BTreeMap<NodeId, u64>)| {
            totals.keys().all(|node| before.contains_key(node))
        };
        let Some((at, before)) = self.last.as_ref().filter(compares) else {
            self.last = Some((now, totals));
            return Rate::Unknown;
        };
        let over = now.saturating_duration_since(*at);
        if over < RATE_OVER_MIN {
            return Rate::TooSoon;
        }
        // A broker that was restarted counts from 0 again.
        let grown = totals.iter().map(|(node, total)| {
            let since = before.get(node).and_then(|before| total.checked_sub(*before));
            since.unwrap_or(*total)
        });
        let bytes: u64 = grown.sum();
        self.last = Some((now, totals));
        Rate::BytesPerS(bytes as f64 / over.as_secs_f64())
    }
}

/// How busy the cluster is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Activity {
    /// Leaders are to move under any load.
    Ignored,
    /// Not known yet.
    Unknown,
    Busy {
        bytes_per_s: f64,
    },
    /// Below the limit, but not for a whole window yet.
    Quieting {
        remaining: Duration,
    },
    Idle,
}

/// Distinguishes idle from busy, with hysteresis.
#[derive(Debug)]
pub(crate) struct IdleGate {
    limit_bytes_per_s: f64,
    window: Duration,
    below_since: Option<Instant>,
    activity: Activity,
}

impl IdleGate {
    pub(crate) fn new(limit_bytes_per_s: f64, window: Duration) -> Self {
        Self { limit_bytes_per_s, window, below_since: None, activity: Activity::Unknown }
    }

    /// According to the last rate.
    pub(crate) fn activity(&self) -> Activity {
        self.activity
    }

    /// Starts again, because the recent rate is unknown.
    pub(crate) fn reset(&mut self) {
        (self.below_since, self.activity) = (None, Activity::Unknown);
    }

    /// Records a rate. Becoming idle takes at least two, so that a single one never counts for the time after
    /// it.
    pub(crate) fn observe(&mut self, bytes_per_s: f64, now: Instant) {
        let idle = self.activity == Activity::Idle;
        let factor = if idle { BUSY_FACTOR } else { 1.0 };
        self.activity = if bytes_per_s >= self.limit_bytes_per_s * factor {
            self.below_since = None;
            Activity::Busy { bytes_per_s }
        } else if idle {
            Activity::Idle
        } else {
            let since = *self.below_since.get_or_insert(now);
            match self.window.saturating_sub(now.saturating_duration_since(since)) {
                Duration::ZERO => Activity::Idle,
                remaining => Activity::Quieting { remaining },
            }
        };
    }
}

/// Why a round starts nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Skipped {
    #[error("its time, {at}, was missed by a minute or more: the machine slept, or its clock was set")]
    Missed { at: DateTime<Utc> },
    #[error("no leader needs to move to a broker that is up")]
    Balanced,
    #[error("how much is written is not known yet")]
    ActivityUnknown,
    #[error("the cluster is busy: its leaders replicate {} KiB/s", (bytes_per_s / 1024.0).ceil())]
    Busy { bytes_per_s: f64 },
    #[error("the cluster has not been idle for long enough; {} s more are needed", remaining.as_secs_f64().ceil())]
    #[strum(serialize = "settling")]
    Quieting { remaining: Duration },
    #[error("the load has not been measured for long enough")]
    LoadUnknown,
    #[error("the cluster is idle, but was loaded too recently for leaders to return to their priorities")]
    RecentlyLoaded,
    #[error("partition {partition}: its target is not caught up")]
    Lagging { partition: PartitionId },
    #[error("partition {partition} has no leader")]
    Leaderless { partition: PartitionId },
    #[error(
        "a cool-down holds back {}: moved a moment ago, not movable then, or left behind by a run that was stopped",
        evenkeel_cluster::words::counted(.partitions, "partition")
    )]
    CoolingDown { partitions: usize },
    #[error("ownership is paused")]
    Paused,
    #[error("{0}")]
    Active(String),
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    #[strum(serialize = "system_group_away")]
    SystemGroupUnavailable(String),
}

impl Skipped {
    /// The name that metrics use as a label.
    pub(crate) fn name(&self) -> &'static str {
        self.into()
    }
}

/// The partitions that a round moves. `cooling` are those to be left alone for a while.
pub(crate) fn decide(
    plan: &Plan,
    activity: Activity,
    cooling: &BTreeSet<PartitionId>,
) -> Result<BTreeSet<PartitionId>, Skipped> {
    // If the preferred leader is down, moving to the next best would move the partition twice.
    let is_to_move = |decided: &&PartitionDecision| {
        matches!(decided.decision, Decision::Move { .. }) && decided.reason != Reason::PrimaryUnreachable
    };
    let may_be_busy = plan.by_load || activity == Activity::Ignored;
    let is_lagging = |decided: &&PartitionDecision| match decided.reason {
        // Even if another broker would lead until this one has caught up.
        Reason::PrimaryLagging | Reason::TargetLagging | Reason::NotReplicating => true,
        // Under load, every follower lags a little. The planner has applied the limit in bytes.
        _ if may_be_busy => false,
        _ => is_to_move(decided) && decided.lag_entries.is_none_or(|lag| lag > CAUGHT_UP_ENTRIES_MAX),
    };
    let lagging = plan.decisions.iter().find(is_lagging);
    let leaderless = plan.decisions.iter().find(|decided| decided.reason == Reason::NoLeader);
    let obstacle = lagging
        .map(|decided| Skipped::Lagging { partition: decided.partition })
        .or(leaderless.map(|decided| Skipped::Leaderless { partition: decided.partition }));
    let moves = || plan.decisions.iter().filter(is_to_move).filter(|decided| !is_lagging(decided));
    if moves().next().is_none() {
        return Err(obstacle.unwrap_or(Skipped::Balanced));
    }
    if let Some(obstacle) = obstacle.filter(|_| activity != Activity::Ignored) {
        return Err(obstacle);
    }
    match activity {
        _ if plan.by_load => {}
        Activity::Idle | Activity::Ignored => {}
        Activity::Unknown => return Err(Skipped::ActivityUnknown),
        Activity::Busy { bytes_per_s } => return Err(Skipped::Busy { bytes_per_s }),
        Activity::Quieting { remaining } => return Err(Skipped::Quieting { remaining }),
    }
    let (waiting, ready): (BTreeSet<PartitionId>, BTreeSet<PartitionId>) =
        moves().map(|decided| decided.partition).partition(|partition| cooling.contains(partition));
    if ready.is_empty() {
        return Err(Skipped::CoolingDown { partitions: waiting.len() });
    }
    Ok(ready)
}

#[cfg(test)]
#[path = "decisions_tests.rs"]
mod tests;
