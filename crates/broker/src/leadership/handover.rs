//! Carries out transfers: the I/O around [`crate::leadership::transfer`], and the choice of targets.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::{Epoch, NodeId};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::{ServerState, Vote};
use tokio::sync::OwnedRwLockWriteGuard;
use tokio_util::sync::CancellationToken;

use super::step_down::{self, Policy, ReplicaView, SETBACK_MS, SETBACK_MS_OF_LEAVING, TRIES_WHILE_IDLE};
use super::transfer::{
    Attempts, CATCH_UP_MS_OF_LEAVING, Effect, Event, FREEZE_MS_OF_LEAVING, Limits, Outcome, Spent, Transfer,
    View,
};
use crate::clock;
use crate::metric_definitions::transfer_ended;
use crate::options::DURATION_MAX;
use crate::replica::{RaftMetrics, Replica};
use crate::replication::peer::{Peer, Peers};
use crate::replication::wire;

/// Which successor a hand-over looks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The first of these that can take over: somebody else has made the plan.
    Plan(Vec<NodeId>),
    /// The best other replica: the leader is about to stop, or its disk is full.
    Shutdown,
}

/// How long a transfer waits until only a few writes are under way. They go on meanwhile.
const FEW_WRITES_PATIENCE: Duration = Duration::from_millis(500);
/// How many times a leader that has to go tries the others before it turns to drained brokers.
const TRIES_BEFORE_DRAINED: usize = 4;

/// Can hand over any of this broker's leaderships.
#[derive(Clone)]
pub struct Handover {
    pub peers: Peers,
    pub limits: Limits,
    pub policy: Policy,
    /// Cancelled once this broker is about to stop: from then on no transfer, whoever asked for it, should
    /// hold a partition up for long.
    pub leaving: CancellationToken,
}

/// How one attempt ended, and what it cost.
struct Attempt {
    outcome: Outcome,
    spent: Spent,
}

/// Whether a replica can hand its partition over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// It does not lead, or not in the term asked for; names the broker that leads, if there is one.
    Elsewhere(Option<NodeId>),
    /// It has won, but has yet to commit an entry of its own term: until then it knows neither what is
    /// committed nor who replicates.
    Initializing(Epoch),
    Leads(Epoch),
}

impl Handover {
    /// A copy with the limits that a request sets for itself.
    pub fn within(&self, request: &pb::StepDownRequest) -> Self {
        let mut own = self.clone();
        if let Some(bytes) = request.lag_bytes_max {
            own.limits.lag_bytes_max = bytes;
            own.policy.lag_bytes_max = bytes;
        }
        let bounded = |ms: u64| Duration::from_millis(ms).min(DURATION_MAX);
        own.limits.catch_up = request.catch_up_ms.map_or(own.limits.catch_up, bounded);
        own.limits.leader_wait = request.leader_wait_ms.map_or(own.limits.leader_wait, bounded);
        own.limits.freeze = request.freeze_ms_max.map_or(own.limits.freeze, bounded).min(own.limits.freeze);
        own
    }

    /// Hands the partition over if this replica leads it (in `term`, unless that is 0) and another one can
    /// take over. Dropping it midway gives the transfer up.
    pub async fn step_down(&self, replica: &Replica, term: u64, purpose: Purpose) -> pb::StepDownResponse {
        let mut limits = self.limits;
        if purpose == Purpose::Shutdown {
            limits.catch_up = limits.catch_up.min(Duration::from_millis(CATCH_UP_MS_OF_LEAVING));
        }
        let mut attempts = Attempts::new(limits);
        let came = replica.inflow.came();
        let mut response = self.try_step_down(replica, term, purpose, &mut attempts).await;
        let spent = attempts.spent();
        let attempted = spent != Spent::default();
        transfer_ended(response.result().as_str_name(), attempted.then_some(spent));
        let micros = |d: Duration| u64::try_from(d.as_micros()).unwrap_or(u64::MAX);
        response.frozen_us = micros(spent.held_back);
        response.idle = replica.inflow.came() == came;
        response.phases = attempted.then(|| pb::TransferPhases {
            probe_us: micros(spent.phases.probe),
            catch_up_us: micros(spent.phases.catch_up),
            freeze_us: micros(spent.phases.freeze),
            election_us: micros(spent.phases.election),
        });
        response
    }

