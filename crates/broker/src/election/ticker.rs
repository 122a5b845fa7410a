//! One tick for all replicas of a broker. It sends the leaders' heartbeats, quiesces idle partitions, and sends
//! the node heartbeat on which quiesced partitions rely.
//!
//! openraft's own ticks are off. Each heartbeat interval is divided into [`SLOTS`], because a thousand heartbeats
//! at one instant would delay every write. A slot visits its dirty partitions, or all of them when a peer has
//! connected or does not respond.
//!
//! Cost per interval: one node heartbeat to each peer; for each active leader, one read of openraft's metrics and
//! usually a heartbeat; for every other partition, one read of a flag.

use std::sync::Arc;

use evenkeel_cluster::Quorum;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::elector::{Elector, INELIGIBLE, Impediment};
use super::reachability::{Inbound, Reachability};
use crate::clock;
use crate::config::RaftOptions;
use crate::registry::{Registry, ReplicaList};
use crate::replica::Replica;
use crate::replica::quiescence::{Action, Facts};
use crate::replication::peers::Peers;
use crate::replication::read_lease::short_lease;
use crate::watermarks::Watermarks;

/// Parts of a heartbeat interval.
const SLOTS: u32 = 8;

/// The state of the tick loop.
pub struct Ticker {
    registry: Registry,
    elector: Elector,
    peers: Peers,
    node: NodeId,
    watermarks: Watermarks,
    options: RaftOptions,
    /// The sum of all peers' connection counts at the last tick.
    connections: u64,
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
            connections: 0,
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
            self.check_eligibility();
            let requests = self.tick(&slots[slot]).await;
            self.send_node_heartbeats(&requests, slot == 0);
        }
    }

    /// Sends heartbeats. Returns the replicas that ask to quiesce, each with the number of its request.
    async fn tick<'a>(&mut self, replicas: &'a [Arc<Replica>]) -> Vec<(&'a Replica, u64)> {
        let visits_all = self.have_peers_changed();
        let mut requests = Vec::new();
        for replica in replicas {
            // The flag is always taken, so that only later changes raise it again.
            if !(replica.quiescence().take_dirty() | visits_all) {
                continue;
            }
            let followers: Vec<NodeId> = replica.others().collect();
            let facts = self.leader_facts(replica);
            if facts.is_some() {
                replica.declare_read_lease(short_lease(&self.options));
            }
            match replica.quiescence().tick(facts, &followers, self.options.rest_after, clock::now()) {
                Action::Heartbeat if must_be_silent(replica) => {}
                Action::Heartbeat => send_heartbeat(replica).await,
                Action::RequestQuiesce(number) => requests.push((&**replica, number)),
                Action::None => {}
            }
        }
        requests
    }

    /// `None` for a replica that does not lead.
    fn leader_facts(&self, replica: &Replica) -> Option<Facts> {
        // Most replicas of a large cluster follow, and this check is cheaper.
        let epoch = replica.led_when_observed().then(|| replica.leads())??;
        let set = replica.replica_set();
        let others = || set.nodes().filter(|node| *node != replica.node());
        let (now, metrics) = (clock::now(), replica.raft().metrics());
        let metrics = metrics.borrow_watched();
        let peers = || others().map(|node| self.peers.get(node));
        let all_respond =
            peers().all(|peer| peer.is_some_and(|peer| peer.responded_within(now, self.options.lease)));
        let last_log_index = metrics.last_log_index.unwrap_or(0);
        let matched = |node: NodeId| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&node.0));
            matched.and_then(|matched| matched.as_ref()).map_or(0, |id| id.index())
        };
        let replicated = if all_respond { others().map(matched).min().unwrap_or(last_log_index) } else { 0 };
        let settled = replicated == last_log_index
            && metrics.local_committed.as_ref().map(|id| id.index()) == Some(last_log_index)
            && replica.is_voter()
            // A learner cannot agree to quiesce, and must not be promoted while it expects heartbeats.
            && set.learners().is_empty()
            && !set.is_joint()
            && !replica.awaits_followers();
        let connections = peers().flatten().map(|peer| peer.connections()).sum();
        Some(Facts { epoch, last_log_index, connections, replicated, settled })
    }

    /// Whether the next slot's partitions may have lost a follower's broker, or regained one.
    fn have_peers_changed(&mut self) -> bool {
        let now = clock::now();
        let peers = self.peers.list();
        let connections = peers.iter().map(|peer| peer.connections()).sum();
        if connections != self.connections
            || !peers.iter().all(|peer| peer.responded_within(now, self.options.lease))
        {
            (self.connections, self.full_slots) = (connections, SLOTS);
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
            leaders.for_each(|replica| replica.quiescence().unquiesce());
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
        let agrees = is_up_to_date(&replica, vote, request.last_log_index);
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

/// Whether the replica follows this leader, has all its entries, and knows that they are committed.
fn is_up_to_date(replica: &Replica, leader: &pb::RaftVote, last_log_index: u64) -> bool {
    let metrics = replica.raft().metrics();
    let metrics = metrics.borrow_watched();
    metrics.state == ServerState::Follower
        && metrics.current_term == leader.term
        && metrics.current_leader == Some(leader.node_id)
        && metrics.last_log_index == Some(last_log_index)
        && metrics.local_committed.as_ref().map(|id| id.index()) == Some(last_log_index)
        && replica.is_voter()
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
