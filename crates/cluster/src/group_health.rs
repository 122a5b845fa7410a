//! Derives the health of every replica from the brokers' statuses.
//!
//! A broker without a status is unreachable. A group's leader is the replica that claims leadership in the
//! highest epoch, and the followers' lag is what that leader reports. Only voters count: neither learners, nor
//! copies that a move has left behind.

use std::collections::{BTreeMap, BTreeSet};

use crate::lag::{LagVerdict, judge_lag};
use crate::quorum::Quorum;
use crate::topology::members;
use evenkeel_protocol::internal::v1::{BrokerStatus, FollowerLag, GroupMembers, ReplicaStatus};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId};

/// A broker whose total lag exceeds this multiple of the per-replica limit has not caught up, however little
/// each replica lags. Even under full load, less than this is in flight to a broker.
const BROKER_LAG_FACTOR: u64 = 8;

/// The health of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// Its broker does not respond.
    Unreachable,
    /// Its broker is stopping.
    Stopping,
    /// The process at its broker's address belongs to another cluster, or has other settings.
    Refused,
    /// Its broker responds, but its disk does not.
    DiskHangs,
    /// It differs from the majority, and takes no part until it is rebuilt.
    Quarantined,
    /// Its broker responds, but the replica is starting or has lost its data.
    Inactive,
    /// It votes, with this lag, but its disk has no space even for replicated entries.
    DiskFull(LagVerdict),
    /// It stores replicated entries, with this lag, but has too little disk space to accept writes as leader.
    DiskLow(LagVerdict),
    /// It is fully active, with this lag. A leader has none.
    Active(LagVerdict),
}

impl ReplicaHealth {
    /// Its lag, if it is active.
    fn lag(self) -> Option<LagVerdict> {
        match self {
            Self::Unreachable | Self::Stopping | Self::Refused | Self::DiskHangs => None,
            Self::Quarantined | Self::Inactive => None,
            Self::DiskFull(lag) | Self::DiskLow(lag) | Self::Active(lag) => Some(lag),
        }
    }

    pub(crate) fn is_active(self) -> bool {
        self.lag().is_some()
    }

    pub(crate) fn has_caught_up(self) -> bool {
        self.lag() == Some(LagVerdict::WithinLimit)
    }
}

/// What is known about one group: a partition, or the system group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupHealth {
    /// Its id.
    pub id: PartitionId,
    /// Its leader, if there is one.
    pub leader: Option<NodeId>,
    /// Its voters, of both halves during joint consensus.
    pub replicas: Vec<(NodeId, ReplicaHealth)>,
    /// Its quorum during joint consensus; otherwise `None`.
    pub joint: Option<Quorum>,
    /// Brokers with a corrupt state database. They stop by themselves as soon as the others can do without
    /// them.
    pub damaged: BTreeSet<NodeId>,
}

impl GroupHealth {
    /// Whether its active replicas are a quorum.
    pub fn has_quorum(&self) -> bool {
        self.quorum().is_met(|node| self.is_active(node))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.replicas.iter().map(|(node, _)| *node)
    }

    /// The voters that its decisions need.
    pub fn quorum(&self) -> Quorum {
        self.joint.clone().unwrap_or_else(|| Quorum::of(self.nodes()))
    }

    /// `None` if the broker has no replica of it.
    pub(crate) fn health_of(&self, node: NodeId) -> Option<ReplicaHealth> {
        self.replicas.iter().find(|(replica, _)| *replica == node).map(|(_, health)| *health)
    }

    pub(crate) fn is_active(&self, node: NodeId) -> bool {
        self.health_of(node).is_some_and(ReplicaHealth::is_active)
    }
}

