//! How a write is handled: it goes to its partition's leader in one hop. If that fails it is parked, and
//! replayed with the same request id until the outcome is known or time is up. Clients see no error while a
//! leader changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::topology::{SeenLeader, SharedTopology, Topology};
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::internal::v1::{Command, outcome, write_result};
use evenkeel_protocol::v1::{BatchOperation, RequestId};
use evenkeel_protocol::{ClusterUuid, NodeId, PartitionId, Position, Revision, SYSTEM_GROUP};
use metrics::Gauge;
use prost::Message;
use tokio::sync::{Semaphore, SemaphorePermit, TryAcquireError, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::cluster_identity::wait_for_new_cluster;
use super::conditions::Requirements;
use super::replay::{Next, Replay, Setback};
use super::request_ids::Lanes;
use crate::admission::byte_budget::{ByteBudget, HeldBytes};
use crate::admission::large_changes::LargeChanges;
use crate::admission::stream_shares::{ALWAYS_FREE_SHARE, StreamedWritesRoom};
use crate::links::broker_link::BrokerLinks;
use crate::links::write_stream::Ended;
use crate::memory::Memory;
use crate::metric_definitions;
use crate::options::{Options, bound};
use crate::refusals::Refusal;

/// If an answer takes longer than this, the gateway also watches for a change of leader, which a dead broker
/// never reports.
pub(crate) const ANSWER_USUAL_MAX: Duration = Duration::from_millis(50);
/// For this long after another broker has taken over, the old leader's answer may still be on its way.
pub(crate) const ANSWER_GRACE: Duration = Duration::from_millis(20);

/// How long a write waits for a leader with room on its disk.
const DISK_FULL_PATIENCE: Duration = Duration::from_secs(1);

/// Knows who leads what and how to reach them. Shared by every request.
pub(crate) struct Router {
    /// All budgets, including those that others manage.
    pub(crate) memory: Memory,
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) links: BrokerLinks,
    pub(crate) lanes: Lanes,
    /// Commands of calls under way, parked or not, and of abandoned calls that still wait for a broker's
    /// connection.
    under_way: Arc<ByteBudget>,
    /// The same for streams.
    pub(crate) under_way_of_streams: Arc<ByteBudget>,
    /// Commands of calls that wait for a leader.
    parked: ByteBudget,
    /// As much again for those of streams.
    parked_of_streams: ByteBudget,
    parked_count: Gauge,
    /// A permit for each call under way.
    in_flight: Semaphore,
    in_flight_max: usize,
    pub(crate) streamed: Arc<StreamedWritesRoom>,
    /// Places for calls that wait for a leader. There are fewer of these than calls may be in flight, so
    /// partitions without a leader leave room for the others.
    waiting: Semaphore,
    pub(crate) large_changes: LargeChanges,
    pub(crate) watch_messages: Arc<ByteBudget>,
    pub(crate) park_timeout: Duration,
}

/// A command as it is sent, and what it requires of the cluster.
pub(crate) struct EncodedCommand {
    pub(crate) bytes: Bytes,
    pub(crate) requirements: Requirements,
}

/// Counts a request as parked while it exists.
struct Parked<'a> {
    count: &'a Gauge,
    _bytes: Option<HeldBytes<'a>>,
    _place: Option<SemaphorePermit<'a>>,
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.count.decrement(1.0);
    }
}

impl Router {
    pub(crate) fn new(
        options: &Options,
        memory: Memory,
        topology: watch::Receiver<SharedTopology>,
        links: BrokerLinks,
    ) -> Self {
        let in_flight_max = bound(options.routing.in_flight_max);
        // Whatever is parked is also under way.
        let parked_bytes_max = bound(options.routing.parked_bytes_max).min(memory.calls);
        Self {
            memory,
            topology,
            links,
            lanes: Lanes::default(),
            under_way: Arc::new(ByteBudget::new(memory.calls)),
            under_way_of_streams: Arc::new(ByteBudget::new(memory.streams)),
            parked: ByteBudget::new(parked_bytes_max),
            parked_of_streams: ByteBudget::new(parked_bytes_max),
            parked_count: metric_definitions::parked(),
            in_flight: Semaphore::new(in_flight_max),
            in_flight_max,
            streamed: StreamedWritesRoom::new(in_flight_max),
            waiting: Semaphore::new(in_flight_max - in_flight_max / ALWAYS_FREE_SHARE),
            large_changes: LargeChanges::new(memory.changes),
            watch_messages: Arc::new(ByteBudget::new(memory.watch_messages)),
            park_timeout: options.routing.park_timeout,
        }
    }

