//! The gRPC service `Raft`, which other brokers call. [`appends`] handles entries and heartbeats.

use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::raft_server;
use evenkeel_protocol::{NodeId, has_bug};
use futures::stream::BoxStream;
use openraft::raft::{VoteRequest, VoteResponse};
use tonic::{Request, Response, Status, Streaming};

use super::raft_service::{RaftService, not_hosted};
use super::{appends, snapshots};
use crate::clock;
use crate::disk::free_space::Headroom;
use crate::election::deposed::SLOW_SUCCESSOR_MAX;
use crate::membership::hard_state;
use crate::replica::Replica;
use crate::replica::lost_positions::SkipRequest;
use crate::replication::wire;
use crate::watermarks::Caller;

/// The refusal of a transfer to a stopping broker.
const IS_STOPPING: &str = "this broker is stopping and accepts no leadership";

impl RaftService {
    fn replica(&self, group: u32) -> Result<Arc<Replica>, Status> {
        self.registry.get(group).ok_or_else(|| Status::not_found(not_hosted(group)))
    }

    /// Why a replica could not take over the leadership now; empty if it could.
    fn why_unready(&self, replica: &Replica) -> String {
        let group = replica.partition();
        match &replica.raft_metrics().running_state {
            _ if replica.is_quarantined() => {
                format!("the replica of partition {group} is quarantined")
            }
            Ok(()) if replica.is_disputed() => {
                format!("the replica of partition {group} differs from another; see `evenkeel health`")
            }
            Ok(()) if !replica.is_voter() => {
                format!("the replica of partition {group} is being rebuilt and has no vote")
            }
            Ok(()) if !may_lead(replica) => {
                format!("the replica of partition {group} is being added or removed")
            }
            // A transfer would bring the partition's writes here.
            Ok(()) if self.free_space.headroom() != Headroom::Enough => self.free_space.refusal(),
            Ok(()) if self.elector.is_stopping() => IS_STOPPING.to_owned(),
            // It would depose the leader and win nothing, or win and commit nothing.
            Ok(()) if !replica.reaches_quorum_with_space() => {
                format!("it is connected to no majority of partition {group}'s brokers with free disk space")
            }
            // Its old leader would take the leadership back before this one could save its vote.
            Ok(()) if replica.log().disk_busy_since().is_some_and(|at| at.elapsed() > SLOW_SUCCESSOR_MAX) => {
                "its disk does not respond".to_owned()
            }
            Ok(()) => String::new(),
            Err(fatal) => format!("the replica of partition {group} stopped: {fatal}"),
        }
    }

    /// Whether the partition is quiesced under a live leader, although its lease has expired. If that is this
    /// replica, it unquiesces so that the candidate hears from it.
    fn leader_is_trusted(&self, replica: &Replica, candidate: NodeId) -> bool {
        let trusted = replica.leads().is_some()
            && replica.quiescence().excuses_lease(replica.lease(), clock::now())
            || self.elector.trusts_another_than(candidate, replica.partition());
        replica.quiescence().unquiesce();
        trusted
    }

    /// Whether to reject a vote or pre-vote without asking openraft.
    fn must_reject(
        &self,
        replica: &Replica,
        request: &VoteRequest<evenkeel_raft_storage::TypeConfig>,
        is_pre_vote: bool,
    ) -> bool {
        let candidate = NodeId(request.vote.leader_id.node_id);
        let last_log_id = replica.log().state().last_log_id;
        // A removed replica may never learn of its removal. It cannot win, and must neither unquiesce the partition
        // nor hold back this replica's campaigns.
        if !replica.replica_set().contains(candidate) && request.last_log_id < last_log_id {
            return true;
        }
        if !ends_lease(replica, request) && replica.may_have_promised() {
            return true;
        }
        // A longer log shows that the partition has unquiesced. Its leader may have been removed since.
        let is_quiesced = || request.last_log_id <= last_log_id && self.leader_is_trusted(replica, candidate);
        // While this replica's vote awaits fsync, its candidate may be about to win. Granting a pre-vote to
        // another would let that one depose the winner at once.
        is_pre_vote && (replica.is_voting() || is_quiesced())
    }
}

/// A leader that transfers its leadership no longer relies on its lease, but a later leader may.
fn ends_lease(replica: &Replica, request: &VoteRequest<evenkeel_raft_storage::TypeConfig>) -> bool {
    request.leadership_transfer_from.is_some_and(|from| Some(from) >= replica.log().vote())
}

/// Whether the candidate cannot win, because it needs the vote of this replica, which has a longer log.
fn blocks_candidate(replica: &Replica, request: &VoteRequest<evenkeel_raft_storage::TypeConfig>) -> bool {
    request.last_log_id < replica.log().state().last_log_id
        && replica.replica_set().contains(NodeId(request.vote.leader_id.node_id))
        && replica.is_needed_for_quorum()
}

/// openraft lets any replica campaign after TimeoutNow, even a learner.
fn may_lead(replica: &Replica) -> bool {
    if has_bug!(TransferToLearner) {
        return true;
    }
    !replica.is_learner()
}