/// The groups that appear in the statuses, in order. A replica that lags by more than `lag_bytes_max` has not
/// caught up.
#[must_use]
pub fn health_of_groups(statuses: &[BrokerStatus], lag_bytes_max: u64) -> Vec<GroupHealth> {
    let by_node: BTreeMap<NodeId, Broker<'_>> =
        statuses.iter().map(|status| (NodeId(status.node_id), Broker::new(status))).collect();
    let mut groups: BTreeMap<u32, Group<'_>> = BTreeMap::new();
    for (node, broker) in &by_node {
        for (id, replica) in &broker.replicas {
            let group = groups.entry(*id).or_default();
            group.members.extend(replica.replicas.iter().map(|member| NodeId(member.node_id)));
            group.memberships.extend(&replica.members);
            let epoch = Epoch { term: replica.term, node: *node };
            let newest = group.leader.as_ref().is_none_or(|(known, _)| *known < epoch);
            if replica.role() == Role::Leader && newest {
                group.leader = Some((epoch, *replica));
            }
        }
    }
    let mut total_lag: BTreeMap<u64, u64> = BTreeMap::new();
    for group in groups.values_mut() {
        group.keep_voters();
        let lags = group.leader.iter().flat_map(|(_, leading)| &leading.followers);
        for lag in lags.filter(|lag| group.members.contains(&NodeId(lag.node_id))) {
            *total_lag.entry(lag.node_id).or_default() += lag.bytes.unwrap_or(0);
        }
    }
    let lags_overall = |node: NodeId| {
        total_lag.get(&node.0).is_some_and(|bytes| *bytes > lag_bytes_max.saturating_mul(BROKER_LAG_FACTOR))
    };
    let health_of = |id: u32, group: &Group<'_>, node: NodeId| match by_node.get(&node) {
        None => ReplicaHealth::Unreachable,
        Some(broker) if broker.status.draining => ReplicaHealth::Stopping,
        Some(broker) if broker.status.disk_hangs => ReplicaHealth::DiskHangs,
        Some(broker) => match broker.replicas.get(&id) {
            Some(replica) if replica.quarantined => ReplicaHealth::Quarantined,
            Some(replica) if replica.role() != Role::Inactive => {
                // If the broker as a whole lags too far, any lag counts.
                let bytes_max = if lags_overall(node) { 0 } else { lag_bytes_max };
                let lag = lag_of(group.leader.as_ref(), node, bytes_max);
                match (broker.status.disk_full, broker.status.disk_takes_nothing) {
                    (_, true) => ReplicaHealth::DiskFull(lag),
                    (true, false) => ReplicaHealth::DiskLow(lag),
                    (false, false) => ReplicaHealth::Active(lag),
                }
            }
            _ => ReplicaHealth::Inactive,
        },
    };
    let is_damaged = |node: &NodeId| by_node.get(node).is_some_and(|broker| broker.status.state_damaged);
    groups
        .iter()
        .map(|(id, group)| GroupHealth {
            id: PartitionId(*id),
            leader: group.leader.as_ref().map(|(epoch, _)| epoch.node),
            replicas: group.members.iter().map(|node| (*node, health_of(*id, group, *node))).collect(),
            joint: group.joint.clone(),
            damaged: group.members.iter().copied().filter(is_damaged).collect(),
        })
        .collect()
}

struct Broker<'a> {
    status: &'a BrokerStatus,
    replicas: BTreeMap<u32, &'a ReplicaStatus>,
}

impl<'a> Broker<'a> {
    fn new(status: &'a BrokerStatus) -> Self {
        let replicas = status.replicas.iter().map(|replica| (replica.partition_id, replica));
        Self { status, replicas: replicas.collect() }
    }
}

#[derive(Default)]
struct Group<'a> {
    members: BTreeSet<NodeId>,
    memberships: Vec<&'a GroupMembers>,
    joint: Option<Quorum>,
    leader: Option<(Epoch, &'a ReplicaStatus)>,
}

impl Group<'_> {
    /// Narrows the members to the voters of the leader's membership, or else of the newest.
    fn keep_voters(&mut self) {
        let order = |members: &&GroupMembers| members::log_order(members);
        let committed = self.memberships.iter().filter(|members| members.committed).map(order).max();
        let of_leader = self.leader.and_then(|(_, leading)| leading.members.as_ref());
        // A leader has every committed entry, so this one was deposed.
        let is_deposed = of_leader.is_some_and(|members| Some(order(&members)) < committed);
        self.leader.take_if(|_| is_deposed);
        let newest = || self.memberships.iter().copied().max_by_key(order);
        if let Some(current) = of_leader.filter(|_| !is_deposed).or_else(newest) {
            self.members = members::voters(current);
            self.joint = members::joint(current);
        }
    }
}

