//! A disk runs full: nothing is lost, reads continue, brokers with space lead, and writes are accepted again
//! by themselves.

use std::time::Duration;

use evenkeel_harness::{
    Cluster, Load, Process, RELAXED_PARK_TIMEOUT, Spec, evenkeel, http, leaders, until_gone, until_printed,
    wait_until,
};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::{Consistency, Precondition, PutRequest};
use http::Method;
use tonic::Code;
use tonic_types::StatusExt;

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 192 * MIB;
const FREE_BYTES_MIN: u64 = 48 * MIB;

fn spec() -> Spec {
    Spec::new(3, 3).disks_of(DISK_BYTES).broker("data.free_bytes_min", FREE_BYTES_MIN as i64)
}

async fn wait_until_full(cluster: &Cluster, node: usize, full: bool) {
    wait_until(&format!("broker {node} to tell whether its disk is full: {full}"), async || {
        let reported = cluster.scrape_broker(node).await?.value("evenkeel_data_disk_full", &[]);
        if reported == Some(f64::from(u8::from(full))) { Ok(()) } else { Err(format!("{reported:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_doubling_that_would_end_writes_is_refused() {
    assert_doubling_is_refused(128 * MIB, 140 * MIB).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_doubling_that_would_end_compactions_is_refused() {
    assert_doubling_is_refused(16 * MIB, 56 * MIB).await;
}

async fn assert_doubling_is_refused(free_bytes_min: u64, free_bytes: u64) {
    let spec = Spec::new(1, 1).disks_of(2 * DISK_BYTES).broker("data.free_bytes_min", free_bytes_min as i64);
    let cluster = Cluster::start(spec).await;
    cluster.wait_for_version("0.5").await;
    let client = cluster.client();
    for number in 0..64 {
        client.put(format!("key-{number}"), vec![b'x'; 256 << 10], None).await.unwrap();
    }
    let plan = "cluster set-partitions 2 --dry-run";
    until_printed(&cluster, plan, "nothing was changed").await;
    // Half of the records fit into the free space many times, but not into what a copy may use of it.
    cluster.disks[0].fill(free_bytes);
    until_printed(&cluster, plan, "beside data.free_bytes_min").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_full_disk_moves_leaders_without_failed_writes() {
    let cluster = Cluster::start_balanced(spec().gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)).await;
    let load = Load::without_retries(cluster.records(), 4);
    load.progress(100).await;
    // Not so full that the broker could not follow.
    cluster.disks[0].fill(FREE_BYTES_MIN * 3 / 4);
    wait_until_full(&cluster, 0, true).await;
    cluster
        .wait_for("leaders with room", |topology| {
            let leaders = leaders(topology);
            leaders.len() == 3 && leaders.values().all(|leader| *leader != 0)
        })
        .await;
    for node in 0..3 {
        wait_until(&format!("broker {node} to be safe to restart, since the full one follows"), async || {
            let url = cluster.api(&format!("/cluster/v2/brokers/{node}/restart-risk"));
            let risk = http(Method::GET, &url).await?.json();
            if risk["safe"] == true { Ok(()) } else { Err(risk.to_string()) }
        })
        .await;
    }
    load.progress(200).await;
    cluster.disks[0].empty();
    wait_until_full(&cluster, 0, false).await;
    cluster.wait_until_caught_up(0).await;
    cluster.give(1, 0).await;
    load.progress(100).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn full_disks_refuse_writes_but_serve_reads_and_deletes() {
    let cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    client.put("before", "1", None).await.unwrap();
    client.put("not needed", "1", None).await.unwrap();
    for (node, disk) in cluster.disks.iter().enumerate() {
        disk.fill(FREE_BYTES_MIN / 4);
        wait_until_full(&cluster, node, true).await;
    }
    let put = || PutRequest { key: "refused".into(), value: "2".into(), ..Default::default() };
    let status = cluster.records().put(put()).await.unwrap_err();
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("{status:?}"));
    assert_eq!((status.code(), info.reason.as_str()), (Code::ResourceExhausted, "DISK_FULL"), "{status}");
    assert!(status.get_details_retry_info().is_some());
    let broker = info.metadata["broker_id"].clone();
    let message = status.message();
    for part in [&*format!("broker {broker}: its disk is full"), "data.free_bytes_min", "free up space"] {
        assert!(message.contains(part), "{part:?} is missing in: {message}");
    }
    let record = client.get("before", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&*record.value, b"1");
    assert!(client.get("refused", Consistency::Linearizable).await.unwrap().is_none());
    client.delete("not needed", None).await.unwrap();
    assert!(client.get("not needed", Consistency::Linearizable).await.unwrap().is_none());

    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let (api, monitoring) = (cluster.api(""), cluster.monitoring(""));
    wait_until("the cluster to count as unhealthy", async || {
        let words = ["health", "--gateway", &gateway, "--api", &api, "--monitoring", &monitoring];
        let output = evenkeel(words).await;
        let reported = String::from_utf8_lossy(&output.stdout).into_owned();
        let reason_reported =
            reported.contains("without writes") && reported.contains("the disks of brokers 0, 1, 2 are full");
        if output.status.code() == Some(10) && reason_reported { Ok(()) } else { Err(reported) }
    })
    .await;

    // In each round, three partitions and the system group try two other brokers each. With one round a
    // second that would be 40 attempts.
    let tries = || -> usize {
        cluster.brokers.iter().map(|broker| broker.log().matches("transfer ended").count()).sum()
    };
    let before = tries();
    tokio::time::sleep(Duration::from_secs(5)).await;
    let more = tries() - before;
    assert!(
        before > 0 && more < 30,
        "{more} attempts to hand over to brokers with full disks, after {before}"
    );

    // Elections need no space.
    let mut cluster = cluster;
    cluster.lose_and_return(2).await;
    let record = client.get("before", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&*record.value, b"1");
    for (node, disk) in cluster.disks.iter().enumerate() {
        disk.empty();
        wait_until_full(&cluster, node, false).await;
    }
    cluster.records().put(put()).await.unwrap();
}

/// Writes values that end up in every log but that nobody needs: no record is written.
async fn write_to_logs_alone(cluster: &Cluster, writes: u64, value_bytes: usize) {
    let put = PutRequest {
        key: "absent".into(),
        value: vec![b'x'; value_bytes].into(),
        precondition: Some(Precondition { condition: Some(Condition::VersionEquals(1)) }),
        ..Default::default()
    };
    for number in 0..writes {
        wait_until(&format!("write {number} to be taken"), async || {
            match cluster.records().put(put.clone()).await {
                Err(status) if status.code() == Code::FailedPrecondition => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_disk_full_of_wal_frees_itself() {
    let cluster = Cluster::start(spec().broker("data.segment_bytes_max", MIB as i64)).await;
    for disk in &cluster.disks {
        disk.fill(2 * FREE_BYTES_MIN);
    }
    write_to_logs_alone(&cluster, 256, 256 << 10).await;
}

/// The WAL may take up a quarter of a disk, but with so little to spare it must be truncated early. Truncation
/// runs in the background, so each round of writes waits for it.
async fn assert_wal_is_truncated(free_bytes_min: u64) {
    // Compactions need 48 MiB.
    const FREE_BYTES: u64 = 88 * MIB;
    let spec = spec().broker("data.free_bytes_min", free_bytes_min as i64);
    let cluster = Cluster::start(spec.broker("data.segment_bytes_max", MIB as i64)).await;
    for disk in &cluster.disks {
        disk.fill(FREE_BYTES);
    }
    let wal_bytes_max = free_bytes_min / 4 + 4 * MIB;
    for _ in 0..6 {
        write_to_logs_alone(&cluster, 64, 128 << 10).await;
        for disk in &cluster.disks {
            wait_until("the WAL to be truncated", async || {
                let used = FREE_BYTES.saturating_sub(disk.free_bytes());
                if used <= wal_bytes_max { Ok(()) } else { Err(format!("{used} bytes are used")) }
            })
            .await;
        }
    }
    for broker in &cluster.brokers {
        let log = broker.log();
        let full = log.lines().find(|line| line.contains("the disk is f"));
        assert_eq!(full, None, "{}", broker.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn wal_growth_refuses_no_write() {
    assert_wal_is_truncated(FREE_BYTES_MIN).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn the_wal_stays_bounded_without_a_free_space_minimum() {
    assert_wal_is_truncated(0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn the_wal_waits_out_a_full_disk() {
    // Nothing is refused in advance, so every WAL runs into the full disk.
    let cluster = Cluster::start(spec().broker("data.free_bytes_min", 0)).await;
    let client = cluster.client();
    let load = Load::with_retries(&client, 4);
    load.progress(100).await;
    // First the state database has no space for a table, so the WAL keeps what was applied. Then the WAL has
    // no space either.
    for disk in &cluster.disks {
        disk.fill(4 * MIB);
    }
    // WALs of this size must be truncated, and for that the state database needs a table.
    client.put("more", vec![b'x'; 256 << 10], None).await.unwrap();
    wait_until("the state database to wait", async || {
        let waits = |broker: &Process| {
            broker.log().contains("the WAL keeps what was applied until there is space again")
        };
        if cluster.brokers.iter().any(waits) { Ok(()) } else { Err("they go on".to_owned()) }
    })
    .await;
    wait_until("a log to wait for room", async || {
        for node in 0..3 {
            cluster.disks[node].fill(0);
            if cluster.scrape_broker(node).await?.value("evenkeel_data_disk_full", &[]) == Some(1.0) {
                return Ok(());
            }
        }
        // A write that nobody waits for: whether it was written may stay unknown.
        let value = vec![b'x'; 256 << 10];
        let put = PutRequest { key: "large".into(), value: value.into(), ..Default::default() };
        let response = tokio::time::timeout(Duration::from_millis(200), cluster.records().put(put)).await;
        Err(format!("no log has met the end of its disk; the last write: {response:?}"))
    })
    .await;
    for disk in &cluster.disks {
        disk.empty();
    }
    load.progress(200).await;
    let ledger = load.stop().await;
    ledger.check(&client).await;
    let mut cluster = cluster;
    for broker in &mut cluster.brokers {
        assert!(broker.is_running(), "{} did not survive", broker.name);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn records_expire_and_are_touched_on_full_disks() {
    let cluster = Cluster::start(spec()).await;
    let client = cluster.client();
    client.put_with_ttl("brief", "", Duration::from_secs(10)).await.unwrap();
    for (node, disk) in cluster.disks.iter().enumerate() {
        disk.fill(FREE_BYTES_MIN / 2);
        wait_until_full(&cluster, node, true).await;
        client.touch("brief").await.unwrap();
    }
    until_gone(&client, "brief").await;
}
