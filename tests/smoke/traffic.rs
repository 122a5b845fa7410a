//! Who causes the load, and on which key.

use evenkeel_harness::{Cluster, READER, Scrape, Secured, relaxed, shell, wait_until};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{Consistency, GetRequest, Precondition, PutRequest};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::{self, StreamedRequest, StreamedRequests, WatchRequest};
use http::Method;
use serde_json::{Value, json};
use tonic::transport::Endpoint;
use tonic::{Code, Request};

const TRAFFIC: &str = "/cluster/v2/traffic";
const HOT: &str = "shop.hammered\u{1b}";

/// It fails if the key exists.
fn create(key: &str, value: &str) -> StreamedRequest {
    let precondition = Some(Precondition { condition: Some(Condition::MustNotExist(true)) });
    let put =
        BatchPut { key: key.to_owned().into(), value: value.to_owned().into(), precondition, ttl_ms: None };
    StreamedRequest { operations: vec![Operation::Put(put).into()], ..Default::default() }
}

fn by<T>(secured: &Secured, name: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let header = format!("Bearer {}", secured.token_text(name));
    request.metadata_mut().insert("authorization", header.parse().unwrap());
    request
}

/// Waits until the first gateway has counted so many requests and refusals of a caller, and at least these bytes.
async fn counted(cluster: &Cluster, secured: &Secured, caller: &str, expected: [f64; 2], bytes_min: f64) {
    wait_until("the counts of a caller", async || {
        let text = secured.http_as(READER, Method::GET, &cluster.monitoring("/metrics")).await?.text();
        assert!(!text.contains("hammered"), "a key is in the metrics");
        let scrape = Scrape::parse(&text);
        let [requests, refusals, bytes] = ["requests", "refusals", "bytes"]
            .map(|what| scrape.sum(&format!("evenkeel_gateway_caller_{what}_total"), &[("caller", caller)]));
        let is_right = [requests, refusals] == expected && bytes >= bytes_min;
        if is_right { Ok(()) } else { Err(format!("{caller}: {requests}, {refusals}, {bytes}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_path_counts_for_its_caller_and_key_and_another_gateway_names_them() {
    let secured = Secured::new().await;
    for (name, roles) in [
        ("by-stream", "write --prefix shop."),
        ("by-call", "write --prefix shop."),
        ("by-http", "write --prefix shop."),
        ("watcher", "read"),
        ("scraper", "metrics"),
    ] {
        secured.add_token(name, roles).await;
    }
    let cluster = Cluster::start(relaxed(1, 1).gateways(2).secured(&secured)).await;
    let value = "v".repeat(1_000);
    let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{}", cluster.ports.gateways[0][0]));
    let channel = secured.tls(None).grpc().channel(&endpoint.unwrap());
    let mut watcher = v3::records_client::RecordsClient::new(channel.clone());
    let mut watch =
        watcher.watch(by(&secured, "watcher", WatchRequest::default())).await.unwrap().into_inner();
    watch.message().await.unwrap();

    let mut calls = RecordsClient::new(channel.clone());
    let put =
        |key: &'static str| PutRequest { key: key.into(), value: value.clone().into(), ..Default::default() };
    calls.put(by(&secured, "by-call", put(HOT))).await.unwrap();
    let url = cluster.api("/v2/records/shop.hammered%1B");
    let mut requests = vec![create("foreign", "")];
    requests.extend((0..5).map(|cold| create(&format!("shop.{cold}"), "")));
    for _ in 0..6 {
        let get = GetRequest { key: HOT.into(), ..Default::default() };
        calls.get(by(&secured, "by-call", get.clone())).await.unwrap();
        assert_eq!(secured.http_as("by-http", Method::GET, &url).await.unwrap().status, 200);
        let get = Some(GetRequest { consistency: Consistency::Stale.into(), ..get });
        requests.extend([StreamedRequest { get, ..Default::default() }, create(HOT, &value)]);
    }
    requests.iter_mut().zip(1..).for_each(|(request, tag)| request.tag = tag);
    let requests = by(&secured, "by-stream", futures::stream::iter([StreamedRequests { requests }]));
    let mut responses = RequestsClient::new(channel).stream(requests).await.unwrap().into_inner();
    while responses.message().await.unwrap().is_some() {}
    let refused = calls.put(by(&secured, "by-call", put("foreign"))).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    for name in ["by-http", "scraper"] {
        let response = secured.http_as(name, Method::GET, &cluster.api(TRAFFIC)).await.unwrap();
        assert_eq!(response.status, 403, "{name} may not read every key");
    }

    let [grpc, api, _] = cluster.ports.gateways[1];
    let traffic = wait_until("the second gateway to learn of the requests", async || {
        let url = format!("https://127.0.0.1:{api}{TRAFFIC}");
        let traffic: Value = secured.http_as(READER, Method::GET, &url).await?.json();
        let is_known = traffic["complete"] == true && traffic["keys"][0]["share"] == 25.0 / 30.0;
        if is_known { Ok(traffic) } else { Err(traffic.to_string()) }
    })
    .await;
    assert_eq!((&traffic["keys"][0]["key"], &traffic["keys"][1]), (&json!(HOT), &Value::Null));
    let mut top = shell("evenkeel top --once --interval 100ms --partitions 20 2>&1");
    top.env("EVENKEEL_GATEWAY", format!("127.0.0.1:{grpc}")).env("EVENKEEL_CA", secured.path("ca.crt"));
    let top = top.env("EVENKEEL_TOKEN_FILE", secured.path("reader.token")).output().await.unwrap();
    let screen = String::from_utf8(top.stdout).unwrap();
    assert!(screen.contains("by-stream") && screen.contains("shop.hammered\\"), "{screen}");

    counted(&cluster, &secured, "by-call", [8.0, 1.0], 8_000.0).await;
    counted(&cluster, &secured, "by-stream", [18.0, 1.0], 12_000.0).await;
    counted(&cluster, &secured, "by-http", [7.0, 1.0], 6_000.0).await;
    counted(&cluster, &secured, "scraper", [1.0, 1.0], 0.0).await;
    counted(&cluster, &secured, "watcher", [0.0, 0.0], 1_000.0).await;
}
