//! Sends a write to its partition's leader in one hop. If that fails the write is parked, and replayed with
//! the same request id until its outcome is known or its deadline passes. Clients see no error while a leader
//! changes, or while a key changes its partition.

pub(super) mod attempt;
mod conditions;
pub(crate) mod fences;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_cluster::Owners;
use evenkeel_cluster::topology::SeenLeader;
use evenkeel_protocol::internal::v1::{self as internal, Command, outcome};
use evenkeel_protocol::v1::{Fence, RequestId};
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP, token_floor};
use futures::{StreamExt, stream};
use metrics::Gauge;
use prost::Message;
use tokio::time::Instant;

use self::attempt::{Attempt, Attempted, applied};
use self::conditions::Requirements;
use crate::admission::budget::Permit;
use crate::links::limiter::{Origin, cost_of_write};
use crate::links::write_stream::Completion;
use crate::metric_definitions;
use crate::outcomes::PendingOutcome;
use crate::records::batch_routes;
use crate::records::cluster_identity::wait_for_uuid;
use crate::records::replay::{Next, Replay, RetryReason};
use crate::records::router::{Router, is_bounded, sheds};
use crate::refusals::Refusal;
use crate::restore_gate::Scope;

/// How long a write waits for a leader with free disk space.
const DISK_FULL_WAIT_MAX: Duration = Duration::from_secs(1);

/// How a write arrived. Calls and streams have separate budgets, so that neither starves the other.
#[derive(Clone, Copy)]
pub(crate) enum Source {
    Call,
    Stream,
}

/// A write from any interface. Outside [`Write::own`] no field has a default, so that none is forgotten.
pub(crate) struct Write {
    pub(crate) operations: Vec<BatchOperation>,
    pub(crate) request_id: Option<RequestId>,
    /// The write is refused if its partition has seen a higher token.
    pub(crate) fence: Option<Fence>,
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
}

impl Write {
    /// A write that the gateway makes up itself. It has no request id and no fence, and is exempt from the limiter.
    pub(crate) fn own(operations: Vec<BatchOperation>, deadline: Instant) -> Self {
        Self { operations, request_id: None, fence: None, origin: Origin::Exempt, deadline }
    }

    /// `id` is the client's request id, or one of this gateway's.
    pub(super) fn into_command(self, id: RequestId, trace: Bytes) -> Command {
        let fence = self.fence.map(|Fence { pool, shard, token }| internal::Fence { pool, shard, token });
        let has_ttl = self.operations.iter().any(|operation| operation.ttl_ms().is_some());
        let now = SystemTime::now();
        let token_floor = if has_ttl { token_floor(now).max(1) } else { 0 };
        Command {
            request_id: Some(id),
            token_floor,
            received_at_unix_ms: now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis()
                as u64,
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
    /// See [`cost_of_write`].
    pub(crate) cost: usize,
    pub(crate) origin: Origin,
}

/// The state of one command across all of its attempts.
pub(super) struct Delivery<'a> {
    /// Where it was sent last.
    pub(super) partition: PartitionId,
    command: &'a EncodedCommand,
    deadline: Instant,
    source: Source,
    replay: Replay,
    /// Ends once the keys turn out to be changing their partition, which is no fault of a leader.
    pending: Option<PendingOutcome<'a>>,
    /// The routing view against which `partition` was last checked.
    routed_by: Option<Owners>,
    /// Whether `routed_by` puts the keys in different partitions. `partition` is then their common ancestor, which
    /// knows whether the request id was applied before the split.
    is_at_ancestor: bool,
}

impl<'a> Delivery<'a> {
    pub(super) fn new(
        partition: PartitionId,
        command: &'a EncodedCommand,
        deadline: Instant,
        source: Source,
    ) -> Self {
        Self {
            partition,
            command,
            deadline,
            source,
            replay: Replay::default(),
            pending: None,
            routed_by: None,
            is_at_ancestor: false,
        }
    }

