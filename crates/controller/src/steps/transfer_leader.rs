//! Handles one partition of a run: asks its leader to hand over, again if that may help, and checks the
//! topology before it believes anything. That is also how it finds what a gateway that died had requested,
//! and does not request it twice.
//!
//! By the time that its leader is asked, a partition may have one that its plan knew nothing about. Then it
//! is planned again: the new leader may be better than any that the plan would choose.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_cluster::topology::BrokerView;
use evenkeel_cluster::{FREEZE_MS_MAX, freeze_left};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::{Epoch, NodeId, PartitionId, could_not_connect};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::cluster::Cluster;
use crate::leader_poll::{Thoroughly, ask_leaders};
use crate::leader_reports::cluster_view;
use crate::planner::Reason;
use crate::runs::journal::Journal;
use crate::runs::limiter::{Turn, Turns};
use crate::runs::model::{Asked, outcome_of_plan};
use crate::runs::plan::{Outcome, PartitionResult, Phases, PlannedPartition, plan_of, result_of};
use crate::runs::request::RunSettings;
use crate::system_store::SystemStore;

/// Time beyond what the request allows for catching up and for the new leader: for probes, freezes, and
/// several candidates.
const STEP_DOWN_MARGIN: Duration = Duration::from_secs(10);
/// How long the published topology may take to show a new leader.
pub const LEADER_SHOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// A leader that hands over answers as soon as its successor leads; one that hangs never does.
const LAST_WORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the second attempt. It doubles before each later one, and is then cut at random to between
/// half and all of that.
const BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Hands over the partitions of a run.
pub struct Transfers {
    pub cluster: Arc<dyn Cluster>,
    pub settings: RunSettings,
    pub journal: Journal,
    pub turns: Turns,
    /// How long all transfers so far have held writes back.
    pub frozen_us: AtomicU64,
    /// Why the run was cancelled, once anybody has had to say so.
    pub cancelled_by: OnceCell<Halt>,
}

/// Why no more transfers may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    Cancelled,
    /// A pause cancels the run.
    Paused,
    BudgetSpent,
}

impl Halt {
    /// `planned` is the reason to move the partition.
    fn reason(self, planned: Reason) -> Reason {
        match self {
            Self::Cancelled => planned,
            Self::Paused => Reason::Paused,
            Self::BudgetSpent => Reason::BudgetSpent,
        }
    }

    fn what_happened(self) -> &'static str {
        match self {
            Self::Cancelled => "the run was cancelled",
            Self::Paused => "ownership was paused",
            Self::BudgetSpent => "the run's pauseBudget was spent",
        }
    }
}

/// What a partition's attempts have cost so far. Empty until a leader has reported.
#[derive(Clone, Copy, Default)]
struct Cost {
    frozen_us: Option<u64>,
    phases: Option<Phases>,
    /// Of the time that writes were held back, the part during which any of them may have waited.
    waited: Duration,
}

impl Cost {
    fn add(&mut self, outcome: &Outcome) {
        if let Some(us) = outcome.frozen_us {
            self.frozen_us = Some(self.frozen_us.unwrap_or(0).saturating_add(us));
        }
        if let Some(phases) = outcome.phases {
            self.phases = Some(self.phases.unwrap_or_default() + phases);
        }
    }

    /// How long another attempt may hold writes back, if there may be one.
    fn freeze_left(&self) -> Option<Duration> {
        freeze_left(Duration::from_millis(FREEZE_MS_MAX), self.waited)
    }
}

/// A partition, and the result of its attempts so far.
struct Tried {
    planned: PlannedPartition,
    asked: Asked,
    cost: Cost,
    attempt: u32,
    /// Somebody else was handing it over, and that has been waited for.
    has_waited: bool,
}

/// Who leads now.
enum Leading {
    /// A broker that is not wanted, in this epoch.
    Other(NodeId, Epoch),
    /// A broker that is wanted.
    Wanted(NodeId),
    Nobody,
}

impl Transfers {
    /// Hands a partition over, and returns how that ended. `asked` is about earlier owners of the run. `turn`
    /// is for the first attempt; each later one takes another.
    pub async fn hand_over(&self, planned: &PlannedPartition, asked: Asked, turn: Turn<'_>) -> Outcome {
        let cost = Cost::default();
        let tried = Tried { planned: planned.clone(), asked, cost, attempt: 1, has_waited: false };
        let outcome = self.attempts(tried, turn).await;
        Outcome { leader: self.leader_of(planned.partition), ..outcome }
    }

