//! Brings back a replica that lost its data, by the rules in [`crate::replica::participation`].
//!
//! The recovering replica asks the others for their hard state until it knows the fence and a leader's last
//! entry. It becomes a voter once it durably holds that entry. Until then, the data directory marks it.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::ReplicaSet;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use crate::disk::marks::Marks;
use crate::election::elector::Elector;
use crate::replica::Replica;
use crate::replica::participation::vote_order;
use crate::replication::network::VOTE_TIMEOUT;
use crate::replication::peer::{Peer, Peers};
use crate::replication::wire;
use crate::status::StatusHub;
use crate::{clock, metric_definitions as metric};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval of requests once the goal is known. A thousand replicas may recover at once.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes replicas voters. Cheap handle.
#[derive(Clone)]
pub struct Promoter {
    pub peers: Peers,
    pub marks: Arc<Marks>,
    pub elector: Elector,
    pub status: StatusHub,
}

/// What an intact replica reports.
struct HardState {
    vote: Option<Vote>,
    /// The last entry of its log, if it leads.
    leads_up_to: Option<LogId>,
}

impl Promoter {
    /// From now on the replica votes and campaigns. Its mark must have been removed.
    pub fn promote(&self, replica: &Replica) {
        let is_new = replica.participation().is_undetermined();
        if replica.participation().promote() {
            self.elector.add(replica.partition(), replica.rank(), is_new);
            self.status.changed(replica.partition());
        }
    }

    /// Returns once the replica is a voter again.
    pub async fn recover(self, replica: Arc<Replica>) {
        let partition = replica.partition();
        metric::rebuilding(partition.0, true);
        tracing::warn!(%partition, "this replica is being rebuilt from its peers: it has no vote until it has caught up");
        if may_miss_candidate(replica.replica_set(), replica.node()) {
            // That candidate may still get votes from replicas that reported theirs earlier. After this wait it
            // has them, or never will. The lease allows for clock drift.
            sleep(VOTE_TIMEOUT + replica.lease()).await;
        }
        // What the leader with this vote held when it responded.
        let mut goal: Option<(Vote, LogId)> = None;
        let is_accepted =
            |(vote, _): &(Vote, LogId)| replica.participation().refusal(partition, vote).is_none();
        let mut refresh_at = clock::now();
        loop {
            if !goal.as_ref().is_some_and(is_accepted) || clock::now() >= refresh_at {
                refresh_at = clock::now() + REFRESH_INTERVAL;
                self.collect_hard_states(&replica, &mut goal).await;
            }
            if let Some((vote, last)) = goal.filter(is_accepted)
                && holds(&replica, &vote, &last).await
            {
                match self.marks.change(|marks| marks.remove(partition.0)).await {
                    Ok(()) => break,
                    Err(error) => {
                        tracing::error!(%partition, %error, "cannot record that the replica has recovered")
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        self.promote(&replica);
        metric::rebuilding(partition.0, false);
        tracing::info!(%partition, "the replica is rebuilt: it is a voter again");
    }

    /// Raises the fence by the others' votes, and moves the goal to the newest leader.
    async fn collect_hard_states(&self, replica: &Replica, goal: &mut Option<(Vote, LogId)>) {
        let others = replica.others().filter_map(|node| self.peers.get(node));
        let requests: FuturesUnordered<_> = others.map(|peer| request_hard_state(replica, peer)).collect();
        for (node, state) in requests.collect::<Vec<_>>().await.into_iter().flatten() {
            replica.participation().record_vote(node, state.vote);
            if let (Some(vote), Some(last)) = (state.vote, state.leads_up_to)
                && goal.is_none_or(|(known, _)| vote_order(&known) < vote_order(&vote))
            {
                *goal = Some((vote, last));
            }
        }
    }
}

/// Whether a quorum of the others can leave out the candidate that the replica on `node` had voted for.
fn may_miss_candidate(set: &ReplicaSet, node: NodeId) -> bool {
    set.quorum().margin(|other| other != node) > 0
}

/// Whether this replica follows the leader with this vote and durably has its log up to `last`.
async fn holds(replica: &Replica, vote: &Vote, last: &LogId) -> bool {
    let log = replica.log();
    let follows = log.vote().is_some_and(|own| vote_order(&own) == vote_order(vote) && own.committed);
    let purged = log.state().last_purged_log_id;
    let has =
        purged.is_some_and(|purged| purged.index >= last.index) || log.log_id(last.index) == Some(*last);
    // The log is read before the flush, so what it showed is durable afterwards.
    follows && has && log.flush().await.is_ok()
}

async fn request_hard_state(replica: &Replica, peer: &Peer) -> Option<(NodeId, HardState)> {
    let request = pb::StandingRequest { group: replica.partition().0, node_id: replica.node().0 };
    let response = timeout(REQUEST_TIMEOUT, peer.client().standing(request)).await.ok()?.ok()?.into_inner();
    let state = HardState {
        vote: response.vote.as_ref().map(wire::vote_from_wire),
        leads_up_to: response.leads_up_to.as_ref().map(wire::log_id_from_wire),
    };
    (!response.rebuilding).then_some((peer.node, state))
}

/// Reports this replica's vote to a recovering one and, if it leads, the end of its log.
pub async fn report_hard_state(replica: &Replica, recovering: NodeId) -> pb::StandingResponse {
    if !replica.is_voter() {
        return pb::StandingResponse { rebuilding: true, ..Default::default() };
    }
    // Not a vote that a transfer has only prepared: it may never be given, and would fence off a leader that stays.
    let before = replica.log().given_vote().map(|vote| vote_order(&vote));
    let leads = replica.leads().is_some_and(|epoch| before == Some((epoch.term, epoch.node.0)));
    let mut leads_up_to = None;
    if leads && replica.replica_set().contains(recovering) {
        // The leader still counts what that replica acknowledged before it lost its data.
        match replica.raft().trigger().allow_next_revert(&recovering.0, true).await {
            Ok(Ok(())) => leads_up_to = replica.log().state().last_log_id,
            Ok(Err(error)) => {
                tracing::debug!(partition = %replica.partition(), %error, "no longer the leader")
            }
            Err(error) => tracing::warn!(partition = %replica.partition(), %error, "the replica has stopped"),
        }
    }
    let after = replica.log().given_vote();
    let leads_up_to = leads_up_to.filter(|_| before == after.map(|vote| vote_order(&vote)));
    pb::StandingResponse {
        vote: after.as_ref().map(wire::vote_to_wire),
        leads_up_to: leads_up_to.as_ref().map(wire::log_id_to_wire),
        rebuilding: false,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::Member;
    use evenkeel_protocol::Priority;

    use super::*;

    #[test]
    fn a_quorum_can_miss_the_candidate_from_five_replicas_on() {
        let set = |size| {
            ReplicaSet::new((0..size).map(|node| Member { node: NodeId(node), priority: Priority(1) }))
        };
        assert_eq!(
            [2, 3, 4, 5, 7].map(|size| may_miss_candidate(&set(size), NodeId(0))),
            [false, false, false, true, true]
        );
    }
}
