//! Traces: the path of a request through gateway, leader and followers, as a collector receives it.

use std::collections::BTreeSet;

use evenkeel_harness::{ADMIN, Cluster, RELAXED_LEASE, Secured, Spec, evenkeel_with, send, wait_until};
use evenkeel_test_support::collector::{Collector, Span};
use http::Method;

const CALLER: &str = "b7ad6b7169203331";

/// A separate trace for each letter.
fn trace_id(letter: char) -> String {
    letter.to_string().repeat(32)
}

fn traceparent(letter: char, flags: &str) -> String {
    format!("00-{}-{CALLER}-{flags}", trace_id(letter))
}

async fn traced_cluster(sample_ratio: f64) -> (Collector, Cluster) {
    let (collector, at) = Collector::start().await.unwrap();
    let endpoint = format!("http://{at}");
    let spec = Spec::new(3, 2)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("traces.endpoint", endpoint.clone())
        .gateway("traces.endpoint", endpoint)
        .gateway("traces.sample_ratio", sample_ratio);
    (collector, Cluster::start_balanced(spec).await)
}

async fn spans(collector: &Collector, trace_id: &str, count: usize) -> Vec<Span> {
    wait_until(&format!("{count} spans of trace {trace_id}"), async || {
        let spans = collector.trace(trace_id);
        if spans.len() >= count { Ok(()) } else { Err(format!("{spans:#?}")) }
    })
    .await;
    collector.trace(trace_id)
}

/// The spans with this name whose parent is this one.
fn below<'a>(spans: &'a [Span], parent: &str, name: &str) -> Vec<&'a Span> {
    spans.iter().filter(|span| span.parent == parent && span.name == name).collect()
}

/// Whether these are the gateway's span below the caller's, the leader's below that, and the followers' below
/// the leader's; and nothing else.
fn is_one_write(spans: &[Span], parent: &str, name: &str) -> bool {
    let [gateway] = below(spans, parent, name)[..] else { return false };
    let [leader] = below(spans, &gateway.span_id, "lead")[..] else { return false };
    let mut of_brokers = below(spans, &leader.span_id, "follow");
    of_brokers.push(leader);
    let brokers: BTreeSet<&str> = of_brokers.iter().map(|span| span.instance.as_str()).collect();
    spans.len() == 4
        && gateway.service == "evenkeel-gateway"
        && of_brokers.iter().all(|span| span.service == "evenkeel-broker")
        && brokers == ["0", "1", "2"].into()
        && gateway.began <= leader.began
        && leader.ended <= gateway.ended
}

/// Whether the gateway's span is below the caller's, and one span of a broker's stream below that.
fn is_one_read(spans: &[Span], name: &str, stream: &str) -> bool {
    let [gateway] = below(spans, CALLER, name)[..] else { return false };
    below(spans, &gateway.span_id, stream).len() == 1
}

