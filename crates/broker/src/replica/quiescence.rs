//! When an idle leader stops sending heartbeats, as in CockroachDB's quiescence and TiKV's hibernating
//! regions. Pure.
//!
//! ```text
//!               idle and settled                  all reachable followers agreed
//! Active ─────────────────────────► Requesting ─────────────────────────────────► Quiesced
//!   ▲                                  │   ▲         a tick, or a lone read         │  │
//!   │                                  │   └────────────────────────────────────────┘  │
//!   └──────────────────────────────────┴───────────────────────────────────────────────┘
//!              in use, another epoch, a follower that returns, no majority
//! ```
//!
//! An active leader sends a heartbeat each tick, unless it has sent new entries since the last one. A
//! quiesced leader sends nothing and has no timer. Its followers trust it as long as its broker's node
//! heartbeats arrive ([`crate::election::schedule`]), and it stays quiesced as long as the brokers of a majority
//! respond. Its lease expires, so a write or a lease read first asks a majority.
//!
//! Heartbeats save that round trip, and are worth their cost only if more requests are likely. So a partition is
//! *in use* for a while after a client's write or repeated lease reads, but not after an election, a tick or a lone read.
//!
//! A partition that is quiesced, or led elsewhere, is ticked only when it is dirty, has sent a message, or a peer has
//! returned or stopped responding ([`crate::election::ticker`]).

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use evenkeel_protocol::{Epoch, NodeId};
use parking_lot::Mutex;

/// The state of a leader's partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    pub epoch: Epoch,
    pub last_log_index: u64,
    /// How many writes of clients have arrived.
    pub writes: u64,
    /// Changes whenever a follower's broker responds again, or on a new connection.
    pub reconnects: u64,
    /// Every reachable follower has acknowledged the entries up to this index; zero without a majority.
    pub replicated: u64,
    /// A majority is reachable. All reachable followers have all entries, and those are committed.
    pub settled: bool,
    /// A follower was sent a message since the last tick, after which it expects heartbeats.
    pub has_sent: bool,
    /// A message is in flight, and may arrive after a request to quiesce.
    pub in_flight: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How long a partition stays in use. Zero disables quiescence.
    pub idle: Duration,
    /// How long a leader repeats its request to quiesce.
    pub request: Duration,
}

impl Facts {
    /// Whether nothing but acknowledgements has happened since `seen`.
    fn continues(&self, seen: &Self) -> bool {
        self.last_log_index == seen.last_log_index && self.same_followers(seen)
    }

    /// Whether reachable followers were sent new entries since `seen`, on connections on which they acknowledged
    /// the earlier ones. Those entries replace a heartbeat, acknowledged or not.
    fn wrote_since(&self, seen: &Self) -> bool {
        self.last_log_index > seen.last_log_index
            && self.replicated >= seen.last_log_index
            && self.same_followers(seen)
    }

    fn same_followers(&self, seen: &Self) -> bool {
        (self.epoch, self.reconnects) == (seen.epoch, seen.reconnects)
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

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Active,
    /// With the followers that have agreed to the latest request.
    Requesting {
        since: Instant,
        agreed: Vec<NodeId>,
    },
    Quiesced,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    seen: Option<Facts>,
    /// When the partition was last unquiesced.
    active_since: Instant,
    /// When heartbeats last resumed after a request to quiesce.
    resumed_at: Option<Instant>,
    used_at: Option<Instant>,
    read_at: Option<Instant>,
    /// The number of requests so far.
    requests: u64,
}

impl State {
    fn new(requests: u64, now: Instant) -> Self {
        Self {
            phase: Default::default(),
            seen: Default::default(),
            active_since: now,
            resumed_at: Default::default(),
            used_at: Default::default(),
            read_at: Default::default(),
            requests,
        }
    }

    fn enter(&mut self, phase: Phase, now: Instant) {
        let before = std::mem::replace(&mut self.phase, phase);
        if matches!(before, Phase::Quiesced) {
            self.active_since = now;
        }
        if !matches!(before, Phase::Active) {
            self.resumed_at = Some(now);
        }
    }

