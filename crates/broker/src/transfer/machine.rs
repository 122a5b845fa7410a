//! The state machine of one leader transfer to one target. Pure.
//!
//! ```text
//! Probing ─► CatchingUp ─► Freezing ─► Draining ─► Electing ─► Watching ─► done
//!  still serving writes    └──── writes wait, at most FREEZE_MS_MAX ───┘   serving again
//! ```
//!
//! Writes wait at the gate until this replica has voted for the target, which ends its leadership whether or
//! not the target wins. They then move to the target and wait there, so that it can accept them as soon as it
//! wins. They count as paused until there is a leader.
//!
//! openraft's own transfer stops the leader's writes and heartbeats for good. If the target does not win, the
//! partition has no leader until the lease expires (measured: 0.7–1.7 s). Here the leader closes its gate,
//! waits until the target has every entry, and sends TimeoutNow. If the target does not lead in time, the
//! gate opens and the old leader continues. The election is openraft's, whose voters ignore the lease for a
//! transfer.
//!
//! A slow target may be too late. Writes after the gate reopens make its log too old to win, but its term has
//! already deposed the old leader. The old leader then campaigns again (`election::deposed`), so that the
//! partition need not wait for a lease.
//!
//! The pause is predictable because the target catches up in rounds, as in the Raft thesis (4.2.1). A round
//! ends when the target has everything that the log held at its start, and those writes have completed. After
//! a short round the next will be short too, and that one runs behind the closed gate. Counting entries or
//! bytes would predict less: on a slow disk even a few small entries take long.
//!
//! Meanwhile the batcher keeps few writes in flight. That shortens a round to one round trip, but on a saturated
//! machine even that is slow. So the budget is multiplied by [`Limits::freeze_scale`]. Distance raises
//! that factor too. It is measured by node heartbeats, so a slow disk or lag does not pass for distance.
//!
//! A step-down may try several targets. They share one pause budget ([`Attempts`]), so bad targets pause a
//! partition for at most [`FREEZE_MS_MAX`] in total. A stopping leader that finds no target that keeps up
//! pauses writes for longer ([`STOPPING_FREEZE`]) rather than leave the partition without a leader.

use std::ops::AddAssign;
use std::time::{Duration, Instant};

pub use evenkeel_cluster::FREEZE_MS_MAX;
use evenkeel_cluster::{LagVerdict, freeze_left, freeze_scale, judge_lag};
use evenkeel_protocol::{NodeId, has_bug};

/// A target that has not campaigned this long after TimeoutNow never will: the request was lost or late.
const CAMPAIGN_TIMEOUT: Duration = Duration::from_secs(1);
/// A probe queues behind the same work as a write, so it may take as long as this many writes.
const PROBE_WRITES: u32 = 4;
/// A target is abandoned after this many slow rounds: it keeps up, but will get no faster.
pub const LONG_ROUNDS_MAX: u32 = 20;
/// How long a stopping leader waits for one target to catch up. Another target may be ready, and other
/// partitions are waiting.
pub const STOPPING_CATCH_UP: Duration = Duration::from_secs(1);
/// How long a stopping leader may pause writes for its last target. A partition that it still leads when it
/// exits is unavailable for longer than that.
pub const STOPPING_FREEZE: Duration = Duration::from_millis(500);

/// The timeout of each phase, and the target's maximum lag at the start.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub probe: Duration,
    /// How much longer the probe may wait behind what is in flight to the target. That time is taken from `catch_up`.
    pub backlog: Duration,
    pub catch_up: Duration,
    /// From the closing of the gate until it opens.
    pub freeze: Duration,
    /// See [`evenkeel_cluster::freeze_scale`]. [`Attempts`] applies it to `freeze`.
    pub freeze_scale: u32,
    pub leader_wait: Duration,
    pub lag_bytes_max: u64,
}

impl Limits {
    fn probe_with_backlog(&self) -> Duration {
        self.probe + self.backlog.min(self.catch_up)
    }
}

