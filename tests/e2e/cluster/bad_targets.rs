//! A leader is asked to transfer leadership to brokers that cannot lead. It carries on, and its clients
//! notice nothing.

use evenkeel_harness::{Cluster, ENDLESS_LEASE, Load, PARTITIONS, RELAXED_LEASE, Spec, wait_until};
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

#[tokio::test(flavor = "multi_thread")]
async fn stalled_writes_block_no_others() {
    let mut cluster = cluster_of_five().await;
    let client = cluster.client();
    client.put("k", "before", None).await.unwrap();
    let (_, term) = led(&cluster).await;
    // The target is healthy, but there is no majority: what is proposed now stays unanswered.
    // Repeats the set-up until the step-down wins its race with the detection of the paused brokers.
    wait_until("a step-down before the target notices whom it reaches no more", async || {
        for node in [2, 3, 4] {
            cluster.pause(node);
        }
        let client = client.clone();
        let stuck = tokio::spawn(async move { client.put("k", "stuck", None).await });
        wait_until("a write that is proposed and not committed", async || {
            match cluster.scrape_broker(0).await?.sum("atomix_non_committed_entries", &PARTITIONS) {
                0.0 => Err("nothing".to_owned()),
                _ => Ok(()),
            }
        })
        .await;
        let response = step_down(&cluster, &[1]).await;
        assert_eq!((response.from, response.term, response.frozen_us), (Some(0), term, 0), "{response:?}");
        for node in [2, 3, 4] {
            cluster.resume(node);
        }
        stuck.await.unwrap().unwrap();
        match response.result() {
            Code::PauseFailed => Ok(()),
            // The target's disk may need longer for the write than the target has to catch up.
            Code::Unreachable | Code::ReplicationTimedOut => Err(format!("{response:?}")),
            _ => panic!("{response:?}"),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_step_down_is_reported() {
    // A paused target keeps the first one busy for long enough.
    let spec = Spec::new(3, 1).broker("transfer.probe_timeout", "5s").broker("raft.lease", RELAXED_LEASE);
    let mut cluster = Cluster::start_balanced(spec).await;
    let before = led(&cluster).await;
    // Repeats the set-up until both requests arrive before the paused target is detected.
    wait_until("two step-downs at once", async || {
        cluster.pause(1);
        let answers = tokio::join!(step_down(&cluster, &[1]), step_down(&cluster, &[1]));
        cluster.resume(1);
        cluster.wait_until_caught_up(1).await;
        let mut results = [answers.0.result(), answers.1.result()];
        results.sort();
        match results {
            [Code::Unreachable, Code::TransferInProgress] => Ok(()),
            // Its pause was noticed before they were asked.
            [Code::Unreachable, Code::Unreachable] => Err(format!("{answers:?}")),
            _ => panic!("{answers:?}"),
        }
    })
    .await;
    assert_eq!(led(&cluster).await, before);
}
