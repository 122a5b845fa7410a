//! A broker is killed, and comes back.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, ENDLESS_LEASE, LONG_STAGGER, Load, PARTITIONS, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Spec,
    leaders, leads_per_broker, wait_until,
};
use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::internal::v1::{LogId, RaftVote, VoteRequest};

use crate::rebalancing::best_live;

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_spreads_leaders_and_loses_no_write() {
    let spec = Spec::new(3, 12)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("raft.stagger", LONG_STAGGER)
        .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    let load = Load::without_retries(cluster.records(), 4);
    load.progress(200).await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    load.progress(400).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    assert_eq!(ledger.longest_gap.len(), 12, "every partition was written to");
    ledger.check(&cluster.client()).await;

    // Without load, no transfer overruns its pause budget.
    cluster.restart(0);
    cluster.wait_until_caught_up(0).await;
    cluster.rebalance_until_balanced().await;
    cluster.kill(0);
    cluster.wait_for("even leaders", |topology| leads_per_broker(topology) == [0, 6, 6]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_broker_catches_up_as_a_follower() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 6).broker("raft.lease", RELAXED_LEASE)).await;
    let client = cluster.client();
    let load = Load::with_retries(&client, 2);
    load.progress(20).await;
    cluster.kill(1);
    cluster.wait_until_failed_over(1).await;
    load.progress(50).await;
    let lag = wait_until("the killed broker's lag to show", async || match cluster.lag_of(1).await? {
        lag if lag >= 10.0 => Ok(lag),
        lag => Err(format!("it is {lag}")),
    })
    .await;
    load.progress(50).await;
    wait_until("the lag to rise", async || match cluster.lag_of(1).await? {
        now if now > lag => Ok(()),
        now => Err(format!("it was {lag} and is {now}")),
    })
    .await;
    load.stop().await.assert_no_failures();

    // A lower priority may have won under load, and be about to transfer.
    for (partition, best) in best_live(&cluster.topology().await) {
        cluster.give(partition, best).await;
    }
    let before = terms(&cluster).await;
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    client.put("written", "after the return", None).await.unwrap();
    cluster.wait_until_caught_up(1).await;
    assert_eq!(terms(&cluster).await, before, "leaders and terms are as they were");
}

/// No lease ends in time, so only the closed port can cause the elections.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_leader_is_replaced_without_waiting_for_its_lease() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3).broker("raft.lease", ENDLESS_LEASE)).await;
    cluster.wait_until_caught_up(1).await;
    cluster.wait_until_caught_up(2).await;
    cluster.kill(0);
    cluster.wait_until_failed_over(0).await;
    cluster.client().put("k", "v", None).await.unwrap();
}

/// The leader and the term of every partition.
async fn terms(cluster: &Cluster) -> BTreeMap<u32, (Option<u64>, u64)> {
    cluster.topology().await.partitions.iter().map(|p| (p.partition_id, (p.leader, p.term))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_quorum_is_not_shown() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 3)).await;
    cluster.kill(1);
    cluster.kill(2);
    cluster.wait_for("no leader", |topology| leaders(topology).is_empty()).await;
    let scrape = cluster.scrape_broker(0).await.unwrap();
    assert!(!scrape.values("atomix_role", &PARTITIONS).contains(&3.0), "nor in its own metrics");
    cluster.restart(2);
    cluster.wait_for("leaders again", |topology| leaders(topology).len() == 3).await;
    cluster.client().put("k", "written by two of three", None).await.unwrap();
}

/// The leader may rely, for the length of a lease, on what the broker answered just before it was killed.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_within_the_lease_grants_no_vote() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 1).broker("raft.lease", ENDLESS_LEASE)).await;
    cluster.client().put("k", "v", None).await.unwrap();
    // So that the other broker does not hear from the leader after its restart.
    cluster.pause(0);
    cluster.kill(1);
    cluster.restart(1);
    let port = cluster.ports.brokers[1].0;
    let asks = |transfer_from: Option<RaftVote>| VoteRequest {
        group: 1,
        vote: Some(RaftVote { term: 1_000, node_id: 2, committed: false }),
        last_log_id: Some(LogId { term: 999, node_id: 2, index: 1_000_000 }),
        leadership_transfer: transfer_from.is_some(),
        transfer_from,
        pre_vote: false,
    };
    let response = async |transfer_from| {
        let mut broker =
            RaftClient::connect(format!("http://127.0.0.1:{port}")).await.map_err(|e| e.to_string())?;
        let response = broker.vote(asks(transfer_from)).await.map_err(|e| e.to_string())?;
        Ok::<_, String>(response.into_inner())
    };
    let refusal = wait_until("the broker to answer", async || response(None).await).await;
    assert!(!refusal.granted, "its leader may be reading by lease");
    assert!(response(refusal.vote).await.unwrap().granted, "a leader that hands over reads no more");
    cluster.resume(0);
}
