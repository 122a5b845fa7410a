//! Assembles the view of one Raft group from what its replicas' brokers have reported.
//!
//! The group's own log says who votes. The map adds the priorities, and tells the replicas that belong to the
//! group from those that were left behind by a move.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use evenkeel_protocol::internal::v1::{GroupMembers, ReplicaPriority, ReplicaStatus};
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{Epoch, NodeId, PartitionId};

use super::broker_state::BrokerState;
use super::delta::Group;
use super::view::{Indices, PartitionView, ReplicaView};
use super::{disagreements, members};
use crate::load::Load;
use crate::map::{GroupEntry, Placed};

type Brokers = BTreeMap<NodeId, BrokerState>;

/// A partition, or the system group. `entry` is its place in the map, if there is one. `epoch` is the highest
/// that any replica has claimed to lead in.
pub(super) fn assemble(
    brokers: &Brokers,
    id: u32,
    entry: Option<&GroupEntry>,
    epoch: Option<Epoch>,
    now: Instant,
) -> Group {
    let leader = epoch.and_then(|epoch| {
        let status = brokers.get(&epoch.node).filter(|broker| broker.is_reachable(now))?.replica(id)?;
        (status.role() == Role::Leader && status.term == epoch.term).then_some((epoch.node, status))
    });
    let reports: Vec<&ReplicaStatus> = match entry {
        Some(entry) => entry.placed().filter_map(|placed| brokers.get(&placed.node)?.replica(id)).collect(),
        None => brokers.values().filter_map(|broker| broker.replica(id)).collect(),
    };
    let of_leader_or_most = |value: fn(&ReplicaStatus) -> u64| match leader {
        Some((_, status)) => value(status),
        None => reports.iter().map(|status| value(status)).max().unwrap_or(0),
    };
    let leaders_members = leader.and_then(|(_, status)| status.members.as_ref());
    let newest_members = leaders_members.or_else(|| {
        let reported = reports.iter().filter_map(|status| status.members.as_ref());
        reported.max_by_key(|members| members::log_order(members))
    });
    let voters = match entry {
        Some(entry) => ranked_voters(entry, newest_members),
        None => reported_voters(brokers, id, now).to_vec(),
    };
    let is_drained = |node| brokers.get(&NodeId(node)).is_some_and(BrokerState::is_drained);
    let reachable = brokers.values().filter(|broker| broker.is_reachable(now));
    // The leader comes last, and so wins a tie.
    let all = reports.iter().copied().chain(leader.map(|(_, status)| status));
    let furthest = all.max_by_key(|status| status.applied_index);
    let view = PartitionView {
        id: PartitionId(id),
        leader: leader.map(|(node, _)| node),
        epoch,
        preferred_leader: preferred_leader(&voters, is_drained),
        replicas: voters.iter().map(|replica| NodeId(replica.node_id)).collect(),
        joint: newest_members.and_then(members::joint),
        members: leaders_members.cloned(),
        records: of_leader_or_most(|status| status.records),
        size_bytes: of_leader_or_most(|status| status.size_bytes),
        load: Load::of(reachable.filter_map(|broker| broker.replica(id)?.served.as_ref())),
        leader_caught_up: leader.is_some_and(|(_, status)| !status.catching_up),
        split: furthest.and_then(|status| status.split.clone()).map(Arc::from),
        split_progress: leader.and_then(|(_, status)| status.split_progress.clone()).map(Arc::from),
        recovery_id: leader.map(|(_, status)| status).or(furthest).map_or(0, |status| status.recovery_id),
        torn_batch: leader.and_then(|(_, status)| status.torn_batch.clone()).map(Arc::from),
    };
    let replica = |(&node, broker): (&NodeId, &BrokerState)| {
        let voter = voters.iter().find(|voter| voter.node_id == node.0);
        let leads = view.leader == Some(node);
        let priority = match (voter, entry) {
            (Some(voter), _) => voter.priority,
            (None, None) => broker.replica(id)?.priority,
            (None, Some(entry)) => {
                let is_learner = newest_members.is_some_and(|members| members.learners.contains(&node.0));
                entry.on(node).map(|placed| placed.priority.0).or((is_learner || leads).then_some(0))?
            }
        };
        let status = broker.replica(id);
        let reachable = broker.is_reachable(now);
        let learner = !leads && voter.is_none() && (entry.is_some() || status.is_some_and(|s| s.learner));
        // The leader counts a caught-up learner as a voter before that one reports the new membership.
        let is_promoted = voter.is_some()
            && entry.is_some_and(|entry| entry.on(node).is_some())
            && status.is_some_and(|status| status.learner && !status.recovering && !status.quarantined);
        let lag = leader.and_then(|(_, status)| status.followers.iter().find(|lag| lag.node_id == node.0));
        let cut_off = reachable && lag.is_some_and(|lag| lag.unreachable);
        // The leader's figure is stale.
        let lag = lag.filter(|_| !cut_off);
        let replica = ReplicaView {
            partition: view.id,
            role: if leads {
                Role::Leader
            } else if reachable && is_promoted {
                Role::Follower
            } else {
                role_of_non_leader(status.filter(|_| reachable && !learner))
            },
            health: if reachable {
                status.map_or(Health::Unhealthy, ReplicaStatus::health)
            } else {
                Health::Dead
            },
            priority,
            term: status.map_or(0, |status| status.term),
            lag_entries: if leads { Some(0) } else { lag.and_then(|lag| lag.entries) },
            lag_bytes: if leads { Some(0) } else { lag.and_then(|lag| lag.bytes) },
            indices: status.map_or_else(Indices::default, |status| Indices {
                last_log: status.last_log_index,
                commit: status.commit_index,
                applied: status.applied_index,
            }),
            learner,
            cut_off,
            recovering: status.map_or(learner, |status| status.recovering),
            received_bytes: status.map_or(0, |status| status.received_bytes),
            since: status.map_or(0, |status| status.since),
        };
        Some((node, replica))
    };
    let replicas = brokers.iter().filter(|(_, broker)| broker.is_member()).filter_map(replica).collect();
    Group { view, replicas }
}

