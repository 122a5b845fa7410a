//! Records in the wrong partition are found, moved and dropped.

use bytes::Bytes;
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::{partition_of, partition_under};
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, Mishap};
use crate::harness::{Harness, HttpAnswer, http, http_with, until};

/// Of two partitions, the first has the misplaced records.
const WRONG: u32 = 1;
const HOME: u32 = 2;

fn routing() -> Routing {
    let rules = ["orders/", "carts/"].map(|prefix| Colocation { prefix: prefix.into(), segments: 1 }).into();
    Routing { version: 4, partitions_count: 2, rules, sealed: None }
}

/// Keys that hash to `WRONG`, and that a rule routes to `home`.
fn keys(prefix: &str, home: u32) -> impl Iterator<Item = String> {
    (0..).map(move |number| format!("{prefix}{number}/total")).filter(move |key| {
        partition_of(key.as_bytes(), 2).0 == WRONG
            && partition_under(&routing().rules, key.as_bytes(), 2).0 == home
    })
}

/// A cluster with `N` misplaced records, whose value is `stranded`.
async fn stranded<const N: usize>() -> (Harness, [String; N]) {
    let cluster = FakeCluster::with_routing(&routing()).await;
    cluster.set_hashes([Some(1); 3]);
    let mut keys = keys("orders/", HOME);
    let keys = [(); N].map(|()| keys.next().unwrap());
    keys.iter().for_each(|key| cluster.put(WRONG, key.clone(), "stranded"));
    let harness = Harness::in_front_of(cluster, |_| ()).await;
    until("a map", async || http("GET", harness.addresses.api, "/cluster/v2/map").await.status == 200).await;
    (harness, keys)
}

async fn verified(harness: &Harness) -> Value {
    let response = http("POST", harness.addresses.api, "/cluster/v2/partitions/1/verify").await;
    serde_json::from_str(std::str::from_utf8(&response.body).unwrap().lines().last().unwrap()).unwrap()
}

async fn post(harness: &Harness, step: &str, body: Value) -> HttpAnswer {
    let path = format!("/cluster/v2/partitions/1/misplaced/{step}");
    http_with("POST", harness.addresses.api, &path, body.to_string().leak()).await
}

/// Takes all steps. Returns the moved and the superseded records.
async fn move_all(harness: &Harness) -> (Vec<Value>, Vec<Value>) {
    let (mut moved, mut superseded, mut token) = (Vec::new(), Vec::new(), Value::Null);
    loop {
        let response = post(harness, "move", json!({"pageToken": token})).await;
        let step = response.json();
        assert_eq!(response.status, 200, "{step}");
        moved.extend_from_slice(step["moved"].as_array().unwrap());
        superseded.extend_from_slice(step["superseded"].as_array().unwrap());
        token = step["nextPageToken"].clone();
        if token.is_null() {
            return (moved, superseded);
        }
    }
}

/// The key's values in the wrong partition and in its home.
fn values(harness: &Harness, key: &str) -> [Option<Bytes>; 2] {
    [WRONG, HOME]
        .map(|partition| harness.cluster.record(partition, key.as_bytes()).map(|record| record.value))
}

fn has_declared_rules(harness: &Harness) -> bool {
    let [wrong, home] = [WRONG, HOME].map(|partition| harness.cluster.routing(partition).unwrap());
    wrong == home && wrong.rules == routing().rules
}

