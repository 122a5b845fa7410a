//! Zeebe 8.10's metrics of rebalancing, where a Zeebe user expects them: on brokers with embedded gateways.

use evenkeel_harness::{
    Cluster, ENDLESS_LEASE, RELAXED_PROBE_TIMEOUT, Scrape, Spec, http, partition_of, run_of, wait_until,
};
use http::Method;

const BALANCED: &str = "zeebe_cluster_partition_balanced";
const STATE: &str = "zeebe_cluster_rebalance_partition_state";
const PAUSES: &str = "zeebe_cluster_rebalance_partition_pause_duration_seconds";
const DURATIONS: &str = "zeebe_cluster_rebalance_partition_duration_seconds";

fn of(partition: &str) -> [(&str, &str); 2] {
    [("partition", partition), ("physicalTenant", "default")]
}

/// Waits until every broker reports this balance of the three partitions, and returns their scrapes.
async fn scrapes_with_balance(cluster: &Cluster, expected: [f64; 3]) -> Vec<Scrape> {
    wait_until(&format!("every broker to report {expected:?}"), async || {
        let scrapes =
            futures::future::try_join_all([0, 1, 2].map(|node| cluster.scrape_broker(node))).await?;
        let shown: Vec<_> = scrapes.iter().map(|scrape| scrape.values(BALANCED, &[])).collect();
        if shown == [expected; 3] { Ok(scrapes) } else { Err(format!("{shown:?}")) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_gateways_export_what_the_run_reports() {
    let spec = Spec::new(3, 3)
        .broker("raft.lease", ENDLESS_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
        .broker("gateway.enable", true)
        .broker("gateway.port", 0)
        .broker("gateway.api_port", 0)
        .broker("gateway.rebalance.transfer_attempts_max", 100);
    let cluster = Cluster::start_balanced(spec).await;
    cluster.give(2, 0).await;
    cluster.wait_until_caught_up(1).await;
    let before = scrapes_with_balance(&cluster, [1.0, 0.0, 1.0]).await;

    let actuator = format!("http://127.0.0.1:{}/actuator/rebalance", cluster.ports.brokers[2].1);
    let id = run_of(&http(Method::POST, &actuator).await.unwrap()).unwrap();
    let run = cluster.rebalance_api(0).finished(id).await;
    assert_eq!(run["result"], "COMPLETED", "{run}");
    wait_until("the run's owner to count it", async || {
        let scrape = cluster.scrape_broker(2).await?;
        let runs = scrape.value("zeebe_cluster_rebalance_elapsed_seconds_count", &[("result", "COMPLETED")]);
        if runs == Some(1.0) { Ok(()) } else { Err(format!("{runs:?}")) }
    })
    .await;
    let after = scrapes_with_balance(&cluster, [1.0; 3]).await;

    let states: Vec<_> = after.iter().map(|scrape| scrape.values(STATE, &[])).collect();
    assert_eq!(states, [vec![], vec![], vec![3.0; 3]]);
    let outcomes = |result| after[2].values(&format!("{DURATIONS}_count"), &[("result", result)]);
    assert_eq!([outcomes("TRANSFERRED"), outcomes("ALREADY_LEADER")], [[0.0, 1.0, 0.0], [1.0, 0.0, 1.0]]);

    // The old leader keeps its pause, which the run has reported to the microsecond.
    let paused = |scrapes: &[Scrape]| scrapes[0].value(&format!("{PAUSES}_sum"), &of("2")).unwrap();
    let gap_ms = partition_of(&run, 2)["gapMs"].as_f64().unwrap();
    let paused_ms = 1e3 * (paused(&after) - paused(&before));
    assert!(gap_ms > 0.0 && (paused_ms - gap_ms).abs() < 0.1, "{paused_ms} ms, {run}");
    assert!(1e3 * after[2].sum(&format!("{DURATIONS}_sum"), &of("2")) >= gap_ms, "{run}");

    for (node, scrape) in after.iter().enumerate() {
        assert_eq!(scrape.values("zeebe_cluster_rebalance_partition_paused", &[]), [0.0; 3]);
        // The dashboard's variables offer what this metric has.
        assert_eq!(scrape.values("zeebe_health", &of("2")).len(), 1);
        let followers = scrape.values("zeebe_raft_replication_lag_bytes", &of("2")).len();
        assert_eq!(followers, if node == 1 { 2 } else { 0 }, "broker {node}");
    }
}
