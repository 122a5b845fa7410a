//! Votes and pre-votes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::RPCTypes;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::network::{NetVote, RPCOption};
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::Instant;

use super::{C, Client};
use crate::replication::wire;

/// How long a candidate waits for a vote, which the voter sends once it is durable. A vote takes at most two
/// fsyncs, and a disk that takes four leases for one counts as hung.
///
/// No vote counts after this time. The recovery of a replica that lost its data relies on that.
pub const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

impl NetVote<C> for Box<Client> {
    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        // Writes are paused during a transfer, so its target keeps openraft's timeout, which is shorter than a lease.
        // The old leader then campaigns again.
        let timeout =
            if request.leadership_transfer_from.is_some() { option.hard_ttl() } else { VOTE_TIMEOUT };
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
        wire::vote_response_from_wire(self.group, &message).map_err(|e| NetworkError::new(&e).into())
    }
}
