//! Runs rebalances. At most one is under way in the cluster. It lives in the system group, so any gateway can
//! show it, cancel it, and carry it on when its owner is gone.
//!
//! A partition is first journalled as next, and then handed over. A gateway that takes a run over learns from
//! the journal what may have been requested, and from the topology what came of it. And since a leader is
//! asked to step down in a given term, two gateways that both believe that they own the run cannot move a
//! partition twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::PartitionId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::events::RunEvents;
use super::store::{RUNS_KEPT_MAX, RunStore};
use crate::clock::is_within;
use crate::cluster::Cluster;
use crate::metric_definitions;
use crate::runs::executor::Execution;
use crate::runs::journal::{Journal, Lost};
use crate::runs::model::{ActiveRun, BalanceJson, Run, RunHead, RunJson, balance};
use crate::runs::plan::{PartitionResult, RunResult};
use crate::runs::request::RunSettings;
use crate::runs::takeover::{LOOK_CLOSELY_INTERVAL, SILENT_MAX, Silence};
use crate::system_store::{SystemStore, SystemStoreError, Versioned};

/// How often a gateway checks for a run under way. If another gateway has one, or while it cannot tell, it
/// checks more often.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// How often to check whether the owner of a run knows that it has been cancelled.
const OWNER_LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Starts runs, carries them out, and shows them. Cheap to clone.
#[derive(Clone)]
pub struct Rebalancer(pub(super) Arc<Inner>);

pub(super) struct Inner {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) runs: RunStore,
    events: RunEvents,
    /// This gateway's name as an owner, picked at random when it starts.
    pub(super) me: String,
    pub(super) tasks: TaskTracker,
    stopping: CancellationToken,
    /// The run that this gateway is carrying out.
    driving: Mutex<Option<(u64, Journal)>>,
}

/// A run that this gateway is carrying out, until this is dropped. A panic drops it, too: then its journal
/// ends, and another gateway takes it over.
struct Driven(Arc<Inner>, u64);

impl Drop for Driven {
    fn drop(&mut self) {
        // The next run may have begun already.
        self.0.driving.lock().take_if(|(run, _)| *run == self.1);
    }
}

