//! Drives a [`Progress`]: turns openraft's requests, the follower's responses and a timer into its events,
//! and carries out its effects.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Instant;

use evenkeel_protocol::internal::v1 as pb;
use futures::future::{BoxFuture, OptionFuture};
use futures::{Stream, StreamExt};
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::raft::AppendEntriesRequest;
use tokio::sync::watch;
use tokio::time::Sleep;

use super::{C, Client, Response};
use crate::clock;
use crate::replication::catch_up::CatchUpThrottle;
use crate::replication::in_flight::{InFlightCounter, InFlightGuard};
use crate::replication::peer::Peer;
use crate::replication::peer_stream::{AppendStream, Enqueued};
use crate::replication::progress::{Effect, Event, Failure, Intake, Progress, RESPONSE_TIMEOUT, State, View};
use crate::replication::wire;

/// One replication stream. Sends requests as openraft builds them, and yields the responses in order.
pub struct Pipeline<'s, S> {
    client: &'s mut Client,
    progress: Progress,
    throttle: CatchUpThrottle,
    requests: S,
    stream: AppendStream,
    /// Index of the last entry in the leader's log, and its value when it was last read.
    appended: watch::Receiver<u64>,
    last_index: u64,
    /// The request of [`State::CommitDeferred`].
    deferred: Option<pb::AppendRequest>,
    /// Completes when the blocked request is queued, or with `false` if the connection broke.
    blocked: Option<BoxFuture<'static, bool>>,
    /// A response that was read ahead.
    next_response: Option<Box<pb::AppendResult>>,
    /// Fires at the deadline or earlier. It is postponed only after it has fired, so that most requests
    /// do not touch it.
    timer: Pin<Box<Sleep>>,
    peer_bytes: InFlightCounter,
    /// This stream's shares of the peer's bytes and the partition's requests in flight.
    own_bytes: InFlightGuard,
    own_requests: InFlightGuard,
    /// Whether the follower knows of the stream.
    has_sent: bool,
}

impl<'s, S: Stream<Item = AppendEntriesRequest<C>> + Unpin> Pipeline<'s, S> {
    pub fn new(client: &'s mut Client, peer: &Peer, requests: S, stream: AppendStream) -> Self {
        Self {
            progress: Progress::new(client.backoff, peer.created_at, clock::now()),
            throttle: client.throttle(),
            requests,
            stream,
            appended: client.log.appended(),
            last_index: 0,
            deferred: None,
            blocked: None,
            next_response: None,
            timer: Box::pin(tokio::time::sleep(RESPONSE_TIMEOUT)),
            peer_bytes: peer.in_flight_bytes.clone(),
            own_bytes: peer.in_flight_bytes.many(0),
            own_requests: client.state.in_flight.many(0),
            has_sent: false,
            client,
        }
    }

