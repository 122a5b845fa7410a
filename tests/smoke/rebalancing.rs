//! Leadership has become uneven, and an operator asks for a rebalance.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, HttpResponse, Load, Overruns, RELAXED_LEASE, Spec, leaders, leads_per_broker, partitions_where,
    pending, relaxed, run_of, terms, wait_until,
};
use evenkeel_protocol::v1::TopologyResponse;
use serde_json::{Value, json};

/// More than the 8 MiB of lag that a rebalance allows by default.
const LAGGING_VALUES: usize = 9;

/// Checks what the contract promises whatever the outcome, and returns the `Rebalance-Status`.
fn status_of(response: &HttpResponse) -> &str {
    assert_eq!((response.status.as_u16(), response.body.len()), (200, 0), "always 200 without a body");
    response.header("rebalance-status").unwrap()
}

/// Asks for one rebalance, which must start, and returns its run once that has ended.
async fn rebalance(cluster: &Cluster) -> Value {
    let response = cluster.rebalance().await;
    assert_eq!(status_of(&response), "started");
    cluster.rebalance_api(0).finished_despite_overruns(run_of(&response).unwrap()).await
}

fn leader(topology: &TopologyResponse, partition: u32) -> Option<u64> {
    topology.partitions.iter().find(|p| p.partition_id == partition).and_then(|p| p.leader)
}

