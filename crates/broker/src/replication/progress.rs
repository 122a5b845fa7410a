//! Flow control for one replication stream: one partition, one follower. A pure state machine, driven by
//! `network/pipeline.rs`; the scripts in `testdata/progress` show it at work.
//!
//! openraft builds a request when it is polled for one, from whatever is new: entries, or only a higher
//! commit index. [`Progress`] decides when to poll, when to send, and which responses openraft gets.
//!
//! *Commit index.* An empty request costs both brokers about as much as an entry, and nobody waits for it. So
//! while a response is due, openraft is polled only if the log has new entries. Otherwise an empty request is
//! deferred until entries carry its commit index, or until the next [`COMMIT_FLUSH_INTERVAL`]. Its response tells
//! openraft nothing, and is withheld.
//!
//! *Log size.* openraft purges nothing that a responsive follower still needs, so a slow follower would make
//! the log grow without bound. One that blocks a purge for [`PURGE_BLOCKED_TIMEOUT`] has its stream failed.
//! openraft then purges, and sends it a snapshot.
//!
//! *Follower memory.* A restarted broker lags in every partition, and buffers what it receives until it is on
//! disk. Above [`PEER_IN_FLIGHT_BYTES_MAX`], each partition has one request in flight. No partition ever
//! waits for another's responses.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use evenkeel_raft_storage::type_config::raft::LogId;

/// Requests in flight on one stream.
pub const IN_FLIGHT_REQUESTS_MAX: usize = 64;
/// Bytes in flight on one stream, so that one lagging partition does not delay the others.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// Bytes in flight to one broker, over all partitions: 20,000 writes of 1 KiB a second, for 1.5 s.
pub const PEER_IN_FLIGHT_BYTES_MAX: usize = 32 << 20;

/// How long a response may take after the previous one. Without it, one lost response would stall the stream.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The slowest link or disk that is supported. A response may take longer by the time that the peer's bytes
/// in flight need at this rate, up to [`PURGE_BLOCKED_TIMEOUT`] in all. That is harmless: responses are lost
/// only with the connection, which is detected separately.
pub const SLOWEST_BYTES_PER_S: usize = 1 << 20;
/// How long a follower may block a purge. One that merely stalls recovers in this time without a snapshot.
pub const PURGE_BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// How often deferred commit indexes are sent. For this long a follower may not know that an entry is
/// committed.
pub const COMMIT_FLUSH_INTERVAL: Duration = Duration::from_millis(20);
/// Each reported response wakes openraft's core. For this long after one, responses are withheld if the entry
/// is already committed.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// A follower that lags by more entries than this is catching up, and subject to the rate limit.
pub const CATCH_UP_LAG_ENTRIES: u64 = 1_024;

/// Bounds of the [`Backoff`]. A follower that has disk space again should not wait long, but each attempt
/// reads and sends entries, or scans the whole partition, in vain.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The phase of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The follower recently refused entries. openraft is not polled, so it reads none.
    Backoff { until: Instant },
    /// Before the first request, which may be part of openraft's search for the follower's last matching
    /// entry.
    Probe,
    /// Requests are pipelined.
    Replicate,
    /// Nothing is in flight, and a commit index waits for entries to carry it.
    CommitDeferred { until: Instant },
    /// The catch-up rate limit holds back the next request.
    Throttled { until: Instant },
    /// openraft has no more requests; responses are still due.
    Draining,
    /// The stream has ended.
    Closed,
}

/// What happened to a stream.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// openraft built a request. `last` is its last entry, or the entry before it if it is empty.
    Request { last: Option<LogId>, entries: usize, bytes: usize },
    /// openraft has no more requests.
    RequestsEnded,
    /// The request just sent waits for space in the connection's queue.
    Blocked,
    /// The blocked request is queued.
    Unblocked,
    /// The rate limiter's decision: when to ask it again, or `None` to continue.
    Throttle(Option<Instant>),
    /// The follower's log matches up to `matched`. `next_matches`: another such response has already arrived.
    Matched { matched: Option<LogId>, next_matches: bool },
    /// The follower responded with a conflict or a higher vote.
    Rejected,
    /// The follower takes no part at present, for example because its disk is full.
    Refused,
    /// The connection broke.
    Disconnected,
    /// [`Progress::deadline`] may have passed.
    Timer,
}