    /// Room for one more call, to be held while it is under way.
    pub(crate) fn admit(&self) -> Result<SemaphorePermit<'_>, Refusal> {
        self.in_flight
            .try_acquire()
            .map_err(|_| Refusal::TooManyInFlight { in_flight_max: self.in_flight_max })
    }

    /// `None` until the cluster has one and a broker has reported it.
    pub(crate) fn cluster_uuid(&self) -> Option<ClusterUuid> {
        self.topology.borrow().cluster_uuid
    }

    /// The number of partitions in the cluster. Waits for the first broker if necessary.
    pub(crate) async fn partitions_count(&self, deadline: Instant) -> Result<u32, Refusal> {
        let known = self.topology.borrow().partitions_count;
        if known != 0 {
            return Ok(known);
        }
        let mut topology = self.topology.clone();
        match timeout_at(deadline, topology.wait_for(|view| view.partitions_count != 0)).await {
            Ok(Ok(view)) => Ok(view.partitions_count),
            Ok(Err(_)) | Err(_) => Err(Refusal::NoTopology),
        }
    }

    /// The same for a caller that already has a request. While it waits for a broker, the request is kept
    /// encoded, as it would be sent: decoded it takes many times as much, and holds the message in which it
    /// came. It uses the room for writes without a leader.
    pub(crate) async fn partitions_count_for<M: Message + Default>(
        &self,
        request: M,
        deadline: Instant,
    ) -> Result<(M, u32), Refusal> {
        let known = self.topology.borrow().partitions_count;
        if known != 0 {
            return Ok((request, known));
        }
        let kept = Bytes::from(request.encode_to_vec());
        drop(request);
        let _room = self.parked.take(kept.len()).ok_or(Refusal::NoTopology)?;
        let partitions = self.partitions_count(deadline).await?;
        // What was encoded here can be decoded again.
        let request = M::decode(kept).map_err(|_| Refusal::NoTopology)?;
        Ok((request, partitions))
    }

    /// Encodes a command as it is sent. The operations hold the memory in which their request came, and are
    /// dropped here. `is_call` is false if the command came on a stream.
    pub(crate) fn encoded(
        &self,
        partition: PartitionId,
        command: Command,
        is_call: bool,
    ) -> Result<EncodedCommand, Refusal> {
        let requirements = Requirements::of(&command.operations);
        let encoded = command.encode_to_vec();
        drop(command);
        if !is_bounded(partition) {
            return Ok(EncodedCommand { bytes: encoded.into(), requirements });
        }
        let room = if is_call { &self.under_way } else { &self.under_way_of_streams };
        let bytes = room.hold(encoded).ok_or(Refusal::BytesInFlightFull { bytes_max: room.bytes_max })?;
        Ok(EncodedCommand { bytes, requirements })
    }

    /// Writes `operations`, all in `partition`, at most once, and returns the outcome.
    pub(crate) async fn write(
        &self,
        partition: PartitionId,
        request_id: Option<RequestId>,
        operations: Vec<BatchOperation>,
        deadline: Instant,
    ) -> Result<outcome::Applied, Refusal> {
        let (id, lane) = match request_id {
            Some(id) => (id, None),
            None => {
                let lane = self.lanes.take();
                (lane.id(), Some(lane))
            }
        };
        let trace = evenkeel_server::traces::command::field(evenkeel_server::traces::current()).into();
        evenkeel_server::traces::note("evenkeel.partition", partition.0);
        let command = Command { request_id: Some(id), operations, trace, ..Default::default() };
        let in_doubt = Refusal::OutcomeUnknown { partition, id, id_given: lane.is_none() };
        let result = match self.encoded(partition, command, true) {
            Ok(command) => {
                let first = self.attempt_at_leader(&Replay::default(), partition, &command, deadline).await;
                if let Attempt::Known(outcome) = first.attempt {
                    Ok(outcome)
                } else {
                    let first = Some(first);
                    // Boxed because it is large and rarely needed.
                    Box::pin(self.send_until_known(partition, &command, in_doubt, deadline, true, first))
                        .await
                }
            }
            Err(full) => Err(full),
        };
        if let Some(lane) = lane
            && !matches!(result, Err(Refusal::OutcomeUnknown { .. }))
        {
            lane.settle();
        }
        applied(result?, self.cluster_uuid())
    }

    /// Sends a command until its outcome is known, or until `deadline`. `is_call` is false if it came on a
    /// stream, whose share bounds how many of its writes wait. `first` is the result of a first attempt that
    /// has already been made.
    pub(crate) async fn send_until_known(
        &self,
        partition: PartitionId,
        command: &EncodedCommand,
        in_doubt: Refusal,
        deadline: Instant,
        is_call: bool,
        mut first: Option<Attempted>,
    ) -> Result<outcome::Outcome, Refusal> {
        let mut replay = Replay::default();
        let mut parked: Option<Parked<'_>> = None;
        let mut full_since = None;
        loop {
            let attempted = match first.take() {
                Some(first) => first,
                None => self.attempt_at_leader(&replay, partition, command, deadline).await,
            };
            let Attempted { target, seen, attempt } = attempted;
            let setback = match target {
                None => Setback::NoLeader,
                Some(node) => match attempt {
                    Attempt::Known(outcome) => return Ok(outcome),
                    // A refusal promises that nothing was written.
                    Attempt::Refused(_) if replay.outcome_unknown() => return Err(in_doubt),
                    Attempt::Refused(refusal) => return Err(refusal),
                    Attempt::DiskFull(detail) => {
                        // Its leader hands over if it can. If it cannot, waiting longer helps nobody.
                        if full_since.get_or_insert_with(Instant::now).elapsed() >= DISK_FULL_PATIENCE {
                            let full = Refusal::DiskFull { partition, broker: node, detail };
                            return Err(if replay.outcome_unknown() { in_doubt } else { full });
                        }
                        Setback::DiskFull
                    }
                    Attempt::Setback(setback) => setback,
                },
            };
            let next = replay.after(setback, target, rand::random());
            if sheds(setback, partition) && !replay.outcome_unknown() {
                return Err(Refusal::BrokerOverloaded { partition });
            }
            if Instant::now() >= deadline {
                let written_not = Refusal::Unavailable { partition, last: setback.reason() };
                return Err(if replay.outcome_unknown() { in_doubt } else { written_not });
            }
            metric_definitions::replays(setback.reason()).increment(1);
            evenkeel_server::traces::event("replayed", setback.reason());
            let Next::Wait(pause) = next else { continue };
            if parked.is_none() {
                let bytes =
                    if is_call { &self.parked } else { &self.parked_of_streams }.take(command.bytes.len());
                let place = if is_call { self.place_to_wait(partition) } else { Ok(None) };
                // A write in doubt waits in any case: a refusal would promise that nothing was written.
                if !replay.outcome_unknown() && is_bounded(partition) {
                    if bytes.is_none() {
                        let parked_bytes_max = self.parked.bytes_max;
                        return Err(Refusal::ParkedFull { partition, parked_bytes_max });
                    }
                    if place.is_err() {
                        return Err(Refusal::Unavailable { partition, last: setback.reason() });
                    }
                }
                self.parked_count.increment(1.0);
                parked =
                    Some(Parked { count: &self.parked_count, _bytes: bytes, _place: place.ok().flatten() });
            }
            self.wait_for_leader_change(partition, seen, pause, deadline).await;
            if Instant::now() >= deadline {
                let written_not = Refusal::Unavailable { partition, last: setback.reason() };
                return Err(if replay.outcome_unknown() { in_doubt } else { written_not });
            }
        }
    }

    /// A place among those that wait for the partition's leader, if one is needed. An error if as many are
    /// waiting as allowed.
    pub(crate) fn place_to_wait(
        &self,
        partition: PartitionId,
    ) -> Result<Option<SemaphorePermit<'_>>, TryAcquireError> {
        if is_bounded(partition) { self.waiting.try_acquire().map(Some) } else { Ok(None) }
    }

    /// Whom to ask now, and who leads according to the published view.
    pub(crate) fn target(&self, replay: &Replay, partition: PartitionId) -> (Option<NodeId>, SeenLeader) {
        let topology = self.topology.borrow();
        match topology.partition(partition) {
            Some(view) => {
                // A broker may be named whose address, as configured here, leads to another cluster.
                let is_there = |node: &NodeId| topology.broker(*node).is_some_and(|broker| broker.reachable);
                (replay.target(view).filter(is_there), view.seen())
            }
            None => (None, (None, None)),
        }
    }

    async fn attempt_at_leader(
        &self,
        replay: &Replay,
        partition: PartitionId,
        command: &EncodedCommand,
        deadline: Instant,
    ) -> Attempted {
        let (target, seen) = self.target(replay, partition);
        let attempt = match target {
            Some(node) => match self.check_requirements(&command.requirements, deadline).await {
                Ok(()) => self.attempt(node, seen, partition, &command.bytes, deadline).await,
                Err(refusal) => Attempt::Refused(refusal),
            },
            None => Attempt::Setback(Setback::NoLeader),
        };
        Attempted { target, seen, attempt }
    }

    /// Checked before each attempt: another cluster may take over the brokers' addresses while a write is
    /// parked.
    async fn check_requirements(
        &self,
        requirements: &Requirements,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let checked = requirements.check(&self.topology.borrow());
        let Err(Refusal::ClusterVersionTooLow { .. }) = checked else { return checked };
        let is_decided =
            |view: &Topology| !matches!(requirements.check(view), Err(Refusal::ClusterVersionTooLow { .. }));
        // Boxed because it is large and rarely needed.
        Box::pin(wait_for_new_cluster(&self.topology, deadline, is_decided)).await;
        requirements.check(&self.topology.borrow())
    }

    async fn attempt(
        &self,
        node: NodeId,
        seen: SeenLeader,
        partition: PartitionId,
        command: &Bytes,
        deadline: Instant,
    ) -> Attempt {
        let outstanding =
            self.links.get(node).and_then(|link| link.write(partition, command.clone(), deadline));
        let Some(mut outstanding) = outstanding else { return Attempt::Setback(Setback::NotSent) };
        tokio::select! {
            biased;
            ended = &mut outstanding => Attempt::from(ended),
            () = self.until_in_vain(partition, (node, seen), deadline) => match outstanding.give_up() {
                Ended::Unknown => Attempt::Setback(Setback::NoAnswer),
                ended => Attempt::from(ended),
            },
        }
    }

    /// Returns once it is futile to wait for an answer from `node`, which was asked while `seen` was the
    /// leader: another broker has taken over and a moment more has passed, or it is `deadline`.
    pub(crate) async fn until_in_vain(
        &self,
        partition: PartitionId,
        (node, seen): (NodeId, SeenLeader),
        deadline: Instant,
    ) {
        sleep_until((Instant::now() + ANSWER_USUAL_MAX).min(deadline)).await;
        // Boxed because it is large and rarely needed.
        Box::pin(async {
            let mut topology = self.topology.clone();
            let replaced = async {
                let moved = topology.wait_for(|view| {
                    view.partition(partition).is_some_and(|p| p.is_led_by_other(node, seen))
                });
                if moved.await.is_err() {
                    std::future::pending::<()>().await;
                }
                // A broker that was only about to lead has lost, and gets no such grace.
                if seen.0 == Some(node) {
                    sleep(ANSWER_GRACE).await;
                }
            };
            tokio::select! {
                () = replaced => {}
                () = sleep_until(deadline) => {}
            }
        })
        .await;
    }

    /// Returns once the partition's leader differs from `seen`, or after `pause`.
    pub(crate) async fn wait_for_leader_change(
        &self,
        partition: PartitionId,
        seen: SeenLeader,
        pause: Duration,
        deadline: Instant,
    ) {
        let mut topology = self.topology.clone();
        let changed = topology.wait_for(|view| {
            view.partition(partition).is_some_and(|p| p.leader.is_some() && p.seen() != seen)
        });
        let until = (Instant::now() + pause).min(deadline);
        // A closed topology means that the gateway stops; the pause still bounds the rate of attempts.
        let stopped = timeout_at(until, changed).await.is_ok_and(|changed| changed.is_err());
        if stopped {
            sleep_until(until).await;
        }
    }
}

