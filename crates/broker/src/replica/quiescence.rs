//! When an idle leader stops sending heartbeats, as in CockroachDB's quiescence and TiKV's hibernating
//! regions. Pure.
//!
//! ```text
//!          idle for quiesce_after, settled                every follower agreed
//! Active ─────────────────────────────────► Requesting ────────────────────────► Quiesced
//!   ▲                                           │                                   │
//!   └───────────────────────────────────────────┴───────────────────────────────────┘
//!       used, a new entry, another epoch, a broken connection, an unreachable follower
//! ```
//!
//! An active leader sends a heartbeat each tick, unless it has sent new entries since the last one. A
//! quiesced leader sends nothing and has no timer. Its followers trust it as long as its broker's node
//! heartbeats arrive ([`crate::election::schedule`]), and it stays quiesced as long as their brokers respond.
//! *Settled* means that every follower has all entries and knows that they are committed, so any of them can
//! win if the leader's broker dies. A quiesced leader's lease has expired, so a linearizable read first asks
//! a majority, which unquiesces the partition.
//!
//! A partition that is quiesced, or led elsewhere, costs one read of a dirty flag per tick. Anything that
//! could unquiesce it sets that flag. When a peer connects, disconnects or stops responding, all partitions
//! are ticked ([`crate::election::ticker`]).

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
    /// Every follower has acknowledged the entries up to this index; zero if one of them is unreachable.
    pub replicated: u64,
    /// Every follower is reachable, has all entries and knows that they are committed. No request is in
    /// flight, so no earlier message can arrive after the request to quiesce.
    pub settled: bool,
}

impl Facts {
    /// Whether nothing but acknowledgements has happened since `seen`.
    fn continues(&self, seen: &Self) -> bool {
        self.last_log_index == seen.last_log_index && self.same_followers(seen)
    }

    /// Whether all followers were sent new entries since `seen`, on connections on which they acknowledged
    /// the earlier ones. Those entries replace a heartbeat, acknowledged or not.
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
    /// Send a heartbeat.
    Heartbeat,
    /// Instead of a heartbeat, send the request to quiesce with this sequence number.
    RequestQuiesce(u64),
    None,
}

#[derive(Debug)]
enum Phase {
    /// Idle since this time.
    Active(Instant),
    /// The followers that have agreed to the latest request.
    Requesting(Vec<NodeId>),
    Quiesced,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    seen: Option<Facts>,
    /// When the partition was last unquiesced.
    active_since: Instant,
    /// The number of requests so far.
    requests: u64,
}

/// Whether one replica is quiesced. Only leaders quiesce.
#[derive(Debug)]
pub struct Quiescence {
    /// Whether something may have changed.
    dirty: AtomicBool,
    /// Whether anything has used the leader since the last tick.
    used: AtomicBool,
    /// Writes that may be about to add entries.
    writes: AtomicUsize,
    state: Mutex<State>,
}

