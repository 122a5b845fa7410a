//! Votes and pre-votes, and the probes that a granted vote makes unnecessary.

use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, LogId};
use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::network::{NetVote, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse,
};
use tokio::time::Instant;

use super::{C, Client};
use crate::replication::wire;

/// How long a candidate waits for a vote, which the voter sends once it is durable. A vote takes at most two
/// fsyncs, and a disk that takes four leases for one counts as hung.
///
/// No vote counts after this time. The recovery of a replica that lost its data relies on that. It must not
/// exceed `RPC_TIMEOUT_MIN` in raft-storage's runtime, after which openraft stops waiting.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

/// A leader that no entry has. openraft uses only the index of a conflicting entry, unless that entry could
/// be part of the request: then it extends the lease.
const NO_LEADER: CommittedLeaderId = CommittedLeaderId { term: u64::MAX, node_id: u64::MAX };

impl NetVote<C> for Box<Client> {
    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        // Voters ignore the lease for the target of a transfer. Much later, it might be another leader's
        // lease, so such a vote keeps openraft's timeout, which is shorter than a lease.
        let timeout = if request.leadership_transfer { option.hard_ttl() } else { VOTE_TIMEOUT };
        let (sent_at, candidate) = (Instant::now(), request.vote.leader_id);
        let response = self.request_vote(request, false, timeout).await?;
        // openraft would lead in this term even after adopting a later term of its own, which a voter can
        // remind it of after a crash.
        let is_superseded = self.log.vote().is_some_and(|own| own.leader_id != candidate);
        // A process that was paused can find a response whose timeout has passed.
        if response.vote_granted && (is_superseded || sent_at.elapsed() > timeout) {
            return Err(self.timed_out(RPCTypes::Vote, timeout).into());
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let response = self.request_vote(request, true, option.hard_ttl()).await?;
        if self.state.campaign_barred.load(Ordering::Acquire) {
            // The broker began to stop meanwhile. It waits only for replicas that are candidates already, so
            // this one must not become one.
            return Err(Unreachable::from_string("this broker is stopping").into());
        }
        Ok(response)
    }
}

impl Client {
    async fn request_vote(
        &self,
        request: VoteRequest<C>,
        pre_vote: bool,
        timeout: Duration,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.metrics.message_sent(if pre_vote { "PollRequest" } else { "VoteRequest" });
        let mut client = self.peer()?.client();
        let message = wire::vote_request_to_wire(self.group, pre_vote, &request);
        let message = match tokio::time::timeout(timeout, client.vote(message)).await {
            Ok(Ok(message)) => message.into_inner(),
            Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
                return Err(Unreachable::from_string(status.message()).into());
            }
            Ok(Err(status)) => return Err(NetworkError::from_string(status.message()).into()),
            Err(_) => return Err(self.timed_out(RPCTypes::Vote, timeout).into()),
        };
        let response =
            wire::vote_response_from_wire(self.group, &message).map_err(|e| NetworkError::new(&e))?;
        if let Some(last) = response.last_log_id.filter(|_| !pre_vote && message.granted && message.durable) {
            self.state.voter_logs.record(self.target, request.vote, last);
        }
        Ok(response)
    }

    /// Shortens openraft's search for the follower's last matching entry, using what the follower reported
    /// with its vote. Returns the result of a probe that need not be sent. Otherwise it removes from the
    /// request the entries that the follower has. Only a stream's first request can be a probe.
    ///
    /// openraft halves the range that may hold the last matching entry, and sends the first entries of the
    /// upper half. Once the range is short it sends all of it, eight entries at a time, and only then new
    /// entries. So a probe is resolved as matching up to the entry before it, and the short range with a
    /// conflict that leaves nothing to search. A higher match would acknowledge the request itself, and
    /// extend the lease.
    ///
    /// **Delete this and [`crate::replication::voter_logs`] with any upgrade of openraft.** It is safe only
    /// because 0.10.0-alpha.37 extends the lease for a match strictly above `prev_log_id`. 0.10.2 also does
    /// for an equal one, which would allow stale reads. The compiler will not notice.
    pub(super) fn answered_by_vote(
        &mut self,
        request: &mut AppendEntriesRequest<C>,
    ) -> Option<StreamAppendResult<C>> {
        let next = request.entries.first()?.log_id.index;
        let shared =
            self.state.voter_logs.last_shared(self.target, &request.vote, |index| self.log.log_id(index))?;
        let prev = request.prev_log_id;
        if prev > self.matched && prev.is_some_and(|prev| prev.index <= shared.index) {
            self.matched = prev;
            return Some(Ok(prev));
        }
        if prev == self.matched && !std::mem::replace(&mut self.search_ended, true) {
            return Some(Err(StreamAppendError::Conflict(LogId::new(NO_LEADER, next))));
        }
        if next <= shared.index && request.entries.last().is_some_and(|last| last.log_id > shared) {
            request.entries.retain(|entry| entry.log_id > shared);
            request.prev_log_id = Some(shared);
        }
        None
    }
}
