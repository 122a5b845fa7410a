//! The memberships that one group's logs were seen to hold, and the rules that lead from one to the next.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use evenkeel_protocol::{Epoch, NodeId};
use evenkeel_raft_storage::type_config::raft::StoredMembership;

/// The leader that proposed an entry, and the entry's index. Ordered as Raft orders logs: a replica with a
/// later entry has all committed ones before it.
pub type EntryId = Option<(Epoch, u64)>;

pub type Nodes = BTreeSet<usize>;

/// One membership entry. Quorums are counted here, so that the product's own arithmetic is not trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// `None` for the founders.
    pub id: EntryId,
    /// Two during joint consensus, the old one first.
    pub halves: Vec<Nodes>,
    pub learners: Nodes,
}

impl Members {
    /// `None` for a log that names nobody.
    pub fn of(stored: &StoredMembership) -> Option<Self> {
        let log_id = (*stored.log_id())?;
        let epoch = Epoch { term: log_id.leader_id.term, node: NodeId(log_id.leader_id.node_id) };
        let halves = stored.get_joint_config().iter();
        Some(Self {
            id: (log_id.index > 0).then_some((epoch, log_id.index)),
            halves: halves.map(|half| half.iter().map(|node| *node as usize).collect()).collect(),
            learners: stored.membership().non_write_voter_ids().map(|node| node as usize).collect(),
        })
    }

    pub fn voters(&self) -> Nodes {
        self.halves.iter().flatten().copied().collect()
    }

    pub fn is_voter(&self, node: usize) -> bool {
        self.halves.iter().any(|half| half.contains(&node))
    }

    pub fn contains(&self, node: usize) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Whether it is a step of a move.
    pub fn is_transient(&self) -> bool {
        self.halves.len() > 1 || !self.learners.is_empty()
    }

    /// Whether a majority of each half agrees.
    pub fn has_quorum(&self, agrees: impl Fn(usize) -> bool) -> bool {
        self.halves.iter().all(|half| 2 * half.iter().filter(|node| agrees(**node)).count() > half.len())
    }

    /// Checks that `next` is one step of a move, and leaves at least `voters_min` voters.
    fn check_next(&self, next: &Self, voters_min: usize) -> Result<(), &'static str> {
        match (&self.halves[..], &next.halves[..]) {
            ([before], [after]) if before == after => Ok(()),
            ([_], [_]) => Err("the voters changed without joint consensus"),
            ([before], [old, _]) if before != old => Err("the joint membership omits the old voters"),
            ([_], [old, new]) if new.difference(old).count().max(old.difference(new).count()) > 1 => {
                Err("one step adds or removes several voters")
            }
            ([_], [old, new]) if new.difference(old).any(|node| !self.learners.contains(node)) => {
                Err("a broker becomes a voter without having been a learner")
            }
            ([_], [old, new]) if new.len() < old.len().min(voters_min) => {
                Err("a move lowers the fault tolerance")
            }
            ([_], [_, _]) => Ok(()),
            ([_, new], [after]) if new == after => Ok(()),
            _ => Err("a committed joint membership does not go forward"),
        }
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.id.map_or(0, |(_, index)| index);
        write!(f, "voters {:?} and learners {:?} at {index}", self.halves, self.learners)
    }
}

/// A membership entry that was seen for the first time.
#[derive(Clone, Debug)]
pub struct Step {
    pub before: Members,
    pub after: Members,
}

impl Step {
    /// The broker that the move adds or removes.
    pub fn moved(&self) -> Nodes {
        let both = [&self.before, &self.after];
        let stays = |node: &usize| both.iter().flat_map(|members| &members.halves).all(|h| h.contains(node));
        let named =
            both.iter().flat_map(|members| members.voters().into_iter().chain(members.learners.clone()));
        named.filter(|node| !stays(node)).collect()
    }
}

