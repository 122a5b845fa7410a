//! Sends the writes of many callers on one stream to a gateway.
//!
//! Each call has to be set up and torn down by client and gateway, which costs them more than the write
//! itself: 256 callers of one client get 1.8 times as many writes done on a shared stream. There a write is
//! just one attempt of its call: [`crate::call`] gives it up, repeats it with the same request id and tries
//! other gateways as if it had been a call of its own. So whatever happens to a stream, each caller recovers
//! independently.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::{
    BatchDelete, BatchOperation, BatchPut, BatchResponse, BatchResult, DeleteRequest, DeleteResponse,
    PutRequest, PutResponse, RequestId, StreamedResult, StreamedResults, StreamedWrite, StreamedWrites,
    streamed_result,
};
use evenkeel_protocol::{OPTIONAL_STREAM, could_not_connect};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::error::{is_exhausted, is_from_gateway, status_of_write};
use crate::rpc::{AttemptTimeout, UNARY_FALLBACK, bytes_of, new_request, pack, records};

/// Occasional writers keep no streams open. It takes this many writes in flight…
const CALLS_MAX: usize = 8;
/// …or this many in a row, each within [`GAP_MAX`] of the one before.
const CALLS_IN_A_ROW_MAX: u32 = 64;
const GAP_MAX: Duration = Duration::from_millis(250);
/// A larger write is sent as a call: others on the stream would have to wait for it.
pub(crate) const WRITE_BYTES_MAX: usize = 64 << 10;
/// Most writes, and bytes of them, in flight on a stream; the rest are sent as calls. A gateway reads only
/// some of the writes that wait for a partition without a leader, and everything behind them on the stream
/// waits too.
const IN_FLIGHT_MAX: usize = 2_048;
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// [`IN_FLIGHT_MAX`] is lifted for [`CONGESTED_FOR`] if a write got its response only after so many others had begun.
/// All writes queue then, and calls would cost an overloaded gateway several times as much.
const CONGESTED_WRITES: u64 = 256;
const CONGESTED_FOR: Duration = Duration::from_secs(1);
/// A stream without writes for this long is closed.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// A stream without a response for this long is given up as soon as one of its writes is.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The outcome of a write; `None` if nothing was done and the write should be sent as a call.
type Outcome = Option<Result<BatchResponse, Status>>;

/// How many callers of a client are writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callers {
    Few,
    Many,
}

impl Callers {
    pub(crate) fn of(in_flight: usize) -> Self {
        if in_flight < CALLS_MAX { Self::Few } else { Self::Many }
    }
}

/// The writes that share one connection to a gateway.
#[derive(Debug, Default)]
pub(crate) struct SharedWrites(Mutex<Current>);

#[derive(Debug, Default)]
struct Current {
    stream: Option<Arc<Shared>>,
    unary_until: Option<Instant>,
    /// The last write of few callers, and how many came in a row.
    streak: Option<(Instant, u32)>,
}

