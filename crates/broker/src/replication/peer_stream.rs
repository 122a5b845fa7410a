//! The peer stream: multiplexes the replication of all partitions to one other broker.
//!
//! It consists of two long-lived bidirectional gRPC streams on one HTTP/2 connection. One carries entries, in
//! frames made of whatever is queued, so that under load many partitions share a system call. The other
//! carries heartbeats, node heartbeats and vote checks. They need a stream of their own because a message is useless until
//! all of it has arrived, and on a slow link a large one takes longer than a lease. HTTP/2 interleaves the
//! two.
//!
//! An append costs one channel hop each way and a share of a frame. Its command bytes are not copied.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, Semaphore, TryAcquireError, mpsc};
use tokio::time::{Instant, sleep_until};

use super::coalesce::coalesce;
use super::vote_checks::VoteChecks;
use super::wire;

/// Requests in each of the connection's queues. A partition adds at most
/// [`super::progress::IN_FLIGHT_REQUESTS_MAX`].
const QUEUE_REQUESTS_MAX: usize = 16_384;
/// Bytes of their entries, enough to keep the connection busy.
pub const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Queued node heartbeats. One more would say nothing new.
const QUEUE_NODE_HEARTBEATS_MAX: usize = 4;
/// A frame ends at either bound. Nothing in it gets a response until all of it has arrived.
const FRAME_REQUESTS_MAX: usize = 512;
const FRAME_BYTES_MAX: u64 = 256 << 10;
/// How long a heartbeat that no request waits for may wait for others to share its frame. Far below the
/// heartbeat interval, so it does not affect leases.
const HEARTBEAT_LINGER: Duration = Duration::from_millis(2);
/// How long the close of a stream may wait for entries to share its frame. Meanwhile the follower keeps a few
/// hundred bytes for the stream.
const CLOSE_LINGER: Duration = Duration::from_millis(100);

/// The queues towards one peer. Replaced whenever the connection breaks.
pub struct PeerStream {
    appends: mpsc::Sender<pb::AppendRequest>,
    /// One permit for each byte of entries that may be queued. Closed with the peer stream.
    budget: Arc<Semaphore>,
    /// Closes of replication streams.
    closes: mpsc::Sender<pb::AppendRequest>,
    heartbeats: mpsc::Sender<pb::AppendRequest>,
    node_heartbeats: mpsc::Sender<pb::Pulse>,
    /// Notified when a read or write waits for the response to a queued heartbeat.
    flush: Arc<Notify>,
    routes: Arc<Routes>,
    pub vote_checks: Arc<VoteChecks>,
}

/// Where the responses of each open replication stream go; `None` once the peer stream is closed. Responses
/// are boxed because a channel preallocates 32 slots, and most partitions are quiesced.
type Routes = Mutex<Option<HashMap<u64, mpsc::Sender<Box<pb::AppendResult>>>>>;

/// The outgoing half of one gRPC stream.
pub trait Frames: Stream<Item = pb::AppendFrame> + Send + Unpin + 'static {}
impl<S: Stream<Item = pb::AppendFrame> + Send + Unpin + 'static> Frames for S {}

impl PeerStream {
    /// A new peer stream, with its frames of entries and its frames of heartbeats.
    pub fn new() -> (Arc<Self>, impl Frames, impl Frames) {
        let (appends, appends_rx) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let (closes, closes_rx) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let (heartbeats, heartbeats_rx) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let (node_heartbeats, node_heartbeats_rx) = mpsc::channel(QUEUE_NODE_HEARTBEATS_MAX);
        let flush = Arc::new(Notify::new());
        let budget = Arc::new(Semaphore::new(QUEUE_BYTES_MAX));
        let routes = Arc::new(Mutex::new(Some(HashMap::new())));
        let entries = EntryFrames {
            appends: appends_rx,
            budget: budget.clone(),
            closes: closes_rx,
            routes: routes.clone(),
            requests: Vec::new(),
            bytes: 0,
        };
        let entries = futures::stream::unfold(entries, EntryFrames::next).boxed();
        let vote_checks = Arc::new(VoteChecks::default());
        let heartbeat_frames = HeartbeatFrames {
            heartbeats: heartbeats_rx,
            node_heartbeats: node_heartbeats_rx,
            flush: flush.clone(),
            vote_checks: vote_checks.clone(),
        };
        let heartbeat_frames = futures::stream::unfold(heartbeat_frames, HeartbeatFrames::next).boxed();
        let peer_stream =
            Self { appends, budget, closes, heartbeats, node_heartbeats, flush, routes, vote_checks };
        (Arc::new(peer_stream), entries, heartbeat_frames)
    }

