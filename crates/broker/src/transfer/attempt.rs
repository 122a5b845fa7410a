//! Drives one [`Transfer`]: supplies its events and carries out its effects.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::{Epoch, NodeId, has_bug};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use openraft::Vote;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio_util::sync::CancellationToken;

use super::machine::{Effect, Event, Limits, Outcome, Spent, Transfer, View};
use super::pauses;
use crate::clock;
use crate::replica::lag::matched_index;
use crate::replica::{ClosedGate, RaftMetrics, Replica};
use crate::replication::peer::Peer;
use crate::replication::wire;

/// Transfers the leadership of `epoch` to the replica on `peer`. Dropping the future abandons the transfer.
pub async fn run(
    replica: &Replica,
    peer: &Arc<Peer>,
    epoch: Epoch,
    limits: Limits,
    stopping: &CancellationToken,
) -> (Outcome, Spent) {
    let target = peer.node;
    let mut metrics = replica.raft().metrics();
    let (mut transfer, mut effects) = Transfer::new(replica.node(), target, epoch.term, limits, clock::now());
    let mut running: FuturesUnordered<BoxFuture<'_, Done>> = FuturesUnordered::new();
    let mut gate: Option<ClosedGate> = None;
    // The vote that the target is going to request.
    let mut promised = None;
    // Dropped before the gate.
    let mut timeout_now = PendingTimeoutNow { replica, epoch, is_pending: false };
    let mut is_stopping = false;
    loop {
        for effect in effects.drain(..) {
            match effect {
                Effect::Probe => running.push(Box::pin(probe(peer, replica))),
                Effect::CloseGate => {
                    // The vote is synced while writes drain, so that the target need not wait for it.
                    promised = Some(replica.log().promise(Vote::new(epoch.term + 1, target.0)));
                    running.push(Box::pin(async move {
                        Done::GateClosed(replica.close_gate(limits.freeze).await)
                    }));
                }
                Effect::SuspendScope => replica.suspend_leader_scope(epoch),
                Effect::SendTimeoutNow => {
                    assert!(gate.is_some(), "TimeoutNow with the gate open would allow stale lease reads");
                    timeout_now.is_pending = true;
                    running.push(Box::pin(send_timeout_now(peer, replica, epoch.term, limits.freeze)));
                }
                Effect::OpenGate if has_bug!(KeepGateClosed) => {
                    std::mem::forget(gate.take());
                }
                Effect::OpenGate => gate = None,
                Effect::VoidLease => replica.void_lease(epoch.term),
                Effect::ResumeScope => replica.resume_leader_scope(epoch),
            }
        }
        if let Some(outcome) = transfer.outcome() {
            timeout_now.is_pending = false;
            drop((promised, gate));
            pauses::record(replica.partition(), transfer.spent().paused);
            return (outcome.clone(), transfer.spent());
        }
        let event = tokio::select! {
            Some(done) = running.next(), if !running.is_empty() => match done {
                Done::Event(event) => Some(event),
                Done::GateClosed(closed) => {
                    gate = closed;
                    gate.is_some().then_some(Event::Frozen)
                }
            },
            changed = metrics.changed() => changed.is_err().then_some(Event::ReplicaStopped),
            () = stopping.cancelled(), if !is_stopping => {
                is_stopping = true;
                Some(Event::BrokerStopping)
            }
            () = tokio::time::sleep_until(transfer.deadline().into()) => None,
        };
        if let Some(event) = event {
            effects = transfer.on(event, clock::now());
        }
        let view = view(replica, &metrics.borrow_watched(), target);
        effects.extend(transfer.on(Event::Observed(view), clock::now()));
    }
}

/// Voids the lease if the attempt is dropped after TimeoutNow, because the target may still win.
struct PendingTimeoutNow<'a> {
    replica: &'a Replica,
    epoch: Epoch,
    is_pending: bool,
}

impl Drop for PendingTimeoutNow<'_> {
    fn drop(&mut self) {
        if self.is_pending {
            self.replica.void_lease(self.epoch.term);
            self.replica.resume_leader_scope(self.epoch);
        }
    }
}

enum Done {
    Event(Event),
    /// `None` if writes did not drain in time.
    GateClosed(Option<ClosedGate>),
}

fn view(replica: &Replica, metrics: &RaftMetrics, target: NodeId) -> View {
    View {
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_index: metrics.last_log_index.unwrap_or(0),
        applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
        target_matched: matched_index(metrics, target),
        lag_bytes: replica.matched_lag_of(metrics, target).and_then(|lag| lag.bytes),
    }
}

/// The transfer's deadline bounds it.
async fn probe(peer: &Arc<Peer>, replica: &Replica) -> Done {
    let mut client = peer.client();
    let call = client.probe(pb::ProbeRequest { group: replica.partition().0, groups: Vec::new() });
    let asked_at = clock::now();
    Done::Event(match call.await {
        Ok(response) => {
            peer.record_round_trip(clock::now() - asked_at);
            match response.into_inner() {
                response if response.ready => Event::ProbeReady,
                response => Event::ProbeFailed(response.reason),
            }
        }
        Err(status) => Event::ProbeFailed(status.message().to_owned()),
    })
}

async fn send_timeout_now(peer: &Arc<Peer>, replica: &Replica, term: u64, timeout: Duration) -> Done {
    let metrics = replica.raft_metrics();
    let last_log_id = metrics.last_applied;
    let request =
        TransferLeaderRequest::new(Vote::new_committed(term, replica.node().0), peer.node.0, last_log_id);
    let positions = replica.known_positions(&metrics).into_iter();
    let request = pb::TransferLeaderRequest {
        positions: positions.map(|(node, index)| pb::FollowerPosition { node_id: node.0, index }).collect(),
        ..wire::transfer_to_wire(replica.partition().0, &request)
    };
    let mut client = peer.client();
    let call = client.transfer_leader(request);
    Done::Event(match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => match response.into_inner().rejection {
            None => Event::TimeoutNowAccepted,
            Some(rejection) => {
                Event::TimeoutNowRejected(format!("broker {} refused to campaign: {rejection}", peer.node))
            }
        },
        // Refused before anything was done.
        Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => Event::TimeoutNowRejected(
            format!("broker {} refused to campaign: {}", peer.node, status.message()),
        ),
        // The request may have arrived all the same: only the term will tell.
        Ok(Err(_)) | Err(_) => Event::TimeoutNowAccepted,
    })
}
