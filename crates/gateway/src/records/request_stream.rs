//! One client's stream: many requests in flight at once, each with a response under its tag. The `WriteStream` of
//! `evenkeel.v1` is the same with older messages.
//!
//! All of it is one stream of responses, which the client's connection polls. That poll reads the client's
//! requests, queues writes for the brokers and collects their responses, without a task or a timer for each
//! write. A write that succeeds at its leader takes only this path. After a failed attempt it goes on as a
//! unary write does, parked and replayed with the same request id, alongside the others. Gets and the rarer kinds of
//! writes are [calls](super::streamed_calls).
//!
//! An empty request withdraws the one in flight under its tag, as a client cancels a call. It is answered at once, so it
//! also shows a client that its stream works.
//!
//! A message carries whatever responses are ready when the connection polls. Backpressure means not reading:
//! while the [`StreamLoad`] or the calls are at their limit, and while the client reads no responses.
//! [`crate::admission::unread_streams`] handles a client that never does.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_cluster::topology::{SeenLeader, Topology};
use evenkeel_protocol::internal::v1::outcome;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{
    StreamedRequest, StreamedRequests, StreamedResponse, StreamedResponses, streamed_response,
};
use evenkeel_protocol::{NodeId, OPTIONAL_STREAM, PartitionId, partition_under, v3};
use evenkeel_server::http::MemoryPermit;
use evenkeel_server::traces::Span;
use evenkeel_transport::Role;
use foldhash::HashMap;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Code, Request, Status};

use super::attempt::{Attempt, Attempted, Shape, applied};
use super::divided_touches;
use super::partition_loads::{Claim, PartitionLoads};
use super::replay::{Replay, RetryReason};
use super::router::{RESPONSE_GRACE, RESPONSE_USUAL_MAX, Router};
use super::service::RecordsService;
use super::stream_load::StreamLoad;
use super::streamed_calls::{Call, Ended, StreamedCalls, span_of_write};
use super::writes::{Delivery, EncodedCommand, Source, Write};
use crate::admission::budget::Permit;
use crate::admission::deadlines::{less_margin, too_late};
use crate::admission::ingress::Turn;
use crate::admission::limits::{check_request_id, empty_batch};
use crate::admission::unread_streams::DropIfUnread;
use crate::limit::{Full, WRITE_STREAMS};
use crate::links::limiter::Wait;
use crate::links::write_stream::{Completion, Reply};
use crate::metric_definitions::MethodMetrics;
use crate::refusals::Refusal;
use crate::rights::Rights;

/// Most results in one message.
const MESSAGE_RESULTS_MAX: usize = 1_024;
/// Most bytes of calls' responses in one message. The last one may exceed it.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// A stream with this many writes or bytes in flight is a bulk load. Callers that share a client have fewer.
const BULK_WRITES_MIN: usize = 32;
const BULK_BYTES_MIN: usize = 1 << 20;
/// How long the stream waits for leaders before it refuses writes that have none. A failover takes less.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often to scan the writes in flight for deadlines and replaced leaders.
const SCAN_INTERVAL: Duration = RESPONSE_GRACE;

/// A write that has been queued for its partition's leader.
struct InFlight {
    sent: Sent,
    target: NodeId,
    seen: SeenLeader,
    /// At the last scan another broker led its partition. The response may still arrive.
    overtaken: bool,
    /// Dropping this takes the write out of the broker's queue, unless it has left.
    _wanted: Arc<()>,
}

/// Where a request is, so that it can be withdrawn.
enum Place {
    /// In [`RequestStream::in_flight`], under this number.
    Queued(u64),
    /// In a call or a replay.
    Running(AbortHandle),
}

/// What is needed to replay a write and to report its result.
struct Sent {
    tag: u64,
    partition: PartitionId,
    claim: Claim,
    id: RequestId,
    id_given: bool,
    shape: Shape,
    command: EncodedCommand,
    at: Instant,
    deadline: Instant,
    span: Span,
}

