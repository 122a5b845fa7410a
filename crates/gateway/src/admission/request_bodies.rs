//! Bounds the memory and time of gRPC request bodies that are still arriving.
//!
//! First a [`Gatekeeper`] may refuse the request by its header alone: clients send headers far ahead of the
//! bodies, and under overload most of the work is refusing.
//!
//! The service's own checks see a request only when it is complete. Without these bounds, clients that begin
//! many large requests would exhaust the memory, and clients that never finish theirs would hold their
//! streams forever. In a stream each message counts by itself, from its first byte until the service polls
//! for the next. A decoded part of a message is many times its encoded size, so each part counts for its
//! decoded size, and a message with too many parts is refused before it is complete.
//!
//! Streams have a budget of their own, since they hold what waits to be written. Long messages queue for
//! three quarters of it: many read at once would fill it before any of them is complete. Short ones never
//! wait.
//!
//! A compressed message is [decompressed](super::gzip) first, and then counts like any other.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_server::http::in_chunks;
use futures::FutureExt;
use futures::future::{BoxFuture, Either, Map, MaybeDone, Ready, maybe_done, ready};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::arrivals::Arrival;
use super::budget::{Budget, Permit};
use super::gzip::{self, Decompressor, MESSAGE_HEADER_BYTES};
use super::limits::OPERATIONS_MAX;
use super::message_parts::MessageParts;
use super::responses::{MemoryPermit, hold_until_sent};
use crate::access;
use crate::refusals::Refusal;

/// How long a client may take to send a request, and how long a long message of a stream queues.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// A client that has sent this much of a request within that time gets as long again: over 10 Mbit/s, the
/// largest request that can be allowed takes half a minute. A client that stops in the middle of a request
/// holds its memory for twice that time at most.
const PROGRESS_BYTES_MIN: usize = 4 << 20;
/// A message that counts for more than this is a long one.
const SHORT_BYTES_MAX: usize = 2 << 20;
/// After this much of a message its final size can be estimated. All streams may queue at once, each with
/// this much.
const ESTIMATE_AFTER_BYTES: usize = 32 << 10;
/// One part in this many of the streams' budget is reserved for short messages, and a long one asks for no
/// more than that.
const SHORT_SHARE: usize = 4;
/// Most writes, operations and request ids in one message: a whole batch, and on a stream others with it.
const PARTS_MAX: usize = 2 * OPERATIONS_MAX;
/// Most memory that one of these takes once its message is decoded. A stream's write with its first operation
/// is two of them, and takes 430 bytes.
const PART_BYTES: usize = 256;

/// Admits or refuses a request by its header. What it returns is held until the body has been read.
pub(crate) type Gatekeeper =
    Arc<dyn Fn(&http::Request<Body>) -> Result<Option<Arrival>, Refusal> + Send + Sync>;

/// Whether a part of a stream's next message has arrived. It is among the extensions of a call that stays open.
#[derive(Clone, Default)]
pub(crate) struct PartialMessage(Arc<AtomicBool>);

impl PartialMessage {
    pub(crate) fn exists(&self) -> bool {
        self.0.load(Relaxed)
    }

    pub(crate) fn set(&self, exists: bool) {
        self.0.store(exists, Relaxed);
    }
}

/// A service whose request bodies share a budget with those of other services.
#[derive(Clone)]
pub(crate) struct BodyLimiter<S> {
    service: S,
    budget: Budget,
    /// An equal budget for streams, which hold what waits to be written.
    streams_budget: Budget,
    /// How many bytes of that long messages may take.
    long_messages: Arc<Semaphore>,
    gatekeeper: Gatekeeper,
    /// The limit for compressed requests. The service enforces its own on others.
    message_bytes_max: usize,
}

impl<S> BodyLimiter<S> {
    pub(crate) fn new(service: S, budget: Budget, message_bytes_max: usize) -> Self {
        let streams_budget = budget.sibling();
        let long_messages = Arc::new(Semaphore::new(budget.capacity() - budget.capacity() / SHORT_SHARE));
        Self {
            service,
            budget,
            streams_budget,
            long_messages,
            gatekeeper: Arc::new(|_| Ok(None)),
            message_bytes_max,
        }
    }

