//! Changes of the cluster's membership: brokers, replicas, priorities and partitions. A change is stored in the
//! system group, so any gateway can show it, cancel it, or take it over. At most one is active in the cluster.
//!
//! In the order of a change's life:
//!
//! 1. `start` applies the `refusals`, plans, and creates the change in the `store`, in the form of `model`.
//!    One that is `deferred` is planned once its new brokers have joined. A `doubling` is deferred too, until
//!    its `splits` are done.
//! 2. Its owner's `executor` writes targets to the map as the `schedule` allows, and has them reached.
//! 3. If the owner dies, `takeover` continues the change on another gateway.
//!
//! [`Changes`] is the entry point. `progress` and `summary` present changes to the HTTP API. `losses` lets
//! groups that have lost all replicas begin again.

mod deferred;
mod doubling;
mod executor;
mod losses;
mod model;
mod progress;
mod refusals;
mod schedule;
mod splits;
mod start;
mod store;
mod stored_request;
mod summary;
mod takeover;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::changes::{Change, ChangeList, ChangeStatus};
use evenkeel_cluster::map::Exporting;
use evenkeel_cluster::placement::Refusal;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::deferred::AWAITED_MAX;
use self::model::ChangeHead;
pub(crate) use self::schedule::stop_leaving;
pub(crate) use self::splits::idle_growth;
use self::store::ChangeStore;
use crate::audit::Audit;
use crate::cluster::Cluster;
use crate::jobs::{JOBS_KEPT_MAX, owner_name};
use crate::maps::{MapStore, NoMap, Seeds};
use crate::runs::Rebalancer;
use crate::system_store::{Batch, CHANGE_ATTEMPTS_MAX, SystemStore, SystemStoreError};

const END_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a request about changes failed. Each text gives the cause and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The request cannot work on this cluster.
    #[error("{0}")]
    Invalid(String),
    /// It cannot work in the cluster's present state.
    #[error("{0}")]
    Refused(String),
    #[error("change {id} is running; wait for it, or run `evenkeel cluster cancel`")]
    Active { id: u64 },
    #[error("the plan is {now} now: the cluster has changed since the dry run; look at a new one")]
    PlanChanged { now: String },
    #[error("change {id} does not exist; `evenkeel cluster history` lists the last {JOBS_KEPT_MAX}")]
    Unknown { id: u64 },
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl From<Refusal> for ChangeError {
    fn from(refusal: Refusal) -> Self {
        if refusal.kind.is_transient() {
            Self::Refused(refusal.message)
        } else {
            Self::Invalid(refusal.message)
        }
    }
}

impl From<NoMap> for ChangeError {
    fn from(error: NoMap) -> Self {
        match error {
            NoMap::Store(error) => Self::Store(error),
            other => Self::Refused(other.to_string()),
        }
    }
}

/// Starts, shows and cancels changes. Cheap to clone.
#[derive(Clone)]
pub struct Changes {
    /// This gateway's name as an owner.
    name: Arc<str>,
    cluster: Arc<dyn Cluster>,
    maps: MapStore,
    changes: ChangeStore,
    rebalancer: Rebalancer,
    audit: Audit,
    tasks: TaskTracker,
    /// Not empty while a change executes here.
    executing: TaskTracker,
    stopping: CancellationToken,
}