/// Whether requests to this partition have to find room. What the cluster stores about itself is little, and
/// is never turned away.
fn is_bounded(partition: PartitionId) -> bool {
    partition != SYSTEM_GROUP
}

/// Whether a request goes back to its client at once: asking an overloaded broker again from here would keep
/// it overloaded.
pub(crate) fn sheds(setback: Setback, partition: PartitionId) -> bool {
    setback == Setback::Overloaded && is_bounded(partition)
}

/// What a known outcome means for the caller.
pub(crate) fn applied(
    outcome: outcome::Outcome,
    cluster: Option<ClusterUuid>,
) -> Result<outcome::Applied, Refusal> {
    match outcome {
        outcome::Outcome::Applied(applied) => Ok(applied),
        outcome::Outcome::PreconditionFailed(failed) => {
            let outcome::PreconditionFailed { operation, current_version, current_position } = failed;
            Err(match cluster.filter(|_| current_position > 0) {
                Some(cluster) => {
                    let current = Revision { cluster, position: Position(current_position) };
                    Refusal::RevisionDiffers { operation, current_version, current }
                }
                None => Refusal::PreconditionFailed { operation, current_version },
            })
        }
        outcome::Outcome::Superseded(newer) => {
            Err(Refusal::Superseded { last_sequence: newer.last_sequence })
        }
        outcome::Outcome::Malformed(malformed) if malformed.request_id_reused => {
            Err(Refusal::RequestIdReused)
        }
        outcome::Outcome::Malformed(malformed) => Err(Refusal::BrokerMisbehaved { detail: malformed.reason }),
    }
}

