//! What commands and gauges say about balance, against a count of the leaders.

use evenkeel_harness::{Cluster, command, leads_per_broker, relaxed, until_printed, wait_until};

/// Waits until the gauges call this many partitions unbalanced, and give this verdict.
async fn until_exported(cluster: &Cluster, unbalanced: usize, verdict: f64) {
    wait_until("the gauges to follow", async || {
        let scrape = cluster.scrape_gateway(0).await?;
        let is_unbalanced = |id: &u32| {
            scrape.value("evenkeel_partition_balanced", &[("partition", &id.to_string())]) == Some(0.0)
        };
        let shown = ((1..=6).filter(is_unbalanced).count(), scrape.value("evenkeel_verdict", &[]));
        if shown == (unbalanced, Some(verdict)) { Ok(()) } else { Err(format!("{shown:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_priority_election_the_advice_evens_out_the_leaders() {
    let cluster = Cluster::start(relaxed(3, 6).broker("raft.priority_election", false)).await;
    for partition in 1..=6 {
        cluster.give(partition, 0).await;
    }
    let uneven = "the policy even-count would move 4 of 6 leaders (6/0/0 leaders per broker): run `";
    let (code, text) = until_printed(&cluster, "health --balanced", &format!("healthy: {uneven}")).await;
    assert_eq!(code, 11, "{text}");
    until_printed(&cluster, "check", &format!("EVENKEEL WARNING - {uneven}")).await;
    until_printed(&cluster, "status --output json", r#""balanced":false"#).await;
    until_exported(&cluster, 4, 2.0).await;
    let (_, listed) = command(&cluster, "partitions list --misplaced --output json").await;
    assert_eq!(listed.matches("quorumMargin").count(), 4, "{listed}");

    let advised = text.split('`').nth(1).unwrap().strip_prefix("evenkeel ").unwrap();
    let (code, text) = command(&cluster, advised).await;
    assert!(code == 0 && text.contains("balanced: 4 moved"), "{advised}: {text}");
    assert_eq!(leads_per_broker(&cluster.topology().await), [2, 2, 2]);
    until_printed(&cluster, "status", "\nbalanced: 2/2/2 leaders per broker, by the policy even-count").await;
    until_exported(&cluster, 0, 0.0).await;

    let leader = cluster.topology().await.partitions[0].leader.unwrap();
    let (_, text) = command(&cluster, &format!("partitions transfer 1 --to {}", (leader + 1) % 3)).await;
    assert!(text.contains("completed: 1 moved"), "a run that unbalances the cluster: {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fixed_layout_with_even_leaders_is_kept() {
    let layout = [&["0=3", "1=2", "2=1"][..], &["1=3", "0=2", "2=1"], &["2=3", "0=2", "1=1"]].repeat(2);
    let mut cluster = Cluster::start(relaxed(3, 6).fixed(&layout)).await;
    cluster.join(1).await;
    let (_, added) = until_printed(&cluster, "cluster add 3 --dry-run", "count as hand-made").await;
    assert!(added.contains("nothing was changed") && !added.contains("preferred leader: "), "{added}");
    let (_, reranked) = command(&cluster, "cluster set-priority 4 2=9 --dry-run").await;
    assert!(
        reranked.contains("preferred leader: broker 2 instead of broker 0 for partition 4\n"),
        "{reranked}"
    );
}
