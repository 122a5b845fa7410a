//! Executes a run: journals each partition's step, runs it, and stores the result.
//!
//! Some partitions are deferred until the others are done: those that the plan had to leave open, and those
//! whose step is stale by its turn. The usual cause is a broker that has just died or returned. The executor
//! plans them again until the obstacle is gone or has proved lasting, and waits for an election as long as
//! the run allows. Last come the partitions whose target failed or was still catching up: see [`catch_up`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::{NodeId, PartitionId};
use futures::StreamExt;
use futures::stream::iter;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::debounce::Debouncer;
use super::limiter::Limiter;
use super::model::{Run, RunHead, RunResult, Transition};
use super::progress::Progress;
use super::step_runner::StepRunner;
use super::store::RunStore;
use crate::cluster::Cluster;
use crate::jobs::{Journal, OwnershipLost};
use crate::leader_poll::{Poll, poll_leaders};
use crate::leader_reports::cluster_view;
use crate::metric_definitions;
use crate::planner::Reason;
use crate::runs::catch_up;
use crate::runs::catch_up::{Next, Wait};
use crate::steps::outcome::Outcome;
use crate::steps::planned::PlannedPartition;
use crate::steps::{Context, Sent, TOPOLOGY_TIMEOUT, TransferLeader};
use crate::system_store::SystemStore;

/// How many partitions are journalled before their turn. They share one write, and their steps need not wait
/// for it.
const JOURNALLED_AHEAD: usize = 16;
/// How often deferred partitions are planned again.
const REPLAN_INTERVAL: Duration = Duration::from_millis(50);

/// How often awaited targets are probed. Brokers report their lag as often.
const TARGET_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Executes a run that this gateway owns.
pub(super) struct Executor<'a> {
    /// As it was when this gateway became its owner.
    run: &'a Run,
    began: Instant,
    journal: &'a Journal<RunHead>,
    stopping: &'a CancellationToken,
    progress: &'a Mutex<Progress>,
    steps: StepRunner,
    outcomes: Mutex<BTreeMap<PartitionId, Outcome>>,
    /// Partitions whose step was stale at its turn. `None` once nothing is deferred any more.
    stale: Mutex<Option<Vec<PlannedPartition>>>,
    /// Partitions that get a second turn, each with the broker that it waits for and its first outcome.
    postponed: Mutex<BTreeMap<PartitionId, (NodeId, Outcome)>>,
}

impl<'a> Executor<'a> {
    /// Once `stopping` is cancelled, the executor releases the run to another gateway.
    pub(super) fn new(
        run: &'a Run,
        journal: &'a Journal<RunHead>,
        cluster: Arc<dyn Cluster>,
        stopping: &'a CancellationToken,
        progress: &'a Mutex<Progress>,
    ) -> Self {
        let settings = &run.head.settings;
        let cx = Context::new(cluster, settings.clone(), run.frozen());
        let limiter = Limiter::new(run.plan.len(), settings.concurrent_max);
        Self {
            run,
            began: Instant::now(),
            journal,
            stopping,
            progress,
            steps: StepRunner::new(cx, limiter, journal.clone()),
            outcomes: Mutex::default(),
            postponed: Mutex::default(),
            stale: Mutex::new(Some(Vec::new())),
        }
    }

    /// Returns the run's result, or `None` if this gateway is stopping and has released the run.
    pub(super) async fn execute(self) -> Result<Option<RunResult>, OwnershipLost> {
        let run = self.run;
        let open = run.plan.iter().filter(|planned| run.outcome(planned.partition).is_none()).cloned();
        let (deferred, mut ready): (Vec<_>, Vec<_>) = open.partition(PlannedPartition::is_deferred);
        // What a previous owner may have begun comes first.
        ready.sort_by_key(|planned| run.sent(planned.partition) == Sent::No);
        self.run_all(ready).await;
        self.run_deferred(deferred).await;
        self.run_postponed().await;

        let mut ended = run.clone();
        for (partition, outcome) in std::mem::take(&mut *self.outcomes.lock()) {
            ended.apply(Transition::Ended(partition, outcome));
        }
        if ended.is_complete() {
            return self.finish(ended).await.map(Some);
        }
        // A partition is left out only if this gateway is stopping or has lost the run.
        if !self.stopping.is_cancelled() {
            return Err(OwnershipLost);
        }
        self.journal.release().await?;
        Ok(None)
    }

    async fn finish(&self, mut run: Run) -> Result<RunResult, OwnershipLost> {
        // If the system group is slow, wait for it before checking the outcomes: they must be true when
        // stored.
        self.journal.flush().await?;
        for (partition, outcome) in final_corrections(&*self.steps.cx.cluster, &run).await {
            tracing::warn!(run = run.head.id, %partition, result = outcome.result.name(), "{}", outcome.detail);
            let transition = Transition::Ended(partition, outcome);
            self.journal.enqueue(transition.clone()).await?;
            run.apply(transition);
        }
        let result = run.end(SystemTime::now(), self.journal.cancelled.is_cancelled());
        self.journal.finish(run.head.clone()).await?;
        self.progress.lock().count(&run, result, Instant::now());
        Ok(result)
    }

