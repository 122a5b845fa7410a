//! Whether a replica may vote, and from which leaders it accepts entries. Pure.
//!
//! A replica that lost its disk no longer knows whom it voted for or which entries it acknowledged. A replica
//! that a move adds is no different: its broker may have held the partition before. While it is *recovering*:
//!
//! 1. It does not campaign, and votes only where nobody could be elected without it.
//! 2. It accepts no leader that it may once have voted against. The [`RecoveryBarrier`] decides both.
//! 3. It takes full part once it durably holds all that its leader held at some time after the barrier.
//!
//! `docs/internals/storage.md` and `membership.md` beside it argue why this loses nothing.

use evenkeel_cluster::ReplicaSet;
use evenkeel_protocol::{NodeId, PartitionId};
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use parking_lot::Mutex;

pub use super::barrier::RecoveryBarrier;
use super::barrier::Report;

/// Whether the other replicas for which `is_intact` holds suffice for the one on `node` to recover. Of two
/// replicas, both took part in every decision, so the other one suffices although it is no quorum.
pub fn can_recover(set: &ReplicaSet, node: NodeId, is_intact: impl Fn(NodeId) -> bool) -> bool {
    set.size() == 1 || set.quorum().can_recover(node, is_intact)
}

/// A replica's part in its Raft group.
#[derive(Debug)]
pub enum Stage {
    /// It found an empty disk, and does not know yet whether the cluster is new.
    Undetermined,
    Recovering(RecoveryBarrier),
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
    pub fn begin_recovery(&self, barrier: RecoveryBarrier) {
        let mut stage = self.0.lock();
        assert!(matches!(*stage, Stage::Undetermined | Stage::Quarantined), "recovery begins in {stage:?}");
        if matches!(*stage, Stage::Undetermined) {
            *stage = Stage::Recovering(barrier);
        }
    }

    /// Records what an intact replica reports.
    pub fn record(&self, node: NodeId, report: Report) {
        if let Stage::Recovering(barrier) = &mut *self.0.lock() {
            barrier.record(node, report);
        }
    }

    /// Whether it recovers from an old or incomplete copy, and so still has data.
    pub fn has_old_copy(&self) -> bool {
        matches!(&*self.0.lock(), Stage::Recovering(barrier) if barrier.has_old_copy())
    }

    /// See [`RecoveryBarrier::survivor_to_skip`].
    pub fn survivor_to_skip(&self) -> Option<(NodeId, Vote)> {
        let Stage::Recovering(barrier) = &*self.0.lock() else { return None };
        barrier.survivor_to_skip()
    }

    /// See [`RecoveryBarrier::is_ahead_of_other_voter`].
    pub fn is_ahead_of_other_voter(&self, last_log_id: Option<LogId>) -> bool {
        matches!(&*self.0.lock(), Stage::Recovering(barrier) if barrier.is_ahead_of_other_voter(last_log_id))
    }

    /// Makes the replica a voter. Returns `false` if it is quarantined.
    pub(super) fn promote(&self) -> bool {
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

    pub fn is_recovering(&self) -> bool {
        matches!(*self.0.lock(), Stage::Recovering(_))
    }

    pub(super) fn is_voter(&self) -> bool {
        matches!(*self.0.lock(), Stage::Voter)
    }

    pub(super) fn is_quarantined(&self) -> bool {
        matches!(*self.0.lock(), Stage::Quarantined)
    }

    /// Whether the replica refuses its vote to a candidate whose log ends with `last_log_id`.
    pub fn withholds_vote(&self, candidate: &Vote, last_log_id: Option<LogId>) -> bool {
        match &*self.0.lock() {
            Stage::Voter => false,
            Stage::Undetermined | Stage::Quarantined => true,
            Stage::Recovering(barrier) => !barrier.may_elect(candidate, last_log_id),
        }
    }

    /// Why the replica refuses the leader with this vote, if it does.
    pub fn refusal(&self, partition: PartitionId, leader: &Vote) -> Option<String> {
        let reason = match &*self.0.lock() {
            Stage::Voter => None,
            Stage::Undetermined => Some("it may be new, or have lost its disk"),
            Stage::Recovering(barrier) => barrier.refusal(leader),
            Stage::Quarantined => Some("it is quarantined"),
        }?;
        Some(format!("the replica of partition {partition} is not a voter yet: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn barrier() -> RecoveryBarrier {
        RecoveryBarrier::new(NodeId(0), [].into())
    }

    #[test]
    fn only_an_intact_replica_votes_for_anybody() {
        let withholds = |stage| Participation::new(stage).withholds_vote(&Vote::new(4, 1), None);
        let stages = [Stage::Undetermined, Stage::Recovering(barrier()), Stage::Voter, Stage::Quarantined];
        assert_eq!(stages.map(withholds), [true, true, false, true]);
    }

    #[test]
    fn quarantine_is_final() {
        let participation = Participation::new(Stage::Undetermined);
        participation.quarantine();
        participation.begin_recovery(barrier());
        assert!(!participation.promote() && participation.is_quarantined());
    }
}
