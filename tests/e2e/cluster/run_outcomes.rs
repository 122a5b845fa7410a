//! What a run reports about partitions that it could not move: brokers that lag, do not answer, have no
//! replica or are gone.

use evenkeel_harness::{
    Cluster, HELD, HeldRun, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, RELAXED_STAGGER, Spec, http, leaders,
    partition_of, partitions_where, pending, terms, wait_until,
};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::v1::TopologyResponse;
use http::Method;
use serde_json::{Value, json};

/// The result and the reason of one partition, and the result of the run.
fn reported(run: &Value, partition: u32) -> [&str; 3] {
    let partition = partition_of(run, partition);
    [&partition["result"], &partition["reason"], &run["result"]].map(|value| value.as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_target_is_lagging_or_unreachable() {
    // Broker 0 leads the system group, and is never paused.
    let spec = Spec::new(3, 1)
        .fixed(&[&["2=3", "1=2", "0=1"]])
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let (client, api) = (cluster.client(), cluster.rebalance_api(0));
    // Repeats the set-up until the run wins its race with the detection of the paused broker.
    let (before, run) = wait_until("a run before the pause is noticed", async || {
        cluster.give(1, 1).await;
        wait_until("broker 2 to be known as caught up", async || {
            let planned = api.dry_run(&json!({})).await;
            if pending(&planned) == [1] { Ok(()) } else { Err(planned.to_string()) }
        })
        .await;
        let before = cluster.topology().await;
        // Its connections stay open for a second or two, but it accepts nothing.
        cluster.pause(2);
        let writes = (0..40).map(|i| client.put(format!("k{i}"), "v".repeat(1024), None));
        futures::future::try_join_all(writes).await.unwrap();
        let run = api.run_to_the_end(&json!({"replicationLagThreshold": 1024})).await;
        if reported(&run, 1)[0] != "UNREACHABLE" {
            return Ok((before, run));
        }
        cluster.resume(2);
        cluster.wait_until_caught_up(2).await;
        Err(run.to_string())
    })
    .await;
    assert_eq!(reported(&run, 1), ["LAG_TOO_HIGH", "PRIMARY_LAGGING", "FAILED"], "{run}");
    assert!(partition_of(&run, 1)["lagBytes"].as_u64().is_some_and(|bytes| bytes > 1024), "{run}");
    assert!(partition_of(&run, 1)["lagEntries"].as_u64().is_some_and(|entries| entries > 0), "{run}");
    // It lags by less than the default allows, but nothing comes back from it.
    let run = api.run_to_the_end(&json!({"maxTransferAttempts": 1})).await;
    assert_eq!((reported(&run, 1)[0], reported(&run, 1)[2]), ("UNREACHABLE", "FAILED"), "{run}");
    assert_eq!(partition_of(&run, 1)["currentLeader"], "1", "{run}");
    assert_eq!(terms(&cluster.topology().await), terms(&before), "who led before leads on");
    client.put("k", "still served", None).await.unwrap();

    cluster.resume(2);
    cluster.wait_until_caught_up(2).await;
    let run = api.run_to_the_end(&json!({"replicationLagThreshold": 1024})).await;
    assert_eq!(reported(&run, 1), ["TRANSFERRED", "MISPLACED", "COMPLETED"], "{run}");
    cluster.wait_until_balanced().await;
}

/// Waits until only partitions 1 and 5 have no leader: of the five, these have two of their three replicas on
/// brokers 0 and 1. A leader without a majority gives up after a moment.
async fn until_only_the_first_and_fifth_have_no_leader(cluster: &Cluster) -> TopologyResponse {
    cluster
        .wait_for("partitions 1 and 5 to have no leader, and all others one", |topology| {
            leaders(topology).into_keys().collect::<Vec<u32>>() == [2, 3, 4]
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_down_yield_the_next_best_or_no_leader() {
    // Partition p is on brokers p - 1, p and p + 1.
    let spec = Spec::new(5, 5)
        .broker("raft.stagger", RELAXED_STAGGER)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    let run = api.run_to_the_end(&json!({"targets": {"1": 4}})).await;
    assert_eq!(reported(&run, 1), ["NOT_MEMBER", "NOT_MEMBER", "FAILED"], "{run}");

    cluster.stop(0).await;
    cluster.wait_until_failed_over(0).await;
    let run = api.run_to_the_end(&json!({"targets": {"2": 2, "4": 0}})).await;
    assert_eq!(reported(&run, 4), ["UNREACHABLE", "TARGET_UNREACHABLE", "FAILED"], "{run}");
    assert_eq!(reported(&run, 2), ["TRANSFERRED", "OVERRIDE", "FAILED"], "what could be moved was: {run}");
    // The preferred leader of partition 1 is down, so the next best broker leads it. It could not be led
    // better.
    cluster.give(1, 2).await;
    wait_until("partition 1 to be planned", async || {
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) == [1, 2] { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
    let run = api.run_to_the_end(&json!({})).await;
    assert_eq!(reported(&run, 1), ["TRANSFERRED", "PRIMARY_UNREACHABLE", "COMPLETED"], "{run}");
    assert_eq!(partition_of(&run, 1)["to"], "1", "{run}");
    let run = api.run_to_the_end(&json!({})).await;
    assert_eq!(reported(&run, 1), ["UNREACHABLE", "PRIMARY_UNREACHABLE", "FAILED"], "{run}");

    // Two of the three replicas of partitions 1 and 5 are down now, but most of the cluster runs.
    cluster.kill(1);
    // It leads that already, unless it was busy when the preferred leader died.
    cluster.give(2, 2).await;
    let topology = until_only_the_first_and_fifth_have_no_leader(&cluster).await;
    let run = api.run_to_the_end(&json!({"leaderWaitTimeout": "PT0.5S"})).await;
    assert_eq!(
        (reported(&run, 1)[0], reported(&run, 5)[0], reported(&run, 1)[2]),
        ("NO_LEADER", "NO_LEADER", "FAILED"),
        "{run}"
    );
    assert_eq!(partitions_where(&run, |p| p["currentLeader"].is_null()), [1, 5], "{run}");
    assert_eq!(reported(&run, 2)[..2], ["UNREACHABLE", "PRIMARY_UNREACHABLE"], "{run}");
    assert_eq!(leaders(&cluster.topology().await), leaders(&topology));

    cluster.restart(0);
    cluster.restart(1);
    cluster.wait_until_caught_up(0).await;
    cluster.wait_until_caught_up(1).await;
    cluster.rebalance_once().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_waits_for_leaderless_partitions() {
    // Partition p is on brokers p - 1, p and p + 1, so the first and the fifth have two replicas on brokers 0
    // and 1.
    let spec = Spec::new(5, 5)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let api = cluster.rebalance_api(0);
    cluster.pause(0);
    cluster.pause(1);
    until_only_the_first_and_fifth_have_no_leader(&cluster).await;
    let started = api.post(&json!({})).await.json();
    let id = started["runningRebalance"]["rebalanceId"].as_u64().unwrap();
    api.wait_for(id, "partition 2 to be done with", |run| !partition_of(run, 2)["result"].is_null()).await;
    cluster.resume(0);
    cluster.resume(1);
    let run = api.finished(id).await;
    let topology = cluster.topology().await;
    for (partition, primary) in [(1, 0), (5, 4)] {
        let reported = partition_of(&run, partition);
        assert!(["TRANSFERRED", "ALREADY_LEADER"].contains(&reported["result"].as_str().unwrap()), "{run}");
        assert_eq!(reported["currentLeader"], primary.to_string(), "{run}");
        assert_eq!(leaders(&topology).get(&partition), Some(&primary), "what was told holds: {run}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_run_starts_without_a_quorum() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    cluster.kill(1);
    cluster.kill(2);
    cluster
        .wait_for("brokers 1 and 2 to be away", |topology| {
            topology.brokers.iter().filter(|broker| broker.reachable).count() == 1
        })
        .await;
    wait_until("broker 0 to know that it is alone", async || {
        let roles = cluster.scrape_broker(0).await?.values("atomix_role", &[]);
        if roles.contains(&3.0) { Err(format!("it still leads: {roles:?}")) } else { Ok(()) }
    })
    .await;
    let url = cluster.api("/cluster/v2/rebalance");
    let ways = [(Method::POST, ""), (Method::POST, "?dryRun=true"), (Method::GET, ""), (Method::DELETE, "")];
    let asked = ways.map(async |(method, path)| {
        let response = http(method.clone(), &format!("{url}{path}")).await.unwrap();
        let unavailable = [503, 504].contains(&response.status.as_u16());
        assert!(unavailable, "{method} {path}: {} {}", response.status, response.text());
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
    });
    let (_, actuator) = tokio::join!(futures::future::join_all(asked), cluster.rebalance());
    assert_eq!(actuator.header("rebalance-status"), Some("refused"));

    cluster.restart(1);
    cluster.restart(2);
    cluster
        .wait_for("every partition to be led again", |topology| {
            leaders(topology).len() == 3 && topology.brokers.iter().all(|broker| broker.reachable)
        })
        .await;
    assert!(cluster.rebalance_api(0).history().await.is_empty(), "nothing was started");
}

/// The leader of the partition in flight dies, and with it the request that it was about to carry out.
#[tokio::test(flavor = "multi_thread")]
async fn a_run_survives_the_leader_dying_mid_transfer() {
    // A lease is longer than gateways otherwise wait for an update. Here they wait as long as the request
    // says: a minute.
    let mut cluster = Cluster::start_balanced(HeldRun::spec(1)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let dying = leaders(&cluster.topology().await)[&held.first];

    cluster.kill(usize::try_from(dying).unwrap());
    HeldRun::release(&mut cluster);
    let run = cluster.rebalance_api(0).finished(held.id).await;
    // The broker that was elected meanwhile may already have been the right one.
    let at_home = partitions_where(&run, |p| p["desiredLeader"] == "2" && p["currentLeader"] == "2");
    assert_eq!(at_home, HELD, "{run}");
    // What the dead broker rightly led has another leader by now, or will have one soon.
    let harmless = ["TRANSFERRED", "ALREADY_LEADER", "LEADER_CHANGED"];
    let harmed = partitions_where(&run, |p| !harmless.iter().any(|result| p["result"] == *result));
    assert!(harmed.is_empty(), "{harmed:?}: {run}");
    let led = leaders(&cluster.topology().await);
    assert!(HELD.iter().all(|partition| led.get(partition) == Some(&2)), "{led:?}: {run}");
    cluster.client().put("k", "v", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_competing_transfer_is_reported() {
    // A paused target holds up a transfer for as long as its connection stays open.
    let spec = Spec::new(3, 3).broker("transfer.probe_timeout", "30s");
    let mut cluster = Cluster::start_balanced(spec).await;
    cluster.give(1, 1).await;
    let api = cluster.rebalance_api(0);
    // Repeats the set-up until the run falls within the other transfer.
    wait_until("a transfer to be held up for long enough", async || {
        cluster.give(1, 1).await;
        let planned = api.dry_run(&json!({})).await;
        if pending(&planned) != [1] {
            return Err(planned.to_string());
        }
        let ask = |to: u64| StepDownRequest { partition_id: 1, candidates: vec![to], ..Default::default() };
        let mut broker = cluster.broker_service(1);
        cluster.pause(0);
        let elsewhere = tokio::spawn({
            let (mut broker, ask) = (broker.clone(), ask(0));
            async move { broker.step_down(ask).await }
        });
        wait_until("it to be under way", async || {
            // To a broker that does not exist: all that matters is whether the transfer could begin.
            let response = broker.step_down(ask(99)).await.map_err(|status| status.to_string())?.into_inner();
            let in_progress = response.result() == StepDown::TransferInProgress;
            if in_progress || elsewhere.is_finished() { Ok(()) } else { Err(response.detail) }
        })
        .await;
        let hurried =
            json!({"maxTransferAttempts": 1, "replicationTimeout": "PT0.1S", "leaderWaitTimeout": "PT0.1S"});
        let run = api.run_to_the_end(&hurried).await;
        let held_up = !elsewhere.is_finished();
        cluster.resume(0);
        let ended = elsewhere.await.unwrap();
        // Or the leader was so busy that the run took it for hanging.
        if !held_up || reported(&run, 1)[0] == "NO_RESPONSE" {
            return Err(format!("{ended:?}: {run}"));
        }
        assert_eq!((reported(&run, 1)[0], reported(&run, 1)[2]), ("TRANSFER_IN_PROGRESS", "FAILED"), "{run}");
        Ok(())
    })
    .await;
    cluster.rebalance_until_balanced().await;
}
