//! This gateway as the owner of a change that it has started, or whose owner has died.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::sleep;

use super::Changes;
use super::executor::Executor;
use super::model::{ChangeHead, GroupSteps};
use super::summary::summary;
use crate::audit::{Entry, STORED_WAIT};
use crate::jobs::{ActiveJob, Journal, Polled, Watcher};
use crate::metric_definitions;
use crate::system_store::{SystemStoreError, Versioned};

/// How often a gateway polls for an active change. Clients do not wait for one, so it is less often than for a
/// run.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Changes {
    /// Executes a change in a new task.
    pub(super) fn execute(&self, head: ChangeHead, plan: Arc<[GroupSteps]>, journal: Journal<ChangeHead>) {
        let (this, id) = (self.clone(), head.id);
        // A panic drops it too, and ends the heartbeats, so that the change is taken over.
        let executing = self.executing.token();
        self.tasks.spawn(async move {
            let head = tokio::select! {
                biased;
                () = journal.closed.cancelled() => None,
                () = this.stopping.cancelled() => {
                    if journal.release().await.is_ok() {
                        return tracing::info!(change = id, "stopping: released the change to another gateway");
                    }
                    None
                }
                head = Box::pin(Executor::new(&this, head, plan, &journal).run()) => Some(head),
            };
            match head {
                Some(head) if journal.finish(head.clone()).await.is_ok() => {
                    drop(executing);
                    this.report_end(head).await;
                }
                _ => tracing::warn!(change = id, "another gateway takes over this change"),
            }
        });
    }

    async fn report_end(&self, head: ChangeHead) {
        let Some(end) = &head.end else { return };
        let status = if end.completed { "completed" } else { "cancelled" };
        metric_definitions::changes(status).increment(1);
        tracing::info!(change = head.id, status, "change ended: {}", summary(&head));
        let entry = Entry {
            who: head.requested_by,
            action: "end-change".to_owned(),
            target: Some(format!("change {}", head.id)),
            outcome: status.to_owned(),
            rebalance_id: end.rebalance_id,
            ..Entry::default()
        };
        self.audit.record(entry, STORED_WAIT).await;
        if let Err(error) = self.changes.ledger.prune(SystemTime::now()).await {
            tracing::warn!("could not delete old changes; the next change will retry: {error}");
        }
    }

    /// Takes over orphaned changes until the gateway stops.
    pub(crate) async fn watch_for_takeover(self) {
        let mut watcher = Watcher::new(self.changes.ledger.clone(), self.name.to_string(), POLL_INTERVAL);
        loop {
            tokio::select! {
                biased;
                () = self.stopping.cancelled() => return,
                () = sleep(watcher.interval()) => {}
            }
            let topology = self.cluster.view();
            if !self.executing.is_empty() || topology.map.is_none() || !topology.has_system_leader() {
                watcher.reset();
                continue;
            }
            match watcher.poll().await {
                Ok(Polled::Claimed(claimed)) => self.take_over(claimed).await,
                Ok(Polled::Idle | Polled::Owned) => {}
                Err(error) => tracing::debug!("could not poll for an active change: {error}"),
            }
        }
    }

    async fn take_over(&self, claimed: Versioned<ActiveJob>) {
        let id = claimed.value.id;
        let journal = Journal::start(self.changes.ledger.clone(), claimed);
        let loaded = async {
            let Some(head) = self.changes.head(id).await? else { return Ok(None) };
            let plan = self.changes.plan(&head).await?;
            Ok::<_, SystemStoreError>(Some((head, plan)))
        };
        let because = match loaded.await {
            Ok(Some((head, plan))) => {
                tracing::warn!(change = id, "the owner of this change is gone: taking over");
                return self.execute(head, plan, journal);
            }
            Ok(None) => "its plan is missing".to_owned(),
            // Until it is cancelled, leave it to a gateway of the version that wrote it.
            Err(error @ SystemStoreError::Unreadable { .. }) if journal.cancelled.is_cancelled() => {
                error.to_string()
            }
            Err(error) => return tracing::warn!(change = id, "could not read the change; retrying: {error}"),
        };
        // Upkeep finishes its moves.
        tracing::error!(change = id, "abandoning this change: {because}");
        if journal.abandon().await.is_ok()
            && let Err(error) = self.changes.ledger.delete(id).await
        {
            tracing::warn!(change = id, "could not delete the abandoned change: {error}");
        }
    }
}