    pub(crate) fn guarded(self, gatekeeper: Gatekeeper) -> Self {
        Self { gatekeeper, ..self }
    }

    /// Another service within the same budgets.
    pub(crate) fn around<T>(&self, service: T) -> BodyLimiter<T> {
        BodyLimiter {
            service,
            budget: self.budget.clone(),
            streams_budget: self.streams_budget.clone(),
            long_messages: Arc::clone(&self.long_messages),
            gatekeeper: Arc::clone(&self.gatekeeper),
            message_bytes_max: self.message_bytes_max,
        }
    }
}

impl<S: NamedService> NamedService for BodyLimiter<S> {
    const NAME: &'static str = S::NAME;
}

type ServiceResult<E> = Result<http::Response<Body>, E>;

impl<S> Service<http::Request<Body>> for BodyLimiter<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<
        Ready<ServiceResult<S::Error>>,
        Map<S::Future, fn(ServiceResult<S::Error>) -> ServiceResult<S::Error>>,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let arrival = match (self.gatekeeper)(&request) {
            Ok(arrival) => arrival,
            Err(refusal) => return Either::Left(ready(Ok(Status::from(refusal).into_http()))),
        };
        let is_gzip = match gzip::take_encoding(request.headers_mut()) {
            Ok(is_gzip) => is_gzip,
            Err(status) => return Either::Left(ready(Ok(status.into_http()))),
        };
        let long_messages = access::stays_open(request.uri().path()).then(|| Arc::clone(&self.long_messages));
        let budget = if long_messages.is_some() { &self.streams_budget } else { &self.budget };
        let admission = request.extensions().get::<MemoryPermit>().cloned();
        let decompressor = is_gzip.then(|| Box::new(Decompressor::new(budget, self.message_bytes_max)));
        let partial = long_messages
            .is_some()
            .then(|| request.extensions_mut().get_or_insert_default::<PartialMessage>().clone());
        let bounded = |body| {
            let body = BoundedBody::new(body, budget, long_messages);
            Body::new(BoundedBody { decompressor, partial, _admission: admission, _arrival: arrival, ..body })
        };
        let held: fn(ServiceResult<S::Error>) -> ServiceResult<S::Error> = if is_gzip {
            |result| result.map(hold_until_sent).map(in_chunks).map(gzip::with_accepted_encodings)
        } else {
            |result| result.map(hold_until_sent).map(in_chunks)
        };
        Either::Right(self.service.call(request.map(bounded)).map(held))
    }
}

/// A long message's place in the queue, and then its permit. After a timeout it goes on without.
type LongMessagePermit = MaybeDone<BoxFuture<'static, Option<OwnedSemaphorePermit>>>;

/// A body that is still arriving, and the memory that it holds until its service has read it.
struct BoundedBody<B> {
    body: B,
    /// Set if messages may be compressed.
    decompressor: Option<Box<Decompressor>>,
    /// Deadline for the missing rest, set when it is first waited for.
    until: Option<Pin<Box<Sleep>>>,
    /// What has arrived since then, or since the deadline was last extended.
    received_bytes: usize,
    memory: Permit,
    messages: MessageBytes,
    /// Set for a stream, where messages follow each other and each counts by itself.
    long_messages: Option<Arc<Semaphore>>,
    queued: Option<LongMessagePermit>,
    partial: Option<PartialMessage>,
    /// The permit that the request was admitted with, kept while the body may be unread.
    _admission: Option<MemoryPermit>,
    _arrival: Option<Arrival>,
}

impl<B> BoundedBody<B> {
    fn new(body: B, budget: &Budget, long_messages: Option<Arc<Semaphore>>) -> Self {
        let (memory, messages) = (budget.empty_permit(), MessageBytes::default());
        Self {
            body,
            decompressor: None,
            until: None,
            received_bytes: 0,
            memory,
            messages,
            long_messages,
            queued: None,
            partial: None,
            _admission: None,
            _arrival: None,
        }
    }

