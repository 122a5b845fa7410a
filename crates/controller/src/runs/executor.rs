//! Carries out a run: hands over its partitions, each in its turn.
//!
//! Partitions come last if the plan had to leave them open, or if they have lost their leader by their turn,
//! mostly because a broker has just died or come back. If nobody leads a partition, an election may be under
//! way, and the run waits for that as long as the request allows. A target that cannot be reached, or that
//! its leader does not hear, may recover in a moment. Each of these partitions is planned again as soon as
//! that is possible.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::PartitionId;
use futures::StreamExt;
use futures::stream::iter;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::settling::Settling;
use crate::cluster::Cluster;
use crate::metric_definitions;
use crate::planner::Reason;
use crate::runs::journal::{Journal, Lost};
use crate::runs::limiter::Turns;
use crate::runs::model::{Asked, Run, Transition, outcome_of_plan};
use crate::runs::plan::{Outcome, PlannedPartition, RunResult};
use crate::steps::transfer_leader::{LEADER_SHOWN_TIMEOUT, Transfers, micros};

/// One in this many partitions may be without a leader for a moment, and at least one in any case.
const PARTITIONS_PER_TRANSFER: u32 = 100;
/// How many partitions are journalled as next before their turn comes. That way their turn need not wait for
/// the journal, and one write holds many of them.
const JOURNALLED_AHEAD: usize = 16;

/// How often to look at partitions that have yet to settle.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// A run that this gateway is carrying out.
pub struct Execution<'a> {
    run: &'a Run,
    /// When this gateway began with it.
    began: Instant,
    journal: &'a Journal,
    stopping: &'a CancellationToken,
    transfers: Transfers,
    at_once_max: u32,
    outcomes: Mutex<BTreeMap<PartitionId, Outcome>>,
    /// Partitions that had no leader at their turn, or one about which the plan knew nothing. They wait until
    /// the others are done with. `None` once nothing is put off any more.
    put_off: Mutex<Option<Vec<PlannedPartition>>>,
}

impl<'a> Execution<'a> {
    /// `stopping` means that this gateway leaves the run to another one.
    pub fn new(
        run: &'a Run,
        journal: &'a Journal,
        cluster: Arc<dyn Cluster>,
        stopping: &'a CancellationToken,
    ) -> Self {
        let settings = run.head.settings.clone();
        let partitions_count = cluster.topology().borrow().partitions_count;
        let at_once_max = at_once_max(settings.concurrent_max, partitions_count);
        Self {
            run,
            began: Instant::now(),
            journal,
            stopping,
            transfers: Transfers {
                cluster,
                settings,
                journal: journal.clone(),
                turns: Turns::new(run.plan.len(), at_once_max),
                frozen_us: AtomicU64::new(micros(run.frozen())),
                cancelled_by: OnceCell::new(),
            },
            at_once_max,
            outcomes: Mutex::default(),
            put_off: Mutex::new(Some(Vec::new())),
        }
    }

    /// Returns how the run ended, and how many partitions took part. `None` if this gateway stops and leaves
    /// it to another one.
    pub async fn carry_out(self) -> Result<Option<(RunResult, usize)>, Lost> {
        let run = self.run;
        let open = run.plan.iter().filter(|planned| run.outcome(planned.partition).is_none()).cloned();
        let (unsettled, mut settled): (Vec<_>, Vec<_>) = open.partition(PlannedPartition::is_unsettled);
        settled.sort_by_key(|planned| run.asked(planned.partition) == Asked::No);
        self.hand_over(settled).await;
        self.see_settled(unsettled).await;

        let mut ended = run.clone();
        for (partition, outcome) in std::mem::take(&mut *self.outcomes.lock()) {
            ended.take(Transition::Ended(partition, outcome));
        }
        if run.plan.iter().any(|planned| ended.outcome(planned.partition).is_none()) {
            // Partitions are left out only if this gateway stops, or if the journal is lost.
            if !self.stopping.is_cancelled() {
                return Err(Lost);
            }
            self.journal.release().await?;
            return Ok(None);
        }
        // If the system group has to be waited for, wait now: leaders may change in the meantime, and the
        // result must be true when it is stored.
        self.journal.beat().await?;
        for (partition, outcome) in overtaken_at_the_end(&*self.transfers.cluster, &ended).await {
            tracing::warn!(run = run.head.id, %partition, result = outcome.result.name(), "{}", outcome.detail);
            let transition = Transition::Ended(partition, outcome);
            self.journal.note(transition.clone()).await?;
            ended.take(transition);
        }
        let result = ended.end(SystemTime::now(), self.journal.cancelled.is_cancelled());
        self.journal.finish(ended.head).await?;
        Ok(Some((result, run.plan.len())))
    }

