//! Connections: a great many at once, and some from clients that say nothing, stop half-way or vanish.

use std::net::Ipv4Addr;
use std::time::Duration;

use evenkeel_harness::{Cluster, RELAXED_PARK_TIMEOUT, Spec, WAIT_TIMEOUT, raw_http2};
use evenkeel_protocol::v1::PutRequest;
use evenkeel_protocol::v1::records_client::RecordsClient;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

const IDLE: usize = 10_000;
const ACTIVE: usize = 1_000;
const WRITES_OF_EACH: usize = 3;
/// How many connections are opened at once: the listener's backlog is not what is tested here.
const OPENING_MAX: usize = 64;
/// Useless connections are dropped within this time.
const DROPPED_WITHIN: Duration = Duration::from_secs(40);
/// For eleven thousand connections, in a debug build.
const GATEWAY_BYTES_MAX: f64 = (1u64 << 30) as f64;

/// This process, too, needs a file for each connection.
fn raise_file_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let needed = (IDLE + ACTIVE + 500) as u64;
    assert!(
        maximum.is_none_or(|files| files >= needed),
        "a process may open {maximum:?} files here, and this needs {needed}: raise the hard limit (ulimit -Hn {needed})"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn eleven_thousand_connections_are_served() {
    raise_file_limit();
    let cluster = Cluster::start(Spec::new(3, 3).gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)).await;
    let port = cluster.ports.gateways[0][0];
    let mut idle = JoinSet::new();
    for _ in 0..IDLE / OPENING_MAX + 1 {
        let opening = (0..OPENING_MAX).map(|_| raw_http2::connect(port));
        for opened in futures::future::join_all(opening).await {
            idle.spawn(raw_http2::stay_idle(opened.unwrap()));
        }
    }
    assert!(idle.len() >= IDLE);

    let mut active = JoinSet::new();
    for number in 0..ACTIVE {
        // Each has its own connection.
        let mut records = RecordsClient::new(cluster.channel(0));
        active.spawn(async move {
            for nth in 0..WRITES_OF_EACH {
                let (key, value) = (format!("active-{number}").into(), nth.to_string().into());
                let request = PutRequest { key, value, ..Default::default() };
                let put = timeout(WAIT_TIMEOUT, records.put(request)).await;
                let put = put.unwrap_or_else(|_| panic!("client {number}: no answer")).unwrap().into_inner();
                assert_eq!(put.version, nth as u64 + 1);
            }
            records
        });
    }
    let mut clients = Vec::new();
    while let Some(client) = active.join_next().await {
        clients.push(client.unwrap());
    }
    assert_eq!(clients.len(), ACTIVE);
    let ended = idle.try_join_next();
    assert!(ended.is_none(), "an idle connection ended: {ended:?}");
    let scrape = cluster.scrape_gateway(0).await.unwrap();
    let open = scrape.value("process_open_fds", &[]).unwrap();
    assert!(open >= (IDLE + ACTIVE) as f64, "the gateway has {open} files open");
    let memory = scrape.value("process_resident_memory_bytes", &[]).unwrap();
    println!("the gateway holds {:.0} MiB and {open} open files", memory / 1048576.0);
    assert!(memory < GATEWAY_BYTES_MAX, "{memory} bytes");
}

/// How long the other side keeps a connection that asks for nothing more.
async fn kept_for(mut stream: TcpStream) -> Duration {
    let began = Instant::now();
    let mut sink = [0; 4096];
    let ended = async { while stream.read(&mut sink).await.is_ok_and(|count| count > 0) {} };
    timeout(DROPPED_WITHIN, ended).await.unwrap_or_else(|_| panic!("still open after {DROPPED_WITHIN:?}"));
    began.elapsed()
}

const REQUEST: &[u8] = b"GET /actuator/health/liveness HTTP/1.1\r\nHost: localhost\r\n\r\n";
/// All but the first of a hundred bytes are missing.
const WITHOUT_BODY: &[u8] = b"POST /cluster/v2/rebalance HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 100\r\n\r\n{";

/// Waits for a successful response. It is short, and its beginning comes with the first read.
async fn answered(stream: &mut TcpStream) {
    let mut response = [0; 4096];
    let read = timeout(WAIT_TIMEOUT, stream.read(&mut response)).await.unwrap().unwrap();
    assert!(response[..read].starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&response[..read]));
}

async fn connect_and_send(port: u16, words: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.unwrap();
    stream.write_all(words).await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_and_stalled_connections_time_out() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let [gateway, api, monitoring] = cluster.ports.gateways[0];
    let (broker, broker_monitoring) = cluster.ports.brokers[0];
    // A connection that has been of use is kept for the next request.
    let mut used = connect_and_send(monitoring, REQUEST).await;
    answered(&mut used).await;
    let mut dropped = JoinSet::new();
    for port in [api, monitoring, broker_monitoring] {
        for words in [
            &b""[..],
            b"GET /actuator/health HTTP/1.1\r\nHost: localhost\r\nAccept",
            b"POST /x HTTP/1.1\r\nHost: localhost\r\n",
        ] {
            let stream = connect_and_send(port, words).await;
            dropped.spawn(async move {
                (format!("HTTP port {port}, {} bytes", words.len()), kept_for(stream).await)
            });
        }
    }
    for port in [gateway, broker] {
        for words in [&b""[..], &raw_http2::PREFACE[..10]] {
            let stream = connect_and_send(port, words).await;
            dropped.spawn(async move {
                (format!("gRPC port {port}, {} bytes", words.len()), kept_for(stream).await)
            });
        }
        // Begins properly and then answers nothing more, like a client whose machine or network is gone.
        let vanished = raw_http2::connect(port).await.unwrap();
        dropped.spawn(async move { (format!("gRPC port {port}, vanished"), kept_for(vanished).await) });
        // Stops in the middle of a header.
        let mut half_header = raw_http2::connect(port).await.unwrap();
        half_header.write_all(&[0, 1, 0, 1, 4, 0, 0, 0, 1, 0x82]).await.unwrap();
        dropped
            .spawn(async move { (format!("gRPC port {port}, half a header"), kept_for(half_header).await) });
    }
    let mut no_body = connect_and_send(api, WITHOUT_BODY).await;
    dropped.spawn(async move {
        let (began, mut response) = (Instant::now(), String::new());
        timeout(DROPPED_WITHIN, no_body.read_to_string(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
        assert!(response.contains("application/problem+json"), "{response}");
        (format!("HTTP port {api}, a request without its body"), began.elapsed())
    });
    while let Some(kept) = dropped.join_next().await {
        let (what, kept) = kept.unwrap();
        println!("{what}: dropped after {kept:.1?}");
    }
    used.write_all(REQUEST).await.unwrap();
    answered(&mut used).await;
}
