//! What a real Prometheus shows about requests is what their callers saw, through an outage.

use std::collections::BTreeMap;

use evenkeel_harness::{
    Cluster, RELAXED_LEASE, Spec, WAIT_TIMEOUT, all_led, file_exporter, raw_http2, reserve_ports, send,
    wait_until,
};
use evenkeel_protocol::v1::{GetRequest, PutRequest};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::v3::{
    StreamedRequest, StreamedRequests, WatchRequest, batch_operation, streamed_response,
};
use futures::future::join_all;
use futures::{StreamExt, stream};
use http::Method;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use super::dashboard::{COUNTER_FUNCTIONS, queries};
use super::live::with_variables;
use super::prometheus::Prometheus;
use super::promql::selectors;
use super::rules::EXPORTED_WITH_TLS;

/// The methods that only the test calls. The harness asks for the topology too.
const METHODS: &str = r#"method=~"Put|Get|Delete|Watch|WriteStream""#;

/// The method and the status of each request, as its caller saw it.
#[derive(Default)]
struct Tally(Vec<(&'static str, String)>);

impl Tally {
    fn add(&mut self, method: &'static str, code: Code) {
        let letters = format!("{code:?}");
        let spaced = letters.chars().flat_map(|c| c.is_uppercase().then_some('_').into_iter().chain([c]));
        self.0.push((method, spaced.skip(1).collect::<String>().to_uppercase()));
    }

    fn call<T>(&mut self, method: &'static str, result: Result<T, Status>) -> Option<T> {
        self.add(method, result.as_ref().map_or_else(Status::code, |_| Code::Ok));
        result.ok()
    }

    /// How many there are under each key.
    fn by(&self, key: impl Fn(&str, &str) -> Option<String>) -> BTreeMap<String, f64> {
        let mut counts = BTreeMap::new();
        for key in self.0.iter().filter_map(|(method, status)| key(method, status)) {
            *counts.entry(key).or_default() += 1.0;
        }
        counts
    }
}

/// The series above 0, by the values of these labels.
async fn shown(
    prometheus: &Prometheus,
    query: &str,
    labels: &[&str],
) -> Result<BTreeMap<String, f64>, String> {
    let samples = prometheus.query(&format!("({query}) > 0")).await?;
    let key = |of: &serde_json::Value| {
        labels.iter().map(|label| of[label].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    Ok(samples.iter().map(|(of, value)| (key(of), *value)).collect())
}

/// A rate misses what a counter has counted when it is first scraped.
async fn every_rated_counter_exists(prometheus: &Prometheus) {
    let mut asked: Vec<String> = queries().iter().map(|(_, query)| with_variables(query)).collect();
    let alerts = prometheus.rules().await.unwrap().into_iter().filter(|rule| rule["type"] == "alerting");
    asked.extend(alerts.map(|alert| alert["query"].as_str().unwrap().to_owned()));
    let rated = asked.iter().flat_map(|query| selectors(query)).filter(|selector| {
        selector.function.as_deref().is_some_and(|name| COUNTER_FUNCTIONS.contains(&name))
            && !EXPORTED_WITH_TLS.contains(&selector.metric.as_str())
    });
    let mut missing: Vec<String> = rated.map(|selector| format!("absent({})", selector.query())).collect();
    assert!(missing.len() > 40, "only {} rates were found", missing.len());
    // Also on the replicas that have never won an election, or missed a heartbeat.
    for metric in ["evenkeel_elections_won_total", "atomix_heartbeat_miss_count_total"] {
        missing.push(format!("atomix_role unless {metric}"));
    }
    for query in missing {
        wait_until(&format!("no {query}"), async || {
            let found = prometheus.query(&query).await?;
            if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }
}

/// Makes calls over gRPC and HTTP at once, some of them wrong.
async fn make_calls(cluster: &Cluster, tally: &mut Tally) {
    let keys = || ["a", "b", "c", ""].into_iter();
    let puts = keys().map(|key| async move {
        cluster.records().put(PutRequest { key: key.into(), ..Default::default() }).await
    });
    let gets = keys().map(|key| async move {
        cluster.records().get(GetRequest { key: key.into(), ..Default::default() }).await
    });
    let over_http = [
        ("Put", Method::PUT, "a", ("accept", "*/*")),
        ("Put", Method::PUT, "a?unknown=1", ("accept", "*/*")),
        ("Put", Method::PUT, "a", ("host", "another.example.net")),
        ("Get", Method::GET, "missing", ("accept", "*/*")),
        ("Delete", Method::DELETE, "a", ("accept", "*/*")),
    ];
    let over_http = over_http.map(|(name, method, key, header)| async move {
        let url = cluster.api(&format!("/v2/records/{key}"));
        (name, send(method, &url, &[header], String::new()).await.unwrap())
    });
    let (puts, gets, over_http) = tokio::join!(join_all(puts), join_all(gets), join_all(over_http));
    for put in puts {
        tally.call("Put", put);
    }
    for get in gets {
        tally.call("Get", get);
    }
    for (name, response) in over_http {
        let code = match response.status.as_u16() {
            200 | 201 | 404 => Code::Ok,
            400 => Code::InvalidArgument,
            403 => Code::PermissionDenied,
            429 => Code::ResourceExhausted,
            503 => Code::Unavailable,
            504 => Code::Unknown,
            _ => panic!("{response:?}"),
        };
        tally.add(name, code);
    }
}

/// Sends a request over each protocol and hangs up, while the gateway cannot respond.
async fn abandon_calls(cluster: &mut Cluster, tally: &mut Tally) -> TcpStream {
    let [grpc, api, _] = cluster.ports.gateways[0];
    cluster.gateways[0].signal(Signal::STOP);
    cluster.gateways[0].wait_until_stopped();
    let mut over_http = TcpStream::connect(("127.0.0.1", api)).await.unwrap();
    over_http.write_all(b"DELETE /v2/records/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    drop(over_http);

    let path = b"/evenkeel.v1.Records/Delete";
    // In HPACK: POST, http, and the path.
    let fields = [&[0x83, 0x86, 4, path.len() as u8][..], path].concat();
    let (headers, cancel) =
        ([0, 0, fields.len() as u8, 1, 4, 0, 0, 0, 1], [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8]);
    let mut over_grpc = raw_http2::connect(grpc).await.unwrap();
    over_grpc.write_all(&[&headers[..], &fields, &cancel].concat()).await.unwrap();
    cluster.gateways[0].signal(Signal::CONT);
    tally.add("Delete", Code::Cancelled);
    tally.add("Delete", Code::Cancelled);
    over_grpc
}

/// A watch over HTTP that has begun.
async fn event_stream(cluster: &Cluster) -> TcpStream {
    const REQUEST: &[u8] =
        b"GET /v2/records HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n";
    let mut events = TcpStream::connect(("127.0.0.1", cluster.ports.gateways[0][1])).await.unwrap();
    events.write_all(REQUEST).await.unwrap();
    let mut status = [0; 12];
    events.read_exact(&mut status).await.unwrap();
    assert!(status.ends_with(b"200"), "{}", String::from_utf8_lossy(&status));
    events
}

async fn error_of<T>(mut stream: Streaming<T>) -> Code {
    let ended = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "the stream has ended without an error"),
                Err(status) => return status.code(),
            }
        }
    };
    timeout(WAIT_TIMEOUT, ended).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus"]
async fn prometheus_counts_what_callers_saw_through_an_outage() {
    let folder = tempfile::tempdir().unwrap();
    let spec = Spec::new(3, 1).broker("raft.lease", RELAXED_LEASE).gateway("routing.park_timeout", "3s");
    let mut cluster = Cluster::start_balanced(spec.broker("exporters", file_exporter(folder.path()))).await;
    let [port] = reserve_ports();
    let prometheus = Prometheus::start(folder.path(), port, &cluster.ports).await;
    every_rated_counter_exists(&prometheus).await;

    let mut tally = Tally::default();
    make_calls(&cluster, &mut tally).await;
    drop(tally.call("Watch", cluster.watch(WatchRequest::default()).await));
    let watch = cluster.watch(WatchRequest::default()).await.unwrap();
    let mut events = event_stream(&cluster).await;
    let writes = [(1, "a"), (2, "b"), (3, "")].map(|(tag, key)| {
        let put = batch_operation::Operation::Put(BatchPut { key: key.into(), ..Default::default() });
        StreamedRequest { tag, operations: vec![put.into()], ..Default::default() }
    });
    let (mut unanswered, writes) = (writes.len(), StreamedRequests { requests: writes.into() });
    let writes = stream::iter([writes]).chain(stream::pending());
    let mut results = RequestsClient::new(cluster.channel(0)).stream(writes).await.unwrap().into_inner();
    while unanswered > 0 {
        for response in results.message().await.unwrap().unwrap().responses {
            unanswered -= 1;
            // Metrics count a write on a stream under this method.
            match response.result.unwrap() {
                streamed_response::Result::Written(_) => tally.add("WriteStream", Code::Ok),
                streamed_response::Result::Error(error) => tally.add("WriteStream", error.code.into()),
                other => panic!("{other:?} answers no write"),
            }
        }
    }

    cluster.kill(1);
    cluster.kill(2);
    make_calls(&cluster, &mut tally).await;
    tally.add("Watch", error_of(watch).await);
    tally.add("WriteStream", error_of(results).await);
    let mut text = String::new();
    timeout(WAIT_TIMEOUT, events.read_to_string(&mut text)).await.unwrap().unwrap();
    assert!(text.contains("event: error") && text.contains("NO_LEADER"), "{text}");
    tally.add("Watch", Code::Unavailable);
    make_calls(&cluster, &mut tally).await;
    let _open = abandon_calls(&mut cluster, &mut tally).await;

    cluster.restart(1);
    cluster.restart(2);
    cluster.wait_for("all brokers and a leader", all_led).await;
    make_calls(&cluster, &mut tally).await;

    let failures = tally.by(|_, status| (status != "OK").then(|| status.to_owned()));
    assert!(failures["UNAVAILABLE"] >= 12.0, "there was no outage: {failures:?}");
    let grown = |series: &str| format!("max_over_time({series}[1h]) - min_over_time({series}[1h])");
    let comparisons = [
        (
            format!("evenkeel_gateway_requests_total{{{METHODS}}}"),
            &["method", "status"][..],
            tally.by(|method, status| Some(format!("{method} {status}"))),
        ),
        (grown("evenkeel_gateway_failed_requests_total"), &["status"][..], failures.clone()),
        (
            grown(&format!("evenkeel_gateway_request_seconds_count{{{METHODS}}}")),
            &["method"][..],
            tally.by(|method, _| Some(method.to_owned())),
        ),
    ];
    for (query, labels, seen) in comparisons {
        wait_until(&format!("{query} to be {seen:?}"), async || {
            let shown = shown(&prometheus, &query, labels).await?;
            if shown == seen { Ok(()) } else { Err(format!("{shown:?}")) }
        })
        .await;
    }
    let (_, panel) = queries().into_iter().find(|(title, _)| title.ends_with("Failed requests")).unwrap();
    let lines = shown(&prometheus, &with_variables(&panel), &["status"]).await.unwrap();
    assert!(lines.keys().eq(failures.keys()), "the panel shows {lines:?}, and callers saw {failures:?}");
}
