//! The cluster map and its changes, on the native routes and on Zeebe's.

use evenkeel_cluster::map::Exporting;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, NOT_READY, Stage};
use crate::harness::{Harness, HttpAnswer, http, http_with, send, until};

const CHANGES: &str = "/cluster/v2/changes";

async fn with_map() -> Harness {
    let cluster = FakeCluster::start(3).await;
    cluster.set_stage(Stage::Running(None));
    let harness = Harness::in_front_of(cluster, |_| ()).await;
    until("the brokers to have the map", async || harness.cluster.map().is_some()).await;
    harness
}

async fn api(harness: &Harness, method: &str, path: &str, body: &'static str) -> HttpAnswer {
    http_with(method, harness.addresses.api, path, body).await
}

async fn zeebe(harness: &Harness, method: &str, path: &str, body: &'static str) -> HttpAnswer {
    http_with(method, harness.addresses.monitoring, &format!("/actuator/cluster{path}"), body).await
}

/// Action, target and outcome of the entries that requests have caused, oldest first.
async fn audited(harness: &Harness) -> Vec<Value> {
    let log = api(harness, "GET", "/cluster/v2/audit", "").await.json();
    let entries = log["entries"].as_array().unwrap().iter().rev().filter(|entry| !entry["source"].is_null());
    entries
        .inspect(|entry| assert!(entry["rebalanceId"].is_null(), "{entry}"))
        .map(|entry| json!([entry["action"], entry["target"], entry["outcome"]]))
        .collect()
}

async fn last_completed(harness: &Harness) -> Value {
    api(harness, "GET", "/v2/topology", "").await.json()["lastCompletedChangeId"].take()
}

