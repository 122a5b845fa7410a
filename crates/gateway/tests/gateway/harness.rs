//! A gateway in this process, in front of a fake cluster, and clients for its ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_gateway::{Addresses, Gateway, GatewayError, InProcess, Options, install_recorder};
use evenkeel_protocol::v1::cluster_client::ClusterClient;
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{PutRequest, TopologyRequest, TopologyResponse};
use evenkeel_protocol::v3::requests_client::RequestsClient;
use evenkeel_protocol::{partition_of, v3};
use futures::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tonic_types::{ErrorInfo, StatusExt};

use crate::fake_cluster::{BROKERS, FakeCluster};
use crate::network::{self, Network};

/// Long enough for anything that should happen, and short enough for a test that fails.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub struct Harness {
    pub cluster: FakeCluster,
    pub addresses: Addresses,
    pub channel: Channel,
    /// How many gRPC connections it has accepted in memory.
    pub accepted: Arc<AtomicUsize>,
    stop: Option<oneshot::Sender<()>>,
    running: JoinHandle<Result<(), GatewayError>>,
}

impl Harness {
    pub async fn start(partitions: u32) -> Self {
        Self::with_options(partitions, |_| ()).await
    }

    /// A running gateway that has a status from every broker.
    pub async fn with_options(partitions: u32, change: impl FnOnce(&mut Options)) -> Self {
        Self::in_front_of(FakeCluster::start(partitions).await, change).await
    }

    /// The same for a cluster that has been prepared.
    pub async fn in_front_of(cluster: FakeCluster, change: impl FnOnce(&mut Options)) -> Self {
        let mut options = options_for(&cluster);
        change(&mut options);
        let gateway = in_process(&options);
        let (grpc, connections) = Network::Memory.listen().await;
        let accepted = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&accepted);
        let connections = connections.inspect(move |_| {
            count.fetch_add(1, Relaxed);
        });
        let api = network::serve_http(gateway.api()).await;
        let monitoring = network::serve_http(gateway.monitoring()).await;
        let (stop, stopped) = oneshot::channel();
        let running = tokio::spawn(gateway.serve_grpc(connections, stopped.map(drop)));
        Self { accepted, ..Self::connect(cluster, Addresses { grpc, api, monitoring }, stop, running).await }
    }

    /// In front of a cluster that can be doubled: its brokers have a map.
    pub async fn splittable(cluster: FakeCluster) -> Self {
        cluster.adopt_uuid();
        let harness = Self::in_front_of(cluster, |_| ()).await;
        until("a map", async || harness.cluster.map().is_some()).await;
        harness
    }

    /// A gateway with its listeners and threads. It needs the real clock.
    pub async fn on_sockets(partitions: u32) -> Self {
        Self::on_sockets_with(partitions, |_| ()).await
    }

    pub async fn on_sockets_with(partitions: u32, change: impl FnOnce(&mut Options)) -> Self {
        let cluster = FakeCluster::on(Network::Loopback, partitions).await;
        let mut options = options_for(&cluster);
        change(&mut options);
        let gateway = Gateway::bind(options).await.unwrap();
        let addresses = gateway.addresses();
        let (stop, stopped) = oneshot::channel();
        let running = tokio::spawn(gateway.serve(stopped.map(drop)));
        Self::connect(cluster, addresses, stop, running).await
    }

    async fn connect(
        cluster: FakeCluster,
        addresses: Addresses,
        stop: oneshot::Sender<()>,
        running: JoinHandle<Result<(), GatewayError>>,
    ) -> Self {
        let channel = network::channel(addresses.grpc, |endpoint| endpoint);
        let harness =
            Self { cluster, addresses, channel, accepted: Arc::default(), stop: Some(stop), running };
        harness
            .until_topology(|view| view.brokers.iter().filter(|b| b.reachable).count() == BROKERS as usize)
            .await;
        harness
    }

    pub fn records(&self) -> RecordsClient<Channel> {
        RecordsClient::new(self.channel.clone()).max_encoding_message_size(64 << 20)
    }

    pub fn records_v3(&self) -> v3::records_client::RecordsClient<Channel> {
        v3::records_client::RecordsClient::new(self.channel.clone())
    }

    pub fn requests(&self) -> RequestsClient<Channel> {
        RequestsClient::new(self.channel.clone()).max_encoding_message_size(64 << 20)
    }

    /// A separate connection.
    pub fn new_channel(&self) -> Channel {
        self.channel_with(|endpoint| endpoint)
    }

    /// A separate connection with other settings.
    pub fn channel_with(&self, change: impl FnOnce(Endpoint) -> Endpoint) -> Channel {
        network::channel(self.addresses.grpc, change)
    }

    pub async fn topology(&self) -> TopologyResponse {
        let mut client = ClusterClient::new(self.channel.clone());
        client.topology(TopologyRequest {}).await.unwrap().into_inner()
    }

    /// Returns once the gateway's topology satisfies `condition`.
    pub async fn until_topology(&self, condition: impl Fn(&TopologyResponse) -> bool) {
        until("the topology to come to this", async || condition(&self.topology().await)).await;
    }

    pub async fn until_leader(&self, partition: u32, leader: Option<u64>) {
        self.until_topology(|view| view.partitions[partition as usize - 1].leader == leader).await;
    }

    /// Has a broker drained as if by a gateway that stored the wish right before the present run began:
    /// during a run, drains are refused. Returns once this gateway knows it.
    pub async fn wish_drained(&self, node: usize) {
        self.cluster.put(0, "drained-brokers", format!(r#"{{"{node}": {{"since": ""}}}}"#));
        self.until_topology(|view| view.brokers[node].drained).await;
    }

    /// The value of a series in the process's metrics, to which all its tests add; 0 if there is none.
    /// Only a gateway on sockets serves them.
    pub async fn metric(&self, series: &str) -> f64 {
        let response = http("GET", self.addresses.monitoring, "/metrics").await;
        let text = std::str::from_utf8(&response.body).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.map_or(0.0, |value| value.parse().unwrap())
    }

    /// A key that belongs to `partition`.
    pub fn key(&self, partition: u32, partitions: u32) -> Bytes {
        (0..)
            .map(|i| Bytes::from(format!("key-{i}")))
            .find(|key| partition_of(key, partitions).0 == partition)
            .unwrap()
    }

    pub async fn stop(mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        tokio::time::timeout(PATIENCE, &mut self.running).await.unwrap().unwrap().unwrap();
    }
}

pub fn options_for(cluster: &FakeCluster) -> Options {
    let mut options = Options::default();
    options.cluster.brokers.clone_from(&cluster.contacts);
    (options.network.port, options.network.api_port, options.network.monitoring_port) = (0, 0, 0);
    options
}

/// A gateway that reaches its brokers through memory.
pub fn in_process(options: &Options) -> InProcess {
    // If another test installed it midway, the shared gauges would see decrements without their increments.
    install_recorder().unwrap();
    InProcess::start(options, &network::dialer()).unwrap()
}

/// Returns once `holds` is true.
pub async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let held = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(tokio::time::timeout(PATIENCE, held).await.is_ok(), "timed out waiting for {what}");
}

