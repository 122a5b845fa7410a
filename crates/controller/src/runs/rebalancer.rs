//! The handle through which runs are shown and cancelled. `start` has the methods that create them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::rebalance as api;
use evenkeel_cluster::BalanceRules;
use evenkeel_protocol::PartitionId;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::events::RunEvents;
use super::model::{Run, RunHead, RunResult};
use super::owner::Owner;
use super::store::RunStore;
use super::takeover::POLL_INTERVAL;
use super::{response, takeover};
use crate::clock::is_within;
use crate::cluster::Cluster;
use crate::jobs::{ActiveJob, JOBS_KEPT_MAX, OWNER_TIMEOUT};
use crate::run_settings::{RunLimits, RunSettings};
use crate::steps::outcome::{Outcome, PartitionResult};
use crate::system_store::SystemStoreError;

/// How often to poll for a run's owner to acknowledge a cancellation.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Starts, shows and cancels runs. Cheap to clone.
#[derive(Clone)]
pub struct Rebalancer {
    pub(super) owner: Arc<Owner>,
    events: RunEvents,
    limits: RunLimits,
}

impl Rebalancer {
    /// Runs are spawned on `tasks`, so that a stopping gateway can wait until it has released them.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        limits: RunLimits,
        tasks: TaskTracker,
        stopping: CancellationToken,
    ) -> Self {
        let owner = Arc::new(Owner::new(cluster, tasks, stopping.clone()));
        Self { events: RunEvents::new(owner.runs.clone(), stopping), owner, limits }
    }

    /// The settings of a run that asks for nothing else, with this gateway's configured policy and limits.
    pub fn defaults(&self) -> RunSettings {
        let BalanceRules { policy, load_tolerance_percent, .. } = self.owner.cluster.view().rules;
        RunSettings { policy, load_tolerance_percent, ..self.limits.into() }
    }

    /// Zeebe's metrics of runs, in Prometheus's text format.
    pub fn zeebe_metrics(&self) -> String {
        let partitions_count = self.owner.cluster.view().partitions_count;
        self.owner.progress.lock().render(partitions_count, Instant::now())
    }

    pub(super) fn runs(&self) -> &RunStore {
        &self.owner.runs
    }

    /// Takes over orphaned runs until the gateway stops.
    pub(crate) async fn watch_for_takeover(self) {
        takeover::watch(self.owner).await;
    }

    /// Until the gateway stops, ends the state metric of each run that another has followed.
    pub(crate) async fn hide_superseded_runs(self) {
        let owner = self.owner;
        while owner.stopping.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
            if !owner.is_executing()
                && owner.cluster.view().has_system_leader()
                && let Err(error) = owner.hide_superseded_run().await
            {
                tracing::debug!("the metrics may show an earlier rebalance: {error}");
            }
        }
    }

    /// Follows runs in progress.
    pub fn events(&self) -> &RunEvents {
        &self.events
    }

    pub(crate) async fn is_running(&self) -> Result<bool, SystemStoreError> {
        Ok(self.runs().ledger.active().await?.is_some())
    }

    /// Partitions that an automatic round should leave alone because of runs that ended within `cool_down`.
    pub(crate) async fn cooling_down(
        &self,
        cool_down: Duration,
    ) -> Result<BTreeSet<PartitionId>, SystemStoreError> {
        let now = SystemTime::now();
        let mut cooling = BTreeSet::new();
        let is_recent =
            |head: &&RunHead| head.finished_at.as_deref().is_some_and(|at| is_within(cool_down, at, now));
        let may_cool =
            |head: &&RunHead| head.settings.is_automatic || head.result == Some(RunResult::Cancelled);
        for head in self.runs().heads().await?.iter().filter(is_recent).filter(may_cool) {
            let Some(run) = self.runs().load_ended(head.id).await? else { continue };
            let outcomes = run.planned_outcomes().filter(|(_, outcome)| needs_cool_down(outcome, &run.head));
            cooling.extend(outcomes.map(|(partition, _)| partition));
        }
        Ok(cooling)
    }

    /// How balanced the cluster is, with the active run and the last one. The `requested` run, if given, is
    /// shown in place of the active one, even if it has ended.
    pub async fn balance(&self, requested: Option<u64>) -> Result<api::Balance, SystemStoreError> {
        let runs = self.runs();
        let active = runs.ledger.active().await?.map(|active| active.value);
        let running = match &active {
            Some(run) => self.load(run.id, Some(run)).await?,
            None => None,
        };
        // Read the heads second, so that they show it if the active run has ended in between.
        let heads = runs.heads().await?;
        let last = match heads.iter().find(|head| head.finished_at.is_some()) {
            Some(head) => runs.load_ended(head.id).await?,
            None => None,
        };
        let has_ended =
            |run: &Run| heads.iter().any(|head| head.id == run.head.id && head.finished_at.is_some());
        let running = running.filter(|run| !has_ended(run));
        let mut balance = response::balance(&self.owner.cluster.view(), running.as_ref(), last.as_ref());
        if let Some(id) = requested.filter(|id| running.is_none_or(|run| run.head.id != *id)) {
            balance.running_rebalance = self.find(id).await?;
        }
        Ok(balance)
    }

    /// [`balance`](Self::balance) for a caller that has just started a run with these settings. The run
    /// exists even if the system group cannot be read now, so in that case the response has at least its id.
    pub async fn balance_with(&self, requested: Option<u64>, settings: &RunSettings) -> api::Balance {
        self.balance(requested).await.unwrap_or_else(|error| {
            tracing::warn!(run = requested, "responding with only the run's id: {error}");
            let head = |id| RunHead::new(id, settings, "", SystemTime::now());
            let run = requested.map(|id| Run::assemble(head(id), Vec::new(), []));
            response::balance(&self.owner.cluster.view(), run.as_ref(), None)
        })
    }

    async fn load(&self, id: u64, active: Option<&ActiveJob>) -> Result<Option<Run>, SystemStoreError> {
        let Some(mut run) = self.runs().load(id).await? else { return Ok(None) };
        run.head.merge_active(active);
        Ok(Some(run))
    }

    /// A run by its id, until it is pruned.
    pub async fn find(&self, id: u64) -> Result<Option<api::Run>, SystemStoreError> {
        let active = self.runs().ledger.active().await?.map(|active| active.value);
        Ok(self.load(id, active.as_ref()).await?.as_ref().map(response::run))
    }

    /// The last runs, newest first.
    pub async fn history(&self) -> Result<Vec<api::RunSummary>, SystemStoreError> {
        let active = self.runs().ledger.active().await?.map(|active| active.value);
        let summary = |mut head: RunHead| {
            head.merge_active(active.as_ref());
            response::summary(head)
        };
        Ok(self.runs().heads().await?.into_iter().take(JOBS_KEPT_MAX).map(summary).collect())
    }

    /// Cancels the active run (only if it is `id`, if that is given), and returns whether there was one.
    /// Steps in flight finish, and no other begins once this has returned.
    pub async fn cancel(&self, id: Option<u64>) -> Result<bool, SystemStoreError> {
        let active = self.runs().ledger.active().await?.map(|active| active.value.id);
        let Some(run) = active.filter(|run| id.is_none_or(|id| id == *run)) else { return Ok(false) };
        let journal = self.owner.journal_of(run);
        if let Some(journal) = &journal {
            journal.cancelled.cancel();
        }
        self.runs().ledger.request_cancel(run).await?;
        let is_acknowledged = match journal {
            // This fails if another gateway has just taken the run over.
            Some(journal) => journal.flush().await.is_ok(),
            None => false,
        };
        if !is_acknowledged {
            // An owner that takes longer is replaced, and its successor reads the cancel marker first.
            let _ = timeout(OWNER_TIMEOUT, self.wait_for_acknowledgement(run)).await;
        }
        Ok(true)
    }

    /// The owner finds the cancel marker with its next write, and copies it into the active run's record.
    async fn wait_for_acknowledgement(&self, run: u64) {
        let is_done = |active: &ActiveJob| active.id != run || active.cancel_requested;
        while !self.runs().ledger.active().await.is_ok_and(|active| active.is_none_or(|a| is_done(&a.value)))
        {
            sleep(CANCEL_POLL_INTERVAL).await;
        }
    }

    /// Waits for the end of a run that was started here. If this gateway stops first, the run is cancelled.
    pub(crate) async fn wait_for_end(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        // Do not keep the journal: its heartbeats must end with the executor, even if that panics.
        let closed = self.owner.journal_of(id).map(|journal| journal.closed);
        if let Some(closed) = closed {
            tokio::select! {
                () = closed.cancelled() => {}
                () = self.owner.stopping.cancelled() => {
                    if let Err(error) = self.cancel(Some(id)).await {
                        tracing::warn!(run = id, "another gateway may take over this rebalance: {error}");
                    }
                    // Steps in flight finish.
                    closed.cancelled().await;
                }
            }
        }
        // Another gateway may have taken it over.
        while !self.owner.stopping.is_cancelled()
            && self.runs().head(id).await?.is_some_and(|head| head.finished_at.is_none())
        {
            sleep(POLL_INTERVAL).await;
        }
        self.runs().load(id).await
    }
}

