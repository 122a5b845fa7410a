//! Sends a write to its partition's leader in one hop. If that fails the write is parked, and replayed with
//! the same request id until its outcome is known or its deadline passes. Clients see no error while a leader
//! changes.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_cluster::topology::SeenLeader;
use evenkeel_protocol::internal::v1::{self as internal, Command, Misrouted, outcome};
use evenkeel_protocol::v1::{Fence, RequestId};
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::{NodeId, PartitionId, token_floor};
use metrics::Gauge;
use prost::Message;
use tokio::time::Instant;

use super::attempt::{Attempt, Attempted, applied};
use super::cluster_identity::settled_version;
use super::conditions::Requirements;
use super::replay::{Next, Replay, RetryReason};
use super::router::{KnownRules, Router, is_bounded, sheds};
use crate::admission::budget::Permit;
use crate::links::write_stream::Completion;
use crate::metric_definitions;
use crate::refusals::Refusal;

/// How long a write waits for a leader with free disk space.
const DISK_FULL_WAIT_MAX: Duration = Duration::from_secs(1);

/// How a write arrived. Calls and streams have separate budgets, so that neither starves the other.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    Call,
    Stream,
}

/// A write from any interface. No field has a default, so that none is forgotten.
pub(crate) struct Write {
    pub(crate) operations: Vec<BatchOperation>,
    pub(crate) request_id: Option<RequestId>,
    /// The write is refused if its partition has seen a higher token.
    pub(crate) fence: Option<Fence>,
    pub(crate) deadline: Instant,
}

impl Write {
    /// `id` is the client's request id, or one of this gateway's.
    pub(super) fn into_command(self, id: RequestId, trace: Bytes) -> Command {
        let fence = self.fence.map(|Fence { pool, shard, token }| internal::Fence { pool, shard, token });
        let has_ttl = self.operations.iter().any(|operation| operation.ttl_ms().is_some());
        let token_floor = if has_ttl { token_floor(SystemTime::now()).max(1) } else { 0 };
        Command {
            request_id: Some(id),
            token_floor,
            operations: self.operations,
            fence,
            trace,
            ..Default::default()
        }
    }
}

/// A command as it is sent, and what it requires of the cluster.
pub(crate) struct EncodedCommand {
    pub(crate) bytes: Bytes,
    pub(crate) requirements: Requirements,
}

/// Counts a request as parked while it exists.
struct Parked<'a> {
    count: &'a Gauge,
    _bytes: Option<Permit>,
    _waiter: Option<Permit>,
}

impl Drop for Parked<'_> {
    fn drop(&mut self) {
        self.count.decrement(1.0);
    }
}

impl Router {
    /// Encodes a command as it is sent. The operations hold the memory in which their request came, and are
    /// dropped here.
    pub(crate) fn encoded(
        &self,
        partition: PartitionId,
        command: Command,
        source: Source,
    ) -> Result<EncodedCommand, Refusal> {
        let requirements = Requirements::of(&command.operations).fenced(command.fence.is_some());
        let encoded = command.encode_to_vec();
        drop(command);
        if !is_bounded(partition) {
            return Ok(EncodedCommand { bytes: encoded.into(), requirements });
        }
        let budget = match source {
            Source::Call => &self.call_bytes,
            Source::Stream => &self.stream_bytes,
        };
        let bytes =
            budget.try_charge(encoded).ok_or(Refusal::BytesInFlightFull { bytes_max: budget.capacity() })?;
        Ok(EncodedCommand { bytes, requirements })
    }