/// One attempt: who was asked, who led according to the published view, and the result.
pub(crate) struct Attempted {
    pub(crate) target: Option<NodeId>,
    pub(crate) seen: SeenLeader,
    pub(crate) attempt: Attempt,
}

/// The result of one attempt.
pub(crate) enum Attempt {
    Known(outcome::Outcome),
    Refused(Refusal),
    DiskFull(String),
    Setback(Setback),
}

impl From<Ended> for Attempt {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::NotSent => Self::Setback(Setback::NotSent),
            Ended::Overdue => Self::Setback(Setback::Overloaded),
            Ended::Unknown => Self::Setback(Setback::Disconnected),
            Ended::Answered(result) => Self::from(result),
        }
    }
}

impl From<write_result::Result> for Attempt {
    fn from(result: write_result::Result) -> Self {
        match result {
            write_result::Result::Outcome(outcome) => match outcome.outcome {
                Some(outcome) => Self::Known(outcome),
                None => Self::Setback(Setback::UnknownOutcome),
            },
            write_result::Result::NotLeader(not) => {
                Self::Setback(Setback::NotLeader { hint: not.leader.map(NodeId), term: not.term })
            }
            write_result::Result::Refused(refused) => match refused.reason() {
                Reason::Overloaded => Self::Setback(Setback::Overloaded),
                Reason::DiskFull => Self::DiskFull(refused.detail),
                Reason::Stopped | Reason::UnknownPartition => Self::Setback(Setback::Stopped),
                Reason::TooLarge => {
                    Self::Refused(Refusal::invalid("BATCH_TOO_LARGE", "operations", refused.detail))
                }
                Reason::Malformed => Self::Refused(Refusal::BrokerMisbehaved { detail: refused.detail }),
                Reason::UnknownOutcome | Reason::Storage | Reason::Unspecified => {
                    Self::Setback(Setback::UnknownOutcome)
                }
            },
        }
    }
}

