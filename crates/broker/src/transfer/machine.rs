//! Handing one partition's leadership to one chosen replica: the decisions, without I/O.
//!
//! ```text
//! Probing ─► CatchingUp ─► Freezing ─► Draining ─► Electing ─► Watching ─► done
//!  still serving writes    └──── writes wait, at most FREEZE_MS_MAX ───┘   serving again
//! ```
//!
//! Writes wait at the gate until this replica has voted for the target, which ends its leadership whether or
//! not the target wins. Then they go on to the target and wait there, so that it can take them as soon as it
//! has won. They count as held back until somebody has.
//!
//! openraft has a transfer of its own, but it stops the leader's writes and heartbeats for good: if the
//! target does not win, the partition has no leader until the lease runs out (0.7–1.7 s in our measurements).
//! Here the leader closes its own gate, waits until the target has every entry, and then asks the target to
//! stand. If the target does not lead in time, the gate opens and the old leader goes on. The target's
//! election is openraft's: votes of a leadership transfer set the lease aside.
//!
//! A target that is slow to win may be too late: what is written once the gate is open again makes its log
//! too old to get the others' votes, but its term has ended the old leadership all the same. Then the old
//! leader stands again ([`crate::election::deposed`]), so that nobody has to wait for its lease to run out.
//!
//! How long the gate will be closed is known beforehand: the target catches up in rounds, as new servers do
//! in Raft's thesis (4.2.1). A round is over when the target has everything that the log held when the round
//! began, and the writes in it are answered. After one short round the next will be short, too, and that one
//! takes place behind the closed gate. Counting entries or bytes would tell less: even a few small ones take
//! long on a slow disk.
//!
//! A step-down may try several targets. They share the time for which the gate may be closed ([`Attempts`]),
//! so bad targets cost a partition [`FREEZE_MS_MAX`] of writes, however many there are. If a leader has to go
//! and finds no target that keeps up, it holds writes back for longer rather than leave the partition without
//! a leader: [`STOPPING_FREEZE_MS`].

use std::ops::AddAssign;
use std::time::{Duration, Instant};

pub use evenkeel_cluster::FREEZE_MS_MAX;
use evenkeel_cluster::{LagVerdict, freeze_left, judge_lag};
use evenkeel_protocol::NodeId;

/// A target that was told to stand and has not done so by then never will: the request was lost, or came too
/// late.
pub const CAMPAIGN_MS_MAX: u64 = 1_000;
/// A target that has caught up this often, and too slowly each time, is no longer waited for: it keeps up,
/// and will get no faster.
pub const LONG_ROUNDS_MAX: u32 = 20;
/// How long a leader that has to go waits for one target to catch up: another one may be ready already, and
/// other partitions wait for their turn.
pub const STOPPING_CATCH_UP_MS: u64 = 1_000;
/// How long it may hold writes back for the last target that it can try. Whatever it still leads when it
/// stops has no leader for longer than that.
pub const STOPPING_FREEZE_MS: u64 = 500;

/// How long each part may take, and how far behind a target may be at the start.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub probe: Duration,
    pub catch_up: Duration,
    /// From the closing of the gate until it opens.
    pub freeze: Duration,
    pub leader_wait: Duration,
    pub lag_bytes_max: u64,
}

/// What the leader's broker knows at a given moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct View {
    /// Newest term seen.
    pub term: u64,
    /// Who leads in it, as far as known.
    pub leader: Option<NodeId>,
    pub last_index: u64,
    /// Writes up to here are answered.
    pub applied: u64,
    /// Last entry known to be on the target's disk.
    pub target_matched: Option<u64>,
    /// What it lacks; `None` if the log no longer holds all of it.
    pub lag_bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Something about the partition changed, or time passed.
    Observed(View),
    ProbeReady,
    ProbeFailed(String),
    /// The gate is closed and everything proposed is answered.
    Frozen,
    /// The target agreed to stand, or refused.
    TimeoutNowAccepted,
    TimeoutNowRejected(String),
    /// This broker is about to stop.
    BrokerStopping,
    /// This broker's replica no longer takes part.
    ReplicaStopped,
}

