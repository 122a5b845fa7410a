//! One tick for all replicas of the broker: heartbeats for those that lead, rest for those that have nothing
//! to say, and the broker's own sign of life, on which the resting ones depend.
//!
//! openraft's own tick for each replica is off. Once in each heartbeat interval every partition that has
//! stirred is looked at, in [`SLOTS`] portions: a thousand partitions that sent heartbeats at the same
//! instant would hold up everybody's writes. When a peer has come or gone, or does not answer, all partitions
//! are looked at.
//!
//! Cost of each interval: one pulse to each peer; for each awake partition that is led here, a look at what
//! openraft last reported about itself, and usually a heartbeat; for every other partition, one read of a
//! flag.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::elector::{UNFIT, Yields};
use super::resting::{Facts, Next};
use crate::clock;
use crate::replica::Replica;
use crate::replicas::Replicas;
use crate::replication::peer::{Peer, Peers};
use crate::stop::Stop;

/// Portions of a heartbeat interval.
pub const SLOTS: u32 = 8;
/// A broker to which no other has connected for this long should not lead. Others connect to a broker within
/// a second of its start.
const UNREACHED_MS_MAX: u64 = 10_000;

/// The intervals that the pulse works with.
#[derive(Clone, Copy, Debug)]
pub struct PulseTimes {
    pub heartbeat_interval: Duration,
    /// A peer that has answered nothing for this long may be dead.
    pub lease: Duration,
    /// A partition rests when nothing has happened for this long; zero: never.
    pub rest_after: Duration,
}

/// Keeps the partitions led here alive until `stop`.
pub async fn run(replicas: Replicas, peers: Peers, me: NodeId, times: PulseTimes, mut stop: Stop) {
    let mut ticks = tokio::time::interval(times.heartbeat_interval / SLOTS);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let of_slot = |slot| replicas.iter().filter(move |replica| replica.partition.0 % SLOTS == slot);
    let portions: Vec<Vec<&Arc<Replica>>> = (0..SLOTS).map(|slot| of_slot(slot).collect()).collect();
    let mut reach = Reach::default();
    let (mut unfit, mut was_stuck) = (None, false);
    let mut reached_at = clock::now();
    let process = rand::random();
    for (slot, portion) in portions.iter().enumerate().cycle() {
        tokio::select! {
            _ = ticks.tick() => {}
            () = stop.requested() => return,
        }
        if is_reached(&replicas, &peers, times.lease) {
            reached_at = clock::now();
        }
        let why = why_unfit(&replicas, reached_at);
        if std::mem::replace(&mut unfit, why) != why {
            tell_whether_fit(&replicas, why);
        }
        let all = reach.has_changed(&peers, times.lease);
        let mut asks = Vec::new();
        for replica in portion {
            // Always asked, even if all are looked at: it also resets the flag, so that only later changes
            // stir the partition.
            if !(replica.rest.has_stirred() | all) {
                continue;
            }
            match look(replica, &peers, times) {
                Next::Beat if stands_aside(replica) => {}
                Next::Beat => beat(replica).await,
                Next::Ask(question) => asks.push((replica, question)),
                Next::Nothing => {}
            }
        }
        // If every broker's disk hangs, changes of leader would only make it worse.
        let is_another_fit = || peers.iter().any(|peer| *peer.connected().borrow() && !peer.is_unfit());
        let makes_way = unfit.is_some() && is_another_fit();
        // Followers of a leader that was stopped must no longer take this broker's pulse for its heartbeat.
        let makes_way = makes_way || replicas.quarantined_within(times.lease * 2);
        let stuck = makes_way || is_stuck(&replicas, times.lease);
        let is_over = std::mem::replace(&mut was_stuck, stuck) && !stuck;
        if makes_way || is_over {
            // Their followers no longer trust this broker, and would elect others if they heard nothing from
            // these leaders now. A leader that gives way stays silent all the same.
            replicas
                .iter()
                .filter(|replica| replica.leadership.has_begun())
                .for_each(|replica| replica.rest.disturb());
        }
        for peer in peers.iter() {
            let shared =
                asks.iter().filter(|(replica, _)| replica.members.iter().any(|m| m.node == peer.node));
            let rests: Vec<_> =
                shared.filter_map(|(replica, question)| rest_request(replica, *question)).collect();
            if slot == 0 || !rests.is_empty() {
                peer.pulse(pb::Pulse { node_id: me.0, rests, stuck, process });
            }
        }
    }
}

