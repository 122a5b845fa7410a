//! Camunda's Python SDK, unmodified. It raises on a missing field or an unknown enum value.

use std::path::PathBuf;

use evenkeel_harness::{Cluster, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec, WAIT_TIMEOUT, http, wait_until};
use http::Method;
use serde_json::{Value, json};
use tokio::process::Command;

use super::python::{file, python_with};

/// An interpreter with one major version of the SDK.
struct Sdk(PathBuf);

impl Sdk {
    fn version(major: u32) -> Self {
        Self(python_with(&format!("requirements-camunda-{major}.txt")))
    }

    /// What a method of `CamundaClient` returned, or the API error that it `raised`.
    async fn call(&self, cluster: &Cluster, method: &str, arguments: Value) -> Value {
        let run = Command::new(&self.0)
            .arg(file("camunda_sdk.py"))
            .args([&cluster.api(""), method, &arguments.to_string()])
            .env("no_proxy", "127.0.0.1")
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap();
        assert!(output.status.success(), "{method}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python 3.15 with venv, and PyPI"]
async fn camundas_sdk_reads_the_topology() {
    let sdks = [9, 10].map(Sdk::version);
    let mut cluster = Cluster::start(Spec::new(3, 3)).await;
    let uuid = cluster.topology().await.cluster_uuid;
    for brokers in [3, 2] {
        if brokers == 2 {
            cluster.kill(1);
            cluster.wait_until_failed_over(1).await;
        }
        for sdk in &sdks {
            let parsed = wait_until("the SDK to show what the gateway sends", async || {
                let parsed = sdk.call(&cluster, "get_topology", json!({})).await;
                let sent = http(Method::GET, &cluster.api("/v2/topology")).await?.json();
                let agree = parsed == sent && sent["brokers"].as_array().unwrap().len() == brokers;
                if agree { Ok(parsed) } else { Err(format!("{parsed} and {sent}")) }
            })
            .await;
            assert_eq!(parsed["clusterId"], uuid);
            assert_eq!(parsed["lastCompletedChangeId"], "-1");
            assert_eq!(parsed["brokers"][brokers - 1]["brokerId"], "2");
            assert_eq!(parsed["brokers"][0]["partitions"][0]["state"], "active");
        }
    }
}

/// Version 9 has no methods for it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python 3.15 with venv, and PyPI"]
async fn camundas_sdk_rebalances() {
    const TRIGGER: &str = "trigger_cluster_rebalance";
    let sdk = Sdk::version(10);
    let spec = Spec::new(3, 3)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let cluster = Cluster::start_balanced(spec).await;
    cluster.give(1, 1).await;
    let balance = async || sdk.call(&cluster, "get_cluster_rebalance", json!({})).await;
    assert_eq!(balance().await["state"], "UNBALANCED");

    let plan = sdk.call(&cluster, TRIGGER, json!({"dry_run": true})).await;
    assert_eq!(plan["runningRebalance"]["dryRun"], true, "{plan}");
    assert_eq!(plan["runningRebalance"]["partitions"][0]["desiredLeader"], "0", "{plan}");

    let refused = sdk.call(&cluster, TRIGGER, json!({"data": {"replication_timeout": "soon"}})).await;
    assert_eq!(refused["raised"], "BadRequestError", "{refused}");
    assert!(refused["problem"]["detail"].as_str().unwrap().contains("replicationTimeout"), "{refused}");

    let settings = json!({
        "replication_lag_threshold": 8_388_608,
        "replication_timeout": "PT30S",
        "max_transfer_attempts": 5,
        "leader_wait_timeout": "PT1M",
    });
    let started = sdk.call(&cluster, TRIGGER, json!({"data": settings})).await;
    let id = started["runningRebalance"]["rebalanceId"].as_u64().unwrap_or_else(|| panic!("{started}"));
    cluster.rebalance_api(0).finished(id).await;
    let balanced = balance().await;
    let run = &balanced["lastCompletedRebalance"];
    assert_eq!((&run["rebalanceId"], &run["result"]), (&json!(id), &json!("COMPLETED")), "{balanced}");
    assert_eq!(run["partitions"][0]["result"], "TRANSFERRED", "{balanced}");
    assert_eq!(balanced["state"], "BALANCED", "{balanced}");

    assert_eq!(sdk.call(&cluster, "cancel_cluster_rebalance", json!({})).await, json!({"wasRunning": false}));
}
