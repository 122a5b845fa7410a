//! Keeps the metric current that shows whether ownership is paused.
//!
//! Every gateway polls for it: an alert about a forgotten pause must not depend on the gateway that made it.

use std::time::Duration;

use evenkeel_cluster::topology::SharedTopology;
use tokio::sync::watch;

use crate::clock::ticker;
use crate::metric_definitions;
use crate::system_store::SystemStore;

/// No longer than a scrape interval, or a pause would be noticed late.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the topology closes. While the system group is unavailable, the gauge keeps its last value.
pub(crate) async fn run(store: SystemStore, mut topology: watch::Receiver<SharedTopology>) {
    let mut poll = ticker(POLL_INTERVAL);
    loop {
        poll.tick().await;
        if topology.wait_for(|view| view.has_system_leader()).await.is_err() {
            return;
        }
        match store.ownership().await {
            Ok(ownership) => metric_definitions::ownership_paused(ownership.paused),
            Err(error) => tracing::debug!("the metric of a pause may be stale: {error}"),
        }
    }
}