/// An error rather than a rejection, from which openraft would read a vote.
fn has_no_vote(group: u32) -> Status {
    Status::unavailable(format!("the replica of partition {group} is not a voter yet and has no vote"))
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    type ExchangeStream = BoxStream<'static, Result<pb::AppendResultFrame, Status>>;

    async fn read_clock(
        &self,
        _: Request<pb::ReadClockRequest>,
    ) -> Result<Response<pb::ClockReading>, Status> {
        Ok(Response::new(self.stopwatch.read()))
    }

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        let request = request.into_inner();
        let replica = self.replica(request.group)?;
        let phase = replica.reader().split().phase;
        let response = crate::forward::serve(&replica, request).await;
        if replica.reader().split().phase != phase {
            self.status.changed(replica.partition());
        }
        Ok(Response::new(response))
    }

    async fn exchange(
        &self,
        request: Request<Streaming<pb::AppendFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let caller = Caller::of(&request)?;
        Ok(Response::new(appends::receive(self, caller, request.into_inner())))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteResponse>, Status> {
        let request = request.into_inner();
        let replica = &self.replica(request.group)?;
        replica.metrics().message_received(if request.pre_vote { "PollRequest" } else { "VoteRequest" });
        let decoded =
            wire::vote_request_from_wire(&request).map_err(|e| Status::invalid_argument(e.to_string()))?;
        if replica.participation().withholds_vote(&decoded.vote, decoded.last_log_id) {
            return Err(has_no_vote(request.group));
        }
        if request.pre_vote && blocks_candidate(replica, &decoded) {
            self.elector.go_next(replica.partition());
        }
        let deciding = replica.begin_deciding();
        if deciding.is_none() && !ends_lease(replica, &decoded)
            || self.must_reject(replica, &decoded, request.pre_vote)
        {
            let metrics = replica.raft_metrics();
            let last_log_id = replica.log().state().last_log_id;
            let refusal = VoteResponse { vote: metrics.vote, vote_granted: false, last_log_id };
            return Ok(Response::new(wire::vote_response_to_wire(&refusal)));
        }
        let elector = &self.elector;
        let (asked_at, candidate) = (clock::now(), decoded.vote);
        // A transfer's target does not wait longer for a slow vote. The old leader then campaigns again.
        let _voting = (!request.pre_vote && !request.leadership_transfer).then(|| replica.begin_voting());
        let votes_until = (!request.pre_vote).then(|| elector.votes(replica.partition()));
        let response = if request.pre_vote {
            replica.raft().pre_vote(decoded).await
        } else {
            replica.raft().vote(decoded).await
        };
        let response = response.map_err(|e| Status::unavailable(e.to_string()))?;
        match (response.vote_granted, votes_until) {
            (true, None) => elector.promised(replica.partition(), replica.longest_distance()),
            (true, Some(_)) => {
                replica.note_granted(candidate);
                elector.voted(replica.partition(), clock::now() - asked_at);
            }
            (false, None) => {}
            (false, Some(until)) => elector.refused(replica.partition(), until),
        }
        Ok(Response::new(wire::vote_response_to_wire(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let replica = &self.replica(request.group)?;
        replica.metrics().message_received("TransferRequest");
        if !replica.is_voter() {
            return Err(has_no_vote(request.group));
        }
        let is_target = request.to_node_id == replica.node().0;
        if is_target && self.elector.is_stopping() {
            return Err(Status::failed_precondition(IS_STOPPING));
        }
        if is_target && !may_lead(replica) {
            return Err(Status::failed_precondition("its replica is being added or removed"));
        }
        let decoded =
            wire::transfer_from_wire(&request).map_err(|e| Status::invalid_argument(e.to_string()))?;
        if is_target {
            replica.metrics().election_began();
            replica.note_directed(request.from_leader.map_or(0, |leader| leader.term));
            if let Some(last) = decoded.last_log_id() {
                let positions = request.positions.iter().map(|known| (NodeId(known.node_id), known.index));
                replica.receive_positions(*last, positions.collect());
            }
        }
        let response = replica.raft().handle_transfer_leader(decoded).await;
        let response = response.map_err(|e| Status::unavailable(e.to_string()))?;
        // For the other replicas, the message only ends the lease.
        if response.is_ok() && is_target {
            self.elector.campaigned(replica.partition());
        }
        let rejection = response.err().map(|e| e.to_string());
        Ok(Response::new(pb::TransferLeaderResponse { rejection }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResult>, Status> {
        snapshots::receive(self, request.into_inner()).await.map(Response::new)
    }

    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Result<Response<pb::ProbeResponse>, Status> {
        let pb::ProbeRequest { group, groups } = request.into_inner();
        let replica = &self.replica(group)?;
        let reason = self.why_unready(replica);
        let is_ready = |replica: Arc<Replica>| self.why_unready(&replica).is_empty();
        let unready =
            groups.into_iter().filter(|group| !self.registry.get(*group).is_some_and(is_ready)).collect();
        let last_log_id = replica.log().state().last_log_id.as_ref().map(wire::log_id_to_wire);
        let vote = replica.log().given_vote().as_ref().map(wire::vote_to_wire);
        let ready = reason.is_empty();
        // In this order, so that a drain that arrives in between is not missed.
        let drain_unconfirmed = !self.elector.is_drain_confirmed();
        let deprioritized = self.elector.is_deprioritized();
        Ok(Response::new(pb::ProbeResponse {
            ready,
            last_log_id,
            reason,
            vote,
            unready,
            deprioritized,
            drain_unconfirmed,
        }))
    }

    async fn standing(
        &self,
        request: Request<pb::StandingRequest>,
    ) -> Result<Response<pb::StandingResponse>, Status> {
        let request = request.into_inner();
        let replica = &self.replica(request.group)?;
        if let Some(vote) = request.skip_lost_positions.as_ref().map(wire::vote_from_wire) {
            // The caller asks again until it sees the result.
            let _ = self.skips.try_send(SkipRequest { partition: replica.partition(), vote });
        }
        Ok(Response::new(hard_state::report(replica, &request).await))
    }

    async fn introduce(
        &self,
        request: Request<pb::Introduction>,
    ) -> Result<Response<pb::Introduction>, Status> {
        Ok(Response::new(self.bootstrap.exchange(request.into_inner())))
    }
}
