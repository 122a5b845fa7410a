//! What tokens may do with every method and route. Both lists are those that the gateway publishes, so they include new ones.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::JoinRequest;
use evenkeel_server::http::{BODY_BYTES_MAX, HostNames, behind_checks};
use evenkeel_transport::{METRICS_ONLY, Need, Role, Security, hashed};
use futures::{StreamExt, stream};
use http::Response;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message;
use prost_types::{FileDescriptorSet, MethodDescriptorProto};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::fake_cluster::{FakeCluster, Manner};
use crate::harness::{error_info, in_process, options_for, until};
use crate::network::{self, Network};

/// Shorter than any stream lasts by itself.
const MOMENT: Duration = Duration::from_millis(500);
const STREAMED: [&str; 2] = ["text/event-stream", "application/x-ndjson"];
/// A message whose first field is "p". That is a pool, a key or a prefix.
const NAMES_P: &[u8] = b"\x0a\x01p";

/// A gateway that accepts the tokens `operator` and `scraper`.
struct Guarded {
    cluster: FakeCluster,
    security: Security,
    api: std::net::SocketAddr,
    channel: Channel,
}

impl Guarded {
    async fn start() -> Self {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let cluster = FakeCluster::start(1).await;
        cluster.adopt_uuid();
        let file = format!(
            "{}/guarded-{}-{}",
            env!("CARGO_TARGET_TMPDIR"),
            std::process::id(),
            STARTED.fetch_add(1, Relaxed)
        );
        let (operator, scraper) = (hashed("operator"), hashed("scraper"));
        std::fs::write(
            &file,
            format!("operator write,operate {operator}\nscraper read {scraper} {METRICS_ONLY}\n"),
        )
        .unwrap();
        let mut options = options_for(&cluster);
        options.auth.tokens_file = file.as_str().into();
        let gateway = in_process(&options);
        std::fs::remove_file(file).unwrap();
        let security = gateway.security().clone();
        let need = |_: &_, _: &str| Need::Role(Role::Read);
        let routes =
            behind_checks(gateway.api(), BODY_BYTES_MAX, security.guard(), need, true, HostNames::default());
        let api = network::serve_http(routes).await;
        let (grpc, connections) = Network::Memory.listen().await;
        tokio::spawn(gateway.serve_grpc(connections, std::future::pending()));
        until("a map", async || cluster.map().is_some()).await;
        Self { cluster, security, api, channel: network::channel(grpc, |endpoint| endpoint) }
    }

    /// Without a message, the request stays open.
    async fn call(&self, token: &str, path: &str, message: Option<&[u8]>) -> Response<Body> {
        let frames = match message {
            Some(message) => {
                let framed = [&[0][..], &(message.len() as u32).to_be_bytes()[..], message].concat();
                stream::iter([Ok::<_, Status>(Frame::data(Bytes::from(framed)))]).boxed()
            }
            None => stream::pending().boxed(),
        };
        let request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"));
        self.channel.clone().oneshot(request.body(Body::new(StreamBody::new(frames))).unwrap()).await.unwrap()
    }

    async fn http(&self, method: &str, path: &str) -> Response<Incoming> {
        let headers = [("authorization", "Bearer operator"), ("accept", STREAMED[0])];
        let response = network::request(method, self.api, path, &headers, "").await;
        assert!(response.status().is_success(), "{method} {path}: {response:?}");
        response
    }

    /// The method and a URL of every route whose response is a stream, those with `GET` first.
    async fn streaming_routes(&self) -> Vec<(String, String)> {
        let document = self.http("GET", "/openapi.json").await.collect().await.unwrap().to_bytes();
        let document: Value = serde_json::from_slice(&document).unwrap();
        let mut routes = Vec::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                if STREAMED.iter().any(|kind| operation["responses"]["200"]["content"][kind].is_object()) {
                    let mut parameters = operation["parameters"].as_array().into_iter().flatten();
                    let query =
                        if parameters.any(|parameter| parameter["name"] == "key") { "?key=p" } else { "" };
                    routes.push((
                        method.to_uppercase(),
                        path.replace("{id}", "1").replace("{pool}", "p") + query,
                    ));
                }
            }
        }
        routes.sort_by_key(|(method, _)| method != "GET");
        routes
    }
}

