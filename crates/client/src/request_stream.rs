//! The state of one call of `Requests.Stream`, and the queue that it takes requests from. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequest, StreamedResponses};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use crate::credentials::Identity;

/// A message takes no further request once it has this size. What is left in the queue is certainly unsent.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// About what a request's tag, timeout and framing add to a message.
const ENVELOPE_BYTES: usize = 16;
/// No request has this tag, so an empty request with it withdraws nothing.
pub(crate) const CHECK_TAG: u64 = 0;
const EMPTY_TIMEOUT_MS: u32 = 1_000;
const TIMEOUT_MS_MAX: u128 = 3_600_000;
/// The window of a gateway that names none.
const WINDOW_DEFAULT: usize = 2_048;
/// So many gets may leave before their stream is open, and has named its window.
const EARLY_GETS_MAX: usize = 16;
/// In a backlog, a request is sent only if it has this long left, plus three times what the last one took.
const TIME_LEFT_MIN: Duration = Duration::from_millis(250);
/// A stream's clock counts at most this much between two messages.
const GAP_MAX: Duration = Duration::from_millis(300);

/// Numbers the streams of a lane.
pub(crate) type StreamId = u64;

/// Why a stream has ended.
#[derive(Clone, Debug)]
pub(crate) struct StreamFailure {
    pub(crate) gateway: usize,
    pub(crate) status: Status,
    /// Set if a certificate was rejected, or TLS was missing.
    pub(crate) tls_problem: Option<String>,
}

/// How a request has left its lane.
#[derive(Debug)]
pub(crate) enum Exit {
    /// `result` is `None` if this client does not understand it.
    Response { result: Option<Streamed>, stream: StreamId, gateway: usize },
    /// It is a stale get, which an isolated gateway serves only as a single call.
    NeedsCall,
    /// No stream has opened, for this reason.
    NoStream(StreamFailure),
    /// Its caller gave up while a gateway had it.
    Unanswered,
    /// Its caller gave up while every stream was silent.
    Silence,
    /// Its caller gave up while it waited for earlier requests.
    Backlog,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) exit: Exit,
    /// How many streams have carried it.
    pub(crate) sends: u32,
    /// Whether a gateway may have applied it without a response.
    pub(crate) was_lost: bool,
}

/// One attempt of a get or a write. It is in its lane's [`Queue`], or waits on one stream.
pub(crate) struct Request {
    message: Arc<StreamedRequest>,
    bytes: usize,
    began: Instant,
    deadline: Instant,
    caller: oneshot::Sender<Outcome>,
    /// By its stream's clock.
    sent_at: Duration,
    sends: u32,
    was_lost: bool,
}

impl Request {
    /// `bytes` is the size of `message`. The receiver gets an outcome before the lane lets go of the request.
    pub(crate) fn new(
        message: Arc<StreamedRequest>,
        bytes: usize,
        began: Instant,
        deadline: Instant,
    ) -> (Self, oneshot::Receiver<Outcome>) {
        let (caller, outcome) = oneshot::channel();
        let bytes = bytes + ENVELOPE_BYTES;
        (
            Self {
                message,
                bytes,
                began,
                deadline,
                caller,
                sent_at: Duration::ZERO,
                sends: 0,
                was_lost: false,
            },
            outcome,
        )
    }

    pub(crate) fn is_stale_get(&self) -> bool {
        self.message.get.as_ref().is_some_and(|get| get.consistency() == Consistency::Stale)
    }

    /// Whether it would probably time out with an unknown outcome, and delay others that need not.
    fn is_too_late(&self, now: Instant, latency: Duration) -> bool {
        self.deadline - now < ((self.deadline - self.began) / 4 * 3).min(TIME_LEFT_MIN + 3 * latency)
    }

    fn encode(&self, tag: u64, is_alone: bool, now: Instant) -> StreamedRequest {
        // The gateway should give up first, since only it can tell that nothing was written.
        let timeout_ms = ((self.deadline - now) / 10 * 9).as_millis().clamp(1, TIMEOUT_MS_MAX) as u32;
        // On a slow link, a large response looks like silence. So it gets one try.
        let any_size = is_alone && !self.was_lost;
        StreamedRequest { tag, timeout_ms, any_size, ..StreamedRequest::clone(&self.message) }
    }