/// Marks a write as in flight until it is dropped.
#[derive(Debug)]
pub struct WriteGuard<'a>(&'a Quiescence);

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        // Its entries were added before this, so the next tick sees them.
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
        // Stored even if already set: a concurrent tick either sees the earlier change or leaves the flag
        // set.
        self.dirty.store(true, Ordering::Release);
    }

    /// Entries may be added until this is dropped.
    pub fn begin_write(&self) -> WriteGuard<'_> {
        self.writes.fetch_add(1, Ordering::AcqRel);
        self.mark_dirty();
        WriteGuard(self)
    }

    /// Whether something may have changed since the last call. Call this before collecting the facts for a
    /// [`tick`](Self::tick), so that the next tick sees any concurrent change.
    pub fn take_dirty(&self) -> bool {
        self.dirty.load(Ordering::Acquire) && self.dirty.swap(false, Ordering::AcqRel)
    }

    /// Followers are about to get a message other than new entries, after which they expect heartbeats. Cheap
    /// enough for the read path.
    pub fn unquiesce(&self) {
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Release);
        }
        self.mark_dirty();
    }

    pub fn is_quiesced(&self) -> bool {
        matches!(self.state.lock().phase, Phase::Quiesced)
    }

    /// Since when followers have been sent heartbeats; `None` while quiesced.
    pub fn active_since(&self) -> Option<Instant> {
        let state = self.state.lock();
        (!matches!(state.phase, Phase::Quiesced)).then_some(state.active_since)
    }

    /// Records that a follower agreed to a request.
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

    /// Called each heartbeat interval while dirty. `facts` is `None` for a replica that does not lead. A
    /// `quiesce_after` of zero disables quiescence.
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
            // A new leader has always written: once it is settled, its followers have acknowledged its first
            // entry.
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
        /// A leader after its first tick.
        fn new() -> Self {
            let now = Instant::now();
            let mut leader = Self { quiescence: Quiescence::new(now), now };
            assert_eq!(leader.tick(FACTS), Action::None, "its first entry was acknowledged");
            leader
        }

        /// Ticks one heartbeat interval later.
        fn tick(&mut self, facts: Facts) -> Action {
            self.now += Duration::from_millis(100);
            self.quiescence.tick(Some(facts), &FOLLOWERS, AFTER, self.now)
        }

        /// Ticks until the leader requests to quiesce. Returns the heartbeats sent before, and the request.
        fn until_it_requests(&mut self) -> (u32, u64) {
            for beats in 0..1_000 {
                match self.tick(FACTS) {
                    Action::Heartbeat => {}
                    Action::RequestQuiesce(request) => return (beats, request),
                    Action::None => panic!("neither a heartbeat nor a request"),
                }
            }
            panic!("it never requests to quiesce")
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
    fn an_idle_leader_quiesces_once_all_followers_agree() {
        let mut leader = Leader::new();
        assert_eq!(leader.until_it_requests(), (19, 1));
        leader.quiescence.agreed(NodeId(1), 1);
        leader.quiescence.agreed(NodeId(2), 1);
        assert_eq!([leader.tick(FACTS), leader.tick(FACTS)], [Action::None; 2]);
        assert_eq!(leader.quiescence.active_since(), None);
    }

    #[test]
    fn a_missing_agreement_repeats_the_request_later() {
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
    fn any_change_unquiesces() {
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
    fn a_change_during_the_request_cancels_it() {
        let mut leader = Leader::new();
        let (_, request) = leader.until_it_requests();
        FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, request));
        leader.quiescence.unquiesce();
        assert_eq!(leader.tick(FACTS), Action::Heartbeat);
        assert!(!leader.quiescence.is_quiesced());
    }

    #[test]
    fn new_entries_replace_heartbeats_while_followers_keep_up() {
        let mut leader = Leader::new();
        assert_eq!(leader.tick(Facts { settled: false, ..FACTS }), Action::Heartbeat);
        let wrote = |last_log_index| Facts { last_log_index, replicated: last_log_index, ..FACTS };
        assert_eq!([leader.tick(wrote(8)), leader.tick(wrote(9))], [Action::None; 2]);
        assert_eq!(leader.tick(wrote(9)), Action::Heartbeat, "nothing since the last tick");
        leader.quiescence.unquiesce();
        assert_eq!(leader.tick(wrote(10)), Action::None, "read, and written");
        let in_flight =
            |last_log_index, replicated| Facts { last_log_index, replicated, settled: false, ..FACTS };
        assert_eq!(leader.tick(in_flight(15, 10)), Action::None, "sent lately");
        assert_eq!(leader.tick(in_flight(20, 14)), Action::Heartbeat, "one has not responded since");
        assert_eq!(
            leader.tick(Facts { connections: 4, ..wrote(25) }),
            Action::Heartbeat,
            "sent on another connection"
        );
    }

    #[test]
    fn a_single_write_needs_no_heartbeat_before_quiescing() {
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
    fn a_follower_never_quiesces() {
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
    fn a_quiesced_partition_is_ticked_only_when_dirty() {
        let mut leader = Leader::new();
        leader.until_it_requests();
        assert!(leader.quiescence.take_dirty(), "it is active");
        let leader = Leader::quiesced();
        assert!(!leader.quiescence.take_dirty() && !leader.quiescence.take_dirty());
        leader.quiescence.unquiesce();
        assert!(leader.quiescence.take_dirty());
        leader.quiescence.mark_dirty();
        assert!(leader.quiescence.take_dirty() && !leader.quiescence.take_dirty());
    }

    #[test]
    fn a_write_in_flight_keeps_the_partition_dirty() {
        let leader = Leader::quiesced();
        let begin_write = leader.quiescence.begin_write();
        assert!(leader.quiescence.take_dirty());
        // The entry is not there yet.
        assert_eq!(leader.quiescence.tick(Some(FACTS), &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(leader.quiescence.take_dirty(), "it may come at any time");
        drop(begin_write);
        assert!(leader.quiescence.take_dirty(), "and may have come since the last tick");
        assert_eq!(leader.quiescence.tick(Some(FACTS), &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(!leader.quiescence.take_dirty());
    }

    #[test]
    fn quiescence_can_be_disabled() {
        let mut leader = Leader::new();
        for _ in 0..100 {
            leader.now += Duration::from_secs(1);
            let next = leader.quiescence.tick(Some(FACTS), &FOLLOWERS, Duration::ZERO, leader.now);
            assert_eq!(next, Action::Heartbeat);
        }
    }
}
