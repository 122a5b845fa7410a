//! A queue of requests, and which stream takes them. Pure, apart from its random numbers.
//!
//! A request is sent again only if its stream has ended, or is silent while another one has messages.
//! `tests/conformance/rules.md` has the rules, which all clients share.

use std::time::Duration;

use evenkeel_protocol::backoff::{Backoff, RETRY_DELAY_MAX};
use evenkeel_protocol::v3::{StreamedRequest, StreamedResponses};
use tokio::time::Instant;

use crate::choice::review_interval;
use crate::credentials::Identity;
use crate::error::{Retry, has_answered_all, is_from_gateway, is_isolation, retry_advice};
use crate::request_stream::{CHECK_TAG, Exit, Queue, Request, RequestStream, StreamFailure, StreamId};

pub(crate) const TICK: Duration = Duration::from_millis(50);
/// A stream is silent once it has owed a message for this long, plus two round trips. A gateway sends one every 100 ms.
const SILENCE_MIN: Duration = Duration::from_millis(300);
const SILENCE_DOUBLINGS_MAX: u32 = 4;
/// A silent stream is given up this long after another has had a message. After a stall, both have one at about the
/// same time.
const OVERTAKEN_MAX: Duration = Duration::from_millis(200);
/// Once single calls have had no response for this long, plus a round trip, the stream checks the gateway for them.
const CHECK_AFTER: Duration = Duration::from_millis(100);
/// A stream without requests is closed once it has been silent for this long.
const USELESS_SILENCE_MAX: Duration = Duration::from_secs(5);
/// While streams do not open, the time between two of them doubles up to this.
const OPENING_INTERVAL_MAX: Duration = Duration::from_secs(4);
/// Once streams have failed at all gateways, the pause between two doubles from the first to the second.
const FAILURE_PAUSE_MIN: Duration = Duration::from_millis(20);
const FAILURE_PAUSE_MAX: Duration = Duration::from_millis(320);

/// What a lane asks of the client. It is called while the lane is locked, and must not block.
pub(crate) trait Effects {
    fn gateways_count(&self) -> usize;
    /// The gateway at which the lane belongs now.
    fn home(&self) -> usize;
    /// The next gateway in the client's order.
    fn after(&self, gateway: usize) -> usize;
    /// What a stream that began now would present.
    fn identity(&self) -> Identity;
    /// Begins a stream, which reports to [`Lane::received`] and [`Lane::ended`].
    fn open(&mut self, stream: &RequestStream, needs_new_connection: bool);
    /// Has a stream call [`Lane::take`].
    fn wake(&self, stream: StreamId);
    /// Gives later calls the gateway and the connection of a stream that has opened.
    fn adopt(&mut self, stream: &RequestStream);
    /// Ends the single calls that wait for the gateway of a stream that is given up.
    fn declare_silent(&mut self, stream: &RequestStream);
    fn close(&mut self, stream: StreamId);
}

pub(crate) struct Lane<E> {
    effects: E,
    /// The client's attempt timeout.
    silence_max: Duration,
    queue: Queue,
    last_tag: u64,
    /// All that have not ended, oldest first.
    streams: Vec<RequestStream>,
    last_stream: StreamId,
    /// Only this one takes new requests.
    current: Option<StreamId>,
    round_trip: Duration,
    /// The streams in a row that were given up with requests. Each doubles the bound on silence, so that a wrong verdict
    /// cannot repeat for ever.
    losses: u32,
    /// The gateway after which the next stream goes. Without one, it goes to the lane's home.
    passed: Option<usize>,
    /// The time until another stream may begin. It shrinks by ticks.
    pause: Duration,
    /// The streams that have failed since one has lasted.
    failures: usize,
    /// Why a stream did not open, unless one has opened since.
    last_failure: Option<StreamFailure>,
    /// Whether an isolated gateway has refused a stream since the last one began.
    has_met_isolation: bool,
    /// The single calls that wait.
    singles: usize,
    /// For how long neither they nor a stream have had a response.
    unheard: Duration,
}

impl<E: Effects> Lane<E> {
    pub(crate) fn new(effects: E, silence_max: Duration) -> Self {
        Self {
            effects,
            silence_max,
            queue: Queue::default(),
            last_tag: CHECK_TAG,
            streams: Vec::new(),
            last_stream: 0,
            current: None,
            round_trip: Duration::ZERO,
            losses: 0,
            passed: None,
            pause: Duration::ZERO,
            failures: 0,
            last_failure: None,
            has_met_isolation: false,
            singles: 0,
            unheard: Duration::ZERO,
        }
    }

