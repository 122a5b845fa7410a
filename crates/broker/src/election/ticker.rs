//! One tick for all replicas of a broker. It sends the leaders' heartbeats, quiesces idle partitions, and sends
//! the node heartbeat on which quiesced partitions rely.
//!
//! openraft's own ticks are off. Each heartbeat interval is divided into [`SLOTS`], because a thousand heartbeats
//! at one instant would delay every write. A slot visits its dirty partitions, or all of them when a peer has
//! returned or has stopped responding.
//!
//! Cost per interval: one node heartbeat to each peer; for each active leader, one read of openraft's metrics and
//! usually a heartbeat; for every other partition, a read of two flags.

use std::sync::Arc;

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::elector::{Elector, INELIGIBLE, Impediment};
use super::liveness::Liveness;
use super::reachability::{Inbound, Reachability};
use crate::clock;
use crate::config::RaftOptions;
use crate::registry::{Registry, ReplicaList};
use crate::replica::Replica;
use crate::replica::lag::matched_index;
use crate::replica::quiescence::{Action, Facts, Timeouts};
use crate::replication::peers::Peers;
use crate::replication::read_lease::short_lease;
use crate::watermarks::Watermarks;

/// Parts of a heartbeat interval.
const SLOTS: u32 = 8;
/// While a follower is unreachable, a quiesced leader sends one heartbeat in this many intervals. That follower may
/// have been elected, and the leader can learn the higher term only from the others.
const RECHECK_INTERVALS: u32 = 300;

/// The state of the tick loop.
pub struct Ticker {
    registry: Registry,
    elector: Elector,
    peers: Peers,
    node: NodeId,
    watermarks: Watermarks,
    options: RaftOptions,
    liveness: Liveness,
    /// Counts intervals down, modulo [`RECHECK_INTERVALS`].
    recheck: u32,
    /// How many more slots visit all their partitions.
    full_slots: u32,
    reachability: Reachability,
    ineligible: Option<Impediment>,
    was_stuck: bool,
}

impl Ticker {
    pub fn new(
        registry: Registry,
        elector: Elector,
        peers: Peers,
        node: NodeId,
        watermarks: Watermarks,
        options: RaftOptions,
    ) -> Self {
        Self {
            registry,
            elector,
            peers,
            node,
            watermarks,
            options,
            liveness: Liveness::default(),
            recheck: 0,
            full_slots: 0,
            reachability: Reachability::default(),
            ineligible: None,
            was_stuck: false,
        }
    }

