//! A broker that returns with less than it had loses no write unnoticed, and lost positions are not used again.

use std::path::Path;

use evenkeel_client::WatchQuery;
use evenkeel_harness::{
    Cluster, Process, RELAXED_LEASE, Spec, command, reserve_ports, until_printed, wait_until,
};
use evenkeel_protocol::v1::Consistency;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::advice::follow_health;
use super::bootstrap::{another_broker_1, another_broker_1_at, redirect};
use super::identity::{copy_over, identified};

async fn start(brokers: u64, partitions: u32, replication_factor: u32) -> Cluster {
    let mut spec = Spec::new(brokers, partitions).broker("raft.lease", RELAXED_LEASE);
    spec.replication_factor = replication_factor;
    let cluster = Cluster::start(spec).await;
    identified(&cluster, "0.5").await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    cluster
}

/// Returns the write's position.
async fn put(cluster: &Cluster, key: &str, value: &str) -> u64 {
    cluster.client().put(key.to_owned(), value.to_owned(), None).await.unwrap().position
}

async fn get(cluster: &Cluster, key: &str) -> String {
    let record = cluster.client().get(key.to_owned(), Consistency::Linearizable).await.unwrap().unwrap();
    String::from_utf8(record.value.to_vec()).unwrap()
}

fn watermarks(directory: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(directory.join("watermarks.json")).unwrap()).unwrap()
}

/// Copies a broker's directory to `data` in the result. The broker then starts again, and every peer stores that.
async fn snapshot(cluster: &mut Cluster, node: usize) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    cluster.stop(node).await;
    copy_over(&cluster.data_directory(node), &copy.path().join("data"));
    let peers: Vec<usize> = (0..cluster.brokers.len()).filter(|peer| *peer != node).collect();
    restart_noticed(cluster, node, &peers).await;
    assert_eq!(command(cluster, "health --wait-healthy").await.0, 0);
    copy
}

/// Starts a stopped broker. Until its peers have stored that, they could not tell an old copy of it.
async fn restart_noticed(cluster: &mut Cluster, node: usize, peers: &[usize]) {
    let copied = watermarks(&cluster.data_directory(node))["history"]["boots"].take();
    let copied = copied.as_array().unwrap().last().unwrap()["id"].as_u64();
    cluster.restart(node);
    for &peer in peers {
        wait_until(&format!("broker {peer} to store the start"), async || {
            let stored = watermarks(&cluster.data_directory(peer));
            let seen = stored["peers"][node.to_string()]["boot"]["id"].as_u64();
            if seen > copied { Ok(()) } else { Err(stored.to_string()) }
        })
        .await;
    }
}

async fn until_logged(cluster: &Cluster, node: usize, line: &str) {
    let broker = &cluster.brokers[node];
    wait_until(line, async || if broker.log().contains(line) { Ok(()) } else { Err(broker.log_tail()) })
        .await;
}

