//! How long followers wait for a leader whose connections have closed.

use super::*;

const MS: fn(u64) -> Duration = Duration::from_millis;

/// Starts three brokers, of which those in `with` have lease reads.
async fn with_lease_reads(with: &[u64]) -> Cluster {
    Cluster::with(3, |options| options.raft.lease_reads = with.contains(&options.cluster.node_id)).await
}

#[tokio::test(start_paused = true)]
async fn only_the_leaders_lease_reads_delay_a_failover() {
    for with in [&[][..], &[1, 2], &[0], &[0, 1, 2]] {
        for is_quiesced in [false, true] {
            let cluster = with_lease_reads(with).await;
            cluster.write(0).await;
            sleep(MS(if is_quiesced { 5_000 } else { 0 })).await;
            cluster.cut_off(0);
            let began = Instant::now();
            let after = cluster.leader_of(|epoch| epoch.node != NodeId(0)).await;
            let took = began.elapsed();
            let expected = if with.contains(&0) { MS(175)..MS(250) } else { MS(0)..MS(50) };
            assert!(
                expected.contains(&took),
                "{took:?} with lease reads on {with:?}, quiesced: {is_quiesced}"
            );
            assert_eq!(after.node, NodeId(1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_just_elected_is_replaced_as_fast() {
    let cluster = Cluster::start(3).await;
    cluster.step_down(0, &[1]).await;
    let before = cluster.leader_of(|epoch| epoch.node == NodeId(1)).await;
    sleep(MS(20)).await;
    cluster.cut_off(1);
    let after = timeout(MS(50), cluster.leader_of(|epoch| epoch > before)).await;
    assert_eq!(after.map(|epoch| epoch.node), Ok(NodeId(0)));
}

#[tokio::test(start_paused = true)]
async fn resets_depose_no_leader() {
    for latency in [None, Some(MS(30))] {
        let cluster = Cluster::start(3).await;
        if let Some(latency) = latency {
            cluster.network.0.lock().latency.set(latency).unwrap();
            sleep(MS(5_000)).await;
        }
        let before = cluster.leader_of(|_| true).await;
        for pause in [700, 900, 5_000, 800, 5_000] {
            cluster.cut_off(0);
            cluster.heal();
            sleep(MS(pause)).await;
            assert_eq!(cluster.leader_of(|_| true).await, before, "latency: {latency:?}");
            cluster.write(0).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_heard_outlasts_a_closed_port() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.write(0).await;
    cluster.cut(|from, to| to == 0 && from < 3);
    sleep(MS(400)).await;
    cluster.heal();
    sleep(MS(2_000)).await;
    assert_eq!(cluster.leader_of(|_| true).await, before);
}

#[tokio::test(start_paused = true)]
async fn one_follower_that_finds_the_leader_gone_deposes_nobody() {
    let cluster = Cluster::start(3).await;
    let before = cluster.leader_of(|_| true).await;
    cluster.cut(|from, to| matches!((from, to), (0, 1) | (1, 0)));
    sleep(MS(2_000)).await;
    assert_eq!(cluster.leader_of(|_| true).await, before);
}