type Outcome = Result<outcome::Outcome, Refusal>;

/// The responses to one client's requests. A message comes with the permits of its reads.
pub(crate) struct RequestStream<S> {
    service: Arc<RecordsService>,
    router: Arc<Router>,
    /// Of writes, and of gets.
    metrics: [&'static MethodMetrics; 2],
    /// Whether the stream is left unread while it is full, and during a failover. A bulk load prefers that to errors. But
    /// the age of an unread request is unknown, so for callers that share a stream the excess is refused, as their calls would be.
    is_bulk_load: bool,
    /// `None` once the client sends no more.
    inbound: Option<S>,
    /// Read, but not started yet.
    read: std::vec::IntoIter<StreamedRequest>,
    /// When those reached the gateway, and when the connection's `turn` passed them on.
    arrived_at: Instant,
    read_at: Instant,
    turn: Arc<Turn>,
    /// By number. Numbers only grow.
    in_flight: BTreeMap<u64, InFlight>,
    next_number: u64,
    /// Outcomes of those in flight, so never more than there are of those.
    completions: mpsc::UnboundedReceiver<(u64, Completion)>,
    completions_tx: mpsc::UnboundedSender<(u64, Completion)>,
    ended: Vec<(u64, Completion)>,
    /// One that was withdrawn has no outcome.
    replays: FuturesUnordered<BoxFuture<'static, (Sent, Option<Outcome>)>>,
    /// Since when there have always been some.
    replays_since: Instant,
    load: StreamLoad,
    partition_loads: PartitionLoads,
    /// Of every request in flight, by tag.
    places: HashMap<u64, Place>,
    calls: StreamedCalls,
    results: Vec<StreamedResponse>,
    /// Those of `results`.
    permits: Vec<MemoryPermit>,
    scan: Pin<Box<Sleep>>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    isolated: BoxFuture<'static, ()>,
    /// Why the stream takes no more writes.
    ending: Option<fn() -> Refusal>,
    failure: Option<Status>,
    /// What the client was admitted with. Checked again for each message.
    rights: Rights,
    _open: Permit,
}

impl RecordsService {
    /// Admits a stream. `is_bulk_load` is as in [`RequestStream`].
    pub(crate) async fn open_stream<S>(
        &self,
        request: Request<S>,
        is_bulk_load: bool,
    ) -> Result<DropIfUnread<RequestStream<S>>, Status>
    where
        S: Stream<Item = Result<StreamedRequests, Status>> + Unpin + Send + 'static,
    {
        let rights = self.rights(&request)?;
        // A stream has no end, so each of its requests has a deadline of its own.
        let deadline = Instant::now() + self.router.park_timeout;
        let is_optional = request.metadata().contains_key(OPTIONAL_STREAM);
        // The client of an optional stream falls back to calls, so the limit does not count as reached.
        let half = Full { limit: WRITE_STREAMS, capacity: self.write_streams.capacity() / 2 };
        let streams = &self.write_streams;
        let open = if is_optional { streams.try_acquire_spare().ok_or(half) } else { streams.acquire(1) };
        let open = open.map_err(Refusal::Full)?;
        self.router.partitions_count(deadline).await?;
        self.router.isolation.admit().await?;
        let service = self.this.upgrade().ok_or(Refusal::Stopping)?;
        let turn = request.extensions().get().cloned().unwrap_or_default();
        let stream = RequestStream::new(service, request.into_inner(), rights, turn, is_bulk_load, open);
        Ok(DropIfUnread::new(stream, self.slow_watcher_timeout))
    }
}

impl<S> RequestStream<S>
where
    S: Stream<Item = Result<StreamedRequests, Status>> + Unpin,
{
    /// `open` is held for as long as the stream exists. When the gateway stops, the stream ends once every request
    /// that was read has its response.
    fn new(
        service: Arc<RecordsService>,
        inbound: S,
        rights: Rights,
        turn: Arc<Turn>,
        is_bulk_load: bool,
        open: Permit,
    ) -> Self {
        let (completions_tx, completions) = mpsc::unbounded_channel();
        let router = Arc::clone(&service.router);
        let stopping = service.stopping.clone();
        Self {
            isolated: Box::pin(router.isolation.clone().begun()),
            load: StreamLoad::new(&router.streamed, router.stream_bytes.clone()),
            service,
            router,
            metrics: ["WriteStream", "Get"].map(MethodMetrics::of),
            is_bulk_load,
            inbound: Some(inbound),
            read: Vec::new().into_iter(),
            read_at: Instant::now(),
            arrived_at: Instant::now(),
            turn,
            in_flight: BTreeMap::new(),
            next_number: 0,
            completions,
            completions_tx,
            ended: Vec::new(),
            replays: FuturesUnordered::new(),
            replays_since: Instant::now(),
            partition_loads: PartitionLoads::default(),
            places: HashMap::default(),
            calls: StreamedCalls::new(),
            results: Vec::new(),
            permits: Vec::new(),
            scan: Box::pin(tokio::time::sleep(SCAN_INTERVAL)),
            stopping: Box::pin(stopping.cancelled_owned()),
            ending: None,
            failure: None,
            rights,
            _open: open,
        }
    }

    /// Whether the stream has to wait for responses before it starts another request.
    fn is_full(&self) -> bool {
        self.calls.is_full()
            || self.load.is_full(|| self.read.as_slice().first().map_or(0, Message::encoded_len))
    }

    /// Whether the next request is left unread for now.
    fn is_blocked(&self) -> bool {
        let may_wait =
            self.is_bulk_load || self.read.as_slice().first().is_some_and(|next| next.timeout_ms == 0);
        may_wait && self.is_full()
    }

    /// Whether the next write has no leader and may not join those that wait for one. Then it blocks the
    /// stream: there will be a leader in a moment, unless others have already waited for long.
    fn awaits_failover(&self, topology: &Topology, now: Instant) -> bool {
        let Some(next) = self.read.as_slice().first().filter(|_| self.is_bulk_load) else { return false };
        // The rest of its time is for the writes behind it.
        let wait_max = match next.timeout_ms {
            0 => FAILOVER_WAIT_MAX,
            given => FAILOVER_WAIT_MAX.min(Duration::from_millis(given.into()) * 2 / 3),
        };
        let is_over = now >= self.replays_since + wait_max;
        if is_over
            || self.ending.is_some()
            || topology.partitions_count == 0
            || !self.load.is_full_of_waiting()
        {
            return false;
        }
        let first = next.operations.get(..1).unwrap_or_default();
        let partition = self.service.limits.check_batch(first, self.router.partitioner(topology.owners()));
        partition.is_ok_and(|id| {
            topology.partition(id).is_none_or(|view| view.leader.is_none())
                || self.is_sealed(topology, id, first)
        })
    }

    /// Whether a batch would wait for its partition's child, as others wait for a leader.
    fn is_sealed(
        &self,
        topology: &Topology,
        partition: PartitionId,
        operations: &[v3::BatchOperation],
    ) -> bool {
        let split = topology.partition(partition).and_then(|view| view.split.as_ref());
        let moves = |key: &[u8]| {
            partition_under(self.router.rules().declared(), key, topology.partitions_count) != partition
        };
        split.is_some_and(|split| split.is_sealed())
            && operations.iter().filter_map(v3::BatchOperation::key).any(|key| moves(key))
    }

    /// The deadline of a write that starts `now`. The client's timeout counts from when the write arrived.
    fn deadline(&self, timeout_ms: u32, now: Instant) -> Instant {
        let latest = now + self.router.park_timeout;
        match timeout_ms {
            0 => latest,
            given => latest.min(self.arrived_at + less_margin(Duration::from_millis(given.into()))),
        }
    }

    /// Starts what has been read, and reads on, until the stream is full.
    fn start_requests(&mut self, cx: &mut Context<'_>) {
        loop {
            let now = Instant::now();
            let topology = Arc::clone(&self.router.topology.borrow());
            while self.results.len() < MESSAGE_RESULTS_MAX
                && !self.is_blocked()
                && !self.awaits_failover(&topology, now)
            {
                let is_full = self.is_full();
                let Some(request) = self.read.next() else { break };
                let tag = request.tag;
                let is_get = request.get.is_some();
                if !self.is_bulk_load && is_empty(&request) {
                    self.withdraw(tag, now);
                    continue;
                }
                let claim = self.claim(&request, &topology);
                let fits_reserve =
                    || self.partition_loads.fits_reserve(claim, self.load.share(), topology.partitions_count);
                let started = if is_full && !fits_reserve() {
                    Err(Refusal::GatewayOverloaded)
                } else {
                    self.start(request, claim, &topology, now)
                };
                if let Err(refusal) = started {
                    self.push_result(tag, is_get, Duration::ZERO, Err(refusal));
                }
            }
            if self.read.len() > 0 || self.results.len() >= MESSAGE_RESULTS_MAX || self.is_blocked() {
                return;
            }
            let Some(inbound) = &mut self.inbound else { return };
            match inbound.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    if let Err(denied) = self.rights.refresh() {
                        self.inbound = None;
                        self.failure = Some(denied.into());
                        return;
                    }
                    self.read = message.requests.into_iter();
                    self.arrived_at = self.turn.arrived_at();
                    self.read_at = Instant::now();
                }
                Poll::Ready(Some(Err(status))) => {
                    self.inbound = None;
                    self.failure = Some(status);
                    return;
                }
                Poll::Ready(None) => {
                    self.inbound = None;
                    return;
                }
                Poll::Pending => return,
            }
        }
    }

    /// What a request counts for, by its first key.
    fn claim(&self, request: &StreamedRequest, topology: &Topology) -> Claim {
        let key = request.get.as_ref().map(|get| &get.key).or_else(|| request.operations.first()?.key());
        let key = key.filter(|_| topology.partitions_count > 0);
        let partition = key.map_or(PartitionId(0), |key| self.router.partitioner(topology.owners())(key));
        Claim::new(partition, request.encoded_len())
    }

    /// Answers an empty request. The request that it withdraws gets no response.
    fn withdraw(&mut self, tag: u64, now: Instant) {
        match self.places.remove(&tag) {
            Some(Place::Queued(number)) => {
                if let Some(write) = self.in_flight.remove(&number) {
                    self.end_withdrawn(&write.sent, now);
                }
            }
            Some(Place::Running(handle)) => handle.abort(),
            None => {}
        }
        // No metric counts it: it is no request of the application.
        let result = streamed_response::Result::Error(empty_batch().into());
        self.results.push(StreamedResponse { tag, result: Some(result) });
    }

    /// The partition of a valid write that needs only a hop to its leader. A call serves any other request, or says what
    /// is wrong with it.
    fn partition_of(&self, request: &StreamedRequest, topology: &Topology) -> Option<PartitionId> {
        let StreamedRequest { operations, fence: None, get: None, .. } = request else { return None };
        let needs_call = |given: &v3::BatchOperation| {
            matches!(given.operation, Some(Operation::Get(_) | Operation::Lock(_)))
        };
        if operations.iter().any(needs_call) || divided_touches::is_divisible(operations) {
            return None;
        }
        self.service.limits.check_batch(operations, self.router.partitioner(topology.owners())).ok()
    }

    /// Begins a call, or queues a write for its leader. An error means that nothing was sent.
    fn start(
        &mut self,
        request: StreamedRequest,
        claim: Claim,
        topology: &Topology,
        now: Instant,
    ) -> Result<(), Refusal> {
        if self.load.must_refuse(|| request.encoded_len()) {
            return Err(self.router.stream_bytes.refuse().into());
        }
        if let Some(ending) = self.ending {
            return Err(ending());
        }
        // There are none for a moment when a new cluster is found at the old addresses.
        if topology.partitions_count == 0 {
            return Err(Refusal::NoTopology);
        }
        let deadline = self.deadline(request.timeout_ms, now);
        if self.read_at > too_late(self.arrived_at, deadline) {
            return Err(Refusal::GatewayOverloaded);
        }
        let is_late = now >= deadline;
        let Some(partition) = self.partition_of(&request, topology) else {
            if is_late {
                return Err(Refusal::GatewayOverloaded);
            }
            let tag = request.tag;
            let partition_load = self.partition_loads.begin(claim);
            let handle = self.calls.push(Call { request, deadline, claim, partition_load });
            self.places.insert(tag, Place::Running(handle));
            return Ok(());
        };
        let StreamedRequest { tag, operations, request_id, .. } = request;
        check_request_id(request_id.as_ref())?;
        self.rights.require(Role::Write)?;
        self.rights.check_batch(&operations)?;
        let (leader, seen) = topology
            .partition(partition)
            .map_or((None, (None, None)), |view| (Replay::default().target(view), view.seen()));
        if leader.is_none() && (is_late || self.load.is_full_of_waiting()) {
            return Err(Refusal::Unavailable { partition, last: RetryReason::NoLeader.label() });
        }
        if topology.grown.is_some()
            && self.is_sealed(topology, partition, &operations)
            && self.load.is_full_of_waiting()
        {
            return Err(Refusal::Unavailable { partition, last: RetryReason::Misrouted.label() });
        }
        if is_late {
            return Err(Refusal::BrokerOverloaded { partition, pause: Duration::ZERO });
        }
        let id = request_id.unwrap_or_else(|| self.router.lanes.take().id());
        let shape = Shape::of(&operations);
        let mut span = span_of_write();
        span.set("evenkeel.partition", partition.0);
        let trace = evenkeel_server::traces::command::field(span.context()).into();
        let origin = self.rights.origin();
        let command = Write { operations, request_id, fence: None, origin, deadline }.into_command(id, trace);
        let command = self.router.encoded(partition, command, Source::Stream, origin).inspect_err(|_| {
            if request_id.is_none() {
                self.router.lanes.settle(id);
            }
        })?;
        self.load.begin(command.bytes.len());
        self.partition_loads.begin(claim);
        let sent = Sent {
            tag,
            partition,
            claim,
            id,
            id_given: request_id.is_some(),
            shape,
            command,
            at: now,
            deadline,
            span,
        };
        // A replay waits for the cluster version, or refuses the write.
        let Some(target) = leader.filter(|_| sent.command.requirements.check(topology).is_ok()) else {
            self.replay(sent, None);
            return Ok(());
        };
        let number = self.next_number;
        self.next_number += 1;
        let wanted = Arc::new(());
        let reply =
            Reply::Numbered { replies: self.completions_tx.clone(), number, wanted: Arc::downgrade(&wanted) };
        let wait = Wait { origin, from: now, until: sent.deadline };
        let is_bulk = self.in_flight.len() >= BULK_WRITES_MIN || self.load.bytes() >= BULK_BYTES_MIN;
        let queued = (self.router.links.get(target)).is_some_and(|link| {
            link.queue_write(partition, sent.command.bytes.clone(), sent.command.cost, is_bulk, wait, reply)
        });
        if queued {
            self.places.insert(tag, Place::Queued(number));
            self.in_flight.insert(number, InFlight { sent, target, seen, overtaken: false, _wanted: wanted });
        } else {
            self.replay_after(sent, target, seen, RetryReason::NotSent);
        }
        Ok(())
    }

    /// Lets a write go on as a unary one does.
    fn replay(&mut self, mut sent: Sent, first: Option<Attempted>) {
        if self.replays.is_empty() {
            self.replays_since = Instant::now();
        }
        self.load.begin_waiting(sent.command.bytes.len());
        let router = Arc::clone(&self.router);
        let (handle, withdrawal) = AbortHandle::new_pair();
        self.places.insert(sent.tag, Place::Running(handle));
        self.replays.push(Box::pin(async move {
            let mut delivery = Delivery::new(sent.partition, &sent.command, sent.deadline, Source::Stream);
            let delivered = router.send_to_owner(&mut delivery, sent.id, sent.id_given, first);
            let outcome = Abortable::new(delivered, withdrawal).await.ok();
            sent.partition = delivery.partition;
            drop(delivery);
            (sent, outcome)
        }));
    }

    fn replay_after(&mut self, sent: Sent, target: NodeId, seen: SeenLeader, reason: RetryReason) {
        let attempt = Attempt::Retry(reason);
        self.replay(sent, Some(Attempted { target: Some(target), seen, attempt }));
    }

    fn collect_completions(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while self.results.len() < MESSAGE_RESULTS_MAX {
            let limit = MESSAGE_RESULTS_MAX - self.results.len();
            let mut ended = std::mem::take(&mut self.ended);
            let Poll::Ready(_) = self.completions.poll_recv_many(cx, &mut ended, limit) else { break };
            for (number, end) in ended.drain(..) {
                // Otherwise it has been replayed in the meantime.
                let Some(InFlight { sent, target, seen, .. }) = self.in_flight.remove(&number) else {
                    continue;
                };
                match Attempt::from(end) {
                    Attempt::Known(outcome) => self.end(sent, Ok(outcome), now),
                    Attempt::Refused(refusal) => self.end(sent, Err(refusal), now),
                    Attempt::Retry(RetryReason::Overloaded(pause)) => {
                        let refusal = Refusal::BrokerOverloaded { partition: sent.partition, pause };
                        self.end(sent, Err(refusal), now);
                    }
                    attempt => self.replay(sent, Some(Attempted { target: Some(target), seen, attempt })),
                }
            }
            self.ended = ended;
        }
        while self.results.len() < MESSAGE_RESULTS_MAX {
            let Poll::Ready(Some((sent, outcome))) = self.replays.poll_next_unpin(cx) else { break };
            self.load.end_waiting(sent.command.bytes.len());
            match outcome {
                Some(outcome) => self.end(sent, outcome, now),
                None => self.end_withdrawn(&sent, now),
            }
        }
    }

    fn collect_calls(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        let mut bytes = 0;
        while self.results.len() < MESSAGE_RESULTS_MAX
            && bytes < MESSAGE_BYTES_MAX
            && let Some(Ended { tag, is_get, began, claim, result }) = self.calls.poll_next(cx)
        {
            self.partition_loads.end(claim);
            let took = now.saturating_duration_since(began);
            let Some(result) = result else {
                self.metrics[usize::from(is_get)].record(Code::Cancelled, took);
                continue;
            };
            self.places.remove(&tag);
            let result = result.map(|(response, permit)| {
                bytes += response.encoded_len();
                self.permits.extend(permit);
                response
            });
            self.push_result(tag, is_get, took, result);
        }
    }

    /// Gives up on attempts whose leader was replaced some time ago, or whose deadline has passed. Its timer
    /// also wakes a stream that may have more in flight because others have less.
    fn scan(&mut self, cx: &mut Context<'_>) {
        while !self.load.is_idle() && self.scan.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            self.scan.as_mut().reset(now + SCAN_INTERVAL);
            let topology = Arc::clone(&self.router.topology.borrow());
            let mut given_up = Vec::new();
            for (number, write) in &mut self.in_flight {
                // All later ones are younger.
                if now < write.sent.at + RESPONSE_USUAL_MAX {
                    break;
                }
                let view = topology.partition(write.sent.partition);
                let replaced = view.is_some_and(|view| view.is_led_by_other(write.target, write.seen));
                if now >= write.sent.deadline || (replaced && write.overtaken) {
                    given_up.push(*number);
                }
                write.overtaken = replaced;
            }
            for number in given_up {
                let Some(InFlight { sent, target, seen, .. }) = self.in_flight.remove(&number) else {
                    continue;
                };
                self.replay_after(sent, target, seen, RetryReason::NoResponse);
            }
        }
    }

    fn end(&mut self, mut sent: Sent, outcome: Outcome, now: Instant) {
        if let Err(refusal) = &outcome {
            sent.span.fail(|| refusal.to_string());
        }
        self.router.outcomes.record(sent.partition, sent.command.bytes.len(), sent.at, &outcome);
        self.load.end(sent.command.bytes.len());
        self.partition_loads.end(sent.claim);
        self.places.remove(&sent.tag);
        if !sent.id_given && !matches!(outcome, Err(Refusal::OutcomeUnknown { .. })) {
            self.router.lanes.settle(sent.id);
        }
        let cluster = self.router.cluster_uuid();
        let written = outcome
            .and_then(|outcome| applied(outcome, cluster))
            .and_then(|applied| sent.shape.response(sent.partition, sent.id, applied, cluster))
            .map(streamed_response::Result::Written);
        self.push_result(sent.tag, false, now.saturating_duration_since(sent.at), written);
    }

    /// It may still be applied, so a request id of the gateway's own is not used again.
    fn end_withdrawn(&mut self, sent: &Sent, now: Instant) {
        self.load.end(sent.command.bytes.len());
        self.partition_loads.end(sent.claim);
        self.metrics[0].record(Code::Cancelled, now.saturating_duration_since(sent.at));
    }

    fn push_result(
        &mut self,
        tag: u64,
        is_get: bool,
        took: Duration,
        result: Result<streamed_response::Result, Refusal>,
    ) {
        // The call that follows counts in its place.
        if !matches!(result, Ok(streamed_response::Result::TooLarge(_))) {
            self.metrics[usize::from(is_get)]
                .record(result.as_ref().map_or_else(Refusal::code, |_| Code::Ok), took);
        }
        let result = result.unwrap_or_else(|refusal| {
            self.router.outcomes.refused(&refusal);
            streamed_response::Result::Error(refusal.into())
        });
        self.results.push(StreamedResponse { tag, result: Some(result) });
    }
}

