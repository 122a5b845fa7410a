//! The port on which peers replicate and gateways send their requests.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1::broker_server::BrokerServer;
use evenkeel_protocol::internal::v1::credentials_server::CredentialsServer;
use evenkeel_protocol::internal::v1::handshake_server::HandshakeServer;
use evenkeel_protocol::internal::v1::integrity_server::IntegrityServer;
use evenkeel_protocol::internal::v1::joining_server::JoiningServer;
use evenkeel_protocol::internal::v1::membership_server::MembershipServer;
use evenkeel_protocol::internal::v1::raft_server::RaftServer;
use evenkeel_protocol::internal::v1::traffic_server::TrafficServer;
use evenkeel_protocol::{MESSAGE_BYTES_MAX, wire_version};
use evenkeel_server::http::in_chunks;
use evenkeel_server::traces::TraceLayer;
use evenkeel_transport::{GrpcGuard, Guard, Need};
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::util::MapResponseLayer;

use super::broker::BrokerService;
use super::callers::CallerCheck;
use super::credentials::CredentialsService;
use super::integrity::IntegrityService;
use super::membership::MembershipService;
use crate::disk::layout::LayoutFingerprint;
use crate::membership::bootstrap_listener::BootstrapListener;
use crate::membership::handshake::Handshake;
use crate::membership::sponsor::Sponsor;
use crate::replication::snapshot_sender::CONCURRENT_SNAPSHOTS_MAX;
use crate::service::raft_service::RaftService;
use crate::service::relay::Relay;
use crate::stop::Stop;

/// Requests and watches on one connection: a client's watch takes one stream for each partition that is led
/// here, and a gateway with many opens more connections.
const STREAMS_PER_CONNECTION_MAX: u32 = 16_384;
/// Requests that a gateway cancelled while this broker was paused must not close the connection, which
/// carries all its writes.
const RESET_STREAMS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize;
/// How much may arrive on one stream before it is read. A snapshot fills this whenever the state database is
/// behind.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The same for all streams of a connection together: more than its snapshots fill, so that replication and
/// votes do not wait for them.
const CONNECTION_WINDOW_BYTES: u32 = (CONCURRENT_SNAPSHOTS_MAX as u32 + 2) * STREAM_WINDOW_BYTES;
/// A peer that vanished is noticed within two of these.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// Gateways may call these services. Everything else is for brokers only.
fn need(path: &str) -> Need {
    let service = path.strip_prefix("/evenkeel.internal.v1.").and_then(|call| call.split_once('/'));
    if matches!(service, Some(("Broker" | "Membership" | "Integrity" | "Credentials" | "Traffic", _))) {
        Need::Nothing
    } else {
        Need::Broker
    }
}

/// The names of gateways' reads in traces. Writes are named by their commands, and the other calls belong to
/// no request.
fn trace_name(_: &http::Method, uri: &http::Uri, _: &http::Extensions) -> Option<String> {
    let call = uri.path().strip_prefix("/evenkeel.internal.v1.Broker/")?;
    ["Get", "List"].contains(&call).then(|| format!("evenkeel.internal.v1.Broker/{call}"))
}

fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(Some(STREAMS_PER_CONNECTION_MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(evenkeel_protocol::HTTP2_FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
}

/// Serves the bootstrap listener until `work` is done, and then closes its connections.
pub async fn while_bootstrapping<I, C, E, T>(
    incoming: I,
    guard: Option<Arc<Guard>>,
    listener: &BootstrapListener,
    work: impl Future<Output = T>,
) -> T
where
    I: Stream<Item = Result<C, E>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let serving = async {
        let router = server().layer(GrpcGuard::new(guard, need)).add_routes(listener.routes());
        // Connections end with the server only if it has a shutdown signal.
        if let Err(error) = router.serve_with_incoming_shutdown(incoming, std::future::pending()).await {
            tracing::error!(%error, "other brokers cannot call this one");
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        done = work => done,
        never = Box::pin(serving) => never,
    }
}

/// What the port serves, and to whom.
pub struct Services {
    pub guard: Option<Arc<Guard>>,
    pub layout: LayoutFingerprint,
    pub raft: RaftService,
    pub broker: BrokerService,
    pub credentials: CredentialsService,
    pub handshake: Arc<Handshake>,
    pub integrity: IntegrityService,
    pub membership: MembershipService,
    pub sponsor: Sponsor,
    pub relay: Relay,
}

pub async fn serve<I, C, E>(
    incoming: I,
    services: Services,
    mut stop: Stop,
) -> Result<(), tonic::transport::Error>
where
    I: Stream<Item = Result<C, E>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let Services { raft, broker, credentials, handshake, integrity, membership, sponsor, relay, .. } =
        services;
    let (identity, me) = (handshake.identity.clone(), handshake.identity.get().node);
    let of_brokers = identity.clone();
    let raft_status = handshake.status.clone();
    let of_cluster = move |request| identity.check_gateway(wire_version::check(request, me)?);
    let handshake = HandshakeServer::from_arc(handshake);
    let callers = CallerCheck::new(raft.watermarks.clone(), raft.peers.clone(), raft.registry.lease());
    let raft = RaftServer::new(raft)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let traffic = TrafficServer::new(broker.traffic.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let broker = BrokerServer::new(broker)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let membership = MembershipServer::new(membership).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let of_any_cluster = move |request| wire_version::check(request, me);
    let serving = server()
        .layer(TraceLayer::new(trace_name))
        .layer(GrpcGuard::new(services.guard, need))
        .layer(MapResponseLayer::new(in_chunks))
        .add_service(InterceptedService::new(raft, move |request| {
            let request =
                LayoutFingerprint::check_count(&raft_status.map(), wire_version::check(request, me)?)?;
            callers.check(of_brokers.check_broker(services.layout.check(request)?)?)
        }))
        .add_service(relay.before(InterceptedService::new(broker, of_cluster.clone())))
        .add_service(relay.before(InterceptedService::new(membership, of_cluster.clone())))
        .add_service(
            relay.before(InterceptedService::new(CredentialsServer::new(credentials), of_cluster.clone())),
        )
        .add_service(relay.before(InterceptedService::new(traffic, of_cluster.clone())))
        .add_service(relay.before(InterceptedService::new(IntegrityServer::new(integrity), of_cluster)))
        .add_service(InterceptedService::new(handshake, of_any_cluster))
        .add_service(InterceptedService::new(JoiningServer::new(sponsor), of_any_cluster))
        .serve_with_incoming(incoming);
    tokio::select! {
        served = serving => served,
        // Long-lived streams would hold up a graceful stop for ever; their other ends reconnect elsewhere.
        () = stop.requested() => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::task::{Context, Poll};

    use evenkeel_protocol::internal::v1 as pb;
    use evenkeel_protocol::internal::v1::raft_client::RaftClient;
    use futures::future::BoxFuture;
    use http_body_util::BodyExt;
    use tokio::net::TcpListener;
    use tokio::sync::Semaphore;
    use tonic::body::Body;
    use tonic::codegen::Service;
    use tonic::server::NamedService;
    use tonic::transport::Endpoint;
    use tonic::transport::server::TcpIncoming;
    use tonic::{Code, Status};

    use super::*;

    /// Reads nothing of any snapshot, and everything of all other calls.
    #[derive(Clone)]
    struct Behind;

    impl NamedService for Behind {
        const NAME: &'static str = "evenkeel.internal.v1.Raft";
    }

    impl Service<http::Request<Body>> for Behind {
        type Response = http::Response<Body>;
        type Error = Infallible;
        type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, request: http::Request<Body>) -> Self::Future {
            Box::pin(async move {
                if request.uri().path().ends_with("/InstallSnapshot") {
                    let _unread = request;
                    return std::future::pending().await;
                }
                request.into_body().collect().await.unwrap();
                Ok(Status::unimplemented("read").into_http())
            })
        }
    }

    #[tokio::test]
    async fn votes_arrive_while_snapshots_wait_to_be_read() {
        const CHUNK_BYTES: u32 = 64 << 10;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(server().add_service(Behind).serve_with_incoming(TcpIncoming::from(listener)));
        let mut client = RaftClient::new(Endpoint::from_shared(endpoint).unwrap().connect().await.unwrap());

        let chunks_sent = Arc::new(Semaphore::new(0));
        for _ in 0..CONCURRENT_SNAPSHOTS_MAX {
            let (mut client, sent) = (client.clone(), chunks_sent.clone());
            let chunks = futures::stream::repeat_with(move || {
                sent.add_permits(1);
                pb::SnapshotChunk { data: vec![0; CHUNK_BYTES as usize].into(), ..Default::default() }
            });
            tokio::spawn(async move { client.install_snapshot(chunks).await });
        }
        let as_many_as_fit = CONCURRENT_SNAPSHOTS_MAX as u32 * (STREAM_WINDOW_BYTES / CHUNK_BYTES);
        let _all = chunks_sent.acquire_many(as_many_as_fit).await.unwrap();
        for _ in 0..10 {
            let vote = client.vote(pb::VoteRequest { group: 1, ..Default::default() });
            let response = tokio::time::timeout(Duration::from_secs(20), vote).await;
            let response = response.expect("the vote waits for the snapshots");
            assert_eq!(response.unwrap_err().code(), Code::Unimplemented);
        }
    }
}
