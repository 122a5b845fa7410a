//! One client's stream: many requests in flight at once, each with a response under its tag.
//!
//! All of it is one stream of responses, which the client's connection polls. That poll takes requests from the
//! [`Inbox`], starts each as a [plain write](writes) or as a [call](calls), and puts what
//! has ended into the [`Outbox`].
//!
//! An empty request withdraws the one in flight under its tag, as a client cancels a call. It is answered at once, so it
//! also shows a client that its stream works.
//!
//! A message carries whatever responses are ready when the connection polls. Backpressure means not reading:
//! while the writes or the calls are at their limit, and while the client reads no responses.
//! [`crate::admission::unread_streams`] handles a client that never does.
//!
//! A client that asks for progress gets a [paced](pacing) stream instead. That is always read, and tells its client how
//! much to send.

mod calls;
mod inbox;
mod load;
mod outbox;
mod pacing;
mod partition_loads;
mod writes;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, StreamedRequest, StreamedRequests, StreamedResponses};
use evenkeel_protocol::{OPTIONAL_STREAM, PartitionId};
use evenkeel_server::http::MemoryPermit;
use futures::Stream;
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::{Instant, sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Request, Status};

use self::calls::{Call, StreamedCalls};
use self::inbox::Inbox;
use self::outbox::{Ended, Outbox};
use self::pacing::Pacing;
use self::partition_loads::{Claim, PartitionLoads};
use self::writes::{PlainWrite, StreamedWrites};
use crate::admission::budget::Permit;
use crate::admission::ingress::Turn;
use crate::admission::unread_streams::DropIfUnread;
use crate::limit::{Full, WRITE_STREAMS};
use crate::progress;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;
use crate::rights::Rights;

/// A gateway that hears no majority opens a paced stream this late, so that the client's next one opens first if that
/// reaches a better gateway. It still serves, because the majority may be down.
const CUT_OFF_WAIT: Duration = Duration::from_millis(250);

/// The responses to one client's requests. A message comes with the permits of its reads.
pub(crate) struct RequestStream<S> {
    service: Arc<RecordsService>,
    /// What the client was admitted with. Checked again for each message.
    rights: Rights,
    inbox: Inbox<S>,
    writes: StreamedWrites,
    calls: StreamedCalls,
    /// Of both the writes and the calls.
    partition_loads: PartitionLoads,
    outbox: Outbox,
    /// Set if the client has asked for progress.
    pacing: Option<Pacing>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    isolated: BoxFuture<'static, ()>,
    /// Why the stream takes no more requests.
    ending: Option<fn() -> Refusal>,
    /// What the stream ends with.
    failure: Option<Status>,
    _open: Permit,
}

impl RecordsService {
    /// Admits a stream.
    pub(crate) async fn open_stream<S>(
        &self,
        request: Request<S>,
    ) -> Result<DropIfUnread<RequestStream<S>>, Status>
    where
        S: Stream<Item = Result<StreamedRequests, Status>> + Unpin + Send + 'static,
    {
        let rights = self.rights(&request)?;
        let is_paced = progress::is_asked_for(request.metadata().as_ref());
        // A paced stream waits for no broker, because its client would take that for silence.
        let open = if is_paced {
            self.client_streams.acquire(1).map_err(Refusal::Full)?
        } else {
            self.admit_unpaced(request.metadata().contains_key(OPTIONAL_STREAM)).await?
        };
        self.router.isolation.admit().await?;
        if is_paced && self.router.links.lacks_majority() {
            sleep(CUT_OFF_WAIT).await;
        }
        let service = self.this.upgrade().ok_or(Refusal::Stopping)?;
        let turn = request.extensions().get().cloned().unwrap_or_default();
        let pacing = is_paced.then(|| Pacing::new(request.extensions().get().cloned().unwrap_or_default()));
        let mut stream = RequestStream::new(service, request.into_inner(), rights, turn, open);
        stream.pacing = pacing;
        let stream = DropIfUnread::new(stream, self.slow_watcher_timeout);
        Ok(if is_paced { stream.charged_to(self.write_streams.clone()) } else { stream })
    }

    /// Waits for the first broker.
    async fn admit_unpaced(&self, is_optional: bool) -> Result<Permit, Refusal> {
        // The client of an optional stream falls back to calls, so the limit does not count as reached.
        let half = Full { limit: WRITE_STREAMS, capacity: self.write_streams.capacity() / 2 };
        let streams = &self.write_streams;
        let open = if is_optional { streams.try_acquire_spare().ok_or(half) } else { streams.acquire(1) };
        let open = open.map_err(Refusal::Full)?;
        self.router.partitions_count(Instant::now() + self.router.park_timeout).await?;
        Ok(open)
    }
}

