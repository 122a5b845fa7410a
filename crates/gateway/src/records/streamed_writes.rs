//! One client's `WriteStream`: many writes under way at once, each answered under its tag.
//!
//! All of it is one stream of answers, which the client's connection polls. Reading what the client sends,
//! handing it to the brokers' connections, and gathering their answers all happen there, without a task or a
//! timer for each write. A write that its leader answers takes only this path. After a setback, a write goes
//! on as a unary one does, parked and replayed with the same request id, alongside the others.
//!
//! A message of answers carries whatever is there when the connection takes it. The stream's back-pressure is
//! to stop reading: while as much is under way as allowed (`stream_shares.rs` for writes, `is_full` for
//! bytes), during a failover while as much waits for it as allowed, and while the client does not take its
//! answers. See `while_read.rs` for what happens to a client that never does.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_cluster::topology::{SeenLeader, Topology};
use evenkeel_protocol::internal::v1::{Command, outcome};
use evenkeel_protocol::v1::{
    BatchResponse, RequestId, StreamedResult, StreamedResults, StreamedWrite, StreamedWrites, streamed_result,
};
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_server::traces::{Kind, Span, begin};
use evenkeel_transport::Admission;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{Code, Status};

use super::cluster_identity::revision;
use super::replay::{Replay, Setback};
use super::service::less_margin;
use super::writes::{ANSWER_GRACE, ANSWER_USUAL_MAX, Attempt, Attempted, EncodedCommand, Router, applied};
use crate::admission::limits::check_request_id;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, StreamShare};
use crate::links::tagged_stream::Wait;
use crate::links::write_stream::{Ended, Reply};
use crate::metric_definitions::MethodMetrics;
use crate::options::Limits;
use crate::refusals::Refusal;

/// Most bytes of commands that one stream has under way at once. The last one may exceed it.
const STREAM_BYTES_MAX: usize = 16 << 20;
/// A stream may have this much whatever others have: what is kept free is enough for as much from every
/// stream.
const STREAM_BYTES_MIN: usize = 32 << 10;
/// Most answers in one message.
const MESSAGE_RESULTS_MAX: usize = 1_024;
/// How long the stream waits for leaders before it refuses writes that have none. A failover takes less.
const FAILOVER_PATIENCE: Duration = Duration::from_secs(2);
/// How often to look through the writes that wait for an answer, for those whose leader has been replaced.
const LOOK_THROUGH: Duration = ANSWER_GRACE;

/// A write that its partition's leader has been asked to carry out.
struct UnderWay {
    sent: Sent,
    target: NodeId,
    seen: SeenLeader,
    /// At the last look another broker led its partition. The answer may still be on its way.
    overtaken: bool,
}

/// What is needed to send a write again and to answer it.
struct Sent {
    tag: u64,
    partition: PartitionId,
    id: RequestId,
    id_given: bool,
    operations: usize,
    command: EncodedCommand,
    at: Instant,
    deadline: Instant,
    span: Span,
}

impl Sent {
    fn in_doubt(&self) -> Refusal {
        Refusal::OutcomeUnknown { partition: self.partition, id: self.id, id_given: self.id_given }
    }
}

type Outcome = Result<outcome::Outcome, Refusal>;

/// The answers to one client's writes.
pub(crate) struct StreamedAnswers<S> {
    router: Arc<Router>,
    limits: Limits,
    metrics: MethodMetrics,
    /// `None` once the client sends no more.
    inbound: Option<S>,
    /// Read, but not looked at yet.
    read: std::vec::IntoIter<StreamedWrite>,
    read_at: Instant,
    /// By number. Numbers only grow.
    under_way: BTreeMap<u64, UnderWay>,
    next_number: u64,
    /// Outcomes of those under way, so never more than there are of those.
    ends: mpsc::UnboundedReceiver<(u64, Ended)>,
    ends_to: mpsc::UnboundedSender<(u64, Ended)>,
    ended: Vec<(u64, Ended)>,
    replays: FuturesUnordered<BoxFuture<'static, (Sent, Outcome)>>,
    /// Since when there have always been some.
    replays_since: Instant,
    /// Bytes of their commands.
    waiting_bytes: usize,
    /// For writes under way, including those being replayed.
    share: StreamShare,
    /// Bytes of their commands.
    bytes: usize,
    results: Vec<StreamedResult>,
    look_through: Pin<Box<Sleep>>,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
    is_stopping: bool,
    failure: Option<Status>,
    /// What the client was admitted with. Checked again for each message.
    admission: Option<Admission>,
    _open: OwnedSemaphorePermit,
}

