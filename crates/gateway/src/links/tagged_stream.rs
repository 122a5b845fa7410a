//! One bidirectional stream to a broker: frames of requests go out, frames of responses come back, matched by
//! tag. Writes, gets and lists have one each.
//!
//! A frame carries whatever is waiting when the connection is ready for more, up to a bound. So a lone request
//! leaves at once, and a busy stream batches by itself. Only lists [linger](Rpc::BUSY_AT). The HTTP/2 connection polls
//! the frame stream directly: between a request's task and the socket there is one queue and no other task.
//!
//! Every request ends in exactly one way: with the broker's response, as *not sent* or *overdue* (it never
//! left this process), or as *unknown* (its frame was handed to the connection and no response came).
//!
//! If there are more requests than the broker or the connection can take, the [`Limiter`] decides which leave.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use evenkeel_protocol::ReadVotes;
use foldhash::fast::FixedState;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep};

use super::limiter::{BrokerProfile, Limiter, Origin, Queued, SWEEP_INTERVAL, Wait};

/// Most requests that may wait for one broker's connection, and again for its window.
const QUEUE_MAX: usize = 16_384;
/// A frame is closed when it holds this many requests…
const FRAME_REQUESTS_MAX: usize = 512;
/// …or this many bytes. The last request may exceed it, so that a single large one passes.
const FRAME_BYTES_MAX: usize = 512 << 10;
/// See [`Rpc::BUSY_AT`]. A request that is slow at the broker delays the others no longer than this.
const LINGER_MAX: Duration = Duration::from_millis(2);

/// The request and response types of a stream.
pub(crate) trait Rpc {
    type Request;
    type Frame;
    type Response;
    type ResponseFrame;

    /// With so many requests in flight, the next frame lingers until a response comes. That is for requests which
    /// reach the gateway one by one, and would each get a frame.
    const BUSY_AT: Option<usize> = None;

    /// How many bytes the request counts for in a frame.
    fn bytes(request: &Self::Request) -> usize;
    /// How many small requests it counts for in the [`Limiter`].
    fn cost(_: &Self::Request) -> usize {
        1
    }
    /// One frame of requests, each with its tag and how much longer its response is awaited.
    fn frame(requests: impl ExactSizeIterator<Item = (u64, Self::Request, Duration)>) -> Self::Frame;
    /// Adds the votes of this process's broker in the partitions whose leaders have to confirm the frame's reads.
    fn piggyback_votes(_: &mut Self::Frame, _: &ReadVotes) {}
    /// The responses of a frame by tag; `None` for an empty one.
    fn responses(frame: Self::ResponseFrame) -> impl Iterator<Item = (u64, Option<Self::Response>)>;
}

/// How a request on this stream ended.
#[derive(Debug)]
pub(crate) enum Completion<A> {
    /// The broker responded.
    Responded(A),
    /// It never left this process.
    NotSent,
    /// It was shed before it left this process: the broker or the connection is overloaded. A retry should wait
    /// at least this long.
    Overdue(Duration),
    /// It was in flight when the stream broke.
    Unknown,
}

/// Where the outcome of a request is reported.
#[derive(Debug)]
pub(crate) enum Reply<A> {
    /// To the task that waits for it.
    One(oneshot::Sender<Completion<A>>),
    /// To a client's stream, which numbers the many requests that it has in flight. It holds `wanted` while it waits.
    Numbered { replies: mpsc::UnboundedSender<(u64, Completion<A>)>, number: u64, wanted: Weak<()> },
}

impl<A> Reply<A> {
    /// The requester may have given up; then nobody needs the response.
    fn send(self, ended: Completion<A>) {
        match self {
            Self::One(reply) => drop(reply.send(ended)),
            Self::Numbered { replies, number, .. } => drop(replies.send((number, ended))),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::One(reply) => reply.is_closed(),
            Self::Numbered { wanted, .. } => wanted.strong_count() == 0,
        }
    }
}

/// A request, and where to report its outcome.
type Addressed<X> = (<X as Rpc>::Request, Unsent<<X as Rpc>::Response>);

/// Where to report the outcome of a request that has not left yet. If this is dropped, it reports that
/// nothing was sent. That covers a request that is being queued while the connection breaks, too, which
/// nobody takes from the queue any more.
struct Unsent<A>(Option<Reply<A>>);

impl<A> Unsent<A> {
    fn is_closed(&self) -> bool {
        self.0.as_ref().is_none_or(Reply::is_closed)
    }