/// What the driver has to do after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the request, and drop any deferred one. With `catch_up`, charge it to the rate limiter.
    Send { catch_up: bool },
    /// Keep the request in place of any deferred one.
    Defer,
    /// Send the deferred request.
    SendDeferred,
    /// Ask the rate limiter again.
    PollThrottle,
    /// Pass the response to openraft.
    Report,
    /// End the stream with an error.
    Fail(Failure),
}

/// Why a stream fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    Disconnected,
    Refused,
    TimedOut,
    /// The follower has blocked a purge for too long.
    BlocksPurge,
}

/// Whether to poll openraft for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intake {
    Open,
    /// Only once the log has a new entry.
    AfterAppend,
    Paused,
}

/// What a stream knows of its leader.
pub struct View<'a> {
    /// Index of the last entry in the leader's log.
    pub last_index: u64,
    /// The leader needs to purge its log up to this index.
    pub purge_index: u64,
    /// Bytes in flight to the follower's broker, over all partitions.
    pub peer_in_flight_bytes: usize,
    /// The last committed entry. Lazy, because reading it takes a lock and few decisions need it.
    pub committed: &'a dyn Fn() -> Option<LogId>,
}

/// The pause for a follower that refuses entries or snapshots. It outlives streams.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    since: Instant,
    /// The follower is sent nothing before this.
    pub until: Instant,
}

impl Backoff {
    /// The pause after a refusal: as long as the follower has been refusing, within bounds.
    pub fn after_refusal(previous: Option<Self>, now: Instant) -> Self {
        let since = previous.map_or(now, |previous| previous.since);
        Self { since, until: now + (now - since).clamp(BACKOFF_MIN, BACKOFF_MAX) }
    }
}

/// A request without a response.
#[derive(Clone, Copy, Debug)]
pub struct InFlight {
    pub sent_at: Instant,
    pub entries: usize,
    pub bytes: usize,
    timeout: Duration,
    /// Whether it is a commit index that was deferred.
    was_deferred: bool,
}

/// The leader's side of one replication stream.
pub struct Progress {
    state: State,
    /// Oldest first; the follower responds in order.
    in_flight: VecDeque<InFlight>,
    /// The newest request, while it waits for the connection. Responses to earlier ones are still reported: a
    /// commit may need them.
    blocked: Option<InFlight>,
    /// Of `in_flight` and `blocked`.
    bytes: usize,
    /// Index of the last entry that openraft has put in a request.
    requested_index: u64,
    responded_at: Instant,
    reported_at: Instant,
    blocks_purge_since: Option<Instant>,
    backoff: Option<Backoff>,
    flush_epoch: Instant,
}

impl Progress {
    /// A new stream. Commit flushes are counted from `flush_epoch`, which all streams to one broker share, so
    /// that their commit indexes share frames and wake that broker once.
    pub fn new(backoff: Option<Backoff>, flush_epoch: Instant, now: Instant) -> Self {
        let until = backoff.map(|backoff| backoff.until).filter(|until| *until > now);
        Self {
            state: until.map_or(State::Probe, |until| State::Backoff { until }),
            in_flight: VecDeque::new(),
            blocked: None,
            bytes: 0,
            requested_index: 0,
            responded_at: now,
            reported_at: now,
            blocks_purge_since: None,
            backoff,
            flush_epoch,
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// The back-off for the next stream to this follower.
    pub fn backoff(&self) -> Option<Backoff> {
        self.backoff
    }

    /// The request that the next response is for.
    pub fn oldest(&self) -> Option<InFlight> {
        self.in_flight.front().copied()
    }

    /// Requests without a response, including a blocked or deferred one.
    pub fn pending_requests(&self) -> usize {
        let is_deferred = matches!(self.state, State::CommitDeferred { .. });
        self.in_flight.len() + usize::from(self.blocked.is_some()) + usize::from(is_deferred)
    }

    /// Bytes of the entries in pending requests.
    pub fn pending_bytes(&self) -> usize {
        self.bytes
    }

    /// Whether openraft may be polled for a request.
    pub fn intake(&self, view: &View<'_>) -> Intake {
        let is_full = self.blocked.is_some()
            || self.in_flight.len() >= IN_FLIGHT_REQUESTS_MAX
            || self.bytes >= IN_FLIGHT_BYTES_MAX
            || (!self.in_flight.is_empty() && view.peer_in_flight_bytes >= PEER_IN_FLIGHT_BYTES_MAX);
        if is_full || !self.takes_requests() {
            Intake::Paused
        } else if self.pending_requests() == 0 || view.last_index > self.requested_index {
            Intake::Open
        } else {
            Intake::AfterAppend
        }
    }

    /// When [`Event::Timer`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        let until = match self.state {
            State::Backoff { until } | State::CommitDeferred { until } | State::Throttled { until } => {
                Some(until)
            }
            State::Probe | State::Replicate | State::Draining => None,
            State::Closed => return None,
        };
        self.response_deadline().into_iter().chain(until).min()
    }

