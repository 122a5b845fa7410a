//! Drives one leader transfer through its attempts.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::{Backoff, Epoch, PartitionId};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use super::limiter::{Limiter, Permit};
use super::model::RunHead;
use crate::jobs::Journal;
use crate::planner::Reason;
use crate::steps::outcome::{Outcome, PartitionResult};
use crate::steps::{Attempt, Context, Sent, TOPOLOGY_TIMEOUT, TransferLeader};
use crate::system_store::SystemStore;

/// Backoff before the second attempt. It doubles with each attempt, and jitter takes off up to half.
const BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Why no more steps may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Halt {
    /// By an operator, or by a pause.
    Cancelled,
    BudgetSpent,
}

/// Runs the steps of one run.
pub(super) struct StepRunner {
    pub(super) cx: Context,
    pub(super) limiter: Limiter,
    journal: Journal<RunHead>,
    /// Whether a pause cancelled the run. Read when it is first needed.
    is_paused: OnceCell<bool>,
}

/// A step, and how far its attempts have got.
struct Running {
    step: TransferLeader,
    sent: Sent,
    /// Counts from 1.
    attempt: u32,
    /// An attempt found somebody else's command in flight. The first such attempt does not count.
    has_waited: bool,
}

impl StepRunner {
    pub(super) fn new(cx: Context, limiter: Limiter, journal: Journal<RunHead>) -> Self {
        Self { cx, limiter, journal, is_paused: OnceCell::new() }
    }

    pub(super) fn halt(&self) -> Option<Halt> {
        if self.journal.cancelled.is_cancelled() {
            Some(Halt::Cancelled)
        } else {
            self.cx.is_budget_spent().then_some(Halt::BudgetSpent)
        }
    }