    /// Voids all earlier agreements.
    fn request(&mut self, since: Instant, now: Instant) -> Action {
        self.enter(Phase::Requesting { since, agreed: Vec::new() }, now);
        self.requests += 1;
        Action::RequestQuiesce(self.requests)
    }
}

fn is_within(at: Option<Instant>, period: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now - at < period)
}

/// Whether one replica is quiesced. Only leaders quiesce.
#[derive(Debug)]
pub struct Quiescence {
    /// Whether something may have changed.
    dirty: AtomicBool,
    // What has happened since the last tick.
    heartbeat_wanted: AtomicBool,
    used: AtomicBool,
    read: AtomicBool,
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
        let state = Mutex::new(State::new(0, now));
        Self {
            dirty: AtomicBool::new(true),
            heartbeat_wanted: Default::default(),
            used: Default::default(),
            read: Default::default(),
            writes: Default::default(),
            state,
        }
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

    /// Makes followers hear from this leader at the next tick.
    pub fn unquiesce(&self) {
        self.raise(&self.heartbeat_wanted);
    }

    /// Marks the partition as in use.
    pub fn keep_active(&self) {
        self.raise(&self.used);
    }

    pub fn note_read(&self) {
        self.raise(&self.read);
    }

    /// Cheap enough for the read path.
    fn raise(&self, flag: &AtomicBool) {
        if !flag.load(Ordering::Relaxed) {
            flag.store(true, Ordering::Release);
        }
        self.mark_dirty();
    }

    /// Whether an expired lease says nothing against this leader: it sends no heartbeats, or has only just resumed them.
    pub fn excuses_lease(&self, lease: Duration, now: Instant) -> bool {
        let state = self.state.lock();
        !matches!(state.phase, Phase::Active) || is_within(state.resumed_at, lease, now)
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
        if let Phase::Requesting { agreed, .. } = &mut state.phase
            && newest
            && !agreed.contains(&follower)
        {
            agreed.push(follower);
        }
    }

    /// Called each heartbeat interval while dirty. `facts` is `None` for a replica that does not lead. `followers`
    /// are the reachable ones.
    pub fn tick(
        &self,
        facts: Option<Facts>,
        followers: &[NodeId],
        timeouts: Timeouts,
        now: Instant,
    ) -> Action {
        let next = self.decide(facts, followers, timeouts, now);
        if self.writes.load(Ordering::Acquire) > 0 || (facts.is_some() && !self.is_quiesced()) {
            self.mark_dirty();
        }
        next
    }