    fn leader_of(&self, partition: PartitionId) -> Option<NodeId> {
        self.cluster.topology().borrow().partition(partition)?.leader
    }

    /// The epoch in which somebody leads the partition.
    fn epoch_of(&self, partition: PartitionId) -> Option<Epoch> {
        let topology = self.cluster.topology().borrow();
        topology.partition(partition).and_then(|shown| shown.leader.and(shown.epoch))
    }

    fn primary_of(&self, partition: PartitionId) -> Option<NodeId> {
        self.cluster.topology().borrow().partition(partition)?.preferred_leader
    }

    /// Why no transfer may begin any more, if that is the case.
    pub fn halted(&self) -> Option<Halt> {
        let budget = self.settings.pause_budget.map(micros);
        if self.journal.cancelled.is_cancelled() {
            Some(Halt::Cancelled)
        } else if budget.is_some_and(|budget| self.frozen_us.load(Ordering::Relaxed) >= budget) {
            Some(Halt::BudgetSpent)
        } else {
            None
        }
    }

    /// The same for people, who have to know about a pause: until it ends, another run is refused.
    async fn explained(&self, halt: Halt) -> Halt {
        let cancelled_by = || async {
            let ownership = SystemStore::new(Arc::clone(&self.cluster)).ownership().await;
            if ownership.is_ok_and(|ownership| ownership.paused) { Halt::Paused } else { Halt::Cancelled }
        };
        match halt {
            Halt::Cancelled => *self.cancelled_by.get_or_init(cancelled_by).await,
            Halt::Paused | Halt::BudgetSpent => halt,
        }
    }

    /// Whether the plan knows nothing about the partition's leader, or it has none, or it might go to a
    /// broker that should no longer lead anything.
    pub fn is_out_of_date(&self, planned: &PlannedPartition) -> bool {
        let leader = self.leader_of(planned.partition);
        leader.is_none_or(|leader| !knows(planned, leader) || self.has_lost_a_candidate(planned))
    }

    /// Whether a broker that should take over has since been drained, or has damaged something.
    fn has_lost_a_candidate(&self, planned: &PlannedPartition) -> bool {
        let topology = self.cluster.topology().borrow();
        planned.candidates.iter().any(|node| topology.broker(*node).is_some_and(BrokerView::is_deprioritized))
    }

    /// Whether the partition had to leave this broker because it was drained, which it no longer is.
    fn may_keep(&self, planned: &PlannedPartition, leader: NodeId) -> bool {
        let topology = self.cluster.topology().borrow();
        // A broker that has stopped no longer says that it is stopping.
        let may_lead = topology
            .broker(leader)
            .is_some_and(|broker| broker.reachable && !broker.stopping && !broker.is_deprioritized());
        may_lead && planned.reason == Reason::Drained && planned.leader == Some(leader)
    }

    /// Returns once somebody leads the partition, or at this time at the latest.
    pub async fn until_led(&self, partition: PartitionId, at_the_latest: Instant) {
        let mut topology = self.cluster.topology().clone();
        let led = topology.wait_for(|view| view.partition(partition).is_some_and(|p| p.leader.is_some()));
        let _ = timeout_at(at_the_latest, led).await;
    }

    /// What to do with these partitions, as things are now.
    pub async fn plan_anew(&self, partitions: BTreeSet<PartitionId>) -> Vec<PlannedPartition> {
        let latest = ask_leaders(&*self.cluster, Thoroughly::No).await;
        let view = self.cluster.topology().borrow().clone();
        plan_of(partitions, &view, &cluster_view(&view, &latest), &self.settings)
    }

