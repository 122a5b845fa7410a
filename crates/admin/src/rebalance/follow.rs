//! Polls a run until it ends. Fails over to the next gateway, which may have taken over the run.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use evenkeel_api::rebalance::{Run, RunPartition};
use serde_json::Value;

use crate::client::cluster_api::ClusterApi;
use crate::failure::Failure;
use crate::rebalance::RunExt;

/// First pause between two polls. It grows, but stays too short for a user to notice.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Longest pause after a slow response, which may have waited for an election.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long polls may fail: enough to restart a gateway, or to time out on two hung ones.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// Receives a run's progress.
pub trait Watcher {
    /// Called when a partition is done. By then `done` of `all` are.
    fn partition_done(&mut self, partition: &RunPartition, done: usize, all: usize);
}

/// Ignores progress.
impl Watcher for () {
    fn partition_done(&mut self, _: &RunPartition, _: usize, _: usize) {}
}

/// Waits for the run to end, and reports each partition once to the watcher. Returns the run, with its
/// original JSON. Gateways bound the duration of a run, so only failed polls are bounded here.
pub async fn follow(api: &ClusterApi, id: u64, watcher: &mut impl Watcher) -> Result<(Run, Value), Failure> {
    let mut done = BTreeSet::new();
    let mut pause = POLL_INTERVAL;
    let mut responded = Instant::now();
    loop {
        let asked = Instant::now();
        let rest = match api.run(id).await {
            Ok((run, raw)) => {
                for partition in run.partitions.iter().filter(|partition| partition.result.is_some()) {
                    if done.insert(partition.partition_id) {
                        watcher.partition_done(partition, done.len(), run.partitions.len());
                    }
                }
                if run.is_finished() {
                    return Ok((run, raw));
                }
                responded = Instant::now();
                pause_after(responded - asked, pause)
            }
            // Another gateway may take over the run, this one may be restarting, or the system group may be
            // electing a leader.
            Err(failure) if failure.is_transient() && responded.elapsed() < SILENCE_MAX => {
                api.fail_over();
                pause
            }
            Err(failure) => return Err(failure),
        };
        tokio::time::sleep(rest).await;
        pause = (pause * 3 / 2).min(POLL_INTERVAL_MAX);
    }
}

/// A response covers every partition. If it is slow, polls back off to leave the gateway time for the run.
fn pause_after(took: Duration, pause: Duration) -> Duration {
    (4 * took).clamp(pause, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_responses_lengthen_the_pause() {
        let rest_ms = |took_ms| pause_after(Duration::from_millis(took_ms), POLL_INTERVAL_MAX).as_millis();
        assert_eq!([1, 50, 100, 9_000].map(rest_ms), [200, 200, 400, 2_000]);
    }
}
