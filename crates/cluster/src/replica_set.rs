//! The brokers that hold one partition.

use std::cmp::Reverse;

use evenkeel_protocol::{NodeId, Priority};

use crate::quorum::Quorum;

/// One broker's place in a [`ReplicaSet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The broker that holds the replica.
    pub node: NodeId,
    /// The replica with the highest priority is the preferred leader.
    pub priority: Priority,
}

/// The replicas of one partition, with their priorities and their part in its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// Highest priority first.
    members: Vec<Member>,
    quorum: Quorum,
}

impl ReplicaSet {
    /// A set in which every member votes. Members of equal priority keep their order.
    ///
    /// # Panics
    /// If a broker is named twice. Placement refuses such a configuration before it builds a set.
    pub fn new(members: impl IntoIterator<Item = Member>) -> Self {
        let mut members: Vec<Member> = members.into_iter().collect();
        members.sort_by_key(|member| Reverse(member.priority));
        for (at, member) in members.iter().enumerate() {
            let is_first = members[..at].iter().all(|earlier| earlier.node != member.node);
            assert!(is_first, "broker {} holds two replicas of one partition", member.node);
        }
        let quorum = Quorum::of(members.iter().map(|member| member.node));
        Self { members, quorum }
    }

    /// All members, highest priority first.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The members' brokers, highest priority first.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.members.iter().map(|member| member.node)
    }

    /// The voters that elections and commits need.
    #[must_use]
    pub fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// How many members come before `node`; `None` if it is no member.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Option<usize> {
        self.nodes().position(|member| member == node)
    }

    /// Whether `node` holds a replica.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.rank(node).is_some()
    }

    /// The replication factor.
    #[must_use]
    pub fn size(&self) -> usize {
        self.members.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(members: &[(u64, u32)]) -> ReplicaSet {
        ReplicaSet::new(members.iter().map(|&(node, p)| Member { node: NodeId(node), priority: Priority(p) }))
    }

    #[test]
    fn members_rank_by_priority_and_then_by_order() {
        let set = set(&[(7, 1), (4, 3), (2, 1)]);
        assert_eq!([4, 7, 2, 9].map(|node| set.rank(NodeId(node))), [Some(0), Some(1), Some(2), None]);
    }

    #[test]
    fn only_members_count_towards_the_quorum() {
        let set = set(&[(0, 3), (1, 2), (2, 1)]);
        assert!(set.quorum().is_met(|node| node.0 <= 1));
        assert!(!set.quorum().is_met(|node| node.0 >= 2));
    }

    #[test]
    #[should_panic(expected = "broker 1 holds two replicas")]
    fn a_broker_holds_one_replica() {
        set(&[(1, 2), (1, 1)]);
    }
}
