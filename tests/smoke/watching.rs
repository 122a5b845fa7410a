//! A watch across a leader change.

use std::collections::BTreeMap;

use evenkeel_harness::{Cluster, Load, Spec, WAIT_TIMEOUT};
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v3::WatchRequest;

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_survives_failover_without_gap_or_duplicate() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    let client = cluster.client();
    // The bare stream, because the client's own would hide anything that a gateway delivers twice.
    let after = (1..=3).map(|partition_id| PartitionPosition { partition_id, position: 0 }).collect();
    let request = WatchRequest { prefix: "load-".into(), after, ..Default::default() };
    let mut changes = cluster.watch(request).await.unwrap();
    let load = Load::with_retries(&client, 3);
    load.progress(100).await;
    cluster.kill(0);
    load.progress(300).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();

    let mut final_versions = BTreeMap::new();
    for key in ledger.keys.keys() {
        let record = client.get(key.clone(), Default::default()).await.unwrap().unwrap();
        final_versions.insert(key.clone(), record.version);
    }
    let mut seen: BTreeMap<String, u64> = BTreeMap::new();
    let mut positions: BTreeMap<u32, u64> = BTreeMap::new();
    while seen != final_versions {
        let next = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await;
        let response = next.unwrap_or_else(|_| panic!("{seen:?} of {final_versions:?}")).unwrap().unwrap();
        for event in response.events {
            assert_eq!(event.kind(), Kind::Put);
            let record = event.record.unwrap();
            let last = positions.insert(record.partition_id, record.position).unwrap_or(0);
            assert!(record.position > last, "{record:?} after position {last}");
            let key = String::from_utf8(record.key.to_vec()).unwrap();
            let version = seen.entry(key.clone()).or_default();
            *version += 1;
            assert_eq!(record.version, *version, "{key}: a change is missing or came twice");
        }
    }
}