    async fn try_step_down(
        &self,
        replica: &Replica,
        term: u64,
        purpose: Purpose,
        attempts: &mut Attempts,
    ) -> pb::StepDownResponse {
        let answer = |result: Code, detail: String| pb::StepDownResponse {
            result: result as i32,
            detail,
            ..Default::default()
        };
        let (partition, me) = (replica.partition, replica.me);
        let epoch = match standing(&replica.raft_metrics(), me, term) {
            Standing::Elsewhere(None) => {
                return answer(Code::NotLeader, format!("broker {me} does not lead partition {partition}"));
            }
            Standing::Elsewhere(Some(leader)) if leader == me => {
                let detail = format!("broker {me} leads partition {partition}, but not in term {term}");
                return answer(Code::NotLeader, detail);
            }
            Standing::Elsewhere(Some(leader)) => {
                let detail = format!("broker {me} does not lead partition {partition}: broker {leader} does");
                return answer(Code::NotLeader, detail);
            }
            // A broker that is stopping has no time to wait for that entry; its successor gets it while it
            // catches up.
            Standing::Initializing(epoch) if purpose == Purpose::Shutdown => epoch,
            Standing::Initializing(_) => {
                let detail = format!(
                    "broker {me} has just come to lead partition {partition} and has not committed an entry of \
                     its own yet; ask again"
                );
                return answer(Code::LeaderInitializing, detail);
            }
            Standing::Leads(epoch) => epoch,
        };
        let answer = |result: Code, detail: String| pb::StepDownResponse {
            result: result as i32,
            from: Some(me.0),
            term: epoch.term,
            detail,
            ..Default::default()
        };
        replica.rest.disturb();
        let Some(_reserved) = replica.try_begin_transfer() else {
            return answer(
                Code::TransferInProgress,
                format!("partition {partition} is being transferred already; ask again"),
            );
        };
        // Followers lack whatever is under way, but that is not lag for which a new leader would have to make
        // up.
        let (throttle, _transfer) = (replica.inflow.throttle(), replica.transfers().one());
        throttle.few(FEW_WRITES_PATIENCE).await;
        if replica.leads() != Some(epoch) {
            let detail = format!("broker {me} does not lead partition {partition} any more");
            return answer(Code::NotLeader, detail);
        }
        let views = self.views(replica);
        let is_leaving = purpose == Purpose::Shutdown;
        // A drained broker gets its turn if the others cannot lead, not if one of them just needs a moment
        // longer.
        let is_spared =
            |target: NodeId| is_leaving && views.iter().any(|view| view.node == target && view.yields);
        let unfit = |node: &NodeId| {
            let choice = step_down::among(partition, &[*node], &views, &self.policy);
            choice.err().map(|(why, _)| passed_over(*node, why))
        };
        let mut passed = Vec::new();
        let choice = match purpose {
            Purpose::Shutdown => step_down::successor(partition, me, &views, &self.policy),
            Purpose::Plan(candidates) => planned(replica, candidates).and_then(|members| {
                passed.extend(members.iter().filter_map(unfit));
                step_down::among(partition, &members, &views, &self.policy)
            }),
        };
        let mut candidates = match choice {
            Ok(candidates) => candidates,
            Err((result, detail)) => return answer(result, detail),
        };
        let tries = match candidates.iter().any(|target| is_spared(*target)) {
            true => TRIES_BEFORE_DRAINED,
            false if is_leaving => 1,
            false => TRIES_WHILE_IDLE,
        };
        let lately = Duration::from_millis(if is_leaving { SETBACK_MS_OF_LEAVING } else { SETBACK_MS });
        replica.setbacks.lock().reorder(&mut candidates, tries, lately, clock::now());
        let came = replica.inflow.came();
        let mut has_setback = false;
        let mut last = answer(Code::Unreachable, "no candidate".to_owned());
        let mut candidates = candidates.into_iter().peekable();
        while let Some(target) = candidates.next() {
            if has_setback && is_spared(target) {
                break;
            }
            let is_last = candidates.peek().is_none_or(|next| is_spared(*next));
            // A broker that only has a full disk goes on leading, and the deletes that are to make room there
            // should not wait.
            if is_leaving && is_last && self.leaving.is_cancelled() {
                attempts.freeze_for(Duration::from_millis(FREEZE_MS_OF_LEAVING));
            }
            let Some(limits) = attempts.next_limits() else {
                let _ =
                    write!(last.detail, "; no other target was tried, since writes had waited long enough");
                break;
            };
            // A leader that has to go may have been elected again since the previous target failed.
            let epoch = replica.leads().filter(|_| is_leaving).unwrap_or(epoch);
            let attempt = self.attempt(replica, target, epoch, limits).await;
            attempts.add(attempt.spent);
            last = answer(code(&attempt.outcome), sentence(replica, target, &attempt.outcome));
            last.to = Some(target.0);
            let settled = matches!(attempt.outcome, Outcome::Transferred | Outcome::LeaderChanged(_));
            tracing::info!(%partition, from = %me, to = %target, outcome = ?attempt.outcome,
                frozen = ?attempt.spent.held_back, phases = ?attempt.spent.phases, "transfer ended");
            if attempt.outcome == Outcome::Transferred {
                replica.setbacks.lock().forget(target);
            } else {
                passed.push(passed_over(target, last.result()));
            }
            if settled {
                break;
            }
            let has_cost = !attempt.spent.held_back.is_zero();
            if matches!(attempt.outcome, Outcome::ReplicationTimedOut | Outcome::TimeoutNowExhausted(_)) {
                // A run may try this target again for as long as it may hold writes back.
                if is_leaving || attempts.next_limits().is_none() {
                    let is_idle = replica.inflow.came() == came;
                    let failures = if is_leaving || is_idle { 1 } else { tries };
                    replica.setbacks.lock().add(target, failures, clock::now());
                }
                // A target that is too slow even though no write was held back will still be so in a moment.
                has_setback |= has_cost;
            }
            // A stall may be over in a moment, so whoever asks again gets this target tried again. And writes
            // that nobody answers are in the way of every target. A leader that has to go tries another one
            // all the same.
            let stalled = attempt.outcome == Outcome::ReplicationTimedOut && has_cost;
            if !is_leaving && (stalled || attempt.outcome == Outcome::PauseFailed) {
                break;
            }
        }
        last.passed_over = passed;
        last
    }

