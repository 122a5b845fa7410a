//! The writes of a stream that need only a hop to their leader.
//!
//! The stream's own poll queues them for the brokers and collects their responses, without a task or a timer for each.
//! As [calls](super::calls), imports and puts would lose about a tenth of their rate. After a failed attempt, a
//! write goes on as a unary one does: it is parked and replayed with the same request id, alongside the others.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_cluster::topology::{SeenLeader, Topology};
use evenkeel_protocol::internal::v1::outcome;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::{BatchOperation, StreamedRequest, streamed_response};
use evenkeel_protocol::{NodeId, PartitionId, partition_under};
use evenkeel_server::traces::Span;
use evenkeel_transport::Role;
use foldhash::HashMap;
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use super::calls::span_of_write;
use super::load::StreamLoad;
use super::outbox::Ended;
use super::partition_loads::Claim;
use crate::admission::limits::check_request_id;
use crate::links::limiter::Wait;
use crate::links::write_stream::{Completion, Reply};
use crate::records::replay::{Replay, RetryReason};
use crate::records::router::{RESPONSE_GRACE, RESPONSE_USUAL_MAX, Router};
use crate::records::writes::attempt::{Attempt, Attempted, Shape, applied};
use crate::records::writes::{Delivery, EncodedCommand, Source, Write};
use crate::refusals::Refusal;
use crate::restore_gate::Scope;
use crate::rights::Rights;

/// Half of what an import has in flight, and more than the callers of a busy client have.
const BULK_WRITES_MIN: usize = 512;
const BULK_BYTES_MIN: usize = 1 << 20;
/// How often to scan the writes in flight for deadlines and replaced leaders.
const SCAN_INTERVAL: Duration = RESPONSE_GRACE;

/// A valid write of one partition, which is to start.
pub(super) struct PlainWrite {
    pub(super) request: StreamedRequest,
    pub(super) partition: PartitionId,
    pub(super) claim: Claim,
    pub(super) deadline: Instant,
}

/// A write that has been queued for its partition's leader.
struct Queued {
    sent: Sent,
    target: NodeId,
    seen: SeenLeader,
    /// At the last scan another broker led its partition. The response may still arrive.
    overtaken: bool,
    /// Dropping this takes the write out of the broker's queue, unless it has left.
    _wanted: Arc<()>,
}

/// Where a write is, so that it can be withdrawn.
enum Place {
    /// In [`StreamedWrites::queued`], under this number.
    Queued(u64),
    Replayed(AbortHandle),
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

/// Dropping it cancels the writes.
pub(super) struct StreamedWrites {
    router: Arc<Router>,
    pub(super) load: StreamLoad,
    /// By number. Numbers only grow.
    queued: BTreeMap<u64, Queued>,
    next_number: u64,
    /// Outcomes of those that are queued, so never more than there are of those.
    completions: mpsc::UnboundedReceiver<(u64, Completion)>,
    completions_tx: mpsc::UnboundedSender<(u64, Completion)>,
    /// One that was withdrawn has no outcome.
    replays: FuturesUnordered<BoxFuture<'static, (Sent, Option<Outcome>)>>,
    /// By tag.
    places: HashMap<u64, Place>,
    scan: Pin<Box<Sleep>>,
}

impl StreamedWrites {
    pub(super) fn new(router: Arc<Router>) -> Self {
        let (completions_tx, completions) = mpsc::unbounded_channel();
        Self {
            load: StreamLoad::new(&router.streamed, router.stream_bytes.clone()),
            router,
            queued: BTreeMap::new(),
            next_number: 0,
            completions,
            completions_tx,
            replays: FuturesUnordered::new(),
            places: HashMap::default(),
            scan: Box::pin(tokio::time::sleep(SCAN_INTERVAL)),
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.queued.len() + self.replaying()
    }

    pub(super) fn replaying(&self) -> usize {
        self.replays.len()
    }

    /// Whether a batch would wait for its partition's child, as others wait for a leader.
    fn is_sealed(&self, topology: &Topology, partition: PartitionId, operations: &[BatchOperation]) -> bool {
        let split = topology.partition(partition).and_then(|view| view.split.as_ref());
        let moves = |key: &[u8]| {
            partition_under(self.router.rules().declared(), key, topology.partitions_count) != partition
        };
        split.is_some_and(|split| split.is_sealed())
            && operations.iter().filter_map(BatchOperation::key).any(|key| moves(key))
    }

    /// Queues a write for its leader, or lets it wait for one. An error means that nothing was sent.
    pub(super) fn start(
        &mut self,
        PlainWrite { request, partition, claim, deadline }: PlainWrite,
        rights: &Rights,
        topology: &Topology,
        now: Instant,
    ) -> Result<(), Refusal> {
        let StreamedRequest { tag, operations, request_id, .. } = request;
        check_request_id(request_id.as_ref())?;
        rights.require(Role::Write)?;
        rights.check_batch(&operations)?;
        self.router.traffic.count_keys(partition, &operations);
        let (leader, seen) = topology
            .partition(partition)
            .map_or((None, (None, None)), |view| (Replay::default().target(view), view.seen()));
        let is_late = now >= deadline;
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
        let id_given = request_id.is_some();
        let shape = Shape::of(&operations);
        let mut span = span_of_write();
        span.set("evenkeel.partition", partition.0);
        let trace = evenkeel_server::traces::command::field(span.context()).into();
        let origin = rights.origin();
        let command = Write { operations, request_id, fence: None, origin, deadline }.into_command(id, trace);
        let command = self.router.encoded(partition, command, Source::Stream, origin).inspect_err(|_| {
            if !id_given {
                self.router.lanes.settle(id);
            }
        })?;
        self.load.begin(command.bytes.len());
        let sent = Sent { tag, partition, claim, id, id_given, shape, command, at: now, deadline, span };
        let may_leave = sent.command.requirements.check(topology.cluster_uuid).is_ok()
            && self.router.restore_gate.check(origin, Scope::Partition(partition)).is_ok();
        // A replay waits for what this gateway has yet to learn, or refuses the write.
        match leader.filter(|_| may_leave) {
            Some(target) => self.queue(sent, target, seen),
            None => self.replay(sent, None),
        }
        Ok(())
    }

    /// Returns the write with this tag if it ends at once. One that is being replayed ends in [`Self::poll_next`].
    pub(super) fn withdraw(&mut self, tag: u64) -> Option<Ended> {
        match self.places.remove(&tag)? {
            Place::Queued(number) => {
                let write = self.queued.remove(&number)?;
                Some(self.end(write.sent, None))
            }
            Place::Replayed(handle) => {
                handle.abort();
                None
            }
        }
    }

    /// The next write that has ended, if there is one.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Ended> {
        while let Poll::Ready(Some((number, completion))) = self.completions.poll_recv(cx) {
            // Otherwise it has been withdrawn or replayed in the meantime.
            let Some(Queued { sent, target, seen, .. }) = self.queued.remove(&number) else { continue };
            let outcome = match Attempt::from(completion) {
                Attempt::Known(outcome) => Ok(outcome),
                Attempt::Refused(refusal) => Err(refusal),
                Attempt::Retry(RetryReason::Overloaded(pause)) => {
                    Err(Refusal::BrokerOverloaded { partition: sent.partition, pause })
                }
                attempt => {
                    self.replay(sent, Some(Attempted { target: Some(target), seen, attempt }));
                    continue;
                }
            };
            return Some(self.end(sent, Some(outcome)));
        }
        let Poll::Ready(Some((sent, outcome))) = self.replays.poll_next_unpin(cx) else { return None };
        self.load.end_waiting(sent.command.bytes.len());
        Some(self.end(sent, outcome))
    }

