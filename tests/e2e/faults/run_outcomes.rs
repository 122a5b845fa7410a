//! What becomes of a run if the cluster has no quorum, a leader dies, or another transfer is in flight.

use evenkeel_harness::{
    Cluster, HELD, HeldRun, Spec, http, leaders, partition_of, partitions_where, pending, wait_until,
};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use http::Method;
use serde_json::{Value, json};

/// The result and the reason of one partition, and the result of the run.
fn reported(run: &Value, partition: u32) -> [&str; 3] {
    let partition = partition_of(run, partition);
    [&partition["result"], &partition["reason"], &run["result"]].map(|value| value.as_str().unwrap())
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
