//! A replica's part in elections, beyond what openraft tracks.

use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_cluster::FREEZE_MS_MAX;
use evenkeel_raft_storage::type_config::raft::Vote;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::barrier::vote_order;
use super::{RaftMetrics, Replica};
use crate::clock;
use crate::replication::in_flight::InFlightGuard;

impl Replica {
    /// Campaigns with pre-vote, so that a replica that cannot win disturbs nobody.
    pub async fn campaign(&self) {
        let Some(_deciding) = self.begin_deciding() else { return };
        self.metrics.election_began();
        if let Err(fatal) = self.raft.trigger().elect(true).await {
            tracing::warn!(partition = %self.partition, %fatal, "the replica cannot campaign: it has stopped");
        }
    }

    /// While campaigns are not allowed, a pre-vote that succeeds does not make the replica a candidate.
    pub fn allow_campaigns(&self, allow: bool) {
        self.replication.campaign_barred.store(!allow, Ordering::Release);
    }

    /// Makes requests to a candidate wait for its election. Gateways send them early, on the word of a replica
    /// that has voted for this one.
    pub(super) async fn await_election(&self) {
        let is_decided = |metrics: &RaftMetrics| metrics.state != ServerState::Candidate;
        if !is_decided(&self.raft.metrics().borrow_watched()) {
            let timeout = Some(Duration::from_millis(FREEZE_MS_MAX) + self.quorum_distance());
            // The caller's next request to openraft shows the result.
            let _ = self.raft.wait(timeout).metrics(is_decided, "the election is decided").await;
        }
    }

    /// The distance within which a majority responds; zero if none does.
    pub fn quorum_distance(&self) -> Duration {
        let (members, now) = (self.members(), clock::now());
        let live = members.voters.iter().filter(|peer| peer.responded_within(now, self.lease));
        let mut distances: Vec<_> = live.map(|peer| (peer.node, peer.distance())).collect();
        distances.push((self.node, Duration::ZERO));
        let reaches_quorum = |limit: &Duration| {
            members
                .set
                .quorum()
                .is_met(|voter| distances.iter().any(|(node, far)| *node == voter && far <= limit))
        };
        distances.iter().map(|(_, far)| *far).filter(reaches_quorum).min().unwrap_or_default()
    }

    /// The sum of the distances to the live voters that should campaign before this one.
    pub fn distance_to_higher_ranks(&self, is_deprioritized: bool) -> Duration {
        let (members, now) = (self.members(), clock::now());
        let own = (is_deprioritized, members.set.rank(self.node));
        let higher =
            members.voters.iter().filter(|peer| (peer.is_deprioritized(), members.set.rank(peer.node)) < own);
        higher.filter(|peer| peer.responded_within(now, self.lease)).map(|peer| peer.distance()).sum()
    }

    /// The distance to the farthest voter.
    pub fn longest_distance(&self) -> Duration {
        self.members().voters.iter().map(|peer| peer.distance()).max().unwrap_or_default()
    }

    /// Whether the replica had never voted when it started, so that it knows of no earlier leader.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Records that a transfer is to decide who follows the leader of `term`.
    pub fn note_directed(&self, term: u64) {
        self.directed_term.fetch_max(term, Ordering::AcqRel);
    }

    /// Whether [`Self::note_directed`] was called for `term` or a later one.
    pub fn was_directed_since(&self, term: u64) -> bool {
        self.directed_term.load(Ordering::Acquire) >= term.max(1)
    }

    /// Marks a vote as awaiting fsync until the guard is dropped.
    pub fn begin_voting(&self) -> InFlightGuard {
        self.votes_awaiting_fsync.one()
    }

    pub fn note_granted(&self, vote: Vote) {
        *self.granted.lock() = Some(vote);
    }

    /// Whether this replica has applied an entry of a leader that it voted for since it started, which may be
    /// itself. By log matching, it then has every entry that the group committed before that leader's term and
    /// still holds.
    pub fn follows_own_choice(&self) -> bool {
        let applied = self.reader.checksum().applied.map(|id| (id.leader_id.term, id.leader_id.node_id));
        let (granted, led) = (*self.granted.lock(), self.leads().map(|epoch| (epoch.term, epoch.node.0)));
        applied.is_some() && [granted.as_ref().map(vote_order), led].contains(&applied)
    }

    pub fn is_voting(&self) -> bool {
        self.votes_awaiting_fsync.any()
    }

    /// Whether a vote or entries await fsync. Until then the replica cannot win, and openraft queues every
    /// command: a campaign would run right afterwards and depose the leader that it has just helped to elect.
    pub fn awaits_disk(&self) -> bool {
        self.is_voting() || self.log.durable() < self.log.state().last_log_id
    }

    /// Whether the leader's broker responds to this one.
    pub fn hears_leader(&self) -> bool {
        let leader = self.raft.metrics().borrow_watched().current_leader;
        let now = clock::now();
        self.members()
            .voters
            .iter()
            .any(|peer| Some(peer.node.0) == leader && peer.responded_within(now, self.lease))
    }
}