    async fn attempts<'a>(&'a self, mut tried: Tried, mut turn: Turn<'a>) -> Outcome {
        loop {
            let (outcome, epoch) = match turn.take(self.attempt(&mut tried)).await {
                ControlFlow::Break(outcome) => return outcome,
                ControlFlow::Continue(failed) => failed,
            };
            let Tried { planned, asked, cost, attempt, .. } = &mut tried;
            tracing::debug!(partition = %planned.partition, attempt, "{}", outcome.detail);
            // All of this happens without a turn, which others can use meanwhile.
            if outcome.result == PartitionResult::TransferInProgress {
                // Whoever asked for it may be gone, and anything reported now would soon be wrong.
                self.until_transferred(planned.partition, epoch).await;
            } else {
                self.pause_before(planned, epoch, *attempt).await;
            }
            turn = loop {
                if self.halted().is_none() && matches!(self.leading(planned, *asked).await, Leading::Nobody) {
                    return leaderless(planned, *cost);
                }
                // Get in line behind those that wait for their turn: what took long once may do so again.
                let next = self.turns.next().await;
                // The leader may have gone in the meantime.
                if self.halted().is_some() || self.leader_of(planned.partition).is_some() {
                    break next;
                }
            };
            if let Some(halt) = self.halted() {
                let halt = self.explained(halt).await;
                let detail = format!("{}; not tried again, for {}", outcome.detail, halt.what_happened());
                let reason = Some(halt.reason(planned.reason));
                let stopped = Outcome { result: PartitionResult::Cancelled, reason, detail, ..outcome };
                return self.last_look(planned, stopped, Asked::Yes);
            }
            *attempt += 1;
        }
    }

    /// Returns once the leader of this epoch is no longer handing the partition over and it is known who
    /// leads then, or once that has taken longer than a transfer may.
    async fn until_transferred(&self, partition: PartitionId, epoch: Epoch) {
        let until = Instant::now() + self.settings.replication_timeout + self.settings.leader_wait_timeout;
        let leader = epoch.node;
        loop {
            // Ask it to keep the partition. It confirms that, unless another broker has been told to take it.
            let keep = StepDownRequest {
                partition_id: partition.0,
                term: epoch.term,
                candidates: vec![leader.0],
                ..StepDownRequest::default()
            };
            match timeout(STEP_DOWN_MARGIN, self.cluster.step_down(leader, keep)).await {
                Ok(Ok(answer)) if answer.result() == StepDown::TransferInProgress => {
                    if Instant::now() >= until {
                        return;
                    }
                    sleep(BACKOFF).await;
                }
                Ok(Ok(answer)) if answer.result() == StepDown::AlreadyLeader => return,
                _ => break,
            }
        }
        self.leader_after(partition, epoch).await;
    }

    /// Makes one attempt. Breaks with the outcome of the partition's transfer, or, if there should be another
    /// attempt, continues with the outcome and the epoch of this one.
    async fn attempt(&self, tried: &mut Tried) -> ControlFlow<Outcome, (Outcome, Epoch)> {
        let Tried { planned, asked, cost, attempt, has_waited } = tried;
        let (leader, epoch) = match self.leading(planned, *asked).await {
            Leading::Wanted(node) => return ControlFlow::Break(self.arrived(planned, node, *asked, *cost)),
            Leading::Nobody => return ControlFlow::Break(leaderless(planned, *cost)),
            Leading::Other(node, epoch) => (node, epoch),
        };
        let mut outcome = match self.not_to_be_asked(planned, leader).await {
            Some(outcome) => outcome,
            None => {
                self.journal.until_owned().await;
                // What a gateway that died had begun is seen through, whatever has been cancelled.
                let is_begun = *asked == Asked::Yes && *attempt == 1;
                // Waiting for a leader, or planning again, may have taken long.
                if let Some(halt) = self.halted().filter(|_| !is_begun) {
                    let stopped = self.stopped(planned, halt, *asked).await;
                    let Cost { frozen_us, phases, .. } = *cost;
                    return ControlFlow::Break(Outcome { frozen_us, phases, ..stopped });
                }
                *asked = Asked::Yes;
                self.ask(planned, leader, epoch, cost).await
            }
        };
        self.frozen_us.fetch_add(outcome.frozen_us.unwrap_or(0), Ordering::Relaxed);
        cost.add(&outcome);
        (outcome.frozen_us, outcome.phases) = (cost.frozen_us, cost.phases);
        if let (PartitionResult::Transferred, Some(to)) = (outcome.result, outcome.to) {
            match self.leader_after(planned.partition, epoch).await {
                Some(shown) if shown == to => return ControlFlow::Break(outcome.judged()),
                shown => outcome = taken_away(planned, to, shown, *cost),
            }
        }
        let may_wait = cost.freeze_left().is_some();
        // Waiting for somebody else's transfer is no attempt. Doing so once is enough.
        *has_waited |= outcome.result == PartitionResult::TransferInProgress;
        let attempts_max = self.settings.transfer_attempts_max.saturating_add((*has_waited).into());
        let is_retried = outcome.result.is_worth_a_retry() && *attempt < attempts_max;
        if is_retried && may_wait {
            // Others begin in the meantime, and only a few may be without a leader at once.
            self.until_led(planned.partition, Instant::now() + LEADER_SHOWN_TIMEOUT).await;
            return ControlFlow::Continue((outcome, epoch));
        }
        if is_retried {
            outcome.detail.push_str("; not tried again, since writes had waited long enough");
        }
        if outcome.result == PartitionResult::LeaderChanged {
            self.leader_after(planned.partition, epoch).await;
        }
        ControlFlow::Break(self.last_look(planned, outcome, Asked::Yes))
    }

    /// Plans the partition again if it has another leader than the plan knew, or if the plan names a broker
    /// that should no longer lead anything. If there is nobody to whom this leader should hand over, returns
    /// what to say about that.
    async fn not_to_be_asked(&self, planned: &mut PlannedPartition, leader: NodeId) -> Option<Outcome> {
        if self.may_keep(planned, leader) {
            let detail = format!("broker {leader} may lead again, and keeps partition {}", planned.partition);
            let kept = ended(PartitionResult::AlreadyLeader, planned, detail, Cost::default());
            return Some(Outcome { reason: Some(Reason::AlreadyLeader), desired: Some(leader), ..kept });
        }
        // A candidate that leads may be better than those listed before it: the previous leader had recently
        // asked it in vain.
        let is_as_planned = planned.leader == Some(leader) && !planned.candidates.is_empty();
        if is_as_planned && !self.has_lost_a_candidate(planned) {
            return None;
        }
        let anew = self.plan_anew([planned.partition].into()).await;
        *planned = anew.into_iter().next()?;
        if planned.leader != Some(leader) {
            let detail = format!("broker {leader} led partition {} only for a moment", planned.partition);
            return Some(ended(PartitionResult::LeaderChanged, planned, detail, Cost::default()));
        }
        outcome_of_plan(planned)
    }

    /// What to say about a partition whose leader is not asked any more. A gateway that has hung since may
    /// have `asked` it, so that it may still be handing over, and what is said has to stay true.
    pub async fn stopped(&self, planned: &PlannedPartition, halt: Halt, asked: Asked) -> Outcome {
        if asked != Asked::No
            && let Some(epoch) = self.epoch_of(planned.partition)
        {
            self.until_transferred(planned.partition, epoch).await;
        }
        let halt = self.explained(halt).await;
        let why = halt.what_happened();
        let detail = format!("partition {} stays as it is: {why} before its turn", planned.partition);
        let stopped = ended(PartitionResult::Cancelled, planned, detail, Cost::default());
        self.last_look(planned, Outcome { reason: Some(halt.reason(planned.reason)), ..stopped }, asked)
    }

    /// Corrects the outcome by who leads in the end: leadership may have reached a wanted broker after all.
    fn last_look(&self, planned: &PlannedPartition, outcome: Outcome, asked: Asked) -> Outcome {
        let leader = self.leader_of(planned.partition);
        // If there was nobody to ask, there are no candidates.
        let nobody_to_ask = asked == Asked::No && planned.candidates.is_empty();
        let is_at_home = |leader: NodeId| nobody_to_ask && planned.desired == Some(leader);
        let wanted = leader.filter(|leader| is_at_home(*leader) || is_arrival(planned, *leader, asked));
        let outcome = match wanted {
            Some(leader) => {
                let cost = Cost { frozen_us: outcome.frozen_us, phases: outcome.phases, ..Cost::default() };
                self.arrived(planned, leader, asked, cost)
            }
            None => outcome,
        };
        Outcome { leader, ..outcome }
    }

    /// A partition that a wanted broker leads. An election may have done that, too: the run says that it moved
    /// the partition only if it asked for that. If nobody can tell any more, it did so unless the previous
    /// leader's broker is gone, because nothing else takes a partition from a leader that is well.
    fn arrived(&self, planned: &PlannedPartition, node: NodeId, asked: Asked, cost: Cost) -> Outcome {
        let partition = planned.partition;
        let is_well = |leader| {
            let topology = self.cluster.topology().borrow();
            topology.broker(leader).is_some_and(|broker| broker.reachable && !broker.stopping)
        };
        let was_asked = match asked {
            Asked::No => false,
            Asked::Perhaps => planned.leader.is_some_and(is_well),
            Asked::Yes => true,
        };
        let (result, detail) = if was_asked && planned.leader != Some(node) {
            let from =
                planned.leader.map_or_else(|| "nobody".to_owned(), |leader| format!("broker {leader}"));
            (
                PartitionResult::Transferred,
                format!("partition {partition} moved from {from} to broker {node}"),
            )
        } else {
            (PartitionResult::AlreadyLeader, format!("broker {node} leads partition {partition} by now"))
        };
        let arrived = Outcome { to: Some(node), ..ended(result, planned, detail, cost) };
        match result {
            PartitionResult::Transferred => arrived.in_hindsight(planned, None, &[]).judged(),
            _ => arrived,
        }
    }

    /// Returns who leads now. Waits for a leader as long as the request allows.
    async fn leading(&self, planned: &PlannedPartition, asked: Asked) -> Leading {
        let mut topology = self.cluster.topology().clone();
        let led =
            topology.wait_for(|view| view.partition(planned.partition).is_some_and(|p| p.leader.is_some()));
        // What is under way when a run is cancelled is seen through.
        let cancelled_for_long = async {
            self.journal.cancelled.cancelled().await;
            sleep(LEADER_SHOWN_TIMEOUT).await;
        };
        let shown = tokio::select! {
            led = timeout(self.settings.leader_wait_timeout, led) => led.ok().and_then(Result::ok),
            () = cancelled_for_long => None,
        };
        let Some(view) = shown else { return Leading::Nobody };
        let seen = view.partition(planned.partition).and_then(|p| p.leader.zip(p.epoch));
        match seen {
            None => Leading::Nobody,
            Some((leader, _)) if is_arrival(planned, leader, asked) => Leading::Wanted(leader),
            Some((leader, epoch)) => Leading::Other(leader, epoch),
        }
    }

    async fn ask(
        &self,
        planned: &PlannedPartition,
        leader: NodeId,
        epoch: Epoch,
        cost: &mut Cost,
    ) -> Outcome {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let settings = &self.settings;
        let request = StepDownRequest {
            partition_id: planned.partition.0,
            term: epoch.term,
            candidates: planned.candidates.iter().map(|node| node.0).collect(),
            lag_bytes_max: Some(settings.replication_lag_bytes_max),
            catch_up_ms: Some(millis(settings.replication_timeout)),
            leader_wait_ms: Some(millis(settings.leader_wait_timeout)),
            freeze_ms_max: cost.freeze_left().map(millis),
        };
        let each = settings.replication_timeout + settings.leader_wait_timeout;
        let patience = each * u32::try_from(planned.candidates.len()).unwrap_or(1) + STEP_DOWN_MARGIN;
        let mut topology = self.cluster.topology().clone();
        let followed = async {
            // A closed topology means that the gateway stops.
            let _ = topology
                .wait_for(|view| {
                    let partition = view.partition(planned.partition);
                    partition.and_then(|p| p.leader_after(epoch)).is_some_and(|now| now != leader)
                })
                .await;
            sleep(LAST_WORD_TIMEOUT).await;
        };
        let answered = tokio::select! {
            answered = timeout(patience, self.cluster.step_down(leader, request)) => answered,
            () = followed => {
                let detail = format!("its leader, broker {leader}, says nothing, and another one leads since");
                return silent_leader(PartitionResult::NoResponse, planned, detail);
            }
        };
        match answered {
            Err(_) => {
                let detail =
                    format!("its leader, broker {leader}, did not answer within {} s", patience.as_secs());
                silent_leader(PartitionResult::NoResponse, planned, detail)
            }
            Ok(Err(status)) => {
                let (result, what) = match could_not_connect(&status) {
                    true => (PartitionResult::Unreachable, "could not be connected to"),
                    false => (PartitionResult::NoResponse, "was asked and did not answer"),
                };
                let detail = format!("its leader, broker {leader}, {what} ({})", status.message());
                silent_leader(result, planned, detail)
            }
            Ok(Ok(answer)) => {
                if !answer.idle {
                    cost.waited += Duration::from_micros(answer.frozen_us);
                }
                let (result, reason) = result_of(answer.result(), planned.reason);
                let transferred = answer.result() == StepDown::Transferred;
                let outcome = Outcome {
                    result,
                    reason: reason.or(Some(planned.reason)),
                    frozen_us: Some(answer.frozen_us).filter(|us| transferred || *us > 0),
                    phases: answer.phases.map(Phases::from),
                    from: answer.from.map(NodeId).or(Some(leader)),
                    to: answer.to.map(NodeId),
                    leader: None,
                    desired: planned.desired,
                    detail: if answer.detail.is_empty() { planned.detail.clone() } else { answer.detail },
                };
                if !transferred {
                    return outcome;
                }
                outcome.in_hindsight(planned, self.primary_of(planned.partition), &answer.passed_over)
            }
        }
    }

    /// Who leads after this epoch, once the topology shows anybody, so that a run's result never contradicts
    /// it.
    async fn leader_after(&self, partition: PartitionId, before: Epoch) -> Option<NodeId> {
        let mut topology = self.cluster.topology().clone();
        let shown = topology
            .wait_for(|view| view.partition(partition).is_some_and(|p| p.leader_after(before).is_some()));
        let shown = timeout(LEADER_SHOWN_TIMEOUT, shown).await.ok()?.ok()?;
        shown.partition(partition)?.leader
    }

    /// Pauses before another attempt. A change of leadership ends the pause, and so does the end of the run.
    async fn pause_before(&self, planned: &PlannedPartition, before: Epoch, attempt: u32) {
        let pause = BACKOFF.saturating_mul(1 << (attempt - 1).min(5)).min(BACKOFF_MAX);
        let until = Instant::now() + pause.mul_f64(0.5 + rand::random::<f64>() / 2.0);
        let mut topology = self.cluster.topology().clone();
        let changed = topology.wait_for(|view| {
            view.partition(planned.partition).is_some_and(|p| p.leader_after(before).is_some())
        });
        tokio::select! {
            // Nothing can be done about a topology that has ended: the gateway stops.
            _ = timeout_at(until, changed) => {}
            () = self.journal.cancelled.cancelled() => {}
        }
    }
}