    /// Whether this replica leads, and another that does not yield has caught up far enough to take over.
    pub fn has_successor(&self, replica: &Replica) -> bool {
        if replica.leads().is_none() {
            return false;
        }
        let is_willing = |view: &ReplicaView| !view.yields;
        let willing: Vec<_> = self.views(replica).into_iter().filter(is_willing).collect();
        step_down::successor(replica.partition, replica.me, &willing, &self.policy).is_ok()
    }

    fn views(&self, replica: &Replica) -> Vec<ReplicaView> {
        let metrics = replica.raft_metrics();
        let others = replica.members.iter().filter(|member| member.node != replica.me);
        let view = |member: &evenkeel_cluster::Member| {
            let lag = replica.lag_of(&metrics, member.node);
            ReplicaView {
                node: member.node,
                priority: member.priority,
                reachable: self.peers.is_connected(member.node),
                yields: self.peers.get(member.node).is_some_and(|peer| peer.yields()),
                lag_entries: lag.map(|l| l.0),
                lag_bytes: lag.and_then(|l| l.1),
            }
        };
        others.map(view).collect()
    }

    /// One transfer to one target, from the probe to its end.
    async fn attempt(&self, replica: &Replica, target: NodeId, epoch: Epoch, limits: Limits) -> Attempt {
        let Some(peer) = self.peers.get(target) else {
            let reason = format!("broker {target} is not in [cluster] brokers");
            return Attempt { outcome: Outcome::Unreachable(reason), spent: Spent::default() };
        };
        let mut metrics = replica.raft.metrics();
        let (mut transfer, mut effects) = Transfer::new(replica.me, target, epoch.term, limits, clock::now());
        let mut running: FuturesUnordered<BoxFuture<'_, Done>> = FuturesUnordered::new();
        let mut gate: Option<OwnedRwLockWriteGuard<()>> = None;
        // The vote that the target is going to ask for.
        let mut promised = None;
        // Dropped before the gate.
        let mut asked = AskedToStand { replica, epoch, open: false };
        let mut is_leaving = false;
        loop {
            for effect in effects.drain(..) {
                match effect {
                    Effect::Probe => running.push(Box::pin(probe(peer, replica, limits.probe))),
                    Effect::CloseGate => {
                        // This gets to the disk while writes drain, so that the target need not wait for it.
                        promised = Some(replica.log.promise(Vote::new(epoch.term + 1, target.0)));
                        running.push(Box::pin(close_gate(replica, limits.freeze)));
                    }
                    Effect::Unload => replica.leadership.hand_over(epoch),
                    Effect::AskToStand => {
                        asked.open = true;
                        running.push(Box::pin(ask_to_stand(peer, replica, epoch.term, limits.freeze)))
                    }
                    #[cfg(feature = "known-bugs")]
                    Effect::OpenGate
                        if evenkeel_raft_storage::known_bugs::KnownBug::KeepGateClosed.is_awake() =>
                    {
                        std::mem::forget(gate.take());
                    }
                    Effect::OpenGate => gate = None,
                    Effect::VoidLease => replica.void_lease(epoch.term),
                    Effect::Load => replica.leadership.keep(epoch, || replica.leads()),
                }
            }
            if let Some(outcome) = transfer.outcome() {
                asked.open = false;
                drop((promised, gate));
                return Attempt { outcome: outcome.clone(), spent: transfer.spent() };
            }
            let event = tokio::select! {
                Some(done) = running.next(), if !running.is_empty() => match done {
                    Done::Event(event) => Some(event),
                    Done::GateClosed(guard) => {
                        let closed = guard.is_some();
                        gate = guard;
                        closed.then_some(Event::Frozen)
                    }
                },
                changed = metrics.changed() => changed.is_err().then_some(Event::ReplicaStopped),
                () = self.leaving.cancelled(), if !is_leaving => {
                    is_leaving = true;
                    Some(Event::Leaving)
                }
                () = tokio::time::sleep_until(transfer.deadline().into()) => None,
            };
            if let Some(event) = event {
                effects = transfer.on(event, clock::now());
            }
            let view = view(replica, &metrics.borrow_watched(), target);
            effects.extend(transfer.on(Event::Seen(view), clock::now()));
        }
    }
}