#[cfg(test)]
impl Router {
    /// For tests: brokers that cannot be reached, and a topology to believe.
    pub(crate) fn out_of_reach(
        contacts: &[evenkeel_cluster::topology::Contact],
        topology: watch::Receiver<SharedTopology>,
    ) -> Arc<Self> {
        let (events, _) = tokio::sync::mpsc::channel(1);
        let links = BrokerLinks::start(contacts, &evenkeel_protocol::Dialer::network(), &events).unwrap();
        Arc::new(Self::new(&Options::default(), Memory::default(), topology, links))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn command_of(bytes: usize) -> EncodedCommand {
        EncodedCommand { bytes: vec![0; bytes].into(), requirements: Requirements::default() }
    }

    #[tokio::test]
    async fn a_write_in_doubt_waits_for_the_next_leader_though_there_is_no_room_for_others_that_do() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::out_of_reach(&[], topology);
        let partition = PartitionId(1);
        let _full = router.parked.take(router.parked.bytes_max).unwrap();
        let ends_at_once = |setback| {
            let in_doubt = Refusal::OutcomeUnknown { partition, id: RequestId::default(), id_given: false };
            let attempt = Attempt::Setback(setback);
            let first = Attempted { target: Some(NodeId(0)), seen: (None, None), attempt };
            let (command, deadline) = (command_of(7), Instant::now() + router.park_timeout);
            let sent = router.send_until_known(partition, &command, in_doubt, deadline, true, Some(first));
            sent.now_or_never().map(Result::unwrap_err)
        };
        assert!(matches!(ends_at_once(Setback::NotSent), Some(Refusal::ParkedFull { .. })));
        assert_eq!(ends_at_once(Setback::Disconnected), None);
    }

