//! An operator places the replicas by hand.

use evenkeel_harness::{Cluster, LONG_STAGGER, RELAXED_LEASE, Spec, leaders};

fn spec(layout: &[&[&str]]) -> Spec {
    Spec::new(3, u32::try_from(layout.len()).unwrap()).fixed(layout).broker("raft.lease", RELAXED_LEASE)
}

#[tokio::test(flavor = "multi_thread")]
async fn fixed_priorities_decide_who_leads() {
    let layout: [&[&str]; 3] = [&["0=1", "1=7", "2=100"], &["2=9", "1=3", "0=2"], &["1=5", "0=4", "2=3"]];
    let mut cluster = Cluster::start(spec(&layout).broker("raft.stagger", LONG_STAGGER)).await;
    let expected = [(1, 2), (2, 2), (3, 1)].into();
    assert_eq!(leaders(&cluster.rebalance_until_balanced().await), expected);
    cluster.kill(2);
    cluster
        .wait_for("the next priority to lead", |view| leaders(view) == [(1, 1), (2, 1), (3, 1)].into())
        .await;
    cluster.restart(2);
    cluster.wait_until_caught_up(2).await;
    assert_eq!(cluster.rebalance().await.header("rebalance-status"), Some("started"));
    assert_eq!(leaders(&cluster.rebalance_until_balanced().await), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rebalance_without_preferred_leaders() {
    let layout: [&[&str]; 2] = [&["0", "1", "2"], &["1", "2", "0"]];
    let mut cluster = Cluster::start(spec(&layout)).await;
    let topology = cluster.topology().await;
    assert!(topology.partitions.iter().all(|partition| partition.primary.is_none()));
    let first = leaders(&topology)[&1];
    cluster.stop(usize::try_from(first).unwrap()).await;
    let before = leaders(&cluster.wait_until_failed_over(first).await);
    let response = cluster.rebalance().await;
    assert_eq!((response.status.as_u16(), response.body.len()), (200, 0));
    assert_eq!(response.header("rebalance-status"), Some("refused"));
    assert!(cluster.gateways[0].log().contains("rebalance refused"));
    cluster.client().put("k", "v", None).await.unwrap();
    assert_eq!(leaders(&cluster.topology().await), before);
}