#[tokio::test(start_paused = true)]
async fn misplaced_records_of_every_prefix_are_found_and_moved() {
    let (harness, orders) = stranded::<300>().await;
    let cart = keys("carts/", HOME).next().unwrap();
    harness.cluster.put(WRONG, cart.clone(), "stranded");
    harness.cluster.set_ttl(WRONG, cart.as_bytes(), 60_000, 42_000);
    let own: Vec<_> = keys("orders/", WRONG).take(1_500).collect();
    own.iter().for_each(|key| harness.cluster.put(WRONG, key.clone(), "own"));

    let found = verified(&harness).await;
    assert_eq!(
        (&found["verdict"], &found["misplaced"]["count"]),
        (&json!("MISPLACED"), &json!(301)),
        "{found}"
    );
    let examples = found["misplaced"]["examples"].as_array().unwrap();
    assert_eq!((examples.len(), &examples[0]["key"], examples[0].get("value")), (5, &json!(cart), None));
    assert!(found["problems"][0].as_str().unwrap().contains("`evenkeel verify --repair --partition 1`"));

    let (moved, superseded) = move_all(&harness).await;
    assert_eq!((moved.len(), superseded.len()), (301, 0));
    for key in orders.iter().chain([&cart]) {
        assert_eq!(values(&harness, key), [None, Some("stranded".into())], "{key}");
    }
    assert!(own.iter().all(|key| values(&harness, key) == [Some("own".into()), None]));
    let ttl_ms = |key: &str| harness.cluster.record(HOME, key.as_bytes()).unwrap().ttl_ms;
    assert_eq!((ttl_ms(&cart), ttl_ms(&orders[0])), (42_000, 0));
    assert!(has_declared_rules(&harness));
    let after = verified(&harness).await;
    assert_eq!((&after["verdict"], &after["misplaced"]["count"]), (&json!("CONSISTENT"), &json!(0)));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_superseded_record_stays_until_it_is_dropped() {
    let (harness, [key]) = stranded().await;
    harness.cluster.put(HOME, key.clone(), "newer");
    let (moved, superseded) = move_all(&harness).await;
    assert_eq!((moved.len(), &superseded[0]["value"]), (0, &json!("stranded")));
    for (version, dropped, left) in [(2, 0, Some("stranded".into())), (1, 1, None), (1, 0, None)] {
        let response = post(&harness, "drop", json!({"records": [{"key": key, "version": version}]})).await;
        assert_eq!(response.json(), json!({"dropped": dropped}));
        assert_eq!(values(&harness, &key), [left, Some("newer".into())]);
    }
    let audit = http("GET", harness.addresses.api, "/cluster/v2/audit").await.json();
    let is_drop = |entry: &Value| entry["action"] == "drop-misplaced" && entry["detail"] == "1 dropped";
    assert!(audit["entries"].as_array().unwrap().iter().any(is_drop), "{audit}");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_misplaced_records_can_be_dropped() {
    let (harness, [key]) = stranded().await;
    let own = keys("orders/", WRONG).next().unwrap();
    harness.cluster.put(WRONG, own.clone(), "own");
    for records in [
        json!([{"key": key, "version": 1}, {"key": own, "version": 1}]),
        json!([{"keyBase64": "?", "version": 1}]),
        json!([{"key": key, "version": 0}]),
        json!([{"key": key}]),
        json!([]),
    ] {
        assert_eq!(post(&harness, "drop", json!({"records": records})).await.status, 400, "{records}");
    }
    assert!(values(&harness, &key)[0].is_some() && values(&harness, &own)[0].is_some());
    assert_eq!(post(&harness, "move", json!({"pageToken": "?"})).await.status, 400);
    assert_eq!(post(&harness, "move?dryRun=true", json!({})).await.status, 400);
    assert_eq!(
        http("POST", harness.addresses.api, "/cluster/v2/partitions/0/misplaced/move").await.status,
        404
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_copy_of_an_interrupted_repair_supersedes_nothing() {
    let (harness, [key]) = stranded().await;
    harness.cluster.put(HOME, key.clone(), "stranded");
    let (moved, superseded) = move_all(&harness).await;
    assert_eq!((moved.len(), superseded.len()), (1, 0));
    assert_eq!(
        [WRONG, HOME].map(|partition| harness.cluster.version(partition, key.as_bytes())),
        [None, Some(1)]
    );
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_delete_is_retried_and_never_sent_to_the_home() {
    let (harness, [key]) = stranded().await;
    harness.cluster.plan_mishap(WRONG, Mishap::Overtaken);
    move_all(&harness).await;
    assert_eq!(values(&harness, &key), [None, Some("stranded".into())]);
    assert!(has_declared_rules(&harness));
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_exemptions_of_a_failed_repair_end_by_themselves() {
    let (harness, [key]) = stranded().await;
    harness.cluster.plan_mishap(WRONG, Mishap::LeaderLost);
    assert_ne!(post(&harness, "move", json!({})).await.status, 200);
    assert!(!has_declared_rules(&harness));
    harness.cluster.set_leader(WRONG, Some(0));
    until("the declared rules", async || has_declared_rules(&harness)).await;
    assert_eq!(values(&harness, &key), [None, Some("stranded".into())]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unknown_rules_are_not_taken_for_none() {
    let (harness, [key]) = stranded().await;
    harness.cluster.set_leader(0, None);
    harness.cluster.lose_routing();
    let result = verified(&harness).await;
    assert_eq!((&result["verdict"], &result["misplaced"]), (&json!("INCOMPLETE"), &Value::Null), "{result}");
    assert_eq!(post(&harness, "move", json!({})).await.status, 503);
    assert_eq!(values(&harness, &key), [Some("stranded".into()), None]);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_starting_cluster_has_nothing_to_repair() {
    let harness = Harness::start(1).await;
    harness.cluster.set_hashes([Some(1); 3]);
    assert_eq!(verified(&harness).await["misplaced"]["count"], 0);
    let refused = post(&harness, "move", json!({})).await;
    assert_eq!((refused.status, &refused.json()["reason"]), (503, &json!("NO_TOPOLOGY")));
    harness.stop().await;
}
