//! Continues a run whose owner has died or has released it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::owner::Owner;
use crate::jobs::{ActiveJob, Journal, Polled, Watcher};
use crate::metric_definitions;
use crate::system_store::{SystemStoreError, Versioned};

/// How often a gateway polls for an active run.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Takes over orphaned runs until the gateway stops. The same polls keep the metric of an active run current.
pub(super) async fn watch(owner: Arc<Owner>) {
    let mut watcher = Watcher::new(owner.runs.ledger.clone(), owner.name.clone(), POLL_INTERVAL);
    while owner.stopping.run_until_cancelled(sleep(watcher.interval())).await.is_some() {
        if owner.is_executing() {
            metric_definitions::rebalance_active(true);
            watcher.reset();
            continue;
        }
        if !owner.cluster.view().has_system_leader() {
            continue;
        }
        match watcher.poll().await {
            Ok(polled) => {
                metric_definitions::rebalance_active(!matches!(polled, Polled::Idle));
                if let Polled::Claimed(claimed) = polled {
                    take_over(&owner, claimed).await;
                }
            }
            Err(error) => tracing::debug!("could not poll for an active rebalance: {error}"),
        }
    }
}

/// The run was claimed before its journal is read, so nobody else appends to it.
async fn take_over(owner: &Arc<Owner>, claimed: Versioned<ActiveJob>) {
    let id = claimed.value.id;
    // Start the heartbeats now: reading the run may take longer than the owner timeout.
    let journal = Journal::start(owner.runs.ledger.clone(), claimed);
    let because = match owner.runs.load(id).await {
        Ok(Some(run)) => {
            tracing::warn!(run = id, "the owner of this rebalance is gone: taking over");
            return owner.execute(run, journal);
        }
        Ok(None) => "its plan is missing".to_owned(),
        // Until it is cancelled, leave it to a gateway of the version that wrote it.
        Err(error @ SystemStoreError::Unreadable { .. }) if journal.cancelled.is_cancelled() => {
            error.to_string()
        }
        // The heartbeats end, and the run is taken over again.
        Err(error) => {
            return tracing::warn!(
                run = id,
                "could not read the rebalance; retrying until it is cancelled: {error}"
            );
        }
    };
    tracing::error!(run = id, "abandoning this rebalance: {because}");
    if journal.abandon().await.is_ok()
        && let Err(error) = owner.runs.ledger.delete(id).await
    {
        tracing::warn!(run = id, "could not delete the abandoned rebalance: {error}");
    }
}
