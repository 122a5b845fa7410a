//! Whether a replica may vote, and from which leaders it accepts entries. Pure.
//!
//! A replica that lost its disk no longer knows whom it voted for or which entries it acknowledged. While it is
//! *recovering*:
//!
//! 1. It grants no vote and does not campaign. Of two replicas it votes for the other, which holds every
//!    committed entry.
//! 2. It accepts no leader that it may once have voted against. It first collects the votes of a quorum of intact
//!    replicas, and the highest is the *fence*. It refuses leaders below the fence, and leaders that have not
//!    reported a vote, because reporting also makes a leader expect a shorter log.
//! 3. It becomes a voter once it durably holds all that its leader held at some time after the fence.
//!
//! If most replicas are lost for good, an operator names the survivors with `--rely-on`. They replace the quorum
//! and get this replica's vote. `docs/internals/storage.md` argues why this loses nothing.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::ReplicaSet;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::type_config::raft::Vote;
use parking_lot::Mutex;

/// Whether the other replicas for which `is_intact` holds suffice for the one on `node` to recover. Of two
/// replicas, both took part in every decision, so the other one suffices although it is no quorum.
pub fn can_recover(set: &ReplicaSet, node: NodeId, is_intact: impl Fn(NodeId) -> bool) -> bool {
    set.size() == 1 || set.quorum().can_recover(node, is_intact)
}

/// Orders votes by leader, whether or not a majority has granted them.
pub fn vote_order(vote: &Vote) -> (u64, u64) {
    (vote.leader_id.term, vote.leader_id.node_id)
}

/// The votes that other replicas have reported to a recovering one.
#[derive(Debug)]
pub struct Fence {
    set: ReplicaSet,
    node: NodeId,
    /// The survivors that an operator named; otherwise empty.
    relies_on: BTreeSet<NodeId>,
    votes: BTreeMap<NodeId, (u64, u64)>,
}

impl Fence {
    pub fn new(set: ReplicaSet, node: NodeId, relies_on: BTreeSet<NodeId>) -> Self {
        Self { set, node, relies_on, votes: BTreeMap::new() }
    }

    /// Whether the candidate holds every committed entry that is left, so that nobody else could lead.
    fn may_elect(&self, candidate: NodeId) -> bool {
        if self.relies_on.is_empty() { self.set.size() == 2 } else { self.relies_on.contains(&candidate) }
    }

    fn record(&mut self, node: NodeId, vote: Option<Vote>) {
        let known = self.votes.entry(node).or_default();
        *known = vote.map_or((0, 0), |vote| vote_order(&vote)).max(*known);
    }

    /// Why the leader with this vote is refused, if it is.
    fn refusal(&self, leader: &Vote) -> Option<&'static str> {
        let has_reported = |node: NodeId| self.votes.contains_key(&node);
        let is_complete = if self.relies_on.is_empty() {
            can_recover(&self.set, self.node, has_reported)
        } else {
            self.relies_on.iter().copied().all(has_reported)
        };
        if !is_complete {
            return Some("too few other replicas have reported their votes");
        }
        if !has_reported(NodeId(leader.leader_id.node_id)) {
            return Some("this leader has not reported its vote");
        }
        let fence = self.votes.values().max().copied().unwrap_or_default();
        (vote_order(leader) < fence).then_some("a newer leader or candidate is known")
    }
}

/// A replica's part in its Raft group.
#[derive(Debug)]
pub enum Stage {
    /// It found an empty disk, and does not know yet whether the cluster is new.
    Undetermined,
    Recovering(Fence),
    Voter,
    /// It differs from the majority, and is stopped until an operator rebuilds it.
    Quarantined,
}

/// The current [`Stage`]. A replica passes through the stages in their order and never goes back.
#[derive(Debug)]
pub struct Participation(Mutex<Stage>);

impl Participation {
    pub fn new(stage: Stage) -> Self {
        Self(Mutex::new(stage))
    }

    /// The replica has turned out to have lost its data.
    pub fn begin_recovery(&self, fence: Fence) {
        let mut stage = self.0.lock();
        assert!(matches!(*stage, Stage::Undetermined | Stage::Quarantined), "recovery begins in {stage:?}");
        if matches!(*stage, Stage::Undetermined) {
            *stage = Stage::Recovering(fence);
        }
    }

    /// Records the vote that an intact replica reports.
    pub fn record_vote(&self, node: NodeId, vote: Option<Vote>) {
        if let Stage::Recovering(fence) = &mut *self.0.lock() {
            fence.record(node, vote);
        }
    }

    /// Makes the replica a voter. Returns `false` if it is quarantined.
    pub fn promote(&self) -> bool {
        let mut stage = self.0.lock();
        if !matches!(*stage, Stage::Quarantined) {
            *stage = Stage::Voter;
        }
        matches!(*stage, Stage::Voter)
    }

    pub fn quarantine(&self) {
        *self.0.lock() = Stage::Quarantined;
    }

    pub fn is_undetermined(&self) -> bool {
        matches!(*self.0.lock(), Stage::Undetermined)
    }