#[tokio::test(start_paused = true)]
async fn a_change_is_planned_started_once_and_remembered() {
    const RERANK: &str = r#"{"priorities": [{"partitionId": 1, "nodeId": 2, "priority": 9}]}"#;
    let harness = with_map().await;
    let map = api(&harness, "GET", "/cluster/v2/map", "").await.json();
    let broker = &map["brokers"][1];
    assert_eq!(
        json!([broker["state"], broker["replicas"], broker["leaders"]]),
        json!(["ACTIVE", 3, 1]),
        "{map}"
    );
    assert_eq!(map["partitions"].as_array().unwrap().len(), 4);

    let plan = api(&harness, "POST", "/cluster/v2/changes?dryRun=true", RERANK).await;
    assert_eq!(
        (plan.status, &plan.json()["status"], plan.header("location")),
        (200, &json!("PLANNED"), None)
    );
    assert_eq!(last_completed(&harness).await, "-1");
    for _ in 0..2 {
        let started =
            send("POST", harness.addresses.api, CHANGES, ("idempotency-key", "k"), RERANK, || ()).await;
        assert_eq!((started.status, started.header("location")), (202, Some("/cluster/v2/changes/1")));
    }
    until("the change to complete", async || last_completed(&harness).await == "1").await;
    assert_eq!(harness.cluster.leader(1), Some(2));
    let again = api(&harness, "POST", CHANGES, RERANK).await;
    assert_eq!((again.status, &again.json()["status"]), (200, &json!("UNCHANGED")));
    assert_eq!(api(&harness, "GET", CHANGES, "").await.json()["changes"].as_array().unwrap().len(), 1);
    let (started, unchanged) = (json!(["change", "change 1", "done"]), json!(["change", null, "done"]));
    assert_eq!(audited(&harness).await, [started.clone(), started, unchanged]);

    harness.cluster.set_leader(0, None);
    harness
        .until_topology(|view| view.system_group.as_ref().is_some_and(|group| group.leader.is_none()))
        .await;
    assert_eq!(last_completed(&harness).await, "1", "it needs no quorum");
    assert_eq!(api(&harness, "GET", "/cluster/v2/map", "").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn bad_requests_name_their_cause_and_start_nothing() {
    let harness = with_map().await;
    let table = [
        ("POST", CHANGES, "", 400, "send what to change"),
        ("POST", CHANGES, "[[3]]", 400, "send a JSON object"),
        ("POST", CHANGES, r#"{"add": [-1]}"#, 400, "add[0]: "),
        ("POST", CHANGES, r#"{"replicationFactor": 2, "dryRun": true}"#, 400, "unknown field `dryRun`"),
        ("POST", "/cluster/v2/changes?dryrun=true", r#"{"replicationFactor": 2}"#, 400, "no parameter here"),
        ("POST", CHANGES, r#"{"add": [7]}"#, 400, "broker 7"),
        ("GET", "/cluster/v2/changes/7", "", 404, "UNKNOWN_CHANGE"),
        ("DELETE", "/cluster/v2/changes/seven", "", 404, "UNKNOWN_CHANGE"),
        ("DELETE", "/cluster/v2/changes/1?dryRun=true", "", 400, "DRY_RUN_UNSUPPORTED"),
    ];
    for (method, path, body, status, cause) in table {
        let refusal = api(&harness, method, path, body).await;
        let problem = refusal.json().to_string();
        assert!(refusal.status == status && problem.contains(cause), "{method} {path} {body}: {problem}");
    }
    let table = [
        ("PATCH", "", r#"{"partitions": {"count": 4}}"#, 400, "partitions"),
        ("PATCH", "/?dryrun=true", "{}", 400, "no parameter here"),
        ("POST", "/brokers", "[0, 1]", 400, "brokers"),
        ("DELETE", "/brokers/1", "", 400, "broker 1"),
        ("DELETE", "/changes/1", "", 400, "is not pending"),
        ("DELETE", "/changes/one", "", 400, "a number"),
        ("GET", "/changes/1", "", 404, "change 1"),
        ("POST", "/brokers/1/brokers/2", "", 404, "nothing is served"),
        ("PUT", "", "", 405, "PUT"),
    ];
    for (method, path, body, status, cause) in table {
        let refusal = zeebe(&harness, method, path, body).await;
        let error = refusal.json();
        let names_it = error["message"].as_str().is_some_and(|message| message.contains(cause));
        assert!(refusal.status == status && names_it, "{method} {path} {body}: {} {error}", refusal.status);
        assert_eq!(
            (error.as_object().unwrap().len(), refusal.header("content-type")),
            (1, Some("application/json"))
        );
    }
    for (method, path) in
        [("POST", "/partitions/1"), ("POST", "/changes"), ("DELETE", "/changes/1?dryRun=true")]
    {
        let refusal = zeebe(&harness, method, path, "").await;
        assert_eq!(
            (refusal.status, refusal.header("content-type")),
            (501, Some("text/plain; charset=utf-8"))
        );
    }
    assert_eq!(api(&harness, "GET", CHANGES, "").await.json(), json!({"changes": []}));
    assert_eq!(api(&harness, "GET", "/actuator/cluster", "").await.status, 404);
}

#[tokio::test(start_paused = true)]
async fn zeebes_callers_start_follow_and_cancel_a_change() {
    let harness = with_map().await;
    let same = zeebe(&harness, "POST", "/brokers/?force=false", r#"["0", 1, "2"]"#).await;
    assert_eq!(
        (same.status, &same.json()["changeId"], &same.json()["plannedChanges"]),
        (202, &json!(0), &json!([]))
    );

    let leave = json!([{"operation": "PARTITION_LEAVE", "brokerId": 2, "partitionId": 1}]);
    for path in ["/partitions/1/brokers/2?dryRun=true", "/brokers/2/partitions/1/"] {
        let plan = zeebe(&harness, "DELETE", path, "").await;
        let shown = plan.json();
        assert_eq!(
            (plan.status, &shown["changeId"], &shown["plannedChanges"]),
            (202, &json!(1), &leave),
            "{shown}"
        );
        assert_eq!(shown["expectedTopology"][2]["partitions"][0]["id"], 2);
    }
    until("the change to name why it is stalled", async || {
        api(&harness, "GET", "/cluster/v2/changes/1", "").await.json()["stalled"]
            .to_string()
            .contains(NOT_READY)
    })
    .await;
    let cluster = zeebe(&harness, "GET", "/", "").await.json();
    assert_eq!(cluster["pendingChange"]["pending"], leave, "{cluster}");
    assert_eq!(cluster["brokers"][2]["partitions"][0], json!({"id": 1, "state": "LEAVING", "priority": 1}));
    let topology = api(&harness, "GET", "/v2/topology", "").await.json();
    assert_eq!(topology["brokers"][2]["partitions"][0]["state"], "leaving");

    let second =
        zeebe(&harness, "PATCH", "?dryRun=true", r#"{"partitions": {"replicationFactor": 2}}"#).await;
    assert_eq!(second.status, 409, "{}", second.json());
    let second = api(&harness, "POST", CHANGES, r#"{"replicationFactor": 2}"#).await.json();
    assert_eq!(
        json!([second["status"], second["reason"], second["changeId"]]),
        json!([409, "CHANGE_ACTIVE", 1])
    );

    assert_eq!(zeebe(&harness, "DELETE", "/changes/2", "").await.status, 400);
    assert_eq!(zeebe(&harness, "DELETE", "/changes/1", "").await.status, 200);
    until("the change to end", async || {
        let cluster = zeebe(&harness, "GET", "", "").await.json();
        cluster["lastChange"]["status"] == "CANCELLED" && cluster.get("pendingChange").is_none()
    })
    .await;
    assert_eq!(zeebe(&harness, "GET", "/changes", "").await.json()["changes"][0]["pending"], json!([]));
    assert_eq!(last_completed(&harness).await, "-1");
    let expected = json!([
        ["change", null, "done"],
        ["change", "change 1", "done"],
        ["change", null, "refused (409)"],
        ["cancel-change", "change 2", "refused (400)"],
        ["cancel-change", "change 1", "done"],
    ]);
    assert_eq!(json!(audited(&harness).await), expected);
}

#[tokio::test(start_paused = true)]
async fn a_starting_cluster_has_no_map_and_says_so() {
    let harness = Harness::start(1).await;
    let problem = api(&harness, "GET", "/cluster/v2/map", "").await.json();
    assert_eq!((&problem["status"], &problem["reason"]), (&json!(503), &json!("NO_MAP")));
    assert_eq!(api(&harness, "POST", CHANGES, r#"{"replicationFactor": 2}"#).await.status, 409);
}

#[tokio::test(start_paused = true)]
async fn the_exporter_pause_is_kept_in_the_map() {
    let harness = with_map().await;
    for (word, stored) in [("pause?soft=true", Exporting::SoftPaused), ("resume", Exporting::Running)] {
        let path = format!("/actuator/exporting/{word}");
        assert_eq!(http("POST", harness.addresses.monitoring, &path).await.status, 204);
        assert_eq!(harness.cluster.is_exporting_paused(2), stored != Exporting::Running);
        until("the brokers' map to show it", async || {
            harness.cluster.map().unwrap().head.exporting == Some(stored)
        })
        .await;
    }
}
