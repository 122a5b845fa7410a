//! The settings that limit runs apply however a run is started.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use serde_json::{Value, json};

use crate::harness::{Harness, finished_run, http, http_with, until};

const RUNS: &str = "/cluster/v2/rebalance";

/// Partition 2 is led by broker 0, but prefers broker 1.
async fn unbalanced(settings: Value) -> Harness {
    let harness =
        Harness::with_options(3, |options| options.rebalance = serde_json::from_value(settings).unwrap())
            .await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness
}

async fn first_run(harness: &Harness) -> Value {
    let path = format!("{RUNS}/1");
    until("a run to start", async || http("GET", harness.addresses.api, &path).await.status == 200).await;
    finished_run(harness, &path).await
}

#[tokio::test(start_paused = true)]
async fn every_trigger_passes_the_configured_limits_to_the_leader() {
    let own = r#"{"replicationLagThreshold": 9, "maxTransferAttempts": 1}"#;
    let table = [
        ("off", Some(("/actuator/rebalance", "")), 4_096, 5),
        ("off", Some((RUNS, "")), 4_096, 5),
        ("off", Some((RUNS, own)), 9, 1),
        ("always", None, 4_096, 5),
        ("when-idle", None, 4_096, 5),
    ];
    for (automatic, request, lag_bytes_max, attempts) in table {
        let harness = unbalanced(json!({
            "automatic": automatic, "interval": "1s", "idle_window": "1s",
            "replication_lag_bytes_max": 4_096, "replication_timeout": "2s",
            "transfer_attempts_max": 5, "leader_wait_timeout": "7s",
        }))
        .await;
        harness.cluster.refuse_step_downs(2, Some(StepDown::TimeoutNowExhausted));
        if let Some((path, body)) = request {
            let port = if path == RUNS { harness.addresses.api } else { harness.addresses.monitoring };
            http_with("POST", port, path, body).await;
        }
        assert_eq!(first_run(&harness).await["result"], "FAILED");
        let sent = harness.cluster.last_step_down().unwrap();
        assert_eq!(
            (sent.lag_bytes_max, sent.catch_up_ms, sent.leader_wait_ms, harness.cluster.step_downs().len()),
            (Some(lag_bytes_max), Some(2_000), Some(7_000), attempts),
            "{automatic} {request:?}"
        );
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_actuator_refuses_a_target_that_lags_by_more_than_the_setting() {
    for (limit, result, leader) in [(4_095, "LAG_TOO_HIGH", 0), (4_096, "TRANSFERRED", 1)] {
        let harness = unbalanced(json!({"replication_lag_bytes_max": limit})).await;
        // Otherwise the next best replica would take the partition.
        for node in [1, 2] {
            harness.cluster.set_lag(node, 4_096);
        }
        http("POST", harness.addresses.monitoring, "/actuator/rebalance").await;
        let run = first_run(&harness).await;
        assert_eq!(run["partitions"][1]["result"], result, "{run}");
        assert_eq!(harness.cluster.leader(2), Some(leader));
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_broker_holds_up_only_its_own_partitions() {
    let harness = unbalanced(json!({"automatic": "always", "interval": "1s"})).await;
    harness.cluster.set_lag(2, 64 << 20);
    harness.cluster.set_leader(3, Some(0));
    assert_eq!(first_run(&harness).await["result"], "COMPLETED");
    assert_eq!([2, 3].map(|partition| harness.cluster.leader(partition)), [Some(1), Some(0)]);
    harness.cluster.set_lag(2, 0);
    harness.until_leader(3, Some(2)).await;
    harness.stop().await;
}