/// The voters of `members` with the map's priorities, highest first. The map's replicas stand in until any
/// replica has reported a membership.
fn ranked_voters(entry: &GroupEntry, members: Option<&GroupMembers>) -> Vec<ReplicaPriority> {
    let ranked = |placed: &Placed| ReplicaPriority { node_id: placed.node.0, priority: placed.priority.0 };
    let Some(voters) = members.map(members::voters).filter(|voters| !voters.is_empty()) else {
        return entry.replicas.iter().map(ranked).collect();
    };
    let is_reached = |target: &&Vec<Placed>| {
        target.len() == voters.len() && target.iter().all(|placed| voters.contains(&placed.node))
    };
    if let Some(target) = entry.target.as_ref().filter(is_reached) {
        return target.iter().map(ranked).collect();
    }
    let placed = entry.placed().filter(|placed| voters.contains(&placed.node));
    let unplaced = voters.iter().filter(|node| entry.on(**node).is_none());
    let mut all: Vec<ReplicaPriority> = placed.map(|placed| ranked(&placed)).collect();
    all.extend(unplaced.map(|node| ReplicaPriority { node_id: node.0, priority: 0 }));
    all.sort_by_key(|voter| Reverse(voter.priority));
    all
}

/// The voters that most reachable replicas report or, if none reports any, the last known.
fn reported_voters(brokers: &Brokers, id: u32, now: Instant) -> &[ReplicaPriority] {
    let known = || {
        let sets = brokers.values().filter_map(|broker| Some((broker, &broker.replica(id)?.replicas[..])));
        sets.filter(|(_, set)| !set.is_empty())
    };
    let current: Vec<_> =
        known().filter(|(broker, _)| broker.is_reachable(now)).map(|(_, set)| set).collect();
    if current.is_empty() {
        known().next().map_or(&[], |(_, set)| set)
    } else {
        disagreements::prevailing(&current)
    }
}

/// A replica that claims to lead in an older epoch is a deposed leader, and counts as a follower.
fn role_of_non_leader(status: Option<&ReplicaStatus>) -> Role {
    match status.map(ReplicaStatus::role) {
        Some(Role::Leader | Role::Follower) => Role::Follower,
        Some(Role::Candidate) => Role::Candidate,
        _ => Role::Inactive,
    }
}

pub(super) fn preferred_leader(
    replicas: &[ReplicaPriority],
    is_drained: impl Fn(u64) -> bool,
) -> Option<NodeId> {
    let candidates = || replicas.iter().filter(|replica| !is_drained(replica.node_id));
    let highest = candidates().map(|replica| replica.priority).max()?;
    let mut best = candidates().filter(|replica| replica.priority == highest);
    let first = best.next()?;
    best.next().is_none().then_some(NodeId(first.node_id))
}
