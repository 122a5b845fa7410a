//! Sends the gets and writes of many callers on one stream to a gateway.
//!
//! Each call has to be set up and torn down by client and gateway, which costs them more than the request
//! itself. On the stream, a request is just one attempt of its call: [`crate::call`] gives it up, repeats it with the
//! same request id and tries other gateways as if it had been a call of its own. So whatever happens to a stream, each
//! caller recovers independently.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, StreamedResponse, StreamedResponses};
use evenkeel_protocol::{OPTIONAL_STREAM, could_not_connect};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::budget::too_late;
use crate::error::{is_from_gateway, status_of_write, waited_too_long};
use crate::rpc::{AttemptContext, new_request, requests};
use crate::streamable::Streamable;

/// Occasional callers keep no streams open. It takes this many other requests in flight…
const CALLS_MAX: usize = 8;
/// …or this many in a row, each within [`GAP_MAX`] of the one before.
const CALLS_IN_A_ROW_MAX: u32 = 64;
const GAP_MAX: Duration = Duration::from_millis(250);
/// A larger request is sent as a call: others on the stream would have to wait for it.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 10;
/// Most bytes of requests in one message; the last request may exceed this.
const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// A stream without requests for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// A stream without a response for this long is given up as soon as one of its requests is.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// After a gateway has refused a stream, requests are calls for this long.
const REFUSED_FOR: Duration = Duration::from_secs(5);
/// Where a proxy holds streams back or cuts them, requests are calls for this long.
const UNARY_FALLBACK: Duration = Duration::from_secs(30);

/// The outcome of a request; `None` if nothing was done and it should be sent as a call.
type Outcome = Option<Result<Streamed, Status>>;

/// The requests that share one connection to a gateway.
#[derive(Debug, Default)]
pub(crate) struct SharedStream(Mutex<Current>);

#[derive(Debug, Default)]
struct Current {
    stream: Option<Arc<Shared>>,
    unary_until: Option<Instant>,
    /// The last request of few callers, and how many came in a row.
    streak: Option<(Instant, u32)>,
}

impl Current {
    fn wants_stream(&mut self, is_busy: bool, now: Instant) -> bool {
        if !is_busy {
            let earlier =
                self.streak.filter(|(last, _)| now - *last <= GAP_MAX).map_or(0, |(_, count)| count);
            self.streak = Some((now, earlier.saturating_add(1)));
            if earlier < CALLS_IN_A_ROW_MAX {
                return false;
            }
        }
        self.unary_until.is_none_or(|until| now >= until)
    }
}

impl SharedStream {
    /// Makes one attempt of this call on the shared stream. `None` if nothing was done and it should be sent as a call
    /// of its own.
    pub(crate) async fn send<M: Streamable>(
        self: &Arc<Self>,
        channel: &Channel,
        request: &Request<M>,
    ) -> Option<Result<M::Response, Status>> {
        let AttemptContext { timeout, sharing_with } = *request.extensions().get()?;
        let others = sharing_with.filter(|_| request.get_ref().encoded_len() <= REQUEST_BYTES_MAX)?;
        let stream = self.stream(channel, request.metadata(), others >= CALLS_MAX)?;
        let mut attempt = stream.begin(self, request.get_ref().clone().into_streamed(), timeout)?;
        let outcome = (&mut attempt.outcome).await;
        attempt.is_over = true;
        match outcome.unwrap_or_else(|_| Some(Err(lost())))? {
            Ok(Streamed::TooLarge(_)) => None,
            Ok(Streamed::Error(error)) => Some(Err(status_of_write(error, M::FIELD_PREFIX))),
            Ok(streamed) => Some(M::response(streamed).ok_or_else(without_result)),
            Err(status) => Some(Err(status)),
        }
    }

    /// The open stream, or a new one. `None` while this gateway is not to be asked for streams.
    fn stream(
        self: &Arc<Self>,
        channel: &Channel,
        metadata: &MetadataMap,
        is_busy: bool,
    ) -> Option<Arc<Shared>> {
        let mut current = self.0.lock();
        let token = metadata.get("authorization");
        let is_usable =
            |stream: &&Arc<Shared>| stream.token.as_ref() == token && !stream.state.lock().is_over;
        if let Some(open) = current.stream.as_ref().filter(is_usable) {
            return Some(Arc::clone(open));
        }
        if !current.wants_stream(is_busy, Instant::now()) {
            return None;
        }
        let stream = Arc::new(Shared { token: token.cloned(), ..Shared::default() });
        let mut request = new_request(Outgoing(Arc::clone(&stream)));
        // The deadline is not copied: it belongs to one call.
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        request.metadata_mut().insert(OPTIONAL_STREAM, MetadataValue::from_static("true"));
        let driver = Driver { shared: Arc::clone(self), stream: Arc::clone(&stream) };
        tokio::spawn(driver.run(channel.clone(), request));
        current.stream = Some(Arc::clone(&stream));
        Some(stream)
    }

