//! Majorities of a Raft group, also while it changes from one set of voters to another.

use evenkeel_protocol::NodeId;

/// The voters whose agreement a decision needs: a majority of one set, or of each of two sets during joint
/// consensus.
///
/// Every question about a majority goes through this type, so that none forgets the second set or counts a
/// learner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    voters: Box<[NodeId]>,
    /// Empty unless the quorum is joint.
    next_voters: Box<[NodeId]>,
}

impl Quorum {
    /// A majority of `voters`. A node that is named twice counts once. Without voters it is never met.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self::joint(voters, [])
    }

    /// A majority of `voters` and a majority of `next_voters`.
    pub fn joint(
        voters: impl IntoIterator<Item = NodeId>,
        next_voters: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        Self { voters: distinct(voters), next_voters: distinct(next_voters) }
    }

    /// The only set of voters, or the one that joint consensus leaves. Ascending.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The set that joint consensus leads to; otherwise empty. Ascending.
    #[must_use]
    pub fn next_voters(&self) -> &[NodeId] {
        &self.next_voters
    }

    /// The size of a majority of so many voters. For messages and for counts that carry no node ids;
    /// otherwise use [`Self::is_met`].
    #[must_use]
    pub const fn majority_of(voters: usize) -> usize {
        voters / 2 + 1
    }

    /// Whether the nodes for which `agrees` holds are a quorum.
    pub fn is_met(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.margin(agrees) >= 0
    }

    /// Whether every quorum contains a node for which `blocks` holds, so that nothing is decided without them.
    pub fn is_blocked(&self, blocks: impl Fn(NodeId) -> bool) -> bool {
        !self.is_met(|node| !blocks(node))
    }

    /// Whether the other voters for which `is_intact` holds suffice for the one on `node` to recover its lost
    /// data. Of two voters, both took part in every decision, so the other suffices although it is no quorum.
    pub fn can_recover(&self, node: NodeId, is_intact: impl Fn(NodeId) -> bool) -> bool {
        self.least(|voters| {
            let others = || voters.iter().filter(|other| **other != node);
            let intact = others().filter(|other| is_intact(**other)).count();
            intact >= Self::majority_of(voters.len()) || intact > 0 && intact == others().count()
        })
    }

    /// The voters that must join `survivors` for a quorum: as few as each set needs, those that come first by
    /// `order`.
    pub fn missing<K: Ord>(&self, survivors: &[NodeId], order: impl Fn(&NodeId) -> K) -> Vec<NodeId> {
        let mut missing: Vec<NodeId> = Vec::new();
        for set in [&self.voters, &self.next_voters] {
            let (present, mut others): (Vec<NodeId>, Vec<NodeId>) =
                set.iter().partition(|node| survivors.contains(node) || missing.contains(node));
            others.sort_by_key(&order);
            others.truncate(Self::majority_of(set.len()).saturating_sub(present.len()));
            missing.append(&mut others);
        }
        missing
    }

    /// How many of the nodes for which `is_up` holds may fail, whichever they are, with a quorum left.
    /// Negative if they are no quorum now.
    pub fn margin(&self, is_up: impl Fn(NodeId) -> bool) -> i64 {
        self.least(|voters| {
            let up = voters.iter().filter(|node| is_up(**node)).count();
            up as i64 - Self::majority_of(voters.len()) as i64
        })
    }

    /// The highest value that a quorum has reached, such as the commit index given each voter's last index.
    /// `None` without voters.
    pub fn highest_reached<T: Ord>(&self, value_of: impl Fn(NodeId) -> T) -> Option<T> {
        self.least(|voters| {
            let mut values: Vec<T> = voters.iter().map(|node| value_of(*node)).collect();
            values.sort_unstable();
            values.into_iter().nth_back(Self::majority_of(voters.len()) - 1)
        })
    }

    /// The lower result of `of_set` over the sets of voters.
    fn least<T: Ord>(&self, of_set: impl Fn(&[NodeId]) -> T) -> T {
        let current = of_set(&self.voters);
        if self.next_voters.is_empty() { current } else { current.min(of_set(&self.next_voters)) }
    }
}

fn distinct(nodes: impl IntoIterator<Item = NodeId>) -> Box<[NodeId]> {
    let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(mask: u8) -> impl Iterator<Item = NodeId> {
        (0..8).filter(move |bit| mask >> bit & 1 == 1).map(NodeId)
    }

    fn within(mask: u8) -> impl Fn(NodeId) -> bool {
        move |node| mask >> node.0 & 1 == 1
    }

    #[test]
    fn margin_counts_the_failures_that_leave_a_majority() {
        let table = [(0b1, 0b1, 0), (0b11, 0b01, -1), (0b111, 0b111, 1), (0b1111, 0b0111, 0), (0, 0b1, -1)];
        for (voters, up, margin) in table {
            assert_eq!(Quorum::of(nodes(voters)).margin(within(up)), margin, "{voters:b} {up:b}");
        }
    }

    #[test]
    fn a_joint_quorum_needs_a_majority_of_both_sets() {
        let quorum = Quorum::joint(nodes(0b00111), nodes(0b11100));
        assert!(!quorum.is_met(within(0b00111)));
        assert!(!quorum.is_met(within(0b11100)));
        assert!(quorum.is_met(within(0b01110)));
        assert!(quorum.is_blocked(within(0b11000)));
    }

    #[test]
    fn recovery_needs_each_set() {
        // Node 0 recovers: voters, next voters, intact nodes.
        let table = [
            (0b0001, 0, 0b1110, false),
            (0b0011, 0, 0b0010, true),
            (0b0111, 0, 0b0010, false),
            (0b1110, 0, 0b0110, true),
            (0b0011, 0b0111, 0b0010, false),
            (0b0011, 0b0111, 0b0110, true),
            (0b0011, 0b1_1110, 0b0_1110, true),
            (0b0010, 0b0001, 0b0010, false),
        ];
        for (old, new, intact, expected) in table {
            let can = Quorum::joint(nodes(old), nodes(new)).can_recover(NodeId(0), within(intact));
            assert_eq!(can, expected, "{old:b} {new:b} {intact:b}");
        }
    }

    #[test]
    fn duplicates_and_non_voters_do_not_count() {
        let quorum = Quorum::of([0, 0, 0, 1, 2].map(NodeId));
        assert!(!quorum.is_met(within(0b1111_1001)));
    }

    proptest! {
        #[test]
        fn a_joint_quorum_overlaps_the_quorums_before_and_after(old in 1u8.., new in 1u8.., a: u8, b: u8) {
            let joint = Quorum::joint(nodes(old), nodes(new));
            for other in [Quorum::of(nodes(old)), joint.clone(), Quorum::of(nodes(new))] {
                prop_assert!(!(joint.is_met(within(a)) && other.is_met(within(b))) || a & b != 0);
            }
        }

        #[test]
        fn highest_reached_is_the_last_value_with_a_quorum(old in 1u8.., new: u8, values in any::<[u8; 8]>()) {
            let quorum = Quorum::joint(nodes(old), nodes(new));
            let value_of = |node: NodeId| values[node.0 as usize];
            let reached = quorum.highest_reached(value_of).unwrap();
            prop_assert!(quorum.is_met(|node| value_of(node) >= reached));
            prop_assert!(!quorum.is_met(|node| value_of(node) > reached));
        }
    }
}