    pub(super) fn is_voter(&self) -> bool {
        matches!(*self.0.lock(), Stage::Voter)
    }

    pub(super) fn is_quarantined(&self) -> bool {
        matches!(*self.0.lock(), Stage::Quarantined)
    }

    /// Whether the replica refuses this candidate its vote.
    pub fn withholds_vote(&self, candidate: NodeId) -> bool {
        match &*self.0.lock() {
            Stage::Voter => false,
            Stage::Undetermined | Stage::Quarantined => true,
            Stage::Recovering(fence) => !fence.may_elect(candidate),
        }
    }

    /// Why the replica refuses the leader with this vote, if it does.
    pub fn refusal(&self, partition: PartitionId, leader: &Vote) -> Option<String> {
        let reason = match &*self.0.lock() {
            Stage::Voter => None,
            Stage::Undetermined => Some("it may be new, or have lost its disk"),
            Stage::Recovering(fence) => fence.refusal(leader),
            Stage::Quarantined => Some("it is quarantined"),
        }?;
        Some(format!("the replica of partition {partition} is not a voter yet: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    fn vote(term: u64, node: u64) -> Vote {
        Vote::new_committed(term, node)
    }

    /// The fence of broker 0.
    fn fence(replicas: u64, relies_on: &[u64]) -> Fence {
        let members = (0..replicas).map(|node| Member { node: NodeId(node), priority: Priority(1) });
        Fence::new(ReplicaSet::new(members), NodeId(0), relies_on.iter().copied().map(NodeId).collect())
    }

    #[test]
    fn no_leader_is_accepted_before_a_quorum_has_reported() {
        let mut fence = fence(3, &[]);
        assert!(fence.refusal(&vote(9, 1)).is_some());
        fence.record(NodeId(1), Some(vote(4, 1)));
        assert!(fence.refusal(&vote(9, 1)).is_some(), "it may have voted for broker 2");
        fence.record(NodeId(1), Some(vote(4, 1)));
        assert!(fence.refusal(&vote(9, 1)).is_some(), "a replica counts once");
        fence.record(NodeId(2), None);
        assert_eq!(fence.refusal(&vote(4, 1)), None);
    }

    #[test]
    fn one_of_two_replicas_relies_on_the_other() {
        let withholds = |stage| Participation::new(stage).withholds_vote(NodeId(1));
        assert!(!withholds(Stage::Recovering(fence(2, &[]))) && withholds(Stage::Recovering(fence(3, &[]))));
        assert!(withholds(Stage::Undetermined) && !withholds(Stage::Voter));
        let mut fence = fence(2, &[]);
        assert!(fence.refusal(&vote(4, 1)).is_some(), "it has not reported its vote");
        fence.record(NodeId(1), Some(vote(4, 1)));
        assert_eq!(fence.refusal(&vote(4, 1)), None);
    }

    #[test]
    fn only_named_survivors_may_be_elected() {
        let mut fence = fence(5, &[1, 2]);
        assert!(fence.may_elect(NodeId(2)) && !fence.may_elect(NodeId(3)));
        for (reported, node) in [(None, 1), (Some(vote(4, 1)), 3)] {
            fence.record(NodeId(node), reported);
            assert!(fence.refusal(&vote(4, 1)).is_some(), "broker 2 has not reported its vote");
        }
        fence.record(NodeId(2), None);
        assert_eq!(fence.refusal(&vote(4, 1)), None);
    }

    #[test]
    fn a_leader_below_the_fence_is_refused() {
        let mut fence = fence(3, &[]);
        fence.record(NodeId(1), Some(vote(4, 1)));
        // It voted for broker 2 in term 5 before it lost its disk; broker 1 does not know that.
        fence.record(NodeId(2), Some(Vote::new(5, 2)));
        assert!(fence.refusal(&vote(4, 1)).is_some());
        assert_eq!(fence.refusal(&vote(5, 2)), None);
        assert_eq!(fence.refusal(&vote(6, 1)), None);
        // Two replicas may lead in one term.
        assert!(fence.refusal(&vote(5, 1)).is_some());
    }

    #[test]
    fn an_older_report_does_not_lower_the_fence() {
        let mut fence = fence(3, &[]);
        fence.record(NodeId(1), Some(vote(7, 1)));
        fence.record(NodeId(2), Some(vote(3, 2)));
        fence.record(NodeId(1), Some(vote(3, 2)));
        assert!(fence.refusal(&vote(3, 2)).is_some());
    }

    #[test]
    fn a_leader_that_has_not_reported_is_refused() {
        let mut fence = fence(5, &[]);
        (1..=3).for_each(|node| fence.record(NodeId(node), Some(vote(4, 4))));
        assert!(fence.refusal(&vote(4, 4)).is_some());
        fence.record(NodeId(4), Some(vote(4, 4)));
        assert_eq!(fence.refusal(&vote(4, 4)), None);
    }

    #[test]
    fn quarantine_is_final() {
        let participation = Participation::new(Stage::Undetermined);
        participation.quarantine();
        participation.begin_recovery(fence(3, &[]));
        assert!(!participation.promote() && participation.is_quarantined());
    }
}
