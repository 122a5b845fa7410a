//! Files and clusters of 0.9.0 that lack records, and say so.

use std::path::PathBuf;

use evenkeel_client::ListQuery;
use evenkeel_harness::{Cluster, command, http, relaxed, until_printed};
use evenkeel_protocol::partition_of;
use http::Method;

use super::{BROKERS, fixtures};

const FIRST_PARTITIONS: u32 = 3;

fn file(name: &str) -> PathBuf {
    fixtures().join("0.9.0/incomplete").join(name)
}

/// Restores `backup` and a saved disk into an empty cluster.
async fn restored(backup: &str, disk: Option<&str>) -> Cluster {
    let cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let survivors = disk.map(|disk| format!(" --survivors {}", file(disk).display())).unwrap_or_default();
    let (code, said) = command(&cluster, &format!("restore {}{survivors}", file(backup).display())).await;
    assert_eq!(code, 0, "{said}");
    cluster
}

async fn assert_awaits_a_restore(cluster: &Cluster) {
    until_printed(cluster, "health", "has awaited a restore").await;
    let refused = http(Method::GET, &cluster.api("/v2/records/r/0")).await.unwrap();
    assert!(refused.status == 503 && refused.text().contains("RESTORING"), "{}", refused.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn children_as_they_were_split_are_taken_from_the_backup() {
    let cluster = restored("earlier.jsonl", Some("as-split.jsonl")).await;
    let records = cluster.client().list(ListQuery::default()).await.unwrap().records;
    assert_eq!(records.len(), 20);
    for record in records {
        let is_child = partition_of(&record.key, 2 * FIRST_PARTITIONS).0 > FIRST_PARTITIONS;
        assert_eq!(record.value, if is_child { "shipped" } else { "returned" }, "{:?}", record.key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrestored_disk_leaves_a_cluster_closed() {
    assert_awaits_a_restore(&restored("unrestored.jsonl", None).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_awaited_a_restore_still_does() {
    let mut spec = relaxed(BROKERS as u64, FIRST_PARTITIONS).broker("cluster.id", "fixture");
    spec.data_folders = Some(file("data-folders.tar.gz"));
    assert_awaits_a_restore(&Cluster::start(spec).await).await;
}