/// Why others should lead in place of this broker, if they should.
fn why_unfit(replicas: &Replicas, reached_at: Instant) -> Option<Yields> {
    let unreached = clock::now() - reached_at > Duration::from_millis(UNREACHED_MS_MAX);
    // Leaders here can commit without a disk that hangs, thanks to their followers' disks. But sooner or
    // later what they apply or read has to wait for it, and they answer nothing.
    match replicas.disk_hangs() {
        true => Some(Yields::DiskHangs),
        false => unreached.then_some(Yields::Unreached),
    }
}

/// Whether others connect to this broker. If most of them do not answer it either, it cannot tell, and
/// assumes that they do. A broker to which nobody can connect, say behind a firewall, could be elected and
/// replicate, but gateways would not reach it.
fn is_reached(replicas: &Replicas, peers: &Peers, lease: Duration) -> bool {
    let now = clock::now();
    let answering = peers.iter().filter(|peer| peer.answered(now, lease)).count();
    answering <= peers.iter().count() / 2 || replicas.elector.hears_a_broker()
}

fn tell_whether_fit(replicas: &Replicas, unfit: Option<Yields>) {
    match unfit {
        None => tracing::info!("this broker may lead again"),
        Some(Yields::Unreached) => tracing::warn!(
            "no other broker connects to this one, though they answer it, so others should lead: check whether a firewall is in the \
             way, and which address of this broker their cluster.brokers names"
        ),
        Some(_) => tracing::warn!("the disk does not answer: other brokers are to lead"),
    }
    for why in UNFIT {
        replicas.elector.yields(why, unfit == Some(why));
    }
    replicas.iter().for_each(|replica| replica.is_unfit.store(unfit.is_some(), Ordering::Relaxed));
}

/// Whether the disk has taken nothing for a lease, so that replicas wait for it. Those that are awake then
/// stop sending heartbeats, and others take over; this does the same for those that rest.
fn is_stuck(replicas: &Replicas, lease: Duration) -> bool {
    // All replicas share one log.
    let since = replicas.iter().next().and_then(|replica| replica.log.room_wanted_since());
    since.is_some_and(|since| since.elapsed() > lease)
}

/// Which other brokers are there, and since when.
#[derive(Default)]
struct Reach {
    connections: u64,
    /// Portions that have yet to be looked at because of the last change.
    portions: u32,
}

impl Reach {
    /// Whether the partitions of the next portion may have lost a follower's broker, or got one back.
    fn has_changed(&mut self, peers: &Peers, lease: Duration) -> bool {
        let now = clock::now();
        let connections = peers.iter().map(|peer| peer.connections()).sum();
        if connections != self.connections || !peers.iter().all(|peer| peer.answered(now, lease)) {
            *self = Self { connections, portions: SLOTS };
        }
        let changed = self.portions > 0;
        self.portions = self.portions.saturating_sub(1);
        changed
    }
}

fn look(replica: &Replica, peers: &Peers, times: PulseTimes) -> Next {
    let now = clock::now();
    // Most replicas of a large cluster follow, and need no closer look.
    let leads = replica.leadership.has_begun().then(|| replica.leads()).flatten();
    let facts = leads.map(|epoch| {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let others = || replica.others().map(|node| peers.get(node));
        let answers = |peer: Option<&Arc<Peer>>| peer.is_some_and(|peer| peer.answered(now, times.lease));
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = |node: NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&node.0));
            matched.and_then(|matched| matched.as_ref()).map_or(0, |id| id.index())
        };
        let replicated =
            if others().all(answers) { replica.others().map(matched).min().unwrap_or(last) } else { 0 };
        let settled = replicated == last
            && metrics.local_committed.as_ref().map(|id| id.index()) == Some(last)
            && !replica.rebuilding.is_under_way()
            && !replica.awaits_followers();
        let connections = others().flatten().map(|peer| peer.connections()).sum();
        Facts { epoch, last_log_index: last, connections, replicated, settled }
    });
    let followers: Vec<NodeId> = replica.others().collect();
    replica.rest.look(facts, &followers, times.rest_after, now)
}

