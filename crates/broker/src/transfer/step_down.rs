//! One step-down: a leader tries its candidates in turn until one of them leads.

use std::time::Duration;

use evenkeel_cluster::Member;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::{Epoch, NodeId, has_bug};
use openraft::ServerState;
use tokio_util::sync::CancellationToken;

use super::machine::{Attempts, FREEZE_MS_MAX, Limits, Outcome, STOPPING_CATCH_UP, STOPPING_FREEZE, Spent};
use super::targets::{self, Policy, ReplicaView};
use super::{attempt, response};
use crate::config::{DURATION_MAX, Options};
use crate::replica::penalties::TRIES_WHILE_IDLE;
use crate::replica::{RaftMetrics, Replica};
use crate::replication::peers::Peers;
use crate::{clock, metric_definitions as metric};

/// How long a step-down waits until unlogged time is in the log.
const TICK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a step-down waits until few writes are in flight.
const FEW_WRITES_TIMEOUT: Duration = Duration::from_millis(500);
/// How often an evacuating leader tries the other brokers before it turns to deprioritized ones.
const TRIES_BEFORE_DEPRIORITIZED: usize = 4;
/// How long penalties count for an evacuating leader, which tries again at once.
const EVACUATION_PENALTY_DURATION: Duration = Duration::from_secs(10);

/// An evacuating leader tries farther targets last: the pause would be longer than a failover.
const EVACUATION_DISTANCE_MAX: Duration = Duration::from_millis(250);

/// Which successor a step-down looks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The first of these that can take over. The controller has chosen them.
    Plan(Vec<NodeId>),
    /// The best other replica: this one is being removed, its broker is stopping, or its disk is full or damaged.
    Evacuate,
}

/// Transfers any of this broker's leaderships.
#[derive(Clone)]
pub struct Transfers {
    peers: Peers,
    limits: Limits,
    pause_max: Duration,
    policy: Policy,
    /// Cancelled when the broker begins to stop. No transfer may wait for long after that.
    stopping: CancellationToken,
}

/// Why a step-down tried no target: a result and its message.
type Refusal = (Code, String);

/// The targets of one step-down.
struct Candidates {
    /// Best first.
    nodes: Vec<NodeId>,
    /// Those that are tried only if the others cannot lead at all.
    last_resorts: Vec<NodeId>,
    /// How many failures move a target back by one level.
    tries: usize,
    /// Planned targets that cannot take over, and why.
    passed_over: Vec<pb::PassedOver>,
}

impl Transfers {
    pub fn new(options: &Options, peers: Peers) -> Self {
        let transfer = &options.transfer;
        let limits = Limits {
            probe: transfer.probe_timeout,
            backlog: Duration::ZERO,
            catch_up: transfer.catch_up_timeout,
            freeze: Duration::from_millis(FREEZE_MS_MAX),
            freeze_scale: 1,
            leader_wait: transfer.leader_wait_timeout,
            lag_bytes_max: transfer.lag_bytes_max,
        };
        let policy = Policy {
            priority_election: options.raft.priority_election,
            lag_bytes_max: transfer.lag_bytes_max,
        };
        Self { peers, limits, pause_max: Duration::MAX, policy, stopping: CancellationToken::new() }
    }

    pub fn limits(&self) -> Limits {
        self.limits
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    pub(super) fn begin_stopping(&self) {
        self.stopping.cancel();
    }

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
        own.pause_max = request.pause_ms_max.map_or(own.pause_max, bounded);
        own
    }

    /// A copy that may pause writes for as long as a stopping broker does.
    pub fn with_long_pause(&self) -> Self {
        Self { limits: Limits { freeze: STOPPING_FREEZE, ..self.limits }, ..self.clone() }
    }

    /// Transfers the partition if this replica leads it (in `term`, unless that is 0) and another can take over.
    /// Dropping the future abandons the transfer.
    pub async fn step_down(&self, replica: &Replica, term: u64, purpose: Purpose) -> pb::StepDownResponse {
        let mut limits = self.limits;
        if purpose == Purpose::Evacuate {
            limits.catch_up = limits.catch_up.min(STOPPING_CATCH_UP);
        }
        let mut attempts = Attempts::new(limits).capped_at(self.pause_max);
        let writes_before = replica.writes_received();
        let mut response = match leadership_to_transfer(replica, term, &purpose) {
            Ok(epoch) => {
                let response = self.try_step_down(replica, epoch, purpose, &mut attempts).await;
                pb::StepDownResponse {
                    from: Some(epoch.node.0),
                    term: epoch.term,
                    ..response.unwrap_or_else(respond)
                }
            }
            Err(refusal) => respond(refusal),
        };
        response.idle = replica.writes_received() == writes_before;
        response.freeze_scale = attempts.freeze_scale();
        report_cost(&mut response, attempts.spent());
        response
    }

