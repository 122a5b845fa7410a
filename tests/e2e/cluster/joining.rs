//! Brokers that join by one address, and what a broker does with its cached map after restarts and lost disks.

use std::path::Path;

use evenkeel_api::changes::MapBrokerState;
use evenkeel_harness::{
    Cluster, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Secured, Spec, all_led, evenkeel, file_exporter, holders,
    http, leaders, reserve_ports, set, state_of, terms, until_printed, wait_until,
};
use evenkeel_protocol::v1::Consistency;
use http::Method;
use serde_json::json;
use toml::{Table, Value};

use super::bad_configuration::{assert_mentions, refusal};
use crate::recovery::identity::{configure, copy_over};

const RECORDS: usize = 20;

fn spec(brokers: u64, partitions: u32, replication_factor: u32) -> Spec {
    let mut spec = Spec::new(brokers, partitions).gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    spec.replication_factor = replication_factor;
    spec
}

async fn write(cluster: &Cluster) {
    let client = cluster.client();
    for number in 0..RECORDS {
        client.put(format!("key-{number}"), "v", None).await.unwrap();
    }
}

async fn assert_written(cluster: &Cluster) {
    let client = cluster.client();
    for key in (0..RECORDS).map(|number| format!("key-{number}")) {
        let record = wait_until(&key, async || {
            client.get(key.clone(), Consistency::Linearizable).await.map_err(|error| error.to_string())
        });
        assert!(record.await.is_some(), "{key} is lost");
    }
}

/// Waits until the broker has exactly the replicas that the map gives it, all as voters.
async fn wait_until_placed(cluster: &Cluster, node: usize) {
    wait_until(&format!("broker {node} to hold what the map says"), async || {
        let (map, status) = (cluster.changes_api(0).map().await, cluster.status_of(node).await?);
        let groups = map.partitions.iter().map(|partition| partition.partition_id);
        let wanted: Vec<u32> =
            groups.filter(|group| holders(&map, *group).contains(&(node as u64))).collect();
        let held: Vec<u32> = status.replicas.iter().map(|replica| replica.partition_id).collect();
        let votes = status
            .replicas
            .iter()
            .all(|replica| !replica.recovering && !replica.learner && replica.leader.is_some());
        if status.map_version > 0 && held == wanted && votes {
            Ok(())
        } else {
            Err(format!("{wanted:?}: {status:?}"))
        }
    })
    .await;
}

