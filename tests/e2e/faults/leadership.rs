//! Leader changes: the old leader's scope ends, the new one's begins, and watchers are notified at once.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, PARTITIONS, RELAXED_LEASE, Spec, WAIT_TIMEOUT, leaders, leads_per_broker, run_of, wait_until,
};
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::internal::v1::{
    BrokerWatchRequest, BrokerWatchResponse, NotLeader, StepDownRequest, broker_watch_response,
};
use evenkeel_protocol::v1::topology_event::Event;
use evenkeel_protocol::v1::{Epoch, LeaderChanged};
use serde_json::json;
use tonic::Streaming;

/// An open watch of partition 1 at this broker itself, not through a gateway.
async fn watch_at(cluster: &Cluster, node: usize) -> Streaming<BrokerWatchResponse> {
    let request = BrokerWatchRequest { partition_id: 1, ..Default::default() };
    let mut changes = cluster.broker_service(node).watch(request).await.unwrap().into_inner();
    let first = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await.unwrap().unwrap().unwrap();
    assert!(matches!(first.result, Some(broker_watch_response::Result::Changes(_))), "{first:?}");
    changes
}

/// The last message of a watch whose broker no longer leads. Nothing is written meanwhile.
async fn end_of(mut changes: Streaming<BrokerWatchResponse>) -> NotLeader {
    loop {
        let message = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await.unwrap().unwrap();
        match message.unwrap().result.unwrap() {
            // A watch with nothing to report sends its position now and then.
            broker_watch_response::Result::Changes(changes) => assert!(changes.events.is_empty()),
            broker_watch_response::Result::NotLeader(not_leader) => {
                let after = tokio::time::timeout(WAIT_TIMEOUT, changes.message()).await.unwrap().unwrap();
                assert_eq!(after, None, "it was the last word");
                return not_leader;
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transfer_ends_the_leader_scope_and_raises_the_epoch() {
    let cluster = Cluster::start_balanced(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let before = cluster.topology().await.partitions[0];
    assert_eq!(before.leader, Some(0));
    let mut topology = cluster.client().watch_topology().await.unwrap();
    let first = tokio::time::timeout(WAIT_TIMEOUT, topology.next()).await.unwrap().unwrap();
    assert!(matches!(&first, Event::Snapshot(view) if view.partitions == [before]), "{first:?}");
    let watch = watch_at(&cluster, 0).await;

    // Repeats the set-up until a transfer keeps to its time limits. A bare step-down, unlike a run, makes
    // only one attempt.
    let response = wait_until("broker 1 to take over", async || {
        // It may have done so after the last attempt was given up.
        cluster.give(1, 0).await;
        let request = StepDownRequest { partition_id: 1, candidates: vec![1], ..Default::default() };
        let response = cluster.broker_service(0).step_down(request).await.unwrap().into_inner();
        if response.result() == Code::Transferred { Ok(response) } else { Err(format!("{response:?}")) }
    })
    .await;
    let phases = response.phases.unwrap();
    assert!(phases.probe_us > 0 && phases.election_us > 0, "{response:?}");
    let gap = phases.freeze_us..=phases.freeze_us + phases.election_us + 1;
    assert!(gap.contains(&response.frozen_us), "the gap lies within freeze and election: {response:?}");
    println!("phases of a transfer without load: {phases:?}, gap {} µs", response.frozen_us);

    end_of(watch).await;
    let changed = loop {
        match tokio::time::timeout(WAIT_TIMEOUT, topology.next()).await.unwrap().unwrap() {
            Event::LeaderChanged(changed @ LeaderChanged { leader: Some(1), .. }) => break changed,
            // A target that campaigned and did not win has cost the old leader its term.
            Event::LeaderChanged(LeaderChanged { leader: None | Some(0), .. }) => {}
            // A broker that was held up for seconds counted as down.
            Event::BrokerChanged(_) => {}
            other => panic!("{other:?}"),
        }
    };
    let epoch = changed.epoch.unwrap();
    assert!(epoch.term > before.term && epoch.node_id == 1, "{changed:?}");
    watch_at(&cluster, 1).await;

    let Epoch { term, node_id } = before.epoch.unwrap();
    let log = cluster.brokers[0].log();
    let of_epoch: Vec<_> =
        log.lines().filter(|line| line.contains(&format!("partition=1 epoch={term}/{node_id}"))).collect();
    let count = |what: &str| of_epoch.iter().filter(|line| line.contains(what)).count();
    // More than once if an attempt failed after that: the leader then loads again.
    assert!(count(" unloaded") >= 1, "for the epoch that ended: {of_epoch:?}");
    assert_eq!(count(" unloaded"), count(" loaded"), "each time that it was loaded: {of_epoch:?}");
    let loaded = format!("epoch={}/{}", epoch.term, epoch.node_id);
    let log = cluster.brokers[1].log();
    assert!(log.lines().any(|line| line.contains(" loaded") && line.contains(&loaded)), "{log}");
    wait_until("metrics of both owners", async || {
        let (old, new) = (cluster.scrape_broker(0).await?, cluster.scrape_broker(1).await?);
        let unloaded = old.sum("evenkeel_leaderships_unloaded_total", &PARTITIONS);
        let loaded = new.sum("evenkeel_leaderships_loaded_total", &PARTITIONS);
        let phases = ["probe", "freeze", "election"]
            .map(|phase| old.sum("evenkeel_transfer_phase_seconds_count", &[("phase", phase)]));
        let gaps = old.sum("evenkeel_transfer_frozen_seconds_count", &[]);
        let shown =
            unloaded >= 1.0 && loaded >= 1.0 && gaps >= 1.0 && phases.iter().all(|count| *count >= 1.0);
        if shown { Ok(()) } else { Err(format!("{unloaded} {loaded} {gaps} {phases:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leader_ends_its_watches_on_resuming() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let before = cluster.topology().await.partitions[0];
    assert_eq!(before.leader, Some(0));
    let watch = watch_at(&cluster, 0).await;
    cluster.pause(0);
    let after = cluster.wait_until_failed_over(0).await.partitions[0];
    assert!(after.epoch.unwrap().term > before.term);
    cluster.resume(0);
    let reported = end_of(watch).await;
    assert!(reported.term > before.term, "{reported:?}");
    assert_ne!(reported.leader, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_post_shares_out_the_partitions_of_a_broker_that_is_down() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 12).broker("raft.lease", RELAXED_LEASE)).await;
    let orphans = leaders(&cluster.topology().await).into_iter().filter(|(_, leader)| *leader == 0);
    let all_to_one: BTreeMap<u32, u64> = orphans.map(|(partition, _)| (partition, 1)).collect();
    cluster.kill(0);
    cluster.wait_for("a failover", |view| leads_per_broker(view)[1..].iter().sum::<usize>() == 12).await;
    // Repeats the set-up until the leaders are as after a failover that broker 2 was too slow for.
    let api = cluster.rebalance_api(0);
    wait_until("broker 1 to lead eight", async || {
        let request = json!({ "targets": all_to_one, "partitions": Vec::from_iter(all_to_one.keys()) });
        if let Some(id) = run_of(&api.post(&request).await) {
            api.finished(id).await;
        }
        let leads = leads_per_broker(&cluster.topology().await);
        if leads == [0, 8, 4] { Ok(()) } else { Err(format!("{leads:?}")) }
    })
    .await;

    api.finished_despite_overruns(api.start(&json!({})).await).await;
    cluster.wait_for("even leaders", |view| leads_per_broker(view) == [0, 6, 6]).await;
}