    pub(crate) fn end(self, exit: Exit) {
        let was_lost = self.was_lost || matches!(exit, Exit::Unanswered);
        // The caller may have stopped waiting for it.
        let _ = self.caller.send(Outcome { exit, sends: self.sends, was_lost });
    }
}

/// The requests that no stream has, by tag. Tags grow, so a request that returns is before all that were never sent.
#[derive(Default)]
pub(crate) struct Queue {
    requests: BTreeMap<u64, Request>,
    bytes: usize,
    /// Those that were too late to be sent. Their callers wait for their deadlines.
    skipped: BTreeMap<u64, Request>,
}

impl Queue {
    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn insert(&mut self, tag: u64, request: Request) {
        self.bytes += request.bytes;
        self.requests.insert(tag, request);
    }

    pub(crate) fn remove(&mut self, tag: u64) -> Option<Request> {
        let queued = self.requests.remove(&tag).inspect(|request| self.bytes -= request.bytes);
        queued.or_else(|| self.skipped.remove(&tag))
    }

    fn pop(&mut self) -> Option<(u64, Request)> {
        self.requests.pop_first().inspect(|(_, request)| self.bytes -= request.bytes)
    }

    /// Takes the requests of a stream that has ended.
    pub(crate) fn take_back(&mut self, stream: RequestStream, may_be_applied: bool) {
        for (tag, mut request) in stream.waiting {
            request.was_lost |= may_be_applied;
            self.insert(tag, request);
        }
    }

    /// Ends the requests for which `concerns` is true.
    pub(crate) fn end_all(&mut self, concerns: impl Fn(&Request) -> bool, exit: impl Fn() -> Exit) {
        for (_, request) in self.requests.extract_if(.., |_, request| concerns(request)) {
            self.bytes -= request.bytes;
            request.end(exit());
        }
    }
}

pub(crate) struct RequestStream {
    pub(crate) id: StreamId,
    pub(crate) gateway: usize,
    pub(crate) identity: Identity,
    /// Whether it has had a message, so requests and responses both get through.
    pub(crate) is_open: bool,
    /// Where the lane belonged when it opened.
    pub(crate) home: usize,
    pub(crate) replace_at: Instant,
    /// For how long it has owed a message. It grows by ticks, so a stall of this process does not count.
    pub(crate) silence: Duration,
    /// Its silence when another stream had a message although this one was silent.
    pub(crate) overtaken_at: Option<Duration>,
    /// The requests that were sent and whose callers still wait, by tag.
    waiting: BTreeMap<u64, Request>,
    /// The tags of the gets that it has sent before it was open.
    early: Vec<u64>,
    /// The tags of the empty requests that the next message begins with.
    empties: VecDeque<u64>,
    window: usize,
    /// How long the last request took, by the stream's clock.
    latency: Duration,
    /// When it had its last message, and what its clock showed then.
    heard_at: Instant,
    heard_for: Duration,
    /// When it first sent something since its last message.
    asked_at: Option<Instant>,
    /// Whether no request was waiting at `asked_at`, so that the next message shows the round trip.
    was_idle: bool,
}

