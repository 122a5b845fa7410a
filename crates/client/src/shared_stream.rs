//! Gives each [lane](crate::lane) its streams, its connections and its ticks.
//!
//! Each call has to be set up and torn down by client and gateway, which costs them more than the request itself. So the
//! gets and writes of all callers share a stream. The tasks here hold no handle of the client, and end with the last.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use crate::connection::Link;
use crate::credentials::{Credentials, Identity};
use crate::error::{Retry, is_exhausted, retry_advice};
use crate::gateways::{Gateways, Route};
use crate::lane::{Effects, Lane, TICK};
use crate::request_stream::{Exit, Outcome, Request, RequestStream, StreamFailure, StreamId};
use crate::rpc::{new_request, requests};
use crate::silence::with_progress;

/// A larger request takes a stream on a connection of its own, since others would wait for it.
pub(crate) const SMALL_BYTES_MAX: usize = 64 << 10;

/// All lanes of a client, by offset: how many gateways have turned a call away.
pub(crate) struct Lanes(Vec<LanesAtOffset>);

struct LanesAtOffset {
    /// One for each connection for calls.
    small: Vec<Arc<SharedLane>>,
    large: Arc<SharedLane>,
}

impl std::fmt::Debug for Lanes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lanes").finish_non_exhaustive()
    }
}

impl Lanes {
    /// Opens nothing yet. Streams run in the present runtime, as the client's connections do.
    pub(crate) fn new(gateways: &Arc<Gateways>, credentials: &Credentials, silence_max: Duration) -> Self {
        let lane = |offset, route| {
            Arc::new_cyclic(|lane| {
                let io = LaneIo {
                    lane: Weak::clone(lane),
                    gateways: Arc::clone(gateways),
                    credentials: credentials.clone(),
                    runtime: Handle::current(),
                    offset,
                    route,
                    streams: BTreeMap::new(),
                };
                let state = Mutex::new(Lane::new(io, silence_max));
                SharedLane { state, is_ticking: AtomicBool::new(false), runtime: Handle::current() }
            })
        };
        let at_offset = |offset| LanesAtOffset {
            small: gateways.call_routes().map(|route| lane(offset, route)).collect(),
            large: lane(offset, Route::LARGE_WRITES),
        };
        Self((0..gateways.count()).map(at_offset).collect())
    }

    /// The lane of a request of this size, whose home is so many gateways after the current one.
    pub(crate) fn select(&self, route: Route, offset: usize, bytes: usize) -> &Arc<SharedLane> {
        let LanesAtOffset { small, large } = &self.0[offset % self.0.len()];
        if bytes > SMALL_BYTES_MAX { large } else { &small[route.connection % small.len()] }
    }
}

pub(crate) struct SharedLane {
    state: Mutex<Lane<LaneIo>>,
    /// It changes only while `state` is locked.
    is_ticking: AtomicBool,
    runtime: Handle,
}

impl SharedLane {
    /// Makes one attempt on a stream. If the caller leaves while the request may be applied, this sets `doubt`.
    pub(crate) async fn exchange(
        self: &Arc<Self>,
        message: Arc<StreamedRequest>,
        bytes: usize,
        began: Instant,
        deadline: Instant,
        doubt: &AtomicBool,
    ) -> Outcome {
        let (request, outcome) = Request::new(message, bytes, began, deadline);
        let tag = self.lock_and_tick().enqueue(request, began);
        let mut waiting = Waiting { lane: self, tag: Some(tag), outcome, doubt };
        if let Ok(Ok(outcome)) = timeout_at(deadline, &mut waiting.outcome).await {
            waiting.tag = None;
            return outcome;
        }
        waiting.give_up()
    }

    /// As [`Lane::replace`].
    pub(crate) fn replace(self: &Arc<Self>, stream: StreamId) {
        self.lock_and_tick().replace(stream, Instant::now());
    }

    /// Watches for silence on behalf of a single call, until the result is dropped.
    pub(crate) fn watch_for_single(self: &Arc<Self>) -> SingleCall<'_> {
        self.lock_and_tick().begin_single();
        SingleCall { lane: self, succeeded_after: None }
    }

    /// Also gives the lane its ticks, for as long as it needs them.
    fn lock_and_tick(self: &Arc<Self>) -> MutexGuard<'_, Lane<LaneIo>> {
        let state = self.state.lock();
        if !self.is_ticking.swap(true, Relaxed) {
            let lane = Arc::downgrade(self);
            self.runtime.spawn(async move {
                sleep(TICK).await;
                while lane.upgrade().is_some_and(|lane| lane.tick()) {
                    sleep(TICK).await;
                }
            });
        }
        state
    }

    fn tick(&self) -> bool {
        let mut state = self.state.lock();
        let needs_more = state.tick(Instant::now());
        self.is_ticking.store(needs_more, Relaxed);
        needs_more
    }
}

/// A caller's wait for a request.
struct Waiting<'a> {
    lane: &'a SharedLane,
    /// `None` once the caller has the outcome.
    tag: Option<u64>,
    outcome: oneshot::Receiver<Outcome>,
    doubt: &'a AtomicBool,
}

impl Waiting<'_> {
    fn give_up(&mut self) -> Outcome {
        if let Some(tag) = self.tag.take() {
            self.lane.state.lock().abandon(tag, Instant::now());
        }
        // The lane has sent an outcome by now. Without one, nothing would be known.
        self.outcome.try_recv().unwrap_or(Outcome { exit: Exit::Unanswered, sends: 1, was_lost: true })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.tag.is_some() {
            let Outcome { exit, was_lost, .. } = self.give_up();
            self.doubt.fetch_or(was_lost || matches!(exit, Exit::Response { .. }), Relaxed);
        }
    }
}

