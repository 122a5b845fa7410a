//! Clusters across sites and zones: one request brings the leaders home.

use std::time::Duration;

use evenkeel_api::health::FindingKind;
use evenkeel_harness::{
    Cluster, Load, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, RELAXED_PROBE_TIMEOUT, Spec, command, leaders,
    leads_per_broker, until_printed,
};
use serde_json::json;

use super::connectivity::{move_last_away, near_brokers};
use super::half_failures::until_found;
use super::high_latency::{brokers_behind, far_brokers, reroute};
use crate::recovery::shapes::until_succeeds;

fn relaxed(spec: Spec) -> Spec {
    spec.broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_return_to_the_preferred_site_after_its_outage() {
    let mut spec = relaxed(Spec::new(5, 4).zones("aabbc"));
    spec.replication_factor = 5;
    let mut cluster = Cluster::start(spec).await;
    until_succeeds(&cluster, "cluster set-priority --zones a,b").await;
    let links = [
        near_brokers(&cluster),
        far_brokers(&cluster, Duration::from_millis(35)),
        far_brokers(&cluster, Duration::from_millis(75)),
    ];
    reroute(&mut cluster, |from| (0..5).map(|to| links[(from / 2).abs_diff(to / 2)][to].clone()).collect())
        .await;
    cluster.rebalance_until_balanced().await;
    let load = Load::with_retries(&cluster.client(), 8);
    load.progress(50).await;

    (0..2).for_each(|node| cluster.kill(node));
    cluster
        .wait_for("the other sites to lead", |view| {
            leaders(view).values().filter(|node| **node >= 2).count() == 4
        })
        .await;
    load.progress(50).await;
    (0..2).for_each(|node| cluster.restart(node));
    until_succeeds(&cluster, "health").await;
    let strict = Load::without_retries_on("strict", cluster.records(), 8);
    assert_eq!(cluster.rebalance().await.status, 200);
    assert_eq!(leads_per_broker(&cluster.wait_until_balanced().await), [2, 2, 0, 0, 0]);
    strict.stop().await.assert_no_failures();
    load.stop().await.check(&cluster.client()).await;

    for policy in ["even-count", "records"] {
        until_succeeds(&cluster, &format!("rebalance --policy {policy}")).await;
        assert_eq!(leads_per_broker(&cluster.topology().await)[2..], [0, 0, 0], "{policy}");
    }
    cluster.give(1, 4).await;
    until_succeeds(&cluster, "rebalance --policy even-count").await;
    assert_eq!(leads_per_broker(&cluster.topology().await), [2, 2, 0, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pause_of_a_distant_transfer_is_predicted_and_can_be_capped() {
    let mut cluster = Cluster::start(relaxed(Spec::new(3, 1))).await;
    move_last_away(&mut cluster, Duration::from_millis(100)).await;
    cluster.give(1, 0).await;
    let load = Load::without_retries(cluster.records(), 2);
    until_printed(&cluster, "rebalance --dry-run --target 1=2", "will pause for up to about 6").await;
    let (code, text) = command(&cluster, "rebalance --target 1=2 --max-pause 100ms").await;
    assert!(code != 0 && text.contains("too far away for --max-pause"), "{text}");
    let run = cluster.rebalance_api(0).run_to_the_end(&json!({"targets": {"1": 2}})).await;
    assert_eq!(run["result"], "COMPLETED", "{run}");
    load.stop().await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_priority_leads_although_it_is_distant() {
    let spec = Spec::new(3, 4).fixed(&[&["0=3", "2=2", "1=1"][..]; 4]).broker("raft.lease", "2s");
    let mut cluster = Cluster::start(spec).await;
    move_last_away(&mut cluster, Duration::from_millis(200)).await;
    cluster.rebalance_until_balanced().await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(0);
    cluster.wait_for("the distant broker to lead", |view| leads_per_broker(view) == [0, 0, 4]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_waits_for_a_broker_that_is_catching_up() {
    let mut cluster = Cluster::start(relaxed(Spec::new(3, 1).fixed(&[&["2=3", "0=2", "1=1"]]))).await;
    let mut brokers = near_brokers(&cluster);
    brokers[2] = brokers_behind(&cluster, Duration::ZERO, 1.5e6).swap_remove(2);
    reroute(&mut cluster, |_| brokers.clone()).await;
    cluster.give(1, 0).await;
    cluster.kill(2);
    let (client, api) = (cluster.client(), cluster.rebalance_api(0));
    for number in 0..100 {
        client.put(format!("k{number}"), vec![b'v'; 256 << 10], None).await.unwrap();
    }
    cluster.restart(2);
    until_printed(&cluster, "rebalance --dry-run", "the run waits for broker 2").await;

    let limited = api.run_to_the_end(&json!({"replicationLagThreshold": 1024})).await;
    assert_eq!(limited["partitions"][0]["result"], "LAG_TOO_HIGH", "{limited}");
    let id = api.start(&json!({})).await;
    api.wait_for(id, "it to show its wait", |run| run["waiting"].is_string()).await;
    let run = api.finished(id).await;
    assert!(run["result"] == "COMPLETED" && run["waiting"].is_null(), "{run}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_spreads_over_its_zones() {
    let cluster = Cluster::start(Spec::new(6, 3).zones("aabbcc")).await;
    cluster
        .wait_for("each zone to hold three replicas", |view| {
            view.brokers
                .chunks(2)
                .all(|zone| zone.iter().map(|broker| broker.replicas.len()).sum::<usize>() == 3)
        })
        .await;
    until_found(&cluster, FindingKind::Layout, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_explicit_scheme_is_kept_with_a_warning() {
    let cluster =
        Cluster::start(Spec::new(4, 1).zones("aabc").broker("partitioning.scheme", "round-robin")).await;
    until_printed(&cluster, "health", "`evenkeel cluster even-out`").await;
    let (code, text) = command(&cluster, "cluster even-out").await;
    assert!(code == 0 && text.contains("change 1"), "{text}");
    until_found(&cluster, FindingKind::Layout, 0).await;
}
