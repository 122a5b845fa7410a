//! Runs `examples/k6.js` through a failover and a rebalance, as the tutorial does.

use evenkeel_harness::{Cluster, Process, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, wait_until};
use evenkeel_protocol::v1::Consistency;
use rustix::process::Signal;
use serde_json::Value;

use super::python_client::{gateways_of, repository};

/// The script's default.
const USERS: u32 = 100;

/// Deletes a record of each user, and waits until all have written theirs again.
async fn wait_for_every_user(cluster: &Cluster, k6: &Process) {
    let client = cluster.client();
    let keys: Vec<String> = (1..=USERS).map(|user| format!("k6/{user}/0")).collect();
    for key in &keys {
        client.delete(key.clone(), None).await.unwrap();
    }
    for key in &keys {
        wait_until(&format!("k6 to write {key}"), async || {
            let record = client.get(key.clone(), Consistency::Linearizable).await.unwrap();
            record.ok_or_else(|| k6.log_tail())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs k6"]
async fn no_request_of_k6_fails_in_a_failover_and_a_rebalance() {
    let spec = Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE);
    let mut cluster =
        Cluster::start_balanced(spec.broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)).await;
    let folder = tempfile::tempdir().unwrap();
    let summary = folder.path().join("summary.json");
    let export = format!("--summary-export={}", summary.display());
    let script = repository("examples/k6.js");
    // Without the last two options, k6 would listen on a fixed port, and report to its makers.
    let arguments = ["run", script.to_str().unwrap(), &export, "--quiet", "--address=", "--no-usage-report"];
    let mut k6 = Process::new("k6", arguments, &folder.path().join("k6.log"));
    k6.binary = "k6".into();
    k6.environment.push(("EVENKEEL_GATEWAY".into(), gateways_of(&cluster).into()));
    k6.restart();

    wait_for_every_user(&cluster, &k6).await;
    cluster.lose_and_return(1).await;
    cluster.rebalance_until_balanced().await;
    wait_for_every_user(&cluster, &k6).await;
    assert!(k6.is_running(), "k6 has missed a part of this: {}", k6.log_tail());
    k6.signal(Signal::INT);
    k6.ended().await;

    let summary: Value = serde_json::from_slice(&std::fs::read(summary).unwrap()).unwrap();
    assert_eq!(summary["metrics"]["failed_requests"]["count"], 0, "{}", k6.log_tail());
}