    /// Plans partitions again until what held them up is gone, or has lasted long enough to be reported. All
    /// leaders are waited for together: since the run began, or since partitions were put off.
    async fn see_settled(&self, mut unsettled: Vec<PlannedPartition>) {
        let patience = self.transfers.settings.leader_wait_timeout;
        let mut leaders_by = self.began + patience;
        let mut topology = self.transfers.cluster.topology().clone();
        let mut settling = Settling::default();
        for planned in &unsettled {
            settling.believes(planned, self.began);
        }
        loop {
            // The others are where they should be by now, so all of them together end up as the policy wants.
            let put_off = self.put_off.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if !put_off.is_empty() {
                leaders_by = Instant::now() + patience;
                unsettled.extend(put_off);
            }
            if unsettled.is_empty() || self.transfers.halted().is_some() {
                break;
            }
            let any_led =
                topology.wait_for(|view| unsettled.iter().any(|planned| is_led(view, planned.partition)));
            tokio::select! {
                biased;
                () = self.journal.cancelled.cancelled() => break,
                () = self.stopping.cancelled() => break,
                shown = any_led => if shown.is_err() { break },
                () = sleep_until(leaders_by) => {}
            }
            let partitions = unsettled.iter().map(|planned| planned.partition).collect();
            let planned = self.transfers.plan_anew(partitions).await;
            let now = Instant::now();
            // A partition that gets a leader in time is planned, even if it takes another second to settle.
            let is_given_up =
                |planned: &PlannedPartition| planned.reason == Reason::NoLeader && now >= leaders_by;
            let (clear, open): (Vec<_>, _) = planned
                .into_iter()
                .partition(|planned| settling.believes(planned, now) || is_given_up(planned));
            if clear.is_empty() {
                sleep(LOOK_INTERVAL).await;
            }
            unsettled = open;
            self.hand_over(clear).await;
        }
        // Only a run that was stopped has any left.
        *self.put_off.lock() = None;
        unsettled.iter_mut().for_each(|planned| planned.result = None);
        self.hand_over(unsettled).await;
    }

    async fn hand_over(&self, partitions: Vec<PlannedPartition>) {
        let at_once = self.at_once_max as usize + JOURNALLED_AHEAD;
        iter(partitions).for_each_concurrent(at_once, |planned| self.see_and_tell(planned)).await;
    }

    async fn see_and_tell(&self, planned: PlannedPartition) {
        // Losing the journal ends the whole run.
        let Ok(Some(outcome)) = self.see_through(&planned).await else { return };
        told(self.run.head.id, &planned, &outcome);
        self.outcomes.lock().insert(planned.partition, outcome.clone());
        let _ = self.journal.note(Transition::Ended(planned.partition, outcome)).await;
    }

    /// Returns what becomes of a partition; `None` if that is left to another gateway, or to later.
    async fn see_through(&self, planned: &PlannedPartition) -> Result<Option<Outcome>, Lost> {
        if self.stopping.is_cancelled() {
            return Ok(None);
        }
        if let Some(outcome) = outcome_of_plan(planned) {
            return Ok(Some(outcome));
        }
        let asked = self.run.asked(planned.partition);
        if asked != Asked::No {
            // A gateway that has died since may have asked its leader. Then another broker is about to lead,
            // or the same one again. There may be many such partitions, and all are waited for together.
            self.transfers.until_led(planned.partition, self.began + LEADER_SHOWN_TIMEOUT).await;
        }
        if let Some(stopped) = self.stopped(planned).await {
            return Ok(Some(stopped));
        }
        if asked == Asked::No {
            self.journal.write(Transition::Next(planned.partition)).await?;
        }
        let turn = self.transfers.turns.next().await;
        if self.stopping.is_cancelled() {
            return Ok(None);
        }
        if let Some(stopped) = self.stopped(planned).await {
            return Ok(Some(stopped));
        }
        if self.transfers.is_out_of_date(planned)
            && let Some(put_off) = &mut *self.put_off.lock()
        {
            put_off.push(planned.clone());
            return Ok(None);
        }
        self.journal.note(Transition::Begun(planned.partition)).await?;
        Ok(Some(self.transfers.hand_over(planned, asked, turn).await))
    }

    /// Why the partition's turn will not come any more. What a gateway that died had begun is seen through;
    /// what it only may have begun is waited for if it is under way.
    async fn stopped(&self, planned: &PlannedPartition) -> Option<Outcome> {
        let asked = self.run.asked(planned.partition);
        let halt = self.transfers.halted().filter(|_| asked != Asked::Yes)?;
        Some(self.transfers.stopped(planned, halt, asked).await)
    }
}

/// See [`Run::overtaken`].
pub async fn overtaken_at_the_end(cluster: &dyn Cluster, ended: &Run) -> Vec<(PartitionId, Outcome)> {
    // There may be a leader that is not shown yet, say because its broker has only just been reconnected.
    let mut topology = cluster.topology().clone();
    let all_led = topology
        .wait_for(|view| ended.overtaken(view).iter().all(|(_, overtaken)| overtaken.leader.is_some()));
    let _ = timeout(LEADER_SHOWN_TIMEOUT, all_led).await;
    ended.overtaken(&topology.borrow())
}

/// How many partitions may be handed over at once, given how many were requested.
fn at_once_max(asked_for: u32, partitions_count: u32) -> u32 {
    asked_for.min((partitions_count / PARTITIONS_PER_TRANSFER).max(1))
}

/// Whether the partition has a leader that can be asked about it.
fn is_led(topology: &Topology, partition: PartitionId) -> bool {
    let leader = topology.partition(partition).and_then(|partition| partition.leader);
    leader.and_then(|leader| topology.broker(leader)).is_some_and(|broker| broker.reachable)
}

fn told(run: u64, planned: &PlannedPartition, outcome: &Outcome) {
    metric_definitions::rebalance_partition_results(outcome.result.name()).increment(1);
    if let Some(us) = outcome.frozen_us {
        metric_definitions::rebalance_gap_seconds().record(Duration::from_micros(us));
    }
    tracing::info!(
        run,
        partition = %planned.partition,
        result = outcome.result.name(),
        from = ?outcome.from.map(|node| node.0),
        to = ?outcome.to.map(|node| node.0),
        "{}", outcome.detail
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_hundred_partitions_one_at_a_time_is_handed_over_however_many_are_asked_for() {
        let table = [(4, 24, 1), (4, 250, 2), (64, 10_000, 64), (2, 10_000, 2)];
        for (asked_for, partitions_count, expected) in table {
            let at_once = at_once_max(asked_for, partitions_count);
            assert_eq!(at_once, expected, "{asked_for} asked for, of {partitions_count}");
        }
    }
}