/// What the driver has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Probe,
    CloseGate,
    /// End what this broker does only as leader: the target is about to begin it.
    SuspendScope,
    SendTimeoutNow,
    OpenGate,
    /// The target may still win: answer no more reads from the lease.
    VoidLease,
    /// Go on leading, with everything that belongs to it.
    ResumeScope,
}

/// How a transfer ended. Names follow Zeebe 8.10's results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Transferred,
    /// The target has never answered this leader.
    NotReplicating,
    LagTooHigh {
        entries: u64,
        bytes: Option<u64>,
    },
    Unreachable(String),
    /// Writes that had been proposed before were not answered in time.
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
    /// Until the target answered, or was given up.
    pub probe: Duration,
    /// Until the target was close enough; writes were served.
    pub catch_up: Duration,
    /// Closing the gate and draining: until the target had every entry.
    pub freeze: Duration,
    /// From the request to stand until somebody led, or was no longer waited for.
    pub election: Duration,
}

/// What a transfer cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spent {
    pub phases: Phases,
    /// How long writes were held back, here and then at the candidate.
    pub held_back: Duration,
}

impl AddAssign for Spent {
    fn add_assign(&mut self, other: Self) {
        self.phases.probe += other.phases.probe;
        self.phases.catch_up += other.phases.catch_up;
        self.phases.freeze += other.phases.freeze;
        self.phases.election += other.phases.election;
        self.held_back += other.held_back;
    }
}

/// The attempts of one step-down, and what they may still cost.
#[derive(Debug)]
pub struct Attempts {
    limits: Limits,
    spent: Spent,
}

impl Attempts {
    pub fn new(limits: Limits) -> Self {
        Self { limits, spent: Spent::default() }
    }

    /// The limits of the next attempt; `None` if writes have been held back for too long to try another
    /// target.
    pub fn next_limits(&self) -> Option<Limits> {
        let freeze = freeze_left(self.limits.freeze, self.spent.held_back)?;
        Some(Limits { freeze, ..self.limits })
    }

    /// From now on, all attempts together may hold writes back for this long.
    pub fn freeze_for(&mut self, freeze: Duration) {
        self.limits.freeze = freeze;
    }

    pub fn add(&mut self, spent: Spent) {
        self.spent += spent;
    }

    /// What all attempts so far have cost.
    pub fn spent(&self) -> Spent {
        self.spent
    }
}

/// One attempt. The scripts in `testdata/transfer` show how it goes.
#[derive(Debug)]
pub struct Transfer {
    pub me: NodeId,
    pub target: NodeId,
    /// Term of the leadership that is handed over.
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
    /// Since when nobody has served writes; the budget counts from here.
    frozen_at: Option<Instant>,
    /// The target was asked to stand, so leader-side services have ended here.
    unloaded: bool,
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
            deadline: now + limits.probe,
            round: None,
            long_rounds: 0,
            frozen_at: None,
            unloaded: false,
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

    /// What the phases that are over have cost; everything once there is an outcome.
    pub fn spent(&self) -> Spent {
        self.spent
    }

    pub fn on(&mut self, event: Event, now: Instant) -> Vec<Effect> {
        match (self.phase, event) {
            (Phase::Done, _) => vec![],
            (_, Event::ReplicaStopped) => self.finish(Outcome::LeaderChanged(None), now),
            #[cfg(feature = "known-bugs")]
            (Phase::Probing, Event::ProbeReady)
                if evenkeel_raft_storage::known_bugs::KnownBug::ClaimTransfer.is_awake() =>
            {
                self.enter(Phase::Electing, now + self.limits.freeze, now);
                vec![Effect::SendTimeoutNow]
            }
            #[cfg(feature = "known-bugs")]
            (Phase::Electing, Event::TimeoutNowAccepted)
                if evenkeel_raft_storage::known_bugs::KnownBug::ClaimTransfer.is_awake() =>
            {
                self.finish(Outcome::Transferred, now)
            }
            (Phase::Probing, Event::ProbeReady) => {
                self.enter(Phase::CatchingUp, now + self.limits.catch_up, now);
                vec![]
            }
            (Phase::Probing, Event::ProbeFailed(reason)) => self.finish(Outcome::Unreachable(reason), now),
            (Phase::Probing | Phase::CatchingUp, Event::BrokerStopping) => {
                self.limits.catch_up = self.limits.catch_up.min(Duration::from_millis(STOPPING_CATCH_UP_MS));
                if self.phase == Phase::CatchingUp {
                    self.deadline = self.deadline.min(now + self.limits.catch_up);
                }
                vec![]
            }
            (Phase::Freezing, Event::Frozen) => {
                self.enter(Phase::Draining, self.deadline, now);
                vec![]
            }
            (Phase::Electing, Event::TimeoutNowRejected(reason)) => {
                // It will not stand, so there is nothing to wait for.
                self.finish(Outcome::TimeoutNowExhausted(reason), now)
            }
            (_, Event::Observed(view)) => self.seen(view, now),
            _ => vec![],
        }
    }

