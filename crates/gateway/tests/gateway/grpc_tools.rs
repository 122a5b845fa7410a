//! What tools that do not have our files ask a gateway: which services there are, whether they are serving,
//! and what an error means.

use bytes::Bytes;
use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::{GetRequest, ListRequest, PutRequest, TopologyRequest};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{BatchOperation, StreamedRequest, StreamedRequests};
use evenkeel_transport::ANONYMOUS_REQUESTS_MAX;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use http::Request;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use prost_types::FileDescriptorProto;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_types::StatusExt;

use crate::harness::{Harness, error_info, put, until};

const SERVICES: [&str; 4] =
    ["evenkeel.v1.Records", "evenkeel.v1.Pools", "evenkeel.v1.Cluster", "gateway_protocol.Gateway"];
const CHECK: &str = "/grpc.health.v1.Health/Check";
const LEAST_MEMORY_BYTES: i64 = 500 << 20;

#[tokio::test(start_paused = true)]
async fn reflection_names_every_service_in_both_versions() {
    let harness = Harness::start(1).await;
    let named_v1 = {
        use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::v1::{
            ServerReflectionRequest, server_reflection_response::MessageResponse,
        };
        let request = ServerReflectionRequest {
            message_request: Some(MessageRequest::ListServices(String::new())),
            ..Default::default()
        };
        let mut client = ServerReflectionClient::new(harness.channel.clone());
        let responses = client.server_reflection_info(futures::stream::iter([request])).await.unwrap();
        let response = responses.into_inner().next().await.unwrap().unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = response.message_response else {
            panic!("{response:?}");
        };
        list.service.into_iter().map(|service| service.name).collect::<Vec<_>>()
    };
    let named_v1alpha = {
        use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::v1alpha::{
            ServerReflectionRequest, server_reflection_request::MessageRequest,
            server_reflection_response::MessageResponse,
        };
        let request = ServerReflectionRequest {
            message_request: Some(MessageRequest::ListServices(String::new())),
            ..Default::default()
        };
        let mut client = ServerReflectionClient::new(harness.channel.clone());
        let responses = client.server_reflection_info(futures::stream::iter([request])).await.unwrap();
        let response = responses.into_inner().next().await.unwrap().unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = response.message_response else {
            panic!("{response:?}");
        };
        list.service.into_iter().map(|service| service.name).collect::<Vec<_>>()
    };
    for named in [named_v1, named_v1alpha] {
        for service in SERVICES.iter().chain(&["grpc.health.v1.Health"]) {
            assert!(named.iter().any(|name| name == service), "{service} is not among {named:?}");
        }
        assert!(!named.iter().any(|name| name.contains("internal")), "not served here: {named:?}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn each_service_has_a_health_of_its_name_and_others_have_none() {
    let harness = Harness::start(1).await;
    let health = HealthClient::new(harness.channel.clone());
    for service in SERVICES.iter().chain(&[""]) {
        until(&format!("{service:?} to serve"), async || {
            let asked = HealthCheckRequest { service: (*service).to_owned() };
            health.clone().check(asked).await.unwrap().into_inner().status() == ServingStatus::Serving
        })
        .await;
    }
    let unknown = health.clone().check(HealthCheckRequest { service: "nobody.Knows".to_owned() }).await;
    assert_eq!(unknown.unwrap_err().code(), Code::NotFound);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_health_watch_of_an_unknown_service_says_so_and_stays_open() {
    let harness = Harness::start(1).await;
    let mut health = HealthClient::new(harness.channel.clone());
    let watch = health.watch(HealthCheckRequest { service: "nobody.Knows".to_owned() }).await;
    let mut watch = watch.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
    // After a round trip on the same connection, an end of the stream would have arrived.
    health.check(HealthCheckRequest::default()).await.unwrap();
    assert!(watch.message().now_or_never().is_none());
    harness.stop().await;
    assert_eq!(watch.message().await.unwrap(), None);
}

async fn reflected_file(harness: &Harness, asked: MessageRequest) -> FileDescriptorProto {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let request = ServerReflectionRequest { message_request: Some(asked), ..Default::default() };
    let mut client = ServerReflectionClient::new(harness.channel.clone());
    let responses = client.server_reflection_info(futures::stream::iter([request])).await.unwrap();
    match responses.into_inner().next().await.unwrap().unwrap().message_response {
        Some(MessageResponse::FileDescriptorResponse(files)) => {
            FileDescriptorProto::decode(&*files.file_descriptor_proto[0]).unwrap()
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn reflection_describes_error_details_with_their_imports() {
    let harness = Harness::start(1).await;
    for message in ["Status", "ErrorInfo", "RetryInfo", "BadRequest", "PreconditionFailure"] {
        let symbol = MessageRequest::FileContainingSymbol(format!("google.rpc.{message}"));
        let file = reflected_file(&harness, symbol).await;
        assert!(file.message_type.iter().any(|described| described.name() == message), "{message}");
        for import in file.dependency {
            let imported = reflected_file(&harness, MessageRequest::FileByFilename(import.clone())).await;
            assert_eq!(imported.name(), import);
        }
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn public_files_name_their_go_and_java_packages() {
    let harness = Harness::start(1).await;
    for service in SERVICES {
        let file = reflected_file(&harness, MessageRequest::FileContainingSymbol(service.to_owned())).await;
        let options = file.options.as_ref().unwrap();
        assert!(options.go_package().contains('/'), "protoc-gen-go requires a path: {service}");
        assert_eq!(
            options.java_package(),
            file.package(),
            "code that users have generated is in this package"
        );
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn requests_may_be_compressed_with_gzip() {
    let harness = Harness::start(1).await;
    let mut records = harness.records().send_compressed(Gzip);
    let (key, value) = (harness.key(1, 1), Bytes::from("0123456789".repeat(50_000)));
    let written = records.put(PutRequest { value: value.clone(), ..put(&key, "") }).await.unwrap();
    assert_eq!(written.metadata().get("grpc-accept-encoding").unwrap(), "gzip,identity");
    let read = records.get(GetRequest { key: key.clone(), ..Default::default() }).await.unwrap();
    assert_eq!(read.into_inner().record.unwrap().value, value);

    let operation = Operation::Put(BatchPut { key: key.clone(), value, ..Default::default() });
    let operations = vec![BatchOperation { operation: Some(operation) }];
    let message = |tag| StreamedRequests {
        requests: vec![StreamedRequest { tag, operations: operations.clone(), ..Default::default() }],
    };
    let mut requests = harness.requests().send_compressed(Gzip);
    let results = requests.stream(futures::stream::iter([1, 2, 3].map(message))).await.unwrap();
    results.into_inner().for_each(async |result| drop(result.unwrap())).await;
    assert_eq!(harness.cluster.version(1, &key), Some(4));

    let mut cluster = ClusterClient::new(harness.channel.clone()).send_compressed(Gzip);
    assert_eq!(cluster.topology(TopologyRequest {}).await.unwrap().into_inner().partitions_count, 1);
    let mut health = HealthClient::new(harness.channel.clone()).send_compressed(Gzip);
    health.check(HealthCheckRequest::default()).await.unwrap();
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compression_does_not_raise_the_size_limits() {
    let harness = Harness::start(1).await;
    for (bytes, code) in [(2 << 20, Code::InvalidArgument), (20 << 20, Code::OutOfRange)] {
        let request = PutRequest { value: vec![0; bytes].into(), ..put(&harness.key(1, 1), "") };
        for mut records in [harness.records(), harness.records().send_compressed(Gzip)] {
            assert_eq!(records.put(request.clone()).await.unwrap_err().code(), code, "{bytes} bytes");
        }
    }
    let mut health = HealthClient::new(harness.channel.clone()).send_compressed(Gzip);
    let refused = health.check(HealthCheckRequest { service: "a".repeat(100_000) }).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn another_compression_is_refused_with_the_accepted_ones() {
    let harness = Harness::start(1).await;
    let mut request = tonic::Request::new(put(&harness.key(1, 1), "v"));
    request.metadata_mut().insert("grpc-encoding", "snappy".parse().unwrap());
    let refused = harness.records().put(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
    assert_eq!(refused.metadata().get("grpc-accept-encoding").unwrap(), "gzip,identity");
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn health_watches_are_bounded_and_checks_are_not() {
    const BEYOND_ROOM: usize = 2_000;
    let harness = Harness::start(1).await;
    let mut health = HealthClient::new(harness.channel.clone());
    let mut open = Vec::new();
    let refused = loop {
        match health.watch(HealthCheckRequest::default()).await {
            Ok(watch) => open.push(watch),
            Err(refused) => break refused,
        }
        assert!(open.len() < BEYOND_ROOM);
    };
    assert_eq!(refused.code(), Code::Unimplemented, "{refused}");
    health.check(HealthCheckRequest::default()).await.unwrap();
    open.pop();
    until("a permit for another watch", async || {
        health.clone().watch(HealthCheckRequest::default()).await.is_ok()
    })
    .await;
    drop(open);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_thousand_reflection_streams_get_in_and_no_more_than_the_limit() {
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    const BEYOND_ROOM: usize = 2_000;
    let harness =
        Harness::with_options(1, |options| options.limits.memory_bytes_max = LEAST_MEMORY_BYTES).await;
    let reflection = ServerReflectionClient::new(harness.channel.clone());
    // A client that drops both has left.
    let open_one = async || {
        let (asks, asked) = futures::channel::mpsc::unbounded::<ServerReflectionRequest>();
        reflection.clone().server_reflection_info(asked).await.map(|responses| (asks, responses))
    };
    let mut open = Vec::new();
    let refused = loop {
        match open_one().await {
            Ok(responses) => open.push(responses),
            Err(refused) => break refused,
        }
        assert!(open.len() < BEYOND_ROOM);
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(open.len() >= 1_000, "{}", open.len());
    for (asks, responses) in &mut open {
        asks.unbounded_send(request_for_records()).unwrap();
        responses.get_mut().message().await.unwrap().unwrap();
    }
    open.pop();
    until("a permit for another stream", async || open_one().await.is_ok()).await;
    drop(open);
    harness.stop().await;
}

fn request_for_records() -> tonic_reflection::pb::v1::ServerReflectionRequest {
    let symbol = MessageRequest::FileContainingSymbol(SERVICES[0].to_owned());
    tonic_reflection::pb::v1::ServerReflectionRequest { message_request: Some(symbol), ..Default::default() }
}

#[tokio::test(start_paused = true)]
async fn unread_reflection_responses_end_their_stream_and_no_other() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    /// Their responses take several times the budget.
    const REQUESTS: usize = 10_000;
    let harness =
        Harness::with_options(1, |options| options.limits.memory_bytes_max = LEAST_MEMORY_BYTES).await;
    let requests = futures::stream::repeat(request_for_records()).take(REQUESTS);
    let mut reflection = ServerReflectionClient::new(harness.new_channel());
    let unread = reflection.server_reflection_info(requests).await.unwrap().into_inner();
    // The paused clock advances once the gateway has nothing left to do.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    reflected_file(&harness, MessageRequest::FileContainingSymbol(SERVICES[0].to_owned())).await;
    let refused = unread.try_collect::<Vec<_>>().await.map(|responses| responses.len()).unwrap_err();
    assert_eq!(error_info(&refused).reason, "ANSWER_BYTES_FULL", "{refused}");
    harness.stop().await;
}

/// Begins a call whose request never ends, and returns its outcome.
async fn unfinished(mut channel: Channel, path: &'static str, request: Bytes) -> Status {
    let message = futures::stream::iter([Ok::<_, Status>(Frame::data(request))]);
    let body = Body::new(StreamBody::new(message.chain(futures::stream::pending())));
    let request = Request::post(path).header("content-type", "application/grpc").body(body).unwrap();
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let (head, body) = channel.call(request).await.unwrap().into_parts();
    let trailers = body.collect().await.unwrap().trailers().cloned().unwrap_or_default();
    Status::from_header_map(&head.headers).or_else(|| Status::from_header_map(&trailers)).unwrap()
}

#[tokio::test(start_paused = true)]
async fn health_requests_are_bounded_per_connection() {
    let harness = Harness::start(1).await;
    let requests: [fn(Channel) -> BoxFuture<'static, Status>; 2] = [
        |channel| unfinished(channel, CHECK, Bytes::from_static(&[0])).boxed(),
        // Checks whose responses get no flow-control window, unlike errors.
        |channel| {
            let check = async { HealthClient::new(channel).check(HealthCheckRequest::default()).await };
            check.map(Result::unwrap_err).boxed()
        },
    ];
    for request in requests {
        let channel = harness.channel_with(|endpoint| endpoint.initial_stream_window_size(0));
        let mut open: JoinSet<_> = (0..=ANONYMOUS_REQUESTS_MAX).map(|_| request(channel.clone())).collect();
        let refused = open.join_next().await.unwrap().unwrap();
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
        HealthClient::new(harness.channel.clone()).check(HealthCheckRequest::default()).await.unwrap();
        open.shutdown().await;
        until("the places to be free again", async || {
            let unknown = HealthCheckRequest { service: "nobody.Knows".to_owned() };
            HealthClient::new(channel.clone()).check(unknown).await.unwrap_err().code() == Code::NotFound
        })
        .await;
    }
    harness.stop().await;
}

#[tokio::test]
async fn too_many_anonymous_errors_close_the_connection() {
    const BEYOND_BOUND: usize = 2_000;
    let harness = Harness::on_sockets(1).await;
    let health = HealthClient::new(harness.new_channel());
    let unknown = HealthCheckRequest { service: "nobody.Knows".to_owned() };
    let mut errors = 0;
    while health.clone().check(unknown.clone()).await.unwrap_err().code() == Code::NotFound {
        errors += 1;
        assert!(errors < BEYOND_BOUND);
    }
    assert!(errors > 0);
    until("another connection to serve", async || {
        health.clone().check(HealthCheckRequest::default()).await.is_ok()
    })
    .await;
    harness.stop().await;
}

/// Google's load balancers send one after each message.
#[tokio::test]
async fn empty_data_frames_do_not_end_a_connection() {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
    };
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let fields = [(":method", "POST"), (":scheme", "http"), (":authority", "localhost"), (":path", CHECK)];
    let fields = fields.map(literal).concat();
    let harness = Harness::on_sockets(1).await;
    let mut peer = TcpStream::connect(harness.addresses.grpc).await.unwrap();
    peer.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat())
        .await
        .unwrap();
    for stream in (1..300).step_by(2) {
        let call = [
            frame(HEADERS, END_HEADERS, stream, &fields),
            frame(DATA, 0, stream, &[0; 5]),
            frame(DATA, 0, stream, &[]),
            frame(DATA, END_STREAM, stream, &[]),
        ];
        peer.write_all(&call.concat()).await.unwrap();
        loop {
            let mut head = [0; 9];
            peer.read_exact(&mut head).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            peer.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], GOAWAY, "at stream {stream}: {}", String::from_utf8_lossy(&payload));
            if head[3] == DATA {
                break;
            }
        }
    }
    drop(peer);
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn unfinished_health_requests_time_out_and_block_nobody() {
    // These ask for services, which health does not look at.
    const REQUEST: &[u8] = &[0, 0, 0, 0, 2, 0x3a, 0];
    /// More than 256 MiB, if each of their parts counted as much as a write's does.
    const LONG_REQUESTS: usize = 600;
    /// A connection may have a few more than this open.
    const REQUESTS_PER_CONNECTION: usize = 100;
    let long_request = Bytes::from([&[0, 0, 0, 0x10, 0][..], &[0x0a, 0].repeat(2_048)].concat());
    let harness = Harness::start(1).await;
    let mut requests = vec![(CHECK, Code::DeadlineExceeded, long_request); LONG_REQUESTS];
    requests.extend([
        (CHECK, Code::DeadlineExceeded, Bytes::from_static(REQUEST)),
        ("/grpc.health.v1.Health/Watch", Code::DeadlineExceeded, Bytes::from_static(REQUEST)),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Code::Ok, Bytes::from_static(REQUEST)),
    ]);
    let ended = requests.chunks(REQUESTS_PER_CONNECTION).flat_map(|requests| {
        let channel = harness.new_channel();
        requests.iter().map(move |(path, _, request)| unfinished(channel.clone(), path, request.clone()))
    });
    for ((path, code, _), status) in requests.iter().zip(futures::future::join_all(ended).await) {
        assert_eq!(status.code(), *code, "{path}: {status}");
    }
    harness.stop().await;
}

#[tokio::test(start_paused = true)]
async fn errors_say_which_field_is_wrong_and_when_to_come_back() {
    let harness = Harness::with_options(1, |options| {
        options.routing.park_timeout = std::time::Duration::from_millis(50);
    })
    .await;
    let mut records = harness.records();
    let bad_fields = [
        (records.put(PutRequest::default()).await.unwrap_err(), "key", "EMPTY_KEY"),
        (records.get(GetRequest::default()).await.unwrap_err(), "key", "EMPTY_KEY"),
        (
            records.list(ListRequest { page_size: -1, ..Default::default() }).await.unwrap_err(),
            "page_size",
            "BAD_PAGE_SIZE",
        ),
    ];
    for (status, field, reason) in bad_fields {
        assert_eq!(status.code(), Code::InvalidArgument);
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.domain.as_str(), info.reason.as_str()), ("evenkeel", reason));
        let violations = status.get_details_bad_request().unwrap().field_violations;
        assert_eq!(violations.len(), 1, "{status:?}");
        assert_eq!(violations[0].field, field);
        assert!(status.get_details_retry_info().is_none(), "the same would be wrong again");
    }

    harness.cluster.set_leader(1, None);
    harness.until_leader(1, None).await;
    let leaderless = records.put(put(&harness.key(1, 1), "v")).await.unwrap_err();
    assert_eq!(leaderless.code(), Code::Unavailable, "{leaderless:?}");
    assert_eq!(leaderless.get_details_error_info().unwrap().reason, "NO_LEADER");
    assert!(leaderless.get_details_retry_info().unwrap().retry_delay.is_some_and(|delay| !delay.is_zero()));
    harness.stop().await;
}