    fn is_stream(&self) -> bool {
        self.long_messages.is_some()
    }

    /// A service that polls for more has consumed every complete message.
    fn release_complete_messages(&mut self) {
        if self.is_stream() && self.memory.shrink_to(self.messages.begun()) {
            (self.queued, self.until) = (None, None);
        }
    }

    /// Ready when more may be read. The rest of a long message waits in the queue.
    fn poll_queue(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(long_messages) = &self.long_messages
            && self.queued.is_none()
            && self.messages.begun() > ESTIMATE_AFTER_BYTES
            && self.messages.expected() > SHORT_BYTES_MAX
        {
            let bytes = self.messages.expected().min(self.memory.budget().capacity() / SHORT_SHARE);
            let queued =
                timeout(REQUEST_WAIT_MAX, Arc::clone(long_messages).acquire_many_owned(bytes as u32));
            self.queued = Some(maybe_done(async { queued.await.ok()?.ok() }.boxed()));
            self.until = None;
        }
        self.queued.as_mut().map_or(Poll::Ready(()), |queued| queued.poll_unpin(cx))
    }

    fn holds_compressed_bytes(&self) -> bool {
        self.decompressor.as_ref().is_some_and(|decompressor| !decompressor.is_empty())
    }

    /// Ready when the client has taken too long to send what is missing.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Refusal> {
        // Between two messages there is no deadline.
        if self.is_stream() && self.messages.begun() == 0 && !self.holds_compressed_bytes() {
            return Poll::Pending;
        }
        let Self { until, received_bytes, .. } = self;
        let until = until.get_or_insert_with(|| {
            *received_bytes = 0;
            Box::pin(sleep(REQUEST_WAIT_MAX))
        });
        loop {
            ready!(until.as_mut().poll(cx));
            if std::mem::take(received_bytes) < PROGRESS_BYTES_MIN {
                return Poll::Ready(Refusal::RequestLate { waited: REQUEST_WAIT_MAX });
            }
            until.as_mut().reset(Instant::now() + REQUEST_WAIT_MAX);
        }
    }

    /// Charges the budget for bytes that go to the service.
    fn charge(&mut self, data: &[u8]) -> Result<(), Refusal> {
        let is_stream = self.is_stream();
        let counted = self.messages.take(data, is_stream)?;
        Ok(self.memory.grow(counted)?)
    }
}

/// Finds where messages begin and end in the bytes that carry them.
#[derive(Debug, Default)]
struct MessageBytes {
    header: [u8; MESSAGE_HEADER_BYTES],
    /// Bytes received of the message that is not complete yet, including its header.
    have: usize,
    /// Bytes still missing, once the header is complete.
    missing: usize,
    parts: MessageParts,
}

impl MessageBytes {
    /// What the incomplete message counts for so far.
    fn begun(&self) -> usize {
        self.have + self.parts.so_far() * PART_BYTES
    }

    /// What it will count for when complete, if it goes on as it began.
    fn expected(&self) -> usize {
        self.begun() * (self.have + self.missing) / self.have
    }

    /// What these bytes count for.
    fn take(&mut self, mut bytes: &[u8], is_stream: bool) -> Result<usize, Refusal> {
        let mut counted = bytes.len();
        while !bytes.is_empty() {
            if self.have < MESSAGE_HEADER_BYTES {
                let (now, rest) = bytes.split_at(bytes.len().min(MESSAGE_HEADER_BYTES - self.have));
                self.header[self.have..self.have + now.len()].copy_from_slice(now);
                self.have += now.len();
                bytes = rest;
                let [_, length @ ..] = self.header;
                self.missing = u32::from_be_bytes(length) as usize;
            } else {
                let (now, rest) = bytes.split_at(bytes.len().min(self.missing));
                let before = self.parts.so_far();
                let parts = self.parts.count(now, is_stream);
                if parts > PARTS_MAX {
                    return Err(too_many_parts());
                }
                counted += (parts - before) * PART_BYTES;
                self.have += now.len();
                self.missing -= now.len();
                bytes = rest;
            }
            if self.have >= MESSAGE_HEADER_BYTES && self.missing == 0 {
                self.have = 0;
                self.parts = MessageParts::default();
            }
        }
        Ok(counted)
    }
}