/// A single call for which a lane watches.
pub(crate) struct SingleCall<'a> {
    lane: &'a SharedLane,
    succeeded_after: Option<Duration>,
}

impl SingleCall<'_> {
    pub(crate) fn succeeded_after(mut self, took: Duration) {
        self.succeeded_after = Some(took);
    }
}

impl Drop for SingleCall<'_> {
    fn drop(&mut self) {
        self.lane.state.lock().end_single(self.succeeded_after);
    }
}

/// Performs the effects of one lane.
struct LaneIo {
    lane: Weak<SharedLane>,
    gateways: Arc<Gateways>,
    credentials: Credentials,
    runtime: Handle,
    /// The lane's home is so many gateways after the client's current one.
    offset: usize,
    /// Says which connection it uses at any gateway.
    route: Route,
    streams: BTreeMap<StreamId, StreamIo>,
}

/// Dropping it cancels the stream.
struct StreamIo {
    link: Link,
    /// Whether nothing else uses `link` until it is adopted.
    has_own_link: bool,
    /// Wakes the connection, which polls [`Outgoing`].
    sender: Arc<AtomicWaker>,
    receiver: JoinHandle<()>,
}

impl Drop for StreamIo {
    fn drop(&mut self) {
        self.receiver.abort();
        self.sender.wake();
    }
}

impl Effects for LaneIo {
    fn gateways_count(&self) -> usize {
        self.gateways.count()
    }

    fn home(&self) -> usize {
        self.gateways.choice().after_current(self.offset)
    }

    fn after(&self, gateway: usize) -> usize {
        self.gateways.choice().after(gateway, 1)
    }

    fn identity(&self) -> Identity {
        self.credentials.current()
    }

    fn open(&mut self, stream: &RequestStream, needs_new_connection: bool) {
        // A new connection must not end with the runtime of whichever caller has caused it.
        let _runtime = self.runtime.enter();
        let route = self.route.at(stream.gateway);
        let connection = self.gateways.connection(route);
        let link = if needs_new_connection { connection.new_link() } else { connection.link() };
        let sender = Arc::<AtomicWaker>::default();
        let (lane, id) = (Weak::clone(&self.lane), stream.id);
        let outgoing = Outgoing { lane: Weak::clone(&lane), id, sender: Arc::clone(&sender) };
        let mut request = with_progress(new_request(outgoing));
        stream.identity.present(request.metadata_mut());
        let (gateways, used) = (Arc::clone(&self.gateways), link.clone());
        let receiver = self.runtime.spawn(async move {
            let ended = receive(&lane, id, used.channel.clone(), request).await;
            let status = ended.err().unwrap_or_else(|| Status::unavailable("the gateway ended the stream"));
            let tls_problem = gateways.tls_failure(route, &used, &status);
            if retry_advice(&status) != Retry::Never && !is_exhausted(&status) {
                gateways.search(route);
            }
            tracing::debug!(route.gateway, %status, "a stream of requests has ended");
            if let Some(lane) = lane.upgrade() {
                let failure = StreamFailure { gateway: route.gateway, status, tls_problem };
                lane.state.lock().ended(id, &failure, Instant::now());
            }
        });
        self.streams.insert(id, StreamIo { link, has_own_link: needs_new_connection, sender, receiver });
    }

    fn wake(&self, stream: StreamId) {
        if let Some(io) = self.streams.get(&stream) {
            io.sender.wake();
        }
    }

    fn adopt(&mut self, stream: &RequestStream) {
        if let Some(io) = self.streams.get(&stream.id).filter(|io| io.has_own_link) {
            self.gateways.connection(self.route.at(stream.gateway)).replace(io.link.clone());
        }
        if self.offset == 0 {
            self.gateways.choice().adopt(stream.gateway);
        }
    }

    fn declare_silent(&mut self, stream: &RequestStream) {
        if let Some(io) = self.streams.get(&stream.id) {
            self.gateways.declare_silent(self.route.at(stream.gateway), &io.link);
        }
    }

    fn close(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }
}

/// Opens a stream, and hands out its responses until it ends. tonic delivers every message before the status.
async fn receive(
    lane: &Weak<SharedLane>,
    id: StreamId,
    channel: Channel,
    request: tonic::Request<Outgoing>,
) -> Result<(), Status> {
    let mut responses = requests(channel).stream(request).await?.into_inner();
    while let Some(message) = responses.message().await?
        && let Some(lane) = lane.upgrade()
    {
        lane.state.lock().received(id, message, Instant::now());
    }
    Ok(())
}

/// What a stream sends. Its connection polls it as fast as flow control allows.
struct Outgoing {
    lane: Weak<SharedLane>,
    id: StreamId,
    sender: Arc<AtomicWaker>,
}

impl Stream for Outgoing {
    type Item = StreamedRequests;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamedRequests>> {
        self.sender.register(cx.waker());
        match self.lane.upgrade().and_then(|lane| lane.state.lock().take(self.id, Instant::now())) {
            Some(requests) if requests.is_empty() => Poll::Pending,
            requests => Poll::Ready(requests.map(|requests| StreamedRequests { requests })),
        }
    }
}
