//! Sends the gets and writes of many callers on one stream to a gateway.
//!
//! Each call has to be set up and torn down by client and gateway, which costs them more than the request
//! itself. On the stream, a request is just one attempt of its call: [`crate::call`] gives it up, repeats it with the
//! same request id and tries other gateways as if it had been a call of its own. So whatever happens to a stream, each
//! caller recovers independently.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::OPTIONAL_STREAM;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequests, StreamedResponse, StreamedResponses};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::choice::review_interval;
use crate::error::{status_of_write, waited_too_long};
use crate::request_stream::{Ending, RequestStream, TICK, Unanswered, is_result};
use crate::rpc::{AttemptContext, new_request, requests};
use crate::streamable::Streamable;

/// With so many attempts in flight, a client opens a stream. Occasional callers keep none open.
const OPENS_AT: usize = 8;
/// With so many, they wait for a stream that is opening. A burst of calls could keep the gateway from getting to it.
const WAITS_AT: usize = 32;
/// A larger request is sent as a call: others on the stream would have to wait for it.
pub(crate) const REQUEST_BYTES_MAX: usize = 64 << 10;
/// If a stream fails before it has had a result, the next begins no sooner than this long after it began.
/// A proxy may pass no streams at all.
const PAUSE: Duration = Duration::from_secs(5);

/// The outcome of a request; `None` if nothing was done and it should be sent as a call.
type Outcome = Option<Result<Streamed, Status>>;
type Caller = oneshot::Sender<Outcome>;
type Authorization = MetadataValue<Ascii>;

/// The requests that share one connection to a gateway.
#[derive(Debug, Default)]
pub(crate) struct SharedStream(Mutex<Streams>);

/// A stream that is in neither field serves the requests that it has, until it is idle.
#[derive(Debug, Default)]
struct Streams {
    /// Takes new requests.
    current: Option<Arc<OneStream>>,
    /// Replaces `current` once it is open.
    successor: Option<Arc<OneStream>>,
    paused_until: Option<Instant>,
}

impl Streams {
    /// The stream for an attempt, or `None` for a call. `in_flight` includes that attempt.
    fn choose(
        &mut self,
        token: Option<&Authorization>,
        in_flight: usize,
        now: Instant,
        open: impl FnOnce() -> Arc<OneStream>,
    ) -> Option<Arc<OneStream>> {
        if let Some(successor) = self.successor.take_if(|stream| stream.state.lock().is_open()) {
            self.current = Some(successor);
        }
        for slot in [&mut self.current, &mut self.successor] {
            slot.take_if(|stream| stream.token.as_ref() != token || !stream.state.lock().takes_requests());
        }
        let is_due = self.current.as_ref().is_none_or(|current| now >= current.replace_at);
        if is_due && self.successor.is_none() {
            if in_flight >= OPENS_AT && self.paused_until.is_none_or(|until| now >= until) {
                self.successor = Some(open());
            } else {
                self.current = None;
            }
        }
        self.current.as_ref().or(self.successor.as_ref().filter(|_| in_flight >= WAITS_AT)).cloned()
    }

    /// A result of a retired stream counts too. Otherwise no new stream would last where every request is slow.
    fn end_silence(&self) {
        for stream in [&self.current, &self.successor].into_iter().flatten() {
            stream.state.lock().end_silence();
        }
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
        let token = request.metadata().get("authorization");
        let now = Instant::now();
        let open =
            || self.open(channel, token, request.metadata().contains_key(evenkeel_protocol::RESTORE), now);
        let stream = self.0.lock().choose(token, others + 1, now, open)?;

        let (caller, outcome) = oneshot::channel();
        let streamed = request.get_ref().clone().into_streamed();
        let tag = stream.state.lock().add(streamed, caller, now, timeout)?;
        stream.sender.wake();
        let waiting = AbandonOnDrop { stream: &stream, tag };
        let outcome = outcome.await;
        std::mem::forget(waiting);

        match outcome.unwrap_or_else(|_| Some(Err(lost())))? {
            Ok(Streamed::TooLarge(_)) => None,
            Ok(Streamed::Error(error)) => Some(Err(status_of_write(error, M::FIELD_PREFIX))),
            Ok(streamed) => Some(M::response(streamed).ok_or_else(without_result)),
            Err(status) => Some(Err(status)),
        }
    }

    fn open(
        self: &Arc<Self>,
        channel: &Channel,
        token: Option<&Authorization>,
        is_restore: bool,
        now: Instant,
    ) -> Arc<OneStream> {
        let stream = Arc::new(OneStream::new(token, now));
        let mut request = new_request(Outgoing(Arc::clone(&stream)));
        // The deadline is not copied: it belongs to one call.
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if is_restore {
            request.metadata_mut().insert(evenkeel_protocol::RESTORE, 1.into());
        }
        request.metadata_mut().insert(OPTIONAL_STREAM, MetadataValue::from_static("true"));
        let driver = Driver { shared: Arc::clone(self), stream: Arc::clone(&stream) };
        tokio::spawn(driver.run(channel.clone(), request));
        stream
    }
}

#[derive(Debug)]
struct OneStream {
    /// What it was opened with.
    token: Option<Authorization>,
    replace_at: Instant,
    state: Mutex<RequestStream<Caller>>,
    /// Wakes the connection when there is more to send.
    sender: AtomicWaker,
}