    #[tokio::test]
    async fn writes_of_streams_that_wait_for_a_leader_take_no_bytes_from_calls() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::out_of_reach(&[], topology);
        let command = command_of(router.parked.bytes_max);
        let deadline = Instant::now() + router.park_timeout;
        let send = |is_call| {
            let partition = PartitionId(1);
            let in_doubt = Refusal::OutcomeUnknown { partition, id: RequestId::default(), id_given: false };
            Box::pin(router.send_until_known(partition, &command, in_doubt, deadline, is_call, None))
        };
        let (mut of_stream, mut call) = (send(false), send(true));
        assert!(futures::poll!(&mut of_stream).is_pending());
        assert!(futures::poll!(&mut call).is_pending());
        assert!(matches!(send(false).await, Err(Refusal::ParkedFull { .. })));
    }

    #[tokio::test]
    async fn streams_take_no_room_from_calls_and_neither_take_any_from_the_cluster_itself() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::out_of_reach(&[], topology);
        let deadline = Instant::now() + router.park_timeout;
        // `None` for a write that waits for a leader.
        let written = |partition| router.write(partition, None, Vec::new(), deadline).now_or_never();
        let _streams = router.under_way_of_streams.take(router.memory.streams).unwrap();
        assert_eq!(written(PartitionId(1)), None);
        let _calls =
            (router.under_way.take(router.memory.calls), router.parked.take(router.parked.bytes_max));
        assert!(matches!(written(PartitionId(1)), Some(Err(Refusal::BytesInFlightFull { .. }))));
        assert_eq!(router.lanes.take().id().sequence, 2, "nothing was sent: its lane goes on");
        assert_eq!(written(SYSTEM_GROUP), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_revision_is_not_replayed_to_another_cluster() {
        use evenkeel_protocol::ClusterVersion;
        use evenkeel_protocol::v1::{BatchDelete, Precondition, batch_operation, precondition};

        use crate::records::reads::tests::{contacts, led_by};

        let (theirs, ours) = (ClusterUuid::random(), ClusterUuid::random());
        let view = |uuid| {
            let (cluster_uuid, cluster_version) = (Some(uuid), ClusterVersion::V0_2);
            Arc::new(Topology { cluster_uuid, cluster_version, ..Topology::clone(&led_by(0)) })
        };
        let (publish, topology) = watch::channel(view(theirs));
        let router = Router::out_of_reach(&contacts(), topology);
        let revision = Revision { cluster: theirs, position: Position(7) };
        let condition = Some(precondition::Condition::RevisionEquals(revision.into()));
        let delete = BatchDelete { key: "k".into(), precondition: Some(Precondition { condition }) };
        let operations = vec![BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }];
        let deadline = Instant::now() + router.park_timeout;
        let mut write = Box::pin(router.write(PartitionId(1), None, operations, deadline));
        assert!(futures::poll!(&mut write).is_pending());
        publish.send_replace(view(ours));
        assert_eq!(write.await, Err(Refusal::ForeignRevision { operation: 0, theirs, ours }));
    }
}