impl Rebalancer {
    /// Runs are spawned on `tasks`, so that a stopping gateway can wait until it has left them to others.
    pub fn new(cluster: Arc<dyn Cluster>, tasks: TaskTracker, stopping: CancellationToken) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        let runs = RunStore { store };
        let events = RunEvents::new(runs.clone(), stopping.clone());
        let me = format!("{:032x}", rand::random::<u128>());
        Self(Arc::new(Inner { cluster, runs, events, me, tasks, stopping, driving: Mutex::default() }))
    }

    pub(super) fn topology(&self) -> SharedTopology {
        self.0.cluster.topology().borrow().clone()
    }

    /// Follows runs in progress.
    pub fn events(&self) -> &RunEvents {
        &self.0.events
    }

    /// Partitions that runs have moved within this time, or tried in vain to move, or were stopped from
    /// moving.
    pub async fn moved_within(&self, past: Duration) -> Result<BTreeSet<PartitionId>, SystemStoreError> {
        let now = SystemTime::now();
        let mut moved = BTreeSet::new();
        let recent = |head: &&RunHead| head.finished_at.as_deref().is_some_and(|at| is_within(past, at, now));
        for head in self.0.runs.heads().await?.iter().filter(recent) {
            let Some(run) = self.0.runs.load_ended(head.id).await? else { continue };
            moved.extend(run.plan.iter().map(|planned| planned.partition).filter(|partition| {
                let outcome = run.outcome(*partition);
                outcome.is_some_and(|outcome| match outcome.result {
                    PartitionResult::Transferred => true,
                    // Something is too slow for this, and most likely still will be in the next round.
                    PartitionResult::ReplicationTimedOut
                    | PartitionResult::PauseFailed
                    | PartitionResult::TimeoutNowExhausted => true,
                    // It may have moved twice: by this run, and again since.
                    PartitionResult::LeaderChanged => outcome.frozen_us.is_some(),
                    // Whoever stopped the run would have to stop the next one, too.
                    PartitionResult::Cancelled => run.head.result == Some(RunResult::Cancelled),
                    _ => false,
                })
            }));
        }
        Ok(moved)
    }

    /// How balanced the cluster is, with the active and the last run. A caller that has `asked` for a run is
    /// shown that one in place of the active one, even if it has ended since.
    pub async fn balance(&self, asked: Option<u64>) -> Result<BalanceJson, SystemStoreError> {
        let runs = &self.0.runs;
        let active = runs.active().await?.map(|active| active.value);
        let running = match &active {
            Some(run) => self.shown(run.id, Some(run)).await?,
            None => None,
        };
        // Read these after the active run: if it has ended in between, it has to be among them.
        let heads = runs.heads().await?;
        let last = match heads.iter().find(|head| head.finished_at.is_some()) {
            Some(head) => runs.load_ended(head.id).await?,
            None => None,
        };
        let has_ended =
            |run: &Run| heads.iter().any(|head| head.id == run.head.id && head.finished_at.is_some());
        let running = running.filter(|run| !has_ended(run));
        let mut shown = balance(&self.topology(), running.as_ref(), last.as_ref());
        if let Some(id) = asked.filter(|id| running.is_none_or(|run| run.head.id != *id)) {
            shown.running_rebalance = self.find(id).await?;
        }
        Ok(shown)
    }

    /// The same for a caller that has requested a run with these settings. The run exists whether or not the
    /// system group can describe it now. If it cannot, the id is shown, by which the run can be found later.
    pub async fn balance_with(&self, asked: Option<u64>, settings: &RunSettings) -> BalanceJson {
        self.balance(asked).await.unwrap_or_else(|error| {
            tracing::warn!(run = asked, "only the run's id is shown to whoever asked for it: {error}");
            let head = |id| RunHead::new(id, settings, "", SystemTime::now());
            let run = asked.map(|id| Run::assemble(head(id), Vec::new(), []));
            balance(&self.topology(), run.as_ref(), None)
        })
    }

    async fn shown(&self, id: u64, active: Option<&ActiveRun>) -> Result<Option<Run>, SystemStoreError> {
        Ok(self.0.runs.load(id).await?.map(|run| run.under_way_as(active)))
    }

    /// A run by its id, for as long as it is remembered.
    pub async fn find(&self, id: u64) -> Result<Option<RunJson>, SystemStoreError> {
        let active = self.0.runs.active().await?;
        let run = self.shown(id, active.as_ref().map(|active| &active.value)).await?;
        Ok(run.as_ref().map(RunJson::of))
    }

    /// The heads of the last runs, the newest first.
    pub async fn history(&self) -> Result<Vec<RunHead>, SystemStoreError> {
        let active = self.0.runs.active().await?.map(|active| active.value);
        let heads = self.0.runs.heads().await?.into_iter().take(RUNS_KEPT_MAX);
        Ok(heads.map(|head| head.under_way_as(active.as_ref())).collect())
    }

    /// Asks the run under way to stop (if an id is given, only that one), and returns whether there is one.
    /// Transfers under way finish, and no other begins once this has returned.
    pub async fn cancel(&self, id: Option<u64>) -> Result<bool, SystemStoreError> {
        let active = self.0.runs.active().await?.map(|active| active.value.id);
        let Some(run) = active.filter(|run| id.is_none_or(|id| id == *run)) else { return Ok(false) };
        let driving = self.0.driving.lock().clone().filter(|(driven, _)| *driven == run);
        if let Some((_, journal)) = &driving {
            journal.cancelled.cancel();
        }
        self.0.runs.request_cancel(run).await?;
        let is_told = match driving {
            // From then on the run's record tells others, unless another gateway has just taken the run over.
            Some((_, journal)) => journal.beat().await.is_ok(),
            None => false,
        };
        if !is_told {
            // An owner that is silent for this long is replaced by a gateway that reads the wish first.
            let _ = timeout(SILENT_MAX, self.until_owner_knows(run)).await;
        }
        Ok(true)
    }

    /// An owner finds the wish with its next write, and from then on the run's record shows it.
    async fn until_owner_knows(&self, run: u64) {
        let knows = |active: &ActiveRun| active.id != run || active.cancel_requested;
        while !self.0.runs.active().await.is_ok_and(|active| active.is_none_or(|a| knows(&a.value))) {
            sleep(OWNER_LOOK_INTERVAL).await;
        }
    }

    /// The run once it has ended, for a caller that started it here and waits for that. It ends early if this
    /// gateway stops.
    pub async fn ended(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        // Do not keep its journal: that has to end with the task that carries out the run, even by a panic.
        let driven = self.0.driving.lock().as_ref().map(|(run, journal)| (*run, journal.lost.clone()));
        if let Some((_, lost)) = driven.filter(|(run, _)| *run == id) {
            tokio::select! {
                () = lost.cancelled() => {}
                () = self.0.stopping.cancelled() => {
                    if let Err(error) = self.cancel(Some(id)).await {
                        tracing::warn!(run = id, "another gateway may carry this rebalance on: {error}");
                    }
                    // Transfers under way are seen through.
                    lost.cancelled().await;
                }
            }
        }
        // Another gateway may have taken it over.
        while !self.0.stopping.is_cancelled()
            && self.0.runs.head(id).await?.is_some_and(|head| head.finished_at.is_none())
        {
            sleep(LOOK_INTERVAL).await;
        }
        self.0.runs.load(id).await
    }

    /// Carries out a run that this gateway owns.
    pub(super) fn drive(&self, run: Run, journal: Journal) {
        let id = run.head.id;
        *self.0.driving.lock() = Some((id, journal.clone()));
        let this = self.clone();
        let driven = Driven(Arc::clone(&self.0), id);
        self.0.tasks.spawn(async move {
            let began = Instant::now();
            let cluster = Arc::clone(&this.0.cluster);
            let execution = Execution::new(&run, &journal, cluster, &this.0.stopping);
            let lost = journal.lost.clone();
            let carried_out = tokio::select! {
                biased;
                carried_out = execution.carry_out() => carried_out,
                () = lost.cancelled() => Err(Lost),
            };
            match carried_out {
                Ok(Some((result, partitions))) => {
                    metric_definitions::rebalance_runs(result.name()).increment(1);
                    metric_definitions::rebalance_run_seconds().record(began.elapsed());
                    tracing::info!(run = id, result = result.name(), partitions, "rebalance finished");
                }
                Ok(None) => {
                    tracing::info!(run = id, "this gateway stops: another one carries the rebalance on")
                }
                Err(Lost) => tracing::warn!(run = id, "another gateway carries this rebalance on"),
            }
            drop(driven);
            this.forget_old().await;
        });
    }

    pub(super) async fn forget_old(&self) {
        if let Err(error) = self.0.runs.forget_old(SystemTime::now()).await {
            tracing::warn!("old rebalances are forgotten later: {error}");
        }
    }

    /// Until this gateway stops, looks for runs whose gateway is gone, and carries them on. The metric that
    /// shows whether a run is under way follows from the same looks.
    pub async fn watch_over(self) {
        // The silence of another gateway that carries out a run.
        let mut silence: Option<Silence> = None;
        // The run may be this gateway's own, from before it was restarted.
        let mut has_looked = false;
        while !self.0.stopping.is_cancelled() {
            let pause = if has_looked && silence.is_none() { LOOK_INTERVAL } else { LOOK_CLOSELY_INTERVAL };
            tokio::select! {
                () = self.0.stopping.cancelled() => return,
                () = sleep(pause) => {}
            }
            if self.0.driving.lock().is_some() {
                metric_definitions::rebalance_active(true);
                silence = None;
                continue;
            }
            if !self.is_system_group_led() {
                continue;
            }
            match self.0.runs.active().await {
                Ok(None) => {
                    metric_definitions::rebalance_active(false);
                    (silence, has_looked) = (None, true);
                }
                Ok(Some(active)) => {
                    metric_definitions::rebalance_active(true);
                    has_looked = true;
                    let (run, version) = (active.value.id, active.version);
                    let lasts = Silence::after(silence.take(), run, version, Instant::now());
                    if active.value.owner.is_empty() || lasts.is_too_long() {
                        self.take_over(active).await;
                    } else {
                        silence = Some(lasts);
                    }
                }
                Err(error) => tracing::debug!("looking for a rebalance under way: {error}"),
            }
        }
    }

    fn is_system_group_led(&self) -> bool {
        self.topology().system.as_ref().is_some_and(|group| group.leader.is_some())
    }

    async fn take_over(&self, silent: Versioned<ActiveRun>) {
        let id = silent.value.id;
        // First take the ownership, then read the journal: from now on nobody else adds to it.
        let mine = match self.claim(silent).await {
            Ok(mine) => mine,
            Err(error) if error.is_conflict() => return,
            Err(error) => return tracing::warn!(run = id, "taking a rebalance over: {error}"),
        };
        // Reading the run may take longer than an owner may be silent.
        let journal = Journal::start(self.0.runs.clone(), mine);
        let because = match self.0.runs.load(id).await {
            Ok(Some(run)) => {
                tracing::warn!(run = id, "the gateway of this rebalance is gone: carrying it on");
                return self.drive(run, journal);
            }
            Ok(None) => "it has no plan any more".to_owned(),
            // A gateway of the version that wrote it could carry it on, unless it has been cancelled.
            Err(error @ SystemStoreError::Unreadable { .. }) if journal.cancelled.is_cancelled() => {
                error.to_string()
            }
            Err(error) => {
                // The run falls silent again, and is taken over again.
                return tracing::warn!(
                    run = id,
                    "reading a rebalance to carry it on, again and again until it is cancelled: {error}"
                );
            }
        };
        tracing::error!(run = id, "this rebalance is given up: {because}");
        if journal.give_up().await.is_ok()
            && let Err(error) = self.0.runs.forget_run(id).await
        {
            tracing::warn!(run = id, "forgetting a rebalance that was given up: {error}");
        }
    }

    /// Makes a run this gateway's own.
    async fn claim(&self, silent: Versioned<ActiveRun>) -> Result<Versioned<ActiveRun>, SystemStoreError> {
        let ActiveRun { id, beat, cancel_requested, .. } = silent.value;
        let runs = &self.0.runs;
        // Its owner may have died before it saw the wish.
        let cancel_requested = cancel_requested || runs.is_cancel_requested(id).await?;
        let value = ActiveRun { id, owner: self.0.me.clone(), beat: beat + 1, cancel_requested };
        let version = runs.change_active(&value, silent.version).await?;
        Ok(Versioned { value, version })
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_run_that_breaks_off_shows_no_life_though_somebody_waits_for_its_end() {
        let (_publish, topology) = watch::channel(SharedTopology::default());
        let cluster = crate::cluster::tests::Hanging::cluster(topology);
        let rebalancer = Rebalancer::new(cluster, TaskTracker::new(), CancellationToken::new());
        let value = ActiveRun { id: 1, owner: "a".into(), beat: 0, cancel_requested: false };
        let journal = Journal::start(rebalancer.0.runs.clone(), Versioned { value, version: 1 });
        let lost = journal.lost.clone();
        *rebalancer.0.driving.lock() = Some((1, journal));
        let driven = Driven(Arc::clone(&rebalancer.0), 1);
        let mut ended = Box::pin(rebalancer.ended(1));
        assert!(futures::poll!(&mut ended).is_pending());

        // A panic does the same.
        drop(driven);
        assert!(timeout(SILENT_MAX, lost.cancelled()).await.is_ok(), "nobody would take it over");
    }
}