/// Every method that a gateway could serve, by its path. Those of health are left out, because they need no token.
fn methods() -> Vec<(String, MethodDescriptorProto)> {
    let mut methods = Vec::new();
    for set in [
        evenkeel_protocol::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        for file in FileDescriptorSet::decode(set).unwrap().file {
            for service in &file.service {
                for method in &service.method {
                    methods.push((
                        format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                        method.clone(),
                    ));
                }
            }
        }
    }
    methods
}

fn is_internal(path: &str) -> bool {
    path.starts_with("/evenkeel.internal.")
}

#[tokio::test(start_paused = true)]
async fn every_stream_ends_when_its_token_is_revoked() {
    let gateway = Guarded::start().await;
    let join = JoinRequest {
        pool: "p".into(),
        member_id: "a".repeat(32),
        name: "m".into(),
        shards: 1,
        timeout_ms: 300_000,
        ..Default::default()
    };
    let joined = gateway.call("operator", "/evenkeel.v1.Pools/Join", Some(&join.encode_to_vec())).await;
    assert_eq!(joined.collect().await.unwrap().trailers().unwrap()["grpc-status"], "0");
    // A rebalance that does not end.
    gateway.cluster.set_leader(1, Some(2));
    let _hold = gateway.cluster.hold_step_downs();
    sleep(MOMENT).await;
    gateway.http("POST", "/cluster/v2/rebalance").await;

    let (mut calls, mut routes) = (Vec::new(), Vec::new());
    for (path, method) in methods() {
        if (method.server_streaming() || method.client_streaming()) && !is_internal(&path) {
            let response =
                gateway.call("operator", &path, (!method.client_streaming()).then_some(NAMES_P)).await;
            calls.push((path, tokio::spawn(response.collect())));
        }
    }
    for (method, path) in gateway.streaming_routes().await {
        if method != "GET" {
            // A verification then waits for its marker.
            gateway.cluster.set_hashes([Some(7); 3]);
            gateway.cluster.set_manner(2, Manner::Silent);
        }
        let response = gateway.http(&method, &path).await;
        routes.push((path, tokio::spawn(response.collect())));
    }
    assert!(calls.len() >= 8 && routes.len() >= 6, "{} calls and {} routes", calls.len(), routes.len());

    gateway.security.token_history().merge(&[hashed("scraper")]);
    sleep(MOMENT).await;
    calls.iter().for_each(|(path, call)| assert!(!call.is_finished(), "{path} has ended too early"));
    for (path, route) in &mut routes {
        assert!(
            !route.is_finished(),
            "{path} has ended too early: {:?}",
            route.await.unwrap().unwrap().to_bytes()
        );
    }

    gateway.security.token_history().merge(&[hashed("operator")]);
    for (path, call) in calls {
        let ended = timeout(MOMENT, call).await.unwrap_or_else(|_| panic!("{path} goes on"));
        let status = Status::from_header_map(ended.unwrap().unwrap().trailers().unwrap()).unwrap();
        assert_eq!(
            (status.code(), &*error_info(&status).reason),
            (Code::Unauthenticated, "UNKNOWN_TOKEN"),
            "{path}"
        );
    }
    for (path, route) in routes {
        timeout(MOMENT, route).await.unwrap_or_else(|_| panic!("{path} goes on")).unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn every_served_method_needs_a_role_and_the_others_are_unimplemented() {
    let gateway = Guarded::start().await;
    let refusal = async |token: &str, path: &str| {
        let response = gateway.call(token, path, Some(&[])).await;
        let status =
            Status::from_header_map(response.headers()).unwrap_or_else(|| panic!("{path} is served"));
        (status.code(), error_info(&status).reason)
    };
    let (internal, public): (Vec<_>, Vec<_>) =
        methods().into_iter().map(|(path, _)| path).partition(|path| is_internal(path));
    for path in public {
        assert_eq!(refusal("scraper", &path).await, (Code::PermissionDenied, "FORBIDDEN".into()), "{path}");
    }
    let newer =
        ["/evenkeel.v3.Records/Newer", "/evenkeel.v99.Records/Get", "/gateway_protocol.Gateway/ActivateJobs"];
    for path in internal.iter().map(String::as_str).chain(newer) {
        assert_eq!(refusal("scraper", path).await, (Code::Unimplemented, "UNKNOWN_METHOD".into()), "{path}");
        assert_eq!(refusal("unknown", path).await, (Code::Unauthenticated, "UNKNOWN_TOKEN".into()), "{path}");
    }
}
