//! openraft's network for one partition.
//!
//! The traits are implemented one by one, because the all-in-one `RaftNetworkV2` sends one append at a time
//! and grants every pre-vote by default. Every RPC enforces its own deadline, because openraft
//! cancels none.

mod heartbeat;
mod pipeline;
mod snapshot;
mod vote;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::Vote;
use evenkeel_raft_storage::{GroupId, GroupLog, TypeConfig};
use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, Timeout, Unreachable};
use openraft::network::{NetBackoff, NetStreamAppend, NetTransferLeader, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, TransferLeaderResponse,
};
use openraft::{EmptyNode, OptionalSend, RPCTypes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::pipeline::Pipeline;
pub use self::vote::VOTE_TIMEOUT;
use super::catch_up::CatchUpThrottle;
use super::peer::Peer;
use super::peer_stream::{AppendStream, Enqueued};
use super::peers::Peers;
use super::progress::Backoff;
pub use super::progress::IN_FLIGHT_REQUESTS_MAX;
use super::snapshot_sender::SnapshotPermits;
use super::state::ReplicationState;
use super::wire;
use crate::metric_definitions::{FollowerMetrics, log_went_backwards};

type C = TypeConfig;
/// A follower's response, or why there is none.
type Response = Result<AppendResult<C>, RPCError<C>>;

/// Bytes of entries in one request, unless it has a single entry. A restarted broker has to buffer one
/// request for each partition.
pub const APPEND_BYTES_MAX: u64 = 256 << 10;
/// Bounds of the pause between attempts to reach a peer. openraft's own grows to a second, too long for a
/// peer that has just restarted.
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// The bound while the peer is disconnected and the log does not grow. A new connection ends the pause, but a purge
/// of the log waits for it.
const IDLE_RETRY_MAX: Duration = Duration::from_secs(5);

/// Creates openraft's clients for one partition.
pub struct Network {
    pub group: GroupId,
    pub me: NodeId,
    pub peers: Peers,
    pub state: ReplicationState,
    /// This broker's log of the partition.
    pub log: GroupLog,
    pub snapshot_permits: SnapshotPermits,
}

impl Network {
    fn client(&self, target: u64, is_heartbeat: bool) -> Box<Client> {
        let target = NodeId(target);
        Box::new(Client {
            group: self.group,
            me: self.me,
            target,
            peers: self.peers.clone(),
            is_heartbeat,
            state: self.state.clone(),
            log: self.log.clone(),
            snapshot_permits: self.snapshot_permits.for_peer(target),
            snapshot_permit: None,
            backoff: None,
            metrics: FollowerMetrics::new(self.group, target),
        })
    }
}

impl RaftNetworkFactory<C> for Network {
    // Boxed, because openraft moves it through several futures, each of which reserves its size.
    type Network = Box<Client>;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Box<Client> {
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Box<Client> {
        // Only a leader makes these clients. A candidate makes the others too, even under the vote of a past leadership.
        if let Some(Vote { leader_id, .. }) = self.log.given_vote() {
            let previous = self.log.last_before(leader_id);
            self.state.positions.lock().begin(leader_id, previous);
        }
        self.client(target, true)
    }
}

/// Sends RPCs to one other replica of the partition.
pub struct Client {
    group: GroupId,
    me: NodeId,
    target: NodeId,
    /// The target is looked up for each RPC: it may join, or move to another address, after the log names it.
    peers: Peers,
    is_heartbeat: bool,
    state: ReplicationState,
    log: GroupLog,
    /// Shared by all partitions that send snapshots to the target's broker.
    snapshot_permits: Arc<Semaphore>,
    /// A permit that was waited for, kept for openraft's next attempt.
    snapshot_permit: Option<OwnedSemaphorePermit>,
    backoff: Option<Backoff>,
    metrics: FollowerMetrics,
}

impl Client {
    fn peer(&self) -> Result<Arc<Peer>, Unreachable<C>> {
        let unknown =
            || Unreachable::from_string(format!("broker {} is not in the cluster map", self.target));
        self.peers.get(self.target).ok_or_else(unknown)
    }

    fn throttle(&self) -> CatchUpThrottle {
        let (state, peers, me, target) = (self.state.clone(), self.peers.clone(), self.me, self.target);
        CatchUpThrottle::new(peers.catch_up_limiter.clone(), self.log.clone(), state.transfers.clone())
            .paced_while(move || {
                state.is_planned_move(target, |voter| voter == me || peers.is_connected(voter))
            })
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<C> {
        Timeout { action, id: self.me.0, target: self.target.0, timeout }
    }

    fn disconnected(&self) -> Unreachable<C> {
        Unreachable::from_string(format!("lost the connection to broker {}", self.target))
    }

    fn encode(
        &self,
        stream: &AppendStream,
        request: AppendEntriesRequest<C>,
    ) -> Result<pb::AppendRequest, NetworkError<C>> {
        wire::append_to_wire(self.group, stream.id, self.is_heartbeat, request)
            .map(|request| pb::AppendRequest {
                read_lease_ms: self.state.read_lease.lock().declared_ms(),
                confirms_reads: self.state.confirms_reads,
                ..request
            })
            .map_err(|e| NetworkError::new(&e))
    }

    fn enqueue(&self, stream: &AppendStream, request: pb::AppendRequest) -> Enqueued {
        self.metrics.append_sent();
        self.state.has_sent.store(true, Ordering::Release);
        stream.send(request, self.state.heartbeat_waiters.any())
    }

    /// Records what a response says about the follower's log, and reports a log that has become shorter.
    fn record(&self, response: &AppendResult<C>) {
        match response {
            Ok(Some(matched)) => self.state.positions.lock().acknowledge(self.target, *matched),
            Err(AppendError::Conflict { log_id: conflict, hint }) => {
                let end = hint.as_ref().map(|hint| hint.log_ids.last().map_or(0, |last| last.index));
                let lost = self.state.positions.lock().reject(self.target, conflict.index, end);
                if let Some(index) = lost {
                    log_went_backwards(self.group, self.target, index);
                }
            }
            Ok(None) | Err(AppendError::HigherVote(_)) => {}
        }
    }
}

impl NetBackoff<C> for Box<Client> {
    fn backoff(&self) -> Option<openraft::network::Backoff> {
        let mut backoff = evenkeel_protocol::Backoff::new(RETRY_MIN, RETRY_MAX);
        let fresh = evenkeel_protocol::Backoff::new(RETRY_MAX, IDLE_RETRY_MAX);
        let (peers, target, log) = (self.peers.clone(), self.target, self.log.clone());
        let (mut idle_backoff, mut seen) = (fresh, None);
        let pauses = std::iter::repeat_with(move || {
            let last = log.state().last_log_id;
            if std::mem::replace(&mut seen, last) == last && !peers.is_connected(target) {
                return idle_backoff.next_delay(rand::random(), None);
            }
            idle_backoff = fresh;
            backoff.next_delay(rand::random(), None)
        });
        Some(openraft::network::Backoff::new(pauses))
    }
}

impl NetTransferLeader<C> for Box<Client> {
    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<C>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        // Only openraft's own transfer calls this. Evenkeel never starts that, and sends TimeoutNow itself.
        Err(Unreachable::from_string("openraft's leader transfer is not used").into())
    }
}

impl NetStreamAppend<C> for Box<Client> {
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Response>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat {
            return Box::pin(async move {
                let stream = self.peer()?.open_stream(1).map_err(|error| Unreachable::new(&error))?;
                let response = self.heartbeat(requests, stream, option.hard_ttl()).await?;
                Ok(futures::stream::iter(response.map(Ok)).boxed() as BoxStream<'s, _>)
            });
        }
        Box::pin(async move {
            let peer = self.peer()?;
            let stream =
                peer.open_stream(IN_FLIGHT_REQUESTS_MAX + 1).map_err(|error| Unreachable::new(&error))?;
            let pipeline = Pipeline::new(self, &peer, requests, stream);
            let responses = futures::stream::unfold(pipeline, |mut pipeline| async move {
                Some((pipeline.next().await?, pipeline))
            });
            Ok(responses.boxed() as BoxStream<'s, _>)
        })
    }
}

#[cfg(test)]
mod tests;
