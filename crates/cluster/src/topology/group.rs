//! Assembles the view of one Raft group from what its replicas' brokers have reported.

use std::collections::BTreeMap;
use std::time::Instant;

use evenkeel_protocol::internal::v1::{ReplicaPriority, ReplicaStatus};
use evenkeel_protocol::v1::{Health, Role};
use evenkeel_protocol::{Epoch, NodeId, PartitionId};

use super::broker_state::BrokerState;
use super::delta::Group;
use super::disagreements;
use super::view::{Indices, PartitionView, ReplicaView};

type Brokers = BTreeMap<NodeId, BrokerState>;

/// A partition, or the system group. `epoch` is the highest that any replica has claimed to lead in.
pub(super) fn assemble(brokers: &Brokers, id: u32, epoch: Option<Epoch>, now: Instant) -> Group {
    let leader = epoch.and_then(|epoch| {
        let status = brokers.get(&epoch.node).filter(|broker| broker.is_reachable(now))?.replica(id)?;
        (status.role() == Role::Leader && status.term == epoch.term).then_some((epoch.node, status))
    });
    let most_records =
        || brokers.values().filter_map(|broker| broker.replica(id)).map(|status| status.records).max();
    let replica_set = replica_set(brokers, id, now);
    let is_deprioritized = |node| brokers.get(&NodeId(node)).is_some_and(BrokerState::is_deprioritized);
    let view = PartitionView {
        id: PartitionId(id),
        leader: leader.map(|(node, _)| node),
        epoch,
        preferred_leader: preferred_leader(replica_set, is_deprioritized),
        replicas: replica_set.iter().map(|replica| NodeId(replica.node_id)).collect(),
        records: leader.map(|(_, status)| status.records).or_else(most_records).unwrap_or(0),
        leader_caught_up: leader.is_some_and(|(_, status)| !status.catching_up),
    };
    let replica = |(&node, broker): (&NodeId, &BrokerState)| {
        let status = broker.replica(id);
        let placed = replica_set.iter().find(|replica| replica.node_id == node.0);
        let priority = placed.map(|placed| placed.priority).or(status.map(|status| status.priority))?;
        let (reachable, leads) = (broker.is_reachable(now), view.leader == Some(node));
        let lag = leader.and_then(|(_, status)| status.followers.iter().find(|lag| lag.node_id == node.0));
        let replica = ReplicaView {
            partition: view.id,
            role: if leads { Role::Leader } else { role_of_non_leader(status.filter(|_| reachable)) },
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
        };
        Some((node, replica))
    };
    let replicas = brokers.iter().filter_map(replica).collect();
    Group { view, replicas }
}

/// The replica set that most reachable replicas report or, if none reports one, the last known.
fn replica_set(brokers: &Brokers, id: u32, now: Instant) -> &[ReplicaPriority] {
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
    is_deprioritized: impl Fn(u64) -> bool,
) -> Option<NodeId> {
    let candidates = || replicas.iter().filter(|replica| !is_deprioritized(replica.node_id));
    let highest = candidates().map(|replica| replica.priority).max()?;
    let mut best = candidates().filter(|replica| replica.priority == highest);
    let first = best.next()?;
    best.next().is_none().then_some(NodeId(first.node_id))
}
