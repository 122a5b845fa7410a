//! A disk whose syncs fail, with real processes: a preloaded library makes fsync and fdatasync fail once a
//! certain file exists. The broker stops, and acknowledges nothing afterwards. While another file exists,
//! syncs do not return, and other brokers take over.

use std::path::{Path, PathBuf};

use evenkeel_harness::faulty_syncs::Syncs;
use evenkeel_harness::{Cluster, Load, Process, Spec, leaders, wait_until};
use evenkeel_protocol::v1::{Consistency, PutRequest};

/// Restarts every broker so that its syncs fail once the returned file exists.
async fn with_failing_syncs(cluster: &mut Cluster, folder: &Path) -> PathBuf {
    let flag = Syncs::Fail.flag(folder, 0);
    for node in 0..cluster.brokers.len() {
        arm(cluster, node, Syncs::Fail, &flag).await;
    }
    flag
}

/// Restarts a broker so that it has the fault while `flag` exists.
pub async fn arm(cluster: &mut Cluster, node: usize, fault: Syncs, flag: &Path) {
    cluster.kill(node);
    fault.arm(&mut cluster.brokers[node], flag);
    cluster.restart(node);
    cluster.wait_until_caught_up(node).await;
}

/// Checks that the broker has exited on its own and says why.
async fn assert_stopped(broker: &mut Process) {
    let status = broker.ended().await;
    let log = broker.log();
    assert_eq!(status.code(), Some(1), "{log}");
    let error = log.lines().rev().find_map(|line| line.strip_prefix("error: ")).unwrap();
    for part in ["nothing more can be acknowledged", "cannot sync", ".log", "check the disk"] {
        assert!(error.contains(part), "{part:?} is missing in: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_fsync_stops_the_broker() {
    let folder = tempfile::tempdir().unwrap();
    // The write that fails gets no response for as long as that.
    let spec = Spec::new(1, 1).gateway("routing.park_timeout", "1s");
    let mut cluster = Cluster::start(spec).await;
    let flag = with_failing_syncs(&mut cluster, folder.path()).await;
    cluster.brokers.iter().for_each(Process::expect_exit);
    let client = cluster.client();
    client.put("acknowledged", "1", None).await.unwrap();
    std::fs::write(&flag, "").unwrap();
    let put = PutRequest { key: "after".into(), value: "2".into(), ..Default::default() };
    let mut records = cluster.records();
    let (refused, ()) = tokio::join!(records.put(put), assert_stopped(&mut cluster.brokers[0]));
    assert!(refused.is_err(), "{refused:?}");

    std::fs::remove_file(flag).unwrap();
    cluster.restart(0);
    let record = client.get("acknowledged", Consistency::Linearizable).await.unwrap().unwrap();
    assert_eq!(&*record.value, b"1");
    client.put("again", "3", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_fsyncs_on_all_brokers_lose_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Spec::new(3, 3)).await;
    let flag = with_failing_syncs(&mut cluster, folder.path()).await;
    cluster.brokers.iter().for_each(Process::expect_exit);
    let client = cluster.client();
    let load = Load::with_retries(&client, 4);
    load.progress(200).await;
    std::fs::write(&flag, "").unwrap();
    // The last broker has nothing more to sync, because it finds no majority.
    wait_until("a majority to stop", async || {
        let running =
            cluster.brokers.iter_mut().filter_map(|broker| broker.is_running().then_some(())).count();
        if running <= 1 { Ok(()) } else { Err(format!("{running} run")) }
    })
    .await;
    for broker in &mut cluster.brokers {
        if broker.is_running() {
            broker.kill();
        } else {
            assert_stopped(broker).await;
        }
    }
    std::fs::remove_file(flag).unwrap();
    for node in 0..3 {
        cluster.restart(node);
    }
    load.progress(100).await;
    let ledger = load.stop().await;
    ledger.check(&client).await;
}

/// A cluster whose first broker leads all partitions, and the file that makes its syncs hang.
async fn led_by_one_whose_syncs_may_hang(partitions: u32, folder: &Path) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start(Spec::new(3, partitions)).await;
    let flag = Syncs::Hang.flag(folder, 0);
    arm(&mut cluster, 0, Syncs::Hang, &flag).await;
    for partition in 1..=partitions {
        cluster.give(partition, 0).await;
    }
    (cluster, flag)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_with_a_hung_fsync_leads_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, flag) = led_by_one_whose_syncs_may_hang(6, folder.path()).await;
    std::fs::write(&flag, "").unwrap();
    // The write does not need the leader's own disk.
    let client = cluster.client();
    client.put("k", "v", None).await.unwrap();
    cluster
        .wait_for("others to lead", |seen| {
            let leaders = leaders(seen);
            leaders.len() == 6 && leaders.values().all(|leader| *leader != 0)
        })
        .await;
    assert!(client.get("k", Consistency::Linearizable).await.unwrap().is_some());
    std::fs::remove_file(flag).unwrap();
    cluster.wait_until_caught_up(0).await;
    cluster.give(1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_fsync_moves_active_and_quiesced_leaders() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, flag) = led_by_one_whose_syncs_may_hang(6, folder.path()).await;
    std::fs::write(&flag, "").unwrap();
    // More than may wait in memory for a disk. It all goes to one partition, so that the others quiesce.
    let client = cluster.client();
    let writes = (0..40).map(|_| client.put("large", vec![b'x'; 900_000], None));
    futures::future::try_join_all(writes).await.unwrap();
    for number in 0..50 {
        client.put(format!("k{number}"), "v", None).await.unwrap();
    }
    std::fs::remove_file(flag).unwrap();
    cluster.wait_until_caught_up(0).await;
}