    /// All deferred partitions share one deadline for their elections. It starts again when more are
    /// deferred.
    async fn run_deferred(&self, mut deferred: Vec<PlannedPartition>) {
        let cx = &self.steps.cx;
        let mut election_deadline = self.began + cx.settings.leader_wait_timeout;
        let mut topology = cx.cluster.topology().clone();
        let mut debouncer = Debouncer::default();
        for planned in &deferred {
            debouncer.is_stable(planned, self.began);
        }
        loop {
            // The others are in place by now, so the new plan balances the cluster as a whole.
            let stale = self.stale.lock().as_mut().map(std::mem::take).unwrap_or_default();
            if !stale.is_empty() {
                election_deadline = Instant::now() + cx.settings.leader_wait_timeout;
                deferred.extend(stale);
            }
            if deferred.is_empty() || self.steps.halt().is_some() {
                break;
            }
            let any_led = topology.wait_for(|view| {
                deferred.iter().any(|planned| has_reachable_leader(view, planned.partition))
            });
            tokio::select! {
                biased;
                () = self.journal.cancelled.cancelled() => break,
                () = self.stopping.cancelled() => break,
                led = any_led => if led.is_err() { break },
                () = sleep_until(election_deadline) => {}
            }
            let replanned = cx.replan(deferred.iter().map(|planned| planned.partition).collect()).await;
            let now = Instant::now();
            // A partition that gets a leader in time is debounced, even past the deadline.
            let timed_out =
                |planned: &PlannedPartition| planned.reason == Reason::NoLeader && now >= election_deadline;
            let (ready, open): (Vec<_>, _) = replanned
                .into_iter()
                .partition(|planned| debouncer.is_stable(planned, now) || timed_out(planned));
            if ready.is_empty() {
                sleep(REPLAN_INTERVAL).await;
            }
            deferred = open;
            self.run_all(ready).await;
        }
        // Only a run that was stopped has any left.
        *self.stale.lock() = None;
        deferred.iter_mut().for_each(|planned| planned.result = None);
        self.run_all(deferred).await;
    }

    async fn run_postponed(&self) {
        let cx = &self.steps.cx;
        let mut waits: BTreeMap<NodeId, (Wait, BTreeSet<PartitionId>)> = BTreeMap::new();
        for (partition, (node, _)) in &*self.postponed.lock() {
            let begin = || (Wait::new(&cx.settings, Instant::now()), BTreeSet::new());
            waits.entry(*node).or_insert_with(begin).1.insert(*partition);
        }
        let (runs, mut shown) = (RunStore::new(SystemStore::new(Arc::clone(&cx.cluster))), None);
        while !waits.is_empty() && !self.stopping.is_cancelled() {
            let waiting = catch_up::describe(waits.keys().copied().collect(), &cx.settings);
            if waiting != shown && runs.set_waiting(self.run.head.id, waiting.clone()).await.is_ok() {
                tracing::info!(run = self.run.head.id, waiting, "rebalance waits");
                shown = waiting;
            }
            // The pause comes first: a disk that has only just stalled still passes a probe.
            let probe = async {
                sleep(TARGET_POLL_INTERVAL).await;
                poll_leaders(&*cx.cluster, Poll::LeadersWithProbes).await
            };
            let reports = tokio::select! {
                biased;
                () = self.stopping.cancelled() => return,
                reports = self.journal.cancelled.run_until_cancelled(probe) => reports.unwrap_or_default(),
            };
            let topology = cx.cluster.view();
            let probed = cluster_view(&topology, &reports);
            let is_halted = self.steps.halt().is_some();
            let (mut due, mut given_up) = (BTreeSet::new(), BTreeSet::new());
            waits.retain(|node, (wait, partitions)| {
                let obstacle = catch_up::obstacle(&topology, &probed, *node, partitions);
                match if is_halted { Next::Retry } else { wait.next(obstacle, Instant::now()) } {
                    Next::Wait => return true,
                    Next::Retry => due.append(partitions),
                    Next::GiveUp => given_up.append(partitions),
                }
                false
            });
            for partition in given_up {
                let first = self.postponed.lock().remove(&partition);
                if let Some((_, outcome)) = first {
                    self.record(partition, outcome).await;
                }
            }
            if !due.is_empty() {
                let mut replanned = cx.replan(due).await;
                replanned.iter_mut().filter(|_| is_halted).for_each(|planned| planned.result = None);
                self.run_all(replanned).await;
            }
        }
    }

