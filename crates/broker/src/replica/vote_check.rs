//! Confirms a leadership from the votes that a majority has in memory. It trusts no clock, waits for no disk, and
//! sends nothing through openraft, so a quiesced group stays quiesced.
//!
//! A later leader needs the votes of a majority, and each replica records its vote before it sends it. So if a majority
//! still has this leader's vote after a read has arrived, no later leader had been elected by then. This leader has
//! applied all that it acknowledged itself, and with its first entry all that earlier leaders did.
//!
//! A read arrives at its gateway first. An embedded gateway piggybacks the vote of its own broker on it, so
//! a leader of three voters usually has a majority without asking.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId, has_bug};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;

use super::Replica;
use super::barrier::vote_order;
use crate::clock;
use crate::replication::peer::Peer;

/// A peer is late if it takes this much longer than two round trips. The others are then asked too.
const LATE_AFTER: Duration = Duration::from_millis(10);
/// After this share of a lease, beyond the time in which a peer is late, the check is given up.
const GIVE_UP_LEASE_PARTS: u32 = 4;

fn late_after(peer: &Peer) -> Duration {
    peer.distance() * 2 + LATE_AFTER
}

impl Replica {
    /// What this replica reports to a leader's check. One that is recovering or quarantined may have given a vote
    /// that it does not know of, so it reports none.
    pub fn reported_vote(&self) -> Option<pb::GroupVote> {
        let (term, node_id) = vote_order(&self.is_voter().then(|| self.log.given_vote())??);
        Some(pb::GroupVote { group: self.partition.0, term, node_id })
    }

    /// Whether a majority shows that this replica led when it was called. `false` proves nothing.
    pub(super) async fn confirm_by_votes(&self, piggybacked: Option<&pb::PiggybackedVotes>) -> bool {
        let Some(Epoch { term, node }) = self.leads() else { return false };
        let group = self.partition.0;
        let expected = pb::GroupVote { group, term, node_id: node.0 };
        let has_caught_up = self.has_applied_entry_of(&self.raft.metrics().borrow_watched(), term);
        if !has_caught_up || self.reported_vote() != Some(expected) {
            return false;
        }
        let members = self.members();
        let is_quorum =
            |peers: &[NodeId]| members.set.quorum().is_met(|of| of == node || peers.contains(&of));
        let ask = |peer: &Peer| {
            let (votes, from) = (peer.check_vote(group)?, peer.node);
            Some(async move { votes.await.is_ok_and(|votes| confirms(&votes, expected)).then_some(from) })
        };

        let piggybacked = piggybacked.filter(|piggybacked| confirms(&piggybacked.votes, expected));
        let mut confirmed =
            Vec::from_iter(piggybacked.and_then(|piggybacked| self.voter_of(piggybacked, &members.voters)));
        if is_quorum(&confirmed) {
            return true;
        }

        // Only as many as a majority needs are asked at first.
        let mut unasked = in_order_of_asking(&members.voters, node);
        unasked.retain(|peer| !confirmed.contains(&peer.node));
        let mut unasked = unasked.into_iter();
        let mut responses = FuturesUnordered::new();
        let mut asked = confirmed.clone();
        let mut timeout = Duration::ZERO;
        while !is_quorum(&asked) {
            let Some(peer) = unasked.next() else { return false };
            if let Some(response) = ask(peer) {
                responses.push(response);
                asked.push(peer.node);
                timeout = timeout.max(late_after(peer));
            }
        }
        let mut has_asked_all = false;
        let mut timer = std::pin::pin!(tokio::time::sleep(timeout));
        while !is_quorum(&confirmed) {
            let response = tokio::select! {
                biased;
                response = responses.next() => response,
                () = &mut timer => None,
            };
            match response {
                Some(Some(from)) => confirmed.push(from),
                None if has_asked_all => return false,
                _ if has_asked_all => {}
                _ => {
                    has_asked_all = true;
                    responses.extend(unasked.by_ref().filter_map(ask));
                    let late = members.voters.iter().map(|peer| late_after(peer)).max().unwrap_or_default();
                    timer
                        .as_mut()
                        .reset(tokio::time::Instant::now() + late + self.lease / GIVE_UP_LEASE_PARTS);
                }
            }
        }
        true
    }

    /// Piggybacked votes count only if they are from the process that a check would reach. Another one with its
    /// node id may run on a stale copy of the data directory.
    fn voter_of(&self, piggybacked: &pb::PiggybackedVotes, voters: &[Arc<Peer>]) -> Option<NodeId> {
        let peer = voters.iter().find(|peer| peer.node.0 == piggybacked.node_id)?;
        (peer.responding_process(self.lease) == Some(piggybacked.process)).then_some(peer.node)
    }
}

fn confirms(votes: &[pb::GroupVote], expected: pb::GroupVote) -> bool {
    let found = votes.binary_search_by_key(&expected.group, |vote| vote.group);
    found.is_ok_and(|at| votes[at] == expected || has_bug!(IgnoreLaterVote))
}

/// Punctual and near peers come first. Among equals, every partition of this broker prefers the same one, so that
/// they share its rounds, and every broker another, so that none answers all.
fn in_order_of_asking(voters: &[Arc<Peer>], me: NodeId) -> Vec<&Peer> {
    let now = clock::now();
    let mut peers: Vec<&Peer> = voters.iter().map(Arc::as_ref).collect();
    peers.sort_by_cached_key(|peer| {
        let is_late = peer.vote_check_unanswered_since().is_some_and(|since| now - since > late_after(peer));
        (is_late, peer.distance(), peer.node.0.wrapping_sub(me.0))
    });
    peers
}