async fn assert_cannot_resume(cluster: &Cluster, partition: u32, position: u64) {
    let query = WatchQuery { after: [(partition, position)].into(), ..WatchQuery::default() };
    let resumed = async { cluster.client().watch(query).await?.next().await };
    let refused = resumed.await.map(drop).unwrap_err();
    assert_eq!(
        refused.refusal().map(|refusal| &*refusal.reason),
        Some("POSITION_NOT_AVAILABLE"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_does_not_vote_until_it_has_recovered() {
    let mut cluster = start(3, 1, 3).await;
    put(&cluster, "k", "old").await;
    let copy = snapshot(&mut cluster, 1).await;
    cluster.kill(2);
    put(&cluster, "k", "newest").await;
    [0, 1].into_iter().for_each(|node| cluster.kill(node));
    copy_over(&copy.path().join("data"), &cluster.data_directory(1));
    [1, 2].into_iter().for_each(|node| cluster.restart(node));

    until_logged(&cluster, 1, "the data directory is an old copy").await;
    let (code, text) = until_printed(&cluster, "health", "inactive replicas: partition 1 on broker 1").await;
    assert!(code == 10 && text.starts_with("unhealthy") && text.contains("start broker 0"), "{text}");
    cluster.restart(0);
    assert_eq!(get(&cluster, "k").await, "newest");
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);
    assert_eq!(command(&cluster, "verify").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_returns_to_a_wal_that_lacks_its_deletion() {
    let spec = Spec::new(4, 1).broker("raft.snapshot_after_entries", 50).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start(spec.broker("raft.lease", RELAXED_LEASE)).await;
    let client = cluster.client();
    // A snapshot replaces the beginning of its log.
    cluster.wait_for_map("the cluster map", |_| true).await;
    cluster.stop(2).await;
    for _ in 0..12 {
        futures::future::try_join_all((0..50).map(|_| client.put("k", "v", None))).await.unwrap();
    }
    cluster.wait_until_snapshot_needed(2).await;
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
    let copy = snapshot(&mut cluster, 2).await;
    let moving = |from: u64, to: u64| json!({"moves": [{"partitionId": 1, "from": from, "to": to}]});
    cluster.changes_api(0).apply(&moving(2, 3)).await;
    until_logged(&cluster, 2, "deleted the replica").await;
    cluster.stop(2).await;
    copy_over(&copy.path().join("data/log"), &cluster.data_directory(2).join("log"));
    cluster.restart(2);
    until_logged(&cluster, 2, "the replica is rebuilt").await;
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);

    cluster.changes_api(0).apply(&moving(3, 2)).await;
    assert_eq!(command(&cluster, "verify").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_of_the_only_replica_serves_on_an_operators_word() {
    let mut cluster = start(2, 2, 1).await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = loop {
        let key = keys.next().unwrap();
        if cluster.client().put(key.clone(), "old", None).await.unwrap().partition_id == 2 {
            break key;
        }
    };
    let copy = snapshot(&mut cluster, 1).await;
    let lost = put(&cluster, &key, "lost").await;
    cluster.kill(1);
    copy_over(&copy.path().join("data"), &cluster.data_directory(1));
    cluster.restart(1);

    until_printed(&cluster, "health", "--partition 2 --keep-copy`").await;
    let (code, refusal) = command(&cluster, "cluster accept-loss --partition 2 --yes").await;
    assert!(code != 0 && refusal.contains("broker 1 has an old copy"), "{refusal}");
    // On a busy machine, health may also advise to wait.
    let followed = follow_health(&mut cluster).await;
    assert_eq!(followed.iter().filter(|remedy| remedy.contains("stop broker ")).count(), 1, "{followed:?}");
    assert_eq!(get(&cluster, &key).await, "old");
    assert!(put(&cluster, &key, "new").await > lost + 1_000_000);
    assert_cannot_resume(&cluster, 2, lost).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_is_preferred_to_a_survivor_that_has_less() {
    let mut cluster = start(3, 1, 3).await;
    put(&cluster, "k", "oldest").await;
    cluster.wait_until_caught_up(2).await;
    cluster.stop(2).await;
    for _ in 0..20 {
        put(&cluster, "k", "copied").await;
    }
    let copy = tempfile::tempdir().unwrap();
    cluster.stop(0).await;
    copy_over(&cluster.data_directory(0), &copy.path().join("data"));
    restart_noticed(&mut cluster, 0, &[1]).await;
    put(&cluster, "k", "lost").await;
    cluster.kill(0);
    copy_over(&copy.path().join("data"), &cluster.data_directory(0));
    cluster.restart(0);
    until_logged(&cluster, 0, "the data directory is an old copy").await;
    cluster.lose_disk(1);
    [2, 1].into_iter().for_each(|node| cluster.restart(node));

    until_printed(&cluster, "health", "--keep-copy`").await;
    follow_health(&mut cluster).await;
    assert_ne!(get(&cluster, "k").await, "oldest");
    assert_eq!(command(&cluster, "verify").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_machine_that_returns_takes_no_part() {
    let mut cluster = start(3, 1, 3).await;
    let old_machine = snapshot(&mut cluster, 1).await;
    cluster.kill(1);
    let mut returned = another_broker_1(&cluster, old_machine.path());
    until_logged(&cluster, 2, "broker 1 runs on an old copy").await;

    cluster.restart(1);
    assert_eq!(returned.ended().await.code(), Some(2));
    assert!(returned.log().contains("cluster.node_id = 1 is in use"), "{}", returned.log());
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);
    cluster.kill(0);
    put(&cluster, "k", "v").await;
    assert!(!cluster.brokers[1].log().contains("old copy"), "{}", cluster.brokers[1].log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_that_only_one_peer_reaches_exits() {
    let mut cluster = start(3, 1, 3).await;
    // Broker 2 never sees the original again, so to it the clone looks like a restart.
    cluster.kill(2);
    cluster.stop(1).await;
    let (copy, ports) = (tempfile::tempdir().unwrap(), reserve_ports());
    copy_over(&cluster.data_directory(1), &copy.path().join("data"));
    let [closed] = reserve_ports();
    redirect(&mut cluster, 1, |peer| (peer == 2).then_some(closed));
    restart_noticed(&mut cluster, 1, &[0]).await;
    put(&cluster, "k", "newest").await;
    redirect(&mut cluster, 2, |peer| (peer == 1).then_some(ports[0]));
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;

    let mut clone = another_broker_1_at(&cluster, copy.path(), ports);
    assert_eq!(clone.ended().await.code(), Some(2));
    let log = clone.log();
    assert!(log.contains("is an old copy") && log.contains("cluster.node_id = 1 is in use"), "{log}");
    until_logged(&cluster, 1, "a second process with this broker's id").await;
    for node in [1, 2] {
        cluster.kill(node);
        redirect(&mut cluster, node, |_| None);
        cluster.restart(node);
    }
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);
    assert_eq!(get(&cluster, "k").await, "newest");
    assert_eq!(command(&cluster, "verify").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_that_a_peer_has_missed_are_not_refused() {
    let mut cluster = start(3, 1, 3).await;
    cluster.kill(2);
    for _ in 0..2 {
        cluster.kill(1);
        restart_noticed(&mut cluster, 1, &[0]).await;
    }
    restart_noticed(&mut cluster, 2, &[0, 1]).await;
    cluster.kill(0);
    put(&cluster, "k", "v").await;
    for log in cluster.brokers.iter().map(Process::log) {
        assert!(!log.contains("old copy") && !log.contains("second process"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_copy_recovers_although_no_peer_remembers() {
    let mut cluster = start(3, 1, 3).await;
    let early = snapshot(&mut cluster, 1).await;
    cluster.kill(2);
    put(&cluster, "k", "newest").await;
    cluster.kill(0);
    cluster.stop(1).await;
    // The copy of the WAL was cut short.
    copy_over(&early.path().join("data/log"), &cluster.data_directory(1).join("log"));
    cluster.restart(1);
    until_logged(&cluster, 1, "as after an incomplete copy").await;
    [2, 0].into_iter().for_each(|node| cluster.restart(node));
    assert_eq!(get(&cluster, "k").await, "newest");
    assert_eq!(command(&cluster, "health --wait-healthy").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_position_repeats_after_a_lost_majority() {
    let mut cluster = start(3, 1, 3).await;
    put(&cluster, "k", "kept").await;
    cluster.wait_until_caught_up(2).await;
    cluster.stop(2).await;
    let mut lost = 0;
    for _ in 0..20 {
        lost = put(&cluster, "k", "lost").await;
    }
    [0, 1].into_iter().for_each(|node| cluster.lose_disk(node));
    [2, 0, 1].into_iter().for_each(|node| cluster.restart(node));

    until_printed(&cluster, "health", "--rely-on 2`").await;
    follow_health(&mut cluster).await;
    assert_eq!(get(&cluster, "k").await, "kept");
    assert!(put(&cluster, "k", "new").await > lost + 1_000_000);
    assert_cannot_resume(&cluster, 1, lost).await;
    assert_eq!(command(&cluster, "verify").await.0, 0);
}
