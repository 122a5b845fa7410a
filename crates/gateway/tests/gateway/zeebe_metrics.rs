//! Zeebe's metrics of balance and of runs. They bypass the shared recorder, so each gateway here has its own.

use std::time::Duration;

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use serde_json::Value;

use crate::harness::{Harness, finished_run, http, until};

const RUNS: &str = "/cluster/v2/rebalance";
const BALANCED: &str = "zeebe_cluster_partition_balanced";
const STATE: &str = "zeebe_cluster_rebalance_partition_state";
const RUN_COUNT: &str = "zeebe_cluster_rebalance_elapsed_seconds_count";
const PARTITION_COUNT: &str = "zeebe_cluster_rebalance_partition_duration_seconds_count";
const PARTITION_SECONDS: &str = "zeebe_cluster_rebalance_partition_duration_seconds_sum";

/// The values of the series whose name begins so, and whose labels contain this text. In order of their labels.
async fn values(harness: &Harness, name: &str, label: &str) -> Vec<f64> {
    let body = http("GET", harness.addresses.monitoring, "/metrics").await.body;
    let lines = std::str::from_utf8(&body).unwrap().lines();
    let wanted = lines.filter(|line| line.starts_with(name) && line.contains(label));
    wanted.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

async fn until_states(harness: &Harness, expected: &[f64]) {
    until(&format!("the states {expected:?}"), async || values(harness, STATE, "").await == expected).await;
}

async fn give_to_broker_0(harness: &Harness, partitions: &[u32]) {
    for partition in partitions {
        harness.cluster.set_leader(*partition, Some(0));
        harness.until_leader(*partition, Some(0)).await;
    }
}

/// The run, once it has ended and this gateway has counted that many.
async fn counted(harness: &Harness, id: u64, runs: f64) -> Value {
    until("the run to be counted", async || values(harness, RUN_COUNT, "").await.iter().sum::<f64>() == runs)
        .await;
    finished_run(harness, &format!("{RUNS}/{id}")).await
}

#[tokio::test(start_paused = true)]
async fn balance_goes_by_priorities_whatever_the_policy() {
    let harness = Harness::with_options(3, |options| {
        options.rebalance = serde_json::from_str(r#"{"policy": "even-count"}"#).unwrap();
    })
    .await;
    for (leaders, expected) in [
        ([Some(0), Some(1), Some(2)], [1.0, 1.0, 1.0]),
        ([Some(0), Some(2), Some(1)], [1.0, 0.0, 0.0]),
        ([None, Some(1), Some(2)], [0.0, 1.0, 1.0]),
    ] {
        for (partition, leader) in (1..).zip(leaders) {
            harness.cluster.set_leader(partition, leader);
            harness.until_leader(partition, leader).await;
        }
        assert_eq!(values(&harness, BALANCED, r#"physicalTenant="default""#).await, expected, "{leaders:?}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_shows_its_states_and_times() {
    let harness = Harness::start(3).await;
    give_to_broker_0(&harness, &[2, 3]).await;
    http("POST", harness.addresses.api, &format!("{RUNS}?dryRun=true")).await;
    assert_eq!(values(&harness, STATE, "").await, [0.0; 0]);
    assert_eq!(values(&harness, RUN_COUNT, "").await, [0.0; 3]);
    assert_eq!(values(&harness, PARTITION_COUNT, "TRANSFERRED").await, [0.0; 3]);

    let hold = harness.cluster.hold_step_downs();
    http("POST", harness.addresses.api, RUNS).await;
    until("a leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let first = harness.cluster.step_downs()[0].1 as usize;
    let mut expected = [3.0, 1.0, 1.0];
    expected[first - 1] = 2.0;
    assert_eq!(values(&harness, STATE, "").await, expected);
    tokio::time::sleep(Duration::from_secs(3)).await;
    hold.cancel();
    counted(&harness, 1, 1.0).await;

    assert_eq!(values(&harness, STATE, "").await, [3.0; 3]);
    assert_eq!(values(&harness, RUN_COUNT, "COMPLETED").await, [1.0]);
    assert_eq!(values(&harness, PARTITION_COUNT, "TRANSFERRED").await, [0.0, 1.0, 1.0]);
    let seconds = values(&harness, PARTITION_SECONDS, "TRANSFERRED").await;
    let mut expected = [0.0; 3];
    expected[first - 1] = 3.0;
    assert_eq!(
        seconds.iter().map(|s| s.round()).collect::<Vec<_>>(),
        expected,
        "waiting for a turn is no part"
    );

    // A run counts even if nothing has to move.
    http("POST", harness.addresses.api, RUNS).await;
    assert_eq!(values(&harness, RUN_COUNT, "COMPLETED").await, [2.0]);
    assert_eq!(values(&harness, PARTITION_COUNT, "ALREADY_LEADER").await, [2.0, 1.0, 1.0]);
    assert_eq!(values(&harness, PARTITION_SECONDS, "ALREADY_LEADER").await, [0.0; 3]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn runs_are_counted_by_their_results() {
    // The partitions to move, whether their leader refuses, whether the run is cancelled during the first transfer.
    let table: [(&[u32], bool, bool, &str, &str); 3] = [
        (&[2], true, false, "FAILED", "TIMEOUT_NOW_EXHAUSTED"),
        (&[2, 3], false, true, "CANCELLED", "CANCELLED"),
        // Zeebe would report this run as cancelled.
        (&[2], false, true, "COMPLETED", "TRANSFERRED"),
    ];
    for (partitions, is_refused, is_cancelled, result, partition_result) in table {
        let harness = Harness::start(3).await;
        give_to_broker_0(&harness, partitions).await;
        harness.cluster.refuse_step_downs(2, is_refused.then_some(StepDown::TimeoutNowExhausted));
        let hold = harness.cluster.hold_step_downs();
        http("POST", harness.addresses.api, RUNS).await;
        until("a leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
        if is_cancelled {
            http("DELETE", harness.addresses.api, RUNS).await;
        }
        hold.cancel();
        let run = counted(&harness, 1, 1.0).await;
        assert_eq!((&run["result"], &run["cancelRequested"]), (&result.into(), &Value::Bool(is_cancelled)));
        assert_eq!(values(&harness, RUN_COUNT, result).await, [1.0]);
        assert_eq!(values(&harness, PARTITION_COUNT, partition_result).await.iter().sum::<f64>(), 1.0);
        assert_eq!(values(&harness, PARTITION_COUNT, "").await.iter().sum::<f64>(), 3.0);
        assert_eq!(values(&harness, STATE, "").await, [3.0; 3]);
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_owner_of_the_newest_run_shows_states() {
    let first = Harness::start(3).await;
    let second = Harness::in_front_of(first.cluster.clone(), |_| ()).await;
    // These runs have nothing to do, and so are never active.
    for (owner, other) in [(&first, &second), (&second, &first), (&first, &second)] {
        http("POST", owner.addresses.api, RUNS).await;
        until_states(other, &[]).await;
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(values(owner, STATE, "").await, [3.0; 3]);
    }
    first.stop().await;
    second.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_taken_over_is_shown_and_counted_by_its_new_owner() {
    let first = Harness::start(3).await;
    give_to_broker_0(&first, &[2]).await;
    let hold = first.cluster.hold_step_downs();
    http("POST", first.addresses.api, RUNS).await;
    until_states(&first, &[3.0, 2.0, 3.0]).await;
    let second = Harness::in_front_of(first.cluster.clone(), |_| ()).await;
    // A third gateway claims the run, and dies.
    let claim = r#"{"id": 1, "owner": "c", "beat": 999, "cancel_requested": false}"#;
    first.cluster.put(0, "rebalance/active", claim);
    until_states(&first, &[]).await;
    first.stop().await;

    until_states(&second, &[3.0, 2.0, 3.0]).await;
    hold.cancel();
    counted(&second, 1, 1.0).await;
    assert_eq!(values(&second, PARTITION_COUNT, "TRANSFERRED").await, [0.0, 1.0, 0.0]);
    assert_eq!(values(&second, PARTITION_COUNT, "ALREADY_LEADER").await, [1.0, 0.0, 1.0]);
    second.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_run_in_a_large_cluster_adds_no_series_for_each_partition() {
    let harness = Harness::start(101).await;
    give_to_broker_0(&harness, &[2, 3]).await;
    let hold = harness.cluster.hold_step_downs();
    http("POST", harness.addresses.api, RUNS).await;
    until_states(&harness, &[2.0]).await;
    hold.cancel();
    counted(&harness, 1, 1.0).await;
    assert_eq!(values(&harness, STATE, r#"partition="all""#).await, [3.0]);
    assert_eq!(values(&harness, PARTITION_COUNT, r#"partition="all""#).await, [99.0, 2.0]);
    assert_eq!(values(&harness, BALANCED, "").await, [1.0; 101]);
    // Three timers of runs, two of partitions, and the state.
    assert_eq!(values(&harness, "zeebe_cluster_rebalance_", "").await.len(), 3 * 14 + 2 * 15 + 1);
    harness.stop().await;
}