impl<S> RequestStream<S>
where
    S: Stream<Item = Result<StreamedRequests, Status>> + Unpin,
{
    /// `open` is held for as long as the stream exists. When the gateway stops, the stream ends once every request
    /// that was read has its response.
    fn new(service: Arc<RecordsService>, inbound: S, rights: Rights, turn: Arc<Turn>, open: Permit) -> Self {
        let router = &service.router;
        Self {
            inbox: Inbox::new(inbound, &rights, turn),
            rights,
            writes: StreamedWrites::new(Arc::clone(router)),
            calls: StreamedCalls::new(),
            partition_loads: PartitionLoads::default(),
            outbox: Outbox::new(Arc::clone(router)),
            pacing: None,
            stopping: Box::pin(service.stopping.clone().cancelled_owned()),
            isolated: Box::pin(router.isolation.clone().begun()),
            ending: None,
            failure: None,
            _open: open,
            service,
        }
    }

    /// Whether the stream has to wait for responses before it starts another request.
    fn is_full(&self) -> bool {
        self.calls.is_full() || self.writes.load.is_full(|| self.inbox.peek().map_or(0, Message::encoded_len))
    }

    /// Whether the next request is left unread for now. One that has a timeout is refused instead, as its call would be,
    /// because the age of the unread requests behind it would be unknown.
    fn is_blocked(&self) -> bool {
        self.pacing.is_none() && self.inbox.peek().is_some_and(|next| next.timeout_ms == 0) && self.is_full()
    }

    /// Starts what has been read, and reads on, until the stream is full.
    fn start_requests(&mut self, cx: &mut Context<'_>) {
        loop {
            let now = Instant::now();
            let topology = Arc::clone(&self.service.router.topology.borrow());
            while !self.outbox.is_full() && !self.is_blocked() {
                let is_full = self.is_full();
                let Some(request) = self.inbox.read.next() else { break };
                let tag = request.tag;
                let is_get = request.get.is_some();
                if is_empty(&request) {
                    self.withdraw(tag, now);
                } else if let Err(refusal) = self.start(request, is_full, &topology, now) {
                    self.outbox.refuse(tag, is_get, Duration::ZERO, refusal);
                }
            }
            if self.inbox.peek().is_some() || self.outbox.is_full() {
                return;
            }
            match self.inbox.poll_message(cx, &mut self.rights) {
                Poll::Ready(Some(Ok(()))) => {}
                Poll::Ready(Some(Err(status))) => {
                    self.failure = Some(status);
                    return;
                }
                Poll::Ready(None) | Poll::Pending => return,
            }
        }
    }

    /// Answers an empty request. The request that it withdraws gets no response.
    fn withdraw(&mut self, tag: u64, now: Instant) {
        self.calls.withdraw(tag);
        if let Some(ended) = self.writes.withdraw(tag) {
            self.end(ended, now);
        }
        self.outbox.answer_empty(tag);
    }

    /// Begins a call or a plain write. An error means that nothing was sent.
    fn start(
        &mut self,
        request: StreamedRequest,
        is_full: bool,
        topology: &Topology,
        now: Instant,
    ) -> Result<(), Refusal> {
        let router = &self.service.router;
        let claim = self.claim(&request, topology, now);
        let load = &self.writes.load;
        if is_full && !self.partition_loads.fits_reserve(claim, load.share(), topology.partitions_count) {
            return Err(Refusal::GatewayOverloaded);
        }
        if load.must_refuse(|| request.encoded_len()) {
            return Err(router.stream_bytes.refuse().into());
        }
        if let Some(ending) = self.ending {
            return Err(ending());
        }
        // There are none for a moment when a new cluster is found at the old addresses.
        if topology.partitions_count == 0 {
            return Err(Refusal::NoTopology);
        }
        let deadline = self.inbox.deadline(request.timeout_ms, now + router.park_timeout)?;
        // A call also says what is wrong with a write that is not valid.
        let plain = is_plain_write(&request).then(|| self.partition_of(&request.operations, topology));
        match plain.flatten() {
            Some(partition) => {
                let write = PlainWrite { request, partition, claim, deadline };
                self.writes.start(write, &self.rights, topology, now)?;
                self.partition_loads.begin(claim);
            }
            None if now >= deadline => return Err(Refusal::GatewayOverloaded),
            None => {
                let partition_load = self.partition_loads.begin(claim);
                self.calls.push(Call { request, deadline, claim, partition_load });
            }
        }
        if let Some(pacing) = &mut self.pacing {
            pacing.window.begin(claim);
        }
        Ok(())
    }

    /// What a request counts for, by its first key.
    fn claim(&self, request: &StreamedRequest, topology: &Topology, now: Instant) -> Claim {
        let key = request.get.as_ref().map(|get| &get.key).or_else(|| request.operations.first()?.key());
        let key = key.filter(|_| topology.partitions_count > 0);
        let partition =
            key.map_or(PartitionId(0), |key| self.service.router.partitioner(topology.owners())(key));
        Claim::new(partition, request.encoded_len(), now)
    }

    /// `None` unless the batch is valid.
    fn partition_of(&self, operations: &[BatchOperation], topology: &Topology) -> Option<PartitionId> {
        self.service.limits.check_batch(operations, self.service.router.partitioner(topology.owners())).ok()
    }

    fn collect_writes(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while !self.outbox.is_full()
            && let Some(ended) = self.writes.poll_next(cx)
        {
            self.end(ended, now);
        }
    }

    fn collect_calls(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while !self.outbox.is_full()
            && !self.outbox.is_full_of_reads()
            && let Some(ended) = self.calls.poll_next(cx)
        {
            self.end(ended, now);
        }
    }

    fn end(&mut self, ended: Ended, now: Instant) {
        self.partition_loads.end(ended.claim);
        if let Some(pacing) = &mut self.pacing {
            pacing.window.end(ended.claim);
        }
        self.outbox.end(ended, now);
    }

    /// The responses that are ready, or else an empty message if a paced stream is due to show progress.
    fn next_message(&mut self, cx: &mut Context<'_>) -> Option<(StreamedResponses, Option<MemoryPermit>)> {
        self.outbox.count_for(self.rights.name());
        let ready = self.outbox.take();
        let Some(pacing) = &mut self.pacing else { return ready };
        let is_cut_off = || self.service.router.links.lacks_majority();
        let (mut message, permit) =
            ready.or_else(|| pacing.is_progress_due(cx, is_cut_off).then(Default::default))?;
        message.window = pacing.send(self.writes.load.capacity(), self.writes.replaying());
        Some((message, permit))
    }
}