    /// The partition's final outcome; `None` if it gets a second turn.
    fn unless_postponed(&self, partition: PartitionId, outcome: Outcome) -> Option<Outcome> {
        let (cx, mut postponed) = (&self.steps.cx, self.postponed.lock());
        if let Some((_, first)) = postponed.remove(&partition) {
            let frozen_us = first.frozen_us.into_iter().chain(outcome.frozen_us).reduce(u64::saturating_add);
            return Some(Outcome { frozen_us, from: first.from, ..outcome });
        }
        let Some(node) =
            catch_up::awaited(partition, &outcome, &cx.settings, &cx.cluster.topology().borrow())
        else {
            return Some(outcome);
        };
        postponed.insert(partition, (node, outcome));
        None
    }

    async fn run_all(&self, partitions: Vec<PlannedPartition>) {
        let window = self.steps.cx.settings.concurrent_max as usize + JOURNALLED_AHEAD;
        iter(partitions).for_each_concurrent(window, |planned| self.run_and_record(planned)).await;
    }

    async fn run_and_record(&self, planned: PlannedPartition) {
        let partition = planned.partition;
        let Ok(Some(outcome)) = self.run_one(planned).await else { return };
        if let Some(outcome) = self.unless_postponed(partition, outcome) {
            self.record(partition, outcome).await;
        }
    }

    /// Journal errors are ignored here: losing the run drops the whole executor.
    async fn record(&self, partition: PartitionId, outcome: Outcome) {
        report(self.run.head.id, partition, &outcome);
        self.progress.lock().end_step(self.run.head.id, partition, Instant::now());
        let earlier = self.outcomes.lock().insert(partition, outcome.clone());
        debug_assert!(earlier.is_none(), "partition {partition} was run twice");
        let _ = self.journal.enqueue(Transition::Ended(partition, outcome)).await;
    }

    /// Returns the partition's outcome; `None` if it is deferred, or left to another gateway.
    async fn run_one(&self, planned: PlannedPartition) -> Result<Option<Outcome>, OwnershipLost> {
        if self.stopping.is_cancelled() {
            return Ok(None);
        }
        if let Some(outcome) = planned.known_outcome() {
            return Ok(Some(outcome));
        }
        let (cx, partition) = (&self.steps.cx, planned.partition);
        let (step, sent) = (TransferLeader::new(planned), self.run.sent(partition));
        if sent != Sent::No {
            // The previous owner's command may have left it leaderless for a moment. All of them share this
            // deadline.
            cx.wait_for_leader(partition, None, self.began + TOPOLOGY_TIMEOUT).await;
        }
        // A step that a previous owner began is finished in any case.
        let halt = || self.steps.halt().filter(|_| sent != Sent::Yes);
        if let Some(halt) = halt() {
            return Ok(Some(self.steps.skip(&step, halt, sent).await));
        }
        if sent == Sent::No {
            self.journal.write(Transition::Next(partition)).await?;
        }
        let permit = self.steps.limiter.acquire().await;
        if self.stopping.is_cancelled() {
            return Ok(None);
        }
        if let Some(halt) = halt() {
            return Ok(Some(self.steps.skip(&step, halt, sent).await));
        }
        if step.is_stale(cx)
            && let Some(stale) = &mut *self.stale.lock()
        {
            stale.push(step.planned().clone());
            return Ok(None);
        }
        self.journal.enqueue(Transition::Begun(partition)).await?;
        self.progress.lock().begin_step(self.run.head.id, partition, Instant::now());
        Ok(Some(self.steps.run(step, sent, permit).await))
    }
}

/// [`Run::corrections`], after waiting briefly for leaders that the topology may not show yet, for instance
/// because their broker has just reconnected.
pub(super) async fn final_corrections(cluster: &dyn Cluster, run: &Run) -> Vec<(PartitionId, Outcome)> {
    let mut topology = cluster.topology().clone();
    let all_led =
        topology.wait_for(|view| run.corrections(view).iter().all(|(_, outcome)| outcome.leader.is_some()));
    let _ = timeout(TOPOLOGY_TIMEOUT, all_led).await;
    run.corrections(&topology.borrow())
}

fn has_reachable_leader(topology: &Topology, partition: PartitionId) -> bool {
    let leader = topology.partition(partition).and_then(|partition| partition.leader);
    leader.and_then(|leader| topology.broker(leader)).is_some_and(|broker| broker.reachable)
}

fn report(run: u64, partition: PartitionId, outcome: &Outcome) {
    metric_definitions::rebalance_partition_results(outcome.result.name()).increment(1);
    if let Some(us) = outcome.frozen_us {
        metric_definitions::rebalance_gap_seconds().record(Duration::from_micros(us));
    }
    tracing::info!(
        run,
        %partition,
        result = outcome.result.name(),
        from = ?outcome.from.map(|node| node.0),
        to = ?outcome.to.map(|node| node.0),
        "{}", outcome.detail
    );
}