    /// Runs a step to its outcome. `sent` is about previous owners of the run. `permit` is for the first
    /// attempt.
    pub(super) async fn run<'a>(
        &'a self,
        step: TransferLeader,
        sent: Sent,
        mut permit: Permit<'a>,
    ) -> Outcome {
        let partition = step.planned().partition;
        let mut running = Running { step, sent, attempt: 1, has_waited: false };
        let outcome = loop {
            let (failure, epoch) = match self.attempt(&mut running).await {
                ControlFlow::Break(outcome) => break outcome,
                ControlFlow::Continue(failed) => failed,
            };
            drop(permit);
            tracing::debug!(%partition, attempt = running.attempt, "{}", failure.detail);
            let step = &running.step;
            if failure.result == PartitionResult::TransferInProgress {
                // Its sender may be gone, and any outcome reported now would soon be wrong.
                step.wait_for_in_flight(&self.cx, epoch).await;
            } else {
                self.back_off(partition, epoch, running.attempt).await;
            }
            let Some(next) = self.permit_for_retry(partition).await else { break leaderless(step) };
            permit = next;
            if let Some(halt) = self.halt() {
                let (reason, why) = self.explain(halt, step).await;
                let detail = format!("{}; not retried because {why}", failure.detail);
                let halted = Outcome { result: PartitionResult::Cancelled, reason, detail, ..failure };
                break step.give_up(&self.cx, halted, Sent::Yes);
            }
            running.attempt += 1;
        };
        Outcome { leader: self.cx.leader(partition), ..outcome }
    }

    /// Makes one attempt. Breaks with the step's outcome, or continues with a failure to retry and its epoch.
    async fn attempt(&self, running: &mut Running) -> ControlFlow<Outcome, (Outcome, Epoch)> {
        let (cx, Running { step, sent, attempt, has_waited }) = (&self.cx, running);
        let partition = step.planned().partition;
        let Some(epoch) = self.wait_for_leader(partition).await else {
            return ControlFlow::Break(leaderless(step));
        };
        if let Some(outcome) = step.finished(cx, epoch.node, *sent) {
            return ControlFlow::Break(outcome);
        }
        let mut failure = match step.check(cx, epoch.node).await {
            Err(failure) => *failure,
            Ok(()) => {
                self.journal.confirm_ownership().await;
                // The waits above may have been long. But a step that a previous owner began is finished in
                // any case.
                let is_resumed = *sent == Sent::Yes && *attempt == 1;
                if let Some(halt) = self.halt().filter(|_| !is_resumed) {
                    return ControlFlow::Break(self.skip(step, halt, *sent).await);
                }
                *sent = Sent::Yes;
                match step.send(cx, epoch).await {
                    Attempt::Finished(outcome) => return ControlFlow::Break(outcome),
                    Attempt::Failed(failure) => failure,
                }
            }
        };
        *has_waited |= failure.result == PartitionResult::TransferInProgress;
        let attempts_max = cx.settings.transfer_attempts_max.saturating_add((*has_waited).into());
        if failure.result.is_retryable() && *attempt < attempts_max {
            let Some(veto) = step.retry_veto(cx) else {
                // Keep the permit until there is a leader, so that only a few partitions are leaderless at
                // once.
                cx.wait_for_leader(partition, None, Instant::now() + TOPOLOGY_TIMEOUT).await;
                return ControlFlow::Continue((failure, epoch));
            };
            failure.detail = format!("{}; not retried because {veto}", failure.detail);
        }
        if failure.result == PartitionResult::LeaderChanged {
            cx.wait_for_successor(partition, epoch).await;
        }
        ControlFlow::Break(step.give_up(cx, failure, Sent::Yes))
    }

    /// The outcome of a step that is not sent because of `halt`. If it may have been sent before, this waits
    /// for that command first, so that the outcome stays true.
    pub(super) async fn skip(&self, step: &TransferLeader, halt: Halt, sent: Sent) -> Outcome {
        let partition = step.planned().partition;
        if sent != Sent::No
            && let Some(epoch) = self.cx.epoch(partition)
        {
            step.wait_for_in_flight(&self.cx, epoch).await;
        }
        let (reason, why) = self.explain(halt, step).await;
        let detail = format!("partition {partition} stays as it is: {why} before its turn");
        step.give_up(&self.cx, Outcome { reason, ..step.outcome(PartitionResult::Cancelled, detail) }, sent)
    }

    /// The reason and the words for a halt. Operators need to know about a pause, since it also refuses the
    /// next run.
    async fn explain(&self, halt: Halt, step: &TransferLeader) -> (Option<Reason>, &'static str) {
        if halt == Halt::BudgetSpent {
            return (Some(Reason::BudgetSpent), "the run's pauseBudget was spent");
        }
        let read = || async {
            let ownership = SystemStore::new(Arc::clone(&self.cx.cluster)).ownership().await;
            ownership.is_ok_and(|ownership| ownership.paused)
        };
        if *self.is_paused.get_or_init(read).await {
            (Some(Reason::Paused), "ownership was paused")
        } else {
            (Some(step.planned().reason), "the run was cancelled")
        }
    }

    /// Waits for a leader as long as the run allows. After a cancellation it waits only for a transfer in
    /// flight.
    async fn wait_for_leader(&self, partition: PartitionId) -> Option<Epoch> {
        let deadline = Instant::now() + self.cx.settings.leader_wait_timeout;
        let cancelled = async {
            self.journal.cancelled.cancelled().await;
            sleep(TOPOLOGY_TIMEOUT).await;
        };
        tokio::select! {
            epoch = self.cx.wait_for_leader(partition, None, deadline) => epoch,
            () = cancelled => None,
        }
    }

    /// Queues behind the other steps, since a step that was slow may be slow again. Waits for a leader
    /// without holding a permit, and returns `None` if there is none in time.
    async fn permit_for_retry(&self, partition: PartitionId) -> Option<Permit<'_>> {
        loop {
            if self.halt().is_none() {
                self.wait_for_leader(partition).await?;
            }
            let permit = self.limiter.acquire().await;
            if self.halt().is_some() || self.cx.leader(partition).is_some() {
                return Some(permit);
            }
        }
    }

    /// Ends early if the leader changes or the run is cancelled.
    async fn back_off(&self, partition: PartitionId, epoch: Epoch, attempt: u32) {
        let deadline =
            Instant::now() + Backoff::new(BACKOFF, BACKOFF_MAX).delay_after(attempt - 1, rand::random());
        tokio::select! {
            _ = self.cx.wait_for_leader(partition, Some(epoch), deadline) => {}
            () = self.journal.cancelled.cancelled() => {}
        }
    }
}

fn leaderless(step: &TransferLeader) -> Outcome {
    let detail = "the partition has no leader; wait for its election".to_owned();
    Outcome { reason: Some(Reason::NoLeader), ..step.outcome(PartitionResult::NoLeader, detail) }
}
