//! Routes a read to the partition's leader, and retries it. A stale read goes to any reachable replica.

pub(crate) mod batch;
pub(super) mod page_permit;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::topology::{BrokerView, Topology};
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::internal::v1::{BrokerGetRequest, Found, Refused};
use evenkeel_protocol::{NodeId, PartitionId};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

use crate::links::broker_link::{BrokerLink, ReadResponse};
use crate::links::limiter::Origin;
use crate::metric_definitions;
use crate::records::cluster_identity::set_revision;
use crate::records::replay::{Next, Replay, RetryReason};
use crate::records::router::{Router, sheds};
use crate::refusals::Refusal;
use crate::restore_gate::Scope;

/// Any replica can serve a stale read, so one that has not responded within this time is skipped for another.
/// Only the leader can serve other reads, and asking it again would just add to its load.
pub(super) const STALE_ATTEMPT_MAX: Duration = Duration::from_secs(1);

/// As in [`BrokerGetRequest`]. The default is a linearizable read of a record of any size.
#[derive(Clone, Copy, Default)]
pub(super) struct GetOptions {
    pub(super) stale: bool,
    pub(super) value_bytes_max: u32,
}

impl Router {
    /// Reads one key, and follows it to another partition.
    pub(super) async fn get(
        &self,
        key: &Bytes,
        GetOptions { stale, value_bytes_max }: GetOptions,
        origin: Origin,
        deadline: Instant,
    ) -> Result<(PartitionId, Found), Refusal> {
        self.partitions_count(deadline).await?;
        let mut must_count = !matches!(origin, Origin::Exempt);
        let (partition, mut found) = loop {
            let partition = self.partition_of(key);
            if std::mem::take(&mut must_count) {
                self.traffic.count_key(partition, key);
            }
            self.restore_gate.admit(origin, Scope::Partition(partition), deadline).await?;
            let found = self.read(partition, stale, true, deadline, |broker, until| {
                let ask =
                    BrokerGetRequest { partition_id: partition.0, key: key.clone(), stale, value_bytes_max };
                async move { broker.get(ask, origin, until).await }
            });
            match found.await {
                Err(Refusal::Misrouted) => self.after_misrouted_key(key, partition, deadline).await?,
                found => break (partition, found?),
            }
        };
        // Again, because the partition may have recovered from a loss while the read waited for a leader.
        self.restore_gate.admit(origin, Scope::Partition(partition), deadline).await?;
        if let Some(record) = &mut found.record {
            set_revision(record, self.cluster_uuid());
        }
        Ok((partition, found))
    }

