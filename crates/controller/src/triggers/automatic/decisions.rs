//! When to rebalance without a request. Pure: rates, plans and the clock come in as arguments;
//! `automatic_runner` obtains them.
//!
//! A round starts a run only if the cluster is idle and every desired leader is caught up. It moves no
//! partition that was moved, or could not be, a moment ago. Whatever keeps a round from starting a run has a
//! name, for the log and the metric.
//!
//! ```text
//! busy ─── below the limit ───► settling ─── for a whole window ───► idle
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
/// An idle cluster counts as busy again only at this many times the limit, so that it does not keep changing
/// its mind.
const BUSY_FACTOR: f64 = 2.0;
/// A desired leader that lags by more entries than this is not caught up.
const CAUGHT_UP_ENTRIES_MAX: u64 = 64;

/// What the brokers' totals say about the rate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rate {
    /// Nothing new: the last measurement was a moment ago.
    TooSoon,
    /// Nothing, not even about the time before: a broker is heard that was not heard then.
    Unknown,
    /// The same, because no broker is heard.
    Unheard,
    BytesPerS(f64),
}

/// Bytes replicated per second by all leaders, from the totals that brokers report.
#[derive(Debug, Default)]
pub struct AppendRate {
    last: Option<(Instant, BTreeMap<NodeId, u64>)>,
}

impl AppendRate {
    /// Takes in the totals of all brokers that are heard.
    pub fn observe(&mut self, totals: BTreeMap<NodeId, u64>, now: Instant) -> Rate {
        if totals.is_empty() {
            self.last = None;
            return Rate::Unheard;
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

/// How much the cluster has to do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Activity {
    /// Not known yet.
    Unknown,
    Busy {
        bytes_per_s: f64,
    },
    /// Little, but not for long enough yet.
    Settling {
        lacks: Duration,
    },
    Idle,
}

/// Distinguishes idle from busy, with hysteresis.
#[derive(Debug)]
pub struct IdleGate {
    limit_bytes_per_s: f64,
    window: Duration,
    below_since: Option<Instant>,
    activity: Activity,
}

impl IdleGate {
    pub fn new(limit_bytes_per_s: f64, window: Duration) -> Self {
        Self { limit_bytes_per_s, window, below_since: None, activity: Activity::Unknown }
    }

    /// According to the last rate.
    pub fn activity(&self) -> Activity {
        self.activity
    }

    /// Forgets the past: it is not known how busy the cluster has been.
    pub fn forget(&mut self) {
        (self.below_since, self.activity) = (None, Activity::Unknown);
    }

    /// Takes in a rate. Becoming idle takes at least two, so that a single one never counts for the time
    /// after it.
    pub fn observe(&mut self, bytes_per_s: f64, now: Instant) {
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
                lacks => Activity::Settling { lacks },
            }
        };
    }
}

/// The outcome of a round.
#[derive(Clone, Debug, PartialEq)]
pub enum Round {
    /// Move these partitions.
    Start(BTreeSet<PartitionId>),
    /// Not now.
    Skip(Skipped),
}

/// Why a round starts nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Skipped {
    #[error("its time, {at}, was missed by a minute or more: the machine slept, or its clock was set")]
    Missed { at: DateTime<Utc> },
    #[error("every partition is led as wanted")]
    Balanced,
    #[error("how much is written is not known yet")]
    ActivityUnknown,
    #[error("the cluster is busy: its leaders replicate {} KiB/s", (bytes_per_s / 1024.0).ceil())]
    Busy { bytes_per_s: f64 },
    #[error("the cluster has not been idle for long enough; {} s more are needed", lacks.as_secs_f64().ceil())]
    Settling { lacks: Duration },
    #[error("partition {partition}: its desired leader is not caught up")]
    Lagging { partition: PartitionId },
    #[error("partition {partition} has no leader")]
    Leaderless { partition: PartitionId },
    #[error(
        "{partitions} partition(s) cool down: a moment ago they were moved, could not be moved, or were left \
         behind by a run that was stopped"
    )]
    CoolingDown { partitions: usize },
    #[error("ownership is paused")]
    Paused,
    #[error("{0}")]
    Active(String),
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    SystemGroupAway(String),
}

impl Skipped {
    /// The name that metrics use as a label.
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

/// Decides about a round. `cooling` are partitions to be left alone for a while.
pub fn decide(plan: &Plan, activity: Activity, cooling: &BTreeSet<PartitionId>) -> Round {
    let skip = |skipped| Round::Skip(skipped);
    // If the primary is away, another broker would lead until it is back, and the partition would move twice.
    let is_to_move = |decided: &&PartitionDecision| {
        matches!(decided.decision, Decision::Move { .. }) && decided.reason != Reason::PrimaryUnreachable
    };
    let moves = || plan.decisions.iter().filter(is_to_move);
    let behind = |decided: &&PartitionDecision| match decided.reason {
        // Even if another broker would lead until this one has caught up.
        Reason::PrimaryLagging | Reason::TargetLagging | Reason::NotReplicating => true,
        _ => is_to_move(decided) && decided.lag_entries.is_none_or(|lag| lag > CAUGHT_UP_ENTRIES_MAX),
    };
    if let Some(decided) = plan.decisions.iter().find(behind) {
        return skip(Skipped::Lagging { partition: decided.partition });
    }
    if let Some(decided) = plan.decisions.iter().find(|decided| decided.reason == Reason::NoLeader) {
        return skip(Skipped::Leaderless { partition: decided.partition });
    }
    if moves().next().is_none() {
        return skip(Skipped::Balanced);
    }
    match activity {
        Activity::Idle => {}
        Activity::Unknown => return skip(Skipped::ActivityUnknown),
        Activity::Busy { bytes_per_s } => return skip(Skipped::Busy { bytes_per_s }),
        Activity::Settling { lacks } => return skip(Skipped::Settling { lacks }),
    }
    let (waiting, ready): (BTreeSet<PartitionId>, BTreeSet<PartitionId>) =
        moves().map(|decided| decided.partition).partition(|partition| cooling.contains(partition));
    if ready.is_empty() {
        return skip(Skipped::CoolingDown { partitions: waiting.len() });
    }
    Round::Start(ready)
}

#[cfg(test)]
#[path = "decisions_tests.rs"]
mod tests;