/// What the leader's broker knows at a given moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// Newest term seen.
    pub term: u64,
    /// Who leads in it, as far as known.
    pub leader: Option<NodeId>,
    pub last_index: u64,
    /// Writes up to this index have completed.
    pub applied: u64,
    /// Last entry known to be on the target's disk.
    pub target_matched: Option<u64>,
    /// The target's lag; `None` if part of it has been purged from the log.
    pub lag_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Something about the partition changed, or time passed.
    Observed(View),
    ProbeReady,
    ProbeFailed(String),
    /// The gate is closed and all proposals have completed.
    Frozen,
    /// The target agreed to campaign.
    TimeoutNowAccepted,
    TimeoutNowRejected(String),
    /// This broker is about to stop.
    BrokerStopping,
    /// This broker's replica has stopped.
    ReplicaStopped,
}

/// What the driver has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Probe,
    CloseGate,
    /// End the leader scope, because the target is about to open its own.
    SuspendScope,
    SendTimeoutNow,
    OpenGate,
    /// The target may still win: serve no more lease reads.
    VoidLease,
    /// Continue as leader, with a new leader scope.
    ResumeScope,
}

/// How a transfer ended. Names follow Zeebe 8.10's results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Transferred,
    /// The target has never responded to this leader.
    NotReplicating,
    LagTooHigh {
        entries: u64,
        bytes: Option<u64>,
    },
    Unreachable(String),
    /// Writes in flight did not complete in time.
    PauseFailed,
    ReplicationTimedOut,
    TimeoutNowExhausted(String),
    LeaderChanged(Option<NodeId>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Probing,
    CatchingUp,
    Freezing,
    Draining,
    Electing,
    /// The gate is open again, but the target may still win.
    Watching,
    Done,
}

/// Where the time of a transfer went.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Phases {
    /// Until the target responded or timed out.
    pub probe: Duration,
    /// Until the target was close enough; writes were served.
    pub catch_up: Duration,
    /// Closing the gate and draining: until the target had every entry.
    pub freeze: Duration,
    /// From TimeoutNow until there was a leader, or the wait timed out.
    pub election: Duration,
}

/// What a transfer cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spent {
    pub phases: Phases,
    /// How long writes were paused, here and then at the candidate.
    pub paused: Duration,
}

impl AddAssign for Spent {
    fn add_assign(&mut self, other: Self) {
        self.phases.probe += other.phases.probe;
        self.phases.catch_up += other.phases.catch_up;
        self.phases.freeze += other.phases.freeze;
        self.phases.election += other.phases.election;
        self.paused += other.paused;
    }
}

/// The attempts of one step-down, and their remaining pause budget.
#[derive(Debug)]
pub struct Attempts {
    limits: Limits,
    /// To the next target.
    distance: Duration,
    /// The operator's cap on all pauses together.
    pause_max: Duration,
    /// The pauses so far, each divided by its scale.
    charged: Duration,
    spent: Spent,
}