fn too_many_parts() -> Refusal {
    let problem = format!(
        "the message has more than {PARTS_MAX} writes, operations and request ids; send them in several messages"
    );
    Refusal::invalid("TOO_MANY_OPERATIONS", "operations", problem)
}

type FrameResult = Option<Result<Frame<Bytes>, Status>>;

impl<B: HttpBody<Data = Bytes, Error = Status> + Unpin> BoundedBody<B> {
    /// The next frame of the request as it would be without compression.
    fn poll_uncompressed(&mut self, cx: &mut Context<'_>) -> Poll<FrameResult> {
        loop {
            if let Some(decompressor) = &mut self.decompressor {
                // Little input can keep this task busy for long.
                let turn = ready!(coop::poll_proceed(cx));
                if let Some(chunk) = decompressor.pull()? {
                    turn.made_progress();
                    return Poll::Ready(Some(Ok(Frame::data(chunk))));
                }
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx)? else {
                return self.poll_deadline(cx).map(|late| Some(Err(late.into())));
            };
            let data = frame.as_ref().and_then(Frame::data_ref);
            self.received_bytes += data.map_or(0, Bytes::len);
            match (&mut self.decompressor, data) {
                (Some(decompressor), Some(data)) => decompressor.push(data)?,
                (Some(decompressor), None) if !decompressor.is_empty() => {
                    let cut_off = Status::internal("the request ended in the middle of a message");
                    return Poll::Ready(Some(Err(cut_off)));
                }
                _ => return Poll::Ready(frame.map(Ok)),
            }
        }
    }
}

impl<B: HttpBody<Data = Bytes, Error = Status> + Unpin> HttpBody for BoundedBody<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<FrameResult> {
        self.release_complete_messages();
        ready!(self.poll_queue(cx));
        let frame = ready!(self.poll_uncompressed(cx)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.charge(data).map_err(Status::from)?;
            if let Some(partial) = &self.partial {
                partial.set(self.messages.begun() > 0);
            }
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && !self.holds_compressed_bytes()
    }

    fn size_hint(&self) -> SizeHint {
        if self.decompressor.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{BatchOperation, BatchRequest};
    use evenkeel_protocol::v3::{self, StreamedRequest, StreamedRequests};
    use futures::StreamExt;
    use http_body_util::{BodyExt, StreamBody};
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::admission::gzip::tests::compressed;
    use crate::limit::REQUEST_BYTES;

    type Parts = futures::stream::Iter<std::vec::IntoIter<Result<Frame<Bytes>, Status>>>;

    fn body(parts: &[usize], budget: &Budget) -> BoundedBody<StreamBody<Parts>> {
        let parts: Vec<_> = parts.iter().map(|bytes| Ok(Frame::data(vec![0; *bytes].into()))).collect();
        BoundedBody::new(StreamBody::new(futures::stream::iter(parts)), budget, None)
    }

    #[tokio::test]
    async fn bodies_share_a_budget_until_they_are_read() {
        let budget = Budget::new(REQUEST_BYTES, 10);
        let mut first = body(&[4, 4], &budget);
        while first.frame().await.is_some() {}
        let mut second = body(&[2, 1], &budget);
        assert!(second.frame().await.unwrap().is_ok());
        let full = second.frame().await.unwrap().unwrap_err();
        assert_eq!(full.code(), Code::ResourceExhausted);
        drop((first, second));
        assert!(body(&[10], &budget).frame().await.unwrap().is_ok());
    }

    /// Responds with the request's body.
    struct Echo;

    impl Service<http::Request<Body>> for Echo {
        type Response = http::Response<Body>;
        type Error = std::convert::Infallible;
        type Future = Ready<ServiceResult<Self::Error>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            ready(Ok(http::Response::new(request.into_body())))
        }
    }

