//! The reported role, health and lag of one replica.

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{NodeId, SYSTEM_GROUP};

use super::StatusHub;
use crate::clock;
use crate::replica::penalties::{PENALTY_DURATION, TRIES_WHILE_IDLE};
use crate::replica::{RaftMetrics, Replica, role_of};

fn health_of(metrics: &RaftMetrics) -> Health {
    match (&metrics.running_state, metrics.current_leader) {
        (Err(_), _) => Health::Dead,
        (Ok(()), Some(_)) => Health::Healthy,
        (Ok(()), None) => Health::Unhealthy,
    }
}

impl StatusHub {
    /// The reported role and health. A leader that cannot serve is not reported as one, although openraft
    /// keeps it in that role without a quorum. A leader that accepts no writes is reported as unhealthy.
    pub(super) fn role_and_health(&self, replica: &Replica, metrics: &RaftMetrics) -> (Role, Health) {
        let health = health_of(metrics);
        match role_of(metrics) {
            // Nothing is wrong with it, and nothing may count on it.
            Role::Follower | Role::Candidate if replica.is_learner() => (Role::Inactive, Health::Healthy),
            // It takes part in replication only.
            _ if !replica.is_voter() => (Role::Inactive, Health::Unhealthy),
            Role::Leader if metrics.current_leader != Some(replica.node().0) => (Role::Candidate, health),
            Role::Leader if replica.is_cut_off() => (Role::Candidate, Health::Unhealthy),
            Role::Leader if !self.accepts_writes(replica) => (Role::Leader, Health::Unhealthy),
            Role::Follower if self.is_leader_silent(replica, metrics) => (Role::Follower, Health::Unhealthy),
            role => (role, health),
        }
    }

    fn accepts_writes(&self, leader: &Replica) -> bool {
        let (_, headroom) = *self.0.disk.lock();
        headroom.lets_grow(leader.partition()) && !leader.lacks_disks()
    }

    /// openraft names the last leader, dead or alive, until there is another. The broker of a live one
    /// responds even while the partition is quiesced.
    fn is_leader_silent(&self, replica: &Replica, metrics: &RaftMetrics) -> bool {
        let leader = metrics.current_leader.map(NodeId).filter(|leader| *leader != replica.node());
        let peer = leader.and_then(|leader| self.0.peers.get(leader));
        peer.is_some_and(|peer| !peer.responded_within(clock::now(), replica.cut_off_after()))
    }

    /// The lag of each follower and learner of a leader.
    pub(super) fn followers(&self, leader: &Replica, metrics: &RaftMetrics) -> Vec<pb::FollowerLag> {
        let follower = |node: NodeId| {
            let is_connected = self.0.peers.is_connected(node);
            let lag = leader.lag_of(metrics, node, is_connected);
            pb::FollowerLag {
                node_id: node.0,
                entries: lag.map(|lag| lag.entries),
                bytes: lag.and_then(|lag| lag.bytes),
                unreachable: !is_connected,
                silent: false,
            }
        };
        leader.replica_set().with_learners().filter(|node| *node != leader.node()).map(follower).collect()
    }

    pub(super) fn replica_status(&self, replica: &Replica) -> pb::ReplicaStatus {
        let metrics = replica.raft_metrics();
        let (role, health) = self.role_and_health(replica, &metrics);
        let leads = role == Role::Leader;
        let set = replica.replica_set();
        let (members, split) = (set.members().iter(), replica.reader().split());
        pb::ReplicaStatus {
            partition_id: replica.partition().0,
            role: role as i32,
            health: health as i32,
            priority: replica.priority().0,
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            commit_index: metrics.local_committed.map_or(0, |id| id.index()),
            applied_index: metrics.last_applied.map_or(0, |id| id.index()),
            followers: if leads { self.followers(replica, &metrics) } else { Vec::new() },
            records: replica.reader().records_count(),
            replicas: members
                .map(|m| pb::ReplicaPriority { node_id: m.node.0, priority: m.priority.0 })
                .collect(),
            setbacks: if leads { penalties(replica) } else { Vec::new() },
            catching_up: leads && !replica.has_applied_entry_of(&metrics, metrics.current_term),
            quarantined: replica.is_quarantined(),
            differs_from: replica.differs_from().iter().map(|node| node.0).collect(),
            members: replica.logged_members(),
            learner: role == Role::Inactive && replica.is_learner(),
            recovering: !replica.is_voter() && !replica.is_quarantined(),
            old_copy: replica.participation().has_old_copy(),
            undetermined: replica.participation().is_undetermined(),
            size_bytes: replica.reader().size_bytes(),
            received_bytes: replica.reader().received_bytes(),
            since: replica.since(),
            split: (split.first_count > 0).then(|| Box::new((*split).clone())),
            split_progress: replica.splitting().progress.lock().clone().filter(|_| leads).map(Box::new),
            torn_batch: replica.reader().torn_batch().filter(|_| leads).map(Box::new),
            recovery_id: replica.reader().last_recovery().map_or(0, |last| last.id),
            // Gateways poll the system group, whose status would then change all the time.
            served: replica
                .served()
                .report(leads, clock::now())
                .filter(|_| replica.partition() != SYSTEM_GROUP),
        }
    }
}

/// The penalized transfer targets, which a rebalance tries last.
fn penalties(replica: &Replica) -> Vec<pb::Setbacks> {
    let (set, penalties, now) = (replica.replica_set(), replica.penalties(), clock::now());
    let all = set.members().iter().map(|member| {
        let level = penalties.level(member.node, TRIES_WHILE_IDLE, PENALTY_DURATION, now);
        pb::Setbacks { node_id: member.node.0, count: u32::try_from(level).unwrap_or(u32::MAX) }
    });
    all.filter(|penalty| penalty.count > 0).collect()
}
