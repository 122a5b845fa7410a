//! A leader is asked to transfer leadership to brokers that cannot lead. It carries on, and its clients
//! notice nothing.

use evenkeel_harness::{Cluster, ENDLESS_LEASE, Load, Spec, wait_until};
use evenkeel_protocol::internal::v1::step_down_response::Result as Code;
use evenkeel_protocol::internal::v1::{StepDownRequest, StepDownResponse};
use evenkeel_protocol::v1::Partition;

/// Five replicas of one partition, led by broker 0. Two of them may be bad, and the others are still a
/// majority.
async fn cluster_of_five() -> Cluster {
    let mut spec = Spec::new(5, 1).broker("raft.lease", ENDLESS_LEASE);
    spec.replication_factor = 5;
    Cluster::start_balanced(spec).await
}

/// Asks broker 0 directly, not through a gateway.
async fn step_down(cluster: &Cluster, candidates: &[u64]) -> StepDownResponse {
    let request = StepDownRequest {
        partition_id: 1,
        candidates: candidates.to_vec(),
        catch_up_ms: Some(1_000),
        ..Default::default()
    };
    cluster.broker_service(0).step_down(request).await.unwrap().into_inner()
}

/// Who leads, and in which term.
async fn led(cluster: &Cluster) -> (Option<u64>, u64) {
    let Partition { leader, term, .. } = cluster.topology().await.partitions[0];
    (leader, term)
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_targets_freeze_no_writes() {
    let mut cluster = cluster_of_five().await;
    let before = led(&cluster).await;
    // A single writer: with slow syncs, several would leave no moment without a write in flight in which to
    // transfer leadership.
    let load = Load::with_retries(&cluster.client(), 1);
    load.progress(50).await;
    cluster.kill(2);
    cluster.pause(1);
    for (candidates, expected) in [
        (&[1][..], Code::Unreachable),
        (&[2], Code::Unreachable),
        (&[1, 2], Code::Unreachable),
        (&[9], Code::NotMember),
    ] {
        let response = step_down(&cluster, candidates).await;
        assert_eq!(response.result(), expected, "{candidates:?}: {response:?}");
        assert_eq!(response.frozen_us, 0, "writes never waited for {candidates:?}: {response:?}");
        assert_eq!((response.from, response.term), (Some(0), before.1), "{response:?}");
        load.progress(20).await;
    }
    assert_eq!(led(&cluster).await, before, "the old leader leads on, in the same term");

    // With a good candidate after the bad ones, leadership moves. A bare step-down makes one attempt, which
    // may miss its time limits on a busy machine, so the request is repeated as a run would repeat it.
    wait_until("broker 3 to lead", async || {
        let response = step_down(&cluster, &[1, 2, 3]).await;
        match response.result() {
            Code::Transferred => Ok(()),
            _ => Err(format!("{response:?}")),
        }
    })
    .await;
    let view =
        cluster.wait_for("broker 3 to be seen leading", |view| view.partitions[0].leader == Some(3)).await;
    assert!(view.partitions[0].term > before.1);
    load.progress(50).await;
    cluster.resume(1);
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}