impl Attempts {
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            distance: Duration::ZERO,
            pause_max: Duration::MAX,
            charged: Duration::ZERO,
            spent: Spent::default(),
        }
    }

    pub fn capped_at(self, pause_max: Duration) -> Self {
        Self { pause_max, ..self }
    }

    /// Sets the distance that the next attempt has to cover.
    pub fn set_distance(&mut self, distance: Duration) {
        self.distance = distance;
    }

    /// The limits of the next attempt; `None` if the pause budget is spent.
    pub fn next_limits(&self) -> Option<Limits> {
        let scale = self.freeze_scale();
        let left = freeze_left(self.limits.freeze, self.charged)?;
        // The longer budget of a stopping leader is not scaled.
        let freeze = left.max(left.min(Duration::from_millis(FREEZE_MS_MAX)) * scale);
        let freeze = freeze.min(freeze_left(self.pause_max, self.spent.paused)?);
        // A probe may have to connect first.
        let probe = self.limits.probe + 3 * self.distance;
        Some(Limits { probe, freeze, freeze_scale: scale, ..self.limits })
    }

    /// Scales the limits for a partition whose writes take this long.
    pub fn scale_for(&mut self, write_latency: Duration) {
        self.limits.freeze_scale = freeze_scale(write_latency);
        self.limits.probe = self.limits.probe.max(write_latency * PROBE_WRITES);
    }

    pub fn freeze_scale(&self) -> u32 {
        self.limits.freeze_scale.max(evenkeel_cluster::distance_scale(self.distance))
    }

    /// Sets the pause budget of all attempts together.
    pub fn freeze_for(&mut self, freeze: Duration) {
        self.limits.freeze = freeze;
    }

    pub fn add(&mut self, spent: Spent) {
        self.spent += spent;
        // Rounded up, because the rest of the budget is multiplied again.
        let scale = self.freeze_scale();
        self.charged += (spent.paused + Duration::from_nanos(u64::from(scale - 1))) / scale;
    }

    /// What all attempts so far have cost.
    pub fn spent(&self) -> Spent {
        self.spent
    }
}

/// One attempt. The scripts in `testdata/transfer` show examples.
#[derive(Debug)]
pub struct Transfer {
    pub me: NodeId,
    pub target: NodeId,
    /// Term of the leadership that is transferred.
    pub term: u64,
    limits: Limits,
    phase: Phase,
    phase_since: Instant,
    deadline: Instant,
    /// The last entry that this round covers, and when the round began.
    round: Option<(u64, Instant)>,
    /// Rounds that took longer than writes may wait.
    long_rounds: u32,
    gate_is_closed: bool,
    /// When writes were paused. The budget counts from here.
    frozen_at: Option<Instant>,
    /// TimeoutNow was sent, so the leader scope is suspended.
    is_scope_suspended: bool,
    spent: Spent,
    outcome: Option<Outcome>,
}

impl Transfer {
    pub fn new(me: NodeId, target: NodeId, term: u64, limits: Limits, now: Instant) -> (Self, Vec<Effect>) {
        let transfer = Self {
            me,
            target,
            term,
            limits,
            phase: Phase::Probing,
            phase_since: now,
            deadline: now + limits.probe_with_backlog(),
            round: None,
            long_rounds: 0,
            frozen_at: None,
            is_scope_suspended: false,
            gate_is_closed: false,
            spent: Spent::default(),
            outcome: None,
        };
        (transfer, vec![Effect::Probe])
    }

    /// The latest time at which [`Transfer::on`] has to be called with [`Event::Observed`].
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    pub fn outcome(&self) -> Option<&Outcome> {
        self.outcome.as_ref()
    }

    /// The cost of the completed phases; the total once there is an outcome.
    pub fn spent(&self) -> Spent {
        self.spent
    }

    pub fn on(&mut self, event: Event, now: Instant) -> Vec<Effect> {
        match (self.phase, event) {
            (Phase::Done, _) => vec![],
            (_, Event::ReplicaStopped) => self.finish(Outcome::LeaderChanged(None), now),
            (Phase::Probing, Event::ProbeReady) if has_bug!(ClaimTransfer) => {
                self.enter(Phase::Electing, now + self.limits.freeze, now);
                vec![Effect::SendTimeoutNow]
            }
            (Phase::Electing, Event::TimeoutNowAccepted) if has_bug!(ClaimTransfer) => {
                self.finish(Outcome::Transferred, now)
            }
            (Phase::Probing, Event::ProbeReady) => {
                let began = now.min(self.phase_since + self.limits.probe);
                self.enter(Phase::CatchingUp, began + self.limits.catch_up, now);
                vec![]
            }
            (Phase::Probing, Event::ProbeFailed(reason)) => self.finish(Outcome::Unreachable(reason), now),
            (Phase::Probing | Phase::CatchingUp, Event::BrokerStopping) => {
                self.limits.catch_up = self.limits.catch_up.min(STOPPING_CATCH_UP);
                let probed_by = self.phase_since + self.limits.probe_with_backlog();
                let latest =
                    if self.phase == Phase::Probing { probed_by } else { now + self.limits.catch_up };
                self.deadline = self.deadline.min(latest);
                vec![]
            }
            (Phase::Freezing, Event::Frozen) => {
                self.enter(Phase::Draining, self.deadline, now);
                vec![]
            }
            (Phase::Electing, Event::TimeoutNowRejected(reason)) => {
                // It will not campaign, so there is nothing to wait for.
                self.finish(Outcome::TimeoutNowExhausted(reason), now)
            }
            (_, Event::Observed(view)) => self.observe(view, now),
            _ => vec![],
        }
    }