/// An attempt is dropped midway when whoever asked for it is gone. The target may still win then.
struct AskedToStand<'a> {
    replica: &'a Replica,
    epoch: Epoch,
    open: bool,
}

impl Drop for AskedToStand<'_> {
    fn drop(&mut self) {
        if self.open {
            self.replica.void_lease(self.epoch.term);
            self.replica.leadership.keep(self.epoch, || self.replica.leads());
        }
    }
}

enum Done {
    Event(Event),
    /// `None` if writes did not drain in time.
    GateClosed(Option<OwnedRwLockWriteGuard<()>>),
}

/// What the replica of broker `me` can do about its leadership in `term`; 0 for any.
fn standing(metrics: &RaftMetrics, me: NodeId, term: u64) -> Standing {
    let epoch = Epoch { term: metrics.current_term, node: me };
    let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(me.0);
    if !leads || (term != 0 && term != epoch.term) {
        return Standing::Elsewhere(metrics.current_leader.map(NodeId));
    }
    let own_entry = metrics.local_committed.map(|id| *id.committed_leader_id());
    match own_entry.is_some_and(|leader| leader.term == epoch.term && leader.node_id == me.0) {
        true => Standing::Leads(epoch),
        false => Standing::Initializing(epoch),
    }
}

fn view(replica: &Replica, metrics: &RaftMetrics, target: NodeId) -> View {
    let lag = replica.lag_of(metrics, target);
    let last_index = metrics.last_log_index.unwrap_or(0);
    View {
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_index,
        applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
        target_matched: lag.map(|(entries, _)| last_index - entries),
        lag_bytes: lag.and_then(|l| l.1),
    }
}

