//! A run outlives the gateway that carries it out, and is never carried out twice.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, HELD, HeldRun, RebalanceApi, Spec, partitions_where, pending, run_of, terms, transferring,
    wait_until,
};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Who led what before a run, and how often broker 2 had become the leader of each partition.
struct Before {
    terms: BTreeMap<u32, (Option<u64>, u64)>,
    arrivals: BTreeMap<u32, usize>,
}

impl Before {
    async fn of(cluster: &Cluster) -> Self {
        Self { terms: terms(&cluster.topology().await), arrivals: arrivals(cluster) }
    }

    /// Checks that broker 2 has become the leader of each of `moved` once, and that nothing happened to the
    /// others. A move that failed at first may have cost a partition more than one term.
    async fn assert_moved_once(self, cluster: &Cluster, moved: &[u32], run: &Value) {
        assert_eq!(run["result"], "COMPLETED", "{run}");
        assert_eq!(partitions_where(run, |p| p["result"] == "TRANSFERRED" && p["to"] == "2"), moved, "{run}");
        let Self { terms: mut before, arrivals: mut expected } = self;
        let mut after = terms(&cluster.wait_until_balanced().await);
        for led in [&mut before, &mut after] {
            led.retain(|partition, _| !moved.contains(partition));
        }
        for partition in moved {
            *expected.entry(*partition).or_default() += 1;
        }
        assert_eq!(after, before, "all others are led as before: {run}");
        let mut arrived = arrivals(cluster);
        // On a busy machine, the old leader may hear of the winner too late, and depose it within one transfer.
        for partition in moved {
            let retried = format!("campaigning again partition={partition} ");
            if cluster.brokers.iter().any(|broker| broker.log().contains(&retried)) {
                assert!(
                    arrived.remove(partition) >= expected.remove(partition),
                    "partition {partition}: {run}"
                );
            }
        }
        assert_eq!(arrived, expected, "how often broker 2 has come to lead: {run}");
    }
}

/// How often broker 2 has become the leader of each partition, according to its log: the broker may be
/// paused.
fn arrivals(cluster: &Cluster) -> BTreeMap<u32, usize> {
    let mut arrivals = BTreeMap::new();
    for line in cluster.brokers[2].log().lines().filter(|line| line.contains(" loaded")) {
        let partition = line.split_whitespace().find_map(|word| word.strip_prefix("partition="));
        *arrivals.entry(partition.unwrap().parse().unwrap()).or_default() += 1;
    }
    // The system group chooses its own leader.
    arrivals.remove(&0);
    arrivals
}

/// Waits until this gateway has taken over the run, with the partition that was in flight, according to its
/// log.
pub async fn wait_for_takeover(cluster: &Cluster, gateway: usize) {
    wait_until("another gateway to carry the run on", async || {
        let log = cluster.gateways[gateway].log();
        if log.contains("is gone: taking over") { Ok(()) } else { Err("its log does not say so".to_owned()) }
    })
    .await;
}

