//! Leader transfers under faults: the target, the pause, and the resulting leader.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_target_with_a_slow_disk_keeps_the_leadership() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([1], Duration::from_millis(200));
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!((response.result(), response.to), (StepDown::Transferred, Some(1)), "{response:?}");
    assert!(
        response.frozen_us > 150_000 && response.idle,
        "writes would have waited until it had won: {response:?}"
    );
    sleep(Duration::from_secs(1)).await;
    let after = cluster.leader_of(|_| true).await;
    assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_partition_shows_as_paused_only_while_its_writes_wait() {
    let cluster = Cluster::start(3).await;
    let registry = cluster.brokers[0].observer.lock().as_ref().unwrap().registry().clone();
    let is_paused = || {
        let series = r#"zeebe_cluster_rebalance_partition_paused{partition="1",physicalTenant="default"} 1"#;
        crate::transfer::pauses::render(registry.iter(), 1).contains(series)
    };
    cluster.write(0).await;
    // The slower target never gets close enough for a pause. The faster one persists its last entries during one.
    for (sync_ms, expected) in [(80, StepDown::ReplicationTimedOut), (5, StepDown::Transferred)] {
        cluster.slow_disks([1], Duration::from_millis(sync_ms));
        let write = async {
            while matches!(cluster.write(0).await, write_result::Result::Outcome(_)) {}
            std::future::pending().await
        };
        let mut shown_ms = 0;
        let scrape = async {
            loop {
                sleep(Duration::from_millis(1)).await;
                shown_ms += u64::from(is_paused());
            }
        };
        let response = tokio::select! {
            response = cluster.step_down(0, &[1]) => response,
            () = write => unreachable!("it never ends"),
            () = scrape => unreachable!("it never ends"),
        };
        assert_eq!(response.result(), expected, "{response:?}");
        assert_eq!(shown_ms > 0, expected == StepDown::Transferred, "{shown_ms} ms, {response:?}");
        assert!(
            shown_ms <= response.frozen_us.div_ceil(1_000) && !is_paused(),
            "{shown_ms} ms, {response:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_does_not_campaign_against_its_own_vote() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([0, 1], Duration::from_millis(700));
    // So that the old leader's vote decides.
    cluster.slow_disks([2], Duration::from_millis(1_500));
    // The target campaigns again: its first campaign times out before this vote arrives.
    cluster.step_down(0, &[1]).await;
    sleep(Duration::from_secs(10)).await;
    let after = cluster.leader_of(|_| true).await;
    assert_eq!(after, Epoch { term: before.term + 2, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_busy_partition_waits_for_a_target_to_catch_up() {
    let cluster = Cluster::start(3).await;
    // Unquiesces the partition, so that the next write is in the log before the probe returns.
    cluster.write(0).await;
    let busy = async || {
        while matches!(cluster.write(0).await, write_result::Result::Outcome(_)) {}
        std::future::pending().await
    };
    for (sync_ms, expected) in [(80, StepDown::ReplicationTimedOut), (5, StepDown::Transferred)] {
        cluster.slow_disks([1], Duration::from_millis(sync_ms));
        let response = tokio::select! {
            response = cluster.step_down(0, &[1]) => response,
            () = busy() => unreachable!("it goes on for as long as it is awaited"),
        };
        assert_eq!(response.result(), expected, "{response:?}");
        assert_eq!(response.frozen_us == 0, expected == StepDown::ReplicationTimedOut, "{response:?}");
        assert!(!response.idle, "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_with_a_hung_disk_is_refused() {
    let cluster = Cluster::start(3).await;
    cluster.slow_disks([1], Duration::from_secs(10));
    cluster.busy_disks([1]);
    sleep(Duration::from_secs(1)).await;
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!((response.result(), response.frozen_us), (StepDown::Unreachable, 0), "{response:?}");
}

#[tokio::test(start_paused = true)]
async fn an_old_leader_stops_exporting_before_it_learns_of_its_successor() {
    let cluster = Cluster::with(3, |options| {
        let directory = format!("{}/{EXPORTS}", options.data.directory);
        let files = format!("name = \"files\"\nkind = \"json-lines\"\ndirectory = {directory:?}");
        options.exporters = vec![toml::from_str(&files).unwrap()];
    })
    .await;
    let export = async |count: usize| {
        cluster.write(0).await;
        while cluster.exported_by(0) < count {
            sleep(Duration::from_millis(1)).await;
        }
    };
    // Only the first one's position is committed.
    export(1).await;
    cluster.slow_disks([0], Duration::from_millis(300));
    export(2).await;
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!(response.result(), StepDown::Transferred, "{response:?}");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.exported_by(0), 2);
}

#[tokio::test(start_paused = true)]
async fn an_isolated_target_is_refused() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.cut(|from, _| from == 1);
    sleep(Duration::from_millis(100)).await;
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!((response.result(), response.frozen_us), (StepDown::Unreachable, 0), "{response:?}");
    assert_eq!(cluster.leader_of(|_| true).await, before);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_could_not_commit_is_refused() {
    let cluster = Cluster::with(5, |options| options.data.free_bytes_min = 1 << 20).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.brokers[2].space.send_modify(|space| space.free_bytes = 0);
    cluster.cut(|from, to| from.min(to) == 1 && [3, 4].contains(&from.max(to)));
    sleep(Duration::from_secs(1)).await;
    let response = cluster.step_down(0, &[1]).await;
    assert_eq!((response.result(), response.frozen_us), (StepDown::Unreachable, 0), "{response:?}");
    assert_eq!(cluster.leader_of(|_| true).await, before);
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_transfer_reports_the_void_lease() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let confirmations = || metric_sum(&recorder, "evenkeel_read_confirmations_total") as u64;
    let cluster = Cluster::with(3, |options| options.raft.lease_reads = true).await;
    // Broker 1 has each write before a majority does.
    cluster.slow_disks([0, 2], Duration::from_millis(20));
    cluster.keep_full(0, 8, &put());
    sleep(Duration::from_secs(1)).await;
    let before = confirmations();
    cluster.read(0).await;
    assert_eq!(confirmations(), before);

    let lost = async {
        // With that vote the old leader pauses writes, and waits for those in flight.
        let log = cluster.brokers[0].log.group(PARTITION);
        while log.vote().is_some_and(|vote| vote.leader_id.node_id != 1) {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(5)).await;
        cluster.cut_off(1);
    };
    let transfer = async { tokio::join!(cluster.step_down(0, &[1]), lost).0 };
    let response = timeout(Duration::from_secs(60), transfer).await.expect("writes are paused");
    assert_eq!(response.result(), StepDown::TimeoutNowExhausted, "{response:?}");
    assert!(
        response.detail.ends_with("until the leader changes, reads ask a majority first"),
        "{response:?}"
    );
    let before = confirmations();
    cluster.read(0).await;
    assert_eq!(confirmations(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_failed_target_is_reported_if_it_paused_writes_and_keeps_its_place() {
    // An automatic round leaves the partition alone for ten minutes.
    for (is_written, again_after_s) in [(false, 10), (true, 601)] {
        let cluster = Cluster::start(3).await;
        let both = [1, 2];
        // Nothing is written to it before it votes.
        cluster.slow_disks([1], Duration::from_secs(5));
        let write = async {
            sleep(Duration::from_millis(100)).await;
            if is_written {
                cluster.write(0).await;
            }
        };
        let (response, ()) = tokio::join!(cluster.step_down(0, &both), write);
        assert_eq!(
            (response.result(), response.to),
            (StepDown::TimeoutNowExhausted, Some(1)),
            "{response:?}"
        );
        assert_eq!(response.idle, !is_written);
        cluster.slow_disks([1], Duration::ZERO);
        sleep(Duration::from_secs(again_after_s)).await;
        assert_eq!(cluster.leader_of(|_| true).await.node, NodeId(0));
        // As the planner of a drain will see it.
        let ask = pb::WatchStatusRequest::default();
        let mut metric_sum =
            BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
        let status = metric_sum.message().await.unwrap().unwrap();
        let led = status.replicas.iter().find(|replica| replica.partition_id == PARTITION).unwrap();
        let penalties: Vec<(u64, u32)> =
            led.setbacks.iter().map(|penalty| (penalty.node_id, penalty.count)).collect();
        assert_eq!(penalties, if is_written { vec![(1, 1)] } else { vec![] });
        let response = cluster.step_down(0, &both).await;
        assert_eq!((response.result(), response.to), (StepDown::Transferred, Some(1)), "{response:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn old_failures_do_not_count_when_the_leader_stops() {
    let cluster = Cluster::start(3).await;
    for _ in 0..2 {
        cluster.slow_disks([1], Duration::from_secs(5));
        let response = cluster.step_down(0, &[1]).await;
        assert_eq!(response.result(), StepDown::TimeoutNowExhausted, "{response:?}");
        cluster.slow_disks([1], Duration::ZERO);
        sleep(Duration::from_secs(10)).await;
    }
    cluster.stop(0..1).await;
    cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_saturated_partition_is_transferred_at_the_first_attempt() {
    for sync_ms in [12, 40, 120] {
        let cluster = Cluster::start(3).await;
        // Every round trip is slow, however few writes it carries.
        cluster.slow_disks(0..3, Duration::from_millis(sync_ms));
        for (from, to) in [(0, 1), (1, 2)] {
            let before = cluster.leader_of(|epoch| epoch.node.0 == from).await;
            cluster.keep_full(from as usize, 300, &put());
            sleep(Duration::from_millis(500)).await;
            let response = cluster.step_down(from as usize, &[to]).await;
            assert_eq!(response.result(), StepDown::Transferred, "{sync_ms} ms: {response:?}");
            assert!(!response.idle && response.freeze_scale > 1, "{sync_ms} ms: {response:?}");
            assert!(response.frozen_us < 5_000 * sync_ms + 20_000, "{sync_ms} ms: {response:?}");
            sleep(Duration::from_secs(1)).await;
            assert_eq!(cluster.leader_of(|_| true).await, Epoch { term: before.term + 1, node: NodeId(to) });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_catches_up_over_a_slow_link_is_not_unreachable() {
    let cluster = Cluster::with(3, long_lease).await;
    // At 1.1 MB/s, the buffers of a connection alone delay a probe for longer than its timeout.
    cluster.network.0.lock().bytes_per_ms.set(1_100).unwrap();
    let large =
        BatchPut { key: "k".into(), value: vec![0; 2 << 20].into(), precondition: None, ttl_ms: None };
    let large = command(Operation::Put(large));
    let transfer = async {
        sleep(Duration::from_millis(200)).await;
        cluster.step_down(0, &[1]).await
    };
    let (_, response) = tokio::join!(cluster.write_command(0, &large), transfer);
    assert_eq!(response.result(), StepDown::Transferred, "{response:?}");
    assert!(response.phases.is_some_and(|phases| phases.probe_us > 200_000), "{response:?}");
}
