//! The step that asks a partition's leader to transfer its leadership.
//!
//! The step trusts the topology over any response. That is also how it finds what a previous owner of the run
//! achieved, and does not request it twice. If the partition has a leader that the plan did not foresee, the
//! step plans it again: the new leader may be better than any of the plan's candidates.

use std::time::Duration;

use evenkeel_cluster::topology::BrokerView;
use evenkeel_cluster::{FREEZE_MS_MAX, freeze_left};
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{StepDownRequest, StepDownResponse};
use evenkeel_protocol::{Epoch, NodeId, could_not_connect};
use tokio::time::{Instant, sleep, timeout};

use super::outcome::{Outcome, PartitionResult, Phases};
use super::planned::PlannedPartition;
use super::transfer_outcome::{result_of, review_transfer};
use super::{Attempt, Context, Sent};
use crate::leader_reports::is_leaving;
use crate::planner::Reason;

/// Added to the run's timeouts for catching up and for the election. It covers probes and freezes.
const STEP_DOWN_MARGIN: Duration = Duration::from_secs(10);
/// How long to wait for the old leader's response once another broker leads. A healthy one responds at once.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);
/// How often to ask a leader whether a transfer is still in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A leader transfer, and what its attempts have cost.
pub(crate) struct TransferLeader {
    planned: PlannedPartition,
    /// How long writes were frozen. Like `phases`, `None` until a leader has reported it.
    frozen_us: Option<u64>,
    phases: Option<Phases>,
    /// The part of the freezes during which the partition was not idle, so that writes may have waited. Each
    /// is divided by its leader's scale.
    writes_waited: Duration,
}

impl TransferLeader {
    pub(crate) fn new(planned: PlannedPartition) -> Self {
        Self { planned, frozen_us: None, phases: None, writes_waited: Duration::ZERO }
    }

    pub(crate) fn planned(&self) -> &PlannedPartition {
        &self.planned
    }

    /// Whether the cluster has changed so much that the partition should be planned again before the step
    /// begins.
    pub(crate) fn is_stale(&self, cx: &Context) -> bool {
        let planned = &self.planned;
        let is_foreseen = |leader| planned.leader == Some(leader) || planned.candidates.contains(&leader);
        !cx.leader(planned.partition).is_some_and(is_foreseen) || !self.has_valid_candidates(cx)
    }

    /// Whether there are candidates, and none has been drained or has found damage since the plan was made.
    fn has_valid_candidates(&self, cx: &Context) -> bool {
        let candidates = &self.planned.candidates;
        !candidates.is_empty()
            && !candidates.iter().any(|node| cx.broker_is(*node, BrokerView::is_deprioritized))
    }

    /// The step is finished when the desired candidate leads. Another candidate may have been elected before
    /// the desired one was asked, so it counts only if the partition had to leave a drained broker.
    pub(crate) fn finished(&self, cx: &Context, leader: NodeId, sent: Sent) -> Option<Outcome> {
        let planned = &self.planned;
        let any_will_do = sent == Sent::Yes && planned.reason == Reason::Drained;
        let is_finished =
            planned.candidates.contains(&leader) && (any_will_do || planned.desired == Some(leader));
        is_finished.then(|| self.success(cx, leader, sent))
    }

    /// The outcome when an acceptable broker leads. An election may have caused that, so the run claims a
    /// transfer only if it requested one. If that is unknown, it does so while the previous leader's broker
    /// is healthy: nothing else takes a partition from a healthy leader.
    fn success(&self, cx: &Context, leader: NodeId, sent: Sent) -> Outcome {
        let PlannedPartition { partition, leader: previous, .. } = self.planned;
        let was_requested = match sent {
            Sent::No => false,
            Sent::Maybe => previous.is_some_and(|node| cx.broker_is(node, BrokerView::is_healthy)),
            Sent::Yes => true,
        };
        if !was_requested || previous == Some(leader) {
            let detail = format!("broker {leader} already leads partition {partition}");
            return Outcome { to: Some(leader), ..self.outcome(PartitionResult::AlreadyLeader, detail) };
        }
        let from = previous.map_or_else(|| "nobody".to_owned(), |node| format!("broker {node}"));
        let detail = format!("partition {partition} moved from {from} to broker {leader}");
        let moved = Outcome { to: Some(leader), ..self.outcome(PartitionResult::Transferred, detail) };
        review_transfer(moved, &self.planned, &[])
    }

