//! A cluster grows, shrinks and heals while clients use it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use evenkeel_api::changes::{ChangeStatus, Map, MapBrokerState};
use evenkeel_harness::{
    Cluster, Load, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, RELAXED_PROBE_TIMEOUT, Spec, WAIT_TIMEOUT,
    exported_lines, file_exporter, holders, http, leaders, leads_per_broker, replicas_per_broker, state_of,
    wait_until,
};
use evenkeel_protocol::v1::{Consistency, PartitionPosition, WatchRequest, WatchResponse};
use http::Method;
use serde_json::json;
use tonic::Status;

/// For tests in which timing is not the subject.
pub fn relaxed(brokers: u64, partitions: u32) -> Spec {
    Spec::new(brokers, partitions)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
}

/// Waits until each group's voters are those in the map, and every running broker holds exactly its replicas.
pub async fn settled(cluster: &Cluster) -> Map {
    let map = cluster
        .wait_for_map("every move to end", |map| map.partitions.iter().all(|p| p.target.is_none()))
        .await;
    for broker in map.brokers.iter().filter(|broker| broker.reachable) {
        let node = usize::try_from(broker.node_id).unwrap();
        let groups = map.partitions.iter().map(|partition| partition.partition_id);
        let groups = groups.map(|id| (id, BTreeSet::from_iter(holders(&map, id))));
        let wanted: BTreeMap<_, _> = groups.filter(|(_, nodes)| nodes.contains(&broker.node_id)).collect();
        wait_until(&format!("broker {node} to have these groups and voters: {wanted:?}"), async || {
            let replicas = cluster.status_of(node).await?.replicas;
            let found = replicas.iter().map(|replica| {
                let members = replica.members.clone().unwrap_or_default();
                let is_plain = members.next_voters.is_empty() && members.learners.is_empty();
                let voters = members.voters.into_iter().filter(|_| is_plain && !replica.recovering);
                (replica.partition_id, voters.collect::<BTreeSet<u64>>())
            });
            if found.collect::<BTreeMap<_, _>>() == wanted { Ok(()) } else { Err(format!("{replicas:?}")) }
        })
        .await;
    }
    map
}