    /// Leaves the reporting to the caller.
    fn take(mut self) -> Option<Reply<A>> {
        self.0.take()
    }
}

impl<A> Drop for Unsent<A> {
    fn drop(&mut self) {
        if let Some(reply) = self.0.take() {
            reply.send(Completion::NotSent);
        }
    }
}

struct Waiting<A> {
    /// By tag. Nobody else chooses tags, and a simulation of the same seed must go through them in the same
    /// order.
    replies: HashMap<u64, Reply<A>, FixedState>,
    closed: bool,
    /// The responses that the limiter has yet to learn of. Nothing more is sent until it has.
    responded: Vec<(u64, Instant)>,
    /// Set while requests wait for the window, which a response opens.
    sender: Option<Waker>,
    profile: BrokerProfile,
}

/// The sending side. Lives as long as its connection.
pub(crate) struct TaggedStream<X: Rpc> {
    queue: mpsc::Sender<Queued<Addressed<X>>>,
    waiting: Arc<Mutex<Waiting<X::Response>>>,
    next_tag: AtomicU64,
}

/// The frames, for the connection to poll.
pub(crate) struct Frames<X: Rpc> {
    queue: mpsc::Receiver<Queued<Addressed<X>>>,
    /// Buffer to receive into; empty between polls.
    received: Vec<Queued<Addressed<X>>>,
    limiter: Limiter<Addressed<X>>,
    /// Ends when the next sweep is due. It is polled only while requests wait for the window.
    sweep: Pin<Box<Sleep>>,
    /// Ends [`LINGER_MAX`] after the frame that made the stream busy.
    linger: Pin<Box<Sleep>>,
    waiting: Arc<Mutex<Waiting<X::Response>>>,
    /// Those of the broker in this process, if there is one.
    pub(crate) votes: Option<ReadVotes>,
}

/// A stream that is not connected yet.
pub(crate) fn open<X: Rpc>() -> (TaggedStream<X>, Frames<X>) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let waiting = Arc::new(Mutex::new(Waiting {
        replies: HashMap::default(),
        closed: false,
        responded: Vec::new(),
        sender: None,
        profile: BrokerProfile::default(),
    }));
    let stream = TaggedStream { queue: sender, waiting: Arc::clone(&waiting), next_tag: AtomicU64::new(1) };
    let (limiter, sweep) = (Limiter::new(Instant::now()), Box::pin(tokio::time::sleep(SWEEP_INTERVAL)));
    let linger = Box::pin(tokio::time::sleep(Duration::ZERO));
    (stream, Frames { queue: receiver, received: Vec::new(), limiter, sweep, linger, waiting, votes: None })
}

impl<X: Rpc> TaggedStream<X> {
    pub(crate) fn set_profile(&self, profile: BrokerProfile) {
        self.waiting.lock().profile = profile;
    }

    /// Queues a request whose response is awaited until `until`. `None` if the stream is closed or its queue
    /// is full.
    pub(crate) fn send(
        &self,
        request: X::Request,
        origin: Origin,
        until: Instant,
    ) -> Option<Outstanding<X::Response>> {
        let (reply, response) = oneshot::channel();
        let tag = self.queue(request, Wait { origin, from: Instant::now(), until }, Reply::One(reply))?;
        Some(Outstanding { response, tag, waiting: Arc::clone(&self.waiting), ended: false })
    }

    /// Queues a request whose outcome goes to `reply`, and returns its tag. `None` if the stream is closed or
    /// its queue is full; then nothing is reported.
    pub(crate) fn queue(&self, request: X::Request, wait: Wait, reply: Reply<X::Response>) -> Option<u64> {
        let tag = self.next_tag.fetch_add(1, Ordering::Relaxed);
        match self.queue.try_send(Queued {
            tag,
            wait,
            cost: X::cost(&request),
            request: (request, Unsent(Some(reply))),
        }) {
            Ok(()) => Some(tag),
            Err(refused) => {
                refused.into_inner().request.1.take();
                None
            }
        }
    }

    /// Delivers responses until the stream ends, then ends every remaining request as unknown.
    pub(crate) async fn deliver<S, E>(&self, mut responses: S) -> Option<E>
    where
        S: Stream<Item = Result<X::ResponseFrame, E>> + Unpin,
    {
        let failure = loop {
            match responses.next().await {
                Some(Ok(frame)) => self.settle(frame),
                Some(Err(failure)) => break Some(failure),
                None => break None,
            }
        };
        self.close();
        failure
    }