    async fn try_step_down(
        &self,
        replica: &Replica,
        epoch: Epoch,
        purpose: Purpose,
        attempts: &mut Attempts,
    ) -> Result<pb::StepDownResponse, Refusal> {
        let (partition, me) = (replica.partition(), replica.node());
        replica.quiescence().keep_active();
        let Some(transfer) = replica.try_begin_transfer() else {
            return Err((
                Code::TransferInProgress,
                format!(
                    "partition {partition} is being transferred already, or changes its members; ask again"
                ),
            ));
        };
        if replica.unlogged_ms() > 0 && replica.reaches_quorum_with_space() {
            // The next leader continues the clock from the log. After a failure, records only expire later.
            let _ = tokio::time::timeout(TICK_TIMEOUT, Box::pin(replica.tick(Vec::new()))).await;
        }
        // Writes in flight would count as the followers' lag.
        transfer.await_few_writes(FEW_WRITES_TIMEOUT).await;
        attempts.scale_for(replica.write_latency());
        if replica.leads() != Some(epoch) {
            return Err((
                Code::NotLeader,
                format!("broker {me} does not lead partition {partition} any more"),
            ));
        }
        let is_evacuating = purpose == Purpose::Evacuate;
        let candidates = self.candidates(replica, purpose)?;
        Ok(self.try_candidates(replica, epoch, is_evacuating, candidates, attempts).await)
    }

    fn candidates(&self, replica: &Replica, purpose: Purpose) -> Result<Candidates, Refusal> {
        let (partition, views) = (replica.partition(), self.views(replica));
        match purpose {
            Purpose::Evacuate => {
                let mut nodes = targets::successor(partition, replica.node(), &views, &self.policy)?;
                let deprioritized =
                    views.iter().filter(|view| view.deprioritized && nodes.contains(&view.node));
                let last_resorts: Vec<NodeId> = deprioritized.map(|view| view.node).collect();
                nodes.sort_by_key(|node| {
                    (last_resorts.contains(node), self.distance_to(*node) > EVACUATION_DISTANCE_MAX)
                });
                let tries = if last_resorts.is_empty() { 1 } else { TRIES_BEFORE_DEPRIORITIZED };
                replica.penalties().reorder(&mut nodes, tries, EVACUATION_PENALTY_DURATION, clock::now());
                Ok(Candidates { nodes, last_resorts, tries, passed_over: Vec::new() })
            }
            // The planner knows the penalties, and whether any target will do. So its order stands.
            Purpose::Plan(planned) => {
                let members = planned_members(replica, &planned)?;
                let among = |nodes: &[NodeId]| targets::among(partition, nodes, &views, &self.policy);
                let obstacle = |node: &NodeId| among(&[*node]).err().map(|(why, _)| passed_over(*node, why));
                let passed_over = members.iter().filter_map(obstacle).collect();
                let nodes = among(&members)?;
                Ok(Candidates { nodes, last_resorts: Vec::new(), tries: TRIES_WHILE_IDLE, passed_over })
            }
        }
    }

    async fn try_candidates(
        &self,
        replica: &Replica,
        epoch: Epoch,
        is_evacuating: bool,
        mut candidates: Candidates,
        attempts: &mut Attempts,
    ) -> pb::StepDownResponse {
        let writes_before = replica.writes_received();
        // A target paused writes and failed. It may only need a moment longer, so it gets another step-down
        // before a last resort is tried.
        let mut has_slow_target = false;
        let mut last = respond((Code::Unreachable, "no candidate".to_owned()));
        for (at, &target) in candidates.nodes.iter().enumerate() {
            if has_slow_target && candidates.last_resorts.contains(&target) {
                break;
            }
            let is_last =
                candidates.nodes.get(at + 1).is_none_or(|next| candidates.last_resorts.contains(next));
            // Only when stopping: a broker with a full disk keeps leading, and deletes there must not wait.
            if is_evacuating && is_last && self.stopping.is_cancelled() {
                attempts.freeze_for(STOPPING_FREEZE);
            }
            attempts.set_distance(self.distance_to(target).max(replica.quorum_distance()));
            let Some(limits) = attempts.next_limits() else {
                last.detail.push_str("; no other target was tried, since writes had waited long enough");
                break;
            };
            // An evacuating leader may have been re-elected since the previous target failed.
            let epoch = replica.leads().filter(|_| is_evacuating).unwrap_or(epoch);
            let (outcome, spent) = self.attempt(replica, target, epoch, limits).await;
            attempts.add(spent);
            last = respond((response::code(&outcome), response::message(replica, target, &outcome)));
            last.to = Some(target.0);
            if outcome == Outcome::Transferred {
                replica.penalties().clear(target);
                break;
            }
            candidates.passed_over.push(passed_over(target, last.result()));
            let has_paused_writes = !spent.paused.is_zero();
            if matches!(outcome, Outcome::ReplicationTimedOut | Outcome::TimeoutNowExhausted(_)) {
                // A run may retry this target for as long as its pause budget lasts.
                if is_evacuating || attempts.next_limits().is_none() {
                    let is_idle = replica.writes_received() == writes_before;
                    let failures = if is_evacuating || is_idle { 1 } else { candidates.tries };
                    replica.penalties().add(target, failures, clock::now());
                }
                has_slow_target |= has_paused_writes;
            }
            if !is_worth_another_target(&outcome, has_paused_writes, is_evacuating) {
                break;
            }
        }
        pb::StepDownResponse { passed_over: candidates.passed_over, ..last }
    }

