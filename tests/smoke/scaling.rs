//! A cluster grows and shrinks while clients use it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use evenkeel_api::changes::{ChangeStatus, MapBrokerState};
use evenkeel_harness::{
    Cluster, Load, WAIT_TIMEOUT, exported_lines, file_exporter, holders, http, leads_per_broker, relaxed,
    replicas_per_broker, settled, state_of, wait_until,
};
use evenkeel_protocol::v1::{Consistency, PartitionPosition};
use evenkeel_protocol::v2::WatchResponse;
use evenkeel_protocol::v3::WatchRequest;
use http::Method;
use serde_json::json;
use tonic::Status;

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
    let mut changes = cluster.watch(request.clone()).await.unwrap();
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
    let of_brokers = cluster.ports.brokers[..3].iter().map(|(_, port)| format!("http://127.0.0.1:{port}"));
    for base in of_brokers.chain([cluster.monitoring("")]) {
        wait_until("the series of the removed brokers to end", async || {
            let metrics = http(Method::GET, &format!("{base}/actuator/prometheus")).await?.text();
            let names_one = |line: &&str| {
                let mut labels = ["broker", "follower", "peer", "to"].iter();
                labels.any(|label| (3..6).any(|node| line.contains(&format!("{label}=\"{node}\""))))
            };
            assert!(metrics.contains("partition=\"1\""), "{metrics}");
            metrics.lines().find(names_one).map_or(Ok(()), |line| Err(line.to_owned()))
        })
        .await;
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
    let mut replay = cluster.watch(request).await.unwrap();
    assert_eq!(watch_until(async || replay.message().await, &final_versions).await, positions);
    let audit = http(Method::GET, &cluster.api("/cluster/v2/audit")).await.unwrap().text();
    assert!(audit.contains(&grown.summary), "{audit}");
}