    fn index_of(&self, id: StreamId) -> Option<usize> {
        self.streams.iter().position(|stream| stream.id == id)
    }

    fn current(&self) -> Option<&RequestStream> {
        Some(&self.streams[self.index_of(self.current?)?])
    }

    /// The current stream, unless it is silent.
    fn serving(&self) -> Option<&RequestStream> {
        self.current().filter(|stream| !self.is_silent(stream))
    }

    fn silence_bound(&self) -> Duration {
        let doublings = self.losses.min(SILENCE_DOUBLINGS_MAX);
        ((SILENCE_MIN + 2 * self.round_trip) * (1 << doublings)).min(self.silence_max)
    }

    fn is_silent(&self, stream: &RequestStream) -> bool {
        stream.silence >= self.silence_bound()
    }

    /// Whether the last stream was refused by a gateway that serves only stale reads, as single calls.
    fn is_isolated(&self) -> bool {
        self.current.is_none() && self.last_failure.as_ref().is_some_and(|last| is_isolation(&last.status))
    }

    fn wake_for_queue(&self) {
        if let Some(current) = self.current.filter(|_| !self.queue.is_empty()) {
            self.effects.wake(current);
        }
    }

    /// Returns the request's tag.
    pub(crate) fn enqueue(&mut self, request: Request, now: Instant) -> u64 {
        self.last_tag += 1;
        let (tag, is_stale_get) = (self.last_tag, request.is_stale_get());
        self.queue.insert(tag, request);
        if self.current().is_some_and(|current| current.identity != self.effects.identity()) {
            self.current = None;
        }
        self.wake_for_queue();
        // Also for a stale get, since only a stream can show that the isolation is over.
        self.open_if_due(now);
        if is_stale_get
            && self.is_isolated()
            && let Some(request) = self.queue.remove(tag)
        {
            request.end(Exit::NeedsCall);
        }
        tag
    }

    /// Ends a request unless it has ended, and withdraws it if a gateway has it.
    pub(crate) fn abandon(&mut self, tag: u64, now: Instant) {
        if let Some(request) = self.queue.remove(tag) {
            return request.end(self.why_unsent());
        }
        for stream in &mut self.streams {
            if let Some(request) = stream.withdraw(tag, now) {
                self.effects.wake(stream.id);
                return request.end(Exit::Unanswered);
            }
        }
    }

    fn why_unsent(&self) -> Exit {
        match &self.last_failure {
            Some(last) if self.current.is_none() => Exit::NoStream(last.clone()),
            _ if self.serving().is_none() => Exit::Silence,
            _ => Exit::Backlog,
        }
    }

    /// The requests of a stream's next message, which may be none. `None` if the stream has ended.
    pub(crate) fn take(&mut self, id: StreamId, now: Instant) -> Option<Vec<StreamedRequest>> {
        let index = self.index_of(id)?;
        let takes_new = self.serving().is_some_and(|stream| stream.id == id);
        let stream = &mut self.streams[index];
        let mut requests = stream.take(takes_new.then_some(&mut self.queue), now);
        if self.current.is_none() && index == 0 && stream.identity == self.effects.identity() {
            requests.extend(stream.take_early_gets(&self.queue, now));
        }
        Some(requests)
    }

    /// Opens the successor of a stream at once. Behind a proxy, that may lead to another gateway.
    pub(crate) fn replace(&mut self, id: StreamId, now: Instant) {
        if let Some(index) = self.index_of(id) {
            self.streams[index].replace_at = now;
            self.open_if_due(now);
        }
    }

    /// Watches for silence on behalf of a single call, until [`Self::end_single`].
    pub(crate) fn begin_single(&mut self) {
        self.singles += 1;
    }

    /// `succeeded_after` is how long the call took, if it has succeeded.
    pub(crate) fn end_single(&mut self, succeeded_after: Option<Duration>) {
        self.singles -= 1;
        if let Some(took) = succeeded_after {
            self.unheard = Duration::ZERO;
            // On a slow link, the gateway's messages wait behind the next page for about as long.
            self.round_trip = took;
        }
    }

    fn needs_check(&self) -> bool {
        self.singles > 0 && self.unheard >= CHECK_AFTER + self.round_trip
    }

    fn is_outdated(&self, stream: &RequestStream, now: Instant) -> bool {
        now >= stream.replace_at || stream.home != self.effects.home()
    }

