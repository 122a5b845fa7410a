//! Automatic rebalancing.

use evenkeel_harness::{Cluster, Load, Spec, leads_per_broker, wait_until};

const ROUNDS: &str = "evenkeel_rebalance_automatic_rounds_total";

/// How many automatic rounds have had this outcome.
async fn rounds(cluster: &Cluster, outcome: &str) -> Result<f64, String> {
    Ok(cluster.scrape_gateway(0).await?.sum(ROUNDS, &[("outcome", outcome)]))
}

async fn until_round(cluster: &Cluster, outcome: &str) {
    wait_until(&format!("a round that is {outcome}"), async || match rounds(cluster, outcome).await? {
        0.0 => Err("none yet".to_owned()),
        _ => Ok(()),
    })
    .await;
}

fn spec() -> Spec {
    Spec::new(3, 6)
        .gateway("rebalance.idle_window", "1s")
        .gateway("rebalance.interval", "1s")
        .gateway("rebalance.cool_down", "0s")
}

#[tokio::test(flavor = "multi_thread")]
async fn automatic_rebalancing_waits_until_idle() {
    let spec = spec().gateway("rebalance.automatic", "when-idle").gateway("rebalance.idle_bytes_per_s", 200);
    let mut cluster = Cluster::start(spec).await;
    cluster.wait_until_balanced().await;
    until_round(&cluster, "balanced").await;
    let load = Load::without_retries(cluster.records(), 4);
    load.progress(100).await;
    // While a disk hangs nothing is written, so the cluster looks idle and may be rebalanced. The skew is
    // then created again.
    wait_until("a busy cluster to be left alone", async || {
        cluster.lose_and_return(2).await;
        let before = rounds(&cluster, "busy").await?;
        let led = wait_until("two more rounds to find it busy", async || {
            let led = leads_per_broker(&cluster.topology().await)[2];
            let busy = rounds(&cluster, "busy").await? - before;
            if led > 0 || busy >= 2.0 { Ok(led) } else { Err(format!("{busy}")) }
        })
        .await;
        if led == 0 { Ok(()) } else { Err(format!("broker 2 leads {led} partitions again")) }
    })
    .await;
    load.stop().await;

    let topology = cluster.wait_until_balanced().await;
    assert_eq!(leads_per_broker(&topology), [2, 2, 2]);
    until_round(&cluster, "started").await;
    let log = cluster.gateways[0].log();
    for because in ["the cluster is busy", "no leader needs to move"] {
        assert!(log.contains(&format!("not rebalancing now: {because}")), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_always_leaders_return_under_load() {
    // With this window, the cluster never counts as idle.
    let spec = spec().gateway("rebalance.automatic", "always").gateway("rebalance.idle_window", "1day");
    let mut cluster = Cluster::start(spec).await;
    let load = Load::with_retries(&cluster.client(), 16);
    load.progress(100).await;
    cluster.stop(2).await;
    cluster.wait_until_failed_over(2).await;
    load.progress(100).await;
    cluster.restart(2);
    assert_eq!(leads_per_broker(&cluster.wait_until_balanced().await), [2, 2, 2]);
    until_round(&cluster, "started").await;
    load.progress(100).await;
    load.stop().await.assert_no_failures();
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_rebalancing_runs_at_the_next_idle_slot() {
    // Six fields: every second.
    let spec =
        spec().gateway("rebalance.automatic", "scheduled").gateway("rebalance.schedule", "* * * * * *");
    let mut cluster = Cluster::start(spec).await;
    cluster.wait_until_balanced().await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    cluster.restart(0);
    cluster.wait_until_balanced().await;
    until_round(&cluster, "started").await;
}
