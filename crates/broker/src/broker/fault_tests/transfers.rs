//! Leaders that are asked to hand over: to whom they do, what waits meanwhile, and who leads afterwards.

use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use metrics_exporter_prometheus::PrometheusBuilder;

use super::*;

#[tokio::test(start_paused = true)]
async fn leadership_stays_where_it_was_handed_although_the_disk_there_is_slow() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([1], Duration::from_millis(200));
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!((answer.result(), answer.to), (StepDown::Transferred, Some(1)), "{answer:?}");
    assert!(
        answer.frozen_us > 150_000 && answer.idle,
        "writes would have waited until it had won: {answer:?}"
    );
    sleep(Duration::from_secs(1)).await;
    let after = cluster.leader_of(|_| true).await;
    assert_eq!(after, Epoch { term: before.term + 1, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_does_not_stand_against_whom_it_is_voting_for() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.slow_disks([0, 1], Duration::from_millis(700));
    // So that the old leader's vote decides.
    cluster.slow_disks([2], Duration::from_millis(1_500));
    // The target stands once more by itself: its first candidacy does not wait for a vote that takes so long.
    cluster.step_down(0, &[1]).await;
    sleep(Duration::from_secs(10)).await;
    let after = cluster.leader_of(|_| true).await;
    assert_eq!(after, Epoch { term: before.term + 2, node: NodeId(1) });
}

#[tokio::test(start_paused = true)]
async fn a_busy_partition_waits_for_a_target_that_takes_what_is_written_in_a_moment() {
    let cluster = Cluster::start(3).await;
    // Unquiesces the partition, so that the next write is in the log before the probe returns.
    cluster.write(0).await;
    let busy = async || {
        while matches!(cluster.write(0).await, write_result::Result::Outcome(_)) {}
        std::future::pending().await
    };
    for (sync_ms, expected) in [(80, StepDown::ReplicationTimedOut), (5, StepDown::Transferred)] {
        cluster.slow_disks([1], Duration::from_millis(sync_ms));
        let answer = tokio::select! {
            answer = cluster.step_down(0, &[1]) => answer,
            () = busy() => unreachable!("it goes on for as long as it is awaited"),
        };
        assert_eq!(answer.result(), expected, "{answer:?}");
        assert_eq!(answer.frozen_us == 0, expected == StepDown::ReplicationTimedOut, "{answer:?}");
        assert!(!answer.idle, "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_handed_to_a_broker_whose_disk_hangs_although_it_lacks_nothing() {
    let cluster = Cluster::start(3).await;
    cluster.slow_disks([1], Duration::from_secs(10));
    cluster.busy_disks([1]);
    sleep(Duration::from_secs(1)).await;
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!((answer.result(), answer.frozen_us), (StepDown::Unreachable, 0), "{answer:?}");
}

#[tokio::test(start_paused = true)]
async fn who_has_handed_over_exports_no_more_although_its_slow_disk_keeps_it_from_knowing_who_leads() {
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
    // Only of the first one does the partition's log say that it was exported.
    export(1).await;
    cluster.slow_disks([0], Duration::from_millis(300));
    export(2).await;
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!(answer.result(), StepDown::Transferred, "{answer:?}");
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.exported_by(0), 2);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_handed_to_a_broker_that_reaches_no_other() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.cut(|from, _| from == 1);
    sleep(Duration::from_millis(100)).await;
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!((answer.result(), answer.frozen_us), (StepDown::Unreachable, 0), "{answer:?}");
    assert_eq!(cluster.leader_of(|_| true).await, before);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_handed_to_a_broker_that_would_win_and_commit_nothing() {
    let cluster = Cluster::with(5, |options| options.data.free_bytes_min = 1 << 20).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.brokers[2].space.send_modify(|space| space.free_bytes = 0);
    cluster.cut(|from, to| from.min(to) == 1 && [3, 4].contains(&from.max(to)));
    sleep(Duration::from_secs(1)).await;
    let answer = cluster.step_down(0, &[1]).await;
    assert_eq!((answer.result(), answer.frozen_us), (StepDown::Unreachable, 0), "{answer:?}");
    assert_eq!(cluster.leader_of(|_| true).await, before);
}

#[tokio::test(start_paused = true)]
async fn who_hears_nothing_of_the_target_that_it_asked_to_lead_tells_that_reads_ask_a_majority() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _told = metrics::set_default_local_recorder(&recorder);
    let confirmations = || told(&recorder, "evenkeel_read_confirmations_total") as u64;
    let cluster = Cluster::start(3).await;
    // Broker 1 has each write before a majority does.
    cluster.slow_disks([0, 2], Duration::from_millis(20));
    cluster.keep_full(0, 8, &put());
    sleep(Duration::from_secs(1)).await;
    let before = confirmations();
    cluster.read(0).await;
    assert_eq!(confirmations(), before);

    let lost = async {
        // With that vote the old leader begins to hold writes back, and then waits for those that are under
        // way.
        let log = cluster.brokers[0].log.group(PARTITION);
        while log.vote().is_some_and(|vote| vote.leader_id.node_id != 1) {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(5)).await;
        cluster.cut_off(1);
    };
    let transfer = async { tokio::join!(cluster.step_down(0, &[1]), lost).0 };
    let answer = timeout(Duration::from_secs(60), transfer).await.expect("writes are held back");
    assert_eq!(answer.result(), StepDown::TimeoutNowExhausted, "{answer:?}");
    assert!(answer.detail.ends_with("until the leader changes, reads ask a majority first"), "{answer:?}");
    let before = confirmations();
    cluster.read(0).await;
    assert_eq!(confirmations(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_target_that_won_nothing_is_tried_again_at_once_unless_writes_waited_for_it() {
    // An automatic round leaves the partition alone for ten minutes.
    for (is_written, again_after_s, second) in [(false, 10, 1), (true, 601, 2)] {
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
        let (answer, ()) = tokio::join!(cluster.step_down(0, &both), write);
        assert_eq!((answer.result(), answer.to), (StepDown::TimeoutNowExhausted, Some(1)), "{answer:?}");
        assert_eq!(answer.idle, !is_written);
        cluster.slow_disks([1], Duration::ZERO);
        sleep(Duration::from_secs(again_after_s)).await;
        assert_eq!(cluster.leader_of(|_| true).await.node, NodeId(0));
        // As the next transfer will see it.
        let ask = pb::WatchStatusRequest::default();
        let mut told = BrokerClient::new(cluster.channel(0)).watch_status(ask).await.unwrap().into_inner();
        let status = told.message().await.unwrap().unwrap();
        let led = status.replicas.iter().find(|replica| replica.partition_id == PARTITION).unwrap();
        let set_back: Vec<(u64, u32)> = led.setbacks.iter().map(|told| (told.node_id, told.count)).collect();
        assert_eq!(set_back, if is_written { vec![(1, 1)] } else { vec![] });
        let answer = cluster.step_down(0, &both).await;
        assert_eq!((answer.result(), answer.to), (StepDown::Transferred, Some(second)), "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_failed_is_the_first_choice_again_once_it_has_led_or_when_its_leader_stops_later() {
    for stops in [false, true] {
        let cluster = Cluster::start(3).await;
        for _ in 0..2 {
            cluster.slow_disks([1], Duration::from_secs(5));
            let answer = cluster.step_down(0, &[1]).await;
            assert_eq!(answer.result(), StepDown::TimeoutNowExhausted, "{answer:?}");
            cluster.slow_disks([1], Duration::ZERO);
            sleep(Duration::from_secs(10)).await;
        }
        if stops {
            cluster.stop(0..1).await;
            cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
            continue;
        }
        let moves: [(usize, &[u64]); 3] = [(0, &[1]), (1, &[0]), (0, &[1, 2])];
        for (leader, to) in moves {
            let answer = cluster.step_down(leader, to).await;
            assert_eq!((answer.result(), answer.to), (StepDown::Transferred, Some(to[0])), "{answer:?}");
            cluster.leader_of(|epoch| epoch.node.0 == to[0]).await;
        }
    }
}