async fn probe(peer: &Arc<Peer>, replica: &Replica, patience: Duration) -> Done {
    let mut client = peer.client();
    let call = client.probe(pb::ProbeRequest { group: replica.partition.0, groups: Vec::new() });
    let asked_at = clock::now();
    Done::Event(match tokio::time::timeout(patience, call).await {
        Ok(Ok(answer)) => {
            peer.answered_probe_in(clock::now() - asked_at);
            match answer.into_inner() {
                answer if answer.ready => Event::ProbeReady,
                answer => Event::ProbeFailed(answer.reason),
            }
        }
        Ok(Err(status)) => Event::ProbeFailed(status.message().to_owned()),
        Err(_) => Event::ProbeFailed(format!("no answer to the probe within {} ms", patience.as_millis())),
    })
}

async fn close_gate(replica: &Replica, patience: Duration) -> Done {
    Done::GateClosed(replica.freeze(patience).await)
}

async fn ask_to_stand(peer: &Arc<Peer>, replica: &Replica, term: u64, patience: Duration) -> Done {
    let metrics = replica.raft_metrics();
    let last_log_id = metrics.last_applied;
    let request =
        TransferLeaderRequest::new(Vote::new_committed(term, replica.me.0), peer.node.0, last_log_id);
    let mut client = peer.client();
    let call = client.transfer_leader(wire::transfer_to_wire(replica.partition.0, &request));
    Done::Event(match tokio::time::timeout(patience, call).await {
        Ok(Ok(answer)) => match answer.into_inner().rejection {
            None => Event::StandAccepted,
            Some(rejection) => {
                Event::StandRejected(format!("broker {} would not stand: {rejection}", peer.node))
            }
        },
        // Refused before anything was done.
        Ok(Err(status)) if status.code() == tonic::Code::FailedPrecondition => {
            Event::StandRejected(format!("broker {} would not stand: {}", peer.node, status.message()))
        }
        // The request may have arrived all the same: only the term will tell.
        Ok(Err(_)) | Err(_) => Event::StandAccepted,
    })
}

/// The plan's candidates that hold a replica of this partition.
fn planned(replica: &Replica, candidates: Vec<NodeId>) -> Result<Vec<NodeId>, (Code, String)> {
    let (partition, me) = (replica.partition, replica.me);
    if candidates.first() == Some(&me) {
        return Err((Code::AlreadyLeader, format!("broker {me} leads partition {partition}, as planned")));
    }
    let held = |node: &NodeId| *node != me && replica.members.iter().any(|m| m.node == *node);
    let members: Vec<NodeId> = candidates.iter().copied().filter(held).collect();
    if members.is_empty() {
        let asked: Vec<String> = candidates.iter().map(ToString::to_string).collect();
        let detail = format!("partition {partition} has no replica on broker {}", asked.join(" or "));
        return Err((Code::NotMember, detail));
    }
    Ok(members)
}

fn passed_over(node: NodeId, why: Code) -> pb::PassedOver {
    pb::PassedOver { node_id: node.0, why: why as i32 }
}

fn code(outcome: &Outcome) -> Code {
    match outcome {
        Outcome::Transferred => Code::Transferred,
        Outcome::LagTooHigh { .. } => Code::LagTooHigh,
        Outcome::NotReplicating => Code::NotReplicating,
        Outcome::Unreachable(_) => Code::Unreachable,
        Outcome::PauseFailed => Code::PauseFailed,
        Outcome::ReplicationTimedOut => Code::ReplicationTimedOut,
        Outcome::TimeoutNowExhausted(_) => Code::TimeoutNowExhausted,
        Outcome::LeaderChanged(_) => Code::LeaderChanged,
    }
}