    fn observe(&mut self, view: View, now: Instant) -> Vec<Effect> {
        if let Some(effects) = self.leadership_over(view, now) {
            return effects;
        }
        let still_mine = view.term == self.term && view.leader == Some(self.me);
        let late = now >= self.deadline;
        match self.phase {
            // The probe may still be queued, so nothing says that the target is unreachable.
            Phase::Probing if late && self.limits.backlog > self.limits.catch_up => {
                self.finish(Outcome::ReplicationTimedOut, now)
            }
            Phase::Probing if late => {
                let ms = self.limits.probe_with_backlog().as_millis();
                self.finish(Outcome::Unreachable(format!("no response to the probe within {ms} ms")), now)
            }
            Phase::Probing => {
                // The first round runs beside the probe, if there is any lag to measure it by.
                if lag(view).is_some_and(|lag| lag > 0) {
                    self.round.get_or_insert((view.last_index, now));
                }
                vec![]
            }
            Phase::CatchingUp => self.catching_up(view, late, now),
            Phase::Freezing if late => self.finish(Outcome::PauseFailed, now),
            Phase::Draining if late => self.finish(Outcome::ReplicationTimedOut, now),
            Phase::Draining if still_mine && lag(view) == Some(0) => {
                let frozen_at = self.frozen_at.unwrap_or(now);
                self.enter(Phase::Electing, frozen_at + self.limits.freeze, now);
                self.is_scope_suspended = true;
                vec![Effect::SuspendScope, Effect::SendTimeoutNow]
            }
            Phase::Electing if late => {
                self.enter(Phase::Watching, now + CAMPAIGN_TIMEOUT.min(self.limits.leader_wait), now);
                let mut effects = vec![Effect::VoidLease];
                // Once this replica has voted for the target it no longer leads, and writes wait for the
                // winner.
                if view.term == self.term {
                    effects.extend(self.keep_leading(now));
                }
                effects
            }
            Phase::Watching if late => {
                let lead_by = self.phase_since + self.limits.leader_wait;
                if now < lead_by && !still_mine {
                    // The target is campaigning, and may take longer to win.
                    self.deadline = lead_by;
                    return vec![];
                }
                let ms = now.saturating_duration_since(self.phase_since).as_millis();
                let reason = format!("it did not lead within {ms} ms");
                self.finish(Outcome::TimeoutNowExhausted(reason), now)
            }
            _ => vec![],
        }
    }

