//! How a read is handled: it goes to the partition's leader, and after a setback somewhere else. If the
//! client accepts a stale answer, it goes to any replica that can be reached.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_protocol::{NodeId, PartitionId};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status};

use super::replay::{Next, Replay, Setback};
use super::writes::{Router, sheds};
use crate::links::broker_link::{Answer, BrokerLink};
use crate::metric_definitions;
use crate::refusals::Refusal;

/// Any replica can answer a stale read, so one that has not answered within this time is skipped for another.
/// Only the leader can answer other reads, and asking it again would just give it more to do.
const STALE_ATTEMPT_MAX: Duration = Duration::from_secs(1);

impl Router {
    /// Asks brokers until one answers with a value, or until `deadline`. Each is told until when its answer
    /// is awaited. `alone` is false for one of many reads that belong to one request: together they have no
    /// more than that request's one place.
    pub(crate) async fn read<T, F>(
        &self,
        partition: PartitionId,
        stale: bool,
        alone: bool,
        deadline: Instant,
        call: impl Fn(Arc<BrokerLink>, Instant) -> F,
    ) -> Result<T, Refusal>
    where
        F: Future<Output = Result<Answer<T>, Status>>,
    {
        let mut replay = Replay::default();
        let mut place = None;
        let mut candidates =
            if stale { reachable_replicas(&self.topology.borrow(), partition) } else { Vec::new() };
        loop {
            let (leader, seen) = self.target(&replay, partition);
            let replica = candidates.pop();
            let target = replica.or(leader);
            let setback = match target.and_then(|node| self.links.get(node)) {
                None => Setback::NoLeader,
                Some(link) => {
                    let until = match replica {
                        Some(_) => (Instant::now() + STALE_ATTEMPT_MAX).min(deadline),
                        None => deadline,
                    };
                    let in_vain = async {
                        match replica {
                            Some(_) => sleep_until(until).await,
                            None => self.until_in_vain(partition, (link.node, seen), until).await,
                        }
                    };
                    tokio::select! {
                        biased;
                        answer = call(Arc::clone(link), until) => match answer {
                            Ok(Answer::Value(value)) => return Ok(value),
                            answer => setback_of(answer)?,
                        },
                        () = in_vain => Setback::NoAnswer,
                    }
                }
            };
            if sheds(setback, partition) && candidates.is_empty() {
                return Err(Refusal::BrokerOverloaded { partition });
            }
            if Instant::now() >= deadline {
                return Err(gave_up(partition, setback));
            }
            metric_definitions::replays(setback.reason()).increment(1);
            evenkeel_server::traces::event("replayed", setback.reason());
            if !candidates.is_empty() {
                continue;
            }
            if let Next::Wait(pause) = replay.after(setback, target, rand::random()) {
                if place.is_none() && alone && !setback.leaves_outcome_unknown() {
                    place = Some(self.place_to_wait(partition).map_err(|_| gave_up(partition, setback))?);
                }
                self.wait_for_leader_change(partition, seen, pause, deadline).await;
                if Instant::now() >= deadline {
                    return Err(gave_up(partition, setback));
                }
                // From now on the leader is asked, and replicas again only if there is none.
                if stale && self.target(&replay, partition).0.is_none() {
                    candidates = reachable_replicas(&self.topology.borrow(), partition);
                }
            }
        }
    }
}

/// Why an answer without a value is worth another attempt, or an error if it is not.
fn setback_of<T>(answer: Result<Answer<T>, Status>) -> Result<Setback, Refusal> {
    match answer {
        Ok(Answer::NotLeader(not)) => Ok(Setback::NotLeader { hint: not.leader.map(NodeId), term: not.term }),
        Ok(Answer::Refused(refused)) => match refused.reason() {
            Reason::Malformed | Reason::TooLarge => Err(Refusal::BrokerMisbehaved { detail: refused.detail }),
            Reason::Overloaded => Ok(Setback::Overloaded),
            Reason::DiskFull => Ok(Setback::DiskFull),
            Reason::Stopped | Reason::UnknownPartition => Ok(Setback::Stopped),
            Reason::UnknownOutcome | Reason::Storage | Reason::Unspecified => Ok(Setback::NoAnswer),
        },
        Ok(Answer::Value(_)) => Ok(Setback::NoAnswer),
        Err(status) => call_setback(&status),
    }
}

