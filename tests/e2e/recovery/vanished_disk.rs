//! A data directory that disappears counts as a failed disk.

use std::fs;

use evenkeel_harness::{Cluster, Spec};
use evenkeel_protocol::v1::Consistency;

#[tokio::test]
async fn an_empty_mount_point_stops_the_broker() {
    let mut cluster = Cluster::start(Spec::new(3, 3)).await;
    cluster.client().put("k", "v", None).await.unwrap();
    let data = cluster.data_directory(1);
    fs::rename(&data, data.with_extension("unmounted")).unwrap();
    fs::create_dir(&data).unwrap();
    assert_eq!(cluster.brokers[1].ended().await.code(), Some(2));
    let log = cluster.brokers[1].log();
    assert!(log.contains("was deleted, moved or unmounted while the broker ran"), "{log}");
    cluster.wait_until_failed_over(1).await;
    assert!(cluster.client().get("k", Consistency::Linearizable).await.unwrap().is_some());
}
