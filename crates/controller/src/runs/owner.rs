//! This gateway as the owner of a run.

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::executor::Executor;
use super::model::{Run, RunHead};
use super::progress::Progress;
use super::store::RunStore;
use crate::cluster::Cluster;
use crate::jobs::{Journal, OwnershipLost, owner_name};
use crate::metric_definitions;
use crate::system_store::{SystemStore, SystemStoreError};

/// Executes the runs that this gateway starts or takes over.
pub(super) struct Owner {
    /// Chosen at random when the gateway starts.
    pub(super) name: String,
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) runs: RunStore,
    pub(super) tasks: TaskTracker,
    pub(super) stopping: CancellationToken,
    pub(super) progress: Mutex<Progress>,
    /// The id and journal of the run that is executing here.
    current: Mutex<Option<(u64, Journal<RunHead>)>>,
}

/// Keeps a run registered as executing. A panic drops it too, which ends the heartbeats so that the run is
/// taken over.
pub(super) struct Registration(Arc<Owner>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.progress.lock().release(self.1);
        // The next run may have begun already.
        self.0.current.lock().take_if(|(id, _)| *id == self.1);
    }
}

impl Owner {
    pub(super) fn new(cluster: Arc<dyn Cluster>, tasks: TaskTracker, stopping: CancellationToken) -> Self {
        let runs = RunStore::new(SystemStore::new(Arc::clone(&cluster)));
        let name = owner_name();
        let progress = Mutex::new(Progress::new());
        Self { name, cluster, runs, tasks, stopping, progress, current: Mutex::default() }
    }

    pub(super) fn is_executing(&self) -> bool {
        self.current.lock().is_some()
    }

    /// The run's journal, if it is executing here. Heartbeats continue for as long as the caller keeps it.
    pub(super) fn journal_of(&self, id: u64) -> Option<Journal<RunHead>> {
        self.current.lock().clone().filter(|(current, _)| *current == id).map(|(_, journal)| journal)
    }

    pub(super) fn register(self: &Arc<Self>, id: u64, journal: Journal<RunHead>) -> Registration {
        *self.current.lock() = Some((id, journal));
        Registration(Arc::clone(self), id)
    }

    /// Executes a run in a new task.
    pub(super) fn execute(self: &Arc<Self>, run: Run, journal: Journal<RunHead>) {
        let id = run.head.id;
        let registration = self.register(id, journal.clone());
        self.progress.lock().show(&run, Instant::now());
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            let began = Instant::now();
            let executor =
                Executor::new(&run, &journal, Arc::clone(&this.cluster), &this.stopping, &this.progress);
            let executed = tokio::select! {
                biased;
                executed = executor.execute() => executed,
                () = journal.closed.cancelled() => Err(OwnershipLost),
            };
            match executed {
                Ok(Some(result)) => {
                    metric_definitions::rebalance_runs(result.name()).increment(1);
                    metric_definitions::rebalance_run_seconds().record(began.elapsed());
                    tracing::info!(
                        run = id,
                        result = result.name(),
                        partitions = run.plan.len(),
                        "rebalance finished"
                    );
                }
                Ok(None) => tracing::info!(run = id, "stopping: released the rebalance to another gateway"),
                Err(OwnershipLost) => tracing::warn!(run = id, "another gateway takes over this rebalance"),
            }
            drop(registration);
            this.prune().await;
        });
    }

    /// Stops showing the state of this gateway's last run once there is a newer one. A short run elsewhere may
    /// begin and end between two polls for the active run, so this goes by the stored runs.
    pub(super) async fn hide_superseded_run(&self) -> Result<(), SystemStoreError> {
        let Some(shown) = self.progress.lock().shown() else { return Ok(()) };
        if self.runs.ledger.has_job_after(shown).await? {
            self.progress.lock().hide(shown);
        }
        Ok(())
    }

    pub(super) async fn prune(&self) {
        if let Err(error) = self.runs.ledger.prune(SystemTime::now()).await {
            tracing::warn!("could not delete old rebalances; the next run will retry: {error}");
        }
    }
}