    /// Opens a replication stream for one partition; `None` if the peer stream is closed.
    pub fn open_stream(self: &Arc<Self>, id: u64, responses_max: usize) -> Option<AppendStream> {
        let (tx, responses) = mpsc::channel(responses_max);
        self.routes.lock().as_mut()?.insert(id, tx);
        Some(AppendStream { id, peer_stream: self.clone(), responses })
    }

    /// Queues this broker's node heartbeat, or drops it if the queue is full.
    pub fn send_node_heartbeat(&self, heartbeat: pb::Pulse) {
        let _ = self.node_heartbeats.try_send(heartbeat);
    }

    /// Routes responses to their replication streams.
    pub fn deliver(&self, responses: Vec<pb::AppendResult>) {
        let mut routes = self.routes.lock();
        let Some(routes) = routes.as_mut() else { return };
        for result in responses {
            let (stream, closed) = (result.stream, result.closed);
            // A stream bounds its requests in flight, so its channel is full only if the peer sends
            // unsolicited responses. The stream is then cut.
            let overrun = match routes.get(&stream) {
                Some(tx) => tx.try_send(Box::new(result)).is_err(),
                None => false,
            };
            if closed || overrun {
                routes.remove(&stream);
            }
        }
    }

    /// Wakes everything that waits on the peer stream.
    pub fn close(&self) {
        self.budget.close();
        self.vote_checks.close();
        // Dropping the senders ends every stream's responses.
        self.routes.lock().take();
    }
}

/// The result of [`AppendStream::send`].
pub enum Enqueued {
    Queued,
    /// The queue is full. Completes when the request is queued, or with `false` if the peer stream is closed.
    Blocked(BoxFuture<'static, bool>),
    Disconnected,
}

/// One partition's replication stream to one peer.
pub struct AppendStream {
    pub id: u64,
    peer_stream: Arc<PeerStream>,
    pub responses: mpsc::Receiver<Box<pb::AppendResult>>,
}

impl AppendStream {
    /// Queues a request. A heartbeat lingers for others to share its frame, unless it is `urgent`.
    pub fn send(&self, request: pb::AppendRequest, urgent: bool) -> Enqueued {
        let heartbeat = request.heartbeat;
        let queue = if heartbeat { &self.peer_stream.heartbeats } else { &self.peer_stream.appends };
        // A request without entries needs no budget.
        let bytes = budget_for(&request);
        let budget = match self.peer_stream.budget.try_acquire_many(bytes) {
            Ok(budget) => budget,
            Err(TryAcquireError::Closed) => return Enqueued::Disconnected,
            Err(TryAcquireError::NoPermits) => {
                return Enqueued::Blocked(self.wait_for_budget(queue, request, bytes));
            }
        };
        let slot = match queue.try_reserve() {
            Ok(slot) => slot,
            Err(TrySendError::Closed(())) => return Enqueued::Disconnected,
            Err(TrySendError::Full(())) => {
                drop(budget);
                return Enqueued::Blocked(self.wait_for_budget(queue, request, bytes));
            }
        };
        // The budget is returned when the request leaves the queue.
        budget.forget();
        slot.send(request);
        if heartbeat && urgent {
            self.peer_stream.flush.notify_one();
        }
        Enqueued::Queued
    }

    /// Queues a request once the queue has `bytes` of budget and a slot.
    fn wait_for_budget(
        &self,
        queue: &mpsc::Sender<pb::AppendRequest>,
        request: pb::AppendRequest,
        bytes: u32,
    ) -> BoxFuture<'static, bool> {
        let (queue, budget) = (queue.clone(), self.peer_stream.budget.clone());
        let queued = async move {
            let Ok(budget) = budget.acquire_many(bytes).await else { return false };
            let Ok(slot) = queue.reserve().await else { return false };
            budget.forget();
            slot.send(request);
            true
        };
        queued.boxed()
    }

    /// A stream without a peer, with the receiver of its requests and the sender of its responses.
    #[cfg(test)]
    pub fn detached() -> (Self, mpsc::Receiver<pb::AppendRequest>, mpsc::Sender<Box<pb::AppendResult>>) {
        let (appends, sent) = mpsc::channel(64);
        let (respond, responses) = mpsc::channel(64);
        let peer_stream = PeerStream {
            appends: appends.clone(),
            budget: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)),
            closes: appends.clone(),
            heartbeats: appends,
            node_heartbeats: mpsc::channel(1).0,
            flush: Arc::default(),
            routes: Arc::default(),
            vote_checks: Arc::default(),
        };
        (Self { id: 1, peer_stream: Arc::new(peer_stream), responses }, sent, respond)
    }

    /// Tells the peer that the stream has ended. The close may overtake queued requests, so those are
    /// dropped: they would open the stream again.
    pub fn close(&self, group: u32) {
        self.remove_route();
        let request = pb::AppendRequest { group, stream: self.id, close: true, ..Default::default() };
        // If the queue is full, the peer keeps the stream until the connection or the group ends.
        let _ = self.peer_stream.closes.try_send(request);
    }

    fn remove_route(&self) {
        if let Some(routes) = self.peer_stream.routes.lock().as_mut() {
            routes.remove(&self.id);
        }
    }
}