    /// Makes the next request open another stream, since the connection was replaced.
    pub(crate) fn leave_stream(&self) {
        self.0.lock().stream = None;
    }

    fn fall_back_to_unary(&self, duration: Duration) {
        self.0.lock().unary_until = Some(Instant::now() + duration);
    }
}

/// One stream.
#[derive(Debug, Default)]
struct Shared {
    /// What it was opened with.
    token: Option<MetadataValue<Ascii>>,
    state: Mutex<State>,
    /// Wakes the connection when there is more to send.
    sender: AtomicWaker,
}

#[derive(Debug, Default)]
struct State {
    is_open: bool,
    /// Whether it accepts no more requests.
    is_over: bool,
    /// How many requests have begun so far; also the next one's tag.
    begun: u64,
    /// By tag, and only those that somebody is waiting for.
    in_flight: BTreeMap<u64, InFlight>,
    /// The first tag that has not been sent.
    unsent: u64,
    /// Since when the gateway has owed responses without sending any.
    silent_since: Option<Instant>,
}

#[derive(Debug)]
struct InFlight {
    /// `None` once it is sent.
    request: Option<StreamedRequest>,
    began: Instant,
    deadline: Instant,
    response: oneshot::Sender<Outcome>,
}

/// A caller's wait for a request. If it is dropped before there is a response, the request is not sent, unless it
/// already was.
struct Attempt {
    shared: Arc<SharedStream>,
    stream: Arc<Shared>,
    tag: u64,
    outcome: oneshot::Receiver<Outcome>,
    is_over: bool,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        // A proxy may hold requests back until they are complete.
        if !self.is_over && self.stream.forget(self.tag) {
            self.shared.fall_back_to_unary(UNARY_FALLBACK);
        }
    }
}

impl Shared {
    /// Queues a request. `None` if the stream has ended.
    fn begin(
        self: Arc<Self>,
        shared: &Arc<SharedStream>,
        request: StreamedRequest,
        timeout: Duration,
    ) -> Option<Attempt> {
        let ((response, outcome), began) = (oneshot::channel(), Instant::now());
        let mut state = self.state.lock();
        if state.is_over {
            return None;
        }
        let tag = state.begun;
        state.begun += 1;
        state
            .in_flight
            .insert(tag, InFlight { request: Some(request), began, deadline: began + timeout, response });
        drop(state);
        self.sender.wake();
        Some(Attempt { shared: Arc::clone(shared), stream: self, tag, outcome, is_over: false })
    }

    /// Forgets a request that nobody is waiting for any more. Returns whether this shows that the gateway does
    /// not open the stream.
    fn forget(&self, tag: u64) -> bool {
        let mut state = self.state.lock();
        state.in_flight.remove(&tag);
        if state.silent_since.is_none_or(|since| since.elapsed() < SILENCE_MAX) {
            return false;
        }
        // Other requests get a new stream. Callers still waiting on this one may have longer timeouts.
        state.is_over = true;
        let opens_none = !state.is_open;
        drop(state);
        // Lets the sending half end.
        self.sender.wake();
        opens_none
    }

    /// Completes the requests whose responses a message carries.
    fn apply_responses(&self, message: StreamedResponses) {
        let mut state = self.state.lock();
        let take = |StreamedResponse { tag, result }| Some((state.in_flight.remove(&tag)?, result));
        let settled: Vec<_> = message.responses.into_iter().filter_map(take).collect();
        state.silent_since = (!state.in_flight.is_empty()).then(Instant::now);
        drop(state);
        for (request, result) in settled {
            // The caller may have stopped waiting for it.
            let _ = request.response.send(Some(result.ok_or_else(without_result)));
        }
    }

