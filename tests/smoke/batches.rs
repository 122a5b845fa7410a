//! Batches over HTTP, and co-location.

use std::time::Duration;

use evenkeel_client::v1::Consistency;
use evenkeel_client::{ListQuery, WatchQuery};
use evenkeel_harness::{Cluster, Spec, command, send, wait_until};
use evenkeel_protocol::partition_of;
use http::Method;
use serde_json::{Value, json};

async fn batch(cluster: &Cluster, operations: Value) -> (u16, Value) {
    let headers = [("content-type", "application/json"), ("idempotency-key", "once")];
    let body = json!({"operations": operations}).to_string();
    let response = send(Method::POST, &cluster.api("/v2/batch"), &headers, body).await.unwrap();
    (response.status.as_u16(), response.json())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_spans_colocated_keys_and_applies_whole_and_once() {
    let mut cluster = Cluster::start(Spec::new(1, 12).gateways(2)).await;
    cluster.wait_for_version("0.5").await;
    let order = json!([
        {"increment": {"key": "orders/42/total", "by": 7}},
        {"put": {"key": "orders/42/lines/1", "value": "tea", "ifAbsent": true}},
        {"check": {"key": "orders/42/closed", "ifAbsent": true}},
    ]);
    let (status, refused) = batch(&cluster, order.clone()).await;
    assert!(status == 400 && refused.to_string().contains("evenkeel colocate add"), "{refused}");
    assert_eq!(command(&cluster, "colocate add orders/").await.0, 0);
    let first = batch(&cluster, order.clone()).await;
    assert_eq!(first.1["results"][0]["value"], "7", "{first:?}");
    cluster.kill(0);
    cluster.restart(0);
    assert_eq!(cluster.client_of(1).increment("orders/42/total", 1, None).await.unwrap(), 8);
    assert_eq!(batch(&cluster, order).await, first);

    for (second, status, reason) in [
        (json!({"increment": {"key": "orders/42/lines/1"}}), 409, "NOT_A_NUMBER"),
        (json!({"increment": {"key": "orders/42/total", "by": i64::MAX}}), 409, "OVERFLOW"),
        (json!({"touch": {"key": "orders/42/none"}}), 412, "PRECONDITION_FAILED"),
        (json!({"put": {"key": "orders/42", "value": "", "ttlMs": 0}}), 400, "BAD_TTL"),
        (json!({"put": {"key": "orders/42", "value": "", "ttl": 5}}), 400, "BAD_BODY"),
        (json!({"append": {"key": "orders/42"}}), 400, "BAD_BODY"),
    ] {
        let refused = batch(&cluster, json!([{"increment": {"key": "orders/42/total"}}, second])).await;
        assert_eq!((refused.0, &refused.1["reason"]), (status, &json!(reason)), "{refused:?}");
    }
    assert_eq!(command(&cluster, "increment orders/42/total --by -3").await, (0, "5\n".to_owned()));

    cluster.client().put("used/a", "", None).await.unwrap();
    for (prefix, reason) in
        [("used/", "PREFIX_NOT_EMPTY"), ("orders/1/", "PREFIX_OVERLAPS"), ("", "BAD_COLOCATION")]
    {
        assert_eq!(cluster.client().colocate(prefix, 1).await.unwrap_err().refusal().unwrap().reason, reason);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_colocated_group_is_listed_and_watched_while_another_partition_is_down() {
    let mut spec = Spec::new(2, 4);
    spec.replication_factor = 1;
    let mut cluster = Cluster::start(spec).await;
    cluster.wait_for_version("0.5").await;
    let client = cluster.client();
    client.colocate("orders/", 1).await.unwrap();
    client.put("orders/42/a", "", None).await.unwrap();
    let list = async || {
        client.list(ListQuery { prefix: "orders/42/".into(), ..ListQuery::default() }).await.unwrap()
    };
    let [at] = list().await.positions[..] else { panic!("several partitions were read") };
    let leaders = evenkeel_harness::leaders(&cluster.topology().await);
    cluster.kill(1 - leaders[&at.partition_id] as usize);
    assert_eq!(list().await.records.len(), 1);
    let mut watch =
        client.watch(WatchQuery { prefix: "orders/42/".into(), ..WatchQuery::default() }).await.unwrap();
    client.put("orders/42/b", "", None).await.unwrap();
    assert_eq!(watch.next_change().await.unwrap().record.unwrap().key, "orders/42/b");
    assert!(watch.cursor().positions.keys().eq([&at.partition_id]), "{}", watch.cursor());
}

#[tokio::test(flavor = "multi_thread")]
async fn touches_that_a_doubling_has_parted_are_refused_and_renew_nothing() {
    const TTL_MS: u64 = 3_600_000;
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    let key_in = |id| (0..).map(|n| format!("k{n}")).find(|key| partition_of(key.as_bytes(), 2).0 == id);
    let keys = [1, 2].map(|id| key_in(id).unwrap());
    for key in &keys {
        client.put_with_ttl(key.clone(), "", Duration::from_millis(TTL_MS)).await.unwrap();
    }
    cluster.wait_for_map("the map", |_| true).await;
    cluster.changes_api(0).apply(&json!({"partitions": 2})).await;
    let age_ms = async |key: &str| {
        let record = client.get_with_ttl(key.to_owned(), Consistency::Linearizable).await.unwrap().unwrap();
        TTL_MS.saturating_sub(record.expires_in_ms)
    };
    for key in &keys {
        wait_until("the record to age", async || match age_ms(key).await {
            2_000.. => Ok(()),
            age => Err(format!("{age} ms")),
        })
        .await;
    }

    let touches = keys.each_ref().map(|key| json!({"touch": {"key": key}}));
    let (status, refused) = batch(&cluster, json!(touches)).await;
    assert_eq!((status, &refused["reason"]), (400, &json!("SEVERAL_PARTITIONS")), "{refused}");
    for key in &keys {
        assert!(age_ms(key).await >= 1_500, "{key} was renewed");
    }
}
