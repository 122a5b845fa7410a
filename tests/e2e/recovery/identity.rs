//! A cluster knows its own brokers and disks by its UUID.

use std::path::Path;

use evenkeel_harness::{Cluster, Spec, set, until_printed, wait_until};
use evenkeel_protocol::v1::{Consistency, TopologyResponse};
use serde_json::Value;

/// Waits until the cluster has a UUID and every data directory has it, at this version.
pub async fn identified(cluster: &Cluster, version: &str) -> String {
    let has_uuid = |seen: &TopologyResponse| !seen.cluster_uuid.is_empty() && seen.cluster_version == version;
    let uuid = cluster.wait_for("a cluster UUID", has_uuid).await.cluster_uuid;
    for node in 0..cluster.brokers.len() {
        wait_until("the UUID in every folder", async || {
            let stored = identity_file(&cluster.data_directory(node))?["cluster"].take();
            if stored["uuid"] == uuid && stored["version"] == version {
                Ok(())
            } else {
                Err(stored.to_string())
            }
        })
        .await;
    }
    uuid
}

/// Changes a broker's configuration file, for its next start.
pub fn configure(cluster: &Cluster, node: usize, key: &str, value: impl Into<toml::Value>) {
    let file = cluster.config_file(node);
    let mut table = std::fs::read_to_string(&file).unwrap().parse().unwrap();
    set(&mut table, key, value);
    std::fs::write(file, table.to_string()).unwrap();
}

/// Puts a copy of one directory in the place of another.
pub fn copy_over(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).unwrap();
    }
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn identity_file(folder: &Path) -> Result<Value, String> {
    let json = std::fs::read(folder.join("identity.json")).map_err(|error| error.to_string())?;
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

async fn write(cluster: &Cluster, prefix: &str) {
    let client = cluster.client();
    for number in 0..20 {
        client.put(format!("{prefix}{number}"), "v", None).await.unwrap();
    }
}

async fn count(cluster: &Cluster, prefix: &str) -> usize {
    let (client, mut found) = (cluster.client(), 0);
    for number in 0..20 {
        let record = client.get(format!("{prefix}{number}"), Consistency::Linearizable).await.unwrap();
        found += usize::from(record.is_some());
    }
    found
}

/// The last broker's directory from another cluster of the same name and shape, and that cluster's UUID.
async fn foreign_volume(spec: &Spec) -> (tempfile::TempDir, String) {
    let mut cluster = Cluster::start(spec.clone()).await;
    let uuid = identified(&cluster, "0.5").await;
    write(&cluster, "foreign").await;
    let (volume, last) = (tempfile::tempdir().unwrap(), cluster.brokers.len() - 1);
    cluster.kill(last);
    copy_over(&cluster.data_directory(last), volume.path());
    (volume, uuid)
}

#[tokio::test]
async fn a_foreign_volume_is_refused_until_emptied() {
    let spec = Spec::new(3, 3);
    let (volume, theirs) = foreign_volume(&spec).await;
    let mut cluster = Cluster::start(spec).await;
    let ours = identified(&cluster, "0.5").await;
    assert_ne!(ours, theirs);
    write(&cluster, "own").await;
    cluster.stop(2).await;
    copy_over(volume.path(), &cluster.data_directory(2));
    cluster.restart(2);
    assert_eq!(cluster.brokers[2].ended().await.code(), Some(2));
    let log = cluster.brokers[2].log();
    let refusal = log.lines().last().unwrap();
    assert!(
        refusal.contains(&ours) && refusal.contains(&theirs) && refusal.contains("move the directory aside"),
        "{log}"
    );

    std::fs::remove_dir_all(cluster.data_directory(2)).unwrap();
    cluster.restart(2);
    assert_eq!(identified(&cluster, "0.5").await, ours);
    cluster.rebalance_until_balanced().await;
    assert_eq!((count(&cluster, "own").await, count(&cluster, "foreign").await), (20, 0));
}

#[tokio::test]
async fn a_foreign_volume_without_a_uuid_does_not_adopt_one() {
    // Broker 3 holds no replica of the system group, where it would find its UUID.
    let spec = Spec::new(4, 4);
    let (volume, _) = foreign_volume(&spec).await;
    // As release 0.1.0 writes it.
    for file in ["map.json", "replicas.json"] {
        std::fs::remove_file(volume.path().join(file)).ok();
    }
    let mut identity = identity_file(volume.path()).unwrap();
    identity.as_object_mut().unwrap().retain(|field, _| field != "cluster" && field != "checksum");
    identity["format"] = 1.into();
    std::fs::write(volume.path().join("identity.json"), identity.to_string()).unwrap();
    let mut cluster = Cluster::start(spec).await;
    let ours = identified(&cluster, "0.5").await;
    cluster.stop(3).await;
    copy_over(volume.path(), &cluster.data_directory(3));
    cluster.restart(3);
    assert_eq!(cluster.brokers[3].ended().await.code(), Some(2));
    assert!(
        cluster.brokers[3]
            .log()
            .contains(&format!("without a UUID, but most brokers belong to cluster {ours}"))
    );
    assert_eq!(count(&cluster, "foreign").await, 0);
}

#[tokio::test]
async fn a_gateway_does_not_route_to_a_foreign_broker() {
    let mut spec = Spec::new(2, 2).gateway("routing.park_timeout", "200ms");
    spec.replication_factor = 1;
    let (volume, theirs) = foreign_volume(&spec).await;
    let mut cluster = Cluster::start(spec).await;
    let ours = identified(&cluster, "0.5").await;
    cluster.kill(1);
    copy_over(volume.path(), &cluster.data_directory(1));
    cluster.restart(1);
    let (code, text) =
        until_printed(&cluster, "health", &format!("broker 1 belongs to cluster {theirs}")).await;
    assert!(code == 10 && text.contains(&ours) && text.contains("move its data.directory aside"), "{text}");
    let topology = cluster.topology().await;
    assert_eq!((topology.cluster_uuid, topology.partitions[1].leader), (ours, None));
}