pub struct Memberships {
    /// The newest that is known to be committed.
    pub committed: Members,
    /// Newer ones that may yet be committed.
    pending: Vec<Members>,
    seen: BTreeMap<EntryId, Members>,
    /// The entry that last added each broker; none for founders that never left.
    admitted: BTreeMap<usize, EntryId>,
    /// The founders that have been members ever since.
    founders: Nodes,
    /// The fewest voters that the operator's requests allow.
    pub voters_min: usize,
}

impl Memberships {
    pub fn new(founders: &[usize]) -> Self {
        let founders: Nodes = founders.iter().copied().collect();
        let committed = Members { halves: vec![founders.clone()], ..Members::default() };
        Self {
            seen: BTreeMap::from([(None, committed.clone())]),
            committed,
            pending: Vec::new(),
            admitted: BTreeMap::new(),
            voters_min: founders.len(),
            founders,
        }
    }

    /// Every membership under which a leader may commit now.
    pub fn in_force(&self) -> impl Iterator<Item = &Members> {
        std::iter::once(&self.committed).chain(&self.pending)
    }

    pub fn is_moving(&self) -> bool {
        self.committed.is_transient() || !self.pending.is_empty()
    }

    pub fn is_voter(&self, node: usize) -> bool {
        self.in_force().any(|members| members.is_voter(node))
    }

    pub fn is_founder(&self, node: usize) -> bool {
        self.founders.contains(&node)
    }

    pub fn admitted(&self, node: usize) -> EntryId {
        self.admitted.get(&node).copied().flatten()
    }

    /// Records a membership in a replica's log. Returns the step to it, if it is new.
    pub fn observe(&mut self, members: Members, is_committed: bool) -> Result<Option<Step>, String> {
        let mut step = None;
        match self.seen.insert(members.id, members.clone()) {
            Some(known) if known != members => {
                return Err(format!("its log has {members}, and the same entry elsewhere has {known}"));
            }
            None if members.id > self.committed.id => {
                let before = self.committed.clone();
                let checked = before.check_next(&members, self.voters_min);
                checked.map_err(|what| format!("{what}: from {before} to {members}"))?;
                for added in members.learners.iter().filter(|node| !before.contains(**node)) {
                    self.admitted.insert(*added, members.id);
                }
                self.pending.push(members.clone());
                step = Some(Step { before, after: members.clone() });
            }
            _ => {}
        }
        if is_committed && members.id > self.committed.id {
            self.founders.retain(|node| members.contains(*node));
            self.committed = members;
        }
        Ok(step)
    }

    /// A pending membership at or before a committed entry was either committed or overwritten.
    pub fn committed_through(&mut self, entry: EntryId) {
        let decided = entry.max(self.committed.id);
        self.pending.retain(|members| members.id > decided);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(halves: &[&[usize]], learners: &[usize]) -> Members {
        let halves = halves.iter().map(|half| half.iter().copied().collect()).collect();
        Members { id: None, halves, learners: learners.iter().copied().collect() }
    }

    #[test]
    fn only_the_steps_of_a_move_are_accepted() {
        let learning = members(&[&[0, 1, 2]], &[3]);
        let joint = members(&[&[0, 1, 2], &[0, 1, 3]], &[]);
        let table = [
            (&learning, joint.clone(), true),
            (&learning, members(&[&[0, 1, 2]], &[]), true),
            (&learning, members(&[&[0, 1, 3]], &[]), false),
            (&learning, members(&[&[0, 1, 2], &[0, 1, 4]], &[]), false),
            (&learning, members(&[&[0, 1, 2], &[0, 1]], &[3]), false),
            (&learning, members(&[&[0, 1], &[0, 1, 3]], &[]), false),
            (&joint, members(&[&[0, 1, 3]], &[]), true),
            (&joint, members(&[&[0, 1, 2]], &[]), false),
        ];
        for (before, after, is_accepted) in table {
            assert_eq!(before.check_next(&after, 3).is_ok(), is_accepted, "from {before} to {after}");
        }
        assert!(joint.has_quorum(|node| node < 2) && !joint.has_quorum(|node| node == 0 || node == 2));
    }
}
