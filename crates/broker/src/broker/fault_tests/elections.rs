//! Who is elected, and who is believed to lead, when votes and signs of life are slow or do not come.

use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::v1::Role;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;
use crate::config::{FixedPartitionOptions, Scheme};

#[tokio::test(start_paused = true)]
async fn gateways_hear_of_a_dead_leaders_successor_soon_after_the_lease() {
    // At rest, and awake.
    for rest_after in [Options::default().raft.rest_after, Duration::ZERO] {
        let cluster = Cluster::with(3, |options| options.raft.rest_after = rest_after).await;
        let ask = pb::WatchStatusRequest::default();
        let mut told = BrokerClient::new(cluster.channel(1)).watch_status(ask).await.unwrap().into_inner();
        let leads =
            |replica: &pb::ReplicaStatus| replica.partition_id == PARTITION && replica.role() == Role::Leader;
        cluster.cut_off(0);
        let led = async { while !told.message().await.unwrap().unwrap().replicas.iter().any(leads) {} };
        // The lease is half a second. What a broker does not push it tells once a second.
        let soon = timeout(Duration::from_millis(800), led).await;
        assert!(soon.is_ok(), "partitions that rest after {rest_after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_asked_for_a_vote_does_not_stand_while_it_is_on_its_way_to_a_slow_disk() {
    for sync_ms in [100, 200, 400] {
        let cluster = Cluster::start(3).await;
        let before = cluster.leader_of(|_| true).await;
        cluster.slow_disks([2], Duration::from_millis(sync_ms));
        // So that it cannot say yet that it has won when the other one has voted.
        cluster.slow_disks([1], Duration::from_millis(sync_ms + 20));
        cluster.cut_off(0);
        let after = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) }, "syncs of {sync_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn who_is_elected_where_every_sync_takes_longer_than_a_lease_goes_on_leading() {
    for sync_ms in [600, 1_000, 1_900] {
        let cluster = Cluster::start(3).await;
        let before = cluster.leader_of(|_| true).await;
        cluster.slow_disks([1, 2], Duration::from_millis(sync_ms));
        cluster.cut_off(0);
        let after = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) }, "syncs of {sync_ms} ms");
        // Until the system group has its leader, too.
        sleep(Duration::from_secs(10)).await;
        // The answer of the only follower takes longer than it trusts a silent leader.
        let answer = cluster.write(1).await;
        // A leader that nobody has answered for four leases gives up its writes.
        assert!(sync_ms > 1_000 || matches!(answer, write_result::Result::Outcome(_)), "{answer:?}");
        sleep(Duration::from_secs(10)).await;
        let still = cluster.leader_of(|epoch| epoch.term > before.term).await;
        assert_eq!(still, after, "syncs of {sync_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn somebody_is_elected_although_the_votes_that_it_takes_come_after_a_lease() {
    let cluster = Cluster::start(5).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([3, 4], Duration::from_millis(600));
    cluster.cut_off(0);
    cluster.leader_of(|epoch| epoch.term > before.term).await;
}

#[tokio::test(start_paused = true)]
async fn nobody_rests_on_a_leader_whose_broker_has_begun_anew() {
    let cluster = Cluster::start(3).await;
    // Like a broker that has lost its disk: it gives signs of life, and leads nothing.
    let anew = |node| {
        let pulses = unfold((), |()| async {
            sleep(Duration::from_millis(50)).await;
            let pulse = Some(pb::Pulse { node_id: 0, ..Default::default() });
            Some((pb::AppendFrame { requests: Vec::new(), pulse }, ()))
        });
        let mut follower = RaftClient::new(cluster.channel(node));
        async move {
            let mut answers = follower.exchange(pulses).await.unwrap().into_inner();
            answers.message().await.unwrap().unwrap();
            answers
        }
    };
    let _alive = tokio::join!(anew(1), anew(2));
    // Before it connects again.
    cluster.cut_off(0);
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
}

#[tokio::test(start_paused = true)]
async fn followers_hear_nothing_of_a_partition_that_rests() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let heard = || told(&recorder, "atomix_raft_messages_received_total");
    let cluster = Cluster::start(3).await;
    cluster.write(0).await;
    // Until it rests.
    sleep(Duration::from_secs(5)).await;
    let before = heard();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(heard(), before);
    cluster.write(0).await;
    assert!(heard() > before);
}

#[tokio::test(start_paused = true)]
async fn how_long_an_election_took_says_nothing_of_one_that_was_lost_before() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let cluster = Cluster::start(3).await;
    let is_cut = Arc::new(AtomicBool::new(true));
    let cut = is_cut.clone();
    cluster.cut(move |from, to| cut.load(Ordering::Relaxed) && matches!((from, to), (0, 1) | (1, 0)));
    // Broker 1 hears no leader, and stands in vain.
    sleep(Duration::from_secs(5)).await;
    is_cut.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(60)).await;
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!(answer.result(), StepDown::Transferred, "{answer:?}");
    cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
    let took_ms = told(&recorder, "atomix_election_latency_in_ms");
    assert!(took_ms < 1_000.0, "{took_ms} ms");
}

#[tokio::test(start_paused = true)]
async fn a_leader_tells_of_each_partition_by_itself_whether_a_follower_could_take_it_over() {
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
    let ask = pb::WatchStatusRequest { probe_ms: 200, partial: false };
    let mut answer = BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
    let begun = Instant::now();
    let status = answer.message().await.unwrap().unwrap();
    assert!(Instant::now() > begun, "who hangs is to be told from who waits for others");
    let silent = |replica: &pb::ReplicaStatus| {
        let silent = replica.followers.iter().filter(|follower| follower.silent);
        silent.map(|follower| follower.node_id).collect::<Vec<_>>()
    };
    assert_eq!(status.replicas.iter().map(silent).collect::<Vec<_>>(), [vec![], vec![1], vec![]]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_is_believed_to_live_while_a_large_write_goes_to_its_followers_over_slow_links() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    // At 32 Mbit/s this takes a second: two leases.
    cluster.network.0.lock().bytes_per_ms.set(4_000).unwrap();
    let large = BatchPut { key: "k".into(), value: vec![0; 4 << 20].into(), precondition: None };
    for _ in 0..3 {
        let answer = cluster.write_command(0, &command(Operation::Put(large.clone()))).await;
        assert!(matches!(answer, write_result::Result::Outcome(_)), "{answer:?}");
    }
    assert_eq!(cluster.leader_of(|_| true).await, before);
}