    /// Carries out a write at most once. Returns the outcome, and the partition: another one, if `partition` has
    /// said that the keys belong there.
    pub(crate) async fn write(
        &self,
        mut partition: PartitionId,
        write: Write,
    ) -> Result<(PartitionId, outcome::Applied), Refusal> {
        let Write { request_id, deadline, .. } = write;
        let (id, lane) = match request_id {
            Some(id) => (id, None),
            None => {
                let lane = self.lanes.take();
                (lane.id(), Some(lane))
            }
        };
        let trace = evenkeel_server::traces::command::field(evenkeel_server::traces::current()).into();
        evenkeel_server::traces::note("evenkeel.partition", partition.0);
        let command = write.into_command(id, trace);
        let result = match self.encoded(partition, command, Source::Call) {
            Ok(command) => {
                let mut is_rerouted = false;
                loop {
                    let in_doubt = Refusal::OutcomeUnknown { partition, id, id_given: lane.is_none() };
                    match self.send(partition, &command, in_doubt, deadline).await {
                        Err(Refusal::Misrouted) if !is_rerouted => {
                            (partition, is_rerouted) = (self.reroute(&command)?, true)
                        }
                        result => break result,
                    }
                }
            }
            Err(full) => Err(full),
        };
        if let Some(lane) = lane
            && !matches!(result, Err(Refusal::OutcomeUnknown { .. }))
        {
            lane.settle();
        }
        Ok((partition, result?))
    }

    async fn send(
        &self,
        partition: PartitionId,
        command: &EncodedCommand,
        in_doubt: Refusal,
        deadline: Instant,
    ) -> Result<outcome::Applied, Refusal> {
        let pending = self.outcomes.begin(partition, command.bytes.len());
        let first = self.attempt_at_leader(&Replay::default(), partition, command, deadline).await;
        let outcome = match first.attempt {
            Attempt::Known(outcome) => Ok(outcome),
            // Boxed because it is large and rarely needed.
            _ => {
                Box::pin(self.send_until_known(
                    partition,
                    command,
                    in_doubt,
                    deadline,
                    Source::Call,
                    Some(first),
                ))
                .await
            }
        };
        pending.end(&outcome);
        self.applied(outcome?)
    }

    /// Sends a command that is safe to repeat.
    pub(crate) async fn send_idempotent(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let command = self.encoded(partition, command, Source::Call)?;
        self.send(partition, &command, Refusal::ReadTimedOut { partition }, deadline).await.map(drop)
    }

    /// What a known outcome means for the caller. Adopts the rules in it.
    pub(super) fn applied(&self, outcome: outcome::Outcome) -> Result<outcome::Applied, Refusal> {
        if let outcome::Outcome::Malformed(outcome::Malformed {
            misrouted: Some(Misrouted { routing: Some(routing) }),
            ..
        }) = outcome
        {
            self.learn(*routing);
            return Err(Refusal::Misrouted);
        }
        applied(outcome, self.cluster_uuid())
    }

    /// The partition of all keys of a command, by the rules that have just been learned.
    fn reroute(&self, command: &EncodedCommand) -> Result<PartitionId, Refusal> {
        let KnownRules::Declared(routing) = self.rules() else { return Err(Refusal::Misrouted) };
        let partition_of = self.partitioner(routing.partitions_count);
        let operations = Command::decode(command.bytes.clone()).unwrap_or_default().operations;
        let mut partitions = operations.iter().filter_map(|operation| Some(partition_of(operation.key()?)));
        partitions.next().filter(|first| partitions.all(|other| other == *first)).ok_or(Refusal::Misrouted)
    }