/// `action` is `pause` or `resume`.
pub async fn set_rebalancing(cluster: &Cluster, action: &str) {
    wait_until(&format!("rebalancing to {action}"), async || {
        let response =
            http(Method::PUT, &cluster.api(&format!("/ESCManager/internal/ownership/{action}"))).await?;
        if response.status.is_success() { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Reads the watch until it has shown these versions, each once and in order. Returns the changes' partitions
/// and positions.
async fn watch_until(
    mut next: impl AsyncFnMut() -> Result<Option<WatchResponse>, Status>,
    final_versions: &BTreeMap<String, u64>,
) -> BTreeSet<(u64, u64)> {
    let (mut seen, mut positions) = (BTreeMap::new(), BTreeSet::new());
    while seen != *final_versions {
        let next = tokio::time::timeout(WAIT_TIMEOUT, next()).await;
        let response = next.unwrap_or_else(|_| panic!("{seen:?} of {final_versions:?}")).unwrap().unwrap();
        for record in response.events.into_iter().map(|event| event.record.unwrap()) {
            let version = seen.entry(String::from_utf8(record.key.to_vec()).unwrap()).or_default();
            *version += 1;
            assert_eq!(record.version, *version, "{record:?}: a change is missing or came twice");
            positions.insert((record.partition_id.into(), record.position));
        }
    }
    positions
}

async fn wait_until_exported(folder: &Path, positions: &BTreeSet<(u64, u64)>) {
    wait_until("every change to be exported", async || {
        let lines = exported_lines(folder);
        assert_eq!(lines.iter().find(|line| line["type"] == "gap"), None);
        let exported =
            lines.iter().filter_map(|line| line["partitionId"].as_u64().zip(line["position"].as_u64()));
        match positions.difference(&exported.collect()).next() {
            Some(missing) => Err(format!("{missing:?} is missing")),
            None => Ok(()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn from_three_to_six_brokers_and_back_no_client_notices() {
    let exports = tempfile::tempdir().unwrap();
    let spec = relaxed(3, 6)
        .broker("exporters", file_exporter(exports.path()))
        .broker("raft.snapshot_after_entries", 50)
        .broker("raft.log_entries_kept", 10);
    let mut cluster = Cluster::start(spec).await;
    let api = cluster.changes_api(0);
    let after = (1..=6).map(|partition_id| PartitionPosition { partition_id, position: 0 }).collect();
    let request = WatchRequest { prefix: "load-".into(), after, ..Default::default() };
    let mut changes = cluster.records().watch(request.clone()).await.unwrap().into_inner();
    // A watcher that reads nothing would be dropped as slow.
    let (sender, mut live) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut is_open = true;
        while is_open {
            let message = changes.message().await;
            is_open = matches!(message, Ok(Some(_))) & sender.send(message).is_ok();
        }
    });
    let load = Load::without_retries(cluster.records(), 3);
    load.progress(200).await;

    cluster.join(3).await;
    let grow = json!({"add": [3, 4, 5]});
    let planned = api.dry_run(&grow).await;
    // Nine replicas of partitions, and two more voters for the system group.
    assert_eq!((planned.status, planned.copies), (ChangeStatus::Planned.into(), 11));
    assert!(planned.bytes > 0);
    assert_eq!(replicas_per_broker(&api.map().await), [6, 6, 6, 0, 0, 0]);
    let grown = api.apply(&grow).await;
    assert_eq!((grown.id, grown.copies_done), (planned.id, 11));
    let map = settled(&cluster).await;
    assert_eq!((replicas_per_broker(&map), holders(&map, 0).len()), (vec![3; 6], 5));
    assert!(grown.rebalance_id.is_some(), "{grown:?}");
    assert_eq!(leads_per_broker(&cluster.rebalance_until_balanced().await), [1; 6]);
    load.progress(100).await;

    assert_eq!(api.apply(&json!({"remove": [3, 4, 5]})).await.copies, 9);
    let map = settled(&cluster).await;
    assert_eq!(replicas_per_broker(&map), [6, 6, 6, 0, 0, 0]);
    for node in 3..6 {
        assert_eq!(state_of(&map, node as u64).unwrap().0, MapBrokerState::Left);
        cluster.kill(node);
    }
    load.progress(100).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    let client = cluster.client();
    ledger.check(&client).await;

    let mut final_versions = BTreeMap::new();
    for key in ledger.keys.keys() {
        let record = client.get(key.clone(), Consistency::Linearizable).await.unwrap().unwrap();
        final_versions.insert(key.clone(), record.version);
    }
    let positions = watch_until(async || live.recv().await.unwrap(), &final_versions).await;
    wait_until_exported(exports.path(), &positions).await;
    // The replicas that have moved twice still have the whole history.
    let mut replay = cluster.records().watch(request).await.unwrap().into_inner();
    assert_eq!(watch_until(async || replay.message().await, &final_versions).await, positions);
    let audit = http(Method::GET, &cluster.api("/cluster/v2/audit")).await.unwrap().text();
    assert!(audit.contains(&grown.summary), "{audit}");
}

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
async fn a_dead_brokers_replicas_are_rebuilt_unless_that_is_unwise() {
    const REPLACE_AFTER: Duration = Duration::from_secs(2);
    let layout: &[&[&str]] = &[&["0", "1", "4"], &["1", "2", "3"]];
    let spec = relaxed(5, 2).fixed(layout).broker("cluster.replace_after", "2s");
    let mut cluster = Cluster::start(spec).await;
    let api = cluster.changes_api(0);
    cluster.wait_for_map("the cluster map", |_| true).await;
    let load = Load::with_retries(&cluster.client(), 1);
    // That nothing happens can only be shown by waiting.
    let assert_holds_back = async || {
        tokio::time::sleep(2 * REPLACE_AFTER).await;
        assert_eq!(wait_until("the history", async || api.history().await).await, []);
    };
    cluster.kill(3);
    cluster.kill(4);
    assert_holds_back().await;

    set_rebalancing(&cluster, "pause").await;
    cluster.restart(3);
    cluster.wait_for_map("broker 3", |map| state_of(map, 3) == Some((MapBrokerState::Active, true))).await;
    assert_holds_back().await;

    set_rebalancing(&cluster, "resume").await;
    cluster
        .wait_for_map("broker 4 to leave", |map| state_of(map, 4) == Some((MapBrokerState::Left, false)))
        .await;
    let map = settled(&cluster).await;
    assert_eq!((holders(&map, 1).len(), replicas_per_broker(&map)[4]), (3, 0));
    let history = api.history().await.unwrap();
    assert_eq!((history.len(), &history[0].request.remove[..]), (1, &[4][..]));
    load.stop().await.check(&cluster.client()).await;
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
