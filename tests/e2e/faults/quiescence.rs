//! Idle partitions quiesce and keep their leaders.

use evenkeel_harness::{Cluster, PARTITIONS, RELAXED_LEASE, Spec, leaders, leads_per_broker, wait_until};

fn spec() -> Spec {
    Spec::new(3, 12).broker("raft.rest_after", "300ms")
}

async fn quiesced_cluster(spec: Spec) -> Cluster {
    let cluster = Cluster::start_balanced(spec).await;
    wait_until_quiesced(&cluster, &[0, 1, 2]).await;
    cluster
}

/// Waits until all twelve partitions are quiesced.
pub async fn wait_until_quiesced(cluster: &Cluster, brokers: &[usize]) {
    wait_until("every partition to rest", async || match quiesced(cluster, brokers).await? {
        12.0 => Ok(()),
        quiesced => Err(format!("{quiesced} do")),
    })
    .await;
}

async fn quiesced(cluster: &Cluster, brokers: &[usize]) -> Result<f64, String> {
    let scrapes = brokers.iter().map(|node| cluster.scrape_broker(*node));
    let scrapes = futures::future::try_join_all(scrapes).await?;
    Ok(scrapes.iter().map(|scrape| scrape.sum("evenkeel_partition_resting", &PARTITIONS)).sum())
}

/// How many appends the brokers were sent, heartbeats included.
pub async fn appends(cluster: &Cluster) -> f64 {
    let scrapes = [0, 1, 2].map(|node| cluster.scrape_broker(node));
    let scrapes = futures::future::try_join_all(scrapes).await.unwrap();
    let appends = |scrape: &evenkeel_harness::Scrape| {
        scrape.sum("atomix_raft_messages_received_total", &[PARTITIONS[0], ("type", "AppendRequest")])
    };
    scrapes.iter().map(appends).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_broker_loses_its_quiesced_partitions() {
    let mut cluster = quiesced_cluster(spec().broker("raft.lease", RELAXED_LEASE)).await;
    cluster.pause(2);
    let topology = cluster.wait_until_failed_over(2).await;
    assert_eq!(leaders(&topology).len(), 12);
    cluster.client().put("k", "written meanwhile", None).await.unwrap();
    cluster.resume(2);
    cluster.wait_until_caught_up(2).await;
    assert_eq!(leads_per_broker(&cluster.topology().await)[2], 0);
    wait_until_quiesced(&cluster, &[0, 1, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quiesced_partitions_are_rebalanced() {
    let mut cluster = quiesced_cluster(spec()).await;
    cluster.lose_and_return(0).await;
    wait_until_quiesced(&cluster, &[0, 1, 2]).await;
    let response = cluster.rebalance().await;
    assert_eq!(response.header("rebalance-status"), Some("started"));
    let topology = cluster.rebalance_until_balanced().await;
    assert_eq!(leads_per_broker(&topology), [4, 4, 4]);
    wait_until_quiesced(&cluster, &[0, 1, 2]).await;
}
