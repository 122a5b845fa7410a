//! The metrics that Zeebe's dashboard shows.

use evenkeel_harness::{Cluster, PARTITIONS, Spec, wait_until};

/// More than the log keeps after a snapshot, and more than is purged at once.
const LOG_ENTRIES_LOST: u64 = 600;

/// The metrics that Zeebe's dashboard reads, with their kinds.
const BROKER_METRICS: [(&str, &str); 18] = [
    ("atomix_role", "gauge"),
    ("atomix_non_replicated_entries", "gauge"),
    ("atomix_non_committed_entries", "gauge"),
    ("atomix_append_entries_rate_total", "counter"),
    ("atomix_append_entries_data_rate_total", "counter"),
    ("atomix_append_entries_latency", "histogram"),
    ("atomix_commit_entries_rate_total", "counter"),
    ("atomix_partition_raft_commit_index", "gauge"),
    ("atomix_partition_raft_append_index", "gauge"),
    ("atomix_heartbeat_time_in_s", "histogram"),
    ("atomix_heartbeat_miss_count_total", "counter"),
    ("atomix_election_latency_in_ms", "gauge"),
    ("atomix_raft_messages_send_total", "counter"),
    ("atomix_raft_messages_received_total", "counter"),
    ("atomix_snapshot_replication_count", "gauge"),
    ("atomix_snapshot_replication_duration_milliseconds", "gauge"),
    ("zeebe_health", "gauge"),
    ("zeebe_leader_transition_latency", "gauge"),
];

#[tokio::test(flavor = "multi_thread")]
async fn zeebes_dashboard_metrics_are_exported() {
    let spec = Spec::new(3, 1).broker("raft.snapshot_after_entries", 20).broker("raft.log_entries_kept", 5);
    let mut cluster = Cluster::start_balanced(spec).await;
    let client = cluster.client();
    // A snapshot to a broker that was down, and an election after a timeout: some metrics report nothing
    // else.
    cluster.kill(2);
    let writes = (0..LOG_ENTRIES_LOST).map(|i| client.put(format!("k{i}"), "v", None));
    futures::future::try_join_all(writes).await.unwrap();
    cluster.wait_until_snapshot_needed(2).await;
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
    cluster.lose_and_return(0).await;
    wait_until("all of the dashboard's metrics", async || {
        let scrapes = [0, 1, 2].map(|node| cluster.scrape_broker(node));
        let scrapes = futures::future::try_join_all(scrapes).await?;
        let missing = |(name, kind): &&(&str, &str)| !scrapes.iter().any(|s| s.kind(name) == Some(*kind));
        let missing: Vec<_> = BROKER_METRICS.iter().filter(missing).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("missing {missing:?}")) }
    })
    .await;
    let scrape = cluster.scrape_broker(1).await.unwrap();
    let labelled = scrape.values("atomix_role", &[PARTITIONS[0], ("partition", "1")]);
    assert_eq!(labelled.len(), 1);
}