/// Whether a leader should be silent, because it gives way, or because it has led nobody for a long time and
/// reaches no majority that it could lead. A follower that still heard it would elect nobody else, and may
/// itself be within reach of all.
fn stands_aside(replica: &Replica) -> bool {
    replica.gives_way() || !replica.reaches_majority() && replica.is_cut_off()
}

async fn beat(replica: &Replica) {
    // If the replica has stopped, that ends the broker elsewhere.
    if let Err(fatal) = replica.raft.trigger().heartbeat().await {
        tracing::debug!(partition = %replica.partition, %fatal, "cannot send heartbeats");
    }
}

fn rest_request(replica: &Replica, question: u64) -> Option<pb::RestRequest> {
    let epoch = replica.leads()?;
    let vote = pb::RaftVote { term: epoch.term, node_id: epoch.node.0, committed: true };
    let last_log_index = replica.raft_metrics().last_log_index.unwrap_or(0);
    Some(pb::RestRequest { group: replica.partition.0, vote: Some(vote), last_log_index, question })
}

/// A follower's answer to a pulse: which of the partitions that want to rest may do so. The caller adds which
/// brokers take entries.
pub fn answer(replicas: &Replicas, pulse: pb::Pulse) -> pb::PulseAnswer {
    match pulse.stuck {
        true => replicas.elector.broker_lost(NodeId(pulse.node_id)),
        false => replicas.elector.broker_heard(NodeId(pulse.node_id)),
    }
    let may_rest = |request: &pb::RestRequest| {
        let replica = replicas.get(request.group)?;
        let vote = request.vote.as_ref()?;
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        // It follows this leader, has everything that the leader has, and knows that it is committed.
        let agrees = metrics.state == ServerState::Follower
            && metrics.current_term == vote.term
            && metrics.current_leader == Some(vote.node_id)
            && metrics.last_log_index == Some(request.last_log_index)
            && metrics.local_committed.as_ref().map(|id| id.index()) == Some(request.last_log_index)
            && !replica.rebuilding.is_under_way();
        drop(metrics);
        agrees.then(|| replicas.elector.rest(replica.partition, NodeId(vote.node_id)))
    };
    let resting =
        pulse.rests.into_iter().filter(|request| !pulse.stuck && may_rest(request).is_some()).collect();
    let lease_ms = u32::try_from(replicas.lease().as_millis()).unwrap_or(u32::MAX);
    let (yields, unfit) = (replicas.elector.is_yielding(), replicas.elector.is_unfit());
    let disk_hangs = replicas.disk_hangs();
    pb::PulseAnswer { resting, yields, lease_ms, unfit, disk_hangs, ..Default::default() }
}

/// What a peer answered to this broker's pulse.
pub fn answered(replicas: &Replicas, peer: NodeId, answer: &pb::PulseAnswer) {
    for agreed in &answer.resting {
        if let Some(replica) = replicas.get(agreed.group) {
            replica.rest.agreed(peer, agreed.question);
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::PartitionId;

    use super::*;
    use crate::leadership::election::{ElectionTimes, Order};
    use crate::leadership::elector::Elector;

    #[test]
    fn who_rests_on_a_broker_whose_disk_hangs_trusts_it_no_longer() {
        let [lease, stagger, retry] = [500, 50, 50].map(Duration::from_millis);
        let elector = Elector::new(ElectionTimes { lease, stagger, retry }, Order::ByRank);
        let replicas = Replicas::new([], elector.clone());
        let (partition, leader, candidate) = (PartitionId(5), NodeId(1), NodeId(2));
        elector.add(partition, 1, false);
        elector.rest(partition, leader);
        let pulse = |stuck| pb::Pulse { node_id: leader.0, stuck, ..Default::default() };
        answer(&replicas, pulse(false));
        assert!(elector.trusts_another_than(candidate, partition));
        answer(&replicas, pulse(true));
        assert!(!elector.trusts_another_than(candidate, partition));
    }
}
