//! Ends a follower's trust in its leader early, once the [read lease](crate::replication::read_lease) is over.
//!
//! A closed connection does not prove that the leader is dead. And once openraft has dropped a leader's lease, it
//! never renews it. So if that leader is heard again, its lease is kept here: no vote is given or sought within
//! it, and none of its requests is admitted while a vote is being decided.

use std::time::{Duration, Instant};

use evenkeel_protocol::{NodeId, has_bug};
use evenkeel_raft_storage::type_config::raft::Vote;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use super::Replica;
use crate::clock;
use crate::replication::in_flight::{InFlightCounter, InFlightGuard};

/// What a follower owes its leaders. Pure.
#[derive(Default)]
pub(super) struct Promise {
    /// Until then, some leader may serve reads on the strength of a response.
    reads_until: Option<Instant>,
    /// The leader whose lease openraft has dropped, and when its lease ends here.
    released: Option<(Vote, Instant)>,
    deciding: InFlightCounter,
}

impl Promise {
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

    fn release(&mut self, leader: Vote, now: Instant) -> bool {
        let is_over = self.reads_until <= Some(now) || has_bug!(TrustClosedConnection);
        if is_over {
            self.released = Some((leader, now));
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
    pub fn admit_leader(&self, leader: &Vote, read_lease_ms: u32) -> Option<String> {
        let declared =
            if read_lease_ms == 0 { self.lease } else { Duration::from_millis(read_lease_ms.into()) };
        let now = clock::now();
        let is_admitted = self.promise.lock().admit(leader, now + declared.min(self.lease), now + self.lease);
        (!is_admitted).then(|| format!("partition {} is electing a leader", self.partition))
    }

    /// Ends the lease of `broker`, if that leads and can serve no more reads. Returns whether it did.
    pub async fn release_leader(&self, broker: NodeId) -> bool {
        let vote = self.raft.metrics().borrow_watched().vote;
        let follows = vote.committed && vote.leader_id.node_id == broker.0;
        if !follows || self.may_have_promised() || !self.promise.lock().release(vote, clock::now()) {
            return false;
        }
        // A transfer to another replica is openraft's only way to end a lease.
        self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, broker.0, None)).await.is_ok()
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
        assert!(!promise.release(leader, at(174)));
        assert!(promise.release(leader, at(175)));
        let deciding = promise.decide(&leader, at(175)).unwrap();
        assert!(!promise.admit(&leader, at(350), at(675)));
        drop(deciding);
        assert!(promise.admit(&leader, at(375), at(700)));
        assert!(promise.decide(&leader, at(699)).is_none());
        assert!(promise.decide(&leader, at(700)).is_some());
        assert!(promise.decide(&Vote::new(2, 1), at(300)).is_some());
    }
}