    fn settle(&self, frame: X::ResponseFrame) {
        let mut waiting = self.waiting.lock();
        let now = Instant::now();
        for (tag, response) in X::responses(frame) {
            waiting.responded.push((tag, now));
            let Some(reply) = waiting.replies.remove(&tag) else { continue };
            reply.send(response.map_or(Completion::Unknown, Completion::Responded));
        }
        if let Some(sender) = waiting.sender.take() {
            sender.wake();
        }
    }

    /// Refuses new requests, and ends those in flight as unknown.
    pub(crate) fn close(&self) {
        let mut waiting = self.waiting.lock();
        waiting.closed = true;
        if let Some(sender) = waiting.sender.take() {
            sender.wake();
        }
        for (_, reply) in waiting.replies.drain() {
            reply.send(Completion::Unknown);
        }
    }
}

// Nothing inside is pinned.
impl<X: Rpc> Unpin for Frames<X> {}

impl<X: Rpc> Frames<X> {
    fn sweep_if_due(&mut self, now: Instant) {
        if now >= self.sweep.deadline() {
            let shed = |(_, unsent): &mut Addressed<X>, pause| {
                if let Some(reply) = unsent.0.take() {
                    reply.send(Completion::Overdue(pause));
                }
            };
            self.limiter.sweep(|(_, unsent)| unsent.is_closed(), shed);
            self.sweep.as_mut().reset(now + SWEEP_INTERVAL);
        }
    }

    fn is_busy(waiting: &Waiting<X::Response>) -> bool {
        X::BUSY_AT.is_some_and(|busy_at| waiting.replies.len() >= busy_at)
    }

    /// Moves new requests into the limiter. Returns `false` if none can come any more.
    fn receive(&mut self, cx: &mut Context<'_>) -> bool {
        while self.limiter.queued() < QUEUE_MAX {
            match self.queue.poll_recv_many(cx, &mut self.received, QUEUE_MAX - self.limiter.queued()) {
                Poll::Ready(0) => return false,
                Poll::Ready(_) => self.received.drain(..).for_each(|queued| self.limiter.push(queued)),
                Poll::Pending => break,
            }
        }
        true
    }
}