/// The cool-down keeps automatic rounds from repeating themselves, so an operator's own moves begin none.
fn needs_cool_down(outcome: &Outcome, head: &RunHead) -> bool {
    match outcome.result {
        // Otherwise the operator who cancelled the run would have to cancel the next one too.
        PartitionResult::Cancelled => head.result == Some(RunResult::Cancelled),
        _ if !head.settings.is_automatic => false,
        PartitionResult::Transferred => true,
        // Something was too slow, and most likely still is.
        PartitionResult::ReplicationTimedOut
        | PartitionResult::PauseFailed
        | PartitionResult::TimeoutNowExhausted => true,
        // It may have moved twice: in this run, and again since.
        PartitionResult::LeaderChanged => outcome.frozen_us.is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::SharedTopology;
    use tokio::sync::watch;

    use super::*;
    use crate::cluster::tests::Hanging;
    use crate::jobs::Journal;
    use crate::system_store::Versioned;

    #[tokio::test(start_paused = true)]
    async fn a_waiter_does_not_keep_a_crashed_run_alive() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let rebalancer = Rebalancer::new(
            Hanging::cluster(topology),
            RunLimits::default(),
            TaskTracker::new(),
            CancellationToken::new(),
        );
        let value = ActiveJob { id: 1, owner: "a".into(), beat: 0, cancel_requested: false };
        let journal = Journal::start(rebalancer.runs().ledger.clone(), Versioned { value, version: 1 });
        let closed = journal.closed.clone();
        let registration = rebalancer.owner.register(1, journal);
        let mut ended = Box::pin(rebalancer.wait_for_end(1));
        assert!(futures::poll!(&mut ended).is_pending());

        // A panic does the same.
        drop(registration);
        assert!(timeout(OWNER_TIMEOUT, closed.cancelled()).await.is_ok(), "nobody would take it over");
    }
}
