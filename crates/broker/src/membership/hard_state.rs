//! Asks for and reports a replica's hard state: its vote, the end of its log, and the members named there.

use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::Vote;
use tokio::time::timeout;

use crate::replica::barrier::vote_order;
use crate::replica::{Replica, lost_positions};
use crate::replication::peer::Peer;
use crate::replication::wire;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The hard state of the replica of the same group on `peer`, which first confirms its leadership if asked to.
/// `None` unless that replica is intact and responds.
pub async fn request(replica: &Replica, peer: &Peer, confirm: bool) -> Option<pb::StandingResponse> {
    call(replica, peer, pb::StandingRequest { confirm, ..Default::default() }).await
}

/// Asks the survivor of a lost majority to skip the lost positions. Its next report shows whether it has.
pub async fn request_skip(replica: &Replica, survivor: &Peer, vote: &Vote) {
    let skip_lost_positions = Some(wire::vote_to_wire(vote));
    call(replica, survivor, pb::StandingRequest { skip_lost_positions, ..Default::default() }).await;
}

async fn call(replica: &Replica, peer: &Peer, request: pb::StandingRequest) -> Option<pb::StandingResponse> {
    let request = pb::StandingRequest { group: replica.partition().0, node_id: replica.node().0, ..request };
    let response = timeout(REQUEST_TIMEOUT, peer.client().standing(request)).await.ok()?.ok()?.into_inner();
    (!response.rebuilding).then_some(response)
}

/// Every member that a log names.
pub fn nodes_of(members: &pb::GroupMembers) -> impl Iterator<Item = NodeId> + '_ {
    members.voters.iter().chain(&members.next_voters).chain(&members.learners).copied().map(NodeId)
}

/// Responds to [`request`].
pub async fn report(replica: &Replica, request: &pb::StandingRequest) -> pb::StandingResponse {
    let none = || pb::StandingResponse { rebuilding: true, ..Default::default() };
    if !replica.is_voter() {
        return none();
    }
    let confirmed =
        request.confirm && replica.leads().is_some() && replica.confirm_leadership(None).await.is_ok();
    // Not a vote that a transfer has only prepared: it may never be given, and would shut out a leader that stays.
    let before = replica.log().given_vote().map(|vote| vote_order(&vote));
    let leads = replica.leads().is_some_and(|epoch| before == Some((epoch.term, epoch.node.0)));
    // The leader still counts what that replica acknowledged before it lost its data.
    let expects_revert = leads
        && !request.confirm
        && replica.replica_set().has_member(NodeId(request.node_id))
        && matches!(replica.raft().trigger().allow_next_revert(&request.node_id, true).await, Ok(Ok(())));
    // In openraft's task, so that the log has no newer membership than the reported one.
    let log = replica.log().clone();
    let read = replica.raft().with_raft_state(move |state| {
        let members = &state.membership_state;
        (wire::members_to_wire(members.effective(), members.committed()), log.state().last_log_id)
    });
    let Ok((members, last_log_id)) = read.await else { return none() };
    let has_skipped =
        last_log_id.is_some_and(|last| lost_positions::has_skipped(last, replica.reader().last_recovery()));
    let last_log_id = last_log_id.as_ref().map(wire::log_id_to_wire);
    let after = replica.log().given_vote();
    pb::StandingResponse {
        vote: after.as_ref().map(wire::vote_to_wire),
        leads_up_to: last_log_id.filter(|_| expects_revert && before == after.map(|vote| vote_order(&vote))),
        rebuilding: false,
        members,
        last_log_id,
        confirmed,
        caller_since: replica.placement().on(NodeId(request.node_id)).map_or(0, |placed| placed.since),
        can_skip: !has_skipped,
    }
}
