//! Requests for a run that the gateway refuses by itself.

use serde_json::json;

use crate::harness::{Harness, HttpAnswer, http, post_with_key, send};

const RUNS: &str = "/cluster/v2/rebalance";

/// Checks that the response is a problem with status 400, and returns its detail.
fn bad_request(response: &HttpAnswer) -> String {
    let body = response.json();
    assert_eq!(response.status, 400, "{body}");
    assert_eq!(response.header("content-type"), Some("application/problem+json"));
    assert_eq!((&body["status"], &body["type"]), (&json!(400), &json!("about:blank")), "{body}");
    assert_eq!(body["instance"], RUNS, "{body}");
    assert!(body["title"].is_string(), "{body}");
    body["detail"].as_str().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn a_malformed_request_starts_nothing() {
    let harness = Harness::start(3).await;
    harness.cluster.set_leader(1, Some(1));
    harness.until_leader(1, Some(1)).await;
    let terms =
        async || Vec::from_iter(harness.topology().await.partitions.iter().map(|p| (p.leader, p.term)));
    let before = terms().await;
    let api = harness.addresses.api;
    let table = [
        ("", r#"{"replicationLagTreshold": 1}"#, "replicationLagTreshold"),
        ("", r#"{"replicationLagThreshold": -1}"#, "replicationLagThreshold"),
        ("", r#"{"replicationLagThreshold": "8 miles"}"#, "replicationLagThreshold"),
        ("", r#"{"replicationTimeout": "soon"}"#, "replicationTimeout"),
        ("", r#"{"leaderWaitTimeout": 10}"#, "leaderWaitTimeout"),
        ("", r#"{"pauseBudget": "PT"}"#, "pauseBudget"),
        ("", r#"{"maxTransferAttempts": 101}"#, "maxTransferAttempts"),
        ("", r#"{"maxConcurrent": 0}"#, "maxConcurrent"),
        ("", r#"{"policy": "fair"}"#, "policy"),
        ("", r#"{"partitions": [2, 4]}"#, "partition 4"),
        ("", r#"{"partitions": [0]}"#, "partition 0"),
        ("", r#"{"partitions": ["one"]}"#, "partitions"),
        ("", r#"{"targets": {"4": 1}}"#, "partition 4"),
        ("", r#"{"targets": {"1": 7}}"#, "broker 7"),
        ("", r#"{"targets": {"1": "seven"}}"#, "targets"),
        ("", r#"["policy"]"#, "object"),
        ("", "{", "body"),
        ("?dryRun=maybe", "", "dryRun"),
        ("?dryRun=true", r#"{"policy": "fair"}"#, "policy"),
        ("?dryRun=true", r#"{"partitions": [4]}"#, "partition 4"),
    ];
    for (query, body, named) in table {
        let path = format!("{RUNS}{query}");
        let response = send("POST", api, &path, ("content-type", "application/json"), body, || ()).await;
        let detail = bad_request(&response);
        assert!(detail.contains(named), "{query} {body}: {detail}");
    }
    let long = "k".repeat(257);
    for key in ["", &long] {
        let detail = bad_request(&post_with_key(api, RUNS, key).await);
        assert!(detail.contains("Idempotency-Key"), "{detail}");
    }
    let balance = http("GET", api, RUNS).await.json();
    assert_eq!((&balance["state"], &balance["runningRebalance"]), (&json!("UNBALANCED"), &json!(null)));
    let history = http("GET", api, &format!("{RUNS}/history")).await.json();
    assert_eq!(history["rebalances"], json!([]), "nothing was started");
    assert_eq!(terms().await, before);
    assert!(harness.cluster.step_downs().is_empty());
    harness.stop().await;
}