impl OneStream {
    fn new(token: Option<&Authorization>, now: Instant) -> Self {
        Self {
            token: token.cloned(),
            replace_at: now + review_interval(),
            state: Mutex::new(RequestStream::new()),
            sender: AtomicWaker::new(),
        }
    }

    /// Returns the responses that somebody is waiting for.
    fn receive(&self, message: StreamedResponses) -> Vec<(Caller, StreamedResponse)> {
        let mut state = self.state.lock();
        let was_open = state.is_open();
        let awaited = state.receive(message.responses);
        drop(state);
        if !was_open {
            self.sender.wake();
        }
        awaited
    }

    /// Completes the requests that were sent with `status`. The others become calls.
    fn end(&self, status: &Status) {
        let Unanswered { sent, unsent } = self.state.lock().end();
        self.sender.wake();
        for caller in sent {
            let _ = caller.send(Some(Err(status.clone())));
        }
        for caller in unsent {
            let _ = caller.send(None);
        }
    }
}

/// A caller's wait for a request.
struct AbandonOnDrop<'a> {
    stream: &'a OneStream,
    tag: u64,
}

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.stream.state.lock().abandon(self.tag);
        self.stream.sender.wake();
    }
}

/// What the stream sends, for its connection to poll.
struct Outgoing(Arc<OneStream>);

impl Stream for Outgoing {
    type Item = StreamedRequests;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamedRequests>> {
        self.0.sender.register(cx.waker());
        let mut state = self.0.state.lock();
        let refuse = |caller: Caller| drop(caller.send(Some(Err(waited_too_long()))));
        match state.next_message(Instant::now(), refuse) {
            Some(message) => Poll::Ready(Some(message)),
            None if state.is_over() => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

/// Reads the gateway's responses. Ends the stream when dropped, since its runtime may end before those of
/// other callers.
struct Driver {
    shared: Arc<SharedStream>,
    stream: Arc<OneStream>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stream.end(&lost());
    }
}

impl Driver {
    async fn run(self, channel: Channel, request: Request<Outgoing>) {
        let began = Instant::now();
        let mut had_result = false;
        let failure = tokio::select! {
            biased;
            ended = self.read(channel, request, &mut had_result) => ended.err().unwrap_or_else(lost),
            ending = self.supervise() => match ending {
                Ending::Idle => return,
                Ending::NeverOpened => lost(),
            },
        };
        if !had_result {
            let mut streams = self.shared.0.lock();
            streams.paused_until = streams.paused_until.max(Some(began + PAUSE));
        }
        self.stream.end(&failure);
    }

    async fn read(
        &self,
        channel: Channel,
        request: Request<Outgoing>,
        had_result: &mut bool,
    ) -> Result<(), Status> {
        let mut responses = requests(channel).stream(request).await?.into_inner();
        while let Some(message) = responses.message().await? {
            let awaited = self.stream.receive(message);
            if awaited.iter().any(|(_, response)| is_result(response)) {
                *had_result = true;
                self.shared.0.lock().end_silence();
            }
            for (caller, response) in awaited {
                // The caller may have stopped waiting for it.
                let _ = caller.send(Some(response.result.ok_or_else(without_result)));
            }
        }
        Ok(())
    }

    async fn supervise(&self) -> Ending {
        loop {
            sleep(TICK).await;
            if let Some(ending) = self.stream.state.lock().tick() {
                return ending;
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

    /// Later than any stream is replaced.
    const OLD: Duration = Duration::from_secs(21);

    fn choose(streams: &mut Streams, in_flight: usize, now: Instant) -> Option<*const OneStream> {
        streams.choose(None, in_flight, now, || Arc::new(OneStream::new(None, now))).as_ref().map(Arc::as_ptr)
    }

    fn open_successor(streams: &Streams) -> Arc<OneStream> {
        let successor = streams.successor.clone().unwrap();
        successor.receive(StreamedResponses::default());
        successor
    }

    #[test]
    fn only_a_burst_waits_for_a_stream_that_is_opening() {
        let mut streams = Streams::default();
        let now = Instant::now();
        assert!(choose(&mut streams, OPENS_AT - 1, now).is_none() && streams.successor.is_none());
        assert!(choose(&mut streams, WAITS_AT - 1, now).is_none() && streams.successor.is_some());
        assert!(choose(&mut streams, WAITS_AT, now).is_some());
        let stream = open_successor(&streams);
        assert_eq!(choose(&mut streams, 1, now), Some(Arc::as_ptr(&stream)));
    }

    #[test]
    fn an_old_stream_serves_until_its_successor_is_open() {
        let mut streams = Streams::default();
        let now = Instant::now();
        choose(&mut streams, OPENS_AT, now);
        let first = open_successor(&streams);
        assert_eq!(choose(&mut streams, OPENS_AT, now + OLD), Some(Arc::as_ptr(&first)));
        let second = open_successor(&streams);
        assert_eq!(choose(&mut streams, OPENS_AT, now + OLD), Some(Arc::as_ptr(&second)));
        assert_eq!(choose(&mut streams, 1, now + 2 * OLD), None, "a quiet client opens no successor");
    }
}
