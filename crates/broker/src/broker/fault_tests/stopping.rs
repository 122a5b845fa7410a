//! A stopping broker waits until its partitions have new leaders, and no longer.

use evenkeel_protocol::internal::v1::raft_client::RaftClient;

use super::*;
use crate::config::{FixedPartitionOptions, Scheme};

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_waits_for_new_leaders() {
    let cluster = Cluster::start(5).await;
    let before = cluster.leader_of(|_| true).await;
    // It takes the leadership away, and hangs before it has won.
    cluster.slow_disks([4], Duration::from_secs(10));
    let from_leader = Some(pb::RaftVote { term: before.term, node_id: 0, committed: true });
    let timeout_now =
        pb::TransferLeaderRequest { group: PARTITION, from_leader, to_node_id: 4, ..Default::default() };
    RaftClient::new(cluster.channel(4)).transfer_leader(timeout_now).await.unwrap();
    while cluster.seen_by(0).unwrap().leads.is_some() {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.cut_off(4);
    let leaderless_since = Instant::now();
    cluster.brokers[0].stop.notify_one();
    cluster.leader_of(|epoch| ![0, 4].contains(&epoch.node.0)).await;
    let leaderless = leaderless_since.elapsed();
    assert!(leaderless < Duration::from_millis(200), "nobody waits for a lease: {leaderless:?}");
}

#[tokio::test(start_paused = true)]
async fn transfers_wait_for_a_slow_disk_concurrently() {
    let cluster = Cluster::with_partitions(3, 90).await;
    cluster.slow_disks([0], Duration::from_secs(1));
    let took = cluster.stop(0..1).await;
    assert!(took < Duration::from_secs(5), "30 leaderships, syncs of a second: {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_transfers_busy_partitions_on_slow_disks() {
    const PARTITIONS: u32 = 48;
    let cluster = Cluster::with(3, |options| {
        long_lease(options);
        options.cluster.partitions = PARTITIONS;
        options.partitioning.scheme = Scheme::Fixed;
        let nodes = ["0=3", "1=2", "2=1"].map(str::to_owned).to_vec();
        let all = (1..=PARTITIONS).map(|id| FixedPartitionOptions { partition_id: id, nodes: nodes.clone() });
        options.partitioning.fixed = all.collect();
    })
    .await;
    cluster.slow_disks(0..3, Duration::from_millis(60));
    cluster.keep_busy(0, PARTITIONS, &put());
    sleep(Duration::from_millis(200)).await;
    let took = cluster.stop(0..1).await;
    assert!(took < Duration::from_secs(5), "they wait for their successors together: {took:?}");
    let led_by = |node: usize| {
        let observer = cluster.brokers[node].observer.lock().clone().unwrap();
        observer.replicas().filter(|replica| replica.partition.0 > 0 && replica.leads.is_some()).count()
    };
    assert_eq!(led_by(1) + led_by(2), PARTITIONS as usize);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_waits_for_briefly_stalled_targets() {
    let cluster = Cluster::with(3, long_lease).await;
    cluster.slow_disks([1, 2], Duration::from_secs(1));
    for node in [1, 2] {
        let log = cluster.brokers[node].log.group(PARTITION);
        tokio::spawn(async move { log.flush().await });
    }
    sleep(Duration::from_millis(500)).await;
    cluster.slow_disks([1, 2], Duration::ZERO);
    cluster.brokers[0].stop.notify_one();
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_stopping_broker_transfers_despite_a_large_backlog() {
    let sync = Duration::from_millis(60);
    let put = BatchPut { key: "k".into(), value: vec![0; 64 << 10].into(), precondition: None, ttl_ms: None };
    let put = command(Operation::Put(put));
    for stall in [sync, Duration::from_secs(2)] {
        let cluster = Cluster::with(3, |options| {
            long_lease(options);
            // Less than is in flight now, and more than is in flight before a transfer.
            options.transfer.lag_bytes_max = 5 << 19;
        })
        .await;
        cluster.slow_disks([1, 2], stall);
        cluster.keep_full(0, 60, &put);
        sleep(Duration::from_millis(500)).await;
        cluster.slow_disks([1, 2], sync);
        cluster.brokers[0].stop.notify_one();
        cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn brokers_that_stop_together_do_not_wait_for_each_other() {
    let cluster = Cluster::start(3).await;
    let took = cluster.stop(0..3).await;
    assert!(took < Duration::from_secs(2), "{took:?}");
}