    /// The next result for openraft; `None` once the stream has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<Response> {
        while self.progress.state() != State::Closed {
            if let Some(result) = self.step().await {
                return Some(result);
            }
        }
        None
    }

    /// Waits for one event and handles it.
    async fn step(&mut self) -> Option<Response> {
        if let Some(response) = self.next_response.take() {
            return self.on_response(*response);
        }
        self.last_index = *self.appended.borrow_and_update();
        let intake = self.with_view(|progress, view| progress.intake(view));
        let deadline = self.progress.deadline();
        if deadline.is_some_and(|deadline| deadline < self.timer.deadline().into_std()) {
            self.reset_timer();
        }
        tokio::select! {
            biased;
            response = self.stream.responses.recv() => match response {
                Some(response) => self.on_response(*response),
                None => self.handle(Event::Disconnected),
            },
            Some(is_queued) = OptionFuture::from(self.blocked.as_mut()) => {
                self.blocked = None;
                self.handle(if is_queued { Event::Unblocked } else { Event::Disconnected })
            }
            request = self.requests.next(), if intake == Intake::Open => match request {
                Some(request) => self.on_request(request),
                None => self.handle(Event::RequestsEnded),
            },
            Ok(()) = self.appended.changed(), if intake == Intake::AfterAppend => None,
            () = &mut self.timer, if deadline.is_some() => {
                let result = self.handle(Event::Timer);
                self.reset_timer();
                result
            }
        }
    }

    fn reset_timer(&mut self) {
        if let Some(deadline) = self.progress.deadline() {
            self.timer.as_mut().reset(deadline.into());
        }
    }

    fn on_request(&mut self, request: AppendEntriesRequest<C>) -> Option<Response> {
        let now = clock::now();
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let request = match self.client.encode(&self.stream, request) {
            Ok(request) => request,
            Err(error) => {
                self.advance(Event::Disconnected, now);
                return Some(Err(error.into()));
            }
        };
        let (entries, bytes) = (request.entries.len(), wire::payload_bytes(&request.entries));
        let effect = self.advance(Event::Request { last, entries, bytes: bytes as usize }, now);
        let Some(Effect::Send { catch_up }) = effect else {
            debug_assert_eq!(effect, Some(Effect::Defer));
            self.deferred = Some(request);
            return None;
        };
        self.deferred = None;
        if catch_up {
            let until = self.throttle.sent_entries(bytes, last.map_or(0, |last| last.index), now);
            self.advance(Event::Throttle(until), now);
        } else {
            self.throttle.caught_up();
        }
        self.send(request)
    }

    fn on_response(&mut self, response: pb::AppendResult) -> Option<Response> {
        let now = clock::now();
        let response = match wire::append_result_from_wire(response) {
            Ok(response) => response,
            Err(reason) => {
                self.advance(Event::Refused, now);
                return Some(Err(Unreachable::from_string(reason).into()));
            }
        };
        self.client.record(&response);
        let event = match response {
            Ok(matched) => {
                if let Some(request) = self.progress.oldest() {
                    self.client.metrics.appended(
                        request.entries as u64,
                        request.bytes as u64,
                        now - request.sent_at,
                    );
                }
                Event::Matched { matched, next_matches: self.next_response_matches() }
            }
            Err(_) => Event::Rejected,
        };
        match self.advance(event, now)? {
            Effect::Report => Some(Ok(response)),
            effect => self.perform(effect, now),
        }
    }

    /// Reads one response ahead, if one is due and has arrived.
    fn next_response_matches(&mut self) -> bool {
        if self.progress.pending_requests() > 1 {
            self.next_response = self.stream.responses.try_recv().ok();
        }
        let next = self.next_response.as_ref().and_then(|next| next.result.as_ref());
        matches!(next, Some(pb::append_result::Result::Matched(_)))
    }

    /// Handles an event that comes with no request or response.
    fn handle(&mut self, event: Event) -> Option<Response> {
        let now = clock::now();
        let effect = self.advance(event, now)?;
        self.perform(effect, now)
    }

    fn perform(&mut self, effect: Effect, now: Instant) -> Option<Response> {
        match effect {
            Effect::SendDeferred => {
                let request = self.deferred.take().expect("Effect::Defer came first");
                self.send(request)
            }
            Effect::PollThrottle => {
                let until = self.throttle.poll(now);
                self.handle(Event::Throttle(until))
            }
            Effect::Fail(failure) => Some(Err(self.error(failure))),
            Effect::Send { .. } | Effect::Defer | Effect::Report => {
                unreachable!("{effect:?} is performed where its request or response is at hand")
            }
        }
    }

    fn send(&mut self, request: pb::AppendRequest) -> Option<Response> {
        self.has_sent = true;
        match self.client.enqueue(&self.stream, request) {
            Enqueued::Queued => None,
            Enqueued::Blocked(queued) => {
                self.blocked = Some(queued);
                self.handle(Event::Blocked)
            }
            Enqueued::Disconnected => self.handle(Event::Disconnected),
        }
    }

    /// Gives [`Progress`] an event, and publishes what is in flight afterwards.
    fn advance(&mut self, event: Event, now: Instant) -> Option<Effect> {
        let effect = self.with_view(|progress, view| progress.on(event, view, now));
        self.own_requests.set(self.progress.pending_requests());
        self.own_bytes.set(self.progress.pending_bytes());
        effect
    }

    fn with_view<T>(&mut self, decide: impl FnOnce(&mut Progress, &View<'_>) -> T) -> T {
        let client = &*self.client;
        let view = View {
            last_index: self.last_index,
            purge_index: client.state.purge_index.load(Ordering::Acquire),
            peer_in_flight_bytes: self.peer_bytes.total(),
            committed: &|| client.log.committed(),
        };
        decide(&mut self.progress, &view)
    }

    fn error(&self, failure: Failure) -> RPCError<C> {
        match failure {
            Failure::Disconnected | Failure::Refused => self.client.disconnected().into(),
            Failure::TimedOut => self.client.timed_out(RPCTypes::AppendEntries, RESPONSE_TIMEOUT).into(),
            Failure::BlocksPurge => {
                let (partition, follower) = (self.client.group, self.client.target);
                tracing::info!(partition, %follower, "a lagging follower blocks log truncation and will get a snapshot");
                NetworkError::from_string("the follower blocks log truncation").into()
            }
        }
    }
}

impl<S> Drop for Pipeline<'_, S> {
    fn drop(&mut self) {
        self.client.backoff = self.progress.backoff();
        if self.has_sent {
            self.stream.close(self.client.group);
        }
    }
}

#[cfg(test)]
mod tests;
