//! Watch cursors, page tokens and list positions.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use evenkeel_client::{Client, ClientError, Cursor, ListQuery, Watch, WatchQuery};
use evenkeel_harness::{Cluster, Spec, WAIT_TIMEOUT, cli, http, until_printed};
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{Consistency, Record};
use evenkeel_protocol::v3::WatchRequest;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use tokio::time::timeout;
use tonic::Code;

use super::revisions::{restored, start_with_uuid};

/// Watches over HTTP, and returns the first event id.
async fn first_event_id(cluster: &Cluster, after: &str) -> Result<String, StatusCode> {
    let client =
        hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let request = http::Request::get(cluster.api("/v2/records"))
        .header("accept", "text/event-stream")
        .header("last-event-id", after);
    let read = async {
        let mut response = client.request(request.body(Empty::new()).unwrap()).await.unwrap();
        let mut text = String::new();
        while response.status() == StatusCode::OK {
            let piece = response.frame().await.unwrap().unwrap().into_data().unwrap();
            text.push_str(std::str::from_utf8(&piece).unwrap());
            if let Some((id, _)) = text.split_once("\nid: ").and_then(|(_, rest)| rest.split_once('\n')) {
                return Ok(id.to_owned());
            }
        }
        Err(response.status())
    };
    timeout(WAIT_TIMEOUT, read).await.unwrap()
}

async fn fill(client: &Client) {
    for number in 0..10 {
        client.put(format!("k{number}"), "old", None).await.unwrap();
    }
}

fn page_after(page_token: Bytes) -> ListQuery {
    ListQuery { page_size: 3, page_token, ..ListQuery::default() }
}

/// The next change, or the error that ends the watch.
async fn next_change(watch: &mut Watch) -> Result<Record, ClientError> {
    let next = async {
        loop {
            if let Some(event) = watch.next().await?.events.into_iter().next() {
                return Ok(event.record.unwrap());
            }
        }
    };
    timeout(WAIT_TIMEOUT, next).await.unwrap()
}