impl Drop for AppendStream {
    fn drop(&mut self) {
        self.remove_route();
    }
}

/// The queue budget that a request takes. One that is larger than the whole queue fills it.
fn budget_for(request: &pb::AppendRequest) -> u32 {
    wire::payload_bytes(&request.entries).min(QUEUE_BYTES_MAX as u64) as u32
}

/// Builds frames from queued entries.
///
/// Requests of streams that have ended are dropped. On a slow link they would delay their own retries, which
/// would then time out too, without end. This costs a lock for each frame and a map lookup for each request.
struct EntryFrames {
    appends: mpsc::Receiver<pb::AppendRequest>,
    budget: Arc<Semaphore>,
    closes: mpsc::Receiver<pb::AppendRequest>,
    routes: Arc<Routes>,
    /// The next frame's requests, and the bytes of their entries.
    requests: Vec<pb::AppendRequest>,
    bytes: u64,
}

impl EntryFrames {
    async fn next(mut self) -> Option<(pb::AppendFrame, Self)> {
        let mut send_at = None;
        loop {
            tokio::select! {
                biased;
                request = self.appends.recv() => {
                    self.push(request?);
                    break;
                }
                request = self.closes.recv(), if !self.is_full() => {
                    self.push(request?);
                    send_at.get_or_insert_with(|| Instant::now() + CLOSE_LINGER);
                }
                () = sleep_until(send_at.unwrap_or_else(Instant::now)), if send_at.is_some() => break,
            }
        }
        // Let runnable tasks add to this frame.
        tokio::task::yield_now().await;
        while !self.is_full()
            && let Ok(request) = self.closes.try_recv().or_else(|_| self.appends.try_recv())
        {
            self.push(request);
        }
        Some((pb::AppendFrame { requests: self.take(), ..Default::default() }, self))
    }

    fn push(&mut self, request: pb::AppendRequest) {
        self.budget.add_permits(budget_for(&request) as usize);
        self.bytes += wire::payload_bytes(&request.entries);
        self.requests.push(request);
    }

    fn is_full(&self) -> bool {
        self.requests.len() >= FRAME_REQUESTS_MAX || self.bytes >= FRAME_BYTES_MAX
    }

    fn take(&mut self) -> Vec<pb::AppendRequest> {
        self.bytes = 0;
        let mut requests = std::mem::take(&mut self.requests);
        if let Some(routes) = self.routes.lock().as_ref() {
            requests.retain(|request| request.close || routes.contains_key(&request.stream));
        }
        requests
    }
}

/// Builds frames from heartbeats, node heartbeats and vote checks. Heartbeats linger unless `flush` is notified.
struct HeartbeatFrames {
    heartbeats: mpsc::Receiver<pb::AppendRequest>,
    node_heartbeats: mpsc::Receiver<pb::Pulse>,
    flush: Arc<Notify>,
    vote_checks: Arc<VoteChecks>,
}

