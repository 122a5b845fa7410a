//! Decides whether a replica that the cluster map omits or supersedes may be deleted.
//!
//! The map only says what is wanted. A replica goes when its group no longer counts on it, so a wrong map destroys
//! nothing.

use std::collections::BTreeSet;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::hard_state;
use crate::replica::Replica;
use crate::replication::peers::Peers;

/// Whether the replica is empty, or a current leader of its group has a committed membership without it or knows
/// of its successor. Asks once, and returns within about a second.
pub async fn is_confirmed(replica: &Replica, peers: &Peers) -> bool {
    if replica.log().vote().is_none() && replica.log().state().last_log_id.is_none() {
        return true;
    }
    let mut asked: BTreeSet<NodeId> = replica.replica_set().nodes().collect();
    asked.extend(replica.placement().placed().map(|placed| placed.node));
    let has_successor =
        |leader: &pb::StandingResponse| leader.confirmed && leader.caller_since > replica.since();
    let peers = asked.into_iter().filter_map(|node| peers.get(node));
    let mut responses: FuturesUnordered<_> =
        peers.map(|peer| async move { hard_state::request(replica, &peer, true).await }).collect();
    while let Some(response) = responses.next().await {
        if response.is_some_and(|response| confirms(&response, replica.node()) || has_successor(&response)) {
            return true;
        }
    }
    false
}

fn confirms(response: &pb::StandingResponse, removed: NodeId) -> bool {
    let omits = |members: &pb::GroupMembers| hard_state::nodes_of(members).all(|node| node != removed);
    response.confirmed && response.members.as_ref().is_some_and(|members| members.committed && omits(members))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_leader_with_a_committed_membership_confirms() {
        let without = pb::GroupMembers { voters: vec![1, 2], committed: true, ..Default::default() };
        let table = [
            (true, Some(without.clone()), true),
            (false, Some(without.clone()), false),
            (true, None, false),
            (true, Some(pb::GroupMembers { committed: false, ..without.clone() }), false),
            (true, Some(pb::GroupMembers { learners: vec![0], ..without.clone() }), false),
            (true, Some(pb::GroupMembers { next_voters: vec![0, 1], ..without.clone() }), false),
            (true, Some(pb::GroupMembers { voters: vec![0, 1], next_voters: vec![1], ..without }), false),
        ];
        for (confirmed, members, expected) in table {
            let response = pb::StandingResponse { confirmed, members, ..Default::default() };
            assert_eq!(confirms(&response, NodeId(0)), expected, "{response:?}");
        }
    }
}