    fn decide(&self, facts: Option<Facts>, followers: &[NodeId], timeouts: Timeouts, now: Instant) -> Action {
        let [heartbeat_wanted, used, read] =
            [&self.heartbeat_wanted, &self.used, &self.read].map(|flag| flag.swap(false, Ordering::AcqRel));
        let state = &mut *self.state.lock();
        if facts.is_none() || state.seen.is_none() {
            *state = State::new(state.requests, now);
        }
        let Some(facts) = facts else { return Action::None };
        let before = state.seen.replace(facts);
        let is_read_again = read && is_within(state.read_at.replace(now), timeouts.idle / 2, now);
        if used || is_read_again || before.is_some_and(|seen| seen.writes != facts.writes) {
            state.used_at = Some(now);
        }
        let is_idle = !timeouts.idle.is_zero() && !is_within(state.used_at, timeouts.idle, now);
        // A new leader has always written: once it is settled, its followers have acknowledged its first entry.
        let wrote = before.map_or(facts.settled, |seen| facts.wrote_since(&seen));
        let continues = !heartbeat_wanted && before.is_some_and(|seen| facts.continues(&seen));
        if !(is_idle && facts.settled && (wrote || continues)) {
            state.enter(Phase::Active, now);
            return if wrote { Action::None } else { Action::Heartbeat };
        }
        // Any other message may have reached a follower after it agreed.
        let is_silent = !(facts.has_sent || facts.in_flight || before.is_some_and(|seen| seen.in_flight));
        match state.phase {
            _ if wrote => state.request(now, now),
            Phase::Quiesced if is_silent => Action::None,
            Phase::Active | Phase::Quiesced => state.request(now, now),
            Phase::Requesting { ref agreed, .. }
                if is_silent && followers.iter().all(|node| agreed.contains(node)) =>
            {
                state.phase = Phase::Quiesced;
                Action::None
            }
            Phase::Requesting { since, .. } if now - since >= timeouts.request => {
                state.enter(Phase::Active, now);
                state.used_at = Some(now);
                Action::Heartbeat
            }
            // A busy broker responds late, and heartbeats would keep it busy.
            Phase::Requesting { .. } if is_silent => Action::RequestQuiesce(state.requests),
            Phase::Requesting { since, .. } => state.request(since, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Timeouts = Timeouts { idle: Duration::from_secs(2), request: Duration::from_millis(500) };
    const FOLLOWERS: [NodeId; 2] = [NodeId(1), NodeId(2)];
    const EPOCH: Epoch = Epoch { term: 3, node: NodeId(0) };
    const FACTS: Facts = Facts {
        epoch: EPOCH,
        last_log_index: 7,
        writes: 0,
        reconnects: 2,
        replicated: 7,
        settled: true,
        has_sent: false,
        in_flight: false,
    };

    struct Leader {
        quiescence: Quiescence,
        now: Instant,
    }

    impl Leader {
        /// A leader in use, after its first tick.
        fn new() -> Self {
            let now = Instant::now();
            let mut leader = Self { quiescence: Quiescence::new(now), now };
            leader.quiescence.keep_active();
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
        assert_eq!([(); 4].map(|()| leader.tick(FACTS)), [Action::RequestQuiesce(1); 4]);
        assert_eq!(leader.tick(FACTS), Action::Heartbeat);
        assert_eq!(leader.until_it_requests(), (19, 2));
        // Too late: it has been sent a heartbeat since, and expects more of them.
        leader.quiescence.agreed(NodeId(2), 1);
        leader.quiescence.agreed(NodeId(1), 2);
        assert_eq!(leader.tick(FACTS), Action::RequestQuiesce(2));
        leader.quiescence.agreed(NodeId(2), 2);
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
            (Facts { reconnects: 3, ..FACTS }, Action::Heartbeat),
            (Facts { writes: 1, ..FACTS }, Action::Heartbeat),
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
        assert_eq!([leader.tick(FACTS), leader.tick(FACTS)], [Action::Heartbeat, Action::RequestQuiesce(2)]);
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
            leader.tick(Facts { reconnects: 4, ..wrote(25) }),
            Action::Heartbeat,
            "sent on another connection"
        );
    }

    #[test]
    fn a_tick_needs_no_heartbeat_and_other_messages_void_agreements() {
        let mut leader = Leader::quiesced();
        let ticked = Facts { last_log_index: 8, replicated: 8, ..FACTS };
        let steps = [Facts { in_flight: true, ..ticked }, ticked, Facts { has_sent: true, ..ticked }];
        for (facts, request) in steps.into_iter().zip(2..) {
            assert_eq!(leader.tick(facts), Action::RequestQuiesce(request));
            FOLLOWERS.iter().for_each(|follower| leader.quiescence.agreed(*follower, request));
        }
        assert_eq!(leader.tick(ticked), Action::None);
        assert!(leader.quiescence.is_quiesced());
    }

    #[test]
    fn only_repeated_reads_resume_heartbeats() {
        let mut leader = Leader::quiesced();
        for next in [Action::RequestQuiesce(2), Action::Heartbeat] {
            leader.quiescence.note_read();
            assert_eq!(leader.tick(Facts { has_sent: true, ..FACTS }), next);
            assert!(leader.quiescence.excuses_lease(AFTER.request, leader.now));
        }
        assert!(!leader.quiescence.excuses_lease(AFTER.request, leader.now + AFTER.request));
        assert_eq!(leader.until_it_requests(), (19, 3));
    }

    #[test]
    fn a_follower_never_quiesces() {
        let mut leader = Leader::quiesced();
        assert_eq!(leader.quiescence.tick(None, &FOLLOWERS, AFTER, leader.now), Action::None);
        assert!(!leader.quiescence.is_quiesced());
        assert_eq!(leader.tick(FACTS), Action::RequestQuiesce(2), "elected again, and idle");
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
            let next = leader.quiescence.tick(
                Some(FACTS),
                &FOLLOWERS,
                Timeouts { idle: Duration::ZERO, ..AFTER },
                leader.now,
            );
            assert_eq!(next, Action::Heartbeat);
        }
    }
}
