//! Doubling the partitions while the cluster serves, and recovering during and after it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use evenkeel_client::{Client, ListQuery, Operation, WatchQuery};
use evenkeel_harness::{
    Cluster, Load, Spec, WAIT_TIMEOUT, all_led, command, exported_lines, file_exporter, http,
    leads_per_broker, relaxed, until_printed, wait_until,
};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Record;
use http::Method;
use serde_json::json;

use super::advice::follow_health;
use super::backup_chains::ContinuousBackup;
use super::backup_pages::{Terminal, blocks};
use super::shapes::{keys, restart_gateway, succeeds, until_recovered, until_succeeds, write};
use crate::cluster::backup::{fill, records};

/// Renewals come three times as often, and a busy machine may delay them.
const TTL: Duration = Duration::from_secs(18);
const SESSION_RECORDS: usize = 16;

async fn list(client: &Client, prefix: &'static str) -> Vec<Record> {
    let query = ListQuery { prefix: prefix.into(), page_size: 1_000, ..ListQuery::default() };
    client.list(query).await.unwrap().records
}

/// What a list must show of these records once there are so many partitions.
fn among(count: u32, records: &[Record]) -> Vec<Record> {
    let moved =
        |record: &Record| Record { partition_id: partition_of(&record.key, count).0, ..record.clone() };
    records.iter().map(moved).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn two_doublings_under_load_go_unnoticed() {
    let (folder, exports) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let cluster = Cluster::start(relaxed(3, 3).broker("exporters", file_exporter(exports.path()))).await;
    cluster.wait_for_version("0.5").await;
    until_succeeds(&cluster, "colocate add locks/").await;
    write(&cluster).await;
    let (client, follower) = (cluster.client(), ContinuousBackup::start(folder.path(), &cluster));
    let session = client.session(TTL);
    for number in 0..SESSION_RECORDS {
        session.put(format!("key-of-session-{number}"), "", None).await.unwrap();
    }
    // The second doubling moves these keys.
    let group =
        (0..).map(|n| format!("locks/{n}")).find(|group| partition_of(group.as_bytes(), 12).0 > 6).unwrap();
    let lock = client.lock_key(format!("{group}/lock"), TTL, WAIT_TIMEOUT).await.unwrap().unwrap();
    let (mirror, before) = (client.mirror("load").await.unwrap(), list(&client, "key").await);
    assert_bad_requests_change_nothing(&cluster).await;

    let load = Load::without_retries(cluster.records(), 2);
    for count in [6, 12] {
        load.progress(50).await;
        until_succeeds(&cluster, &format!("cluster set-partitions {count} --yes")).await;
        assert_eq!(list(&client, "key").await, among(count, &before));
        lock.write([Operation::increment(format!("{group}/guarded"), 1, None)]).await.unwrap();
    }
    let doubled = std::time::Instant::now();
    cluster.wait_for("even leaders", |topology| leads_per_broker(topology) == [4, 4, 4]).await;
    load.progress(50).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;

    let written = list(&client, "load").await;
    wait_until("the mirror to equal a list", async || {
        let mirrored = among(12, &mirror.records());
        if mirrored == written { Ok(()) } else { Err(format!("{mirrored:?}")) }
    })
    .await;
    until_exported(exports.path(), ledger.acknowledged).await;
    wait_until("renewals after the last doubling", async || {
        let (passed, left) = (doubled.elapsed(), session.lease_left().min(lock.lease_left()));
        assert!(!left.is_zero(), "the session or the lock is lost");
        if passed + left > TTL { Ok(()) } else { Err(format!("{left:?} are left")) }
    })
    .await;
    let token = lock.token();
    lock.release().await.unwrap();
    let next = client.lock_key(format!("{group}/lock"), TTL, WAIT_TIMEOUT).await.unwrap().unwrap();
    assert!(next.token() > token);
    next.release().await.unwrap();
    session.close().await.unwrap();
    assert_eq!(list(&client, "key").await.len(), keys().count(), "records have outlived their session");

    let expected = records(&client).await;
    let (last_file, _) = follower.next_cut().await;
    drop((follower, cluster));
    let restored = Cluster::start(relaxed(1, 2)).await;
    restored.wait_for_version("0.5").await;
    succeeds(&restored, &format!("restore {}", last_file.parent().unwrap().display())).await;
    assert_eq!(records(&restored.client()).await, expected);
}

/// For a cluster of three partitions.
async fn assert_bad_requests_change_nothing(cluster: &Cluster) {
    cluster.wait_for_map("a map", |_| true).await;
    let api = cluster.changes_api(0);
    for count in [json!(0), json!(-6), json!(2), json!(4.5), json!(9), json!(12)] {
        api.assert_refused(&json!({"partitions": count}), 400, "6").await;
    }
    let moves = json!([{"partitionId": 1, "from": 0}]);
    api.assert_refused(&json!({"partitions": 6, "moves": moves}), 400, "moves").await;
    assert_eq!(command(cluster, "cluster set-partitions 7 --yes").await.0, 2);
    assert_eq!(json!(api.dry_run(&json!({"partitions": 3})).await.status), "UNCHANGED");
    let planned = api.dry_run(&json!({"partitions": 6})).await.splits;
    let pairs: Vec<_> = planned.iter().map(|split| (split.partition_id, split.child_id)).collect();
    assert_eq!(pairs, [(1, 4), (2, 5), (3, 6)]);
    assert_eq!((api.history().await.unwrap().len(), cluster.topology().await.partitions_count), (0, 3));
}

/// Waits for so many different writes of the load.
async fn until_exported(folder: &Path, writes: u64) {
    wait_until("every write to be exported", async || {
        let lines = exported_lines(folder);
        assert_eq!(
            lines.iter().find(|line| line["type"] != "put"),
            None,
            "a split is no gap, and deletes nothing"
        );
        let of_load =
            lines.iter().filter(|line| line["key"].as_str().is_some_and(|key| key.starts_with("load")));
        let exported: BTreeSet<_> =
            of_load.map(|line| (line["key"].as_str(), line["version"].as_u64())).collect();
        if exported.len() as u64 == writes { Ok(()) } else { Err(format!("{} of {writes}", exported.len())) }
    })
    .await;
}

/// A cluster of two partitions with some records. Until a broker restarts, each import of its splits takes seconds.
async fn with_slow_splits(spec: Spec) -> Cluster {
    const RATES: [&str; 3] =
        ["raft.catch_up_bytes_per_s_max", "raft.catch_up_bytes_per_s_min", "raft.move_bytes_per_s_min"];
    let mut cluster = Cluster::start(RATES.iter().fold(spec, |spec, rate| spec.broker(rate, 4_096))).await;
    cluster.wait_for_version("0.5").await;
    for broker in &mut cluster.brokers {
        RATES.iter().for_each(|rate| broker.set(rate, 64 << 20));
        broker.set("cluster.bootstrap_delay", "2m");
    }
    write(&cluster).await;
    fill(&cluster.client(), 400).await;
    cluster
}

async fn until_children_are_led(cluster: &Cluster) {
    cluster
        .wait_for("leaders of the children", |topology| topology.partitions_count == 4 && all_led(topology))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_the_second_doubling_parts_is_found_and_colocated() {
    let (folder, cluster) = (tempfile::tempdir().unwrap(), Cluster::start(relaxed(1, 1)).await);
    cluster.wait_for_version("0.5").await;
    let key_in =
        |id| (0..).map(|n| format!("orders/1/{n}")).find(|key| partition_of(key.as_bytes(), 4).0 == id);
    let (client, batch) =
        (cluster.client(), || [2, 4].map(|id| Operation::put(key_in(id).unwrap(), "x", None)));
    client.write(batch()).await.unwrap();
    let expected = records(&client).await;
    until_succeeds(&cluster, "cluster set-partitions 2 --yes").await;
    let recipe = "Co-locate existing keys";
    until_printed(&cluster, "cluster set-partitions 4 --dry-run", recipe).await;

    Terminal::new(folder.path(), &cluster, "")
        .succeeds(&blocks("scaling.md", "Double the partitions", "sh")[1])
        .await;
    until_printed(&cluster, "cluster set-partitions 4 --dry-run", "co-located now").await;
    until_succeeds(&cluster, "cluster set-partitions 4 --yes --break-batches").await;
    assert_eq!(records(&client).await, expected);
    client.write(batch()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_copy_is_deleted() {
    let mut cluster = with_slow_splits(Spec::new(1, 2)).await;
    let (expected, api) = (records(&cluster.client()).await, cluster.changes_api(0));
    let id = api.start(&json!({"partitions": 4})).await;
    until_first_child_holds(&cluster, |bytes| bytes > 0).await;
    api.cancel(id).await;
    // A broker that is killed before it has cached the cancellation starts with the older map, and may finish the split.
    let cancelled = api.map().await.version;
    wait_until("the broker to have the map", async || {
        let cached = cluster.status_of(0).await?.map_version;
        if cached >= cancelled { Ok(()) } else { Err(cached.to_string()) }
    })
    .await;
    // The next leader has no memory of the copy.
    cluster.kill(0);
    cluster.restart(0);
    until_children_are_led(&cluster).await;
    until_first_child_holds(&cluster, |bytes| bytes == 0).await;
    until_succeeds(&cluster, "cluster set-partitions 4 --yes").await;
    assert!(records(&cluster.client()).await == expected);
}

async fn until_first_child_holds(cluster: &Cluster, is_expected: fn(u64) -> bool) {
    wait_until("the size of partition 3", async || {
        let partition = http(Method::GET, &cluster.api("/cluster/v2/partitions/3")).await?.json();
        let size = partition["sizeBytes"].as_u64().filter(|_| !partition["leader"].is_null());
        if size.is_some_and(is_expected) { Ok(()) } else { Err(partition.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_recover_with_either_count() {
    let mut cluster = with_slow_splits(Spec::new(3, 2)).await;
    let (client, api) = (cluster.client(), cluster.changes_api(0));
    let key_in = |id| keys().find(|key| partition_of(key.as_bytes(), 4).0 == id).unwrap();
    client.write([1, 3].map(|id| Operation::put(key_in(id), key_in(id), None))).await.unwrap();
    let expected = records(&client).await;
    until_printed(&cluster, "cluster set-partitions 4 --dry-run", "--break-batches").await;
    let (code, refusal) = command(&cluster, "cluster set-partitions 4 --yes").await;
    assert!(code != 0 && refusal.contains(&key_in(3)), "{refusal}");

    let request = json!({"partitions": 4, "breakBatches": true});
    let cancelled = api.start(&request).await;
    until_children_are_led(&cluster).await;
    api.cancel(cancelled).await;
    until_printed(&cluster, "health -o json", "SPLIT_UNFINISHED").await;
    let repeated = api.start(&request).await;
    until_recovered(&cluster, &[0, 1, 2]).await;
    (0..3).for_each(|node| cluster.kill(node));
    cluster.lose_disk(0);
    (0..3).for_each(|node| cluster.restart(node));
    restart_gateway(&mut cluster);
    api.completed(repeated).await;
    until_recovered(&cluster, &[0, 1, 2]).await;

    cluster.lose_disk(1);
    cluster.kill(2);
    for node in [1, 2] {
        cluster.brokers[node].set("cluster.partitions", 4);
        cluster.restart(node);
    }
    until_recovered(&cluster, &[0, 1, 2]).await;
    assert!(records(&client).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_and_an_exporter_outlast_a_split_that_follows_a_lost_majority() {
    let exports = tempfile::tempdir().unwrap();
    let mut cluster =
        with_slow_splits(relaxed(3, 2).broker("exporters", file_exporter(exports.path()))).await;
    let api = cluster.changes_api(0);
    let cancelled = api.start(&json!({"partitions": 4})).await;
    until_children_are_led(&cluster).await;
    api.cancel(cancelled).await;
    until_printed(&cluster, "health -o json", "SPLIT_UNFINISHED").await;
    cluster.wait_until_caught_up(2).await;
    (0..3).for_each(|node| cluster.kill(node));
    [0, 1].into_iter().for_each(|node| cluster.lose_disk(node));
    [2, 0, 1].into_iter().for_each(|node| cluster.restart(node));
    until_printed(&cluster, "health", "--rely-on 2`").await;
    follow_health(&mut cluster).await;
    until_recovered(&cluster, &[0, 1, 2]).await;

    let mut watch = cluster.client().watch(WatchQuery::default()).await.unwrap();
    until_succeeds(&cluster, "cluster set-partitions 4 --yes").await;
    write(&cluster).await;
    let mut unseen: BTreeSet<_> = keys().map(String::into_bytes).collect();
    while !unseen.is_empty() {
        let change = tokio::time::timeout(WAIT_TIMEOUT, watch.next_change()).await.unwrap().unwrap();
        assert!(unseen.remove(&change.record.unwrap().key[..]));
    }
    // The survivor cannot know what the others had exported, so the children have a gap too.
    wait_until("a gap in each partition, and every later write", async || {
        let lines = exported_lines(exports.path());
        let gaps = lines.iter().filter(|line| line["type"] == "gap");
        let gaps: BTreeSet<_> = gaps.map(|line| line["partitionId"].as_u64()).collect();
        let missed = keys().find(|key| !lines.iter().any(|line| line["key"] == *key && line["version"] == 2));
        if gaps.len() == 4 && missed.is_none() { Ok(()) } else { Err(format!("{gaps:?}, {missed:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_pair_is_restored_during_and_after_its_split() {
    // Broker 1 has the only replicas of partition 2, and of its child.
    let mut spec = Spec::new(2, 2);
    spec.replication_factor = 1;
    let mut cluster = with_slow_splits(spec).await;
    let (client, api, folder) = (cluster.client(), cluster.changes_api(0), tempfile::tempdir().unwrap());
    let (expected, backup) = (records(&client).await, folder.path().join("backup").display().to_string());
    let change = api.start(&json!({"partitions": 4})).await;
    until_children_are_led(&cluster).await;
    let election =
        (0..).map(|n| format!("election-{n}")).find(|key| partition_of(key.as_bytes(), 4).0 == 4).unwrap();
    let mut observer = client.observe(election.clone()).await.unwrap();
    assert_eq!(observer.next().await.unwrap(), None);
    for is_splitting in [true, false] {
        until_succeeds(&cluster, &format!("backup {backup}")).await;
        cluster.lose_disk(1);
        cluster.restart(1);
        let accepted = until_succeeds(&cluster, "cluster accept-loss --partition 2,4 --yes").await;
        assert!(accepted.contains("--keep-existing --out-of 4`"), "{accepted}");
        assert!(records(&client).await.len() < expected.len());
        until_succeeds(&cluster, &format!("restore {backup} --partition 2,4 --keep-existing --out-of 4"))
            .await;
        if is_splitting {
            cluster.kill(0);
            cluster.restart(0);
            api.completed(change).await;
        }
        until_recovered(&cluster, &[0, 1]).await;
        assert!(records(&client).await == expected);
    }
    let lock = client.lock_key(election, TTL, WAIT_TIMEOUT).await.unwrap().unwrap();
    let leader = tokio::time::timeout(WAIT_TIMEOUT, observer.next()).await.unwrap().unwrap();
    assert_eq!(leader.map(|leader| leader.token), Some(lock.token()), "an observer outlasts a loss");

    until_succeeds(&cluster, "cluster set-partitions 8 --yes").await;
    let outdated = format!("restore {backup} --partition 2,4 --keep-existing --out-of 4");
    until_printed(&cluster, &outdated, "give --partition 2,4,6,8").await;
}