    fn received<const N: usize>(
        limiter: &mut BodyLimiter<Echo>,
        path: &str,
        frames: [impl Into<Bytes>; N],
    ) -> Body {
        let frames = frames.map(|frame| Ok::<_, Status>(Frame::data(frame.into())));
        let body = Body::new(StreamBody::new(futures::stream::iter(frames)));
        let echo = limiter.call(http::Request::post(path).body(body).unwrap());
        echo.now_or_never().unwrap().unwrap().into_body()
    }

    #[tokio::test]
    async fn streams_and_calls_have_separate_budgets() {
        const BYTES_MAX: usize = 100;
        let mut limiter = BodyLimiter::new(Echo, Budget::new(REQUEST_BYTES, BYTES_MAX), usize::MAX);
        let mut sent = Vec::new();
        for path in [access::REQUEST_STREAM, "/evenkeel.v1.Records/Put"] {
            let mut body = received(&mut limiter, path, [vec![0; BYTES_MAX], Vec::new()]);
            assert!(body.frame().await.unwrap().is_ok(), "{path}");
            sent.push(body);
        }
    }

    #[test]
    fn message_boundaries_survive_any_framing() {
        let mut bytes = Vec::new();
        for length in [0u32, 1, 300, 7] {
            bytes.push(0);
            bytes.extend(length.to_be_bytes());
            bytes.extend(vec![9; length as usize]);
        }
        for cut in 1..bytes.len() {
            let mut messages = MessageBytes::default();
            for part in bytes.chunks(cut) {
                messages.take(part, true).unwrap();
            }
            assert_eq!(messages.begun(), 0, "in parts of {cut}");
        }
        let mut messages = MessageBytes::default();
        messages.take(&bytes[..100], true).unwrap();
        assert_eq!(messages.begun(), 100 - 5 - 6, "the third is not whole");
    }

    #[test]
    fn a_message_of_too_many_parts_is_refused_before_it_is_whole() {
        for (operations, is_refused) in [(PARTS_MAX, false), (PARTS_MAX + 1, true)] {
            let operations = vec![BatchOperation::default(); operations];
            let begun = BatchRequest { operations, request_id: None }.encode_to_vec();
            let mut messages = MessageBytes::default();
            messages.take(&[0, 1, 0, 0, 0], false).unwrap();
            assert_eq!(messages.take(&begun, false).is_err(), is_refused);
        }
    }

    /// Two messages of 10 bytes, headers included, and the first 4 bytes of a third.
    fn stream_of_messages(
        budget: &Budget,
        then: Parts,
    ) -> BoundedBody<impl HttpBody<Data = Bytes, Error = Status>> {
        let message = [0, 0, 0, 0, 5, 1, 2, 3, 4, 5];
        let parts = [message.to_vec(), [&message[..], &message[..4]].concat()];
        let parts = parts.into_iter().map(|part| Ok(Frame::data(part.into())));
        let body = StreamBody::new(
            futures::stream::iter(parts.collect::<Vec<_>>()).chain(then).chain(futures::stream::pending()),
        );
        BoundedBody::new(body, budget, Some(Arc::new(Semaphore::new(0))))
    }

    #[tokio::test(start_paused = true)]
    async fn stream_messages_count_and_time_out_separately() {
        let budget = Budget::new(REQUEST_BYTES, 14);
        let mut stream = stream_of_messages(&budget, futures::stream::iter(Vec::new()));
        assert!(stream.frame().await.unwrap().is_ok());
        assert!(budget.try_acquire(5).is_none() && budget.try_acquire(4).is_some());
        assert!(stream.frame().await.unwrap().is_ok(), "the first message is not counted any more");
        let late = stream.frame().await.unwrap().unwrap_err();
        assert_eq!(late.code(), Code::DeadlineExceeded);
        assert!(
            budget.try_acquire(10).is_some() && budget.try_acquire(11).is_none(),
            "the begun message is still there"
        );
        drop(stream);
        assert!(budget.try_acquire(14).is_some());
    }