    /// Never returns.
    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(self.options.heartbeat_interval / SLOTS);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut replicas = self.registry.list();
        let mut slots = by_slot(&replicas);
        for slot in (0..SLOTS as usize).cycle() {
            ticks.tick().await;
            let current = self.registry.list();
            if !Arc::ptr_eq(&current, &replicas) {
                (slots, replicas) = (by_slot(&current), current);
                replicas.iter().for_each(|replica| replica.set_ineligible(self.ineligible.is_some()));
            }
            if slot == 0 {
                self.recheck = self.recheck.checked_sub(1).unwrap_or(RECHECK_INTERVALS - 1);
            }
            self.check_eligibility();
            let requests = self.tick(&slots[slot]).await;
            self.send_node_heartbeats(&requests, slot == 0);
        }
    }

    /// Sends heartbeats. Returns the replicas that ask to quiesce, each with the number of its request.
    async fn tick<'a>(&mut self, replicas: &'a [Arc<Replica>]) -> Vec<(&'a Replica, u64)> {
        let visits_all = self.have_peers_changed();
        let mut requests = Vec::new();
        let timeouts = Timeouts { idle: self.options.rest_after, request: self.options.lease };
        let responds = |node: NodeId| self.liveness.responds(node);
        for replica in replicas {
            if replica.partition().0 % RECHECK_INTERVALS == self.recheck && !replica.others().all(responds) {
                replica.quiescence().unquiesce();
            }
            // The flags are always taken, so that only later changes raise them again.
            let has_sent = replica.take_has_sent();
            if !(replica.quiescence().take_dirty() | has_sent | visits_all) {
                continue;
            }
            let followers: Vec<NodeId> = replica.others().filter(|node| responds(*node)).collect();
            let facts = self.leader_facts(replica, &followers, has_sent);
            if facts.is_some() {
                replica.declare_read_lease(short_lease(&self.options));
            }
            match replica.quiescence().tick(facts, &followers, timeouts, clock::now()) {
                Action::Heartbeat if must_be_silent(replica) => {}
                Action::Heartbeat => send_heartbeat(replica).await,
                Action::RequestQuiesce(number) => requests.push((&**replica, number)),
                Action::None => {}
            }
        }
        requests
    }

    /// `None` for a replica that does not lead. `followers` are those that respond.
    fn leader_facts(&self, replica: &Replica, followers: &[NodeId], has_sent: bool) -> Option<Facts> {
        // Most replicas of a large cluster follow, and this check is cheaper.
        let epoch = replica.led_when_observed().then(|| replica.leads())??;
        let set = replica.replica_set();
        let has_quorum = set.quorum().is_met(|node| node == replica.node() || followers.contains(&node));
        let may_quiesce = has_quorum
            && replica.is_voter()
            // A learner cannot agree to quiesce, and must not be promoted while it expects heartbeats.
            && set.learners().is_empty()
            && !set.is_joint()
            && !replica.is_cut_off();
        let reconnects = set.nodes().map(|node| self.liveness.reconnects(node)).sum();
        let (writes, in_flight) = (replica.writes_received(), replica.awaits_followers());
        let metrics = replica.raft().metrics();
        let metrics = metrics.borrow_watched();
        let last_log_index = metrics.last_log_index.unwrap_or(0);
        let matched = |node| matched_index(&metrics, node).unwrap_or(0);
        let voters = set.nodes().filter(|node| followers.contains(node));
        let replicated = if has_quorum { voters.map(matched).min().unwrap_or(last_log_index) } else { 0 };
        let settled = may_quiesce
            && replicated == last_log_index
            && metrics.local_committed.as_ref().map(|id| id.index()) == Some(last_log_index);
        Some(Facts { epoch, last_log_index, writes, reconnects, replicated, settled, has_sent, in_flight })
    }

    /// Whether the next slot's partitions may have lost a follower's broker, or regained one.
    fn have_peers_changed(&mut self) -> bool {
        let (now, lease) = (clock::now(), self.options.lease);
        let peers = self
            .peers
            .iter()
            .map(|peer| (peer.node, peer.responded_within(now, lease).then(|| peer.connections())));
        if self.liveness.observe(peers) {
            self.full_slots = SLOTS;
        }
        let has_changed = self.full_slots > 0;
        self.full_slots = self.full_slots.saturating_sub(1);
        has_changed
    }

    /// Makes the broker ineligible to lead while its disk hangs or nobody can connect to it.
    ///
    /// Its leaders could commit with the followers' disks alone, but applying and reading would block. Behind a
    /// firewall it could be elected and replicate, but gateways would not reach it.
    fn check_eligibility(&mut self) {
        let now = clock::now();
        let responds =
            |node| self.peers.get(node).is_some_and(|peer| peer.responded_within(now, self.options.lease));
        // Nobody connects to a broker that waits to be added, or has left.
        let inbound = if !Quorum::of(self.peers.iter().map(|peer| peer.node)).is_met(responds)
            || !self.registry.iter().any(|replica| replica.is_placed())
        {
            Inbound::Unknown
        } else if self.elector.hears_a_broker() {
            Inbound::Heard
        } else {
            Inbound::Silent
        };
        let is_unreachable = self.reachability.observe(inbound, self.options.lease, now);
        let ineligible = if self.registry.disk_hangs() {
            Some(Impediment::DiskHangs)
        } else {
            is_unreachable.then_some(Impediment::Unreachable)
        };
        if std::mem::replace(&mut self.ineligible, ineligible) == ineligible {
            return;
        }
        match ineligible {
            None => tracing::info!("this broker may lead again"),
            Some(Impediment::Unreachable) => tracing::warn!(
                "no other broker connects to this one, though they respond to it, so others should lead: check whether a firewall is in the \
                 way, and which address of this broker their cluster.brokers names"
            ),
            Some(_) => tracing::warn!("the disk does not respond: other brokers should lead"),
        }
        for impediment in INELIGIBLE {
            self.elector.set_impediment(impediment, ineligible == Some(impediment));
        }
        self.registry.iter().for_each(|replica| replica.set_ineligible(ineligible.is_some()));
    }

    /// Every peer gets one in each interval, and an extra one with requests to quiesce.
    fn send_node_heartbeats(&mut self, requests: &[(&Replica, u64)], is_due: bool) {
        let stuck = self.update_stuck();
        for peer in self.peers.iter() {
            let shared = requests.iter().filter(|(replica, _)| replica.replica_set().contains(peer.node));
            let rests: Vec<_> =
                shared.filter_map(|(replica, number)| quiesce_request(replica, *number)).collect();
            if is_due || !rests.is_empty() {
                peer.send_node_heartbeat(pb::Pulse {
                    node_id: self.node.0,
                    rests,
                    stuck,
                    process: self.watermarks.process(),
                    watermark: self.watermarks.own(),
                    ..Default::default()
                });
            }
        }
    }

    /// Returns whether followers must stop taking this broker's node heartbeat for its quiesced leaders'.
    fn update_stuck(&mut self) -> bool {
        let lease = self.options.lease;
        // If every broker's disk hangs, leader changes only make it worse.
        let is_another_eligible =
            || self.peers.iter().any(|peer| peer.is_connected() && !peer.is_ineligible());
        let wants_elections =
            self.ineligible.is_some() && is_another_eligible() || self.registry.stopped_one_within(lease * 2);
        // Active leaders stop their heartbeats while the WAL's queue is full. This does the same for quiesced ones.
        let blocked_since = self.registry.queue_full_since();
        let is_stuck = wants_elections || blocked_since.is_some_and(|since| since.elapsed() > lease);
        let has_recovered = std::mem::replace(&mut self.was_stuck, is_stuck) && !is_stuck;
        if wants_elections || has_recovered {
            // Followers now expect heartbeats from each leader. One that must step down stays silent.
            let leaders = self.registry.iter().filter(|replica| replica.led_when_observed());
            leaders.for_each(|replica| replica.quiescence().keep_active());
        }
        is_stuck
    }
}

