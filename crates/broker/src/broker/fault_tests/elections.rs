//! Elections when votes and heartbeats are slow or lost.

use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::v1::Role;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;
use crate::config::{FixedPartitionOptions, Scheme};

#[tokio::test(start_paused = true)]
async fn gateways_learn_of_a_new_leader_soon_after_the_lease() {
    // Quiesced, and active.
    for quiesce_after in [Options::default().raft.rest_after, Duration::ZERO] {
        let cluster = Cluster::with(3, |options| options.raft.rest_after = quiesce_after).await;
        let ask = pb::WatchStatusRequest::default();
        let mut metric_sum =
            BrokerClient::new(cluster.channel(1)).watch_status(ask).await.unwrap().into_inner();
        let leads =
            |replica: &pb::ReplicaStatus| replica.partition_id == PARTITION && replica.role() == Role::Leader;
        cluster.cut_off(0);
        let led = async { while !metric_sum.message().await.unwrap().unwrap().replicas.iter().any(leads) {} };
        // The lease is half a second. Without a push, a broker reports only once a second.
        let soon = timeout(Duration::from_millis(800), led).await;
        assert!(soon.is_ok(), "partitions that quiesce after {quiesce_after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_does_not_campaign_while_its_vote_awaits_fsync() {
    for sync_ms in [100, 200, 400] {
        let cluster = Cluster::start(3).await;
        let before = cluster.leader_of(|_| true).await;
        cluster.slow_disks([2], Duration::from_millis(sync_ms));
        // So that it cannot announce its win yet when the other one has voted.
        cluster.slow_disks([1], Duration::from_millis(sync_ms + 20));
        cluster.cut_off(0);
        let after = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) }, "syncs of {sync_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_survives_syncs_longer_than_a_lease() {
    for sync_ms in [600, 1_000, 1_900] {
        let cluster = Cluster::start(3).await;
        let before = cluster.leader_of(|_| true).await;
        cluster.slow_disks([1, 2], Duration::from_millis(sync_ms));
        cluster.cut_off(0);
        let after = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) }, "syncs of {sync_ms} ms");
        // Until the system group has its leader, too.
        sleep(Duration::from_secs(10)).await;
        // The only follower takes longer than a lease to respond.
        let response = cluster.write(1).await;
        // A leader without a response for four leases abandons its writes.
        assert!(sync_ms > 1_000 || matches!(response, write_result::Result::Outcome(_)), "{response:?}");
        sleep(Duration::from_secs(10)).await;
        let still = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(still, after, "syncs of {sync_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn an_election_succeeds_with_votes_slower_than_a_lease() {
    let cluster = Cluster::start(5).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([3, 4], Duration::from_millis(600));
    cluster.cut_off(0);
    cluster.leader_of(|epoch| epoch.term > before.term).await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_leaders_broker_unquiesces_followers() {
    let cluster = Cluster::start(3).await;
    // Like a broker that has lost its disk: it sends node heartbeats, and leads nothing.
    let anew = |node| {
        let heartbeats = unfold((), |()| async {
            sleep(Duration::from_millis(50)).await;
            let pulse = Some(pb::Pulse { node_id: 0, ..Default::default() });
            Some((pb::AppendFrame { pulse, ..Default::default() }, ()))
        });
        let mut follower = RaftClient::new(cluster.channel(node));
        async move {
            let mut responses = follower.exchange(heartbeats).await.unwrap().into_inner();
            responses.message().await.unwrap().unwrap();
            responses
        }
    };
    let _alive = tokio::join!(anew(1), anew(2));
    // Before it connects again.
    cluster.cut_off(0);
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_quiesced_partition_sends_nothing() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let heard = || metric_sum(&recorder, "atomix_raft_messages_received_total");
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    // Until it quiesces.
    sleep(Duration::from_secs(5)).await;
    let before = heard();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(heard(), before);
    cluster.write(0).await;
    assert!(heard() > before);
}

#[tokio::test(start_paused = true)]
async fn election_latency_excludes_earlier_lost_campaigns() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start(3).await;
    let is_cut = Arc::new(AtomicBool::new(true));
    let cut = is_cut.clone();
    cluster.cut(move |from, to| cut.load(Ordering::Relaxed) && matches!((from, to), (0, 1) | (1, 0)));
    // Broker 1 hears no leader, and campaigns without success.
    sleep(Duration::from_secs(5)).await;
    is_cut.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(60)).await;
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!(response.result(), StepDown::Transferred, "{response:?}");
    cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
    let took_ms = metric_sum(&recorder, "atomix_election_latency_in_ms");
    assert!(took_ms < 1_000.0, "{took_ms} ms");
}

#[tokio::test(start_paused = true)]
async fn a_leader_reports_possible_successors_per_partition() {
    let cluster = Cluster::with(6, |options| {
        (options.cluster.partitions, options.cluster.replication_factor) = (2, 4);
        options.partitioning.scheme = Scheme::Fixed;
        let nodes = [["0=4", "1=3", "2=2", "3=1"], ["0=4", "1=3", "4=2", "5=1"]];
        let fixed = (1..).zip(nodes.map(|nodes| nodes.map(str::to_owned).to_vec()));
        options.partitioning.fixed =
            fixed.map(|(partition_id, nodes)| FixedPartitionOptions { partition_id, nodes }).collect();
    })
    .await;
    // It reaches only one of the first partition's brokers, and all of the second's.
    cluster.cut(|from, to| from == 1 && [2, 3].contains(&to));
    sleep(Duration::from_millis(100)).await;
    let ask = pb::WatchStatusRequest { probe_ms: 200, ..Default::default() };
    let mut response = BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
    let begun = Instant::now();
    let status = response.message().await.unwrap().unwrap();
    assert!(Instant::now() > begun, "a hung broker must differ from one that waits for others");
    let silent = |replica: &pb::ReplicaStatus| {
        let silent = replica.followers.iter().filter(|follower| follower.silent);
        silent.map(|follower| follower.node_id).collect::<Vec<_>>()
    };
    assert_eq!(status.replicas.iter().map(silent).collect::<Vec<_>>(), [vec![], vec![1], vec![]]);
}

#[tokio::test(start_paused = true)]
async fn a_large_write_over_slow_links_causes_no_election() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    // At 32 Mbit/s this takes a second: two leases.
    cluster.network.0.lock().bytes_per_ms.set(4_000).unwrap();
    let large =
        BatchPut { key: "k".into(), value: vec![0; 4 << 20].into(), precondition: None, ttl_ms: None };
    for _ in 0..3 {
        let response = cluster.write_command(0, &command(Operation::Put(large.clone()))).await;
        assert!(matches!(response, write_result::Result::Outcome(_)), "{response:?}");
    }
    assert_eq!(cluster.leader_of(|_| true).await, before);
}