impl Changes {
    /// Changes are spawned on `tasks`, so that a stopping gateway can wait until it has released them.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        maps: MapStore,
        rebalancer: Rebalancer,
        audit: Audit,
        tasks: TaskTracker,
        stopping: CancellationToken,
    ) -> Self {
        let changes = ChangeStore::new(SystemStore::new(Arc::clone(&cluster)));
        let (name, executing) = (owner_name().into(), TaskTracker::new());
        Self { name, cluster, maps, changes, rebalancer, audit, tasks, executing, stopping }
    }

    fn store(&self) -> &SystemStore {
        &self.changes.ledger.store
    }

    /// A change by its id, until it is pruned.
    ///
    /// # Errors
    /// If there is none with this id, or the system group is unavailable.
    pub async fn get(&self, id: u64) -> Result<Change, ChangeError> {
        let head = self.changes.head(id).await?.ok_or(ChangeError::Unknown { id })?;
        self.present(&head).await
    }

    async fn present(&self, head: &ChangeHead) -> Result<Change, ChangeError> {
        let plan = self.changes.plan(head).await?;
        if let Some(status) = progress::final_status(head) {
            return Ok(progress::at_rest(head, &plan, status));
        }
        let is_cancelled = self.changes.ledger.is_cancel_requested(head.id).await?;
        let status = if is_cancelled { ChangeStatus::Cancelling } else { ChangeStatus::Running };
        let stalls = self.changes.stalls(head.id).await?;
        let stored = self.maps.current(Seeds::OfReachable).await?;
        Ok(progress::running(head, &plan, status, &stalls, &stored.map, &self.cluster.view()))
    }

    /// The active change and the last ones, newest first, without their moves.
    ///
    /// # Errors
    /// If the system group is unavailable.
    pub async fn list(&self) -> Result<ChangeList, ChangeError> {
        let mut changes = Vec::new();
        for head in self.changes.ledger.heads::<ChangeHead>().await?.iter().take(JOBS_KEPT_MAX) {
            changes.push(match progress::final_status(head) {
                Some(status) => progress::overview(head, status),
                None => Change {
                    moves: Vec::new(),
                    splits: Vec::new(),
                    priorities: Vec::new(),
                    ..self.present(head).await?
                },
            });
        }
        Ok(ChangeList { changes })
    }

    /// Cancels a change, unless it has ended. No move begins once this has returned. Learners are removed,
    /// moves in joint consensus finish, and finished ones stay. So do splits: a sealed one is resolved, and other
    /// children go on waiting.
    ///
    /// # Errors
    /// If there is none with this id, or the system group is unavailable.
    pub async fn cancel(&self, id: u64) -> Result<Change, ChangeError> {
        if self.active_id().await? == Some(id) {
            self.changes.ledger.request_cancel(id).await?;
        }
        self.get(id).await
    }

    /// The id of the active change.
    pub(crate) async fn active_id(&self) -> Result<Option<u64>, SystemStoreError> {
        Ok(self.changes.ledger.active().await?.map(|active| active.value.id))
    }

    /// The same, if `caller` has requested it.
    pub(crate) async fn active_of(&self, caller: &str) -> Result<Option<u64>, SystemStoreError> {
        let Some(id) = self.active_id().await? else { return Ok(None) };
        Ok(self.changes.head(id).await?.filter(|head| head.requested_by == caller).map(|_| id))
    }

    /// Whether the change has splits left. Removing a failed broker cancels such a change.
    pub(crate) async fn is_splitting(&self, id: u64) -> Result<bool, SystemStoreError> {
        Ok(self.changes.head(id).await?.is_some_and(|head| head.is_splitting()))
    }

    /// Waits for the end of a change. Returns `false` after `wait_max`, or if the gateway stops.
    pub(crate) async fn ends_within(&self, id: u64, wait_max: Duration) -> bool {
        let ended = async {
            while !self.active_id().await.is_ok_and(|active| active != Some(id)) {
                sleep(END_POLL_INTERVAL).await;
            }
        };
        matches!(timeout(wait_max, self.stopping.run_until_cancelled(ended)).await, Ok(Some(())))
    }

    /// A batch that fails while a change is active.
    pub(crate) fn while_idle(&self) -> Batch {
        let mut batch = Batch::default();
        batch.require_absent(&self.changes.ledger.active_key());
        batch
    }

    /// Stores in the map whether exporters run, so that brokers which join or return later follow it too.
    /// Returns `false` if the cluster has no map yet.
    ///
    /// # Errors
    /// If the system group is unavailable.
    pub async fn set_exporting(&self, exporting: Exporting) -> Result<bool, ChangeError> {
        if self.cluster.view().cluster_uuid.is_none() {
            return Ok(false);
        }
        let mut attempt = 1;
        loop {
            let stored = match self.maps.current(Seeds::OfReachable).await {
                Ok(stored) => stored,
                Err(NoMap::Store(error)) => return Err(error.into()),
                Err(NoMap::NotYet(_) | NoMap::SeedsDiffer(_)) => return Ok(false),
            };
            if stored.map.head.exporting == Some(exporting) {
                return Ok(true);
            }
            let mut next = stored.successor();
            next.head.exporting = Some(exporting);
            match self.maps.write(Some(&stored), next, Batch::default()).await {
                Ok(_) => return Ok(true),
                // A running change writes the map often.
                Err(error) if error.is_conflict() && attempt < 4 * CHANGE_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }
}