fn by_slot(replicas: &ReplicaList) -> Vec<Vec<Arc<Replica>>> {
    let of_slot =
        |slot| replicas.iter().filter(|replica| replica.partition().0 % SLOTS == slot).cloned().collect();
    (0..SLOTS).map(of_slot).collect()
}

/// Check-quorum. A follower that still heard this leader would elect no other, although it may reach all replicas.
fn must_be_silent(replica: &Replica) -> bool {
    replica.must_step_down() || !replica.reaches_quorum() && replica.is_cut_off()
}

async fn send_heartbeat(replica: &Replica) {
    // A replica that has stopped ends the broker elsewhere.
    if let Err(fatal) = replica.raft().trigger().heartbeat().await {
        tracing::debug!(partition = %replica.partition(), %fatal, "cannot send heartbeats");
    }
}

fn quiesce_request(replica: &Replica, number: u64) -> Option<pb::RestRequest> {
    let epoch = replica.leads()?;
    let vote = pb::RaftVote { term: epoch.term, node_id: epoch.node.0, committed: true };
    let last_log_index = replica.raft_metrics().last_log_index.unwrap_or(0);
    Some(pb::RestRequest { group: replica.partition().0, vote: Some(vote), last_log_index, question: number })
}

/// Responds to a node heartbeat, and quiesces the followers that can. The caller adds the state of disk and peers.
pub fn respond(registry: &Registry, elector: &Elector, heartbeat: pb::Pulse) -> pb::PulseAnswer {
    if heartbeat.stuck {
        elector.broker_stuck(NodeId(heartbeat.node_id));
    } else {
        elector.broker_heard(NodeId(heartbeat.node_id));
    }
    let quiesce = |request: &pb::RestRequest| {
        let (replica, vote) = (registry.get(request.group)?, request.vote.as_ref()?);
        let agrees = is_up_to_date(&replica, vote, request.last_log_index)?;
        if !agrees {
            // The request came in place of a heartbeat.
            elector.heard(replica.partition());
        }
        agrees.then(|| elector.quiesce(replica.partition(), NodeId(vote.node_id)))
    };
    pb::PulseAnswer {
        resting: heartbeat
            .rests
            .into_iter()
            .filter(|request| !heartbeat.stuck && quiesce(request).is_some())
            .collect(),
        lease_ms: u32::try_from(registry.lease().as_millis()).unwrap_or(u32::MAX),
        sent_at_us: heartbeat.sent_at_us,
        yields: elector.is_deprioritized(),
        unfit: elector.is_ineligible(),
        disk_hangs: registry.disk_hangs(),
        ..Default::default()
    }
}

/// Whether the replica has all entries of this leader, and knows that they are committed. `None` unless it follows it.
fn is_up_to_date(replica: &Replica, leader: &pb::RaftVote, last_log_index: u64) -> Option<bool> {
    let metrics = replica.raft().metrics();
    let metrics = metrics.borrow_watched();
    let follows = metrics.state == ServerState::Follower
        && metrics.current_term == leader.term
        && metrics.current_leader == Some(leader.node_id);
    follows.then(|| {
        metrics.last_log_index == Some(last_log_index)
            && metrics.local_committed.as_ref().map(|id| id.index()) == Some(last_log_index)
            && replica.is_voter()
    })
}

/// Handles a peer's response to this broker's node heartbeat.
pub fn on_response(registry: &Registry, peer: NodeId, response: &pb::PulseAnswer) {
    for agreed in &response.resting {
        if let Some(replica) = registry.get(agreed.group) {
            replica.quiescence().agreed(peer, agreed.question);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use evenkeel_protocol::PartitionId;

    use super::*;
    use crate::election::schedule::{ElectionTimes, Order};

    #[test]
    fn quiesced_followers_stop_trusting_a_stuck_broker() {
        let [lease, stagger, retry] = [500, 50, 50].map(Duration::from_millis);
        let elector = Elector::new(ElectionTimes { lease, stagger, retry }, Order::ByRank);
        let (partition, leader, candidate) = (PartitionId(5), NodeId(1), NodeId(2));
        elector.add(partition, 1, false);
        elector.quiesce(partition, leader);
        for stuck in [false, true] {
            respond(
                &Registry::default(),
                &elector,
                pb::Pulse { node_id: leader.0, stuck, ..Default::default() },
            );
            assert_eq!(elector.trusts_another_than(candidate, partition), !stuck);
        }
    }
}