/// The live broker with the highest priority for each partition.
pub fn best_live(topology: &TopologyResponse) -> BTreeMap<u32, u64> {
    let mut best: BTreeMap<u32, (u32, u64)> = BTreeMap::new();
    for broker in topology.brokers.iter().filter(|broker| broker.reachable) {
        for replica in &broker.replicas {
            let candidate = (replica.priority, broker.node_id);
            let known = best.entry(replica.partition_id).or_insert(candidate);
            *known = candidate.max(*known);
        }
    }
    best.into_iter().map(|(partition, (_, node))| (partition, node)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebalance_under_load_fails_no_request() {
    let mut cluster = Cluster::start_balanced(relaxed(3, 12)).await;
    cluster.stop_and_return(2).await;
    assert_eq!(leads_per_broker(&cluster.topology().await)[2], 0);
    let api = cluster.rebalance_api(0);
    api.wait_until_planned(&[3, 6, 9, 12].map(|partition| (partition, 2)).into()).await;
    let load = Load::without_retries(cluster.records(), 4);
    load.progress(100).await;

    let first = rebalance(&cluster).await;
    let topology = cluster.wait_until_balanced().await;
    load.progress(200).await;

    assert_eq!(leads_per_broker(&topology), [4, 4, 4]);
    let left_alone = partitions_where(&first, |partition| partition["result"] == "ALREADY_LEADER");
    assert_eq!(left_alone, [1, 2, 4, 5, 7, 8, 10, 11], "the others are told of, and left alone: {first}");
    // There are several runs if a transfer overran.
    let mut moved = Vec::new();
    for reported in api.history().await {
        let run = api.run(reported["rebalanceId"].as_u64().unwrap()).await;
        let open =
            partitions_where(&run, |p| p["result"] != "ALREADY_LEADER" && p["result"] != "TRANSFERRED");
        assert_eq!(run["result"] == "COMPLETED", open.is_empty(), "{run}");
        moved.extend(partitions_where(&run, |p| p["result"] == "TRANSFERRED" && p["to"] == "2"));
    }
    moved.sort_unstable();
    assert_eq!(moved, [3, 6, 9, 12], "only what broker 2 should lead is moved, and once");
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    println!("longest gaps between acknowledged writes: {:?}", ledger.longest_gap);
    ledger.check(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalancing_a_balanced_cluster_is_a_noop() {
    let cluster = Cluster::start_balanced(Spec::new(3, 6).broker("raft.lease", RELAXED_LEASE)).await;
    let before = terms(&cluster.topology().await);
    for _ in 0..3 {
        wait_until("nothing to be to do", async || {
            let response = cluster.rebalance().await;
            match (status_of(&response), response.header("location")) {
                ("noop", None) => Ok(()),
                // A broker that is silent for a moment may be hanging, and then a run plans again.
                (status @ ("started" | "running"), Some(_)) => Err(status.to_owned()),
                other => panic!("{other:?}"),
            }
        })
        .await;
    }
    cluster.client().put("k", "still served", None).await.unwrap();
    assert_eq!(terms(&cluster.topology().await), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_best_of_two_live_brokers_leads() {
    let mut cluster = Cluster::start_balanced(relaxed(3, 6)).await;
    cluster.stop_and_return(0).await;
    cluster.kill(2);
    let best = best_live(&cluster.wait_until_failed_over(2).await);
    assert_eq!(best.len(), 6, "{best:?}");
    cluster.rebalance_api(0).wait_until_planned(&best).await;
    rebalance(&cluster).await;
    cluster.wait_for("the best live replica of each partition to lead", |view| leaders(view) == best).await;
    cluster.client().put("k", "v", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_best_leads_while_the_preferred_is_down() {
    let mut spec = relaxed(5, 5);
    spec.replication_factor = 5;
    let mut cluster = Cluster::start_balanced(spec).await;
    // Partition 1 ranks brokers 0, 1, 2, 3, 4. One of the last three should lead it.
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    cluster.kill(1);
    cluster
        .wait_for("partition 1 to be led by none of the two best", |topology| {
            leader(topology, 1).is_some_and(|leader| leader > 1)
        })
        .await;
    cluster.restart(1);
    cluster.rebalance_api(0).wait_until_planned(&[(1, 1)].into()).await;
    rebalance(&cluster).await;
    cluster.wait_for("the next best replica to lead", |topology| leader(topology, 1) == Some(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_target_is_skipped_until_caught_up() {
    // Broker 0 leads the system group, and is never paused.
    let spec = Spec::new(3, 1).fixed(&[&["2=3", "1=2", "0=1"]]).broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    let (client, api) = (cluster.client(), cluster.rebalance_api(0));
    // Repeats the set-up until the run wins its race with the detection of the paused broker.
    wait_until("a run before the pause is noticed", async || {
        // The second best broker leads, so nobody else is worth a transfer.
        cluster.give(1, 1).await;
        wait_until("the primary to be known as caught up", async || {
            let planned = api.dry_run(&json!({})).await;
            if pending(&planned) == [1] { Ok(()) } else { Err(planned.to_string()) }
        })
        .await;
        // Its connections stay open for a second or two, but it accepts nothing.
        cluster.pause(2);
        let writes = (0..LAGGING_VALUES).map(|i| client.put(format!("k{i}"), "v".repeat(1 << 20), None));
        futures::future::try_join_all(writes).await.unwrap();
        // With a limit of its own, the run does not wait.
        let run = api.run_to_the_end(&json!({"replicationLagThreshold": 8 << 20})).await;
        assert_eq!(run["result"], "FAILED");
        assert_eq!(leader(&cluster.topology().await, 1), Some(1), "who led before leads on");
        cluster.resume(2);
        cluster.wait_until_caught_up(2).await;
        match run["partitions"][0]["result"].as_str() {
            Some("LAG_TOO_HIGH") => Ok(()),
            Some("UNREACHABLE") => Err(run.to_string()),
            _ => panic!("{run}"),
        }
    })
    .await;
    assert_eq!(status_of(&cluster.rebalance().await), "started");
    cluster.rebalance_until_balanced().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rebalance_without_priority_election() {
    let spec = Spec::new(3, 6).broker("raft.priority_election", false).broker("raft.lease", RELAXED_LEASE);
    let cluster = Cluster::start(spec).await;
    let before = terms(&cluster.topology().await);
    let response = cluster.rebalance().await;
    assert_eq!((status_of(&response), response.header("location")), ("refused", None));
    let log = cluster.gateways[0].log();
    assert!(log.contains("rebalance refused") && log.contains("raft.priority_election"), "{log}");
    cluster.client().put("k", "still served", None).await.unwrap();
    assert_eq!(terms(&cluster.topology().await), before);
}

#[test]
#[should_panic(expected = "3 transfers of 2 partitions have overrun")]
fn transfers_that_usually_overrun_fail_their_test() {
    let run = |results: [&str; 2]| json!({"partitions": [{"partitionId": 1, "result": results[0]}, {"partitionId": 2, "result": results[1]}]});
    let mut overruns = Overruns::default();
    assert!(overruns.count(&run(["PAUSE_FAILED", "LEADER_CHANGED"])));
    assert!(!overruns.count(&run(["ALREADY_LEADER", "UNREACHABLE"])));
    overruns.count(&run(["TRANSFERRED", "TIMEOUT_NOW_EXHAUSTED"]));
}