impl RequestStream {
    pub(crate) fn new(id: StreamId, gateway: usize, identity: Identity, now: Instant) -> Self {
        Self {
            id,
            gateway,
            identity,
            is_open: false,
            home: gateway,
            replace_at: now,
            silence: Duration::ZERO,
            overtaken_at: None,
            waiting: BTreeMap::new(),
            early: Vec::new(),
            empties: VecDeque::from([CHECK_TAG]),
            window: 0,
            latency: Duration::ZERO,
            heard_at: now,
            heard_for: Duration::ZERO,
            asked_at: Some(now),
            was_idle: true,
        }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a gateway that lives would send a message soon.
    pub(crate) fn owes(&self) -> bool {
        self.asked_at.is_some() || !self.waiting.is_empty()
    }

    /// Stands still while the stream is silent. An outage, or a stall of this process, says nothing about how long the next
    /// request will take.
    fn clock(&self, now: Instant) -> Duration {
        self.heard_for + (now - self.heard_at).min(GAP_MAX)
    }

    /// Queues an empty request.
    pub(crate) fn ask(&mut self, tag: u64, now: Instant) {
        self.note_asked(now);
        self.empties.push_back(tag);
    }

    fn note_asked(&mut self, now: Instant) {
        if self.asked_at.is_none() {
            self.was_idle = !self.owes();
            self.asked_at = Some(now);
        }
    }

    /// Withdraws a request, if this stream has it.
    pub(crate) fn withdraw(&mut self, tag: u64, now: Instant) -> Option<Request> {
        if self.waiting.contains_key(&tag) {
            self.ask(tag, now);
        }
        self.waiting.remove(&tag)
    }

    /// The requests of the next message, which count as sent from now on. `queue` is `None` for a stream that takes no
    /// new requests. Withdrawals come first, so that none is overtaken by its caller's next write.
    pub(crate) fn take(&mut self, queue: Option<&mut Queue>, now: Instant) -> Vec<StreamedRequest> {
        let empties = self.empties.drain(..self.empties.len().min(MESSAGE_BYTES_MAX / ENVELOPE_BYTES));
        let empty = |tag| StreamedRequest { tag, timeout_ms: EMPTY_TIMEOUT_MS, ..Default::default() };
        let mut requests: Vec<_> = empties.map(empty).collect();
        let Some(queue) = queue else { return requests };
        let mut bytes = requests.len() * ENVELOPE_BYTES;
        while self.waiting.len() < self.window
            && bytes < MESSAGE_BYTES_MAX
            && let Some((tag, request)) = queue.pop()
        {
            let is_backlog =
                queue.requests.len() >= self.window - self.waiting.len() || queue.bytes > MESSAGE_BYTES_MAX;
            if now >= request.deadline || is_backlog && request.is_too_late(now, self.latency) {
                queue.skipped.insert(tag, request);
                continue;
            }
            bytes += request.bytes;
            let is_alone = queue.is_empty() && self.waiting.is_empty();
            requests.push(self.send(tag, request, is_alone, now));
        }
        requests
    }

    fn send(&mut self, tag: u64, mut request: Request, is_alone: bool, now: Instant) -> StreamedRequest {
        self.note_asked(now);
        request.sent_at = self.clock(now);
        request.sends += 1;
        let message = request.encode(tag, is_alone, now);
        self.waiting.insert(tag, request);
        message
    }

    /// The gets at the front of the queue, to save them the round trip in which the stream opens. They stay in the queue,
    /// so nothing changes for them if it is refused, or if another stream opens first.
    pub(crate) fn take_early_gets(&mut self, queue: &Queue, now: Instant) -> Vec<StreamedRequest> {
        if self.is_open || !self.early.is_empty() {
            return Vec::new();
        }
        let is_alone = queue.requests.len() == 1;
        let gets = queue.requests.iter().take_while(|(_, request)| request.message.get.is_some());
        let gets: Vec<_> =
            gets.take(EARLY_GETS_MAX).map(|(tag, get)| get.encode(*tag, is_alone, now)).collect();
        self.early = gets.iter().map(|get| get.tag).collect();
        gets
    }

    /// Makes the early gets that are still in the queue wait on this stream.
    pub(crate) fn claim_early_gets(&mut self, queue: &mut Queue) {
        for tag in std::mem::take(&mut self.early) {
            if let Some(mut get) = queue.remove(tag) {
                get.sent_at = Duration::ZERO;
                get.sends += 1;
                self.waiting.insert(tag, get);
            }
        }
    }

    /// Hands a message's responses to their callers. Returns the round trip, if the message shows it.
    pub(crate) fn receive(&mut self, message: StreamedResponses, now: Instant) -> Option<Duration> {
        let round_trip = self.asked_at.take().filter(|_| self.was_idle).map(|asked_at| now - asked_at);
        self.is_open = true;
        (self.heard_for, self.heard_at) = (self.clock(now), now);
        self.silence = Duration::ZERO;
        self.overtaken_at = None;
        self.window = if message.window > 0 { message.window as usize } else { WINDOW_DEFAULT };
        for response in message.responses {
            if let Some(request) = self.waiting.remove(&response.tag) {
                self.latency = self.heard_for.saturating_sub(request.sent_at);
                request.end(Exit::Response {
                    result: response.result,
                    stream: self.id,
                    gateway: self.gateway,
                });
            }
        }
        round_trip
    }
}