impl HeartbeatFrames {
    async fn next(mut self) -> Option<(pb::AppendFrame, Self)> {
        let mut frame = pb::AppendFrame::default();
        let mut send_at = None;
        loop {
            tokio::select! {
                biased;
                () = self.vote_checks.ready() => break,
                // The urgent heartbeat may have left with the previous frame.
                () = self.flush.notified() => if !frame.requests.is_empty() || !self.heartbeats.is_empty() {
                    break;
                },
                request = self.heartbeats.recv(), if frame.requests.len() < FRAME_REQUESTS_MAX => {
                    frame.requests.push(request?);
                    send_at.get_or_insert_with(|| Instant::now() + HEARTBEAT_LINGER);
                }
                pulse = self.node_heartbeats.recv() => {
                    frame.pulse = Some(pulse?);
                    break;
                }
                () = sleep_until(send_at.unwrap_or_else(Instant::now)), if send_at.is_some() => break,
            }
        }
        coalesce(&mut self.heartbeats, &mut frame.requests, FRAME_REQUESTS_MAX).await;
        // However busy the partitions are, the node heartbeat goes along.
        frame.pulse = frame.pulse.or_else(|| self.node_heartbeats.try_recv().ok());
        frame.vote_check = self.vote_checks.take();
        Some((frame, self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heartbeat(group: u32) -> pb::AppendRequest {
        pb::AppendRequest { group, heartbeat: true, ..Default::default() }
    }

    fn append(bytes: usize) -> pb::AppendRequest {
        let payload = Some(pb::entry::Payload::Command(vec![0; bytes].into()));
        pb::AppendRequest { entries: vec![pb::Entry { payload, log_id: None }], ..Default::default() }
    }

    fn end(group: u32) -> pb::AppendRequest {
        pb::AppendRequest { group, close: true, ..Default::default() }
    }

    fn is_queued(enqueued: &Enqueued) -> bool {
        matches!(enqueued, Enqueued::Queued)
    }

    fn groups(frame: &pb::AppendFrame) -> Vec<u32> {
        frame.requests.iter().map(|request| request.group).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_of_closed_streams_are_dropped() {
        let (peer_stream, mut entries, _heartbeat_frames) = PeerStream::new();
        let [abandoned, live] = [1, 2].map(|id| peer_stream.open_stream(id, 1).unwrap());
        for stream in [&abandoned, &live] {
            assert!(is_queued(&stream.send(pb::AppendRequest { stream: stream.id, ..append(1) }, false)));
        }
        abandoned.close(1);
        let sent = entries.next().await.unwrap().requests;
        let sent: Vec<_> = sent.iter().map(|request| (request.stream, request.close)).collect();
        assert_eq!(sent, [(abandoned.id, true), (live.id, false)]);
        assert_eq!(
            peer_stream.budget.available_permits(),
            QUEUE_BYTES_MAX,
            "both requests returned their budget"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn entries_wait_for_budget_and_heartbeats_do_not() {
        let (peer_stream, mut entries, _heartbeat_frames) = PeerStream::new();
        let stream = peer_stream.open_stream(1, 1).unwrap();
        let largest = stream.send(append(2 * QUEUE_BYTES_MAX), false);
        assert!(is_queued(&largest), "it fits when it is alone");
        let Enqueued::Blocked(mut next) = stream.send(append(1), false) else {
            panic!("the queue is not full")
        };
        assert!(futures::poll!(next.as_mut()).is_pending());
        assert!(is_queued(&stream.send(heartbeat(1), false)));
        entries.next().await.unwrap();
        assert!(next.await);
        peer_stream.close();
        assert!(matches!(stream.send(append(1), false), Enqueued::Disconnected));
    }

    #[test]
    fn an_abandoned_blocked_request_holds_no_budget() {
        let (peer_stream, _entries, _heartbeat_frames) = PeerStream::new();
        let stream = peer_stream.open_stream(1, 1).unwrap();
        for _ in 0..QUEUE_REQUESTS_MAX {
            assert!(is_queued(&stream.send(append(0), false)));
        }
        let Enqueued::Blocked(abandoned) = stream.send(append(10), false) else {
            panic!("the queue has a free slot")
        };
        drop(abandoned);
        assert_eq!(peer_stream.budget.available_permits(), QUEUE_BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_linger_unless_urgent() {
        let (peer_stream, _entries, mut heartbeat_frames) = PeerStream::new();
        let PeerStream { heartbeats, flush, .. } = &*peer_stream;

        let started = Instant::now();
        heartbeats.send(heartbeat(1)).await.unwrap();
        heartbeats.send(heartbeat(2)).await.unwrap();
        assert_eq!(groups(&heartbeat_frames.next().await.unwrap()), [1, 2]);
        assert!(started.elapsed() >= HEARTBEAT_LINGER);

        let started = Instant::now();
        heartbeats.send(heartbeat(3)).await.unwrap();
        heartbeats.send(heartbeat(4)).await.unwrap();
        flush.notify_one();
        assert_eq!(groups(&heartbeat_frames.next().await.unwrap()), [3, 4]);
        assert_eq!(started.elapsed(), Duration::ZERO);

        // The flush was for a heartbeat that has already left, so it produces no frame.
        flush.notify_one();
        let none = tokio::time::timeout(Duration::from_secs(1), heartbeat_frames.next()).await;
        assert!(none.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_close_lingers_briefly_for_entries() {
        let (peer_stream, mut entries, _heartbeat_frames) = PeerStream::new();
        let started = Instant::now();
        peer_stream.closes.send(end(5)).await.unwrap();
        assert!(futures::poll!(entries.next()).is_pending());
        peer_stream.appends.send(append(1)).await.unwrap();
        assert_eq!(groups(&entries.next().await.unwrap()).len(), 1);
        assert_eq!(started.elapsed(), Duration::ZERO);

        peer_stream.closes.send(end(6)).await.unwrap();
        assert_eq!(groups(&entries.next().await.unwrap()), [6]);
        assert!(started.elapsed() >= CLOSE_LINGER);
    }
}