    /// Whether the current stream is outdated, or there is work that it cannot do.
    fn needs_stream(&self, now: Instant) -> bool {
        if let Some(stream) = self.serving() {
            return self.is_outdated(stream, now);
        }
        let is_stuck = |stream: &RequestStream| stream.in_flight() > 0 && self.is_silent(stream);
        !self.queue.is_empty() || self.needs_check() || self.streams.iter().any(is_stuck)
    }

    /// Begins another stream if one is needed, and those that are opening have had their time.
    fn open_if_due(&mut self, now: Instant) {
        if !self.pause.is_zero() || !self.needs_stream(now) {
            return;
        }
        let opening = self.streams.iter().filter(|stream| !stream.is_open).count();
        // An isolated gateway shows no progress although it lives. Its connection looks for a better one, at its own pace.
        let is_explained = std::mem::take(&mut self.has_met_isolation);
        let has_silent = !is_explained && self.streams.iter().any(|stream| self.is_silent(stream));
        let silent_current = self.current().filter(|stream| self.is_silent(stream));
        let gateway = match self.passed.or(silent_current.map(|stream| stream.gateway)) {
            Some(passed) => self.effects.after(passed),
            None => self.effects.home(),
        };
        self.last_stream += 1;
        let stream = RequestStream::new(self.last_stream, gateway, self.effects.identity(), now);
        // Behind a proxy, the usual connection reaches another machine without a handshake.
        // Behind a TCP balancer, only a new one does.
        self.effects.open(&stream, has_silent && opening % 4 == 1);
        self.streams.push(stream);
        self.passed = Some(gateway);
        // A proxy may send the new stream to the silent machine again.
        let interval = self.silence_bound() / if has_silent { 4 } else { 1 };
        self.pause = (interval * (1 << (opening / 2).min(6))).min(OPENING_INTERVAL_MAX);
    }

    /// Takes a message of a stream.
    pub(crate) fn received(&mut self, id: StreamId, message: StreamedResponses, now: Instant) {
        let Some(index) = self.index_of(id) else { return };
        let bound = self.silence_bound();
        for other in self.streams.iter_mut().filter(|other| other.id != id && other.silence >= bound) {
            other.overtaken_at.get_or_insert(other.silence);
        }
        let stream = &mut self.streams[index];
        stream.claim_early_gets(&mut self.queue);
        let (was_open, in_flight) = (stream.is_open, stream.in_flight());
        self.round_trip = stream.receive(message, now).unwrap_or(self.round_trip);
        if stream.in_flight() < in_flight {
            self.losses = 0;
        }
        self.unheard = Duration::ZERO;
        if !was_open && stream.identity == self.effects.identity() {
            self.effects.adopt(stream);
            stream.home = self.effects.home();
            stream.replace_at = now + review_interval();
            self.current = Some(id);
            self.last_failure = None;
        }
        if self.current != Some(id) {
            return;
        }
        if self.passed.is_some() && !self.needs_stream(now) {
            // Those that are still opening are needless, unless they are about to show that their gateway is silent.
            self.close_all(|_, stream| !stream.is_open && stream.overtaken_at.is_none());
            self.passed = None;
            self.pause = Duration::ZERO;
        }
        self.wake_for_queue();
    }

    /// Takes the end of a stream that the lane has not closed.
    pub(crate) fn ended(&mut self, id: StreamId, failure: &StreamFailure, now: Instant) {
        let Some(index) = self.index_of(id) else { return };
        let stream = &self.streams[index];
        // A proxy ends streams that are idle, which says nothing against their gateway.
        let was_wanted = !self.is_idle() && (self.current == Some(id) || !stream.is_open);
        // The refusal of earlier credentials says nothing about those of the calls that wait now.
        let is_refusal = !stream.is_open && stream.identity == self.effects.identity();
        self.has_met_isolation |= is_refusal && is_isolation(&failure.status);
        self.close(index, !has_answered_all(&failure.status));
        let has_ended_calls = is_refusal && self.current.is_none() && self.refused(failure);
        if was_wanted {
            self.passed.get_or_insert(failure.gateway);
            self.failures += 1;
            // A pause spaces the attempts of calls that still wait. A new call should learn of a refusal at once.
            self.pause = if has_ended_calls { Duration::ZERO } else { self.pause_after(failure) };
        }
        self.open_if_due(now);
    }