impl Current {
    fn wants_stream(&mut self, callers: Callers, now: Instant) -> bool {
        if callers == Callers::Few {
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

impl SharedWrites {
    /// Makes one attempt of this call on the shared stream. `None` if nothing was done and the write should
    /// be sent as a call of its own.
    pub(crate) async fn put(
        self: &Arc<Self>,
        channel: &Channel,
        request: &Request<PutRequest>,
        callers: Callers,
    ) -> Option<Result<Response<PutResponse>, Status>> {
        let PutRequest { key, value, precondition, request_id } = request.get_ref().clone();
        let put = Operation::Put(BatchPut { key, value, precondition });
        let outcome = self.write((channel, request), callers, request_id, put).await?;
        Some(outcome.map(
            |(BatchResponse { partition_id, position, revision, .. }, BatchResult { version, .. })| {
                Response::new(PutResponse { partition_id, position, version, revision })
            },
        ))
    }

    /// As `put`, for a delete.
    pub(crate) async fn delete(
        self: &Arc<Self>,
        channel: &Channel,
        request: &Request<DeleteRequest>,
        callers: Callers,
    ) -> Option<Result<Response<DeleteResponse>, Status>> {
        let DeleteRequest { key, precondition, request_id } = request.get_ref().clone();
        let delete = Operation::Delete(BatchDelete { key, precondition });
        let outcome = self.write((channel, request), callers, request_id, delete).await?;
        Some(outcome.map(|(BatchResponse { partition_id, position, .. }, BatchResult { existed, .. })| {
            Response::new(DeleteResponse { partition_id, position, existed })
        }))
    }

    async fn write<M>(
        self: &Arc<Self>,
        (channel, request): (&Channel, &Request<M>),
        callers: Callers,
        request_id: Option<RequestId>,
        operation: Operation,
    ) -> Option<Result<(BatchResponse, BatchResult), Status>> {
        let operation = BatchOperation { operation: Some(operation) };
        if bytes_of(&operation) > WRITE_BYTES_MAX {
            return None;
        }
        let timeout = request.extensions().get::<AttemptTimeout>().map_or(0, |timeout| timeout.0.as_millis());
        let stream = self.stream(channel, request.metadata(), callers)?;
        let write = StreamedWrite {
            tag: 0,
            operations: vec![operation],
            request_id,
            // The gateway should give up first, since only it can tell that nothing was written.
            timeout_ms: u32::try_from(timeout - timeout / 10).unwrap_or(u32::MAX),
        };
        let mut attempt = stream.begin(self, write)?;
        let outcome = (&mut attempt.outcome).await;
        attempt.is_over = true;
        let written = outcome.unwrap_or_else(|_| Some(Err(lost())))?;
        Some(written.and_then(|written| match written.results.first().copied() {
            Some(result) => Ok((written, result)),
            None => Err(Status::internal("a written write without a result")),
        }))
    }

    /// The open stream, or a new one. `None` while this gateway is not to be asked for streams.
    fn stream(
        self: &Arc<Self>,
        channel: &Channel,
        metadata: &MetadataMap,
        callers: Callers,
    ) -> Option<Arc<Shared>> {
        let mut current = self.0.lock();
        if !current.wants_stream(callers, Instant::now()) {
            return None;
        }
        let token = metadata.get("authorization");
        let is_usable =
            |stream: &&Arc<Shared>| stream.token.as_ref() == token && !stream.state.lock().is_over;
        if let Some(open) = current.stream.as_ref().filter(is_usable) {
            return Some(Arc::clone(open));
        }
        let stream = Arc::new(Shared { token: token.cloned(), ..Shared::default() });
        let mut request = new_request(Outgoing(Arc::clone(&stream)));
        // The deadline is not copied: it belongs to one call.
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        if callers == Callers::Few {
            request.metadata_mut().insert(OPTIONAL_STREAM, MetadataValue::from_static("true"));
        }
        let driver = Driver { writes: Arc::clone(self), stream: Arc::clone(&stream) };
        tokio::spawn(driver.run(channel.clone(), request));
        current.stream = Some(Arc::clone(&stream));
        Some(stream)
    }

    /// Makes the next write open another stream, since the connection was replaced.
    pub(crate) fn leave_stream(&self) {
        self.0.lock().stream = None;
    }

    fn fall_back_to_unary(&self) {
        self.0.lock().unary_until = Some(Instant::now() + UNARY_FALLBACK);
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
    /// Whether it accepts no more writes.
    is_over: bool,
    /// How many writes have begun so far; also the next one's tag.
    begun: u64,
    /// Writes to be sent. Those that nobody is waiting for any more are skipped.
    queue: VecDeque<StreamedWrite>,
    in_flight: HashMap<u64, InFlight>,
    bytes: usize,
    /// Since when the gateway has owed responses without sending any.
    silent_since: Option<Instant>,
    congested_at: Option<Instant>,
}

#[derive(Debug)]
struct InFlight {
    response: oneshot::Sender<Outcome>,
    bytes: usize,
    is_sent: bool,
}

/// A caller's wait for a write. If it is dropped before there is a response, the write is not sent, unless it
/// already was.
struct Attempt {
    writes: Arc<SharedWrites>,
    stream: Arc<Shared>,
    tag: u64,
    outcome: oneshot::Receiver<Outcome>,
    is_over: bool,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        // A proxy may hold requests back until they are complete.
        if !self.is_over && self.stream.forget(self.tag) {
            self.writes.fall_back_to_unary();
        }
    }
}

impl Shared {
    /// Queues a write. `None` if the stream is full.
    fn begin(self: &Arc<Self>, writes: &Arc<SharedWrites>, write: StreamedWrite) -> Option<Attempt> {
        let bytes = write.operations.iter().map(bytes_of).sum::<usize>();
        let (response, outcome) = oneshot::channel();
        let tag = {
            let mut state = self.state.lock();
            let has_too_many = state.in_flight.len() >= IN_FLIGHT_MAX
                && state.congested_at.is_none_or(|at| at.elapsed() > CONGESTED_FOR);
            if state.is_over || has_too_many || state.bytes + bytes > IN_FLIGHT_BYTES_MAX {
                return None;
            }
            let tag = state.begun;
            state.begun += 1;
            state.bytes += bytes;
            state.in_flight.insert(tag, InFlight { response, bytes, is_sent: false });
            state.queue.push_back(StreamedWrite { tag, ..write });
            tag
        };
        self.sender.wake();
        Some(Attempt { writes: Arc::clone(writes), stream: Arc::clone(self), tag, outcome, is_over: false })
    }

    /// Forgets a write that nobody is waiting for any more. Returns whether this shows that the gateway does
    /// not open the stream.
    fn forget(&self, tag: u64) -> bool {
        let mut state = self.state.lock();
        state.take(tag);
        if state.silent_since.is_none_or(|since| since.elapsed() < SILENCE_MAX) {
            return false;
        }
        // Other writes get a new stream. Callers still waiting on this one may have longer timeouts.
        state.is_over = true;
        let opens_none = !state.is_open;
        drop(state);
        // Lets the sending half end.
        self.sender.wake();
        opens_none
    }

    /// Completes the writes whose results a message carries.
    fn apply_results(&self, message: StreamedResults) {
        let settled: Vec<_> = {
            let mut state = self.state.lock();
            if message.results.iter().any(|result| state.has_queued(result)) {
                state.congested_at = Some(Instant::now());
            }
            let results = message.results.into_iter();
            let settled = results
                .filter_map(|StreamedResult { tag, result }| Some((state.take(tag)?, result)))
                .collect();
            state.silent_since = (!state.in_flight.is_empty()).then(Instant::now);
            settled
        };
        for (write, result) in settled {
            let outcome = match result {
                Some(streamed_result::Result::Written(written)) => Ok(written),
                Some(streamed_result::Result::Error(error)) => Err(status_of_write(error)),
                None => Err(Status::internal("a response without a result")),
            };
            // The caller may have stopped waiting for it.
            let _ = write.response.send(Some(outcome));
        }
    }

    /// Accepts no more writes, and completes those that are left. Writes that were not sent should be sent as
    /// calls, and so should all of them if there is no `status`.
    fn end(&self, status: Option<&Status>) {
        let left = {
            let mut state = self.state.lock();
            state.is_over = true;
            state.queue.clear();
            std::mem::take(&mut state.in_flight)
        };
        self.sender.wake();
        for write in left.into_values() {
            let outcome = status.filter(|_| write.is_sent).map(|status| Err(status.clone()));
            let _ = write.response.send(outcome);
        }
    }
}

impl State {
    /// Whether this write has waited behind many others, and not for a leader.
    fn has_queued(&self, StreamedResult { tag, result }: &StreamedResult) -> bool {
        let has_leader = match result {
            Some(streamed_result::Result::Error(error)) => {
                i64::from(error.code) == Code::ResourceExhausted as i64
            }
            written => written.is_some(),
        };
        has_leader && self.begun.saturating_sub(*tag) >= CONGESTED_WRITES
    }

    fn take(&mut self, tag: u64) -> Option<InFlight> {
        let write = self.in_flight.remove(&tag)?;
        self.bytes -= write.bytes;
        Some(write)
    }

    /// The next message; `None` if nothing is waiting to be sent.
    fn next_message(&mut self) -> Option<StreamedWrites> {
        let message = pack(std::iter::from_fn(|| self.queue.pop_front()).filter_map(|write| {
            let in_flight = self.in_flight.get_mut(&write.tag)?;
            in_flight.is_sent = true;
            Some((write, in_flight.bytes))
        }))?;
        self.silent_since.get_or_insert_with(Instant::now);
        Some(message)
    }
}

/// What the stream sends, for its connection to poll.
struct Outgoing(Arc<Shared>);

impl Stream for Outgoing {
    type Item = StreamedWrites;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamedWrites>> {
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
    writes: Arc<SharedWrites>,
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
            self.writes.fall_back_to_unary();
        }
        self.stream.end(ended.as_ref());
    }

    /// How the stream ended; `None` if no write without a response was applied.
    async fn read(&self, channel: Channel, request: Request<Outgoing>) -> Option<Status> {
        let mut responses = match records(channel).write_stream(request).await {
            Ok(opened) => opened.into_inner(),
            Err(status)
                if is_exhausted(&status)
                    || status.code() == Code::Unimplemented && is_from_gateway(&status) =>
            {
                self.writes.fall_back_to_unary();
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
                    Ok(Some(message)) => self.stream.apply_results(message),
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
    Status::unavailable("the gateway ended its stream of writes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_caller_gets_a_stream_only_while_it_is_busy() {
        let (mut current, start) = (Current::default(), Instant::now());
        let mut wants = |callers, gaps: u32| current.wants_stream(callers, start + GAP_MAX * gaps);
        assert_eq!((0..100).find(|gaps| wants(Callers::Few, *gaps)), Some(CALLS_IN_A_ROW_MAX));
        assert!(!wants(Callers::Few, CALLS_IN_A_ROW_MAX + 2));
        assert!(wants(Callers::Many, 1_000));
    }
}