async fn wait_until_ready(cluster: &Cluster, node: usize) {
    let url = format!("http://127.0.0.1:{}/actuator/health/readiness", cluster.ports.brokers[node].1);
    wait_until(&format!("broker {node} to be ready"), async || {
        let response = http(Method::GET, &url).await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    cluster.restart(node);
}

/// The configuration of a broker 3 that joins through broker 0, and that the cluster does not manage.
fn joiner(cluster: &Cluster, data: &Path) -> Table {
    let mut ports = cluster.ports.clone();
    ports.brokers.resize(4, reserve_ports().into());
    cluster.spec.joiner_config(3, 0, &ports, data)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_joiner_is_refused_at_once_and_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (data, foreign) = (folder.path().join("data"), folder.path().join("foreign"));
    {
        let mut other = Cluster::start(spec(1, 2, 1)).await;
        other.start_joiner(0, |config| set(config, "cluster.node_id", 3));
        other.wait_for_map("its joiner", |map| state_of(map, 3).is_some()).await;
        other.kill(1);
        copy_over(&other.data_directory(1), &foreign);
    }
    let cluster = Cluster::start(spec(3, 2, 3)).await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let cases: [(&str, Value, &[&str]); 7] = [
        ("cluster.node_id", 0.into(), &["cluster.node_id = 0 is in use", "choose another id"]),
        (
            "cluster.node_id",
            2.into(),
            &["cluster.node_id = 2 is in use", &cluster.ports.brokers[2].0.to_string()],
        ),
        // The default, which counts only because it is written down.
        (
            "cluster.partitions",
            12.into(),
            &["cluster.partitions = 12", "has 2 partitions", "restore a backup"],
        ),
        ("cluster.id", "another".into(), &["\"another\"", "is named \"story\""]),
        ("network.host", "0.0.0.0".into(), &["network.host", "set network.advertised_address"]),
        ("cluster.join", vec![gateway].into(), &["it is not a broker", "name a broker's network.port"]),
        (
            "data.directory",
            foreign.display().to_string().into(),
            &["belongs to cluster", "move data.directory aside"],
        ),
    ];
    for (key, value, expected) in cases {
        let mut config = joiner(&cluster, &data);
        set(&mut config, key, value);
        assert_mentions(&refusal("broker", &config, &[]).await, expected);
        assert!(!data.exists(), "{key}: a directory was created");
    }
    assert_eq!(cluster.changes_api(0).map().await.brokers.len(), 3);
    assert_eq!(cluster.status_of(0).await.unwrap().joiners, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_of_a_running_joiner_is_refused() {
    let mut cluster = Cluster::start(spec(3, 1, 3)).await;
    cluster.start_joiner(0, |_| {});
    let cached = cluster.data_directory(3).join("map.json");
    let address = format!(":{}", cluster.ports.brokers[3].0);
    wait_until("its cached map to list it", async || {
        let map = std::fs::read_to_string(&cached).unwrap_or_default();
        if map.contains(&address) { Ok(()) } else { Err(map) }
    })
    .await;
    let folder = tempfile::tempdir().unwrap();
    let clone = folder.path().join("data");
    cluster.stop(3).await;
    copy_over(&cluster.data_directory(3), &clone);
    cluster.restart(3);
    wait_until("the original", async || cluster.status_of(3).await).await;

    let mut ports = cluster.ports.clone();
    ports.brokers[3] = reserve_ports().into();
    let config = cluster.spec.joiner_config(3, 0, &ports, &clone);
    assert_mentions(&refusal("broker", &config, &[]).await, &["cluster.node_id = 3 is in use", &address]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_joins_over_tls() {
    let secured = Secured::new().await;
    let mut cluster = Cluster::start(spec(1, 1, 1).secured(&secured)).await;
    cluster.join(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_broker_is_ready_and_inherits_the_exporter_pause() {
    let exports = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(spec(1, 1, 1).broker("exporters", file_exporter(exports.path()))).await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    wait_until("exporting to be paused", async || {
        let response = http(Method::POST, &cluster.monitoring("/actuator/exporting/pause")).await?;
        if response.status.is_success() { Ok(()) } else { Err(response.text()) }
    })
    .await;
    cluster.join(1).await;
    wait_until_ready(&cluster, 1).await;
    wait_until("the pause and the disk to be reported", async || {
        let paused = cluster.scrape_broker(1).await?.value("evenkeel_exporting_paused", &[]);
        let status = cluster.status_of(1).await?;
        let is_reported =
            paused == Some(1.0) && status.disk_free_bytes.is_some() && status.replicas.is_empty();
        if is_reported { Ok(()) } else { Err(format!("{paused:?}, {status:?}")) }
    })
    .await;
    assert_eq!(cluster.topology().await.disagreements, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_only_replica_survives_a_lost_system_group_and_a_wiped_founder() {
    let mut cluster = Cluster::start(spec(3, 2, 1)).await;
    write(&cluster).await;
    cluster.join(1).await;
    let moved = json!({"add": [3], "keepReplicas": true});
    cluster.changes_api(0).apply(&moved).await;
    cluster.changes_api(0).apply(&json!({"moves": [{"partitionId": 1, "from": 0, "to": 3}]})).await;
    wait_until_placed(&cluster, 3).await;

    // One voter of the system group is left, and the joiner's seed is down.
    (0..4).for_each(|node| cluster.kill(node));
    [1, 3].into_iter().for_each(|node| cluster.restart(node));
    assert_written(&cluster).await;

    // Its configuration still gives it partition 1.
    cluster.restart(2);
    wipe(&mut cluster, 0);
    wait_until_placed(&cluster, 0).await;
    assert!(!cluster.brokers[0].log().contains("begins again"), "{}", cluster.brokers[0].log());
    assert_eq!(leaders(&cluster.wait_for("all leaders", all_led).await)[&1], 3);
    assert_written(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_broker_returns_with_its_old_volume_and_is_added_again() {
    let mut cluster = Cluster::start(spec(3, 2, 3).broker("raft.lease", RELAXED_LEASE)).await;
    write(&cluster).await;
    cluster.join(1).await;
    let (api, old_volume) = (cluster.changes_api(0), tempfile::tempdir().unwrap());
    cluster.stop(1).await;
    copy_over(&cluster.data_directory(1), old_volume.path());
    api.apply(&json!({"add": [3], "remove": [1]})).await;

    let before = terms(&cluster.wait_for("all leaders", all_led).await);
    cluster.restart(1);
    wait_until_placed(&cluster, 1).await;
    wait_until_ready(&cluster, 1).await;
    assert_eq!(terms(&cluster.topology().await), before, "it started an election");
    assert_eq!(cluster.scrape_broker(1).await.unwrap().values("atomix_role", &[]), [0.0; 0]);
    cluster
        .wait_for_map("broker 1 to stay out", |map| state_of(map, 1) == Some((MapBrokerState::Left, true)))
        .await;

    api.apply(&json!({"add": [1], "remove": [3]})).await;
    for node in [1, 3] {
        wait_until_placed(&cluster, node).await;
    }
    // The same volume again, now that the map has newer replicas of the same partitions on this broker.
    cluster.stop(1).await;
    copy_over(old_volume.path(), &cluster.data_directory(1));
    cluster.restart(1);
    wait_until("the earlier copies to be replaced", async || {
        let status = cluster.status_of(1).await?;
        let inventory =
            std::fs::read_to_string(cluster.data_directory(1).join("replicas.json")).unwrap_or_default();
        let is_new = !inventory.is_empty() && status.replicas.iter().all(|replica| replica.since > 0);
        if is_new { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    wait_until_placed(&cluster, 1).await;
    cluster.stop(0).await;
    assert_written(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_is_rebuilt_after_a_wipe_a_rebuild_and_a_new_address() {
    let mut cluster = Cluster::start(spec(3, 2, 3)).await;
    write(&cluster).await;
    cluster.join(1).await;
    cluster.changes_api(0).apply(&json!({"add": [3], "remove": [0]})).await;
    cluster.kill(0);
    wipe(&mut cluster, 3);
    wait_until_placed(&cluster, 3).await;

    cluster.stop(3).await;
    let config = cluster.config_file(3).display().to_string();
    let rebuilt = evenkeel(["broker", "rebuild", "--config", &config, "--partition", "1"]).await;
    assert!(rebuilt.status.success(), "{rebuilt:?}");
    let [port] = reserve_ports();
    configure(&cluster, 3, "network.port", i64::from(port));
    cluster.ports.brokers[3].0 = port;
    cluster.restart(3);
    let address = format!("127.0.0.1:{port}");
    cluster
        .wait_for_map("the new address", |map| map.brokers.iter().any(|broker| broker.address == address))
        .await;
    wait_until_placed(&cluster, 3).await;
    cluster.stop(1).await;
    assert_written(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_system_group_begins_again_with_the_cached_map() {
    // Of two brokers, only the first holds the system group.
    let mut cluster = Cluster::start(spec(2, 1, 2)).await;
    write(&cluster).await;
    let api = cluster.changes_api(0);
    cluster.wait_for_map("the cluster map", |_| true).await;
    api.apply(&json!({"priorities": [{"partitionId": 1, "nodeId": 1, "priority": 9}]})).await;
    let before = api.map().await.version;
    wait_until("broker 1 to cache the map", async || {
        let version = cluster.status_of(1).await?.map_version;
        if version >= before { Ok(()) } else { Err(version.to_string()) }
    })
    .await;
    wipe(&mut cluster, 0);
    until_printed(&cluster, "health", "`evenkeel cluster accept-loss --partition 0").await;
    until_printed(&cluster, "cluster accept-loss --partition 0 --yes", "begins again").await;
    until_printed(&cluster, "audit", "begins again").await;
    wait_until_placed(&cluster, 0).await;
    let map = cluster.wait_for_map("the map to be stored again", |map| map.version > before).await;
    assert_eq!(holders(&map, 1), [1, 0]);
    assert_written(&cluster).await;
}