    /// Takes the failure of a stream that has not opened, while no other serves. Returns whether calls have failed with it.
    fn refused(&mut self, failure: &StreamFailure) -> bool {
        // A dead gateway says less than one that has refused.
        let says_more =
            |last: &StreamFailure| is_from_gateway(&last.status) && !is_from_gateway(&failure.status);
        if !self.last_failure.as_ref().is_some_and(says_more) {
            self.last_failure = Some(failure.clone());
        }
        if retry_advice(&failure.status) == Retry::Never || failure.tls_problem.is_some() {
            let has_calls = !self.queue.is_empty();
            self.queue.end_all(|_| true, || Exit::NoStream(failure.clone()));
            return has_calls;
        }
        if self.is_isolated() {
            self.queue.end_all(Request::is_stale_get, || Exit::NeedsCall);
        }
        false
    }

    fn pause_after(&self, failure: &StreamFailure) -> Duration {
        if self.failures <= self.effects.gateways_count() {
            return Duration::ZERO;
        }
        let waits = self.failures.try_into().unwrap_or(u32::MAX);
        let pause = Backoff::new(FAILURE_PAUSE_MIN, FAILURE_PAUSE_MAX).delay_after(waits, rand::random());
        match retry_advice(&failure.status) {
            Retry::After(Some(asked)) => pause.max(asked.min(RETRY_DELAY_MAX)),
            _ => pause,
        }
    }

    /// Closes a stream. Its requests go to the front of the queue.
    fn close(&mut self, index: usize, may_be_applied: bool) {
        let stream = self.streams.remove(index);
        self.effects.close(stream.id);
        self.current.take_if(|current| *current == stream.id);
        self.queue.take_back(stream, may_be_applied);
        self.wake_for_queue();
    }

    fn close_all(&mut self, is_done: impl Fn(&Self, &RequestStream) -> bool) {
        for index in (0..self.streams.len()).rev() {
            if is_done(self, &self.streams[index]) {
                self.close(index, true);
            }
        }
    }

    /// Lets one [`TICK`] pass. Returns whether the lane needs further ones.
    pub(crate) fn tick(&mut self, now: Instant) -> bool {
        self.pause = self.pause.saturating_sub(TICK);
        self.unheard = if self.singles == 0 { Duration::ZERO } else { self.unheard + TICK };
        for stream in self.streams.iter_mut().filter(|stream| stream.owes()) {
            stream.silence += TICK;
        }
        let is_given_up = |stream: &RequestStream| {
            stream.overtaken_at.is_some_and(|at| stream.silence >= at + OVERTAKEN_MAX)
        };
        for stream in self.streams.iter().filter(|stream| is_given_up(stream)) {
            self.effects.declare_silent(stream);
            self.losses = self.losses.saturating_add(u32::from(stream.in_flight() > 0));
        }
        self.close_all(|lane, stream| is_given_up(stream) || lane.is_spent(stream));
        if let Some(index) = self.serving().and_then(|stream| self.index_of(stream.id)) {
            self.failures = 0;
            // A message on this stream shows that the others are silent by themselves.
            let awaits_proof =
                |stream: &RequestStream| self.is_silent(stream) && stream.overtaken_at.is_none();
            if !self.streams[index].owes() && (self.needs_check() || self.streams.iter().any(awaits_proof)) {
                self.streams[index].ask(CHECK_TAG, now);
                self.effects.wake(self.streams[index].id);
            }
        }
        self.open_if_due(now);
        let is_idle = self.is_idle();
        if is_idle {
            self.passed = None;
        }
        !is_idle
    }

    /// Whether the lane waits for nothing. Its current stream stays open, so the next request leaves at once.
    fn is_idle(&self) -> bool {
        let is_busy = |stream: &RequestStream| self.current != Some(stream.id) || stream.owes();
        self.queue.is_empty()
            && self.singles == 0
            && self.pause.is_zero()
            && !self.streams.iter().any(is_busy)
    }

    /// Whether a stream is of no further use.
    fn is_spent(&self, stream: &RequestStream) -> bool {
        if stream.in_flight() > 0 {
            return false;
        }
        if stream.owes() {
            // The oldest has the connection on which single calls wait, so it stays until it is overtaken.
            let is_awaited = self.singles > 0 && self.index_of(stream.id) == Some(0);
            return !is_awaited && stream.silence >= self.silence_bound() + USELESS_SILENCE_MAX;
        }
        self.current != Some(stream.id)
    }
}

#[cfg(test)]
mod tests;
