//! A run waits for a target that is briefly unavailable, and asks for no transfer meanwhile.

use std::time::Duration;

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use serde_json::Value;
use tokio::time::sleep;

use crate::harness::{Harness, finished_run, http, http_with, until};

const RUN: &str = "/cluster/v2/rebalance/1";

/// Starts a run for partition 2, whose target fails every transfer and probe. Returns once the run waits for it.
async fn waiting_run(request: &'static str) -> Harness {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness.cluster.refuse_step_downs(2, Some(StepDown::Unreachable));
    harness.cluster.slow_probes(Duration::from_secs(3_600));
    http_with("POST", harness.addresses.api, "/cluster/v2/rebalance", request).await;
    until("the run to wait", async || shown(&harness).await["waiting"].is_string()).await;
    harness
}

async fn shown(harness: &Harness) -> Value {
    http("GET", harness.addresses.api, RUN).await.json()
}

#[tokio::test(start_paused = true)]
async fn one_run_outlasts_a_stall_within_its_timeout() {
    for (request, stall_s) in [("{}", 1), (r#"{"replicationTimeout": "PT40S"}"#, 20)] {
        let harness = waiting_run(request).await;
        let asked = harness.cluster.step_downs().len();
        sleep(Duration::from_secs(stall_s)).await;
        assert_eq!(harness.cluster.step_downs().len(), asked, "a transfer would pause writes");
        harness.cluster.refuse_step_downs(2, None);
        harness.cluster.slow_probes(Duration::ZERO);
        let run = finished_run(&harness, RUN).await;
        assert_eq!(
            (run["result"].as_str(), harness.cluster.leader(2)),
            (Some("COMPLETED"), Some(1)),
            "{run}"
        );
        harness.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_stays_stalled_gets_no_further_transfer() {
    let harness = waiting_run("{}").await;
    let asked = harness.cluster.step_downs().len();
    let run = finished_run(&harness, RUN).await;
    assert_eq!([&run["result"], &run["partitions"][1]["result"]], ["FAILED", "UNREACHABLE"], "{run}");
    assert_eq!(harness.cluster.step_downs().len(), asked);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_cancel_ends_the_wait() {
    let harness = waiting_run(r#"{"replicationTimeout": "PT1H"}"#).await;
    http("DELETE", harness.addresses.api, "/cluster/v2/rebalance").await;
    assert_eq!(finished_run(&harness, RUN).await["result"], "CANCELLED");
    harness.stop().await;
}
