//! Ends a follower's trust in its leader early: once the [read lease](crate::replication::read_lease) is over, or at
//! once if the leader is [gone](crate::replication::presence) and has declared that it confirms every read.
//!
//! Neither proves that the leader is dead. And once openraft has dropped a leader's lease, it never renews it.
//! So if that leader is heard again, its lease is kept here: no vote is given or sought within it, and none of its
//! requests is admitted while a vote is being decided.

use std::time::{Duration, Instant};

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId, has_bug};
use evenkeel_raft_storage::type_config::raft::Vote;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use super::Replica;
use crate::clock;
use crate::replication::in_flight::{InFlightCounter, InFlightGuard};

/// What a leader's request says about its reads. The default is the whole lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Declaration {
    read_lease_ms: u32,
    confirms_reads: bool,
}

impl Declaration {
    pub fn of(request: &pb::AppendRequest) -> Self {
        Self { read_lease_ms: request.read_lease_ms, confirms_reads: request.confirms_reads }
    }
}

/// Why a follower takes its leader's broker for dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Its process is [gone](crate::replication::presence).
    Gone,
    /// The connection to it has been closed for a read lease.
    Disconnected,
}

fn epoch_of(vote: &Vote) -> Epoch {
    Epoch { term: vote.leader_id.term, node: NodeId(vote.leader_id.node_id) }
}

/// What a follower owes its leaders. Pure.
#[derive(Default)]
pub(super) struct Promise {
    /// Until then, a leader may rely on a response from before the restart. openraft stores votes, not leases.
    inherited_until: Option<Instant>,
    /// The newest leader that was heard since the start, and whether it confirms every read.
    leader: Option<(Epoch, bool)>,
    /// Until then, some leader may serve reads on the strength of a response.
    reads_until: Option<Instant>,
    /// The leader whose lease openraft has dropped, and when its lease ends here.
    released: Option<(Vote, Instant)>,
    deciding: InFlightCounter,
}

impl Promise {
    pub(super) fn inheriting(inherited_until: Option<Instant>) -> Self {
        Self { inherited_until, ..Self::default() }
    }

    fn hear(&mut self, leader: &Vote, confirms_reads: bool) {
        self.leader = self.leader.max(Some((epoch_of(leader), confirms_reads)));
    }

    fn admit(&mut self, leader: &Vote, reads_until: Instant, lease_until: Instant) -> bool {
        if let Some((_, until)) = self.released.as_mut().filter(|(released, _)| released == leader) {
            if self.deciding.any() {
                return false;
            }
            *until = lease_until.max(*until);
        }
        self.reads_until = self.reads_until.max(Some(reads_until));
        true
    }

    fn release(&mut self, leader: Vote, loss: Loss, now: Instant) -> bool {
        let is_over = match loss {
            // The leases of earlier leaders were over when this one was elected.
            Loss::Gone => self.leader == Some((epoch_of(&leader), true)),
            Loss::Disconnected => {
                self.inherited_until <= Some(now)
                    && (self.reads_until <= Some(now) || has_bug!(TrustClosedConnection))
            }
        };
        if is_over {
            (self.released, self.inherited_until) = (Some((leader, now)), None);
        }
        is_over
    }

    fn decide(&self, followed: &Vote, now: Instant) -> Option<InFlightGuard> {
        let is_leased = self.released.is_some_and(|(released, until)| released == *followed && now < until);
        (!is_leased).then(|| self.deciding.one())
    }
}

impl Replica {
    /// Records a leader's request before openraft sees it. Returns why it must not, if it must not.
    pub fn admit_leader(&self, leader: &Vote, declaration: Declaration) -> Option<String> {
        let Declaration { read_lease_ms, confirms_reads } = declaration;
        let confirms_reads = if has_bug!(AssumeSameLeaseReads) { !self.lease_reads } else { confirms_reads };
        let declared =
            if read_lease_ms == 0 { self.lease } else { Duration::from_millis(read_lease_ms.into()) };
        let now = clock::now();
        let mut promise = self.promise.lock();
        promise.hear(leader, confirms_reads);
        let is_admitted = promise.admit(leader, now + declared.min(self.lease), now + self.lease);
        (!is_admitted).then(|| format!("partition {} is electing a leader", self.partition))
    }