    /// Advances the stream. A closed stream ignores all events.
    pub fn on(&mut self, event: Event, view: &View<'_>, now: Instant) -> Option<Effect> {
        if self.state == State::Closed {
            return None;
        }
        let effect = match event {
            Event::Request { last, entries, bytes } => Some(self.on_request(last, entries, bytes, view, now)),
            Event::RequestsEnded => {
                let is_deferred = matches!(self.state, State::CommitDeferred { .. });
                self.state = State::Draining;
                is_deferred.then(|| self.send_deferred(view, now))
            }
            Event::Blocked => {
                debug_assert!(self.blocked.is_none(), "a request was sent past a blocked one");
                self.blocked = self.in_flight.pop_back();
                None
            }
            Event::Unblocked => {
                self.in_flight
                    .extend(self.blocked.take().map(|request| InFlight { sent_at: now, ..request }));
                None
            }
            Event::Throttle(until) => {
                debug_assert!(matches!(self.state, State::Replicate | State::Throttled { .. }));
                self.state = until.map_or(State::Replicate, |until| State::Throttled { until });
                None
            }
            Event::Matched { matched, next_matches } => self.on_matched(matched, next_matches, view, now),
            Event::Rejected => {
                self.state = State::Closed;
                Some(Effect::Report)
            }
            Event::Refused => {
                if self.in_flight.iter().any(|request| request.entries > 0) {
                    self.backoff = Some(Backoff::after_refusal(self.backoff, now));
                }
                Some(Effect::Fail(Failure::Refused))
            }
            Event::Disconnected => {
                // A follower that reconnects may have disk space again.
                if matches!(self.state, State::Backoff { .. }) {
                    self.backoff = None;
                }
                Some(Effect::Fail(Failure::Disconnected))
            }
            Event::Timer => self.on_timer(view, now),
        };
        let is_drained = self.state == State::Draining && self.pending_requests() == 0;
        if is_drained || matches!(effect, Some(Effect::Fail(_))) {
            self.state = State::Closed;
        }
        self.check_invariants();
        effect
    }

    fn on_request(
        &mut self,
        last: Option<LogId>,
        entries: usize,
        bytes: usize,
        view: &View<'_>,
        now: Instant,
    ) -> Effect {
        debug_assert!(self.takes_requests() && self.blocked.is_none(), "polled in {:?}", self.state);
        self.requested_index = last.map_or(0, |last| last.index);
        // A probe is never deferred or throttled: openraft's search waits for its response.
        let is_probe = self.state == State::Probe;
        if entries == 0 && !is_probe && self.in_flight.is_empty() {
            if self.state == State::Replicate {
                self.state = State::CommitDeferred { until: self.next_flush(now) };
            }
            return Effect::Defer;
        }
        self.state = State::Replicate;
        self.push(entries, bytes, false, view, now);
        let is_far_behind = view.last_index.saturating_sub(self.requested_index) > CATCH_UP_LAG_ENTRIES;
        Effect::Send { catch_up: !is_probe && is_far_behind && last <= (view.committed)() }
    }