/// What a failed call means: another broker may help, unless this one did not understand the call.
pub(crate) fn call_setback(status: &Status) -> Result<Setback, Refusal> {
    match status.code() {
        Code::InvalidArgument | Code::Unimplemented | Code::OutOfRange | Code::Internal => {
            // A connection that breaks in the middle of an answer surfaces as INTERNAL, with a transport
            // error below it.
            if std::error::Error::source(status).is_some() {
                return Ok(Setback::Disconnected);
            }
            Err(Refusal::BrokerMisbehaved { detail: status.message().to_owned() })
        }
        _ => Ok(Setback::Disconnected),
    }
}

fn gave_up(partition: PartitionId, last: Setback) -> Refusal {
    match last {
        Setback::NoAnswer | Setback::UnknownOutcome => Refusal::ReadTimedOut { partition },
        last => Refusal::Unavailable { partition, last: last.reason() },
    }
}

/// Whether there is a broker that can be asked.
pub(crate) fn is_readable(topology: &Topology, partition: PartitionId, stale: bool) -> bool {
    let is_led = topology.partition(partition).is_some_and(|view| view.leader.is_some());
    is_led || stale && !reachable_replicas(topology, partition).is_empty()
}

/// In random order, so that stale reads are spread.
fn reachable_replicas(topology: &Topology, partition: PartitionId) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = topology.partition(partition).map_or_else(Vec::new, |view| {
        let reachable = |node: &NodeId| topology.broker(*node).is_some_and(|broker| broker.reachable);
        view.replicas.iter().copied().filter(reachable).collect()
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
    const PATIENCE: Duration = Duration::from_secs(10);

    pub(crate) fn contacts() -> [Contact; 2] {
        [0, 1].map(|node| Contact { node: NodeId(node), host: "127.0.0.1".into(), port: 1 })
    }

    /// Both brokers have the partition. `leader` leads it, if it is one of them.
    pub(crate) fn led_by(leader: u64) -> SharedTopology {
        told_by(&[0, 1], leader)
    }

    /// The same, but only these brokers are heard.
    fn told_by(nodes: &[u64], leader: u64) -> SharedTopology {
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
    async fn a_leader_that_answers_late_is_asked_once() {
        let (_publish, topology) = watch::channel(led_by(0));
        let router = Router::out_of_reach(&contacts(), topology);
        let asked = Mutex::new(Vec::new());
        let read = router.read(PARTITION, false, true, Instant::now() + PATIENCE, |broker, _| {
            asked.lock().push(broker.node);
            async {
                sleep(PATIENCE / 2).await;
                Ok(Answer::Value(()))
            }
        });
        assert_eq!(read.await, Ok(()));
        assert_eq!(*asked.lock(), [NodeId(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_broker_that_is_named_as_the_leader_and_not_heard_is_not_asked() {
        let (_publish, topology) = watch::channel(told_by(&[0], 0));
        let router = Router::out_of_reach(&contacts(), topology);
        let asked = Mutex::new(Vec::new());
        let read = router.read(PARTITION, false, true, Instant::now() + PATIENCE, |broker, _| {
            asked.lock().push(broker.node);
            async { Ok(Answer::<()>::NotLeader(NotLeader { leader: Some(1), term: 9 })) }
        });
        assert_eq!(read.await, Err(Refusal::Unavailable { partition: PARTITION, last: "no_leader" }));
        assert_eq!(*asked.lock(), [NodeId(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn replicas_are_asked_again_for_what_may_be_stale_while_nobody_leads() {
        let (_publish, topology) = watch::channel(led_by(2));
        let router = Router::out_of_reach(&contacts(), topology);
        let asked = Mutex::new(0);
        let read = router.read(PARTITION, true, true, Instant::now() + PATIENCE, |_, _| {
            *asked.lock() += 1;
            let broke = *asked.lock() <= contacts().len();
            async move { if broke { Err(Status::unavailable("broke")) } else { Ok(Answer::Value(())) } }
        });
        assert_eq!(read.await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_is_left_for_the_next_leader_or_for_another_replica() {
        for stale in [false, true] {
            let (publish, topology) = watch::channel(led_by(0));
            let router = Router::out_of_reach(&contacts(), topology);
            let asked = Mutex::new(Vec::new());
            let read = router.read(PARTITION, stale, true, Instant::now() + PATIENCE, |broker, _| {
                asked.lock().push(broker.node);
                let is_first = asked.lock().len() == 1;
                publish.send_replace(led_by(1));
                async move {
                    if is_first {
                        pending::<()>().await;
                    }
                    Ok(Answer::Value(()))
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