    /// Accepts no more requests, and completes those that are left. Those that were not sent should be sent as
    /// calls, and so should all of them if there is no `status`.
    fn end(&self, status: Option<&Status>) {
        let left = {
            let mut state = self.state.lock();
            state.is_over = true;
            std::mem::take(&mut state.in_flight)
        };
        self.sender.wake();
        for InFlight { request, response, .. } in left.into_values() {
            let _ = response.send(status.filter(|_| request.is_none()).map(|status| Err(status.clone())));
        }
    }
}

impl State {
    /// The next message; `None` if nothing is waiting to be sent.
    fn next_message(&mut self) -> Option<StreamedRequests> {
        let (now, mut requests, mut bytes) = (Instant::now(), Vec::new(), 0);
        while bytes < MESSAGE_BYTES_MAX
            && let Some((&tag, next)) = self.in_flight.range_mut(self.unsent..).next()
        {
            self.unsent = tag + 1;
            if now > too_late(next.began, next.deadline) {
                let refuse = |late: InFlight| drop(late.response.send(Some(Err(waited_too_long()))));
                self.in_flight.remove(&tag).into_iter().for_each(refuse);
            } else if let Some(request) = next.request.take() {
                // The gateway should give up first, since only it can tell that nothing was written.
                let timeout_ms =
                    u32::try_from(((next.deadline - now) / 10 * 9).as_millis()).unwrap_or(u32::MAX).max(1);
                bytes += request.encoded_len();
                requests.push(StreamedRequest { tag, timeout_ms, ..request });
            }
        }
        if requests.is_empty() {
            return None;
        }
        self.silent_since.get_or_insert(now);
        Some(StreamedRequests { requests })
    }
}

/// What the stream sends, for its connection to poll.
struct Outgoing(Arc<Shared>);

impl Stream for Outgoing {
    type Item = StreamedRequests;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamedRequests>> {
        self.0.sender.register(cx.waker());
        let mut state = self.0.state.lock();
        match state.next_message() {
            Some(message) => Poll::Ready(Some(message)),
            None if state.is_over => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

/// Reads the gateway's responses. Ends the stream when dropped, since its runtime may end before those of
/// other callers.
struct Driver {
    shared: Arc<SharedStream>,
    stream: Arc<Shared>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stream.end(Some(&lost()));
    }
}

impl Driver {
    async fn run(self, channel: Channel, request: Request<Outgoing>) {
        let ended = self.read(channel, request).await;
        // A proxy may limit the size of a request, and a whole stream is one.
        if ended.as_ref().is_some_and(|status| !is_from_gateway(status) && !could_not_connect(status)) {
            self.shared.fall_back_to_unary(UNARY_FALLBACK);
        }
        self.stream.end(ended.as_ref());
    }

    /// How the stream ended; `None` if no request without a response was applied.
    async fn read(&self, channel: Channel, request: Request<Outgoing>) -> Option<Status> {
        let mut responses = match requests(channel).stream(request).await {
            Ok(opened) => opened.into_inner(),
            // Calls may still work, as stale gets do at an isolated gateway.
            Err(status) if is_from_gateway(&status) => {
                self.shared.fall_back_to_unary(REFUSED_FOR);
                return None;
            }
            Err(status) => return Some(status),
        };
        self.stream.state.lock().is_open = true;
        let mut ticker = interval(IDLE_MAX);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut begun = None;
        loop {
            tokio::select! {
                message = responses.message() => match message {
                    Ok(Some(message)) => self.stream.apply_responses(message),
                    Ok(None) => return Some(lost()),
                    Err(status) => return Some(status),
                },
                _ = ticker.tick() => {
                    let mut state = self.stream.state.lock();
                    let is_idle = begun.replace(state.begun) == Some(state.begun);
                    if state.in_flight.is_empty() && (is_idle || state.is_over) {
                        state.is_over = true;
                        return None;
                    }
                }
            }
        }
    }
}

fn lost() -> Status {
    Status::unavailable("the gateway ended its stream of requests")
}

fn without_result() -> Status {
    Status::internal("a response on the stream lacks its result")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_caller_gets_a_stream_only_while_it_is_busy() {
        let (mut current, start) = (Current::default(), Instant::now());
        let mut wants = |is_busy, gaps: u32| current.wants_stream(is_busy, start + GAP_MAX * gaps);
        assert_eq!((0..100).find(|gaps| wants(false, *gaps)), Some(CALLS_IN_A_ROW_MAX));
        assert!(!wants(false, CALLS_IN_A_ROW_MAX + 2));
        assert!(wants(true, 1_000));
    }
}
