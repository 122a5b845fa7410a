//! Fills a replica that lost its data or that a move adds, by the rules in [`crate::replica::participation`].
//!
//! The recovering replica asks the others for their hard state until it knows the barrier and a leader's last
//! entry. It takes full part once it durably holds that entry. Until then, the data directory marks it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_cluster::ReplicaSet;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{NodeId, PartitionId, has_bug};
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use super::hard_state;
use crate::disk::marks::Marks;
use crate::election::elector::Elector;
use crate::replica::Replica;
use crate::replica::barrier::{Report, vote_order};
use crate::replication::network::VOTE_TIMEOUT;
use crate::replication::peers::Peers;
use crate::replication::wire;
use crate::status::StatusHub;
use crate::{clock, metric_definitions as metric};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The least time between two checks of a replica that makes progress.
const PAUSE: Duration = Duration::from_millis(5);
/// The interval of requests once the goal is known. A thousand replicas may recover at once.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Makes replicas voters. Cheap handle.
#[derive(Clone)]
pub struct Promoter {
    pub peers: Peers,
    pub marks: Arc<Marks>,
    pub elector: Elector,
    pub status: StatusHub,
}

/// What one recovery has found out.
struct Recovery<'a> {
    replica: &'a Replica,
    peers: &'a Peers,
    /// By then, a candidate that has this replica's lost vote has won, or never will.
    elections_end_at: Instant,
    /// The members that others have reported. The map may be older than their logs.
    reported: BTreeSet<NodeId>,
    /// What the leader with this vote held when it responded.
    goal: Option<(Vote, LogId)>,
}

/// Shows a replica as being rebuilt until it is dropped.
struct Rebuilding(PartitionId);

impl Rebuilding {
    fn begin(partition: PartitionId) -> Self {
        metric::rebuilding(partition.0, true);
        tracing::warn!(%partition, "this replica is being rebuilt from its peers: it has no vote until it has caught up");
        Self(partition)
    }
}

impl Drop for Rebuilding {
    fn drop(&mut self) {
        metric::rebuilding(self.0.0, false);
    }
}

impl Promoter {
    /// From now on the replica votes and campaigns. Its mark must have been removed.
    pub fn promote(&self, replica: &Replica) {
        let is_new = replica.participation().is_undetermined();
        if replica.promote() {
            self.elector.add(replica.partition(), replica.rank(), is_new);
            self.status.changed(replica.partition());
        }
    }

    /// Returns once the replica has caught up, or has stopped.
    pub async fn recover(self, replica: Arc<Replica>) {
        let partition = replica.partition();
        // A move is no cause for alarm.
        let rebuilding = (!replica.is_learner()).then(|| Rebuilding::begin(partition));
        let mut recovery = Recovery {
            replica: &replica,
            peers: &self.peers,
            // The lease allows for clock drift.
            elections_end_at: clock::now() + VOTE_TIMEOUT + replica.lease(),
            reported: BTreeSet::new(),
            goal: None,
        };
        loop {
            if !recovery.reach_goal().await {
                return;
            }
            match self.marks.change(|marks| marks.remove(partition.0)).await {
                Ok(()) => break,
                Err(error) => {
                    tracing::error!(%partition, %error, "cannot record that the replica has recovered")
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        self.promote(&replica);
        if rebuilding.is_some() {
            tracing::info!(%partition, "the replica is rebuilt: it is a voter again");
        } else {
            tracing::info!(%partition, "the new replica has caught up");
        }
    }
}

impl Recovery<'_> {
    /// Waits until the replica durably holds the goal of a leader that it accepts. `false` if it has stopped.
    async fn reach_goal(&mut self) -> bool {
        if has_bug!(VoteWhileEmpty) {
            return true;
        }
        let replica = self.replica;
        let (mut roles, mut progress) = (replica.role_changes(), replica.raft().metrics());
        let mut refresh_at = clock::now();
        loop {
            if self.accepted_goal().is_none() || clock::now() >= refresh_at {
                refresh_at = clock::now() + REFRESH_INTERVAL;
                self.collect_hard_states().await;
            }
            if let Some((survivor, vote)) = replica.participation().survivor_to_skip()
                && let Some(survivor) = self.peers.get(survivor)
            {
                hard_state::request_skip(replica, &survivor, &vote).await;
            }
            if replica.participation().is_ahead_of_other_voter(replica.log().durable()) {
                return true;
            }
            let has_stopped = match self.accepted_goal() {
                Some((vote, last)) if holds(replica, &vote, &last).await => return true,
                Some(_) => timeout(POLL_INTERVAL, progress.changed()).await.is_ok_and(|seen| seen.is_err()),
                // A leader names a goal once it has added this replica, and then it also sends its vote.
                None => timeout(POLL_INTERVAL, roles.changed()).await.is_ok_and(|seen| seen.is_err()),
            };
            if has_stopped {
                return false;
            }
            sleep(PAUSE).await;
        }
    }

    fn accepted_goal(&self) -> Option<(Vote, LogId)> {
        let replica = self.replica;
        self.goal.filter(|(vote, _)| replica.participation().refusal(replica.partition(), vote).is_none())
    }

    /// Raises the barrier by the others' votes, and moves the goal to the newest leader.
    async fn collect_hard_states(&mut self) {
        let (replica, peers) = (self.replica, self.peers);
        let is_late = clock::now() >= self.elections_end_at;
        self.reported.extend(replica.placement().placed().map(|placed| placed.node));
        let connected =
            self.reported.iter().filter_map(|node| peers.get(*node)).filter(|peer| peer.is_connected());
        let mut responses: FuturesUnordered<_> = connected
            .map(|peer| async move { (peer.node, hard_state::request(replica, &peer, false).await) })
            .collect();
        while let Some((node, response)) = responses.next().await {
            let Some(response) = response else { continue };
            let report = to_report(replica, &response, is_late);
            self.reported.extend(report.members.with_learners());
            if let (Some(vote), Some(last)) = (report.vote, &response.leads_up_to)
                && self.goal.is_none_or(|(known, _)| vote_order(&known) < vote_order(&vote))
            {
                self.goal = Some((vote, wire::log_id_from_wire(last)));
            }
            replica.participation().record(node, report);
        }
    }
}

fn to_report(replica: &Replica, response: &pb::StandingResponse, is_late: bool) -> Report {
    let placement = replica.placement();
    // A log without a membership has the configured members.
    let logged = response.members.as_ref();
    Report {
        vote: response.vote.as_ref().map(wire::vote_from_wire),
        last_log_id: response.last_log_id.as_ref().map(wire::log_id_from_wire),
        members: logged
            .map_or_else(|| ReplicaSet::placed(&placement), |logged| ReplicaSet::logged(logged, &placement)),
        is_committed: logged.is_none_or(|logged| logged.committed),
        is_late,
        can_skip: response.can_skip,
    }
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