pub fn put(key: &Bytes, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.clone(),
        value: Bytes::from_static(value.as_bytes()),
        precondition: None,
        request_id: None,
    }
}

pub fn error_info(status: &Status) -> ErrorInfo {
    status.get_details_error_info().unwrap_or_else(|| panic!("no ErrorInfo: {status:?}"))
}

pub struct HttpAnswer {
    pub status: u16,
    pub headers: http::HeaderMap,
    pub body: Bytes,
}

impl HttpAnswer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

pub async fn http(method: &str, at: SocketAddr, path: &str) -> HttpAnswer {
    http_with(method, at, path, "").await
}

pub async fn http_with(method: &str, at: SocketAddr, path: &str, body: &'static str) -> HttpAnswer {
    send(method, at, path, ("accept", "*/*"), body, || ()).await
}

/// Posts with an Idempotency-Key.
pub async fn post_with_key(at: SocketAddr, path: &str, key: &str) -> HttpAnswer {
    send("POST", at, path, ("idempotency-key", key), "", || ()).await
}

/// Requests events, and does something between the first bytes of the response and the rest.
pub async fn http_then(method: &str, at: SocketAddr, path: &str, then: impl FnOnce()) -> HttpAnswer {
    send(method, at, path, ("accept", "text/event-stream"), "", then).await
}

pub async fn send(
    method: &str,
    at: SocketAddr,
    path: &str,
    header: (&str, &str),
    body: &'static str,
    then: impl FnOnce(),
) -> HttpAnswer {
    let response = network::request(method, at, path, &[header], body).await;
    let (head, mut body) = response.into_parts();
    let first = body.frame().await.map(|frame| frame.unwrap().into_data().unwrap()).unwrap_or_default();
    then();
    let body = [first, body.collect().await.unwrap().to_bytes()].concat().into();
    HttpAnswer { status: head.status.as_u16(), headers: head.headers, body }
}

/// The run at this path, once it has ended.
pub async fn finished_run(harness: &Harness, path: &str) -> serde_json::Value {
    let finished = async {
        loop {
            let run = http("GET", harness.addresses.api, path).await.json();
            if run.get("finishedAt").is_some() {
                return run;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, finished).await.unwrap()
}