    fn end_pending(&mut self, result: &Result<outcome::Outcome, Refusal>) {
        if let Some(pending) = self.pending.take() {
            pending.end(result);
        }
    }
}

/// What a command is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Addressee {
    /// One partition, which may refuse it as [`Refusal::Misrouted`].
    Partition,
    /// Whichever partition serves its keys.
    Owner,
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
        origin: Origin,
    ) -> Result<EncodedCommand, Refusal> {
        let own_cluster = if partition == SYSTEM_GROUP { self.cluster_uuid() } else { None };
        let requirements = Requirements::of(&command.operations).only_for(own_cluster);
        let encoded = command.encode_to_vec();
        let cost = cost_of_write(command.operations.len(), encoded.len());
        drop(command);
        if !is_bounded(partition) {
            return Ok(EncodedCommand { bytes: encoded.into(), requirements, cost, origin });
        }
        let budget = match source {
            Source::Call => &self.call_bytes,
            Source::Stream => &self.stream_bytes,
        };
        let bytes = budget.try_charge(encoded).ok_or_else(|| budget.refuse())?;
        Ok(EncodedCommand { bytes, requirements, cost, origin })
    }

    /// Carries out a write at most once. Returns the outcome, and the partition: another one, if `partition` has
    /// said that the keys belong there.
    pub(crate) async fn write(
        &self,
        mut partition: PartitionId,
        write: Write,
    ) -> Result<(PartitionId, outcome::Applied), Refusal> {
        let Write { request_id, origin, deadline, .. } = write;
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
        let result = match self.encoded(partition, command, Source::Call, origin) {
            Ok(command) => {
                let pending = self.outcomes.begin(partition, command.bytes.len());
                let first = self.attempt_at_leader(&Replay::default(), partition, &command, deadline).await;
                let outcome = if let Attempt::Known(outcome) = first.attempt {
                    pending.end(&Ok(()));
                    Ok(outcome)
                } else {
                    let mut delivery = Delivery::new(partition, &command, deadline, Source::Call);
                    delivery.pending = Some(pending);
                    // Boxed because it is large and rarely needed.
                    let outcome =
                        Box::pin(self.send_to_owner(&mut delivery, id, lane.is_none(), Some(first))).await;
                    partition = delivery.partition;
                    outcome
                };
                outcome.and_then(|outcome| applied(outcome, self.cluster_uuid()))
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

    /// As [`Self::send_until_known`], for a write that follows its keys. A child has its parent's request ids, so the
    /// write still applies at most once.
    pub(super) async fn send_to_owner(
        &self,
        delivery: &mut Delivery<'_>,
        id: RequestId,
        id_given: bool,
        first: Option<Attempted>,
    ) -> Result<outcome::Outcome, Refusal> {
        let mut outcome = self.deliver(delivery, Addressee::Owner, first).await;
        if outcome.is_err() && delivery.replay.outcome_unknown() {
            outcome = Err(Refusal::OutcomeUnknown { partition: delivery.partition, id, id_given });
        }
        delivery.end_pending(&outcome);
        outcome
    }

    /// Sends a command that is safe to repeat to one partition.
    pub(crate) async fn send_idempotent(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let command = self.encoded(partition, command, Source::Call, Origin::Exempt)?;
        let mut delivery = Delivery::new(partition, &command, deadline, Source::Call);
        let pending = self.outcomes.begin(partition, command.bytes.len());
        let mut outcome = self.deliver(&mut delivery, Addressee::Partition, None).await;
        if delivery.replay.outcome_unknown() && !matches!(outcome, Ok(_) | Err(Refusal::Misrouted)) {
            outcome = Err(Refusal::ReadTimedOut { partition });
        }
        pending.end(&outcome);
        applied(outcome?, self.cluster_uuid()).map(drop)
    }

    /// Sends a command that is safe to repeat to the partitions of all keys, and returns those owners. Waiting children
    /// inherit its effect. `deadline` is asked for each partition, and once for all waits for splits.
    pub(super) async fn send_to_all(
        &self,
        command: &Command,
        in_flight_max: usize,
        deadline: impl Fn() -> Instant,
    ) -> Result<Owners, Refusal> {
        let (mut done, mut waits_until) = (BTreeSet::<(PartitionId, u32)>::new(), None);
        loop {
            let owners = self.owners();
            if owners.count() == 0 {
                return Err(Refusal::NoTopology);
            }
            let parts: Vec<_> = owners
                .serving()
                .map(|id| (id, owners.doublings(id)))
                .filter(|part| !done.contains(part))
                .collect();
            let send = |part: (PartitionId, u32)| {
                let command = Command { doublings: Some(part.1), ..command.clone() };
                let sent = Box::pin(self.send_idempotent(part.0, command, deadline()));
                async move { sent.await.map(|()| part) }
            };
            let mut results = stream::iter(parts).map(send).buffer_unordered(in_flight_max);
            let mut is_complete = true;
            while let Some(result) = results.next().await {
                match result {
                    Err(Refusal::Misrouted) => is_complete = false,
                    part => _ = done.insert(part?),
                }
            }
            if is_complete {
                return Ok(owners);
            }
            self.after_misrouted(&owners, *waits_until.get_or_insert_with(&deadline)).await?;
        }
    }

    /// Sends a command of the gateway's own until its outcome is known, or until `deadline`. Once an attempt may have
    /// been applied, every failure is a timeout: any other refusal promises that nothing was written.
    pub(crate) async fn send_until_known(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: Instant,
    ) -> Result<outcome::Outcome, Refusal> {
        let command = self.encoded(partition, command, Source::Call, Origin::Exempt)?;
        let mut delivery = Delivery::new(partition, &command, deadline, Source::Call);
        let outcome = self.deliver(&mut delivery, Addressee::Partition, None).await;
        let in_doubt = Refusal::ReadTimedOut { partition };
        outcome.map_err(|refusal| if delivery.replay.outcome_unknown() { in_doubt } else { refusal })
    }

    /// `first` is an attempt that has already been made. After an error, the delivery says whether an attempt is in
    /// doubt.
    async fn deliver(
        &self,
        delivery: &mut Delivery<'_>,
        addressee: Addressee,
        mut first: Option<Attempted>,
    ) -> Result<outcome::Outcome, Refusal> {
        let Delivery { command, deadline, source, .. } = *delivery;
        let mut parked: Option<Parked<'_>> = None;
        let mut full_since = None;
        let refusal = loop {
            let partition = delivery.partition;
            let attempted = match first.take() {
                Some(first) => first,
                None => self.attempt_at_leader(&delivery.replay, partition, command, deadline).await,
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
                (_, Attempt::Misrouted(misrouted)) => {
                    if let Some(routing) = misrouted.routing {
                        self.learn(*routing);
                    }
                    if addressee == Addressee::Partition {
                        break Refusal::Misrouted;
                    }
                    RetryReason::Misrouted
                }
                (_, Attempt::Retry(reason)) => reason,
            };
            let next = delivery.replay.after(reason, target, rand::random());
            let is_in_doubt = delivery.replay.outcome_unknown();
            if let Some(refusal) = sheds(reason, partition)
                && !is_in_doubt
            {
                break refusal;
            }
            let unavailable = Refusal::Unavailable { partition, last: reason.label() };
            if Instant::now() >= deadline {
                break unavailable;
            }
            metric_definitions::replays(reason.label()).increment(1);
            evenkeel_server::traces::event("replayed", reason.label());
            let (follows_keys, is_misrouted) =
                (addressee == Addressee::Owner, reason == RetryReason::Misrouted);
            if follows_keys && self.reroute(delivery, is_misrouted)? {
                continue;
            }
            let Next::Wait(pause) = next else { continue };
            if parked.is_none() {
                parked = Some(self.park(partition, command, source, reason, is_in_doubt)?);
            }
            match &delivery.routed_by {
                Some(owners) if is_misrouted => self.wait_for_owners(owners, deadline).await,
                _ => self.wait_for_leader_change(partition, seen, pause, deadline).await,
            }
            if Instant::now() >= deadline {
                break unavailable;
            }
            if follows_keys {
                self.reroute(delivery, false)?;
            }
        };
        Err(refusal)
    }

    /// Routes a write again if its partition has just refused it, or if the owners have changed. Returns whether its
    /// route is a new one. Fails if its keys have parted, once it is certain that it was not applied.
    fn reroute(&self, delivery: &mut Delivery<'_>, is_misrouted: bool) -> Result<bool, Refusal> {
        let owners = self.owners();
        let may_have_moved = owners.has_grown() && delivery.routed_by.as_ref() != Some(&owners);
        if delivery.partition == SYSTEM_GROUP || !(is_misrouted || may_have_moved) {
            return Ok(false);
        }
        let operations = Command::decode(delivery.command.bytes.clone()).unwrap_or_default().operations;
        let (rules, before) = (self.rules(), (delivery.partition, delivery.is_at_ancestor));
        let keys = operations.iter().filter_map(BatchOperation::key);
        let route = match batch_routes::owner(&owners, rules.declared(), keys) {
            Ok(owner) => (owner, false),
            Err(parted) => {
                let ancestor = batch_routes::common_ancestor(&owners, rules.declared(), &operations);
                let route = ancestor.map_or(before, |ancestor| (ancestor, true));
                // A partition checks the request id before the keys, so its refusal proves that the write was not
                // applied. That is final only for an attempt sent after the split: an earlier refusal may be due to
                // a seal that was lifted.
                if is_misrouted && route == before {
                    delivery.replay = Replay::default();
                    return Err(parted);
                }
                route
            }
        };
        (delivery.partition, delivery.is_at_ancestor) = route;
        delivery.routed_by = Some(owners);
        if is_misrouted || route != before {
            delivery.replay.reroute();
            delivery.end_pending(&Err(Refusal::Misrouted));
        }
        Ok(route != before)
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
        let (parked, waiter) = match source {
            Source::Call => (&self.parked, self.admit_waiter(partition)),
            // The stream's share bounds how many of its writes wait.
            Source::Stream => (&self.parked_of_streams, Ok(None)),
        };
        let bytes = parked.try_acquire(command.bytes.len());
        if !is_in_doubt && is_bounded(partition) {
            if bytes.is_none() {
                return Err(Refusal::ParkedFull { partition, full: parked.refuse() });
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
            Some(node) => match self.check_attempt(partition, command, deadline).await {
                Ok(()) => self.attempt(node, seen, partition, command, deadline).await,
                Err(refusal) => Attempt::Refused(refusal),
            },
            None => Attempt::Retry(RetryReason::NoLeader),
        };
        Attempted { target, seen, attempt }
    }

    /// Checked before each attempt: while a write is parked, its partition may recover from a loss, and another cluster
    /// may take over the brokers' addresses.
    async fn check_attempt(
        &self,
        partition: PartitionId,
        EncodedCommand { requirements, origin, .. }: &EncodedCommand,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        self.restore_gate.admit(*origin, Scope::Partition(partition), deadline).await?;
        match requirements.check(self.cluster_uuid()) {
            Err(Refusal::UuidPending) => {
                requirements.check(Some(wait_for_uuid(&self.topology, deadline).await?))
            }
            checked => checked,
        }
    }

    async fn attempt(
        &self,
        node: NodeId,
        seen: SeenLeader,
        partition: PartitionId,
        command: &EncodedCommand,
        deadline: Instant,
    ) -> Attempt {
        let outstanding = self.links.get(node).and_then(|link| {
            link.write(partition, command.bytes.clone(), command.cost, command.origin, deadline)
        });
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
    use evenkeel_protocol::{ClusterUuid, Position, Revision};
    use futures::FutureExt;
    use tokio::sync::watch;

    use super::*;

    fn command_of(bytes: usize) -> EncodedCommand {
        EncodedCommand {
            cost: 1,
            bytes: vec![0; bytes].into(),
            requirements: Requirements::default(),
            origin: Origin::Exempt,
        }
    }

    #[tokio::test]
    async fn a_write_in_doubt_parks_beyond_the_limit() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let router = Router::unreachable(&[], topology);
        let partition = PartitionId(1);
        let _full = router.parked.try_acquire(router.parked.capacity()).unwrap();
        let ends_at_once = |reason| {
            let attempt = Attempt::Retry(reason);
            let first = Attempted { target: Some(NodeId(0)), seen: (None, None), attempt };
            let (command, deadline) = (command_of(7), Instant::now() + router.park_timeout);
            let mut delivery = Delivery::new(partition, &command, deadline, Source::Call);
            let sent = router.deliver(&mut delivery, Addressee::Partition, Some(first));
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
            let (router, mut delivery) = (&router, Delivery::new(PartitionId(1), &command, deadline, source));
            Box::pin(async move { router.deliver(&mut delivery, Addressee::Partition, None).await })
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
                .write(
                    partition,
                    Write {
                        operations: Vec::new(),
                        request_id: None,
                        fence: None,
                        origin: Origin::Exempt,
                        deadline,
                    },
                )
                .now_or_never()
        };
        let _streams = router.stream_bytes.try_acquire(router.memory.streams).unwrap();
        assert_eq!(written(PartitionId(1)), None);
        let _calls = (
            router.call_bytes.try_acquire(router.memory.calls),
            router.parked.try_acquire(router.parked.capacity()),
        );
        assert!(matches!(written(PartitionId(1)), Some(Err(Refusal::Full(_)))));
        assert_eq!(router.lanes.take().id().sequence, 2, "nothing was sent: its lane goes on");
        assert_eq!(written(SYSTEM_GROUP), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_revision_is_not_replayed_to_another_cluster() {
        use evenkeel_protocol::v1::{BatchDelete, Precondition, precondition};
        use evenkeel_protocol::v3::batch_operation;

        use crate::records::reads::tests::{contacts, led_by};

        let (theirs, ours) = (ClusterUuid::random(), ClusterUuid::random());
        let view = |uuid| Arc::new(Topology { cluster_uuid: Some(uuid), ..Topology::clone(&led_by(0)) });
        let (publish, topology) = watch::channel(view(theirs));
        let router = Router::unreachable(&contacts(), topology);
        let revision = Revision { cluster: theirs, position: Position(7) };
        let condition = Some(precondition::Condition::RevisionEquals(revision.into()));
        let delete = BatchDelete { key: "k".into(), precondition: Some(Precondition { condition }) };
        let operations = vec![BatchOperation { operation: Some(batch_operation::Operation::Delete(delete)) }];
        let deadline = Instant::now() + router.park_timeout;
        let mut write = Box::pin(router.write(
            PartitionId(1),
            Write { operations, request_id: None, fence: None, origin: Origin::Exempt, deadline },
        ));
        assert!(futures::poll!(&mut write).is_pending());
        publish.send_replace(view(ours));
        assert_eq!(write.await, Err(Refusal::ForeignRevision { operation: 0, theirs, ours }));
    }
}
