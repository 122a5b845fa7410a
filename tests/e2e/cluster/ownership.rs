//! Cisco ESC's contract, with real processes: who owns how many records, and evening that out on request.

use std::collections::BTreeMap;
use std::time::Instant;

use evenkeel_harness::{
    Cluster, HttpResponse, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, http, leaders, wait_until,
};
use http::Method;
use serde_json::{Value, json};

const OWNERSHIP: &str = "/ESCManager/internal/ownership";
const RECORDS: usize = 360;

async fn put(cluster: &Cluster, what: &str) -> HttpResponse {
    http(Method::PUT, &cluster.api(&format!("{OWNERSHIP}/{what}"))).await.unwrap()
}

async fn ownership(cluster: &Cluster) -> Result<Value, String> {
    http(Method::GET, &cluster.api(OWNERSHIP)).await.map(|response| response.json())
}

/// The number of records that each broker owns, by UUID.
fn owned(ownership: &Value) -> BTreeMap<String, u64> {
    let brokers = ownership["brokers"].as_array().unwrap().iter();
    brokers.map(|b| (b["uuid"].as_str().unwrap().to_owned(), b["records"].as_u64().unwrap())).collect()
}

/// Waits until the gateway counts every record, and returns how many each broker owns.
async fn all_counted(cluster: &Cluster) -> BTreeMap<String, u64> {
    wait_until("every record to be counted", async || {
        let shown = ownership(cluster).await?;
        let owned = owned(&shown);
        if owned.values().sum::<u64>() == RECORDS as u64 { Ok(owned) } else { Err(shown.to_string()) }
    })
    .await
}

/// Asks for a rebalance that must be refused, and returns ESC's error. How long that took is printed but not
/// checked: the machine may be overloaded.
async fn refusal(cluster: &Cluster, code: u16) -> String {
    let asked = Instant::now();
    let response = put(cluster, "rebalance").await;
    println!("refused with {code} after {:?}", asked.elapsed());
    assert_refused(&response, code);
    response.json()["error"]["error_message"].as_str().unwrap().to_owned()
}