    /// Checks that the command may be sent to `leader`.
    ///
    /// # Errors
    /// The outcome of this attempt, if it may not.
    pub(crate) async fn check(&mut self, cx: &Context, leader: NodeId) -> Result<(), Box<Outcome>> {
        let partition = self.planned.partition;
        let is_planned_leader = self.planned.leader == Some(leader);
        let may_lead = cx.broker_is(leader, |broker| broker.is_healthy() && !broker.is_deprioritized())
            && !is_leaving(&cx.cluster.topology().borrow(), leader);
        if is_planned_leader && self.planned.reason == Reason::Drained && may_lead {
            let detail = format!("broker {leader} may lead again, and keeps partition {partition}");
            let kept = self.outcome(PartitionResult::AlreadyLeader, detail);
            return Err(Outcome { reason: Some(Reason::AlreadyLeader), desired: Some(leader), ..kept }.into());
        }
        // If a candidate leads, plan again too. The plan was made for another leader.
        if is_planned_leader && self.has_valid_candidates(cx) {
            return Ok(());
        }
        let Some(planned) = cx.replan([partition].into()).await.pop() else { return Ok(()) };
        self.planned = planned;
        if self.planned.leader != Some(leader) {
            let detail = format!("broker {leader} led partition {partition} only for a moment");
            return Err(self.outcome(PartitionResult::LeaderChanged, detail).into());
        }
        match self.planned.known_outcome() {
            Some(known) => Err(Outcome { frozen_us: self.frozen_us, phases: self.phases, ..known }.into()),
            None => Ok(()),
        }
    }

    /// Sends the command to the leader of `epoch`, and waits until the topology shows its effect.
    pub(crate) async fn send(&mut self, cx: &Context, epoch: Epoch) -> Attempt {
        let response = match self.step_down(cx, epoch).await {
            Ok(response) => response,
            Err((result, problem)) => {
                let detail = format!("its leader, broker {}, {problem}", epoch.node);
                return Attempt::Failed(Outcome {
                    reason: Some(Reason::NoLeader),
                    ..self.outcome(result, detail)
                });
            }
        };
        self.add_cost(cx, &response);
        let partition = self.planned.partition;
        let (result, reason) = result_of(response.result(), self.planned.reason);
        let detail = if response.detail.is_empty() { self.planned.detail.clone() } else { response.detail };
        let outcome = Outcome {
            reason: reason.or(Some(self.planned.reason)),
            from: Some(response.from.map_or(epoch.node, NodeId)),
            to: response.to.map(NodeId),
            ..self.outcome(result, detail)
        };
        let Some(to) = outcome.to.filter(|_| result == PartitionResult::Transferred) else {
            return Attempt::Failed(outcome);
        };
        let since = match cx.wait_for_successor(partition, epoch).await {
            Some(leader) if leader == to => {
                return Attempt::Finished(review_transfer(outcome, &self.planned, &response.passed_over));
            }
            Some(leader) => format!("broker {leader} leads it now"),
            None => "the topology does not show it as leader".to_owned(),
        };
        let detail = format!("partition {partition} moved to broker {to}, but {since}");
        Attempt::Failed(self.outcome(PartitionResult::LeaderChanged, detail))
    }