impl<X: Rpc> Stream for Frames<X> {
    type Item = X::Frame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<X::Frame>> {
        let this = &mut *self;
        let shared = Arc::clone(&this.waiting);
        // `give_up` reports under this lock whether a request has left, so requests leave under it too.
        let waiting = &mut *shared.lock();
        for (tag, at) in waiting.responded.drain(..) {
            this.limiter.advance(at, waiting.profile);
            this.limiter.responded(tag);
        }
        let now = Instant::now();
        this.limiter.advance(now, waiting.profile);
        this.sweep_if_due(now);
        if waiting.closed || !this.receive(cx) {
            // Whatever it holds is reported as not sent.
            this.limiter = Limiter::new(now);
            return Poll::Ready(None);
        }
        let had_queued = this.limiter.queued() > 0;
        if had_queued && Self::is_busy(waiting) && this.linger.as_mut().poll(cx).is_pending() {
            waiting.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let (mut frame, mut bytes) = (Vec::new(), 0);
        while frame.len() < FRAME_REQUESTS_MAX
            && bytes < FRAME_BYTES_MAX
            && let Some(next) = this.limiter.pop(|(_, unsent)| unsent.is_closed())
        {
            let Queued { tag, wait, request: (request, unsent), .. } = next;
            bytes += X::bytes(&request);
            waiting.replies.extend(unsent.take().map(|reply| (tag, reply)));
            frame.push((tag, request, wait.until.saturating_duration_since(now)));
        }
        if !frame.is_empty() {
            if Self::is_busy(waiting) {
                this.linger.as_mut().reset(now + LINGER_MAX);
            }
            let mut frame = X::frame(frame.into_iter());
            // Only now: a vote from before a request's arrival would prove nothing for that request.
            if let Some(votes) = &this.votes {
                X::piggyback_votes(&mut frame, votes);
            }
            return Poll::Ready(Some(frame));
        }
        // Also if all of them were abandoned: a limiter that was full has not polled the queue.
        if had_queued {
            waiting.sender = Some(cx.waker().clone());
            if this.sweep.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }
}

/// A request in flight. Dropping it forgets its tag, so giving up leaves nothing behind.
pub(crate) struct Outstanding<A> {
    response: oneshot::Receiver<Completion<A>>,
    tag: u64,
    waiting: Arc<Mutex<Waiting<A>>>,
    ended: bool,
}

impl<A> Outstanding<A> {
    /// Stops waiting. If no outcome has been reported by now, it is *unknown* for a request that has left,
    /// and *not sent* for one that has not, and now never will.
    pub(crate) fn give_up(mut self) -> Completion<A> {
        let mut waiting = self.waiting.lock();
        self.response.close();
        let has_left = waiting.replies.remove(&self.tag).is_some();
        drop(waiting);
        self.ended = true;
        self.response.try_recv().unwrap_or(if has_left { Completion::Unknown } else { Completion::NotSent })
    }
}

impl<A> Future for Outstanding<A> {
    type Output = Completion<A>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Completion<A>> {
        Pin::new(&mut self.response).poll(cx).map(|response| {
            self.ended = true;
            response.unwrap_or(Completion::Unknown)
        })
    }
}

impl<A> Drop for Outstanding<A> {
    fn drop(&mut self) {
        if !self.ended {
            self.waiting.lock().replies.remove(&self.tag);
        }
    }
}

#[cfg(test)]
mod tests {

    use evenkeel_protocol::internal::v1::{NotLeader, Write, WriteResult, WriteResultFrame, write_result};
    use futures::FutureExt;
    use tokio::time::{sleep, sleep_until};

    use super::*;
    use crate::admission::budget::Budget;
    use crate::limit::REQUEST_BYTES;
    use crate::links::write_stream::Writes;

    const CLIENT: Origin = Origin::Connection(1);

    fn write(partition_id: u32, length: usize) -> (Write, usize) {
        (Write { partition_id, command: vec![b'x'; length].into(), ..Write::default() }, 1)
    }

    /// A deadline for responses.
    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(2)
    }

    fn response(tag: u64) -> WriteResult {
        WriteResult {
            tag,
            result: Some(write_result::Result::NotLeader(NotLeader { leader: None, term: tag })),
        }
    }

    #[tokio::test]
    async fn queued_requests_share_a_frame_and_match_by_tag() {
        let (stream, mut frames) = open::<Writes>();
        let first = stream.send(write(1, 10), CLIENT, soon()).unwrap();
        let second = stream.send(write(2, 10), CLIENT, soon()).unwrap();
        let frame = frames.next().await.unwrap();
        let tags: Vec<u64> = frame.writes.iter().map(|write| write.tag).collect();
        assert_eq!(tags.len(), 2);
        stream.settle(WriteResultFrame { results: vec![response(tags[1]), response(tags[0])] });
        for (outstanding, tag) in [(first, tags[0]), (second, tags[1])] {
            let Completion::Responded(write_result::Result::NotLeader(result)) = outstanding.await else {
                panic!()
            };
            assert_eq!(result.term, tag);
        }
    }

    #[tokio::test]
    async fn a_frame_is_bounded_by_bytes() {
        let (stream, mut frames) = open::<Writes>();
        let outstanding: Vec<_> =
            (0..4).map(|_| stream.send(write(1, FRAME_BYTES_MAX / 2), CLIENT, soon()).unwrap()).collect();
        assert_eq!(frames.next().await.unwrap().writes.len(), 2);
        assert_eq!(frames.next().await.unwrap().writes.len(), 2);
        drop(outstanding);
    }

    #[tokio::test]
    async fn a_broken_stream_distinguishes_sent_from_unsent() {
        let (stream, mut frames) = open::<Writes>();
        let sent = stream.send(write(1, 1), CLIENT, soon()).unwrap();
        frames.next().await.unwrap();
        let queued = stream.send(write(1, 1), CLIENT, soon()).unwrap();
        stream.close();
        drop(frames);
        assert!(matches!(sent.await, Completion::Unknown));
        assert!(matches!(queued.await, Completion::NotSent));
        assert!(stream.send(write(1, 1), CLIENT, soon()).is_none());
    }

    #[tokio::test]
    async fn a_request_queued_during_a_break_is_not_sent() {
        let (stream, frames) = open::<Writes>();
        let (completions_tx, mut completions) = mpsc::unbounded_channel();
        let place = stream.queue.try_reserve().unwrap();
        drop(frames);
        let reply = Unsent(Some(Reply::Numbered { replies: completions_tx, number: 7, wanted: Weak::new() }));
        let wait = Wait { origin: CLIENT, from: Instant::now(), until: soon() };
        place.send(Queued { tag: 1, wait, cost: 1, request: (write(1, 1), reply) });
        drop(stream);
        assert!(matches!(completions.recv().await, Some((7, Completion::NotSent))));
    }

    #[tokio::test]
    async fn giving_up_leaves_nothing_behind() {
        let (stream, mut frames) = open::<Writes>();
        let sent = stream.send(write(1, 1), CLIENT, soon()).unwrap();
        frames.next().await.unwrap();
        drop(sent);
        drop(stream.send(write(1, 1), CLIENT, soon()).unwrap());
        assert!(frames.next().now_or_never().is_none(), "an abandoned write must not be sent");
        assert!(stream.waiting.lock().replies.is_empty());
    }

    #[tokio::test]
    async fn giving_up_reports_whether_it_was_sent() {
        let (stream, mut frames) = open::<Writes>();
        let next = || stream.send(write(1, 1), CLIENT, soon()).unwrap();
        let (responded, sent) = (next(), next());
        let tag = frames.next().await.unwrap().writes[0].tag;
        let queued = next();
        stream.settle(WriteResultFrame { results: vec![response(tag)] });
        assert!(matches!(responded.give_up(), Completion::Responded(_)));
        assert!(matches!(sent.give_up(), Completion::Unknown));
        assert!(matches!(queued.give_up(), Completion::NotSent));
        assert!(frames.next().now_or_never().is_none(), "nor will it be");
        assert!(stream.waiting.lock().replies.is_empty());
    }

    #[tokio::test]
    async fn abandoned_requests_are_dropped_unsent() {
        let (stream, mut frames) = open::<Writes>();
        let budget = Budget::new(REQUEST_BYTES, 20 * FRAME_BYTES_MAX);
        let large =
            || (Write { command: budget.try_charge(vec![0; FRAME_BYTES_MAX]).unwrap(), ..write(1, 0).0 }, 1);
        let mut given_up: Vec<_> = (0..20).map(|_| stream.send(large(), CLIENT, soon()).unwrap()).collect();
        let first = given_up.remove(0);
        assert_eq!(frames.next().await.unwrap().writes.len(), 1);
        drop(given_up);
        assert!(budget.try_acquire(2 * FRAME_BYTES_MAX).is_none(), "they are still in memory");
        let last = stream.send(large(), CLIENT, soon()).unwrap();
        let next = frames.next().await.unwrap();
        assert_eq!(next.writes.iter().map(|write| write.tag).collect::<Vec<_>>(), [last.tag]);
        drop(next);
        assert!(budget.try_acquire(20 * FRAME_BYTES_MAX).is_some());
        drop(first);
    }

    #[tokio::test(start_paused = true)]
    async fn shedding_keeps_an_overloaded_connection_useful() {
        const SECONDS: u64 = 60;
        const CARRIED_PER_S: u64 = 8;
        // How long a request is in flight.
        const WAY: Duration = Duration::from_millis(500);
        let (stream, mut frames) = open::<Writes>();
        let stream = Arc::new(stream);
        let broker = Arc::downgrade(&stream);
        let began = Instant::now();
        let offered = tokio::spawn(async move {
            let (mut waiting, mut overdue) = (Vec::new(), 0);
            for tag in 1..=SECONDS * 100 {
                sleep_until(began + Duration::from_millis(10) * tag as u32).await;
                waiting.push((soon(), stream.send(write(1, 1 << 20), CLIENT, soon()).unwrap()));
                waiting.retain_mut(|(until, outstanding)| {
                    let ended = outstanding.now_or_never();
                    overdue += u64::from(matches!(ended, Some(Completion::Overdue(_))));
                    ended.is_none() && *until > Instant::now()
                });
            }
            overdue
        });
        let mut in_time = 0;
        while let Some(frame) = frames.next().await {
            for sent in frame.writes {
                sleep(Duration::from_secs(1) / CARRIED_PER_S as u32).await;
                let until = began + Duration::from_millis(10) * sent.tag as u32 + Duration::from_secs(2);
                broker
                    .upgrade()
                    .inspect(|stream| stream.settle(WriteResultFrame { results: vec![response(sent.tag)] }));
                in_time += u64::from(Instant::now() + WAY <= until);
            }
        }
        assert!(in_time >= SECONDS * CARRIED_PER_S * 9 / 10, "{in_time}");
        let overdue = offered.await.unwrap();
        assert!(overdue >= SECONDS * 80, "{overdue} of the others are shed at once");
    }
}
