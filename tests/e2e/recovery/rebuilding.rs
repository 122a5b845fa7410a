//! A replica whose files are damaged is refused at the start, or soon after it, and fetched from its peers.
//! Nothing acknowledged is lost while it is recovering.

use std::path::{Path, PathBuf};

use evenkeel_client::{Client, ListQuery};
use evenkeel_harness::{Cluster, Load, Spec, evenkeel, leads_per_broker, terms, until_printed, wait_until};
use evenkeel_protocol::internal::v1::{
    BrokerListRequest, StepDownRequest, broker_list_response, step_down_response,
};
use evenkeel_protocol::v1::{Consistency, Record, TopologyResponse};
use rustix::process::Signal;

const PARTITIONS: u32 = 3;
const DAMAGED: usize = 2;

fn spec() -> Spec {
    Spec::new(3, PARTITIONS)
        .broker("data.segment_bytes_max", 16 << 10)
        .broker("raft.snapshot_after_entries", 300)
        .broker("raft.log_entries_kept", 100)
}

/// The broker's WAL segments, oldest first.
fn segments(cluster: &Cluster, node: usize) -> Vec<PathBuf> {
    let mut segments: Vec<PathBuf> = files_below(&cluster.data_directory(node).join("log"));
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    segments.sort();
    segments
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() { folders.push(path) } else { files.push(path) }
        }
    }
    files
}

fn flip_bit(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[offset] ^= 0x10;
    std::fs::write(path, bytes).unwrap();
}

/// Where a segment first names one of the load's records, unless only its last write does: damage to that
/// counts as torn by the crash. Every checkpoint ends well before.
fn first_of_load(segment: &Path) -> Option<usize> {
    let bytes = std::fs::read(segment).unwrap();
    let last_write = evenkeel_raft_storage::last_write(&bytes)?;
    bytes[..last_write].windows(5).position(|window| window == b"load-")
}

/// Starts the damaged broker, which must exit at once, and returns its one line of error.
async fn refusal(cluster: &mut Cluster, node: usize) -> String {
    cluster.restart(node);
    let status = cluster.brokers[node].ended().await;
    let log = cluster.brokers[node].log();
    assert_eq!(status.code(), Some(2), "{log}");
    let error = log.lines().rev().find_map(|line| line.strip_prefix("error: ")).unwrap();
    error.to_owned()
}

/// Runs the command named in a refusal, with the broker's own configuration.
async fn follow(cluster: &Cluster, node: usize, refusal: &str) -> String {
    let (_, rest) = refusal.split_once("`evenkeel ").unwrap();
    let (command, _) = rest.split_once('`').unwrap();
    run(cluster, node, command).await
}

async fn run(cluster: &Cluster, node: usize, command: &str) -> String {
    let file = cluster.config_file(node).display().to_string();
    let args = command.split(' ').map(|word| if word == "FILE" { file.clone() } else { word.to_owned() });
    let output = evenkeel(args).await;
    let reported = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{command}: {reported}");
    reported
}

/// Waits until none of the broker's replicas is being rebuilt any more.
async fn wait_until_recovered(cluster: &Cluster, node: usize, at_least: usize) {
    wait_until("every replica to be rebuilt", async || {
        let rebuilding = cluster.scrape_broker(node).await?.values("evenkeel_replica_rebuilding", &[]);
        match rebuilding.len() >= at_least && rebuilding.iter().all(|value| *value == 0.0) {
            true => Ok(()),
            false => Err(format!("{rebuilding:?}")),
        }
    })
    .await;
    cluster.wait_until_caught_up(node).await;
}

/// A partition's records as one broker has them, without asking the leader.
async fn records_on(cluster: &Cluster, node: usize, partition: u32) -> Result<Vec<Record>, String> {
    let mut records: Vec<Record> = Vec::new();
    loop {
        let request = BrokerListRequest {
            partition_id: partition,
            after_key: records.last().map_or_else(Default::default, |record| record.key.clone()),
            limit: 1000,
            stale: true,
            bytes_max: 2 << 20,
            ..Default::default()
        };
        let response =
            cluster.broker_service(node).list(request).await.map_err(|status| status.to_string())?;
        match response.into_inner().result {
            Some(broker_list_response::Result::Page(page)) => {
                records.extend(page.records.into_iter().map(Record::from));
                if !page.more {
                    return Ok(records);
                }
            }
            other => return Err(format!("{other:?}")),
        }
    }
}