    /// Calls brokers until one returns a value, or until `deadline`. `call` gets the attempt's deadline.
    /// `alone` is false for one of many reads of a single request, which has one permit to wait for all of
    /// them. Fails with [`Refusal::Misrouted`] if the partition says so, or splits while the read waits.
    pub(crate) async fn read<T, F>(
        &self,
        partition: PartitionId,
        stale: bool,
        alone: bool,
        deadline: Instant,
        call: impl Fn(Arc<BrokerLink>, Instant) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<ReadResponse<T>, Status>>,
    {
        // A stale read says nothing about the leader.
        let pending = (!stale).then(|| self.outcomes.begin(partition, 0));
        let mut replay = Replay::default();
        let mut permit = None;
        let doublings = self.owners().doublings(partition);
        let mut candidates =
            if stale { reachable_replicas(&self.topology.borrow(), partition) } else { Vec::new() };
        let result = loop {
            let (leader, seen) = self.target(&replay, partition);
            let replica = candidates.pop();
            let target = replica.or(leader);
            let reason = match target.and_then(|node| self.links.get(node)) {
                None => RetryReason::NoLeader,
                Some(link) => {
                    let until = match replica {
                        Some(_) => (Instant::now() + STALE_ATTEMPT_MAX).min(deadline),
                        None => deadline,
                    };
                    let futile = async {
                        match replica {
                            Some(_) => sleep_until(until).await,
                            None => self.until_futile(partition, (link.node, seen), until).await,
                        }
                    };
                    tokio::select! {
                        biased;
                        response = call(Arc::clone(&link), until) => match response {
                            Ok(ReadResponse::Value(value)) => break Ok(value),
                            Ok(ReadResponse::Refused(Refused { misrouted: Some(misrouted), .. })) => {
                                if let Some(routing) = misrouted.routing {
                                    self.learn(*routing);
                                }
                                // Another replica may be further on in a split.
                                if candidates.is_empty() {
                                    break Err(Refusal::Misrouted);
                                }
                                RetryReason::Misrouted
                            }
                            response => match retry_reason(response) {
                                Ok(reason) => reason,
                                Err(refusal) => break Err(refusal),
                            },
                        },
                        () = futile => RetryReason::NoResponse,
                    }
                }
            };
            if let Some(refusal) = sheds(reason, partition)
                && candidates.is_empty()
            {
                break Err(refusal);
            }
            if Instant::now() >= deadline {
                break Err(gave_up(partition, reason));
            }
            metric_definitions::replays(reason.label()).increment(1);
            evenkeel_server::traces::event("replayed", reason.label());
            if !candidates.is_empty() {
                continue;
            }
            if let Next::Wait(pause) = replay.after(reason, target, rand::random()) {
                if permit.is_none() && alone && !reason.leaves_outcome_unknown() {
                    let Ok(admitted) = self.admit_waiter(partition) else {
                        break Err(gave_up(partition, reason));
                    };
                    permit = Some(admitted);
                }
                self.wait_for_leader_change(partition, seen, pause, deadline).await;
                if Instant::now() >= deadline {
                    break Err(gave_up(partition, reason));
                }
                if self.owners().doublings(partition) != doublings {
                    break Err(Refusal::Misrouted);
                }
                // From now on the leader is asked, and replicas again only if there is none.
                if stale && self.target(&replay, partition).0.is_none() {
                    candidates = reachable_replicas(&self.topology.borrow(), partition);
                }
            }
        };
        if let Some(pending) = pending {
            pending.end(&result);
        }
        result
    }
}

/// Why a response without a value is worth another attempt, or an error if it is not.
fn retry_reason<T>(response: Result<ReadResponse<T>, Status>) -> Result<RetryReason, Refusal> {
    match response {
        Ok(ReadResponse::NotLeader(not)) => {
            Ok(RetryReason::NotLeader { hint: not.leader.map(NodeId), term: not.term })
        }
        Ok(ReadResponse::Refused(refused)) => match refused.reason() {
            Reason::Malformed | Reason::TooLarge => Err(Refusal::BrokerMisbehaved { detail: refused.detail }),
            Reason::Overloaded => Ok(RetryReason::Overloaded(Duration::ZERO)),
            Reason::DiskFull => Ok(RetryReason::DiskFull),
            Reason::Stopped | Reason::UnknownPartition => Ok(RetryReason::Stopped),
            Reason::UnknownOutcome | Reason::Storage | Reason::Unspecified => Ok(RetryReason::NoResponse),
        },
        Ok(ReadResponse::Shed(pause)) => Ok(RetryReason::Overloaded(pause)),
        Ok(ReadResponse::NotSent) => Ok(RetryReason::NotSent),
        Ok(ReadResponse::Value(_)) => Ok(RetryReason::NoResponse),
        Err(status) => retry_reason_of_status(&status),
    }
}

/// What a failed call means: another broker may help, unless this one did not understand the call.
pub(crate) fn retry_reason_of_status(status: &Status) -> Result<RetryReason, Refusal> {
    match status.code() {
        Code::InvalidArgument | Code::Unimplemented | Code::OutOfRange | Code::Internal => {
            // A connection that breaks in the middle of a response surfaces as INTERNAL, with a transport
            // error below it.
            if std::error::Error::source(status).is_some() {
                return Ok(RetryReason::Disconnected);
            }
            Err(Refusal::BrokerMisbehaved { detail: status.message().to_owned() })
        }
        _ => Ok(RetryReason::Disconnected),
    }
}

fn gave_up(partition: PartitionId, last: RetryReason) -> Refusal {
    match last {
        RetryReason::NoResponse | RetryReason::UnknownOutcome => Refusal::ReadTimedOut { partition },
        last => Refusal::Unavailable { partition, last: last.label() },
    }
}

/// Whether there is a broker that can be asked.
pub(crate) fn is_readable(topology: &Topology, partition: PartitionId, stale: bool) -> bool {
    let is_led = topology.partition(partition).is_some_and(|view| view.leader.is_some());
    is_led || stale && !reachable_replicas(topology, partition).is_empty()
}

/// The voters that hold their data, in random order, so that stale reads are spread.
pub(super) fn reachable_replicas(topology: &Topology, partition: PartitionId) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = topology.partition(partition).map_or_else(Vec::new, |view| {
        let serves = |broker: &BrokerView| {
            broker.reachable && !broker.replica(partition).is_some_and(|replica| replica.recovering)
        };
        view.replicas.iter().copied().filter(|node| topology.broker(*node).is_some_and(serves)).collect()
    });
    nodes.shuffle(&mut rand::rng());
    nodes
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::pending;

