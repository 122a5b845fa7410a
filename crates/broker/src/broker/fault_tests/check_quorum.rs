//! Which stalled leaders step down, and which continue.

use evenkeel_protocol::v1::{BatchDelete, Health, Role};

use super::*;

/// Returns once broker 0 reports that it leads, but takes no writes.
async fn await_stalled_report(cluster: &Cluster) {
    let ask = pb::WatchStatusRequest::default();
    let mut statuses = BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
    let refuses = |replica: &pb::ReplicaStatus| {
        let state = (replica.partition_id, replica.role(), replica.health());
        state == (PARTITION, Role::Leader, Health::Unhealthy)
    };
    let reports = async { while !statuses.message().await.unwrap().unwrap().replicas.iter().any(refuses) {} };
    assert!(timeout(Duration::from_secs(2), reports).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_hung_disk_steps_down_even_for_drained_brokers() {
    let cluster = Cluster::start(3).await;
    for node in [1, 2] {
        let drained = pb::SetDrainedRequest { drained: true };
        BrokerClient::new(cluster.channel(node)).set_drained(drained).await.unwrap();
    }
    cluster.slow_disks([0], Duration::from_secs(3_600));
    cluster.write(0).await;
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
    let ask = pb::WatchStatusRequest::default();
    let mut statuses = BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
    let hangs = async { while !statuses.message().await.unwrap().unwrap().disk_hangs {} };
    assert!(timeout(Duration::from_secs(2), hangs).await.is_ok(), "its status reports the hung disk");
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_of_disks_serves_only_reads() {
    // The partition quiesces within five seconds.
    for (hanging, pause_ms) in [([0, 1], 100), ([0, 1], 5_000), ([1, 2], 100), ([1, 2], 5_000)] {
        let pause = Duration::from_millis(pause_ms);
        let cluster = Cluster::start(3).await;
        cluster.write(0).await;
        sleep(pause).await;
        cluster.slow_disks(hanging, Duration::from_secs(3_600));
        cluster.busy_disks(hanging);
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(20) {
            sleep(pause).await;
            let read = cluster.read(0).await;
            let after = began.elapsed();
            assert!(matches!(read, Some(Get::Found(_))), "{read:?} after {after:?}, {hanging:?} hang");
            if after > Duration::from_secs(3) {
                // Accepted writes would block the heartbeats that reads rely on, or their responses.
                let write = cluster.write(0).await;
                assert!(matches!(write, write_result::Result::NotLeader(_)), "{write:?}, {hanging:?} hang");
            }
        }
        await_stalled_report(&cluster).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_leader_transfers_to_a_target_as_slow_as_its_writes() {
    let cluster = Cluster::with(3, |options| options.data.free_bytes_min = 1 << 20).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([1, 2], Duration::from_millis(60));
    let delete = BatchDelete { key: "k".into(), precondition: None };
    cluster.keep_busy(0, 1, &command(Operation::Delete(delete)));
    sleep(Duration::from_millis(200)).await;
    cluster.brokers[0].space.send_modify(|space| space.free_bytes = 1 << 19);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.leader_of(|_| true).await, Epoch { term: before.term + 1, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_continues_only_if_no_other_could_commit() {
    for others_are_dead in [false, true] {
        let cluster = Cluster::with(5, |options| options.data.free_bytes_min = 1 << 20).await;
        let before = cluster.leader_of(|_| true).await;
        cluster.brokers[1].space.send_modify(|space| space.free_bytes = 0);
        if others_are_dead {
            cluster.cut(|from, to| [from, to].iter().any(|node| [3, 4].contains(node)));
        } else {
            cluster.cut(|from, to| from.min(to) == 0 && [3, 4].contains(&from.max(to)));
        }
        cluster.keep_busy(0, 1, &put());
        if others_are_dead {
            sleep(Duration::from_secs(60)).await;
            assert_eq!(cluster.seen_by(0).unwrap().leads, Some(before));
            assert!(matches!(cluster.read(0).await, Some(Get::Found(_))));
            await_stalled_report(&cluster).await;
        } else {
            cluster.leader_of(|epoch| epoch.node != before.node).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_leader_steps_down_for_a_follower_that_could_commit() {
    let cluster = Cluster::with(4, |options| options.data.free_bytes_min = 1 << 20).await;
    cluster.brokers[1].space.send_modify(|space| space.free_bytes = 0);
    cluster.cut(|from, to| from.min(to) == 0 && from.max(to) == 3);
    cluster.keep_busy(0, 1, &put());
    cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
}