    fn seen(&mut self, view: View, now: Instant) -> Vec<Effect> {
        if let Some(effects) = self.leadership_over(view, now) {
            return effects;
        }
        let still_mine = view.term == self.term && view.leader == Some(self.me);
        let late = now >= self.deadline;
        match self.phase {
            Phase::Probing if late => {
                let ms = self.limits.probe.as_millis();
                self.finish(Outcome::Unreachable(format!("no answer to the probe within {ms} ms")), now)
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
                self.unloaded = true;
                vec![Effect::SuspendScope, Effect::SendTimeoutNow]
            }
            Phase::Electing if late => {
                let stands = Duration::from_millis(CAMPAIGN_MS_MAX);
                self.enter(Phase::Watching, now + stands.min(self.limits.leader_wait), now);
                let mut effects = vec![Effect::VoidLease];
                // Once this replica has voted for the target it no longer leads, and writes wait for whoever
                // wins.
                if view.term == self.term {
                    effects.extend(self.lead_on(now));
                }
                effects
            }
            Phase::Watching if late => {
                let lead_by = self.phase_since + self.limits.leader_wait;
                if now < lead_by && !still_mine {
                    // The target does stand, and may take longer to win.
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
        let is_answered = view.applied >= last_index;
        let is_over = is_answered && view.target_matched >= Some(last_index);
        let is_idle = lag == 0 && view.applied == view.last_index;
        let took = now.saturating_duration_since(began);
        if is_idle || is_over && took <= half {
            // A transfer that is allowed to take longer gets twice what it needs, and no less than others.
            let needed = (took * 4).max(Duration::from_millis(FREEZE_MS_MAX));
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
            let waits_for_others = lag == 0 && !is_answered;
            let outcome = if waits_for_others { Outcome::PauseFailed } else { Outcome::ReplicationTimedOut };
            return self.finish(outcome, now);
        }
        vec![]
    }

    /// The end that matters: somebody leads in a newer epoch.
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
            // An election is under way; if we asked for it, wait for its result. Writes do so at the
            // candidate, even if they were served again before.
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
        self.lead_on(now)
    }

    fn open_gate(&mut self) -> Option<Effect> {
        std::mem::take(&mut self.gate_is_closed).then_some(Effect::OpenGate)
    }

    /// Opens the gate and resumes what was ended, if it was. A replica that no longer leads has nothing to
    /// resume.
    fn lead_on(&mut self, now: Instant) -> Vec<Effect> {
        let mut effects = Vec::new();
        if let Some(closed_at) = self.frozen_at.take() {
            self.spent.held_back += now.saturating_duration_since(closed_at);
            effects.extend(self.open_gate());
        }
        let over = matches!(self.outcome, Some(Outcome::Transferred | Outcome::LeaderChanged(_)));
        if std::mem::take(&mut self.unloaded) && !over {
            effects.push(Effect::ResumeScope);
        }
        effects
    }
}

/// Entries that the target lacks; `None` if it has not answered this leader.
fn lag(view: View) -> Option<u64> {
    Some(view.last_index.saturating_sub(view.target_matched?))
}

#[cfg(test)]
#[path = "machine_tests.rs"]
mod tests;