    /// Calls the leader. The error is the result to report, and what went wrong.
    async fn step_down(
        &self,
        cx: &Context,
        epoch: Epoch,
    ) -> Result<StepDownResponse, (PartitionResult, String)> {
        let (planned, settings) = (&self.planned, &cx.settings);
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        debug_assert!(self.freeze_left().is_some(), "a partition's freezes in one run are bounded");
        let request = StepDownRequest {
            partition_id: planned.partition.0,
            term: epoch.term,
            candidates: planned.candidates.iter().map(|node| node.0).collect(),
            lag_bytes_max: Some(settings.replication_lag_bytes_max),
            catch_up_ms: Some(millis(settings.replication_timeout)),
            leader_wait_ms: Some(millis(settings.leader_wait_timeout)),
            freeze_ms_max: self.freeze_left().map(millis),
            pause_ms_max: settings.pause_max.map(|cap| millis(cap.saturating_sub(self.frozen()))),
        };
        let per_candidate = settings.replication_timeout + settings.leader_wait_timeout;
        let limit = per_candidate * u32::try_from(planned.candidates.len()).unwrap_or(1) + STEP_DOWN_MARGIN;
        let mut topology = cx.cluster.topology().clone();
        let replaced = async {
            // The channel closes when the gateway stops.
            let _ = topology
                .wait_for(|view| {
                    let successor = view.partition(planned.partition).and_then(|p| p.leader_after(epoch));
                    successor.is_some_and(|leader| leader != epoch.node)
                })
                .await;
            sleep(RESPONSE_GRACE).await;
        };
        let (result, problem) = tokio::select! {
            response = timeout(limit, cx.cluster.step_down(epoch.node, request)) => match response {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) if could_not_connect(&status) => {
                    (PartitionResult::Unreachable, format!("is unreachable ({})", status.message()))
                }
                Ok(Err(status)) => (PartitionResult::NoResponse, format!("did not respond ({})", status.message())),
                Err(_) => (PartitionResult::NoResponse, format!("did not respond within {} s", limit.as_secs())),
            },
            () = replaced => (PartitionResult::NoResponse, "did not respond, and has been replaced".to_owned()),
        };
        Err((result, problem))
    }

    fn add_cost(&mut self, cx: &Context, response: &StepDownResponse) {
        let frozen = Duration::from_micros(response.frozen_us);
        cx.charge_budget(frozen);
        if !response.idle {
            self.writes_waited = self.writes_waited.saturating_add(frozen / response.freeze_scale.max(1));
        }
        if response.result() == StepDown::Transferred || !frozen.is_zero() {
            self.frozen_us = Some(self.frozen_us.unwrap_or(0).saturating_add(response.frozen_us));
        }
        if let Some(phases) = response.phases {
            self.phases.get_or_insert_default().add(phases);
        }
    }

    fn frozen(&self) -> Duration {
        Duration::from_micros(self.frozen_us.unwrap_or(0))
    }

    /// How long another attempt may freeze writes; `None` if there may be no other.
    fn freeze_left(&self) -> Option<Duration> {
        freeze_left(Duration::from_millis(FREEZE_MS_MAX), self.writes_waited)
    }

    /// Why a failed attempt must not be retried although the run allows more, if there is such a reason.
    pub(crate) fn retry_veto(&self, cx: &Context) -> Option<&'static str> {
        let is_capped = cx.settings.pause_max.is_some_and(|cap| freeze_left(cap, self.frozen()).is_none());
        (is_capped || self.freeze_left().is_none()).then_some("writes had waited long enough")
    }

    /// Returns once the leader is no longer transferring and the topology shows who leads then, or after the
    /// longest time that a transfer may take.
    pub(crate) async fn wait_for_in_flight(&self, cx: &Context, epoch: Epoch) {
        let deadline = Instant::now() + cx.settings.replication_timeout + cx.settings.leader_wait_timeout;
        // A transfer to the leader itself changes nothing, and is refused while another is in flight.
        let probe = StepDownRequest {
            partition_id: self.planned.partition.0,
            term: epoch.term,
            candidates: vec![epoch.node.0],
            ..StepDownRequest::default()
        };
        loop {
            let response = timeout(STEP_DOWN_MARGIN, cx.cluster.step_down(epoch.node, probe.clone())).await;
            match response.ok().and_then(Result::ok).map(|response| response.result()) {
                Some(StepDown::TransferInProgress) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Some(StepDown::TransferInProgress | StepDown::AlreadyLeader) => return,
                _ => break,
            }
        }
        cx.wait_for_successor(self.planned.partition, epoch).await;
    }

    /// An outcome with this result, and with what the attempts have cost so far.
    pub(crate) fn outcome(&self, result: PartitionResult, detail: String) -> Outcome {
        let PlannedPartition { reason, leader, desired, .. } = self.planned;
        let (frozen_us, phases) = (self.frozen_us, self.phases);
        Outcome {
            leader: None,
            desired,
            frozen_us,
            phases,
            ..Outcome::unmoved(result, reason, detail, leader)
        }
    }

    /// The final outcome of a step that the executor gives up: `failure`, unless the goal was reached after
    /// all.
    pub(crate) fn give_up(&self, cx: &Context, failure: Outcome, sent: Sent) -> Outcome {
        let planned = &self.planned;
        let leader = cx.leader(planned.partition);
        let success = leader.and_then(|leader| {
            // A partition that had no leader to ask has no candidates, but its desired leader may have been
            // elected.
            let was_elected =
                sent == Sent::No && planned.candidates.is_empty() && planned.desired == Some(leader);
            if was_elected { Some(self.success(cx, leader, sent)) } else { self.finished(cx, leader, sent) }
        });
        Outcome { leader, ..success.unwrap_or(failure) }
    }
}