fn is_empty(request: &StreamedRequest) -> bool {
    let StreamedRequest { operations, request_id, fence, get, .. } = request;
    operations.is_empty() && request_id.is_none() && fence.is_none() && get.is_none()
}

/// Whether it needs only a hop to its leader.
fn is_plain_write(request: &StreamedRequest) -> bool {
    let StreamedRequest { operations, fence: None, get: None, .. } = request else { return false };
    let needs_call =
        |given: &BatchOperation| matches!(given.operation, Some(Operation::Get(_) | Operation::Lock(_)));
    !operations.iter().any(needs_call)
}

impl<S> Drop for RequestStream<S> {
    /// Counts the requests whose client has left before their responses.
    fn drop(&mut self) {
        let mut left = self.calls.in_flight;
        left[0] += self.writes.in_flight();
        self.inbox.read.by_ref().for_each(|request| left[usize::from(request.get.is_some())] += 1);
        for (is_get, count) in [false, true].into_iter().zip(left) {
            (0..count).for_each(|_| self.outbox.count_cancelled(is_get, self.inbox.read_at.elapsed()));
        }
        self.outbox.count_for(self.rights.name());
    }
}

impl<S> Stream for RequestStream<S>
where
    S: Stream<Item = Result<StreamedRequests, Status>> + Unpin,
{
    type Item = Result<(StreamedResponses, Option<MemoryPermit>), Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        // Reads on until every write has its result: a client that is refused tries another gateway at once.
        if this.ending.is_none() {
            if this.stopping.as_mut().poll(cx).is_ready() {
                this.ending = Some(|| Refusal::Stopping);
            } else if this.isolated.as_mut().poll(cx).is_ready() {
                this.ending = Some(|| Refusal::Isolated);
            }
            // A client that sends nothing more has lost nothing.
            if let Some(ending) = this.ending.filter(|_| this.inbox.is_open()) {
                this.failure = Some(ending().into());
            }
        }
        this.collect_writes(cx);
        this.collect_calls(cx);
        this.start_requests(cx);
        this.calls.start(&this.service, &this.rights);
        this.writes.scan(cx);
        if this.writes.replaying() > 0 {
            // Polls those that have only just begun.
            this.collect_writes(cx);
        }
        if let Some(message) = this.next_message(cx) {
            return Poll::Ready(Some(Ok(message)));
        }
        let is_idle =
            this.writes.load.is_idle() && this.calls.in_flight == [0; 2] && this.inbox.peek().is_none();
        if (!this.inbox.is_open() || this.ending.is_some()) && is_idle {
            debug_assert_eq!(this.writes.in_flight(), 0, "every write gets a result");
            return Poll::Ready(this.failure.take().map(Err));
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests;
