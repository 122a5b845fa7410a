//! When a leader with nothing to say falls silent, after CockroachDB's quiescence and TiKV's hibernating
//! regions. Pure.
//!
//! ```text
//!           quiet for quiesce_after, settled             every follower agreed
//! Awake ───────────────────────────────────► Asking ────────────────────────► Resting
//!   ▲                                          │                                 │
//!   └──────────────────────────────────────────┴─────────────────────────────────┘
//!       used, a new entry, another epoch, a broken connection, a follower's broker that does not answer
//! ```
//!
//! An awake leader sends a heartbeat each heartbeat interval, unless it has sent its followers new entries
//! within it. A resting one sends nothing and has no timer: its followers trust it for as long as they hear
//! its broker ([`crate::election::schedule`]), and it rests for as long as their brokers answer. *Settled*
//! means that every follower has all entries and knows that they are committed, so a follower that stands
//! after the leader's broker has died lacks nothing. A resting leader's lease has run out, so a linearizable
//! read asks a majority first, which wakes the partition.
//!
//! A partition that rests, or that another broker leads, costs one read of a flag each interval. Whatever
//! could end a rest raises that flag, and when a peer comes, goes or stops answering, all partitions are
//! looked at ([`crate::election::ticker`]).

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use evenkeel_protocol::{Epoch, NodeId};
use parking_lot::Mutex;

/// The state of a leader's partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    pub epoch: Epoch,
    pub last_log_index: u64,
    /// Changes whenever a connection to a follower's broker has been lost and made again.
    pub connections: u64,
    /// Every follower has answered to the entries up to this one; zero if the broker of one does not answer.
    pub replicated: u64,
    /// Every follower's broker answers, and every follower has all entries and knows that they are committed.
    /// Each has also answered everything, so that nothing that the leader said before can reach it after the
    /// question whether it can do without heartbeats.
    pub settled: bool,
}

impl Facts {
    /// Nothing has happened since, except that followers have answered.
    fn continues(&self, seen: &Self) -> bool {
        self.last_log_index == seen.last_log_index && self.same_followers(seen)
    }

    /// Since then all followers have been sent new entries, on connections on which they had answered the
    /// earlier ones: so they hear from the leader, whether they have answered yet or not.
    fn wrote_since(&self, seen: &Self) -> bool {
        self.last_log_index > seen.last_log_index
            && self.replicated >= seen.last_log_index
            && self.same_followers(seen)
    }

    fn same_followers(&self, seen: &Self) -> bool {
        (self.epoch, self.connections) == (seen.epoch, seen.connections)
    }
}

/// What the leader should do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Show that it still leads.
    Heartbeat,
    /// Instead of a heartbeat, ask its followers to let it fall silent: the leader's nth question.
    RequestQuiesce(u64),
    None,
}

#[derive(Debug)]
enum Phase {
    /// Since when nothing has happened.
    Active(Instant),
    /// Who has agreed to the latest question.
    Requesting(Vec<NodeId>),
    Quiesced,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    seen: Option<Facts>,
    /// When the partition was last woken.
    active_since: Instant,
    /// How many have been asked so far.
    requests: u64,
}

/// Whether one replica rests, which only leaders do.
#[derive(Debug)]
pub struct Quiescence {
    /// Whether something may have changed.
    dirty: AtomicBool,
    /// Whether something has needed the leader since the last look.
    used: AtomicBool,
    /// Writes that may be about to add entries.
    writes: AtomicUsize,
    state: Mutex<State>,
}

/// A write under way, until it is dropped.
#[derive(Debug)]
pub struct WriteGuard<'a>(&'a Quiescence);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        // Its entries were added before this, so the next look sees them.
        self.0.writes.fetch_sub(1, Ordering::AcqRel);
        self.0.mark_dirty();
    }
}

impl Quiescence {
    pub fn new(now: Instant) -> Self {
        let state = State { phase: Phase::Active(now), seen: None, active_since: now, requests: 0 };
        let (dirty, used, writes) = (AtomicBool::new(true), AtomicBool::new(false), AtomicUsize::new(0));
        Self { dirty, used, writes, state: Mutex::new(state) }
    }

