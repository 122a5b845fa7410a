//! Replicas built from a snapshot keep the change history.

use std::path::Path;

use evenkeel_harness::{Cluster, Spec, WAIT_TIMEOUT, exported_lines, file_exporter, http, wait_until};
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::v3::records_client::RecordsClient;
use http::Method;
use tonic::Status;

/// The broker that gets a snapshot.
const REBUILT: usize = 2;

fn spec() -> Spec {
    Spec::new(3, 1).broker("raft.snapshot_after_entries", 50).broker("raft.log_entries_kept", 10)
}

/// Returns the positions of the writes.
async fn write(cluster: &Cluster, count: usize) -> Vec<u64> {
    let client = cluster.client();
    let mut positions = Vec::new();
    for number in 0..count {
        positions.push(client.put(format!("key-{}", number % 7), "v", None).await.unwrap().position);
    }
    positions
}

/// Writes while a broker is down, until it needs a snapshot, then starts it and makes it the leader. Returns
/// the positions of the writes.
async fn lead_from_a_snapshot(cluster: &mut Cluster, empty_its_disk: bool) -> Vec<u64> {
    cluster.stop(REBUILT).await;
    // openraft purges no fewer than 256 entries at once.
    let positions = write(cluster, 600).await;
    cluster.wait_until_snapshot_needed(REBUILT).await;
    if empty_its_disk {
        std::fs::remove_dir_all(cluster.data_directory(REBUILT)).unwrap();
    }
    cluster.restart(REBUILT);
    cluster.wait_until_caught_up(REBUILT).await;
    cluster.give(1, REBUILT as u64).await;
    let scrape = cluster.scrape_broker(REBUILT).await.unwrap();
    assert!(scrape.sum("evenkeel_snapshots_installed_total", &[("partition", "1")]) >= 1.0);
    positions
}

/// The positions of the changes after `after`, up to `last`.
async fn watched(cluster: &Cluster, after: u64, last: u64) -> Result<Vec<u64>, Status> {
    let after = vec![PartitionPosition { partition_id: 1, position: after }];
    let mut records = RecordsClient::new(cluster.channel(0));
    let mut changes = records.watch(WatchRequest { after, ..Default::default() }).await?.into_inner();
    let mut positions = Vec::new();
    while positions.last() < Some(&last) {
        let response = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await.unwrap()?.unwrap();
        positions.extend(response.events.into_iter().map(|event| event.record.unwrap().position));
    }
    Ok(positions)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_at_a_rebuilt_leader() {
    let mut cluster = Cluster::start_balanced(spec()).await;
    let mut positions = write(&cluster, 5).await;
    positions.extend(lead_from_a_snapshot(&mut cluster, true).await);
    positions.extend(write(&cluster, 5).await);
    let last = *positions.last().unwrap();
    assert_eq!(watched(&cluster, positions[0], last).await.unwrap(), positions[1..]);
}

async fn wait_until_exported(folder: &Path, positions: &[u64]) {
    wait_until("every write to be exported", async || {
        let lines = exported_lines(folder);
        assert_eq!(lines.iter().find(|line| line["type"] == "gap"), None);
        match positions.iter().find(|position| !lines.iter().any(|line| line["position"] == **position)) {
            Some(position) => Err(format!("position {position} is missing")),
            None => Ok(()),
        }
    })
    .await;
}

async fn set_exporting(cluster: &Cluster, action: &str) {
    wait_until(action, async || {
        let answer =
            http(Method::POST, &cluster.monitoring(&format!("/actuator/exporting/{action}"))).await?;
        if answer.status == 204 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exporter_keeps_its_position_after_a_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_balanced(spec().broker("exporters", file_exporter(folder.path()))).await;
    wait_until_exported(folder.path(), &write(&cluster, 5).await).await;

    set_exporting(&cluster, "pause").await;
    let positions = lead_from_a_snapshot(&mut cluster, false).await;
    assert!(exported_lines(folder.path()).iter().all(|line| line["position"] != positions[0]));
    set_exporting(&cluster, "resume").await;
    wait_until_exported(folder.path(), &positions).await;
}