    use evenkeel_cluster::topology::{ClusterState, Contact, Event, SharedTopology};
    use evenkeel_protocol::internal::v1::{BrokerStatus, NotLeader, ReplicaPriority, ReplicaStatus};
    use evenkeel_protocol::v1::Role;
    use parking_lot::Mutex;
    use tokio::sync::watch;
    use tokio::time::sleep;

    use super::*;
    use crate::clock;

    const PARTITION: PartitionId = PartitionId(1);
    const TIMEOUT: Duration = Duration::from_secs(10);

    pub(crate) fn contacts() -> [Contact; 2] {
        [0, 1].map(|node| Contact { node: NodeId(node), host: "127.0.0.1".into(), port: 1 })
    }

    /// Both brokers have the partition. `leader` leads it, if it is one of them.
    pub(crate) fn led_by(leader: u64) -> SharedTopology {
        reported_by(&[0, 1], leader)
    }

    /// The same, but only these brokers report.
    fn reported_by(nodes: &[u64], leader: u64) -> SharedTopology {
        let mut state = ClusterState::new(&contacts());
        for &node_id in nodes {
            let replica = ReplicaStatus {
                partition_id: PARTITION.0,
                role: if node_id == leader { Role::Leader } else { Role::Follower }.into(),
                term: leader + 1,
                replicas: [0, 1].map(|node_id| ReplicaPriority { node_id, priority: 1 }).into(),
                ..Default::default()
            };
            let status =
                BrokerStatus { node_id, partitions_count: 1, replicas: vec![replica], ..Default::default() };
            state.apply(Event::Status(Box::new(status.into())), clock::now()).unwrap();
        }
        Arc::new(state.view(clock::now()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_leader_is_asked_once() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::unreachable(&contacts(), topology);
        let asked = Mutex::new(Vec::new());
        let read = router.read(PARTITION, false, true, Instant::now() + TIMEOUT, |broker, _| {
            asked.lock().push(broker.node);
            async {
                sleep(TIMEOUT / 2).await;
                Ok(ReadResponse::Value(()))
            }
        });
        assert_eq!(read.await, Ok(()));
        assert_eq!(*asked.lock(), [NodeId(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_hint_at_an_unreachable_broker_is_ignored() {
        let (_publish, topology) = watch::channel(reported_by(&[0], 0));
        let router = Router::unreachable(&contacts(), topology);
        let asked = Mutex::new(Vec::new());
        let read = router.read(PARTITION, false, true, Instant::now() + TIMEOUT, |broker, _| {
            asked.lock().push(broker.node);
            async { Ok(ReadResponse::<()>::NotLeader(NotLeader { leader: Some(1), term: 9 })) }
        });
        assert_eq!(read.await, Err(Refusal::Unavailable { partition: PARTITION, last: "no_leader" }));
        assert_eq!(*asked.lock(), [NodeId(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn stale_reads_retry_replicas_without_a_leader() {
        let (_publish, topology) = watch::channel(led_by(2));
        let router = Router::unreachable(&contacts(), topology);
        let asked = Mutex::new(0);
        let read = router.read(PARTITION, true, true, Instant::now() + TIMEOUT, |_, _| {
            *asked.lock() += 1;
            let broke = *asked.lock() <= contacts().len();
            async move { if broke { Err(Status::unavailable("broke")) } else { Ok(ReadResponse::Value(())) } }
        });
        assert_eq!(read.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn reads_move_on_from_a_silent_broker() {
        for stale in [false, true] {
            let (publish, topology) = watch::channel(led_by(0));
            let router = Router::unreachable(&contacts(), topology);
            let asked = Mutex::new(Vec::new());
            let read = router.read(PARTITION, stale, true, Instant::now() + TIMEOUT, |broker, _| {
                asked.lock().push(broker.node);
                let is_first = asked.lock().len() == 1;
                publish.send_replace(led_by(1));
                async move {
                    if is_first {
                        pending::<()>().await;
                    }
                    Ok(ReadResponse::Value(()))
                }
            });
            assert_eq!(read.await, Ok(()));
            let mut asked = asked.into_inner();
            if stale {
                asked.sort_unstable();
            }
            assert_eq!(asked, [NodeId(0), NodeId(1)]);
        }
    }
}
