//! A data directory that disappears counts as a failed disk.

use std::fs;
use std::path::Path;

use evenkeel_harness::{Cluster, Spec};
use evenkeel_protocol::v1::Consistency;

async fn ends_the_broker_and_loses_nothing(accident: fn(&Path)) {
    let mut cluster = Cluster::start(Spec::new(3, 3)).await;
    cluster.client().put("k", "v", None).await.unwrap();
    accident(&cluster.data_directory(1));
    assert_eq!(cluster.brokers[1].ended().await.code(), Some(2));
    let log = cluster.brokers[1].log();
    assert!(log.contains("was deleted, moved or unmounted while the broker ran"), "{log}");
    cluster.wait_until_failed_over(1).await;
    assert!(cluster.client().get("k", Consistency::Linearizable).await.unwrap().is_some());
}

#[tokio::test]
async fn a_deleted_data_directory_stops_the_broker() {
    // The broker may add a file meanwhile, and then the directory itself stays.
    ends_the_broker_and_loses_nothing(|data| drop(fs::remove_dir_all(data))).await;
}

#[tokio::test]
async fn an_empty_mount_point_stops_the_broker() {
    ends_the_broker_and_loses_nothing(|data| {
        fs::rename(data, data.with_extension("unmounted")).unwrap();
        fs::create_dir(data).unwrap();
    })
    .await;
}

#[tokio::test]
async fn deleted_wal_segments_stop_the_broker() {
    ends_the_broker_and_loses_nothing(|data| {
        fs::read_dir(data.join("log"))
            .unwrap()
            .for_each(|file| fs::remove_file(file.unwrap().path()).unwrap());
    })
    .await;
}