/// Waits until this gateway knows that it no longer owns its run.
async fn until_replaced(cluster: &Cluster, gateway: usize) {
    wait_until("the gateway to see that it was replaced", async || {
        let log = cluster.gateways[gateway].log();
        let knows = log.contains("another gateway takes over this rebalance");
        if knows { Ok(()) } else { Err("its log does not say so".to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_gateway_takes_over_a_run() {
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let before = Before::of(&cluster).await;
    let api = cluster.rebalance_api(1);

    cluster.gateways[0].kill();
    wait_for_takeover(&cluster, 1).await;
    let run = api.run(held.id).await;
    assert!(transferring(&run).contains(&held.first) && run["result"].is_null(), "{run}");
    assert_eq!(api.balance().await["runningRebalance"]["rebalanceId"], held.id);

    HeldRun::release(&mut cluster);
    let run = api.finished(held.id).await;
    cluster.gateways[0].restart();
    before.assert_moved_once(&cluster, &HELD, &run).await;
    assert_eq!(api.history().await.len() as u64, held.id, "it is still the same run");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_gateway_hands_over_its_run() {
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let before = Before::of(&cluster).await;

    cluster.gateways[0].signal(Signal::TERM);
    wait_until("gateway 0 to know that it stops", async || {
        let log = cluster.gateways[0].log();
        if log.contains("stopping") { Ok(()) } else { Err("its log does not say so".to_owned()) }
    })
    .await;
    HeldRun::release(&mut cluster);
    assert!(cluster.gateways[0].ended().await.success());
    let log = cluster.gateways[0].log();
    assert!(log.contains("released the rebalance to another gateway"), "{log}");
    assert!(log.contains(&format!("partition {} moved from", held.first)), "{log}");

    let run = cluster.rebalance_api(1).finished(held.id).await;
    cluster.gateways[0].restart();
    before.assert_moved_once(&cluster, &HELD, &run).await;
}

/// The gateway does not know that it was replaced, and has a transfer half done.
#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_gateway_moves_nothing() {
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let before = Before::of(&cluster).await;

    cluster.gateways[0].signal(Signal::STOP);
    wait_for_takeover(&cluster, 1).await;
    HeldRun::release(&mut cluster);
    cluster.gateways[0].signal(Signal::CONT);
    let run = cluster.rebalance_api(1).finished(held.id).await;
    until_replaced(&cluster, 0).await;
    before.assert_moved_once(&cluster, &HELD, &run).await;
    assert_eq!(cluster.rebalance_api(0).run(held.id).await, run, "both show the same");
}

/// All partitions are led as they were when the gateway was paused, so leaders would still do as it says.
#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_gateway_honours_a_cancellation() {
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let api = cluster.rebalance_api(1);

    cluster.gateways[0].signal(Signal::STOP);
    wait_for_takeover(&cluster, 1).await;
    assert!(api.cancel().await);
    let run = api.finished(held.id).await;
    assert_eq!(partitions_where(&run, |p| p["result"] == "CANCELLED"), HELD, "{run}");
    HeldRun::release(&mut cluster);
    wait_until("transfers to be possible", async || {
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) == HELD { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
    let gateway = cluster.client_of(1);
    let before = terms(&gateway.topology().await.unwrap());
    cluster.gateways[0].signal(Signal::CONT);
    until_replaced(&cluster, 0).await;
    assert_eq!(terms(&gateway.topology().await.unwrap()), before);
}

/// Killed between two requests to leaders, during one, or after one whose response nobody heard: wherever it
/// happens to hit.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_takeovers_move_each_partition_once() {
    const PARTITIONS: u32 = 24;
    let mut spec = HeldRun::spec(2);
    spec.partitions = PARTITIONS;
    let mut cluster = Cluster::start_balanced(spec).await;
    let displaced: Vec<u32> = (1..=PARTITIONS).filter(|partition| partition % 3 == 0).collect();
    for partition in &displaced {
        cluster.give(*partition, u64::from(partition % 2)).await;
    }
    let api = cluster.rebalance_api(1);
    wait_until("all of them to be planned", async || {
        let planned = api.dry_run(&json!({})).await;
        let moves = partitions_where(&planned, |p| p["progress"] == "PENDING");
        if moves == displaced { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
    let before = Before::of(&cluster).await;

    let id = cluster.rebalance_api(0).start(&json!({})).await;
    let transferred = |run: &Value| partitions_where(run, |p| p["result"] == "TRANSFERRED").len();
    api.wait_for(id, "some transfers to be done", |run| transferred(run) >= 2).await;
    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
    api.wait_for(id, "more transfers to be done", |run| transferred(run) >= 5).await;
    cluster.gateways[1].kill();
    let run = cluster.rebalance_api(0).finished(id).await;
    cluster.gateways[1].restart();
    before.assert_moved_once(&cluster, &displaced, &run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_start_one_run() {
    let mut spec = Spec::new(3, 3).gateways(2);
    spec.replication_factor = 1;
    let mut cluster = Cluster::start(spec).await;
    // The run waits for a leader of partition 3, however late it begins.
    cluster.stop(2).await;
    for gateway in 0..2 {
        cluster
            .wait_for_gateway(gateway, "partition 3 to be leaderless", |view| {
                view.partitions[2].leader.is_none()
            })
            .await;
    }
    let apis = [cluster.rebalance_api(0), cluster.rebalance_api(1)];
    let request = json!({});
    let ask = |api: &RebalanceApi| {
        let (api, request) = (api.clone(), request.clone());
        async move { api.post(&request).await }
    };
    let answers = futures::future::join_all(apis.iter().map(ask)).await;

    let mut statuses: Vec<u16> = answers.iter().map(|response| response.status.as_u16()).collect();
    statuses.sort_unstable();
    let reported: Vec<String> = answers.iter().map(evenkeel_harness::HttpResponse::text).collect();
    assert_eq!(statuses, [202, 409], "{reported:?}");
    let ids: Vec<Option<u64>> = answers.iter().map(run_of).collect();
    assert_eq!(ids[0], ids[1], "both name the one run");
    let refusal = answers.iter().find(|response| response.status == 409).unwrap().json();
    assert_eq!(
        (refusal["rebalanceId"].as_u64(), &refusal["reason"]),
        (ids[0], &json!("ACTIVE")),
        "{refusal}"
    );
    cluster.restart(2);
    for api in &apis {
        assert_eq!(api.finished(ids[0].unwrap()).await["result"], "COMPLETED");
        assert_eq!(api.history().await.len(), 1, "there was one run");
    }
}