    /// Sends a command until its outcome is known, or until `deadline`. `first` is an attempt that has
    /// already been made. Once an attempt may have been applied, every failure is `in_doubt`: any other
    /// refusal promises that nothing was written.
    pub(crate) async fn send_until_known(
        &self,
        partition: PartitionId,
        command: &EncodedCommand,
        in_doubt: Refusal,
        deadline: Instant,
        source: Source,
        mut first: Option<Attempted>,
    ) -> Result<outcome::Outcome, Refusal> {
        let mut replay = Replay::default();
        let mut parked: Option<Parked<'_>> = None;
        let mut full_since = None;
        let refusal = loop {
            let attempted = match first.take() {
                Some(first) => first,
                None => self.attempt_at_leader(&replay, partition, command, deadline).await,
            };
            let Attempted { target, seen, attempt } = attempted;
            let reason = match (target, attempt) {
                (None, _) => RetryReason::NoLeader,
                (_, Attempt::Known(outcome)) => return Ok(outcome),
                (_, Attempt::Refused(refusal)) => break refusal,
                (Some(broker), Attempt::DiskFull(detail)) => {
                    // The leader transfers leadership if it can. If it cannot, waiting longer helps nobody.
                    if full_since.get_or_insert_with(Instant::now).elapsed() >= DISK_FULL_WAIT_MAX {
                        break Refusal::DiskFull { partition, broker, detail };
                    }
                    RetryReason::DiskFull
                }
                (_, Attempt::Retry(reason)) => reason,
            };
            let next = replay.after(reason, target, rand::random());
            if sheds(reason, partition) && !replay.outcome_unknown() {
                break Refusal::BrokerOverloaded { partition };
            }
            let unavailable = Refusal::Unavailable { partition, last: reason.label() };
            if Instant::now() >= deadline {
                break unavailable;
            }
            metric_definitions::replays(reason.label()).increment(1);
            evenkeel_server::traces::event("replayed", reason.label());
            let Next::Wait(pause) = next else { continue };
            if parked.is_none() {
                match self.park(partition, command, source, reason, replay.outcome_unknown()) {
                    Ok(guard) => parked = Some(guard),
                    Err(refusal) => break refusal,
                }
            }
            self.wait_for_leader_change(partition, seen, pause, deadline).await;
            if Instant::now() >= deadline {
                break unavailable;
            }
        };
        Err(if replay.outcome_unknown() { in_doubt } else { refusal })
    }

    /// Admits a write to those that wait for a leader. A write in doubt waits even beyond the limits, since
    /// it can no longer be refused.
    fn park(
        &self,
        partition: PartitionId,
        command: &EncodedCommand,
        source: Source,
        reason: RetryReason,
        is_in_doubt: bool,
    ) -> Result<Parked<'_>, Refusal> {
        let (bytes, waiter) = match source {
            Source::Call => (self.parked.try_acquire(command.bytes.len()), self.admit_waiter(partition)),
            // The stream's share bounds how many of its writes wait.
            Source::Stream => (self.parked_of_streams.try_acquire(command.bytes.len()), Ok(None)),
        };
        if !is_in_doubt && is_bounded(partition) {
            if bytes.is_none() {
                return Err(Refusal::ParkedFull { partition, parked_bytes_max: self.parked.capacity() });
            }
            if waiter.is_err() {
                return Err(Refusal::Unavailable { partition, last: reason.label() });
            }
        }
        self.parked_count.increment(1.0);
        Ok(Parked { count: &self.parked_count, _bytes: bytes, _waiter: waiter.ok().flatten() })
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
            None => Attempt::Retry(RetryReason::NoLeader),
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
        if requirements.check(&self.topology.borrow()).is_ok() {
            return Ok(());
        }
        settled_version(&self.topology, requirements.version(), deadline).await?;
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
        let Some(mut outstanding) = outstanding else { return Attempt::Retry(RetryReason::NotSent) };
        tokio::select! {
            biased;
            ended = &mut outstanding => Attempt::from(ended),
            () = self.until_futile(partition, (node, seen), deadline) => match outstanding.give_up() {
                Completion::Unknown => Attempt::Retry(RetryReason::NoResponse),
                ended => Attempt::from(ended),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_cluster::topology::{SharedTopology, Topology};
    use evenkeel_protocol::{ClusterUuid, Position, Revision, SYSTEM_GROUP};
    use futures::FutureExt;
    use tokio::sync::watch;

    use super::*;

    fn command_of(bytes: usize) -> EncodedCommand {
        EncodedCommand { bytes: vec![0; bytes].into(), requirements: Requirements::default() }
    }

    #[tokio::test]
    async fn a_write_in_doubt_parks_beyond_the_limit() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::unreachable(&[], topology);
        let partition = PartitionId(1);
        let _full = router.parked.try_acquire(router.parked.capacity()).unwrap();
        let ends_at_once = |reason| {
            let in_doubt = Refusal::OutcomeUnknown { partition, id: RequestId::default(), id_given: false };
            let attempt = Attempt::Retry(reason);
            let first = Attempted { target: Some(NodeId(0)), seen: (None, None), attempt };
            let (command, deadline) = (command_of(7), Instant::now() + router.park_timeout);
            let sent =
                router.send_until_known(partition, &command, in_doubt, deadline, Source::Call, Some(first));
            sent.now_or_never().map(Result::unwrap_err)
        };
        assert!(matches!(ends_at_once(RetryReason::NotSent), Some(Refusal::ParkedFull { .. })));
        assert_eq!(ends_at_once(RetryReason::Disconnected), None);
    }

    #[tokio::test]
    async fn writes_of_streams_that_wait_for_a_leader_take_no_bytes_from_calls() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::unreachable(&[], topology);
        let command = command_of(router.parked.capacity());
        let deadline = Instant::now() + router.park_timeout;
        let send = |source| {
            let partition = PartitionId(1);
            let in_doubt = Refusal::OutcomeUnknown { partition, id: RequestId::default(), id_given: false };
            Box::pin(router.send_until_known(partition, &command, in_doubt, deadline, source, None))
        };
        let (mut of_stream, mut call) = (send(Source::Stream), send(Source::Call));
        assert!(futures::poll!(&mut of_stream).is_pending());
        assert!(futures::poll!(&mut call).is_pending());
        assert!(matches!(send(Source::Stream).await, Err(Refusal::ParkedFull { .. })));
    }