fn sentence(replica: &Replica, target: NodeId, outcome: &Outcome) -> String {
    let (partition, me) = (replica.partition, replica.me);
    match outcome {
        Outcome::Transferred => format!("partition {partition} moved from broker {me} to broker {target}"),
        Outcome::LagTooHigh { entries, bytes } => format!(
            "partition {partition} stays on broker {me}: broker {target} lacks {entries} entries ({} bytes); \
             rebalance again when its non-replicated records are near 0",
            bytes.map_or_else(|| "unknown".to_owned(), |bytes| bytes.to_string())
        ),
        Outcome::Unreachable(reason) => {
            format!("partition {partition} stays on broker {me}: broker {target} is not reachable ({reason})")
        }
        Outcome::NotReplicating => format!(
            "partition {partition} stays on broker {me}: broker {target} has not answered this leader yet; rebalance \
             again when it takes entries"
        ),
        Outcome::PauseFailed => format!(
            "partition {partition} stays on broker {me}: writes under way were not answered in time to hold back new \
             ones; rebalance again under less load, or when more replicas answer"
        ),
        Outcome::ReplicationTimedOut => format!(
            "partition {partition} stays on broker {me}: broker {target} did not catch up in time; rebalance again \
             under less load"
        ),
        Outcome::TimeoutNowExhausted(reason) => {
            let reads = match replica.has_void_lease() {
                true => "; until the leader changes, reads ask a majority first",
                false => "",
            };
            format!(
                "partition {partition} stays on broker {me}: broker {target} was asked to lead, but {reason}{reads}"
            )
        }
        Outcome::LeaderChanged(Some(leader)) => {
            format!("partition {partition} was taken over by broker {leader} meanwhile")
        }
        Outcome::LeaderChanged(None) => format!("partition {partition} lost its leader meanwhile"),
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::types::raft::{CommittedLeaderId, LogId};

    use super::*;

    /// Metrics of broker 1's replica; the last entry that it knows to be committed is of `committed` (term,
    /// node).
    fn metrics(state: ServerState, leader: Option<u64>, committed: (u64, u64)) -> RaftMetrics {
        let mut metrics = RaftMetrics::new_initial(1);
        metrics.current_term = 7;
        metrics.state = state;
        metrics.current_leader = leader;
        let (term, node_id) = committed;
        metrics.local_committed = Some(LogId::new(CommittedLeaderId { term, node_id }, 40));
        metrics
    }

    #[test]
    fn a_leader_hands_over_only_once_it_has_committed_an_entry_of_its_own() {
        let me = NodeId(1);
        let epoch = Epoch { term: 7, node: me };
        let fresh = metrics(ServerState::Leader, Some(1), (6, 0));
        assert_eq!(standing(&fresh, me, 0), Standing::Initializing(epoch));
        // Another replica led earlier in this term, as two may, and its entry is not ours.
        let second = metrics(ServerState::Leader, Some(1), (7, 0));
        assert_eq!(standing(&second, me, 7), Standing::Initializing(epoch));
        let settled = metrics(ServerState::Leader, Some(1), (7, 1));
        assert_eq!(standing(&settled, me, 7), Standing::Leads(epoch));
        assert_eq!(standing(&settled, me, 6), Standing::Elsewhere(Some(me)), "asked for an older leadership");
    }

    #[test]
    fn who_does_not_lead_says_who_does() {
        let me = NodeId(1);
        let follower = metrics(ServerState::Follower, Some(2), (7, 2));
        assert_eq!(standing(&follower, me, 0), Standing::Elsewhere(Some(NodeId(2))));
        let candidate = metrics(ServerState::Candidate, None, (6, 2));
        assert_eq!(standing(&candidate, me, 0), Standing::Elsewhere(None));
    }
}
