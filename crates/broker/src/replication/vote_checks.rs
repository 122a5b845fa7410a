//! Asks one peer for the votes of its replicas, so that leaders can confirm reads.
//!
//! One *round* carries the groups of all reads that have arrived since the last one left. A read never joins a
//! round that has left: the peer may have answered it before the read arrived.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use evenkeel_protocol::internal::v1 as pb;
use futures::FutureExt;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::clock;

/// With one, a read would wait for the round before its own. With many, a busy peer would get small ones.
pub const ROUNDS_IN_FLIGHT_MAX: usize = 4;

/// The peer's votes, ordered by group. It fails if the peer stream closes first.
pub type Votes = Shared<oneshot::Receiver<Arc<[pb::GroupVote]>>>;

/// The rounds of one peer stream.
#[derive(Default)]
pub struct VoteChecks {
    rounds: Mutex<Rounds>,
    may_send: Notify,
}

#[derive(Default)]
struct Rounds {
    next: Option<Waiting>,
    /// Oldest first.
    in_flight: VecDeque<Sent>,
    sent_count: u64,
    is_closed: bool,
}

struct Waiting {
    groups: BTreeSet<u32>,
    respond: oneshot::Sender<Arc<[pb::GroupVote]>>,
    votes: Votes,
}

struct Sent {
    round: u64,
    at: Instant,
    respond: oneshot::Sender<Arc<[pb::GroupVote]>>,
}

impl Rounds {
    fn can_send(&self) -> bool {
        self.next.is_some() && self.in_flight.len() < ROUNDS_IN_FLIGHT_MAX
    }
}

impl VoteChecks {
    /// Adds the group to the next round; `None` if the peer stream is closed.
    pub fn ask(&self, group: u32) -> Option<Votes> {
        let mut rounds = self.rounds.lock();
        if rounds.is_closed {
            return None;
        }
        let next = rounds.next.get_or_insert_with(|| {
            self.may_send.notify_one();
            let (respond, votes) = oneshot::channel();
            Waiting { groups: BTreeSet::new(), respond, votes: votes.shared() }
        });
        next.groups.insert(group);
        Some(next.votes.clone())
    }

    /// When the oldest round without a response left.
    pub fn unanswered_since(&self) -> Option<Instant> {
        self.rounds.lock().in_flight.front().map(|sent| sent.at)
    }

    /// Completes when [`Self::take`] has a round.
    pub async fn ready(&self) {
        while !self.rounds.lock().can_send() {
            self.may_send.notified().await;
        }
    }

    /// The next round, which the caller must send.
    pub fn take(&self) -> Option<pb::VoteCheck> {
        let mut rounds = self.rounds.lock();
        if !rounds.can_send() {
            return None;
        }
        let Waiting { groups, respond, .. } = rounds.next.take()?;
        rounds.sent_count += 1;
        let round = rounds.sent_count;
        rounds.in_flight.push_back(Sent { round, at: clock::now(), respond });
        Some(pb::VoteCheck { round, groups: groups.into_iter().collect() })
    }

    /// Completes a round. Earlier ones that got no response fail.
    pub fn deliver(&self, response: pb::VoteCheckResponse) {
        let mut rounds = self.rounds.lock();
        let Some(at) = rounds.in_flight.iter().position(|sent| sent.round == response.round) else { return };
        let answered = rounds.in_flight.drain(..=at).next_back();
        if rounds.next.is_some() {
            self.may_send.notify_one();
        }
        drop(rounds);
        if let Some(Sent { respond, .. }) = answered {
            let _ = respond.send(response.votes.into());
        }
    }

    /// Fails all rounds.
    pub fn close(&self) {
        *self.rounds.lock() = Rounds { is_closed: true, ..Rounds::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(round: u64, group: u32) -> pb::VoteCheckResponse {
        pb::VoteCheckResponse { round, votes: vec![pb::GroupVote { group, term: 4, node_id: 1 }] }
    }

    #[tokio::test]
    async fn reads_share_a_round_only_until_it_leaves() {
        let checks = VoteChecks::default();
        let early = [7, 3, 7].map(|group| checks.ask(group).unwrap());
        assert_eq!(checks.take(), Some(pb::VoteCheck { round: 1, groups: vec![3, 7] }));
        let late = checks.ask(7).unwrap();
        checks.deliver(response(1, 7));
        assert!(early.into_iter().all(|votes| votes.now_or_never().is_some_and(|votes| votes.is_ok())));
        assert!(late.clone().now_or_never().is_none());
        assert_eq!(checks.take(), Some(pb::VoteCheck { round: 2, groups: vec![7] }));
        checks.deliver(response(1, 7));
        assert!(late.clone().now_or_never().is_none(), "a repeated response counts for no later round");
        checks.deliver(response(2, 7));
        assert_eq!(late.await.unwrap()[0].group, 7);
    }

    #[tokio::test]
    async fn a_silent_peer_gets_few_rounds_and_a_closed_stream_fails_them() {
        let checks = VoteChecks::default();
        let mut asked = Vec::new();
        let mut sent = 0;
        for _ in 0..100 {
            asked.push(checks.ask(1).unwrap());
            sent += usize::from(checks.take().is_some());
        }
        assert_eq!(sent, ROUNDS_IN_FLIGHT_MAX);
        assert!(checks.ready().now_or_never().is_none());
        checks.close();
        assert!(asked.into_iter().all(|votes| votes.now_or_never().is_some_and(|votes| votes.is_err())));
        assert!(checks.ask(1).is_none());
    }
}