/// Whether the plan says what to do if this broker leads the partition.
fn knows(planned: &PlannedPartition, leader: NodeId) -> bool {
    let is_known = planned.leader == Some(leader) || planned.candidates.contains(&leader);
    is_known && !planned.candidates.is_empty()
}

/// Whether the candidate that should lead does. The next best may have been elected without anybody asking
/// the one that should. Any candidate will do only if the partition had to leave its broker, whoever took it.
fn is_arrival(planned: &PlannedPartition, leader: NodeId, asked: Asked) -> bool {
    let any_will_do = asked == Asked::Yes && planned.reason == Reason::Drained;
    planned.candidates.contains(&leader) && (any_will_do || planned.desired == Some(leader))
}

fn leaderless(planned: &PlannedPartition, cost: Cost) -> Outcome {
    let detail = "the partition has no leader; wait for its election".to_owned();
    Outcome { reason: Some(Reason::NoLeader), ..ended(PartitionResult::NoLeader, planned, detail, cost) }
}

fn silent_leader(result: PartitionResult, planned: &PlannedPartition, detail: String) -> Outcome {
    Outcome { reason: Some(Reason::NoLeader), ..ended(result, planned, detail, Cost::default()) }
}

/// A transfer that the leader reported, though the topology shows something else.
fn taken_away(planned: &PlannedPartition, to: NodeId, shown: Option<NodeId>, cost: Cost) -> Outcome {
    let since = shown.map_or_else(
        || "it has not been seen to lead since".to_owned(),
        |node| format!("broker {node} leads it since"),
    );
    let detail = format!("partition {} moved to broker {to}, and {since}", planned.partition);
    ended(PartitionResult::LeaderChanged, planned, detail, cost)
}

fn ended(result: PartitionResult, planned: &PlannedPartition, detail: String, cost: Cost) -> Outcome {
    let Cost { frozen_us, phases, .. } = cost;
    let (reason, from, desired) = (Some(planned.reason), planned.leader, planned.desired);
    Outcome { result, reason, detail, from, to: None, leader: None, desired, frozen_us, phases }
}

pub fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