    /// Gives up on attempts whose leader was replaced some time ago, or whose deadline has passed. Its timer
    /// also wakes a stream that may have more in flight because others have less.
    pub(super) fn scan(&mut self, cx: &mut Context<'_>) {
        while !self.load.is_idle() && self.scan.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            self.scan.as_mut().reset(now + SCAN_INTERVAL);
            let topology = Arc::clone(&self.router.topology.borrow());
            let mut given_up = Vec::new();
            for (number, write) in &mut self.queued {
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
                let Some(Queued { sent, target, seen, .. }) = self.queued.remove(&number) else { continue };
                self.replay_after(sent, target, seen, RetryReason::NoResponse);
            }
        }
    }

    fn queue(&mut self, sent: Sent, target: NodeId, seen: SeenLeader) {
        let number = self.next_number;
        self.next_number += 1;
        let wanted = Arc::new(());
        let reply =
            Reply::Numbered { replies: self.completions_tx.clone(), number, wanted: Arc::downgrade(&wanted) };
        let EncodedCommand { ref bytes, cost, origin, .. } = sent.command;
        let wait = Wait { origin, from: sent.at, until: sent.deadline };
        let is_bulk = is_bulk(self.queued.len(), self.load.bytes() - bytes.len());
        let is_queued = (self.router.links.get(target))
            .is_some_and(|link| link.queue_write(sent.partition, bytes.clone(), cost, is_bulk, wait, reply));
        if is_queued {
            self.places.insert(sent.tag, Place::Queued(number));
            self.queued.insert(number, Queued { sent, target, seen, overtaken: false, _wanted: wanted });
        } else {
            self.replay_after(sent, target, seen, RetryReason::NotSent);
        }
    }

    /// Lets a write go on as a unary one does.
    fn replay(&mut self, mut sent: Sent, first: Option<Attempted>) {
        self.load.begin_waiting(sent.command.bytes.len());
        let router = Arc::clone(&self.router);
        let (handle, withdrawal) = AbortHandle::new_pair();
        self.places.insert(sent.tag, Place::Replayed(handle));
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

    /// A write without an outcome was withdrawn. It may still be applied, so a request id of the gateway's own is not
    /// used again.
    fn end(&mut self, mut sent: Sent, outcome: Option<Outcome>) -> Ended {
        let bytes = sent.command.bytes.len();
        self.load.end(bytes);
        let ended = Ended { tag: sent.tag, is_get: false, began: sent.at, claim: sent.claim, result: None };
        let Some(outcome) = outcome else { return ended };
        if let Err(refusal) = &outcome {
            sent.span.fail(|| refusal.to_string());
        }
        self.router.outcomes.record(sent.partition, bytes, sent.at, &outcome);
        self.places.remove(&sent.tag);
        if !sent.id_given && !matches!(outcome, Err(Refusal::OutcomeUnknown { .. })) {
            self.router.lanes.settle(sent.id);
        }
        let cluster = self.router.cluster_uuid();
        let written = outcome
            .and_then(|outcome| applied(outcome, cluster))
            .and_then(|applied| sent.shape.response(sent.partition, sent.id, applied, cluster))
            .map(|written| (streamed_response::Result::Written(written), None));
        Ended { result: Some(written), ..ended }
    }
}

/// Whether a stream with so much else in flight is a bulk load, which brokers slow down first and for seconds. With less, the
/// short delays of other writes keep it to a rate that compaction sustains.
fn is_bulk(writes: usize, bytes: usize) -> bool {
    writes >= BULK_WRITES_MIN || bytes >= BULK_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_is_a_bulk_load_and_a_busy_client_is_none() {
        assert!(!is_bulk(256, 256 << 10));
        assert!(is_bulk(1_000, 100_000));
        assert!(is_bulk(16, 4 << 20));
    }
}
