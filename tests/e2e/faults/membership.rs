//! A cluster grows and shrinks while clients use it.

use evenkeel_api::changes::ChangeStatus;
use evenkeel_harness::{
    Cluster, Load, holders, leaders, leads_per_broker, relaxed, replicas_per_broker, settled,
};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_outlives_its_only_contact() {
    let mut spec = relaxed(3, 3);
    spec.contact = Some(0);
    let mut cluster = Cluster::start(spec).await;
    let (api, client) = (cluster.changes_api(0), cluster.client());
    let load = Load::without_retries_on("before", cluster.records(), 2);
    cluster.join(1).await;
    api.apply(&json!({"add": [3], "remove": [0]})).await;
    assert_eq!(replicas_per_broker(&settled(&cluster).await), [0, 3, 3, 3]);

    // A broker that has left still tells a gateway where the others are.
    load.stop().await.assert_no_failures();
    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
    cluster.wait_for_map("the map, from a broker that has left", |map| holders(map, 1).contains(&3)).await;
    cluster.kill(0);
    let load = Load::with_retries(&client, 2);
    load.progress(100).await;

    let lowest = *holders(&api.map().await, 2).last().unwrap();
    let priorities = json!({"priorities": [{"partitionId": 2, "nodeId": lowest, "priority": 9}]});
    assert_eq!(api.apply(&priorities).await.copies, 0);
    assert_eq!(holders(&api.map().await, 2)[0], lowest);
    cluster.wait_for("the new preferred leader to lead", |view| leaders(view).get(&2) == Some(&lowest)).await;
    assert_eq!(api.dry_run(&priorities).await.status, ChangeStatus::Unchanged);
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_change_changes_nothing() {
    let layout: &[&[&str]] = &[&["0", "1", "2"], &["2", "3", "4"]];
    let mut cluster = Cluster::start(relaxed(5, 2).fixed(layout)).await;
    let api = cluster.changes_api(0);
    cluster.join(1).await;
    let before = api.map().await;
    api.assert_refused(&json!({"remove": [0, 1, 2]}), 400, "needs 3 brokers").await;
    api.assert_refused(&json!({"add": [9]}), 400, "broker 9 has not joined").await;
    api.assert_refused(&json!({"partitions": 3}), 400, "cannot change to 3").await;
    // The system group keeps its majority, and partition 2 does not.
    (3..6).for_each(|node| cluster.kill(node));
    api.assert_refused(&json!({"add": [5]}), 409, "broker 5 does not respond").await;
    api.assert_refused(&json!({"remove": [3, 4]}), 409, "a majority is lost in partition 2").await;
    api.assert_refused(&json!({"remove": [3, 4], "force": true}), 409, "a majority is lost").await;
    assert_eq!(api.map().await.partitions, before.partitions);
    assert_eq!(api.history().await.unwrap(), []);

    // The remedy works.
    cluster.restart(3);
    assert_eq!(api.apply(&json!({"remove": [4], "force": true})).await.copies, 0);
    assert_eq!(holders(&settled(&cluster).await, 2), [2, 3]);
    assert_eq!(api.apply(&json!({"replicationFactor": 3})).await.copies, 1);
    let map = settled(&cluster).await;
    assert_eq!((holders(&map, 0).len(), holders(&map, 2).len(), map.warnings), (3, 3, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_and_leaders_follow_zones() {
    let mut cluster = Cluster::start(relaxed(3, 4).zones("abca")).await;
    let api = cluster.changes_api(0);
    cluster.join(1).await;
    api.apply(&json!({"add": [3]})).await;
    let map = settled(&cluster).await;
    assert_eq!(map.brokers.iter().map(|broker| broker.zone.as_str()).collect::<String>(), "abca");
    assert_eq!((replicas_per_broker(&map), map.warnings), (vec![2, 4, 4, 2], Vec::new()));
    api.assert_refused(&json!({"remove": [2]}), 400, "too few zones").await;
    assert_eq!(api.apply(&json!({"leaderZones": ["a"]})).await.copies, 0);
    assert_eq!(leads_per_broker(&cluster.rebalance_until_balanced().await), [2, 0, 0, 2]);
}