fn assert_out_of_range(error: &ClientError) {
    let refusal = error.refusal().unwrap_or_else(|| panic!("{error}"));
    assert_eq!((refusal.code, &*refusal.reason), (Code::OutOfRange, "POSITION_NOT_AVAILABLE"), "{error}");
    assert!(refusal.metadata.contains_key("cluster_uuid"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paginated_copy_misses_and_revives_nothing() {
    let (cluster, uuid) = start_with_uuid(Spec::new(3, 4)).await;
    let client = cluster.client();
    fill(&client).await;
    client.put("gone", "before the list", None).await.unwrap();
    client.delete("gone", None).await.unwrap();

    let mut page = client.list(page_after(Bytes::new())).await.unwrap();
    let cursor = Cursor::of_list(&page).unwrap();
    assert_eq!((cursor.cluster, cursor.positions.len()), (Some(uuid), 4));
    // Changes to keys that have been listed, and to keys that have not.
    for key in ["a", "k0", "k8", "z"] {
        client.put(key, "new", None).await.unwrap();
    }
    for key in ["k1", "k9"] {
        client.delete(key, None).await.unwrap();
    }
    let mut copy = BTreeMap::new();
    loop {
        copy.extend(page.records.into_iter().map(|record| (record.key.clone(), record)));
        if page.next_page_token.is_empty() {
            break;
        }
        page = client.list(page_after(page.next_page_token)).await.unwrap();
        assert_eq!(Cursor::of_list(&page).as_ref(), Some(&cursor));
    }

    let mut watch = client.watch_from(cursor, WatchQuery::default()).await.unwrap();
    let mut changed = Vec::new();
    while changed.len() < 6 {
        for event in timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap().events {
            let (kind, record) = (event.kind(), event.record.unwrap());
            changed.push(record.key.clone());
            match kind {
                Kind::Delete => copy.remove(&record.key),
                _ => copy.insert(record.key.clone(), record),
            };
        }
    }
    changed.sort();
    assert_eq!(changed, ["a", "k0", "k1", "k8", "k9", "z"]);
    assert_eq!(
        copy.into_values().collect::<Vec<_>>(),
        client.list(ListQuery::default()).await.unwrap().records
    );

    let stale = ListQuery { consistency: Consistency::Stale, ..page_after(Bytes::new()) };
    assert_eq!(Cursor::of_list(&client.list(stale).await.unwrap()), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn positions_have_one_form_in_http_and_the_cli() {
    let (cluster, uuid) = start_with_uuid(Spec::new(1, 2)).await;
    let client = cluster.client();
    fill(&client).await;
    let page = http(Method::GET, &cluster.api("/v2/records")).await.unwrap().json();
    let over_http = page["positions"].as_str().unwrap();
    let listed = cli(&cluster, &["list", "--positions", "--output", "json"]).await;
    let lines: Vec<Value> =
        serde_json::Deserializer::from_slice(&listed.stdout).into_iter().flatten().collect();
    assert_eq!(lines.len(), 11, "{listed:?}");
    client.put("later", "v", None).await.unwrap();
    for positions in [over_http, lines[10]["positions"].as_str().unwrap()] {
        let id: Cursor = first_event_id(&cluster, positions).await.unwrap().parse().unwrap();
        assert_eq!((id.cluster, id.positions.len()), (Some(uuid), 2));
        let mut watch = client.watch_from(positions.parse().unwrap(), WatchQuery::default()).await.unwrap();
        assert_eq!(next_change(&mut watch).await.unwrap().key, "later");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_from_before_a_restore_are_out_of_range() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let client = cluster.client();
    fill(&client).await;
    let token = client.list(page_after(Bytes::new())).await.unwrap().next_page_token;
    let cursor = client.watch(WatchQuery::default()).await.unwrap().cursor();
    let event_id = first_event_id(&cluster, "").await.unwrap();

    let (cluster, _) = restored(cluster).await;
    let client = cluster.client();
    // The old positions now exist here too.
    fill(&client).await;
    fill(&client).await;
    assert_out_of_range(&client.list(page_after(token.clone())).await.unwrap_err());
    assert_out_of_range(&client.watch_from(cursor.clone(), WatchQuery::default()).await.unwrap_err());
    assert_eq!(first_event_id(&cluster, &event_id).await, Err(StatusCode::GONE));
    let url = cluster.api(&format!("/v2/records?pageToken={}", URL_SAFE_NO_PAD.encode(&token)));
    assert_eq!(http(Method::GET, &url).await.unwrap().status, StatusCode::GONE);
    let refused = cli(&cluster, &["watch", "--from", &cursor.to_string()]).await;
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("are from cluster"), "{refused:?}");

    // What release 0.1.0 issued names no cluster, and is taken as it is.
    let unnamed = Cursor { cluster: None, ..cursor };
    first_event_id(&cluster, &unnamed.to_string()).await.unwrap();
    assert_eq!(client.list(page_after("\u{1}k2".into())).await.unwrap().records[0].key, "k3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_the_cluster_is_replaced() {
    let (mut cluster, old_uuid) = start_with_uuid(Spec::new(1, 1)).await;
    let client = cluster.client();
    // One stays at its gateway, and the client resumes the other.
    let mut at_gateway = cluster.watch(WatchRequest::default()).await.unwrap();
    assert_eq!(at_gateway.message().await.unwrap().unwrap().cluster_uuid, old_uuid.to_string());
    let mut resumed = client.watch(WatchQuery::default()).await.unwrap();

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_directory(0)).unwrap();
    cluster.restart(0);
    // A running gateway does not follow, so this watch never delivers the new cluster's changes.
    until_printed(&cluster, "health", "If you have started over with a new cluster, restart the gateway")
        .await;
    while let Ok(Some(message)) = timeout(WAIT_TIMEOUT, at_gateway.message()).await.unwrap() {
        assert_eq!(message.events, []);
    }
    assert_eq!(cluster.topology().await.cluster_uuid, old_uuid.to_string());

    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
    let is_new = |uuid: &str| !uuid.is_empty() && uuid != old_uuid.to_string();
    cluster.wait_for("a new cluster", |view| is_new(&view.cluster_uuid)).await;
    fill(&client).await;

    assert_out_of_range(&next_change(&mut resumed).await.unwrap_err());
}