/// The same where brokers that seem to hang would be another reason, which is reported first: on such a
/// machine, they may be healthy.
async fn refused_for(cluster: &Cluster, code: u16, because: &str) {
    wait_until(&format!("a rebalance to be refused for {because:?}"), async || {
        let response = put(cluster, "rebalance").await;
        assert_refused(&response, response.status.as_u16());
        let is_right = response.status == code && response.text().contains(because);
        if is_right { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

fn assert_refused(response: &HttpResponse, code: u16) {
    let body = response.json();
    assert_eq!((response.status.as_u16(), &body["error"]["error_code"]), (code, &json!(code)), "{body}");
    assert!(body["error"]["error_message"].is_string(), "{body}");
}

/// By UUID: previous, requested, accepted, current.
type Account = BTreeMap<String, [u64; 4]>;

fn account_of(body: &Value) -> Account {
    let numbers = |account: &Value| {
        assert_eq!(account.as_object().unwrap().len(), 4, "{body}");
        ["previous_configs", "requested_unload", "accepted_unload", "current_configs"]
            .map(|name| account[format!("{name}_count")].as_u64().unwrap())
    };
    let account: Account =
        body.as_object().unwrap().iter().map(|(uuid, account)| (uuid.clone(), numbers(account))).collect();
    assert!(account.values().all(|[_, requested, accepted, _]| accepted <= requested), "{body}");
    let sums = [0, 3].map(|at: usize| account.values().map(|numbers| numbers[at]).sum::<u64>());
    assert_eq!(sums, [RECORDS as u64; 2], "{body}");
    account
}

/// Does what ESC tells its operators to do, and returns every account given on the way.
async fn rebalance_until_nothing_is_left(cluster: &Cluster) -> Vec<Account> {
    let mut accounts = Vec::new();
    wait_until("nothing to be left to rebalance", async || {
        let response = put(cluster, "rebalance").await;
        let body = response.json();
        if [409, 503].contains(&response.status.as_u16()) {
            return Err(body.to_string());
        }
        assert_eq!(response.status, 200, "{body}");
        if body.get("message").is_none() {
            accounts.push(account_of(&body));
            Err(body.to_string())
        } else {
            assert_eq!(body, json!({"message": "No configs found for rebalance."}));
            Ok(())
        }
    })
    .await;
    accounts
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returned_broker_owns_nothing_until_a_rebalance() {
    let spec = Spec::new(3, 12)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let client = cluster.client();
    let writes = (0..RECORDS).map(|i| client.put(format!("record-{i}"), "v", None));
    futures::future::try_join_all(writes).await.unwrap();
    let uuids: Vec<String> = all_counted(&cluster).await.into_keys().collect();
    assert_eq!(uuids.len(), 3, "each broker has a UUID of its own");

    cluster.stop(2).await;
    cluster.wait_until_failed_over(2).await;
    let spread = all_counted(&cluster).await;
    let shown = ownership(&cluster).await.unwrap();
    let lost = shown["brokers"][2]["uuid"].as_str().unwrap();
    assert_eq!((spread[lost], &shown["brokers"][2]["healthy"]), (0, &json!(false)));
    // Four partitions went to two brokers, two to each; a partition has about 30 records.
    assert!(spread.iter().filter(|(uuid, _)| *uuid != lost).all(|(_, records)| *records > 120), "{spread:?}");

    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
    let before = cluster.topology().await;
    assert_eq!(all_counted(&cluster).await, spread, "nothing moves until asked");

    assert_eq!(put(&cluster, "pause").await.json(), json!({"paused": true}));
    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
    wait_until("the gateway to be back with every broker", async || {
        let shown = ownership(&cluster).await?;
        let healthy = shown["brokers"].as_array().unwrap().iter().all(|broker| broker["healthy"] == true);
        if healthy && shown["paused"].is_boolean() { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    refused_for(&cluster, 409, "paused").await;
    assert_eq!(ownership(&cluster).await.unwrap()["paused"], true, "the pause outlives the gateway");
    assert_eq!(leaders(&cluster.topology().await), leaders(&before));
    assert_eq!(put(&cluster, "resume").await.json(), json!({"paused": false}));
    assert_eq!(all_counted(&cluster).await, spread);

    let accounts = wait_until("ownership to be evened out", async || {
        let accounts = rebalance_until_nothing_is_left(&cluster).await;
        // While the returned broker is silent, there is nobody to give anything to.
        if accounts.is_empty() { Err("there was nothing to do".to_owned()) } else { Ok(accounts) }
    })
    .await;
    let first = &accounts[0];
    for (uuid, [previous, requested, ..]) in first {
        assert_eq!(*previous, spread[uuid], "{accounts:?}");
        assert_eq!(*requested > 0, uuid != lost, "who owns nothing has nothing to give: {accounts:?}");
    }
    let evened = all_counted(&cluster).await;
    for (uuid, [.., current]) in accounts.last().unwrap() {
        assert_eq!(*current, evened[uuid], "{accounts:?}");
        // As even as partitions of about 30 records allow.
        assert!((90..=150).contains(current), "{accounts:?}");
    }
    assert_ne!(leaders(&cluster.topology().await), leaders(&before));

    // They hang, and are shown as reachable.
    cluster.pause(1);
    cluster.pause(2);
    assert!(refusal(&cluster, 503).await.contains("less than two healthy"));
    cluster.kill(1);
    cluster.kill(2);
    cluster
        .wait_for("one broker left", |view| view.brokers.iter().filter(|b| b.reachable).count() == 1)
        .await;
    assert!(refusal(&cluster, 503).await.contains("less than two healthy"));
}

#[tokio::test(flavor = "multi_thread")]
async fn indistinguishable_brokers_are_an_internal_error() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    // Somebody has copied a data directory's identity.
    let identity = |node: usize| cluster.data_directory(node).join("identity.json");
    let read =
        |node: usize| -> Value { serde_json::from_slice(&std::fs::read(identity(node)).unwrap()).unwrap() };
    let mut copied = wait_until("broker 1 to store the cluster's UUID", async || {
        let stored = read(1);
        if stored["cluster"]["uuid"].is_string() { Ok(stored) } else { Err(stored.to_string()) }
    })
    .await;
    copied["broker_uuid"] = read(0)["broker_uuid"].clone();
    copied.as_object_mut().unwrap().remove("checksum");
    let file = identity(1);
    cluster.kill(1);
    std::fs::write(file, copied.to_string()).unwrap();
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    refused_for(&cluster, 500, "Internal Error").await;
    let log = cluster.gateways[0].log();
    assert!(log.contains("UUID") && log.contains("give each its own data directory"), "{log}");
}
