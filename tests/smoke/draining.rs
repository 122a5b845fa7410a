//! An operator drains a broker, which should then lead nothing until told otherwise.

use evenkeel_harness::{
    Cluster, HttpResponse, Load, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, RELAXED_PROBE_TIMEOUT, RELAXED_STAGGER,
    Spec, http, leads_per_broker, wait_until,
};
use http::Method;
use serde_json::Value;

async fn drain(cluster: &Cluster, method: Method, node: u64) -> HttpResponse {
    http(method, &cluster.api(&format!("/cluster/v2/brokers/{node}/drain"))).await.unwrap()
}

async fn broker(cluster: &Cluster, node: usize) -> Result<Value, String> {
    let response = http(Method::GET, &cluster.api("/cluster/v2/brokers")).await?;
    Ok(response.json()["brokers"][node].clone())
}

async fn until_drained(cluster: &Cluster, node: usize) {
    wait_until(&format!("broker {node} to lead nothing"), async || {
        let shown = broker(cluster, node).await?;
        if shown["drained"] == true && shown["leaders"] == 0 { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}

/// Whoever finds that leaders have moved, and looks for the reason, finds the drain and its run.
async fn until_explained(cluster: &Cluster, run: &Value) {
    wait_until("the drain in the history and in the audit", async || {
        let history = http(Method::GET, &cluster.api("/cluster/v2/rebalance/history")).await?.json();
        let audit = http(Method::GET, &cluster.api("/cluster/v2/audit")).await?.json();
        let has = |reported: &Value, list: &str, field: &str| {
            let mut all = reported[list].as_array().into_iter().flatten();
            all.any(|one| one["rebalanceId"] == *run && one[field] == "drain")
        };
        let is_explained = has(&history, "rebalances", "policy") && has(&audit, "entries", "action");
        if is_explained { Ok(()) } else { Err(format!("{history} {audit}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_survives_failures_and_restarts() {
    // The drained broker should lead only if nobody else can, not merely because another broker needs a
    // moment.
    let spec = Spec::new(3, 6)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("raft.stagger", RELAXED_STAGGER)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let load = Load::without_retries(cluster.records(), 4);
    load.progress(100).await;

    let response = drain(&cluster, Method::PUT, 1).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let run = response.json()["rebalanceId"].clone();
    assert!(run.is_u64(), "{}", response.text());
    until_drained(&cluster, 1).await;
    load.progress(100).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
    until_explained(&cluster, &run).await;

    // It remembers this across a restart.
    cluster.kill(1);
    cluster.wait_until_failed_over(1).await;
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    until_drained(&cluster, 1).await;

    // Another broker fails: what it led goes to the third one, or to the drained one for a moment at most.
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    until_drained(&cluster, 1).await;
    assert_eq!(leads_per_broker(&cluster.topology().await)[2], 6);
    cluster.restart(0);
    cluster.wait_until_caught_up(0).await;

    // Another broker stops gracefully. It gives nothing to the drained one, although by priority that is
    // next.
    let came_to_lead = |cluster: &Cluster| cluster.brokers[1].log().matches(" loaded").count();
    let before = came_to_lead(&cluster);
    cluster.stop(2).await;
    cluster.wait_until_failed_over(2).await;
    assert_eq!(leads_per_broker(&cluster.topology().await)[0], 6);
    assert_eq!(came_to_lead(&cluster), before);
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;

    let response = drain(&cluster, Method::DELETE, 1).await;
    assert_eq!((response.status.as_u16(), &response.json()["wasDrained"]), (200, &true.into()));
    assert_eq!(leads_per_broker(&cluster.topology().await)[1], 0, "nothing moves back by itself");
    assert_eq!(cluster.rebalance().await.header("rebalance-status"), Some("started"));
    let topology = cluster.rebalance_until_balanced().await;
    assert_eq!(leads_per_broker(&topology), [2, 2, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_broker_leads_if_nobody_else_can() {
    let mut spec = Spec::new(2, 2);
    spec.replication_factor = 1;
    let cluster = Cluster::start(spec).await;
    // Each partition has one replica, so nobody can take over.
    let response = drain(&cluster, Method::PUT, 1).await;
    assert_eq!(response.status, 200, "{}", response.text());
    let shown = broker(&cluster, 1).await.unwrap();
    assert_eq!((&shown["drained"], &shown["leaders"]), (&true.into(), &1.into()), "{shown}");
    cluster.client().put("k", "still served", None).await.unwrap();
}