    #[tokio::test]
    async fn streams_calls_and_the_system_group_do_not_compete() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::unreachable(&[], topology);
        let deadline = Instant::now() + router.park_timeout;
        // `None` for a write that waits for a leader.
        let written = |partition| {
            router
                .write(partition, Write { operations: Vec::new(), request_id: None, fence: None, deadline })
                .now_or_never()
        };
        let _streams = router.stream_bytes.try_acquire(router.memory.streams).unwrap();
        assert_eq!(written(PartitionId(1)), None);
        let _calls = (
            router.call_bytes.try_acquire(router.memory.calls),
            router.parked.try_acquire(router.parked.capacity()),
        );
        assert!(matches!(written(PartitionId(1)), Some(Err(Refusal::BytesInFlightFull { .. }))));
        assert_eq!(router.lanes.take().id().sequence, 2, "nothing was sent: its lane goes on");
        assert_eq!(written(SYSTEM_GROUP), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_revision_is_not_replayed_to_another_cluster() {
        use evenkeel_protocol::ClusterVersion;
        use evenkeel_protocol::v1::{BatchDelete, Precondition, precondition};
        use evenkeel_protocol::v3::batch_operation;

        use crate::records::reads::tests::{contacts, led_by};

        let (theirs, ours) = (ClusterUuid::random(), ClusterUuid::random());
        let view = |uuid| {
            let (cluster_uuid, cluster_version) = (Some(uuid), ClusterVersion::V0_2);
            Arc::new(Topology { cluster_uuid, cluster_version, ..Topology::clone(&led_by(0)) })
        };
        let (publish, topology) = watch::channel(view(theirs));
        let router = Router::unreachable(&contacts(), topology);
        let revision = Revision { cluster: theirs, position: Position(7) };
        let condition = Some(precondition::Condition::RevisionEquals(revision.into()));
        let delete = BatchDelete { key: "k".into(), precondition: Some(Precondition { condition }) };
        let operations = vec![BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }];
        let deadline = Instant::now() + router.park_timeout;
        let mut write = Box::pin(
            router.write(PartitionId(1), Write { operations, request_id: None, fence: None, deadline }),
        );
        assert!(futures::poll!(&mut write).is_pending());
        publish.send_replace(view(ours));
        assert_eq!(write.await, Err(Refusal::ForeignRevision { operation: 0, theirs, ours }));
    }
}