/// Does the same in one trace after another until the spans of one are right: a request that nobody answers
/// for seconds is sent again, and leaves more spans.
async fn until_right(
    collector: &Collector,
    traces: &str,
    act: impl AsyncFn(char),
    count: usize,
    is_right: impl Fn(&[Span]) -> bool,
) {
    let mut wrong = Vec::new();
    for trace in traces.chars() {
        act(trace).await;
        let spans = spans(collector, &trace_id(trace), count).await;
        if is_right(&spans) {
            return;
        }
        wrong.push(spans);
    }
    panic!("{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_write_is_one_trace_to_every_follower() {
    let (collector, cluster) = traced_cluster(0.0).await;
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);

    // A caller that does not sample leaves no trace, nor does one that has none.
    let url = cluster.api("/v2/records/a");
    let put = async |headers: &[(&str, &str)]| {
        let response = send(Method::PUT, &url, headers, "1".to_owned()).await.unwrap();
        assert!(response.status.is_success(), "{}", response.text());
    };
    put(&[]).await;
    put(&[("traceparent", traceparent('c', "00").as_str())]).await;
    put(&[("traceparent", "no trace")]).await;

    let over_http = async |trace: char| put(&[("traceparent", traceparent(trace, "01").as_str())]).await;
    let is_put = |spans: &[Span]| is_one_write(spans, CALLER, "PUT /v2/records/{*key}");
    until_right(&collector, "a1", over_http, 4, is_put).await;

    // The command line takes part in the trace that it is run in, and gRPC carries it on.
    let command_line = async |trace: char, words: &[&str]| {
        let environment = [("TRACEPARENT", traceparent(trace, "01"))];
        let words = words.iter().copied().chain(["--gateway", gateway.as_str()]);
        let output = evenkeel_with(&environment, words).await;
        assert!(output.status.success(), "{output:?}");
        output.stdout
    };
    let over_grpc = async |trace: char| drop(command_line(trace, &["put", "b", "2"]).await);
    let is_put = |spans: &[Span]| is_one_write(spans, CALLER, "evenkeel.v1.Records/Put");
    until_right(&collector, "b2", over_grpc, 4, is_put).await;

    let read = async |trace: char| assert_eq!(command_line(trace, &["get", "b"]).await, b"2");
    let is_get =
        |spans: &[Span]| is_one_read(spans, "evenkeel.v2.Records/Get", "evenkeel.internal.v1.Broker/Gets");
    until_right(&collector, "d3", read, 2, is_get).await;

    // One partition, so one broker is asked.
    let list = async |trace: char| {
        let (url, parent) = (cluster.api("/v2/records?partition=1"), traceparent(trace, "01"));
        let response = send(Method::GET, &url, &[("traceparent", &parent)], String::new()).await.unwrap();
        assert!(response.status.is_success(), "{}", response.text());
    };
    let is_list = |spans: &[Span]| is_one_read(spans, "GET /v2/records", "evenkeel.internal.v1.Broker/Lists");
    until_right(&collector, "e4", list, 2, is_list).await;

    let known: Vec<String> = "a1b2d3e4".chars().map(trace_id).collect();
    let others: Vec<_> =
        collector.spans().into_iter().filter(|span| !known.contains(&span.trace_id)).collect();
    assert_eq!(others, [], "not sampled");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_streamed_write_has_its_own_trace() {
    let (collector, cluster) = traced_cluster(1.0).await;
    let client = cluster.client();
    const NAME: &str = "evenkeel.v3.Requests/Stream write";
    let of_stream = || collector.spans().into_iter().find(|span| span.name == NAME);
    client.put("k", "1", None).await.unwrap();
    wait_until("the write's own span", async || of_stream().map(drop).ok_or("none".to_owned())).await;
    let trace = of_stream().unwrap().trace_id;
    let spans = spans(&collector, &trace, 4).await;
    assert!(is_one_write(&spans, "", NAME), "{spans:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_requests_are_not_traced() {
    let secured = Secured::new().await;
    let (collector, at) = Collector::start().await.unwrap();
    let spec = Spec::new(1, 1).secured(&secured).gateway("traces.endpoint", format!("http://{at}"));
    let cluster = Cluster::start(spec).await;
    let gateway = format!("localhost:{}", cluster.ports.gateways[0][0]);
    let (ca, token) = (secured.path("ca.crt"), secured.path(&format!("{ADMIN}.token")));
    let put = async |trace: char, credentials: &[&str]| {
        let environment = [("TRACEPARENT", traceparent(trace, "01"))];
        let words = ["put", "k", "v", "--gateway", &gateway, "--ca", &ca];
        evenkeel_with(&environment, words.iter().chain(credentials).copied()).await.status.code()
    };
    assert_eq!(put('a', &[]).await, Some(4));
    assert_eq!(put('b', &["--token-file", &token]).await, Some(0));
    // Spans are sent in the order in which they end.
    spans(&collector, &trace_id('b'), 1).await;
    assert_eq!(collector.trace(&trace_id('a')), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn opentelemetrys_variables_name_the_service() {
    let (collector, at) = Collector::start().await.unwrap();
    let mut cluster =
        Cluster::start(Spec::new(1, 1).gateway("traces.endpoint", format!("http://{at}"))).await;
    let gateway = &mut cluster.gateways[0];
    gateway.kill();
    gateway.environment = vec![
        ("OTEL_SERVICE_NAME".to_owned(), "orders".into()),
        ("OTEL_RESOURCE_ATTRIBUTES".to_owned(), "service.name=other,service.instance.id=pod%201".into()),
    ];
    gateway.restart();
    let (url, parent) = (cluster.api("/v2/topology"), traceparent('a', "01"));
    wait_until("the gateway", async || {
        send(Method::GET, &url, &[("traceparent", &parent)], String::new()).await
    })
    .await;
    let span = &spans(&collector, &trace_id('a'), 1).await[0];
    assert_eq!((span.service.as_str(), span.instance.as_str()), ("orders", "pod 1"));
}