    fn catching_up(&mut self, view: View, late: bool, now: Instant) -> Vec<Effect> {
        let Some(lag) = lag(view) else {
            return self.finish(Outcome::NotReplicating, now);
        };
        if judge_lag(Some(lag), view.lag_bytes, self.limits.lag_bytes_max) == LagVerdict::TooHigh {
            return self.finish(Outcome::LagTooHigh { entries: lag, bytes: view.lag_bytes }, now);
        }
        // The last entries take a round trip and a sync, and so does the election.
        let half = self.limits.freeze / 2;
        let (last_index, began) = *self.round.get_or_insert((view.last_index, now));
        let is_applied = view.applied >= last_index;
        let is_over = is_applied && view.target_matched >= Some(last_index);
        let is_idle = lag == 0 && view.applied == view.last_index;
        let took = now.saturating_duration_since(began);
        if is_idle || is_over && took <= half {
            // A transfer that is allowed to take longer gets twice what it needs, and no less than others.
            let needed = (took * 4).max(Duration::from_millis(FREEZE_MS_MAX) * self.limits.freeze_scale);
            self.limits.freeze = self.limits.freeze.min(needed);
            self.frozen_at = Some(now);
            self.gate_is_closed = true;
            self.enter(Phase::Freezing, now + self.limits.freeze / 2, now);
            return vec![Effect::CloseGate];
        }
        if is_over {
            self.round = Some((view.last_index, now));
            self.long_rounds += 1;
        }
        if late || self.long_rounds == LONG_ROUNDS_MAX {
            let waits_for_others = lag == 0 && !is_applied;
            let outcome = if waits_for_others { Outcome::PauseFailed } else { Outcome::ReplicationTimedOut };
            return self.finish(outcome, now);
        }
        vec![]
    }

    /// Ends the transfer once a newer epoch has a leader.
    fn leadership_over(&mut self, view: View, now: Instant) -> Option<Vec<Effect>> {
        if self.phase == Phase::Done || view.term <= self.term {
            return None;
        }
        let asked = matches!(self.phase, Phase::Electing | Phase::Watching);
        match view.leader {
            Some(leader) if leader == self.target && asked => Some(self.finish(Outcome::Transferred, now)),
            Some(leader) if leader == self.me && asked => {
                let reason = "it did not win, and the old leader was elected again".to_owned();
                Some(self.finish(Outcome::TimeoutNowExhausted(reason), now))
            }
            Some(leader) => Some(self.finish(Outcome::LeaderChanged(Some(leader)), now)),
            // An election is running. If this transfer started it, wait for its result. Writes wait at the
            // candidate, even if they had resumed before.
            None if asked => {
                self.frozen_at.get_or_insert(now);
                self.open_gate().map(|open| vec![open])
            }
            None => Some(self.finish(Outcome::LeaderChanged(None), now)),
        }
    }

    fn enter(&mut self, phase: Phase, deadline: Instant, now: Instant) {
        let phases = &mut self.spent.phases;
        let spent = match self.phase {
            Phase::Probing => Some(&mut phases.probe),
            Phase::CatchingUp => Some(&mut phases.catch_up),
            Phase::Freezing | Phase::Draining => Some(&mut phases.freeze),
            Phase::Electing | Phase::Watching => Some(&mut phases.election),
            Phase::Done => None,
        };
        if let Some(spent) = spent {
            *spent += now.saturating_duration_since(self.phase_since);
        }
        self.phase = phase;
        self.phase_since = now;
        self.deadline = deadline;
    }

    fn finish(&mut self, outcome: Outcome, now: Instant) -> Vec<Effect> {
        self.enter(Phase::Done, self.deadline, now);
        self.outcome = Some(outcome);
        self.keep_leading(now)
    }

    fn open_gate(&mut self) -> Option<Effect> {
        std::mem::take(&mut self.gate_is_closed).then_some(Effect::OpenGate)
    }

    /// Opens the gate, and resumes the leader scope if it was suspended and this replica still leads.
    fn keep_leading(&mut self, now: Instant) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(closed_at) = self.frozen_at.take() {
            self.spent.paused += now.saturating_duration_since(closed_at);
            effects.extend(self.open_gate());
        }
        let over = matches!(self.outcome, Some(Outcome::Transferred | Outcome::LeaderChanged(_)));
        if std::mem::take(&mut self.is_scope_suspended) && !over {
            effects.push(Effect::ResumeScope);
        }
        effects
    }
}

/// The target's lag in entries; `None` if it has not responded to this leader.
fn lag(view: View) -> Option<u64> {
    Some(view.last_index.saturating_sub(view.target_matched?))
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
