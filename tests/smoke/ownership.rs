//! ESC's redistribution of ownership.

use evenkeel_harness::{Cluster, http, relaxed, replicas_per_broker, wait_until};
use http::Method;
use serde_json::json;

/// ESC's own example: two nodes have 300 configurations each, and a third is added.
#[tokio::test(flavor = "multi_thread")]
async fn escs_rebalance_gives_a_new_broker_its_share() {
    let mut cluster = Cluster::start(relaxed(2, 6)).await;
    let client = cluster.client();
    let keys = (1..=6).flat_map(|partition| {
        let keys = (0..).map(|number| format!("config-{number}"));
        keys.filter(move |key| evenkeel_protocol::partition_of(key.as_bytes(), 6).0 == partition).take(100)
    });
    futures::future::try_join_all(keys.map(|key| client.put(key, "v", None))).await.unwrap();
    cluster.join(1).await;
    cluster.changes_api(0).apply(&json!({"add": [2], "keepReplicas": true})).await;
    let ownership = cluster.api("/ESCManager/internal/ownership");
    wait_until("each broker to own 200 records", async || {
        let answer = http(Method::PUT, &format!("{ownership}/rebalance")).await?.text();
        let shown = http(Method::GET, &ownership).await?.json();
        let records =
            shown["brokers"].as_array().into_iter().flatten().map(|broker| broker["records"].as_u64());
        if records.eq([Some(200); 3]) { Ok(()) } else { Err(format!("{shown} after {answer}")) }
    })
    .await;
    cluster
        .wait_for_map("the new broker to have its replicas", |map| replicas_per_broker(map) == [4; 3])
        .await;
}
