//! Starts a change and polls it until it ends, through restarts and failovers of gateways.

use std::time::Duration;

use evenkeel_api::changes::{Change, ChangeRequest, Map, MapBroker};
use tokio::time::Instant;

use crate::changes::is_running;
use crate::client::cluster_api::ClusterApi;
use crate::failure::{EXIT_TIMED_OUT, Failure};

/// First pause between two polls. It grows, since a change may take hours.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// How long polls may fail: enough to reschedule a gateway on another machine.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// How long a request whose outcome is unknown is repeated.
const REPEAT_FOR: Duration = Duration::from_secs(45);

/// Receives a change's progress.
pub trait Watcher {
    /// Called after each poll that succeeds.
    fn polled(&mut self, change: &Change);

    /// Called after each poll that fails and is repeated.
    fn interrupted(&mut self, _: &Failure) {}
}

/// Ignores progress.
impl Watcher for () {
    fn polled(&mut self, _: &Change) {}
}

/// Starts a change. If the response is lost, repeats the request with the same idempotency key.
pub async fn start(api: &ClusterApi, request: &ChangeRequest) -> Result<Change, Failure> {
    let api = api.with_idempotency_key();
    let lost = match api.start_change(request).await {
        Err(failure) if failure.code == EXIT_TIMED_OUT => failure,
        started => return started,
    };
    let began = Instant::now();
    while began.elapsed() < REPEAT_FOR {
        api.fail_over();
        tokio::time::sleep(POLL_INTERVAL_MAX).await;
        match api.start_change(request).await {
            Err(failure) if failure.is_transient() && !failure.is_refusal() => {}
            started => return started,
        }
    }
    Err(Failure::timed_out(format!("{lost}; the change may have started: see `evenkeel cluster status`")))
}

/// Waits for the change to end. A stalled change never does, so the caller sets the deadline.
pub async fn follow(api: &ClusterApi, id: u64, watcher: &mut impl Watcher) -> Result<Change, Failure> {
    let (mut pause, mut responded) = (POLL_INTERVAL, Instant::now());
    loop {
        match api.change(id).await {
            Ok(change) => {
                watcher.polled(&change);
                if !is_running(&change) {
                    return Ok(change);
                }
                responded = Instant::now();
            }
            Err(failure) if !failure.is_transient() => return Err(failure),
            Err(failure) if responded.elapsed() < SILENCE_MAX => {
                watcher.interrupted(&failure);
                api.fail_over();
            }
            Err(failure) => {
                return Err(Failure::timed_out(format!(
                    "{failure}; change {id} continues once a gateway runs: see `evenkeel cluster status {id}`"
                )));
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(POLL_INTERVAL_MAX);
    }
}

/// Whether the broker has introduced itself to the cluster, and can be added.
pub fn has_joined(map: &Map, node: u64) -> bool {
    map.brokers.iter().any(|MapBroker { node_id, reachable, .. }| *node_id == node && *reachable)
}
