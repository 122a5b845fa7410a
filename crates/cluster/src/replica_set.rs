//! The brokers that hold one partition.

use std::cmp::Reverse;

use evenkeel_protocol::internal::v1::GroupMembers;
use evenkeel_protocol::{NodeId, Priority};

use crate::map::GroupEntry;
use crate::member::Member;
use crate::quorum::Quorum;

/// The replicas of one partition, with their priorities and their part in its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The voters, of both sets during joint consensus. Highest priority first.
    members: Vec<Member>,
    learners: Vec<NodeId>,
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
        Self { members, learners: Vec::new(), quorum }
    }

    /// The members that a group's log names, with the priorities that the map gives them. A move's priorities
    /// apply from joint consensus on. A voter that is leaving, or that the map omits, comes last.
    #[must_use]
    pub fn logged(logged: &GroupMembers, placement: &GroupEntry) -> Self {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (voters, next_voters) = (nodes(&logged.voters), nodes(&logged.next_voters));
        let remaining = if next_voters.is_empty() { &voters } else { &next_voters };
        let reached = placement.target.as_ref().filter(|target| {
            target.len() == remaining.len() && target.iter().all(|placed| remaining.contains(&placed.node))
        });
        let wanted = reached.into_iter().flatten().copied().chain(placement.placed()).map(Member::from);
        let unplaced = voters.iter().chain(&next_voters).map(|&node| Member { node, priority: Priority(0) });
        let mut members: Vec<Member> = Vec::new();
        for member in wanted.chain(unplaced) {
            let votes = voters.contains(&member.node) || next_voters.contains(&member.node);
            if votes && members.iter().all(|earlier| earlier.node != member.node) {
                members.push(member);
            }
        }
        members.sort_by_key(|member| Reverse((remaining.contains(&member.node), member.priority)));
        Self { members, learners: nodes(&logged.learners), quorum: Quorum::joint(voters, next_voters) }
    }

    /// What the map suggests, for a replica whose log names nobody yet. The replica that a move adds is a learner.
    #[must_use]
    pub fn placed(placement: &GroupEntry) -> Self {
        let learners = placement.incoming().map(|placed| placed.node).into_iter().collect();
        Self { learners, ..Self::new(placement.replicas.iter().copied().map(Member::from)) }
    }

    /// The replicas that receive entries and do not vote.
    #[must_use]
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// The voters, and then the learners.
    pub fn with_learners(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.nodes().chain(self.learners.iter().copied())
    }

    /// Whether `node` is a voter or a learner.
    #[must_use]
    pub fn has_member(&self, node: NodeId) -> bool {
        self.contains(node) || self.learners.contains(&node)
    }

    /// Whether the group is in joint consensus.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.quorum.next_voters().is_empty()
    }

    /// Whether `node` votes, and still will after joint consensus.
    #[must_use]
    pub fn keeps(&self, node: NodeId) -> bool {
        if self.is_joint() { self.quorum.next_voters().contains(&node) } else { self.contains(node) }
    }

    /// The voters, highest priority first.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The voters' brokers, highest priority first.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.members.iter().map(|member| member.node)
    }

    /// The voters that elections and commits need.
    #[must_use]
    pub fn quorum(&self) -> &Quorum {
        &self.quorum
    }

    /// How many voters come before `node`; `None` if it is no voter.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Option<usize> {
        self.nodes().position(|member| member == node)
    }

    /// Whether `node` is a voter.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.rank(node).is_some()
    }

    /// The number of voters.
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
    fn the_log_names_the_voters_and_the_map_ranks_them() {
        let entry = |members| GroupEntry::seeded(set(members).members);
        // Broker 3 replaces broker 0, and broker 2 becomes the preferred leader.
        let target = Some(entry(&[(2, 3), (3, 2), (1, 1)]).replicas);
        let moving = GroupEntry { target, ..entry(&[(0, 3), (1, 2), (2, 1)]) };
        let table: [[&[u64]; 4]; 4] = [
            [&[0, 1, 2], &[], &[3], &[0, 1, 2]],
            [&[0, 1, 2], &[1, 2, 3], &[], &[2, 3, 1, 0]],
            [&[1, 2, 3], &[], &[], &[2, 3, 1]],
            [&[1, 2, 7], &[], &[], &[1, 2, 7]],
        ];
        for [voters, next, learners, ranked] in table {
            let (voters, next_voters, learners) = (voters.into(), next.into(), learners.into());
            let logged = GroupMembers { voters, next_voters, learners, ..Default::default() };
            let set = ReplicaSet::logged(&logged, &moving);
            assert_eq!(set.nodes().map(|node| node.0).collect::<Vec<_>>(), ranked, "{logged:?}");
            assert_eq!(set.keeps(NodeId(0)), !logged.learners.is_empty(), "{logged:?}");
        }
        let placed = ReplicaSet::placed(&moving);
        assert!(placed.has_member(NodeId(3)) && !placed.contains(NodeId(3)));
    }

    #[test]
    #[should_panic(expected = "broker 1 holds two replicas")]
    fn a_broker_holds_one_replica() {
        set(&[(1, 2), (1, 1)]);
    }
}