async fn wait_until_equal(cluster: &Cluster) {
    for partition in 1..=PARTITIONS {
        wait_until(&format!("equal replicas of partition {partition}"), async || {
            let [first, second, third] = [
                records_on(cluster, 0, partition).await?,
                records_on(cluster, 1, partition).await?,
                records_on(cluster, 2, partition).await?,
            ];
            let equal = first == second && second == third;
            if equal { Ok(()) } else { Err(format!("{} {} {}", first.len(), second.len(), third.len())) }
        })
        .await;
    }
}

async fn write_some(client: &Client, name: &str, count: usize) {
    for i in 0..count {
        client.put(format!("{name}-{i:04}"), format!("value-of-{name}-{i:04}"), None).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_wal_segment_is_refused_and_rebuilt() {
    let mut cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    let load = Load::with_retries(&client, 4);
    write_some(&client, "old", 200).await;
    for sealed in [true, false] {
        // Repeats the set-up until the kill leaves records in both of the last two segments.
        let (path, offset) = wait_until("records in the last two segments", async || {
            write_some(&client, if sealed { "sealed" } else { "active" }, 40).await;
            cluster.wait_until_caught_up(DAMAGED).await;
            cluster.kill(DAMAGED);
            let mut latest = segments(&cluster, DAMAGED).into_iter().rev();
            let [active, older] = [latest.next(), latest.next()].map(|path| {
                let path = path?;
                first_of_load(&path).map(|offset| (path, offset))
            });
            // The last segment may have begun just now.
            if let (Some(active), Some(older)) = (active, older) {
                return Ok(if sealed { older } else { active });
            }
            cluster.restart(DAMAGED);
            Err("one of them has none".to_owned())
        })
        .await;
        flip_bit(&path, offset);

        let refusal = refusal(&mut cluster, DAMAGED).await;
        assert!(refusal.contains(&path.display().to_string()), "{refusal}");
        assert!(refusal.contains("is corrupt at byte "), "{refusal}");
        assert!(refusal.contains("`evenkeel broker rebuild --config FILE --partition "), "{refusal}");
        assert_eq!(
            refusal.matches("--partition").count(),
            1,
            "a bit of an entry is one partition's: {refusal}"
        );
        let reported = follow(&cluster, DAMAGED, &refusal).await;
        assert!(reported.contains("log.replaced-"), "{reported}");

        // The other brokers have served all the time.
        load.progress(50).await;
        cluster.restart(DAMAGED);
        wait_until_recovered(&cluster, DAMAGED, 1).await;
    }
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
    wait_until_equal(&cluster).await;
}

/// Writes values that are stored beside the tables, and enough of them for a table. One is written every 32
/// MiB, and a value is stored twice, as the record and as the change.
async fn write_large(client: &Client) {
    let large = vec![b'x'; 1 << 20];
    for i in 0..24 {
        client.put(format!("large-{i:02}"), large.clone(), None).await.unwrap();
    }
}

/// Stops a broker once the largest file in this directory of its state database exceeds `bytes_min`, and
/// returns that file.
async fn stop_with_large_file(cluster: &mut Cluster, node: usize, folder: &str, bytes_min: u64) -> PathBuf {
    let state = cluster.data_directory(node).join("state");
    let largest = || {
        let files = files_below(&state)
            .into_iter()
            .filter(|path| path.parent().is_some_and(|parent| parent.ends_with(folder)));
        files.max_by_key(|path| std::fs::metadata(path).map_or(0, |meta| meta.len()))
    };
    wait_until("a large file", async || {
        let file = largest().ok_or("there is none")?;
        let metadata = |path: PathBuf| std::fs::metadata(path).map_err(|error| error.to_string());
        // A file that no manifest names yet is deleted at the next start, damaged or not.
        let manifest = metadata(file.ancestors().nth(2).unwrap().join("current"))?;
        let file = metadata(file)?;
        let is_named = manifest.modified().unwrap() >= file.modified().unwrap();
        if file.len() > bytes_min && is_named { Ok(()) } else { Err(format!("{file:?}")) }
    })
    .await;
    // A graceful stop, so that no file is half written.
    cluster.brokers[node].signal(Signal::TERM);
    cluster.brokers[node].ended().await;
    largest().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_table_is_detected_and_rebuilt() {
    let mut cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    write_large(&client).await;
    write_some(&client, "small", 50).await;
    cluster.wait_until_caught_up(DAMAGED).await;
    let damaged = stop_with_large_file(&mut cluster, DAMAGED, "tables", 512).await;
    // Within the first block, which holds rows.
    flip_bit(&damaged, 64);

    // Startup does not scan for damage. Whatever hits it first, the background check or a read, makes the
    // next start scan. Another test waits for a broker that goes on until it is safe to stop.
    cluster.restart(DAMAGED);
    let broker = &mut cluster.brokers[DAMAGED];
    broker.expect_exit();
    wait_until("the damage to be found", async || {
        let is_found = !broker.is_running() || broker.log().contains("damage was found");
        if is_found { Ok(()) } else { Err(broker.log_tail()) }
    })
    .await;
    cluster.kill(DAMAGED);
    let refusal = refusal(&mut cluster, DAMAGED).await;
    assert!(refusal.contains(&damaged.display().to_string()), "{refusal}");
    assert!(refusal.contains("is corrupt: its checksum is wrong"), "{refusal}");
    let file = cluster.config_file(DAMAGED).display().to_string();
    let too_few = evenkeel(["broker", "rebuild", "--config", &file, "--partition", "1"]).await;
    let reported = String::from_utf8(too_few.stderr).unwrap();
    assert!(
        !too_few.status.success() && reported.contains("more is damaged") && reported.contains("--all"),
        "{reported}"
    );
    follow(&cluster, DAMAGED, &refusal).await;
    write_some(&client, "meanwhile", 20).await;
    cluster.restart(DAMAGED);
    wait_until_recovered(&cluster, DAMAGED, 1 + PARTITIONS as usize).await;
    wait_until_equal(&cluster).await;
    let listed = client.list(ListQuery { page_size: 1000, prefix: "s".into(), ..Default::default() });
    assert_eq!(listed.await.unwrap().records.len(), 50);
}

/// Stops a broker and damages records and changes of large values. Nothing needs them to start.
async fn damage_large_values(cluster: &mut Cluster, node: usize) {
    let largest = stop_with_large_file(cluster, node, "blobs", 1 << 20).await;
    files_below(largest.parent().unwrap()).iter().for_each(|file| flip_bit(file, 1 << 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_sole_replica_serves_its_other_records() {
    let mut cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    write_large(&client).await;
    damage_large_values(&mut cluster, 0).await;
    cluster.restart(0);
    wait_until("the damaged record to be refused", async || match records_on(&cluster, 0, 1).await {
        Err(refused) if refused.contains("Storage") => Ok(()),
        other => Err(format!("{:?}", other.map(|records| records.len()))),
    })
    .await;
    client.put("after", "1", None).await.unwrap();
    assert!(client.get("after", Consistency::Linearizable).await.unwrap().is_some());
    assert_eq!(cluster.scrape_broker(0).await.unwrap().value("evenkeel_state_damaged", &[]), Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_replica_of_two_does_not_lead() {
    let mut cluster = Cluster::start(Spec::new(2, 2)).await;
    write_large(&cluster.client()).await;
    damage_large_values(&mut cluster, 0).await;
    cluster.restart(0);
    let led_by_intact = |topology: &TopologyResponse| {
        topology.brokers[0].state_damaged && leads_per_broker(topology) == [0, 2]
    };
    cluster.wait_for("broker 1 to lead everything", led_by_intact).await;
    wait_until("a rebalance to find nothing to do", async || {
        let response = cluster.rebalance().await;
        // A broker that is silent for a moment may be hanging, and then a run plans again.
        if response.header("rebalance-status") == Some("noop") { Ok(()) } else { Err(response.text()) }
    })
    .await;
    cluster.wait_for("broker 1 to lead everything still", led_by_intact).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_damaged_brokers_exit_one_at_a_time() {
    // A rebuilt broker gets snapshots.
    let spec = spec().broker("raft.snapshot_after_entries", 10).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start(spec).await;
    let client = cluster.client();
    write_large(&client).await;
    write_some(&client, "small", 60).await;
    for node in [0, 1] {
        damage_large_values(&mut cluster, node).await;
    }
    cluster.kill(2);
    (0..3).for_each(|node| cluster.restart(node));
    cluster.brokers[..2].iter().for_each(|damaged| damaged.expect_exit());
    // The others hand back any leadership that they are given all the same: neither could send the partition
    // to the other.
    let leads_all = |topology: &TopologyResponse| leads_per_broker(topology) == [0, 0, 3];
    let before = terms(&cluster.wait_for("broker 2 to lead everything", leads_all).await)[&1].1;
    cluster.wait_until_caught_up(0).await;
    wait_until("broker 0 to be given a leadership", async || {
        let ask = StepDownRequest { partition_id: 1, candidates: vec![0], ..Default::default() };
        let response = cluster.broker_service(2).step_down(ask).await.map_err(|status| status.to_string())?;
        match response.into_inner() {
            reported if reported.result() == step_down_response::Result::Transferred => Ok(()),
            reported => Err(reported.detail),
        }
    })
    .await;
    let again = |topology: &TopologyResponse| leads_all(topology) && terms(topology)[&1].1 > before + 1;
    cluster.wait_for("broker 2 to lead everything again", again).await;
    let [one, other, _] = &mut cluster.brokers[..] else { panic!("there are three brokers") };
    let first = tokio::select! {
        _ = one.ended() => 0,
        _ = other.ended() => 1,
    };
    let log = cluster.brokers[first].log();
    assert!(log.contains("handed over"), "{log}");
    for node in [first, 1 - first] {
        if node != first {
            assert!(cluster.brokers[node].is_running(), "it stays until the other one is mended");
            // It would exit on its own in half a minute.
            cluster.kill(node);
        }
        let log = cluster.brokers[node].log();
        assert!(log.contains("damage was found"), "{log}");
        let refusal = refusal(&mut cluster, node).await;
        assert!(refusal.contains("/blobs/") && refusal.contains("its checksum is wrong"), "{refusal}");
        // Refused unless both other brokers are intact.
        follow(&cluster, node, &refusal).await;
        cluster.restart(node);
        wait_until_recovered(&cluster, node, 1 + PARTITIONS as usize).await;
    }
    wait_until_equal(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovering_replica_elects_no_stale_leader() {
    // Only brokers 0 and 2 have the write, and broker 2 loses it. Together with broker 1, which never had it,
    // it is a majority.
    let mut cluster = Cluster::start_balanced(Spec::new(3, 1)).await;
    cluster.give(1, 0).await;
    let client = cluster.client();
    client.put("before", "1", None).await.unwrap();
    cluster.wait_until_caught_up(1).await;
    cluster.kill(1);
    client.put("acknowledged", "by 0 and 2", None).await.unwrap();
    cluster.kill(2);
    cluster.kill(0);
    let file = cluster.config_file(2).display().to_string();
    let refused = evenkeel(["broker", "rebuild", "--config", &file, "--all"]).await;
    let reported = String::from_utf8(refused.stderr).unwrap();
    assert!(
        refused.status.code() == Some(2) && reported.contains("broker 0, 1 does not report"),
        "{reported}"
    );
    let reported = run(&cluster, 2, "broker rebuild --config FILE --all --others-are-whole").await;
    assert!(reported.contains("does not vote"), "{reported}");
    cluster.restart(1);
    cluster.restart(2);

    // Broker 1 campaigns again and again. A peer is within reach, but there is no vote to be had.
    let missed = async || -> Result<f64, String> {
        Ok(cluster.scrape_broker(1).await?.sum("atomix_heartbeat_miss_count_total", &[]))
    };
    wait_until("several candidacies of broker 1", async || match missed().await? {
        times if times >= 12.0 => Ok(()),
        times => Err(format!("{times}")),
    })
    .await;
    let scrape = cluster.scrape_broker(1).await.unwrap();
    assert_eq!(scrape.sum("evenkeel_elections_won_total", &[]), 0.0);
    let rebuilding = cluster.scrape_broker(2).await.unwrap().values("evenkeel_replica_rebuilding", &[]);
    assert_eq!(rebuilding, [1.0, 1.0], "the partition and the system group");

    // With the broker that has the write, everything comes back.
    cluster.restart(0);
    wait_until_recovered(&cluster, 2, 2).await;
    let record = client.get("acknowledged", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&*record.value, b"by 0 and 2");
    // Now broker 2 is a voter: together with broker 1 it is a majority that has the write.
    cluster.wait_until_caught_up(1).await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    client.put("after", "2", None).await.unwrap();
    assert!(client.get("acknowledged", Consistency::Linearizable).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn replacing_every_disk_in_turn_loses_nothing() {
    let mut cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    write_some(&client, "kept", 45).await;
    for node in [1, 2, 0] {
        // As an operator does it: each broker once the cluster can do without it.
        probe(&cluster, node, &[]).await;
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
        cluster.restart(node);
        wait_until("the broker to find out that it has forgotten", async || {
            match cluster.brokers[node].log().contains("this replica is being rebuilt") {
                true => Ok(()),
                false => Err(cluster.brokers[node].log_tail()),
            }
        })
        .await;
        // It remembers that across a restart.
        cluster.kill(node);
        cluster.restart(node);
        probe(&cluster, node, &["--recovered"]).await;
    }
    let listed = client.list(ListQuery { page_size: 1000, prefix: "kept".into(), ..Default::default() });
    assert_eq!(listed.await.unwrap().records.len(), 45);
    write_some(&client, "after", 10).await;
    wait_until_equal(&cluster).await;
}

/// Runs `evenkeel probe restart` until it says that the broker may be restarted.
async fn probe(cluster: &Cluster, node: usize, more: &[&str]) {
    let (node, api) = (node.to_string(), cluster.api(""));
    let words = ["probe", "restart", &*node, "--wait", "--api", &*api];
    let output = evenkeel(words.into_iter().chain(more.iter().copied())).await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_disk_is_rebuilt_only_when_safe() {
    let mut cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    write_some(&client, "kept", 400).await;
    cluster.wait_until_caught_up(DAMAGED).await;
    cluster.kill(DAMAGED);
    std::fs::remove_dir_all(cluster.data_directory(DAMAGED)).unwrap();
    run(&cluster, DAMAGED, "broker rebuild --config FILE --all").await;
    write_some(&client, "meanwhile", 50).await;
    cluster.restart(DAMAGED);
    wait_until_recovered(&cluster, DAMAGED, 1 + PARTITIONS as usize).await;
    wait_until_equal(&cluster).await;

    // Refused while the broker runs, and if there is no other replica.
    let file = cluster.config_file(DAMAGED).display().to_string();
    let running = evenkeel(["broker", "rebuild", "--config", &file, "--all"]).await;
    let reported = String::from_utf8(running.stderr).unwrap();
    assert!(
        running.status.code() == Some(1) && reported.contains("locked by a running broker"),
        "{reported}"
    );
    drop(cluster);
    let mut single = Cluster::start(Spec::new(1, 1)).await;
    single.kill(0);
    let file = single.config_file(0).display().to_string();
    let refused = evenkeel(["broker", "rebuild", "--config", &file, "--partition", "1"]).await;
    let reported = String::from_utf8(refused.stderr).unwrap();
    assert!(
        refused.status.code() == Some(2) && reported.contains("partition 1 has no other replica"),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_surviving_disk_of_three_restores_the_cluster() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    let client = cluster.client();
    write_some(&client, "kept", 20).await;
    cluster.wait_until_caught_up(2).await;
    (0..3).for_each(|node| cluster.kill(node));
    for node in [0, 1] {
        std::fs::remove_dir_all(cluster.data_directory(node)).unwrap();
    }
    // Neither of the two would ever get what it needs from the other.
    run(&cluster, 0, "broker rebuild --config FILE --all --rely-on 2").await;
    (0..3).for_each(|node| cluster.restart(node));
    for node in [0, 1] {
        wait_until_recovered(&cluster, node, 2).await;
    }
    // Applications wait for `restore --lost-writes`.
    client.identify_as_restore();
    let listed = client.list(ListQuery { page_size: 1000, ..Default::default() });
    assert_eq!(listed.await.unwrap().records.len(), 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_replicas_recovers_from_the_other() {
    let mut pair = Cluster::start(Spec::new(2, 1)).await;
    let client = pair.client();
    write_some(&client, "kept", 20).await;
    wait_until("broker 1 to cache the map", async || {
        if pair.status_of(1).await?.map_version > 0 { Ok(()) } else { Err("it has none".to_owned()) }
    })
    .await;
    for node in [0, 1] {
        // So nobody leads, and nobody could without the recovering broker.
        (0..2).for_each(|node| pair.kill(node));
        std::fs::remove_dir_all(pair.data_directory(node)).unwrap();
        (0..2).for_each(|node| pair.restart(node));
        if node == 0 {
            // It had the only replica of the system group.
            until_printed(&pair, "cluster accept-loss --partition 0 --yes", "begins again").await;
        }
        wait_until_recovered(&pair, node, 1).await;
    }
    let listed = client.list(ListQuery { page_size: 1000, ..Default::default() });
    assert_eq!(listed.await.unwrap().records.len(), 20);
}
