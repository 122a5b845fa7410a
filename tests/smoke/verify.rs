//! `evenkeel verify`.

use evenkeel_harness::{Cluster, Load, Spec, cli, http};
use http::Method;
use serde_json::{Value, json};

/// The exit code, and the result for each partition.
async fn verify(cluster: &Cluster, flags: &[&str]) -> (Option<i32>, Vec<Value>) {
    let output = cli(cluster, &[&["verify", "--output", "json"], flags].concat()).await;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(report["consistent"], output.status.success(), "{report}");
    assert!(!output.status.success() || output.stderr.is_empty(), "{output:?}");
    (output.status.code(), report["partitions"].as_array().unwrap().clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_replicas_have_equal_hashes() {
    let cluster = Cluster::start(Spec::new(3, 1)).await;
    let client = cluster.client();
    for number in 0..20 {
        client.put(format!("k{number}"), "v", None).await.unwrap();
    }
    let (code, results) = verify(&cluster, &[]).await;
    assert_eq!((code, results.len()), (Some(0), 2), "{results:?}");
    for (partition, result) in results.iter().enumerate() {
        assert_eq!((&result["partitionId"], &result["groups"]), (&json!(partition), &json!([[0, 1, 2]])));
    }
    let before = &results[1]["replicas"][0];
    assert_eq!(before["records"], 20);

    client.put("k7", "w", None).await.unwrap();
    let (code, results) = verify(&cluster, &["--partition", "1"]).await;
    assert_eq!((code, results.len()), (Some(0), 1));
    assert_ne!(results[0]["replicas"][0]["hash"], before["hash"]);

    let for_people = cli(&cluster, &["verify"]).await;
    let text = String::from_utf8_lossy(&for_people.stdout);
    assert!(text.contains("partition 1: consistent, 3 of 3 replicas hashed"), "{for_people:?}");
    assert_eq!(cli(&cluster, &["verify", "--partition", "2"]).await.status.code(), Some(1));
    let audit = http(Method::GET, &cluster.api("/cluster/v2/audit?limit=1")).await.unwrap().json();
    let entry = &audit["entries"][0];
    assert_eq!([&entry["action"], &entry["target"], &entry["outcome"]], ["verify", "partition 1", "started"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_agree_under_writes() {
    let cluster = Cluster::start(Spec::new(3, 3)).await;
    let client = cluster.client();
    let load = Load::with_retries(&client, 8);
    for _ in 0..3 {
        load.progress(100).await;
        let (code, results) = verify(&cluster, &[]).await;
        assert_eq!((code, results.len()), (Some(0), 4), "{results:?}");
    }
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_down_broker_is_reported_as_unverified() {
    let mut cluster = Cluster::start(Spec::new(3, 1)).await;
    cluster.client().put("k", "v", None).await.unwrap();
    cluster.kill(2);
    cluster.wait_until_failed_over(2).await;
    let (code, results) = verify(&cluster, &["--partition", "1"]).await;
    let result = &results[0];
    assert_eq!(
        (code, &result["verdict"], &result["groups"]),
        (Some(10), &json!("INCOMPLETE"), &json!([[0, 1]]))
    );
    assert_eq!(
        (&result["replicas"][2]["notVerified"], &result["quarantined"]),
        (&json!("UNREACHABLE"), &json!([]))
    );
    assert!(result["problems"][0].as_str().unwrap().starts_with("broker 2 cannot be reached"), "{result}");
}
