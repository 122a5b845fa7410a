//! Scaling through the APIs of Zeebe and Cisco ESC.

use evenkeel_harness::{
    Cluster, HttpResponse, Load, holders, http, relaxed, replicas_per_broker, send, settled, wait_until,
};
use http::Method;
use serde_json::{Value, json};

/// `action` is `pause` or `resume`.
async fn set_rebalancing(cluster: &Cluster, action: &str) {
    wait_until(&format!("rebalancing to {action}"), async || {
        let response =
            http(Method::PUT, &cluster.api(&format!("/ESCManager/internal/ownership/{action}"))).await?;
        if response.status.is_success() { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

async fn call(cluster: &Cluster, method: Method, path: &str, body: &Value) -> Result<HttpResponse, String> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let url = cluster.monitoring(&format!("/actuator/cluster{path}"));
    send(method, &url, &[("content-type", "application/json")], body).await
}

/// Repeats the call until it gets this status: on a busy machine, a healthy broker can seem unreachable.
async fn expect(cluster: &Cluster, method: Method, path: &str, body: Value, status: u16) -> Value {
    wait_until(&format!("{method} {path} {body} to return {status}"), async || {
        let response = call(cluster, method.clone(), path, &body).await?;
        if response.status == status { Ok(response.json()) } else { Err(response.text()) }
    })
    .await
}

/// Waits for the plan's change as Zeebe's callers do, and returns the topology.
async fn ended(cluster: &Cluster, plan: &Value, status: &str) -> Value {
    let topology = wait_until(&format!("change {} to end", plan["changeId"]), async || {
        let topology = call(cluster, Method::GET, "", &Value::Null).await?.json();
        if topology["lastChange"]["id"] == plan["changeId"] {
            Ok(topology)
        } else {
            Err(topology.to_string())
        }
    })
    .await;
    assert_eq!((&topology["lastChange"]["status"], topology.get("pendingChange")), (&json!(status), None));
    topology
}

/// Each broker's id, with the ids and priorities of its partitions.
fn layout(brokers: &Value) -> Vec<(u64, Vec<[u64; 2]>)> {
    let broker = |broker: &Value| {
        let partitions = broker["partitions"].as_array().unwrap().iter();
        let replicas =
            partitions.map(|replica| ["id", "priority"].map(|field| replica[field].as_u64().unwrap()));
        (broker["id"].as_u64().unwrap(), replicas.collect())
    };
    brokers.as_array().unwrap().iter().map(broker).collect()
}

fn count(plan: &Value, operation: &str) -> usize {
    plan["plannedChanges"].as_array().unwrap().iter().filter(|step| step["operation"] == operation).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn zeebes_calls_scale_the_cluster() {
    let mut cluster = Cluster::start(relaxed(3, 4)).await;
    let load = Load::without_retries(cluster.records(), 1);
    cluster.join(1).await;
    let before = expect(&cluster, Method::GET, "", Value::Null, 200).await;
    assert_eq!(layout(&before["brokers"]).iter().map(|(_, held)| held.len()).collect::<Vec<_>>(), [4; 3]);
    for patch in [json!({"partitions": {"count": 5}}), json!({"brokers": {"count": 2}})] {
        assert!(expect(&cluster, Method::PATCH, "", patch, 400).await["message"].is_string());
    }

    let ids = json!(["0", "1", "2", "3"]);
    let dry = expect(&cluster, Method::POST, "/brokers/?dryRun=true", ids.clone(), 202).await;
    assert_eq!(["BROKER_ADD", "PARTITION_JOIN", "PARTITION_LEAVE"].map(|name| count(&dry, name)), [1, 3, 3]);
    let plan = expect(&cluster, Method::POST, "/brokers/", ids.clone(), 202).await;
    assert_eq!(plan["changeId"], dry["changeId"]);
    assert_eq!(
        layout(&ended(&cluster, &plan, "COMPLETED").await["brokers"]),
        layout(&plan["expectedTopology"])
    );
    assert_eq!(replicas_per_broker(&settled(&cluster).await), [3; 4]);
    let again = expect(&cluster, Method::POST, "/brokers", ids, 202).await;
    assert_eq!((&again["changeId"], &again["plannedChanges"]), (&plan["changeId"], &json!([])));

    let nodes = holders(&cluster.changes_api(0).map().await, 1);
    let other = (0..4).find(|node| !nodes.contains(node)).unwrap();
    let replica = format!("/brokers/{other}/partitions/1");
    let join = expect(&cluster, Method::POST, &replica, json!({"priority": 7}), 202).await;
    ended(&cluster, &join, "COMPLETED").await;
    assert_eq!(holders(&settled(&cluster).await, 1), [&[other][..], &nodes].concat());
    let leave = expect(&cluster, Method::DELETE, &replica, Value::Null, 202).await;
    ended(&cluster, &leave, "COMPLETED").await;
    expect(&cluster, Method::DELETE, "/brokers/3", Value::Null, 400).await;

    // While rebalancing is paused no move begins, so the change stays pending.
    set_rebalancing(&cluster, "pause").await;
    let shrink = json!({"brokers": {"count": 3, "add": null}, "partitions": {"count": 4}});
    let held = expect(&cluster, Method::PATCH, "?force=false", shrink.clone(), 202).await;
    let pending = expect(&cluster, Method::GET, "", Value::Null, 200).await;
    assert_eq!(pending["pendingChange"]["id"], held["changeId"]);
    expect(&cluster, Method::POST, &replica, json!({"priority": 7}), 409).await;
    expect(&cluster, Method::DELETE, &format!("/changes/{}", held["changeId"]), Value::Null, 200).await;
    ended(&cluster, &held, "CANCELLED").await;
    set_rebalancing(&cluster, "resume").await;

    let plan = expect(&cluster, Method::PATCH, "", shrink, 202).await;
    assert_eq!(count(&plan, "BROKER_REMOVE"), 1);
    ended(&cluster, &plan, "COMPLETED").await;
    assert_eq!(replicas_per_broker(&settled(&cluster).await), [4, 4, 4, 0]);
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zeebes_growth_waits_for_its_broker() {
    let mut cluster = Cluster::start(relaxed(3, 4)).await;
    expect(&cluster, Method::PATCH, "", json!({"brokers": {"count": 4_000_000}}), 400).await;
    let typo = expect(&cluster, Method::POST, "/brokers", json!([0, 1, 2, 33]), 202).await;
    expect(&cluster, Method::DELETE, &format!("/changes/{}", typo["changeId"]), Value::Null, 200).await;
    assert_eq!(layout(&ended(&cluster, &typo, "CANCELLED").await["brokers"]).len(), 3);

    let plan = expect(&cluster, Method::PATCH, "", json!({"brokers": {"count": 4}}), 202).await;
    assert_eq!(count(&plan, "PARTITION_JOIN"), 3);
    let (api, id) = (cluster.changes_api(0), plan["changeId"].as_u64().unwrap());
    api.wait_for(id, "the reason", |change| {
        change.stalled.as_ref().is_some_and(|why| why.contains("waits for broker 3"))
    })
    .await;
    cluster.start_joiner(0, |_| {});
    ended(&cluster, &plan, "COMPLETED").await;
    assert_eq!(replicas_per_broker(&api.map().await), [3; 4]);
}