    /// The replica began or ceased to lead, or may have.
    pub fn mark_dirty(&self) {
        // Stored even if it is already raised: a look that is just taking it down either sees what was done
        // before, or leaves it up.
        self.dirty.store(true, Ordering::Release);
    }

    /// Entries may be added until this is dropped.
    pub fn begin_write(&self) -> WriteGuard<'_> {
        self.writes.fetch_add(1, Ordering::AcqRel);
        self.mark_dirty();
        WriteGuard(self)
    }

    /// Whether something may have changed since the last call. Call this before gathering the facts for a
    /// [`tick`](Self::look): what changes meanwhile is then seen the next time.
    pub fn take_dirty(&self) -> bool {
        self.dirty.load(Ordering::Acquire) && self.dirty.swap(false, Ordering::AcqRel)
    }

    /// Followers are about to hear of this partition by something other than new entries, so they will expect
    /// to keep hearing of it. Costs nothing on the path of a read.
    pub fn unquiesce(&self) {
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Release);
        }
        self.mark_dirty();
    }

    pub fn is_quiesced(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Quiesced)
    }

    /// Since when followers have been asked for signs of life; `None` while it rests.
    pub fn active_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (!matches!(state.phase, Phase::Quiesced)).then_some(state.active_since)
    }

    /// A follower has agreed to a question.
    pub fn agreed(&self, follower: NodeId, request: u64) {
        let mut state = self.state.lock();
        let newest = state.requests == request;
        if let Phase::Requesting(agreed) = &mut state.phase
            && newest
            && !agreed.contains(&follower)
        {
            agreed.push(follower);
        }
    }

    /// Called once each heartbeat interval if something has stirred; returns what to do now. `facts` is
    /// `None` for a replica that does not lead. A `quiesce_after` of zero keeps the partition awake for good.
    pub fn tick(
        &self,
        facts: Option<Facts>,
        followers: &[NodeId],
        quiesce_after: Duration,
        now: Instant,
    ) -> Action {
        let next = self.decide(facts, followers, quiesce_after, now);
        if self.writes.load(Ordering::Acquire) > 0 || (facts.is_some() && !self.is_quiesced()) {
            self.mark_dirty();
        }
        next
    }

    fn decide(
        &self,
        facts: Option<Facts>,
        followers: &[NodeId],
        quiesce_after: Duration,
        now: Instant,
    ) -> Action {
        let used = self.used.swap(false, Ordering::AcqRel);
        let mut state = self.state.lock();
        let Some(facts) = facts else {
            state.phase = Phase::Active(now);
            state.active_since = now;
            state.seen = None;
            return Action::None;
        };
        let before = state.seen.replace(facts);
        let undisturbed = !used && facts.settled && before.is_some_and(|seen| facts.continues(&seen));
        let wrote = match &before {
            Some(seen) => facts.wrote_since(seen),
            // A new leader has always written: once settled, its followers have answered the entry that it
            // began with.
            None => facts.settled,
        };
        let (phase, next) = match &state.phase {
            _ if wrote => (Phase::Active(now), Action::None),
            _ if !undisturbed => (Phase::Active(now), Action::Heartbeat),
            Phase::Active(since) if quiesce_after.is_zero() || now - *since < quiesce_after => {
                return Action::Heartbeat;
            }
            Phase::Active(_) => {
                state.requests += 1;
                (Phase::Requesting(Vec::new()), Action::RequestQuiesce(state.requests))
            }
            Phase::Requesting(agreed) if followers.iter().all(|follower| agreed.contains(follower)) => {
                (Phase::Quiesced, Action::None)
            }
            Phase::Requesting(_) => (Phase::Active(now), Action::Heartbeat),
            Phase::Quiesced => return Action::None,
        };
        if before.is_none() || matches!((&state.phase, &phase), (Phase::Quiesced, Phase::Active(_))) {
            state.active_since = now;
        }
        state.phase = phase;
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(2);
    const FOLLOWERS: [NodeId; 2] = [NodeId(1), NodeId(2)];
    const EPOCH: Epoch = Epoch { term: 3, node: NodeId(0) };
    const FACTS: Facts =
        Facts { epoch: EPOCH, last_log_index: 7, connections: 2, replicated: 7, settled: true };

    struct Leader {
        quiescence: Quiescence,
        now: Instant,
    }

    impl Leader {
        /// One that has been seen to lead.
        fn new() -> Self {
            let now = Instant::now();
            let mut leader = Self { quiescence: Quiescence::new(now), now };
            assert_eq!(leader.tick(FACTS), Action::None, "its first entry has been answered");
            leader
        }

        /// Looks a heartbeat later.
        fn tick(&mut self, facts: Facts) -> Action {
            self.now += Duration::from_millis(100);
            self.quiescence.tick(Some(facts), &FOLLOWERS, AFTER, self.now)
        }

        /// Looks until the leader asks. Returns how many heartbeats it sent before, and the question.
        fn until_it_requests(&mut self) -> (u32, u64) {
            for beats in 0..1_000 {
                match self.tick(FACTS) {
                    Action::Heartbeat => {}
                    Action::RequestQuiesce(request) => return (beats, request),
                    Action::None => panic!("it neither beats nor asks"),
                }
            }
            panic!("it never asks")
        }

        fn quiesced() -> Self {
            let mut leader = Self::new();
            let (_, request) = leader.until_it_requests();
            FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, request));
            assert!(leader.quiescence.take_dirty());
            assert_eq!(leader.tick(FACTS), Action::None);
            assert!(leader.quiescence.is_quiesced());
            leader
        }
    }

    #[test]
    fn a_quiet_leader_rests_once_all_followers_agreed() {
        let mut leader = Leader::new();
        assert_eq!(leader.until_it_requests(), (19, 1));
        leader.quiescence.agreed(NodeId(1), 1);
        leader.quiescence.agreed(NodeId(2), 1);
        assert_eq!([leader.tick(FACTS), leader.tick(FACTS)], [Action::None; 2]);
        assert_eq!(leader.quiescence.active_since(), None);
    }

    #[test]
    fn a_missing_agreement_keeps_it_awake_and_it_asks_again_later() {
        let mut leader = Leader::new();
        leader.until_it_requests();
        leader.quiescence.agreed(NodeId(1), 1);
        leader.quiescence.agreed(NodeId(1), 1);
        assert_eq!(leader.tick(FACTS), Action::Heartbeat);
        assert_eq!(leader.until_it_requests(), (19, 2));
        // Too late: it has been sent a heartbeat since, and expects more of them.
        leader.quiescence.agreed(NodeId(2), 1);
        leader.quiescence.agreed(NodeId(1), 2);
        assert_eq!(leader.tick(FACTS), Action::Heartbeat);
        assert_eq!(leader.until_it_requests(), (19, 3));
        FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, 3));
        assert_eq!(leader.tick(FACTS), Action::None);
        assert!(leader.quiescence.is_quiesced());
    }

    #[test]
    fn whatever_happens_wakes_it() {
        let elsewhere = Epoch { term: 4, ..FACTS.epoch };
        let changes = [
            (Facts { last_log_index: 8, settled: false, ..FACTS }, Action::None),
            (Facts { last_log_index: 8, replicated: 6, settled: false, ..FACTS }, Action::Heartbeat),
            (Facts { settled: false, ..FACTS }, Action::Heartbeat),
            (Facts { connections: 3, ..FACTS }, Action::Heartbeat),
            (Facts { epoch: elsewhere, ..FACTS }, Action::Heartbeat),
            (Facts { epoch: elsewhere, last_log_index: 8, ..FACTS }, Action::Heartbeat),
        ];
        for (change, next) in changes {
            let mut leader = Leader::quiesced();
            assert_eq!(leader.tick(change), next, "{change:?}");
            assert_eq!(leader.quiescence.active_since(), Some(leader.now));
        }
        let mut leader = Leader::quiesced();
        leader.quiescence.unquiesce();
        assert_eq!([leader.tick(FACTS), leader.tick(FACTS)], [Action::Heartbeat; 2]);
    }

    #[test]
    fn what_happens_while_it_asks_wakes_it() {
        let mut leader = Leader::new();
        let (_, request) = leader.until_it_requests();
        FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, request));
        leader.quiescence.unquiesce();
        assert_eq!(leader.tick(FACTS), Action::Heartbeat);
        assert!(!leader.quiescence.is_quiesced());
    }

    #[test]
    fn new_entries_stand_for_a_beat_while_followers_keep_up() {
        let mut leader = Leader::new();
        assert_eq!(leader.tick(Facts { settled: false, ..FACTS }), Action::Heartbeat);
        let wrote = |last_log_index| Facts { last_log_index, replicated: last_log_index, ..FACTS };
        assert_eq!([leader.tick(wrote(8)), leader.tick(wrote(9))], [Action::None; 2]);
        assert_eq!(leader.tick(wrote(9)), Action::Heartbeat, "nothing since the last look");
        leader.quiescence.unquiesce();
        assert_eq!(leader.tick(wrote(10)), Action::None, "read, and written");
        let in_flight =
            |last_log_index, replicated| Facts { last_log_index, replicated, settled: false, ..FACTS };
        assert_eq!(leader.tick(in_flight(15, 10)), Action::None, "sent lately");
        assert_eq!(leader.tick(in_flight(20, 14)), Action::Heartbeat, "one has not answered since");
        assert_eq!(
            leader.tick(Facts { connections: 4, ..wrote(25) }),
            Action::Heartbeat,
            "sent on another connection"
        );
    }

    #[test]
    fn a_leader_that_wrote_once_rests_without_a_beat() {
        let mut leader = Leader::quiesced();
        let quiesce_after = Duration::from_millis(50);
        let mut tick = |settled| {
            leader.now += Duration::from_millis(100);
            let facts =
                Facts { last_log_index: 8, replicated: if settled { 8 } else { 7 }, settled, ..FACTS };
            leader.quiescence.tick(Some(facts), &FOLLOWERS, quiesce_after, leader.now)
        };
        assert_eq!([tick(false), tick(true)], [Action::None, Action::RequestQuiesce(2)]);
        FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, 2));
        assert_eq!(tick(true), Action::None);
        assert!(leader.quiescence.is_quiesced());
    }

    #[test]
    fn a_follower_has_no_rest_of_its_own() {
        let mut leader = Leader::quiesced();
        assert_eq!(leader.quiescence.tick(None, &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(!leader.quiescence.is_quiesced());
        assert_eq!(
            [leader.tick(FACTS), leader.tick(FACTS)],
            [Action::None, Action::Heartbeat],
            "it begins anew"
        );
    }

    #[test]
    fn a_resting_partition_is_looked_at_only_when_something_stirs_it() {
        let mut leader = Leader::new();
        leader.until_it_requests();
        assert!(leader.quiescence.take_dirty(), "it is awake");
        let leader = Leader::quiesced();
        assert!(!leader.quiescence.take_dirty() && !leader.quiescence.take_dirty());
        leader.quiescence.unquiesce();
        assert!(leader.quiescence.take_dirty());
        leader.quiescence.mark_dirty();
        assert!(leader.quiescence.take_dirty() && !leader.quiescence.take_dirty());
    }

    #[test]
    fn entries_are_seen_whenever_they_come_during_a_write() {
        let leader = Leader::quiesced();
        let begin_write = leader.quiescence.begin_write();
        assert!(leader.quiescence.take_dirty());
        // The entry is not there yet.
        assert_eq!(leader.quiescence.tick(Some(FACTS), &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(leader.quiescence.take_dirty(), "it may come at any time");
        drop(begin_write);
        assert!(leader.quiescence.take_dirty(), "and may have come since the last look");
        assert_eq!(leader.quiescence.tick(Some(FACTS), &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(!leader.quiescence.take_dirty());
    }

    #[test]
    fn resting_can_be_switched_off() {
        let mut leader = Leader::new();
        for _ in 0..100 {
            leader.now += Duration::from_secs(1);
            let next = leader.quiescence.tick(Some(FACTS), &FOLLOWERS, Duration::ZERO, leader.now);
            assert_eq!(next, Action::Heartbeat);
        }
    }
}