    #[tokio::test]
    async fn writes_count_for_their_decoded_size() {
        const WRITES: usize = 1_000;
        let write = StreamedRequest { operations: vec![v3::BatchOperation::default()], ..Default::default() };
        let message = StreamedRequests { requests: vec![write; WRITES] }.encode_to_vec();
        let message = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let counted = message.len() + 2 * WRITES * PART_BYTES;
        let budget = Budget::new(REQUEST_BYTES, counted);
        // Wherever the message is cut.
        let parts: Vec<_> = message.chunks(999).map(|part| Ok(Frame::data(part.to_vec().into()))).collect();
        let frames = parts.len();
        let body = StreamBody::new(futures::stream::iter(parts).chain(futures::stream::pending()));
        let mut stream = BoundedBody::new(body, &budget, Some(Arc::new(Semaphore::new(0))));
        for _ in 0..frames {
            assert!(stream.frame().await.unwrap().is_ok());
        }
        assert!(budget.try_acquire(1).is_none());
        assert!(stream.frame().now_or_never().is_none());
        assert!(budget.try_acquire(counted).is_some(), "polling for more releases them");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_between_two_messages_may_be_silent() {
        let budget = Budget::new(REQUEST_BYTES, 100);
        let rest = vec![Ok(Frame::data(Bytes::from_static(&[5, 1, 2, 3, 4, 5])))];
        let mut stream = stream_of_messages(&budget, futures::stream::iter(rest));
        for _ in 0..3 {
            assert!(stream.frame().await.unwrap().is_ok());
        }
        let silence = timeout(2 * REQUEST_WAIT_MAX, stream.frame()).await;
        assert!(silence.is_err(), "it waits for the next message");
    }

    #[tokio::test(start_paused = true)]
    async fn only_long_messages_queue() {
        for frees_memory in [true, false] {
            let mut limiter = BodyLimiter::new(Echo, Budget::new(REQUEST_BYTES, 32 << 20), usize::MAX);
            let mut streams = [8, 8, 8, 8, 2].map(|mebibytes: u32| {
                let length = (mebibytes << 20) - MESSAGE_HEADER_BYTES as u32;
                let mut begun = [&[0][..], &length.to_be_bytes(), &vec![0; length as usize]].concat();
                let rest = begun.split_off(begun.len() / 8 * 3);
                received(&mut limiter, access::REQUEST_STREAM, [begun, rest])
            });
            let goes_on =
                |stream: &mut Body| stream.frame().now_or_never().is_some_and(|f| f.unwrap().is_ok());
            assert_eq!(streams.each_mut().map(goes_on), [true; 5]);
            assert_eq!(streams.each_mut().map(goes_on), [true, true, true, false, true]);
            let [first, _, _, mut last, short] = streams;
            drop(short);
            if frees_memory {
                drop(first);
                assert!(goes_on(&mut last));
            } else {
                assert!(last.frame().await.unwrap().is_ok());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queued_messages_do_not_starve_admitted_ones() {
        const FRAME_BYTES: usize = 16 << 10;
        const MESSAGE_BYTES: usize = 4 << 20;
        let mut message = vec![0; MESSAGE_BYTES];
        let length = (MESSAGE_BYTES - MESSAGE_HEADER_BYTES) as u32;
        message[1..MESSAGE_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        let message = Bytes::from(message);
        let frame = |number| message.slice(number * FRAME_BYTES..(number + 1) * FRAME_BYTES);
        let frames: [Bytes; MESSAGE_BYTES / FRAME_BYTES] = std::array::from_fn(frame);
        let mut limiter = BodyLimiter::new(Echo, Budget::new(REQUEST_BYTES, 8 * MESSAGE_BYTES), usize::MAX);
        let mut streams: Vec<_> =
            (0..16).map(|_| received(&mut limiter, access::REQUEST_STREAM, frames.clone())).collect();
        while !streams.is_empty() {
            streams.retain_mut(|stream| match stream.frame().now_or_never() {
                Some(Some(frame)) => frame.map(|_| true).unwrap(),
                Some(None) => false,
                None => true,
            });
            // Otherwise the queue's tasks would never run.
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_extends_the_body_timeout() {
        const FRAMES: usize = 30;
        let frames = futures::stream::iter(0..FRAMES).then(|_| async {
            sleep(REQUEST_WAIT_MAX / 10).await;
            Ok::<_, Status>(Frame::data(Bytes::from(vec![0; PROGRESS_BYTES_MIN / 8])))
        });
        let body = StreamBody::new(frames.chain(futures::stream::pending()).boxed());
        let mut body = BoundedBody::new(body, &Budget::new(REQUEST_BYTES, FRAMES * PROGRESS_BYTES_MIN), None);
        for _ in 0..FRAMES {
            assert!(body.frame().await.unwrap().is_ok());
        }
        let stopped = timeout(2 * REQUEST_WAIT_MAX, body.frame()).await.unwrap().unwrap();
        assert_eq!(stopped.unwrap_err().code(), Code::DeadlineExceeded);
    }

    /// A request with gzip that sends these bytes, and then nothing.
    fn compressed_request(limiter: &mut BodyLimiter<Echo>, path: &str, sent: Vec<u8>) -> Body {
        let frames = futures::stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(sent)))]);
        let body = Body::new(StreamBody::new(frames.chain(futures::stream::pending())));
        let request = http::Request::post(path).header("grpc-encoding", "gzip").body(body).unwrap();
        limiter.call(request).now_or_never().unwrap().unwrap().into_body()
    }

    #[tokio::test(start_paused = true)]
    async fn a_compressed_message_is_bounded_like_any_other() {
        const BATCH: &str = "/evenkeel.v1.Records/Batch";
        let operations = vec![BatchOperation::default(); PARTS_MAX + 1];
        let many_parts = compressed(&BatchRequest { operations, request_id: None }.encode_to_vec());
        let large = compressed(&vec![0; 2 << 20]);
        let table = [
            (BATCH, many_parts, 256 << 20, Code::InvalidArgument),
            (BATCH, large.clone(), 1 << 20, Code::ResourceExhausted),
            (access::REQUEST_STREAM, large.clone(), 1 << 20, Code::ResourceExhausted),
            (access::REQUEST_STREAM, large[..100].to_vec(), 1 << 20, Code::DeadlineExceeded),
        ];
        for (path, sent, budget, code) in table {
            assert!(sent.len() < budget / 10);
            let mut limiter = BodyLimiter::new(Echo, Budget::new(REQUEST_BYTES, budget), 4 << 20);
            let refused = compressed_request(&mut limiter, path, sent).collect().await.unwrap_err();
            assert_eq!(refused.code(), code, "{path}: {refused}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_compressed_stream_holds_one_message_at_a_time_and_may_be_silent() {
        const MESSAGES: usize = 8;
        const MESSAGE_BYTES: usize = 512 << 10;
        let mut limiter =
            BodyLimiter::new(Echo, Budget::new(REQUEST_BYTES, 2 * MESSAGE_BYTES), MESSAGE_BYTES);
        let sent = compressed(&vec![0; MESSAGE_BYTES]).repeat(MESSAGES);
        let mut stream = compressed_request(&mut limiter, access::REQUEST_STREAM, sent);
        let mut bytes = 0;
        while let Ok(frame) = timeout(2 * REQUEST_WAIT_MAX, stream.frame()).await {
            bytes += frame.unwrap().unwrap().into_data().unwrap().len();
        }
        assert_eq!(bytes, MESSAGES * (MESSAGE_HEADER_BYTES + MESSAGE_BYTES));
        assert_eq!(limiter.streams_budget.available(), 2 * MESSAGE_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_end_in_time_fails() {
        let silent = StreamBody::new(futures::stream::pending::<Result<Frame<Bytes>, Status>>());
        let mut silent = BoundedBody::new(silent, &Budget::new(REQUEST_BYTES, 1), None);
        assert_eq!(silent.frame().await.unwrap().unwrap_err().code(), Code::DeadlineExceeded);
    }
}