    fn on_matched(
        &mut self,
        matched: Option<LogId>,
        next_matches: bool,
        view: &View<'_>,
        now: Instant,
    ) -> Option<Effect> {
        self.responded_at = now;
        let request = self.in_flight.pop_front();
        if let Some(request) = request.filter(|request| request.entries > 0) {
            self.bytes -= request.bytes;
            self.backoff = None;
        }
        if matched.map_or(0, |matched| matched.index) >= view.purge_index {
            self.blocks_purge_since = None;
        } else if now - *self.blocks_purge_since.get_or_insert(now) >= PURGE_BLOCKED_TIMEOUT {
            return Some(Effect::Fail(Failure::BlocksPurge));
        }
        let withhold = matched.is_some() && self.is_redundant(matched, next_matches, view, now);
        if withhold || request.is_some_and(|request| request.was_deferred) {
            return None;
        }
        self.reported_at = now;
        Some(Effect::Report)
    }

    fn on_timer(&mut self, view: &View<'_>, now: Instant) -> Option<Effect> {
        if self.response_deadline().is_some_and(|deadline| deadline <= now) {
            return Some(Effect::Fail(Failure::TimedOut));
        }
        match self.state {
            State::Backoff { until } if until <= now => {
                self.state = State::Probe;
                None
            }
            State::CommitDeferred { until } if until <= now => {
                self.state = State::Replicate;
                Some(self.send_deferred(view, now))
            }
            State::Throttled { until } if until <= now => Some(Effect::PollThrottle),
            _ => None,
        }
    }

    fn send_deferred(&mut self, view: &View<'_>, now: Instant) -> Effect {
        self.push(0, 0, true, view, now);
        Effect::SendDeferred
    }

    fn push(&mut self, entries: usize, bytes: usize, was_deferred: bool, view: &View<'_>, now: Instant) {
        let backlog = Duration::from_secs(((view.peer_in_flight_bytes + bytes) / SLOWEST_BYTES_PER_S) as u64);
        let timeout = (RESPONSE_TIMEOUT + backlog).min(PURGE_BLOCKED_TIMEOUT);
        self.bytes += bytes;
        self.in_flight.push_back(InFlight { sent_at: now, entries, bytes, timeout, was_deferred });
    }

    /// Whether a later response will tell openraft the same in time. The last response for entries never is.
    fn is_redundant(
        &self,
        matched: Option<LogId>,
        next_matches: bool,
        view: &View<'_>,
        now: Instant,
    ) -> bool {
        let is_superseded = next_matches && self.in_flight.front().is_some_and(|next| !next.was_deferred);
        is_superseded
            || (self.in_flight.iter().any(|request| !request.was_deferred)
                && self.reported_recently(now)
                && (view.committed)() >= matched)
    }

    fn reported_recently(&self, now: Instant) -> bool {
        now < self.reported_at + REPORT_INTERVAL
    }

    fn takes_requests(&self) -> bool {
        matches!(self.state, State::Probe | State::Replicate | State::CommitDeferred { .. })
    }

    /// Counted from the previous response, because a lagging follower works through its requests one by one.
    fn response_deadline(&self) -> Option<Instant> {
        self.in_flight.front().map(|oldest| oldest.sent_at.max(self.responded_at) + oldest.timeout)
    }

    fn next_flush(&self, now: Instant) -> Instant {
        let into_interval = (now - self.flush_epoch).as_nanos() % COMMIT_FLUSH_INTERVAL.as_nanos();
        now + (COMMIT_FLUSH_INTERVAL - Duration::from_nanos(into_interval as u64))
    }

    fn check_invariants(&self) {
        debug_assert!(self.in_flight.len() <= IN_FLIGHT_REQUESTS_MAX);
        debug_assert_eq!(
            self.bytes,
            self.in_flight.iter().chain(&self.blocked).map(|r| r.bytes).sum::<usize>()
        );
        if matches!(self.state, State::Backoff { .. } | State::Probe | State::CommitDeferred { .. }) {
            debug_assert!(
                self.in_flight.is_empty() && self.blocked.is_none(),
                "in flight in {:?}",
                self.state
            );
        }
    }
}

#[cfg(test)]
mod tests;
