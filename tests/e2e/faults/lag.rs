//! The lag that gauges, the topology and `check` show, compared with the replicas' logs.

use evenkeel_harness::{Cluster, RELAXED_LEASE, Spec, command, wait_until};

/// Where the broker's log of partition 1 ends. A status may be a second old.
async fn last_index(cluster: &Cluster, node: usize) -> u64 {
    let scrape = cluster.scrape_broker(node).await.unwrap();
    scrape.value("atomix_partition_raft_append_index", &[("partition", "1")]).unwrap() as u64
}

/// The series of this metric for broker 0's replica of partition 1, from both other brokers.
async fn series(cluster: &Cluster, metric: &str) -> Result<Vec<f64>, String> {
    let mut all = Vec::new();
    for node in [1, 2] {
        all.extend(
            cluster.scrape_broker(node).await?.values(metric, &[("partition", "1"), ("follower", "0")]),
        );
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_tool_shows_what_a_dead_leader_has_missed() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE)).await;
    let client = cluster.client();
    let write = async |count| {
        for _ in 0..count {
            client.put("k", "v", None).await.unwrap();
        }
    };
    write(50).await;
    cluster.wait_until_caught_up(1).await;
    cluster.wait_until_caught_up(2).await;
    let had = last_index(&cluster, 0).await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    for leader in [1, 2] {
        cluster.give(1, leader).await;
        write(12).await;
        wait_until("one lag everywhere", async || {
            let missed = last_index(&cluster, leader as usize).await - had;
            let shown = cluster.topology().await.brokers[0].replicas[0];
            let bytes = shown.lag_bytes.filter(|bytes| *bytes > 0).ok_or(format!("{shown:?}"))?;
            let gauges = [
                series(&cluster, "atomix_non_replicated_entries").await?,
                series(&cluster, "evenkeel_non_replicated_bytes").await?,
                series(&cluster, "zeebe_raft_replication_lag_bytes").await?,
            ];
            let (_, checked) = command(&cluster, "check").await;
            let is_true = shown.lag_entries == Some(missed)
                && gauges == [[missed as f64], [bytes as f64], [bytes as f64]]
                && checked.contains(&format!("lag_max={bytes}B"));
            if is_true {
                Ok(())
            } else {
                Err(format!("it has missed {missed}: {shown:?}, {gauges:?}, {checked}"))
            }
        })
        .await;
    }
}