    /// The newest other leader that this replica has heard since it started.
    pub fn last_heard_leader(&self) -> Option<Epoch> {
        self.promise.lock().leader.map(|(epoch, _)| epoch)
    }

    /// Whether a leader may still hold a lease from a response that this replica sent before it restarted.
    pub fn may_have_promised(&self) -> bool {
        self.promise.lock().inherited_until > Some(clock::now())
    }

    /// Ends the lease of `broker`, if that leads and can serve no more reads. Returns whether it did.
    pub async fn release_leader(&self, broker: NodeId, loss: Loss) -> bool {
        // A distant voter learns of it later. It would refuse the first campaign, and the second comes after the read lease.
        if loss == Loss::Gone && !self.longest_distance().is_zero() {
            return false;
        }
        let vote = self.raft.metrics().borrow_watched().vote;
        // The metrics may not show yet that it has voted for a successor.
        let is_current = self.log.vote().is_none_or(|own| own.leader_id == vote.leader_id);
        let follows = vote.committed && vote.leader_id.node_id == broker.0 && is_current;
        let is_repeated = {
            let mut promise = self.promise.lock();
            let is_repeated = promise.released.is_some_and(|(released, _)| released == vote);
            if !follows || !promise.release(vote, loss, clock::now()) {
                return false;
            }
            is_repeated
        };
        // A transfer to another replica is openraft's only way to end a lease.
        let transfer = TransferLeaderRequest::new(vote, broker.0, None);
        is_repeated || self.raft.handle_transfer_leader(transfer).await.is_ok()
    }

    /// Must be held until openraft has a campaign or another's request for a vote. `None` within a lease.
    pub fn begin_deciding(&self) -> Option<InFlightGuard> {
        let promise = self.promise.lock();
        let followed = self.raft.metrics().borrow_watched().vote;
        promise.decide(&followed, clock::now())
    }

    /// Chooses this leader's read lease.
    pub fn declare_read_lease(&self, short: Duration) {
        let is_near = self.longest_distance().is_zero() || self.quorum_distance().is_zero();
        self.replication.read_lease.lock().declare(is_near.then_some(short), clock::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_leader_that_returns_has_its_lease_again() {
        let (mut promise, leader, start) = (Promise::default(), Vote::new_committed(1, 0), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert!(promise.admit(&leader, at(175), at(500)));
        assert!(!promise.release(leader, Loss::Disconnected, at(174)));
        assert!(promise.release(leader, Loss::Disconnected, at(175)));
        let deciding = promise.decide(&leader, at(175)).unwrap();
        assert!(!promise.admit(&leader, at(350), at(675)));
        drop(deciding);
        assert!(promise.admit(&leader, at(375), at(700)));
        assert!(promise.decide(&leader, at(699)).is_none());
        assert!(promise.decide(&leader, at(700)).is_some());
        assert!(promise.decide(&Vote::new(2, 1), at(300)).is_some());
    }

    #[test]
    fn only_a_leader_that_confirms_its_reads_is_released_at_once() {
        let (earlier, leader, start) = (Vote::new_committed(1, 0), Vote::new_committed(2, 1), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let table = [
            (vec![(leader, true)], Loss::Gone, true, "it is gone"),
            (vec![(leader, true)], Loss::Disconnected, false, "it may reconnect"),
            (vec![(leader, false)], Loss::Gone, false, "it has lease reads, or runs 0.8.0"),
            (vec![], Loss::Gone, false, "it was last heard before the restart"),
            (vec![(earlier, true)], Loss::Gone, false, "only its predecessor was heard"),
            (vec![(leader, false), (earlier, true)], Loss::Gone, false, "its predecessor was heard late"),
            (vec![(earlier, false), (leader, true)], Loss::Gone, true, "its predecessor had lease reads"),
        ];
        for (requests, loss, is_released, why) in table {
            let mut promise = Promise::inheriting(Some(at(500)));
            for (sender, confirms_reads) in requests {
                promise.hear(&sender, confirms_reads);
                assert!(promise.admit(&sender, at(175), at(500)));
            }
            assert_eq!(promise.release(leader, loss, at(1)), is_released, "{why}");
            assert_eq!(promise.inherited_until.is_none(), is_released, "{why}");
        }
    }
}
