//! Runs that a gateway finds in the system group, or has lost to another gateway.

use std::time::{SystemTime, UNIX_EPOCH};

use axum::body::Body;
use evenkeel_gateway::InProcess;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::{Value, json};
use tonic::codegen::Service;

use crate::fake_cluster::FakeCluster;
use crate::harness::{Harness, finished_run, http, options_for, post_with_key, until};
use crate::network;

const RUNS: &str = "/cluster/v2/rebalance";
const ACTIVE: &str = "rebalance/active";

/// A cluster in which a run has something to do.
async fn unbalanced() -> Harness {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    harness
}

#[tokio::test(start_paused = true)]
async fn a_stale_owner_cannot_touch_the_next_run() {
    let harness = unbalanced().await;
    http("POST", harness.addresses.api, RUNS).await;
    finished_run(&harness, &format!("{RUNS}/1")).await;
    assert_eq!(harness.cluster.version(0, b"rebalance/ended/00000000000000000001"), Some(1));

    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let _held = harness.cluster.hold_step_downs();
    http("POST", harness.addresses.api, RUNS).await;
    until("the leader to be asked", async || harness.cluster.step_downs().len() == 2).await;
    // Its record has got as far as that of run 2 had.
    let slept_until = harness.cluster.write_anew(&[
        ("rebalance/ended/00000000000000000002", "true"),
        (ACTIVE, r#"{"id": 3, "owner": "b", "beat": 1, "cancel_requested": false}"#),
    ]);
    let written = || harness.cluster.written_since(slept_until, ACTIVE);
    until("the next run to be taken for silent", async || !written().is_empty()).await;
    let first: Value = serde_json::from_slice(&written()[0]).unwrap();
    assert_eq!(first["id"], 3);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_takeover_cannot_touch_the_next_run() {
    let harness = unbalanced().await;
    harness.cluster.overtake_anew(&[
        ("rebalance/ended/00000000000000000007", "true"),
        (ACTIVE, r#"{"id": 8, "owner": "c", "beat": 1, "cancel_requested": false}"#),
    ]);
    let slept_until = harness.cluster.position(0) + 1;
    harness.cluster.put(0, ACTIVE, r#"{"id": 7, "owner": "", "beat": 1, "cancel_requested": false}"#);
    let written = || harness.cluster.written_since(slept_until, ACTIVE);
    until("the next run to be taken for silent", async || written().len() >= 2).await;
    for value in &written()[..2] {
        let written: Value = serde_json::from_slice(value).unwrap();
        assert_eq!(written["id"], 8, "deleted, or changed to run 7");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_owner_sends_heartbeats_while_loading() {
    const PLAN: &str = "rebalance/plan/00000000000000000001/";
    let harness = unbalanced().await;
    let hold = harness.cluster.hold_step_downs();
    http("POST", harness.addresses.api, RUNS).await;
    until("the leader to be asked", async || !harness.cluster.step_downs().is_empty()).await;
    let (held, before) = (harness.cluster.hold_lists(PLAN), harness.cluster.looked_up(PLAN));
    harness.cluster.put(0, ACTIVE, r#"{"id": 1, "owner": "", "beat": 99, "cancel_requested": false}"#);
    until("the run to be read", async || harness.cluster.looked_up(PLAN) > before).await;
    let now = harness.cluster.position(0);
    until("heartbeats", async || harness.cluster.written_since(now, ACTIVE).len() > 3).await;
    assert_eq!(harness.cluster.looked_up(PLAN), before + 1, "nobody has taken it over again");
    held.cancel();
    hold.cancel();
    assert_eq!(finished_run(&harness, &format!("{RUNS}/1")).await["result"], "COMPLETED");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_run_can_be_cancelled() {
    let harness = unbalanced().await;
    harness.cluster.put(0, "rebalance/head/00000000000000000007", r#"{"written": "by a newer version"}"#);
    harness.cluster.put(0, ACTIVE, r#"{"id": 7, "owner": "b", "beat": 1, "cancel_requested": false}"#);
    let start = async || http("POST", harness.addresses.api, RUNS).await.status;
    assert_eq!(start().await, 409);
    assert_eq!(http("DELETE", harness.addresses.api, RUNS).await.status, 200);
    until("another run to be possible", async || start().await == 202).await;
    let head = b"rebalance/head/00000000000000000007";
    until("it to be forgotten", async || harness.cluster.version(0, head).is_none()).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_run_is_skipped_and_pruned() {
    let harness = Harness::start(3).await;
    let api = harness.addresses.api;
    let head_key = |run: u64| format!("rebalance/head/{run:020}");
    http("POST", api, RUNS).await;
    let left_alone = r#"[{"leader": 0, "reason": "NEWER", "partitions": [1]}]"#;
    harness.cluster.put(0, "rebalance/left-alone/00000000000000000001", left_alone);
    let shown = http("GET", api, RUNS).await;
    assert_eq!((shown.status, &shown.json()["lastCompletedRebalance"]), (200, &Value::Null));

    let mut head: Value = serde_json::from_slice(&harness.cluster.written_since(0, &head_key(1))[0]).unwrap();
    let readable = head["settings"]["policy"].take();
    head["settings"]["policy"] = "newer".into();
    harness.cluster.put(0, head_key(1), head.to_string());

    http("POST", api, RUNS).await;
    assert_eq!(http("GET", api, RUNS).await.json()["lastCompletedRebalance"]["rebalanceId"], 2);
    let history = http("GET", api, &format!("{RUNS}/history")).await.json();
    let runs = history["rebalances"].as_array().unwrap();
    assert!(runs.len() == 1 && runs[0]["rebalanceId"] == 2, "{history}");

    head["settings"]["policy"] = readable;
    for run in 3..=100 {
        head["id"] = run.into();
        harness.cluster.put(0, head_key(run), head.to_string());
    }
    harness.cluster.put(0, "rebalance/last-id", "100");
    http("POST", api, RUNS).await;
    until("it to be forgotten", async || harness.cluster.version(0, head_key(1).as_bytes()).is_none()).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_run_id_is_returned_even_if_reads_fail() {
    let harness = unbalanced().await;
    harness.cluster.take_no_write_after(ACTIVE);
    let answer = http("POST", harness.addresses.api, RUNS).await;
    let body = answer.json();
    assert_eq!((answer.status, answer.header("location")), (202, Some("/cluster/v2/rebalance/1")), "{body}");
    assert_eq!((&body["state"], &body["runningRebalance"]["rebalanceId"]), (&json!("BALANCING"), &json!(1)));
    harness.cluster.set_leader(0, Some(0));
    finished_run(&harness, &format!("{RUNS}/1")).await;
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn no_idempotency_key_outlives_its_run() {
    let harness = Harness::start(3).await;
    http("POST", harness.addresses.api, RUNS).await;
    let head_key = |run: u64| format!("rebalance/head/{run:020}");
    let request_key = |run: u64| format!("rebalance/request/{run:032x}");
    let mut head: Value = serde_json::from_slice(&harness.cluster.written_since(0, &head_key(1))[0]).unwrap();
    let at_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let last = 1_102;
    for run in 2..=last {
        head["id"] = run.into();
        harness.cluster.put(0, head_key(run), head.to_string());
        let request = json!({"key": run.to_string(), "run": run, "at_s": at_s});
        harness.cluster.put(0, request_key(run), request.to_string());
    }
    harness.cluster.put(0, "rebalance/last-id", last.to_string());
    http("POST", harness.addresses.api, RUNS).await;
    let is_there = |key: String| harness.cluster.version(0, key.as_bytes()).is_some();
    until("the oldest run to be forgotten", async || !is_there(head_key(1))).await;
    // Runs of the newest thousand keys stay.
    let oldest = last - 999;
    for run in [2, 3, oldest - 1, oldest, last] {
        assert_eq!(is_there(request_key(run)), run >= oldest, "{run}");
        assert_eq!(is_there(head_key(run)), run >= oldest, "{run}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_noop_run_is_corrected_after_storing() {
    let harness = Harness::start(3).await;
    harness.cluster.take_no_write_after("rebalance/last-id");
    let changed = async {
        until("the system group to be waited for", async || harness.cluster.leader(0).is_none()).await;
        harness.cluster.set_leader(1, Some(1));
        harness.until_leader(1, Some(1)).await;
        harness.cluster.set_leader(0, Some(0));
    };
    let (answer, ()) = tokio::join!(http("POST", harness.addresses.api, RUNS), changed);
    assert_eq!(answer.header("rebalance-status"), Some("started"), "there is something to see");
    let run = http("GET", harness.addresses.api, &format!("{RUNS}/1")).await.json();
    let partition = &run["partitions"][0];
    let reported = (&run["result"], &partition["result"], &partition["currentLeader"]);
    assert_eq!(reported, (&"FAILED".into(), &"LEADER_CHANGED".into(), &"1".into()), "{run}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_gets_its_own_run() {
    let harness = unbalanced().await;
    let api = harness.addresses.api;
    post_with_key(api, RUNS, "tuesday").await;
    finished_run(&harness, &format!("{RUNS}/1")).await;

    harness.cluster.set_leader(2, Some(0));
    harness.until_leader(2, Some(0)).await;
    let _held = harness.cluster.hold_step_downs();
    http("POST", api, RUNS).await;
    until("run 2 to move the partition", async || {
        http("GET", api, RUNS).await.json()["partitions"][1]["state"] == "TRANSFERRING"
    })
    .await;
    let balance = post_with_key(api, RUNS, "tuesday").await.json();
    let states = (&balance["state"], &balance["partitions"][1]["state"]);
    assert_eq!(states, (&json!("BALANCING"), &json!("TRANSFERRING")), "{balance}");
    assert_eq!(balance["runningRebalance"]["rebalanceId"], 1, "{balance}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_wrong_clock_prunes_no_recent_key() {
    let harness = Harness::start(3).await;
    let at_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 2 * 86_400;
    // Together with the next one, run 3 is the oldest of the hundred that stay in any case.
    for run in 2..=101 {
        harness.cluster.put(0, format!("rebalance/head/{run:020}"), "{}");
    }
    harness.cluster.put(0, "rebalance/last-id", "101");
    // In the order in which they are looked at.
    for (request, run) in [("rebalance/request/1", 3), ("rebalance/request/2", 2)] {
        harness.cluster.put(0, request, json!({"key": "tuesday", "run": run, "at_s": at_s}).to_string());
    }
    http("POST", harness.addresses.api, RUNS).await;
    let is_there = |key: &str| harness.cluster.version(0, key.as_bytes()).is_some();
    until("what is old to be forgotten", async || !is_there("rebalance/request/2")).await;
    assert!(is_there("rebalance/request/1"));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_follow_runs_of_any_owner() {
    // Other tests of this process have runs of their own.
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let shows = |series: &str| recorder.handle().render().contains(&format!("\n{series}\n"));
    let (active, none) = ("evenkeel_rebalance_active 1", "evenkeel_rebalance_active 0");
    let cluster = FakeCluster::start(3).await;
    cluster.set_leader(2, Some(0));
    let gateway = InProcess::start(&options_for(&cluster), &network::dialer()).unwrap();
    let heard = |node: u32| shows(&format!("evenkeel_broker_reachable{{broker=\"{node}\"}} 1"));
    until("all brokers to be heard", async || (0..3).all(heard)).await;
    until("no run to be shown", async || shows(none)).await;

    let held = cluster.hold_step_downs();
    let request = http::Request::post(RUNS).body(Body::empty()).unwrap();
    assert_eq!(gateway.api().call(request).await.unwrap().status(), 202);
    until("its own run to be shown", async || shows(active)).await;
    held.cancel();
    until("its own run to be over", async || shows(none)).await;

    // This gateway soon takes over from the other one, finds no plan, and ends the run.
    cluster.put(0, ACTIVE, r#"{"id": 7, "owner": "b", "beat": 1, "cancel_requested": false}"#);
    until("another gateway's run to be shown", async || shows(active)).await;
    until("another gateway's run to be over", async || shows(none)).await;
}