fn is_empty(request: &StreamedRequest) -> bool {
    let StreamedRequest { operations, request_id, fence, get, .. } = request;
    operations.is_empty() && request_id.is_none() && fence.is_none() && get.is_none()
}

impl<S> Drop for RequestStream<S> {
    /// Counts the requests whose client has left before their responses.
    fn drop(&mut self) {
        let mut left = self.calls.in_flight;
        left[0] += self.in_flight.len() + self.replays.len();
        self.read.by_ref().for_each(|request| left[usize::from(request.get.is_some())] += 1);
        for (metrics, count) in self.metrics.into_iter().zip(left) {
            (0..count).for_each(|_| metrics.record(Code::Cancelled, self.read_at.elapsed()));
        }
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
            if let Some(ending) = this.ending.filter(|_| this.inbound.is_some()) {
                this.failure = Some(ending().into());
            }
        }
        this.collect_completions(cx);
        this.collect_calls(cx);
        this.start_requests(cx);
        this.calls.start(&this.service, &this.rights);
        this.scan(cx);
        if !this.replays.is_empty() {
            // Polls those that have only just begun.
            this.collect_completions(cx);
        }
        if !this.results.is_empty() {
            let responses = std::mem::take(&mut this.results);
            let permits = std::mem::take(&mut this.permits);
            let permit = (!permits.is_empty()).then(|| Arc::new(permits) as MemoryPermit);
            return Poll::Ready(Some(Ok((StreamedResponses { responses }, permit))));
        }
        let is_idle = this.load.is_idle() && this.calls.in_flight == [0; 2] && this.read.len() == 0;
        if (this.inbound.is_none() || this.ending.is_some()) && is_idle {
            debug_assert!(this.in_flight.is_empty() && this.replays.is_empty(), "every write gets a result");
            return Poll::Ready(this.failure.take().map(Err));
        }
        Poll::Pending
    }
}

#[cfg(test)]
#[path = "request_stream_tests.rs"]
mod tests;