impl<S> StreamedAnswers<S>
where
    S: Stream<Item = Result<StreamedWrites, Status>> + Unpin,
{
    /// `open` is held for as long as the stream exists. `stopping` ends the stream once everything that was
    /// read has been answered.
    pub(crate) fn new(
        router: Arc<Router>,
        limits: Limits,
        (inbound, admission): (S, Option<Admission>),
        stopping: CancellationToken,
        open: OwnedSemaphorePermit,
    ) -> Self {
        let (ends_to, ends) = mpsc::unbounded_channel();
        Self {
            share: StreamShare::new(&router.streamed),
            router,
            limits,
            metrics: MethodMetrics::new("WriteStream"),
            inbound: Some(inbound),
            read: Vec::new().into_iter(),
            read_at: Instant::now(),
            under_way: BTreeMap::new(),
            next_number: 0,
            ends,
            ends_to,
            ended: Vec::new(),
            replays: FuturesUnordered::new(),
            replays_since: Instant::now(),
            waiting_bytes: 0,
            bytes: 0,
            results: Vec::new(),
            look_through: Box::pin(tokio::time::sleep(LOOK_THROUGH)),
            stopping: Box::pin(stopping.cancelled_owned()),
            is_stopping: false,
            failure: None,
            admission,
            _open: open,
        }
    }

    /// Bytes that streams may still take, apart from those that are kept free.
    fn bytes_left(&self) -> usize {
        let room = &self.router.under_way_of_streams;
        room.free().saturating_sub(room.bytes_max / ALWAYS_FREE_SHARE)
    }

    /// Whether the stream has to wait for answers before it takes another write. It may have as many bytes as
    /// are left to others, so that all streams end up with the same.
    fn is_full(&self) -> bool {
        let next_bytes = || self.read.as_slice().first().map_or(0, Message::encoded_len);
        let has_its_part = self.bytes >= self.bytes_left().clamp(1, STREAM_BYTES_MAX);
        self.share.is_full() || has_its_part && self.bytes + next_bytes() > STREAM_BYTES_MIN
    }

    /// Whether another write that waits for a leader would leave too little to partitions that have one.
    fn is_full_of_waiting(&self) -> bool {
        let is_large = self.waiting_bytes >= STREAM_BYTES_MAX - STREAM_BYTES_MAX / ALWAYS_FREE_SHARE;
        is_large || self.share.is_full_of_waiting(self.replays.len())
    }

    /// Whether the next write has no room in which to wait for its leader. Then it holds up the stream: there
    /// will be a leader in a moment, unless others have already waited for long.
    fn awaits_failover(&self, topology: &Topology, now: Instant) -> bool {
        let Some(next) = self.read.as_slice().first() else { return false };
        // The rest of its time is for the writes behind it.
        let patience = match next.timeout_ms {
            0 => FAILOVER_PATIENCE,
            given => FAILOVER_PATIENCE.min(Duration::from_millis(given.into()) * 2 / 3),
        };
        let is_over = now >= self.replays_since + patience;
        if is_over || self.is_stopping || topology.partitions_count == 0 || !self.is_full_of_waiting() {
            return false;
        }
        let partition = self.limits.check_batch(&next.operations, topology.partitions_count);
        partition.is_ok_and(|id| topology.partition(id).is_none_or(|view| view.leader.is_none()))
    }

    /// Until when a write whose turn has come `now` may be under way. A time limit set by the client counts
    /// from when the write was read.
    fn deadline(&self, timeout_ms: u32, now: Instant) -> Instant {
        let latest = now + self.router.park_timeout;
        match timeout_ms {
            0 => latest,
            given => latest.min(self.read_at + less_margin(Duration::from_millis(given.into()))),
        }
    }

    /// Starts what has been read, and reads on, while there is room.
    fn take_in(&mut self, cx: &mut Context<'_>) {
        loop {
            let now = Instant::now();
            let topology = Arc::clone(&self.router.topology.borrow());
            while self.results.len() < MESSAGE_RESULTS_MAX
                && !self.is_full()
                && !self.awaits_failover(&topology, now)
            {
                let Some(write) = self.read.next() else { break };
                let (tag, started) = (write.tag, self.start(write, &topology, now));
                if let Err(refusal) = started {
                    self.answer(tag, Duration::ZERO, Err(refusal));
                }
            }
            if self.read.len() > 0 || self.results.len() >= MESSAGE_RESULTS_MAX || self.is_full() {
                return;
            }
            let Some(inbound) = &mut self.inbound else { return };
            match inbound.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    if let Some(Err(denied)) = self.admission.as_ref().map(Admission::check) {
                        self.inbound = None;
                        self.failure = Some(denied.into());
                        return;
                    }
                    self.read = message.writes.into_iter();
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

    /// Hands a write to its leader's connection. An error means that nothing was sent.
    fn start(&mut self, write: StreamedWrite, topology: &Topology, now: Instant) -> Result<(), Refusal> {
        // Without answers to wait for, nothing would ever wake the stream.
        if self.share.is_idle() && self.bytes_left() == 0 && write.encoded_len() > STREAM_BYTES_MIN {
            return Err(Refusal::BytesInFlightFull { bytes_max: self.router.under_way_of_streams.bytes_max });
        }
        if self.is_stopping {
            return Err(Refusal::Stopping);
        }
        let StreamedWrite { tag, operations, request_id, timeout_ms } = write;
        // There are none for a moment when a new cluster is found at the old addresses.
        if topology.partitions_count == 0 {
            return Err(Refusal::NoTopology);
        }
        check_request_id(request_id.as_ref())?;
        let partition = self.limits.check_batch(&operations, topology.partitions_count)?;
        let (leader, seen) = topology
            .partition(partition)
            .map_or((None, (None, None)), |view| (Replay::default().target(view), view.seen()));
        let deadline = self.deadline(timeout_ms, now);
        let is_late = now >= deadline;
        if leader.is_none() && (is_late || self.is_full_of_waiting()) {
            return Err(Refusal::Unavailable { partition, last: Setback::NoLeader.reason() });
        }
        if is_late {
            return Err(Refusal::BrokerOverloaded { partition });
        }
        let id = request_id.unwrap_or_else(|| self.router.lanes.take().id());
        let count = operations.len();
        // A stream has no end, so each of its writes is a trace by itself.
        let mut span = begin(|| "evenkeel.v1.Records/WriteStream write".to_owned(), Kind::Server, None);
        span.set("evenkeel.partition", partition.0);
        let trace = evenkeel_server::traces::command::field(span.context()).into();
        let command = Command { request_id: Some(id), operations, trace, ..Command::default() };
        let command = self.router.encoded(partition, command, false).inspect_err(|_| {
            if request_id.is_none() {
                self.router.lanes.settle(id);
            }
        })?;
        self.share.begin();
        self.bytes += command.bytes.len();
        let sent = Sent {
            tag,
            partition,
            id,
            id_given: request_id.is_some(),
            operations: count,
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
        let reply = Reply::Numbered(self.ends_to.clone(), number);
        let wait = Wait { from: now, until: sent.deadline };
        let queued = (self.router.links.get(target))
            .is_some_and(|link| link.queue_write(partition, sent.command.bytes.clone(), wait, reply));
        if queued {
            self.under_way.insert(number, UnderWay { sent, target, seen, overtaken: false });
        } else {
            self.replay_after(sent, target, seen, Setback::NotSent);
        }
        Ok(())
    }

    /// Lets a write go on as a unary one does.
    fn replay(&mut self, sent: Sent, first: Option<Attempted>) {
        if self.replays.is_empty() {
            self.replays_since = Instant::now();
        }
        self.waiting_bytes += sent.command.bytes.len();
        let router = Arc::clone(&self.router);
        self.replays.push(Box::pin(async move {
            let (doubt, deadline) = (sent.in_doubt(), sent.deadline);
            let outcome =
                router.send_until_known(sent.partition, &sent.command, doubt, deadline, false, first).await;
            (sent, outcome)
        }));
    }

    fn replay_after(&mut self, sent: Sent, target: NodeId, seen: SeenLeader, setback: Setback) {
        let attempt = Attempt::Setback(setback);
        self.replay(sent, Some(Attempted { target: Some(target), seen, attempt }));
    }

    fn gather_ends(&mut self, cx: &mut Context<'_>) {
        let now = Instant::now();
        while self.results.len() < MESSAGE_RESULTS_MAX {
            let room = MESSAGE_RESULTS_MAX - self.results.len();
            let mut ended = std::mem::take(&mut self.ended);
            let Poll::Ready(_) = self.ends.poll_recv_many(cx, &mut ended, room) else { break };
            for (number, end) in ended.drain(..) {
                // Otherwise it has been replayed in the meantime.
                let Some(UnderWay { sent, target, seen, .. }) = self.under_way.remove(&number) else {
                    continue;
                };
                match Attempt::from(end) {
                    Attempt::Known(outcome) => self.end(sent, Ok(outcome), now),
                    Attempt::Refused(refusal) => self.end(sent, Err(refusal), now),
                    attempt => self.replay(sent, Some(Attempted { target: Some(target), seen, attempt })),
                }
            }
            self.ended = ended;
        }
        while self.results.len() < MESSAGE_RESULTS_MAX {
            let Poll::Ready(Some((sent, outcome))) = self.replays.poll_next_unpin(cx) else { break };
            self.waiting_bytes -= sent.command.bytes.len();
            self.end(sent, outcome, now);
        }
    }

    /// Replays writes whose leader was replaced some time ago, and answers those whose time is up. Its timer
    /// also wakes a stream that may have more under way because others have less.
    fn look_through(&mut self, cx: &mut Context<'_>) {
        while !self.share.is_idle() && self.look_through.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            self.look_through.as_mut().reset(now + LOOK_THROUGH);
            let topology = Arc::clone(&self.router.topology.borrow());
            let mut given_up = Vec::new();
            for (number, write) in &mut self.under_way {
                // All later ones are younger.
                if now < write.sent.at + ANSWER_USUAL_MAX {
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
                let Some(UnderWay { sent, target, seen, .. }) = self.under_way.remove(&number) else {
                    continue;
                };
                self.replay_after(sent, target, seen, Setback::NoAnswer);
            }
        }
    }

    fn end(&mut self, mut sent: Sent, outcome: Outcome, now: Instant) {
        if let Err(refusal) = &outcome {
            sent.span.fail(|| refusal.to_string());
        }
        self.share.end();
        self.bytes -= sent.command.bytes.len();
        if !sent.id_given && !matches!(outcome, Err(Refusal::OutcomeUnknown { .. })) {
            self.router.lanes.settle(sent.id);
        }
        let cluster = self.router.cluster_uuid();
        let written = outcome.and_then(|outcome| applied(outcome, cluster)).and_then(|applied| {
            if applied.results.len() != sent.operations {
                let detail = format!("{} results for {} operations", applied.results.len(), sent.operations);
                return Err(Refusal::BrokerMisbehaved { detail });
            }
            let outcome::Applied { position, results } = applied;
            Ok(BatchResponse {
                partition_id: sent.partition.0,
                position,
                results,
                revision: revision(cluster, position),
            })
        });
        self.answer(sent.tag, now.saturating_duration_since(sent.at), written);
    }

    fn answer(&mut self, tag: u64, took: Duration, written: Result<BatchResponse, Refusal>) {
        let code = written.as_ref().map_or_else(Refusal::code, |_| Code::Ok);
        self.metrics.record(code, took);
        let result = match written {
            Ok(written) => streamed_result::Result::Written(written),
            Err(refusal) => streamed_result::Result::Error(refusal.into()),
        };
        self.results.push(StreamedResult { tag, result: Some(result) });
    }
}

impl<S> Stream for StreamedAnswers<S>
where
    S: Stream<Item = Result<StreamedWrites, Status>> + Unpin,
{
    type Item = Result<StreamedResults, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        // Reads on until everything it has is answered: a client that is refused asks another gateway at
        // once.
        if !this.is_stopping && this.stopping.as_mut().poll(cx).is_ready() {
            this.is_stopping = true;
            // A client that sends nothing more has lost nothing.
            if this.inbound.is_some() {
                this.failure = Some(Refusal::Stopping.into());
            }
        }
        this.gather_ends(cx);
        this.take_in(cx);
        this.look_through(cx);
        if !this.replays.is_empty() {
            // Polls those that have only just begun.
            this.gather_ends(cx);
        }
        if !this.results.is_empty() {
            let results = std::mem::take(&mut this.results);
            return Poll::Ready(Some(Ok(StreamedResults { results })));
        }
        if (this.inbound.is_none() || this.is_stopping) && this.share.is_idle() && this.read.len() == 0 {
            return Poll::Ready(this.failure.take().map(Err));
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::SharedTopology;
    use evenkeel_protocol::partition_of;
    use evenkeel_protocol::v1::{BatchDelete, BatchOperation, BatchPut, batch_operation};
    use futures::FutureExt;
    use tokio::sync::{Semaphore, watch};

    use super::*;
    use crate::admission::stream_shares::StreamedWritesRoom;
    use crate::options::Options;
    use crate::records::reads::tests::led_by;

    type Inbound = futures::channel::mpsc::UnboundedReceiver<Result<StreamedWrites, Status>>;

    fn answers(router: &Arc<Router>, inbound: Inbound) -> StreamedAnswers<Inbound> {
        let open = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let limits = Options::default().request_limits();
        StreamedAnswers::new(Arc::clone(router), limits, (inbound, None), CancellationToken::new(), open)
    }

    fn delete(key: u8) -> BatchOperation {
        let delete = BatchDelete { key: vec![key].into(), precondition: None };
        BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }
    }

    /// A client's stream to a cluster whose only partition has no leader.
    struct Leaderless {
        router: Arc<Router>,
        client: futures::channel::mpsc::UnboundedSender<Result<StreamedWrites, Status>>,
        answers: StreamedAnswers<Inbound>,
        _publish: watch::Sender<SharedTopology>,
    }

    impl Leaderless {
        fn new() -> Self {
            let leaderless = Topology { partitions_count: 1, ..Default::default() };
            let (_publish, topology) = watch::channel(Arc::new(leaderless));
            let router = Router::out_of_reach(&[], topology);
            let (client, inbound) = futures::channel::mpsc::unbounded();
            Self { answers: answers(&router, inbound), router, client, _publish }
        }
    }

    #[tokio::test]
    async fn writes_of_a_stream_that_wait_for_a_leader_take_no_place_from_calls() {
        let Leaderless { router, client, mut answers, _publish } = Leaderless::new();
        let write = |tag| StreamedWrite { tag, operations: vec![delete(1)], ..Default::default() };
        // More than are allowed to wait.
        let writes = (0..Options::default().routing.in_flight_max as u64).map(write).collect();
        client.unbounded_send(Ok(StreamedWrites { writes })).unwrap();
        assert!(answers.next().now_or_never().is_none());
        assert!(answers.replays.len() > 1);
        assert!(router.place_to_wait(PartitionId(1)).is_ok());
    }

    #[tokio::test]
    async fn writes_beyond_those_that_may_wait_for_a_leader_are_held_back_until_there_is_one() {
        let Leaderless { client, mut answers, _publish: publish, .. } = Leaderless::new();
        let write = |tag| StreamedWrite { tag, operations: vec![delete(1)], ..Default::default() };
        let writes = (0..Options::default().routing.in_flight_max as u64).map(write).collect();
        client.unbounded_send(Ok(StreamedWrites { writes })).unwrap();
        assert!(answers.next().now_or_never().is_none(), "none is refused");
        assert!(answers.read.len() > 0);
        publish.send_replace(led_by(0));
        assert!(answers.next().now_or_never().is_none());
        assert_eq!(answers.read.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_held_back_for_as_long_as_a_failover_takes_and_not_for_all_of_their_time() {
        let Leaderless { client, mut answers, _publish, .. } = Leaderless::new();
        let write =
            |tag| StreamedWrite { tag, operations: vec![delete(1)], timeout_ms: 1_000, ..Default::default() };
        let writes = (0..Options::default().routing.in_flight_max as u64).map(write).collect();
        client.unbounded_send(Ok(StreamedWrites { writes })).unwrap();
        let failover = Duration::from_millis(600);
        assert!(tokio::time::timeout(failover, answers.next()).await.is_err(), "none is refused");
        let refused = answers.next().await.unwrap().unwrap().results;
        assert!(refused.iter().all(|result| result.tag != 0), "those before them wait on");
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_a_leader_no_longer_than_somebody_waits_for_its_answer() {
        let Leaderless { client, mut answers, _publish, .. } = Leaderless::new();
        let write = StreamedWrite { operations: vec![delete(1)], timeout_ms: 2_000, ..Default::default() };
        client.unbounded_send(Ok(StreamedWrites { writes: vec![write] })).unwrap();
        let began = Instant::now();
        let told = answers.next().await.unwrap().unwrap().results.remove(0);
        let Some(streamed_result::Result::Error(error)) = told.result else { panic!("{told:?}") };
        assert_eq!(error.reason, "NO_LEADER");
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_for_which_nobody_waits_any_more_when_its_turn_comes_is_refused() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::out_of_reach(&[], topology);
        let (client, inbound) = futures::channel::mpsc::unbounded();
        let mut answers = answers(&router, inbound);
        // One at a time.
        answers.share = StreamShare::new(&StreamedWritesRoom::new(1));
        let write =
            |timeout_ms| StreamedWrite { operations: vec![delete(1)], timeout_ms, ..Default::default() };
        client.unbounded_send(Ok(StreamedWrites { writes: vec![write(0), write(1_000)] })).unwrap();
        let told = answers.next().await.unwrap().unwrap().results.into_iter();
        let reasons: Vec<String> = told
            .map(|told| match told.result {
                Some(streamed_result::Result::Error(error)) => error.reason,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(reasons, ["NO_LEADER", "BROKER_OVERLOADED"]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_that_wait_for_a_leader_keep_others_out_no_longer_than_a_failover_takes() {
        let Leaderless { client, mut answers, _publish, .. } = Leaderless::new();
        let large = BatchPut { key: vec![1].into(), value: vec![0; 64 << 10].into(), precondition: None };
        let large = BatchOperation { operation: Some(batch_operation::Operation::Put(large)) };
        let write = |tag, operation| StreamedWrite { tag, operations: vec![operation], ..Default::default() };
        let mut writes: Vec<_> = (0..300).map(|tag| write(tag, large.clone())).collect();
        writes.push(write(300, BatchOperation::default()));
        client.unbounded_send(Ok(StreamedWrites { writes })).unwrap();
        let mut answered = Vec::new();
        while !answered.contains(&300) {
            let told = answers.next().await.unwrap().unwrap();
            answered.extend(told.results.into_iter().map(|result| result.tag));
        }
        assert!(!answered.contains(&0), "those before them wait on");
    }

    #[tokio::test]
    async fn a_write_waits_for_its_leader_though_others_keep_the_stream_busy() {
        let Leaderless { client, mut answers, _publish, .. } = Leaderless::new();
        answers.bytes = STREAM_BYTES_MAX - 1;
        let write = StreamedWrite { operations: vec![delete(1)], ..Default::default() };
        client.unbounded_send(Ok(StreamedWrites { writes: vec![write] })).unwrap();
        assert!(answers.next().now_or_never().is_none());
        assert_eq!(answers.replays.len(), 1);
    }

    #[tokio::test]
    async fn a_gateway_that_stops_refuses_at_once_what_comes_while_others_wait() {
        let Leaderless { client, mut answers, _publish, .. } = Leaderless::new();
        let stopping = CancellationToken::new();
        answers.stopping = Box::pin(stopping.clone().cancelled_owned());
        let send = |tag| {
            let write = StreamedWrite { tag, operations: vec![delete(1)], ..Default::default() };
            client.unbounded_send(Ok(StreamedWrites { writes: vec![write] })).unwrap();
        };
        send(1);
        assert!(answers.next().now_or_never().is_none());
        stopping.cancel();
        send(2);
        let told = answers.next().now_or_never().unwrap().unwrap().unwrap().results.remove(0);
        let Some(streamed_result::Result::Error(error)) = told.result else { panic!("{told:?}") };
        assert_eq!((told.tag, error.reason.as_str()), (2, "STOPPING"));
    }

    #[tokio::test]
    async fn when_room_is_short_small_writes_go_on_and_large_ones_wait_or_are_refused() {
        let Leaderless { router, client, mut answers, _publish } = Leaderless::new();
        // Why another write is refused, if it is, and how many are under way then.
        let mut write_another = |operations| {
            let write = StreamedWrite { operations: vec![delete(1); operations], ..Default::default() };
            client.unbounded_send(Ok(StreamedWrites { writes: vec![write] })).unwrap();
            let told = answers.next().now_or_never().map(|told| told.unwrap().unwrap().results.remove(0));
            let refused = told.map(|told| match told.result {
                Some(streamed_result::Result::Error(error)) => error.reason,
                other => panic!("{other:?}"),
            });
            (refused, answers.replays.len())
        };
        const LARGE: usize = STREAM_BYTES_MIN;
        let (room, refused) = (&router.under_way_of_streams, Some("BYTES_IN_FLIGHT_FULL".to_owned()));
        let full = room.take(room.bytes_max).unwrap();
        assert_eq!(write_another(1), (refused.clone(), 0));
        assert_eq!(router.lanes.take().id().sequence, 2, "nothing was sent: its lane goes on");
        drop(full);
        let full = room.take(room.bytes_max - room.bytes_max / ALWAYS_FREE_SHARE).unwrap();
        assert_eq!(write_another(LARGE), (refused, 0));
        for under_way in 1..=10 {
            assert_eq!(write_another(1), (None, under_way));
        }
        assert_eq!(write_another(LARGE), (None, 10), "it waits");
        drop(full);
        assert_eq!(write_another(1), (None, 12));
    }

    #[tokio::test]
    async fn a_stream_goes_by_the_partitions_that_the_cluster_has_now() {
        let (publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::out_of_reach(&[], topology);
        let (client, inbound) = futures::channel::mpsc::unbounded();
        let mut answers = answers(&router, inbound);
        let apart = (0..9u8).find(|key| partition_of(&[*key], 2) != partition_of(&[9], 2)).unwrap();
        for (partitions_count, reason) in [(2, "SEVERAL_PARTITIONS"), (0, "NO_TOPOLOGY")] {
            publish.send_replace(Arc::new(Topology { partitions_count, ..Default::default() }));
            let operations = vec![delete(apart), delete(9)];
            let write = StreamedWrite { tag: 1, operations, ..Default::default() };
            client.unbounded_send(Ok(StreamedWrites { writes: vec![write] })).unwrap();
            let told = answers.next().await.unwrap().unwrap();
            let Some(streamed_result::Result::Error(error)) = &told.results[0].result else {
                panic!("{told:?}")
            };
            assert_eq!(error.reason, reason);
        }
    }
}