    async fn attempt(
        &self,
        replica: &Replica,
        target: NodeId,
        epoch: Epoch,
        limits: Limits,
    ) -> (Outcome, Spent) {
        let (outcome, spent) = match self.peers.get(target) {
            Some(peer) => {
                let limits = Limits { backlog: peer.backlog(), ..limits };
                attempt::run(replica, &peer, epoch, limits, &self.stopping).await
            }
            None => {
                (Outcome::Unreachable(format!("broker {target} is not in the cluster map")), Spent::default())
            }
        };
        tracing::info!(partition = %replica.partition(), from = %replica.node(), to = %target, ?outcome,
            frozen = ?spent.paused, phases = ?spent.phases, "transfer ended");
        (outcome, spent)
    }

    /// Whether this replica leads, and one that is not deprioritized has caught up enough to take over.
    pub(super) fn has_successor(&self, replica: &Replica) -> bool {
        if replica.leads().is_none() {
            return false;
        }
        let willing: Vec<_> = self.views(replica).into_iter().filter(|view| !view.deprioritized).collect();
        targets::successor(replica.partition(), replica.node(), &willing, &self.policy).is_ok()
    }

    /// Whether `node` is connected, and has caught up enough to take over from this leader.
    pub(super) fn has_caught_up(&self, replica: &Replica, node: NodeId) -> bool {
        targets::among(replica.partition(), &[node], &self.views(replica), &self.policy).is_ok()
    }

    fn distance_to(&self, node: NodeId) -> Duration {
        self.peers.get(node).map_or(Duration::ZERO, |peer| peer.distance())
    }

    fn views(&self, replica: &Replica) -> Vec<ReplicaView> {
        let metrics = replica.raft_metrics();
        let view = |member: &Member| {
            let reachable = self.peers.is_connected(member.node);
            let lag = replica.lag_of(&metrics, member.node, reachable);
            ReplicaView {
                node: member.node,
                priority: member.priority,
                reachable,
                deprioritized: self.peers.get(member.node).is_some_and(|peer| peer.is_deprioritized()),
                lag_entries: lag.map(|lag| lag.entries),
                lag_bytes: lag.and_then(|lag| lag.bytes),
            }
        };
        possible_targets(replica).iter().map(view).collect()
    }
}

/// The other voters, without one that is being removed.
fn possible_targets(replica: &Replica) -> Vec<Member> {
    let set = replica.replica_set();
    if has_bug!(TransferToLearner) && !set.learners().is_empty() {
        return set.learners().iter().map(|&node| Member { node, priority: replica.priority() }).collect();
    }
    let is_target = |member: &Member| member.node != replica.node() && set.keeps(member.node);
    set.members().iter().copied().filter(is_target).collect()
}

/// After a failed attempt. A stall may be brief, so a run asks for the same target again; and writes that do not
/// drain block every target. An evacuating leader tries another target regardless.
fn is_worth_another_target(outcome: &Outcome, has_paused_writes: bool, is_evacuating: bool) -> bool {
    match outcome {
        Outcome::Transferred | Outcome::LeaderChanged(_) => false,
        Outcome::PauseFailed => is_evacuating,
        Outcome::ReplicationTimedOut => is_evacuating || !has_paused_writes,
        _ => true,
    }
}

/// Whether a replica can transfer its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderState {
    /// It does not lead, or not in the requested term. Names the leader, if there is one.
    Elsewhere(Option<NodeId>),
    /// It has won but has not committed an entry of its own, so it knows neither the commit index nor its
    /// followers' lag.
    Initializing(Epoch),
    Leads(Epoch),
}

/// The state of the replica on broker `me` in `term`; 0 for any term.
fn leader_state(metrics: &RaftMetrics, me: NodeId, term: u64) -> LeaderState {
    let epoch = Epoch { term: metrics.current_term, node: me };
    let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(me.0);
    if !leads || (term != 0 && term != epoch.term) {
        return LeaderState::Elsewhere(metrics.current_leader.map(NodeId));
    }
    let proposer = metrics.local_committed.map(|id| *id.committed_leader_id());
    if proposer.is_some_and(|leader| leader.term == epoch.term && leader.node_id == me.0) {
        LeaderState::Leads(epoch)
    } else {
        LeaderState::Initializing(epoch)
    }
}