fn lag_of(leader: Option<&(Epoch, &ReplicaStatus)>, node: NodeId, lag_bytes_max: u64) -> LagVerdict {
    let Some((epoch, leading)) = leader else { return LagVerdict::NotReplicating };
    if epoch.node == node {
        return LagVerdict::WithinLimit;
    }
    // A leader's figure for an unreachable follower is stale.
    let reported = leading.followers.iter().find(|lag| lag.node_id == node.0 && !lag.unreachable);
    reported.map_or(LagVerdict::NotReplicating, |FollowerLag { entries, bytes, .. }| {
        judge_lag(*entries, *bytes, lag_bytes_max)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use evenkeel_protocol::internal::v1::{MembershipId, ReplicaPriority};

    const LAG_BYTES_MAX: u64 = 100;

    /// A broker with a replica of partition 1, which brokers 0 to 2 hold.
    fn broker(node: u64, role: Role, term: u64, followers: &[(u64, Option<u64>, bool)]) -> BrokerStatus {
        let lag = |&(node_id, bytes, unreachable): &(u64, Option<u64>, bool)| FollowerLag {
            node_id,
            entries: bytes,
            bytes,
            unreachable,
            silent: false,
        };
        let replicas = (0..3).map(|node_id| ReplicaPriority { node_id, priority: 1 }).collect();
        let replica = ReplicaStatus {
            partition_id: 1,
            role: role.into(),
            term,
            followers: followers.iter().map(lag).collect(),
            replicas,
            ..ReplicaStatus::default()
        };
        BrokerStatus { node_id: node, replicas: vec![replica], ..BrokerStatus::default() }
    }

    fn healths(statuses: &[BrokerStatus]) -> (Option<u64>, Vec<ReplicaHealth>) {
        let groups = health_of_groups(statuses, LAG_BYTES_MAX);
        assert_eq!(groups.len(), 1);
        let group = &groups[0];
        (group.leader.map(|node| node.0), group.replicas.iter().map(|(_, health)| *health).collect())
    }

    const UP_TO_DATE: ReplicaHealth = ReplicaHealth::Active(LagVerdict::WithinLimit);

    #[test]
    fn the_newest_leader_decides_the_lag() {
        let follower = |node| broker(node, Role::Follower, 5, &[]);
        let leads = |followers: &[_]| broker(0, Role::Leader, 5, followers);
        let late = ReplicaHealth::Active(LagVerdict::TooHigh);
        let unknown = ReplicaHealth::Active(LagVerdict::NotReplicating);
        let both = [(1, Some(0), false), (2, Some(LAG_BYTES_MAX), false)];
        let table = [
            (vec![leads(&both), follower(1), follower(2)], Some(0), [UP_TO_DATE; 3]),
            (vec![leads(&both), follower(1)], Some(0), [UP_TO_DATE, UP_TO_DATE, ReplicaHealth::Unreachable]),
            (
                vec![
                    leads(&[(1, Some(LAG_BYTES_MAX + 1), false), (2, Some(0), true)]),
                    follower(1),
                    follower(2),
                ],
                Some(0),
                [UP_TO_DATE, late, unknown],
            ),
            (vec![follower(0), follower(1), follower(2)], None, [unknown; 3]),
            // The deposed leader has not noticed yet.
            (
                vec![leads(&both), broker(1, Role::Leader, 6, &[(0, Some(0), false)]), follower(2)],
                Some(1),
                [UP_TO_DATE, UP_TO_DATE, unknown],
            ),
            (
                vec![leads(&both), broker(1, Role::Inactive, 5, &[]), follower(2)],
                Some(0),
                [UP_TO_DATE, ReplicaHealth::Inactive, UP_TO_DATE],
            ),
            (
                vec![leads(&both), BrokerStatus { draining: true, ..follower(1) }, follower(2)],
                Some(0),
                [UP_TO_DATE, ReplicaHealth::Stopping, UP_TO_DATE],
            ),
            (
                vec![leads(&both), BrokerStatus { disk_hangs: true, ..follower(1) }, follower(2)],
                Some(0),
                [UP_TO_DATE, ReplicaHealth::DiskHangs, UP_TO_DATE],
            ),
            (
                vec![
                    leads(&both),
                    BrokerStatus { disk_full: true, ..follower(1) },
                    BrokerStatus { disk_full: true, disk_takes_nothing: true, ..follower(2) },
                ],
                Some(0),
                [
                    UP_TO_DATE,
                    ReplicaHealth::DiskLow(LagVerdict::WithinLimit),
                    ReplicaHealth::DiskFull(LagVerdict::WithinLimit),
                ],
            ),
        ];
        for (statuses, leader, expected) in table {
            assert_eq!(healths(&statuses), (leader, expected.to_vec()), "{statuses:?}");
        }
    }

    #[test]
    fn small_lags_add_up_per_broker() {
        let with_partitions = |mut status: BrokerStatus, count: u32| {
            let replica = status.replicas.remove(0);
            let replicas = (1..=count).map(|partition_id| ReplicaStatus { partition_id, ..replica.clone() });
            BrokerStatus { replicas: replicas.collect(), ..status }
        };
        for (partitions, expected) in [(8, LagVerdict::WithinLimit), (9, LagVerdict::TooHigh)] {
            let lags = [(1, Some(0), false), (2, Some(LAG_BYTES_MAX), false)];
            let statuses = [
                broker(0, Role::Leader, 5, &lags),
                broker(1, Role::Follower, 5, &[]),
                broker(2, Role::Follower, 5, &[]),
            ];
            let statuses = statuses.map(|status| with_partitions(status, partitions));
            for group in health_of_groups(&statuses, LAG_BYTES_MAX) {
                let healths: Vec<_> = group.replicas.iter().map(|(_, health)| *health).collect();
                assert_eq!(healths, [UP_TO_DATE, UP_TO_DATE, ReplicaHealth::Active(expected)]);
            }
        }
    }

    #[test]
    fn only_the_voters_of_the_newest_membership_count() {
        let with = |mut status: BrokerStatus, index, voters: &[u64], next_voters: &[u64]| {
            let (id, voters, next_voters) =
                (Some(MembershipId { index, ..Default::default() }), voters.into(), next_voters.into());
            status.replicas[0].members =
                Some(GroupMembers { id, voters, next_voters, learners: vec![4], committed: true });
            status
        };
        let leftover = with(broker(0, Role::Leader, 4, &[]), 1, &[0, 1, 2], &[]);
        let moved = with(broker(1, Role::Follower, 5, &[]), 9, &[1, 2, 3], &[]);
        let group = health_of_groups(&[leftover, moved], LAG_BYTES_MAX).remove(0);
        assert_eq!((group.leader, group.nodes().map(|node| node.0).collect()), (None, vec![1, 2, 3]));

        // Two of four are a majority of each half.
        let lags = [(2, Some(0), false), (4, Some(u64::MAX), false)];
        let joint = [broker(1, Role::Leader, 5, &lags), broker(2, Role::Follower, 5, &[])];
        let groups =
            health_of_groups(&joint.map(|status| with(status, 7, &[0, 1, 2], &[1, 2, 3])), LAG_BYTES_MAX);
        assert!(groups[0].has_quorum() && groups[0].replicas.len() == 4);
        let is_safe = |node| crate::restart_risk(NodeId(node), &groups).safe;
        assert_eq!([0, 1, 2, 3, 4].map(is_safe), [true, false, false, true, true]);
    }

    #[test]
    fn no_statuses_give_no_groups() {
        assert_eq!(health_of_groups(&[], LAG_BYTES_MAX), []);
    }
}
