//! Shows as a metric whether ownership is paused.
//!
//! Every gateway shows this, whichever of them did it: an alert about something forgotten must not depend on
//! the gateway that was asked.

use std::time::Duration;

use evenkeel_cluster::topology::SharedTopology;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::metric_definitions;
use crate::system_store::SystemStore;

/// No longer than the time between two scrapes, or a pause would be noticed late.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the gateway stops. While the system group cannot be asked, the gauge keeps its last value.
pub async fn run(store: SystemStore, topology: watch::Receiver<SharedTopology>, stopping: CancellationToken) {
    let mut look = interval(LOOK_INTERVAL);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut topology = topology;
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            _ = look.tick() => {}
        }
        // Ask the group only while it has a leader that can answer.
        let led = topology.wait_for(|view| view.system.as_ref().is_some_and(|group| group.leader.is_some()));
        tokio::select! {
            () = stopping.cancelled() => return,
            led = led => if led.is_err() { return },
        }
        match store.ownership().await {
            Ok(ownership) => metric_definitions::ownership_paused(ownership.paused),
            Err(error) => tracing::debug!("the metric about a pause is older than it seems: {error}"),
        }
    }
}
