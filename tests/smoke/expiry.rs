//! TTLs, sessions and key locks, together with failovers, moves, exporters and backups.

use std::time::{Duration, Instant};

use evenkeel_client::v1::Consistency;
use evenkeel_client::{Client, Operation};
use evenkeel_harness::{Cluster, Spec, command, exported_lines, file_exporter, http, until_gone, wait_until};
use http::Method;
use serde_json::json;

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn a_ttl_outlasts_a_move_and_a_failover_and_its_end_is_exported() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(Spec::new(3, 1).broker("exporters", file_exporter(folder.path()))).await;
    cluster.wait_for_map("the map", |_| true).await;
    cluster.join(1).await;
    let (client, sent, ttl) = (cluster.client(), Instant::now(), Duration::from_secs(8));
    for (key, ttl) in [("brief", ttl), ("kept", ttl), ("long", HOUR)] {
        client.put_with_ttl(key, "1", ttl).await.unwrap();
    }
    client.put("kept", "2", None).await.unwrap();
    cluster.lose_and_return(0).await;
    cluster.changes_api(0).apply(&json!({"add": [3], "remove": [1]})).await;
    cluster.give(1, 3).await;
    until_gone(&client, "brief").await;
    assert!(sent.elapsed() >= ttl);
    let expired = wait_until("the export", async || {
        exported_lines(folder.path())
            .into_iter()
            .find(|line| line["type"] == "delete")
            .ok_or_else(String::new)
    })
    .await;
    assert_eq!((&expired["key"], &expired["expired"]), (&json!("brief"), &json!(true)));
    for (key, ttl) in [("long", Some("3600000")), ("kept", None)] {
        let found = http(Method::GET, &cluster.api(&format!("/v2/records/{key}"))).await.unwrap();
        assert_eq!((found.status.as_u16(), found.header("evenkeel-ttl-ms")), (200, ttl));
    }
    assert_eq!(command(&cluster, "verify").await.0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_ttls_and_rules_and_tokens_rise() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("backup.jsonl").display().to_string();
    let tokens = async |client: &Client| {
        let key_lock = client.lock_key("lock", HOUR, HOUR).await.unwrap().unwrap();
        [key_lock.token(), client.lock("lock").await.unwrap().token()]
    };
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let client = cluster.client();
    client.colocate("a/", 0).await.unwrap();
    client.put_with_ttl("a/1", "", HOUR).await.unwrap();
    // As if its clock were decades ahead of the next cluster's.
    client.raise_tokens(1 << 52).await.unwrap();
    assert_eq!(command(&cluster, &format!("backup {file}")).await.0, 0);
    let before = tokens(&client).await;
    drop(cluster);

    let cluster = Cluster::start(Spec::new(1, 5)).await;
    let (client, restored) = (cluster.client(), command(&cluster, &format!("restore {file}")).await);
    assert_eq!(restored.0, 0, "{restored:?}");
    assert_eq!(
        client.get_with_ttl("a/1", Consistency::Linearizable).await.unwrap().unwrap().ttl_ms,
        3_600_000
    );
    client.write((0..20).map(|number| Operation::delete(format!("a/{number}")))).await.unwrap();
    for (before, after) in before.into_iter().zip(tokens(&client).await) {
        assert!(1 << 52 < before && before < after && after < 1 << 53, "{before}, {after}");
    }
}