fn leadership_to_transfer(replica: &Replica, term: u64, purpose: &Purpose) -> Result<Epoch, Refusal> {
    let (partition, me) = (replica.partition(), replica.node());
    let not_leader = |message| Err((Code::NotLeader, message));
    match leader_state(&replica.raft_metrics(), me, term) {
        LeaderState::Leads(epoch) => Ok(epoch),
        // An evacuation cannot wait for that entry. The successor gets it while it catches up.
        LeaderState::Initializing(epoch) if *purpose == Purpose::Evacuate => Ok(epoch),
        LeaderState::Initializing(_) => Err((
            Code::LeaderInitializing,
            format!(
                "broker {me} has just become the leader of partition {partition} and has not committed an entry yet; ask again"
            ),
        )),
        LeaderState::Elsewhere(None) => {
            not_leader(format!("broker {me} does not lead partition {partition}"))
        }
        LeaderState::Elsewhere(Some(leader)) if leader == me => {
            not_leader(format!("broker {me} leads partition {partition}, but not in term {term}"))
        }
        LeaderState::Elsewhere(Some(leader)) => {
            not_leader(format!("broker {me} does not lead partition {partition}: broker {leader} does"))
        }
    }
}

/// The planned targets that are voters of this partition.
fn planned_members(replica: &Replica, planned: &[NodeId]) -> Result<Vec<NodeId>, Refusal> {
    let (partition, me) = (replica.partition(), replica.node());
    if planned.first() == Some(&me) {
        return Err((Code::AlreadyLeader, format!("broker {me} leads partition {partition}, as planned")));
    }
    let possible = possible_targets(replica);
    let is_other_member = |node: &NodeId| possible.iter().any(|member| member.node == *node);
    let members: Vec<NodeId> = planned.iter().copied().filter(is_other_member).collect();
    if members.is_empty() {
        let planned: Vec<String> = planned.iter().map(ToString::to_string).collect();
        return Err((
            Code::NotMember,
            format!("partition {partition} has no replica on broker {}", planned.join(" or ")),
        ));
    }
    Ok(members)
}

fn respond((result, detail): (Code, String)) -> pb::StepDownResponse {
    pb::StepDownResponse { result: result as i32, detail, ..Default::default() }
}

fn passed_over(node: NodeId, why: Code) -> pb::PassedOver {
    pb::PassedOver { node_id: node.0, why: why as i32 }
}

/// Adds the durations to the response and to the metrics. A refusal has none.
fn report_cost(response: &mut pb::StepDownResponse, spent: Spent) {
    metric::transfer_ended(response.result().as_str_name());
    if spent == Spent::default() {
        return;
    }
    let Spent { phases, paused } = spent;
    metric::transfer_took(
        paused,
        [
            ("probe", phases.probe),
            ("catch_up", phases.catch_up),
            ("freeze", phases.freeze),
            ("election", phases.election),
        ],
    );
    let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    response.frozen_us = micros(paused);
    response.phases = Some(pb::TransferPhases {
        probe_us: micros(phases.probe),
        catch_up_us: micros(phases.catch_up),
        freeze_us: micros(phases.freeze),
        election_us: micros(phases.election),
    });
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::type_config::raft::{CommittedLeaderId, LogId};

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
    fn a_leader_transfers_only_after_its_first_commit() {
        let me = NodeId(1);
        let epoch = Epoch { term: 7, node: me };
        let fresh = metrics(ServerState::Leader, Some(1), (6, 0));
        assert_eq!(leader_state(&fresh, me, 0), LeaderState::Initializing(epoch));
        // Another replica led earlier in this term, as two may, and its entry is not ours.
        let second = metrics(ServerState::Leader, Some(1), (7, 0));
        assert_eq!(leader_state(&second, me, 7), LeaderState::Initializing(epoch));
        let settled = metrics(ServerState::Leader, Some(1), (7, 1));
        assert_eq!(leader_state(&settled, me, 7), LeaderState::Leads(epoch));
        assert_eq!(
            leader_state(&settled, me, 6),
            LeaderState::Elsewhere(Some(me)),
            "asked for an older leadership"
        );
    }

    #[test]
    fn a_follower_names_the_leader() {
        let me = NodeId(1);
        let follower = metrics(ServerState::Follower, Some(2), (7, 2));
        assert_eq!(leader_state(&follower, me, 0), LeaderState::Elsewhere(Some(NodeId(2))));
        let candidate = metrics(ServerState::Candidate, None, (6, 2));
        assert_eq!(leader_state(&candidate, me, 0), LeaderState::Elsewhere(None));
    }
}
