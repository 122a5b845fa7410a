//! The gRPC port: its services, their budgets, and the HTTP/2 settings.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::from_fn;
use evenkeel_protocol::gateway_protocol::gateway_server::GatewayServer;
use evenkeel_protocol::v1::cluster_server::ClusterServer;
use evenkeel_protocol::v1::pools_server::PoolsServer;
use evenkeel_protocol::v1::records_server::RecordsServer;
use evenkeel_protocol::{MESSAGE_BYTES_MAX, v2, v3};
use evenkeel_server::traces::TraceLayer;
use evenkeel_transport::{Connection, GrpcGuard, Security};
use futures::future::{Either, ok};
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, stream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthReporter;
use tonic_reflection::server::Error as ReflectionError;
use tower::{Layer, Service, service_fn};

use crate::admission::budget::Budget;
use crate::admission::ingress::{Ingress, Turns};
use crate::admission::request_bodies::BodyLimiter;
use crate::admission::usage::Usage;
use crate::health::{self, PublicHealth};
use crate::http::trace_names;
use crate::isolation::Isolation;
use crate::limit::REQUEST_BYTES;
use crate::memory::{STREAM_WINDOW_BYTES, WRITE_STREAMS_MAX};
use crate::reconnects::Reconnects;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;
use crate::request_counts::Counter;
use crate::topology::service::{HttpPorts, TopologyService};
use crate::traffic::Meter;
use crate::wiring::Wired;
use crate::{access, grpc_errors, reflection};

/// Rarely what holds a client back: even if half of all streams that may wait to be read are on one
/// connection, everything else on it goes on.
const CONNECTION_WINDOW_BYTES: u32 = (WRITE_STREAMS_MAX + 64) as u32 * (STREAM_WINDOW_BYTES / 2);
/// h2 counts up to 256 bytes for each small message that waits to be read, and ends a connection when that
/// adds up to half of its window. One stream alone must not get there.
const _: () = assert!(256 * STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES / 2);
/// A window full of small messages takes 2.5 times its size. No connection may fill the memory alone.
const _: () = assert!(5 * (CONNECTION_WINDOW_BYTES / 2) < 1 << 30);
/// Requests and watches that one client connection may have open.
const STREAMS_PER_CONNECTION_MAX: u32 = 16_384;
/// Most requests that clients cancelled before the gateway accepted them; any more end the connection. After
/// a pause there are as many as clients sent and cancelled in the meantime.
const RESET_STREAMS_MAX: usize = 1_024;
/// Clients that vanished, or stopped in the middle of a header, are noticed within twice this time.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// How long a connection beyond the limit takes new calls. Its client then connects again, and may find a free place.
const RESERVE_STAY: Duration = Duration::from_secs(10);
/// Longest health request, which names a service and needs no credentials. Also the longest
/// compressed topology request, which has no fields.
const SMALL_REQUEST_BYTES_MAX: usize = 4 << 10;
/// A prefix, and the positions of 1,000 partitions.
const HISTORY_REQUEST_BYTES_MAX: usize = 32 << 10;

/// Every service of the port. `stopping` ends watches.
pub(crate) fn routes(
    wired: &Wired,
    health: &HealthReporter,
    http_ports: HttpPorts,
    message_bytes_max: usize,
    stopping: &CancellationToken,
) -> Result<Routes, ReflectionError> {
    let Wired { records, router, watchers, .. } = wired;
    let bodies = router.usage.budget(REQUEST_BYTES, router.memory.arriving);
    let topology = || TopologyService {
        topology: router.topology.clone(),
        http_ports,
        store: wired.http.store.clone(),
        recording: Semaphore::new(1),
        responses: records.responses.clone(),
        watchers: watchers.clone(),
        isolation: router.isolation.clone(),
        stopping: stopping.clone(),
    };
    let records_v3 = v3::records_server::RecordsServer::from_arc(Arc::clone(records))
        .max_decoding_message_size(message_bytes_max)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let requests = v3::requests_server::RequestsServer::from_arc(Arc::clone(records))
        .max_decoding_message_size(message_bytes_max);
    let elections = v3::elections_server::ElectionsServer::from_arc(Arc::clone(records))
        .max_decoding_message_size(message_bytes_max)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let records = RecordsServer::from_arc(Arc::clone(records))
        .max_decoding_message_size(message_bytes_max)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let pools = PoolsServer::from_arc(Arc::clone(&wired.http.pools))
        .max_decoding_message_size(message_bytes_max)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let records_v2 = v2::records_server::RecordsServer::new(wired.records_v2())
        .max_decoding_message_size(message_bytes_max)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let gatekeeper = RecordsService::gatekeeper(Arc::clone(router));
    let records = BodyLimiter::new(records, bodies.clone(), message_bytes_max).guarded(gatekeeper);
    let routes = health_routes(health, &router.usage, stopping);
    Ok(reflection::add_to(routes, &router.usage, &bodies, &wired.records.responses)?
        .add_service(records.around(requests))
        .add_service(records.around(records_v2))
        .add_service(records.around(records_v3))
        .add_service(records.around(elections))
        .add_service(records.around(pools))
        .add_service(records)
        .add_service(BodyLimiter::new(
            v2::pools_server::PoolsServer::from_arc(Arc::clone(&wired.http.pools)),
            bodies.clone(),
            message_bytes_max,
        ))
        .add_service(BodyLimiter::new(
            ClusterServer::new(topology()),
            bodies.clone(),
            SMALL_REQUEST_BYTES_MAX,
        ))
        .add_service(BodyLimiter::new(
            v3::backups_server::BackupsServer::new(wired.backups()),
            bodies.clone(),
            SMALL_REQUEST_BYTES_MAX,
        ))
        .add_service(BodyLimiter::new(
            v3::histories_server::HistoriesServer::new(wired.backups()),
            bodies.clone(),
            HISTORY_REQUEST_BYTES_MAX,
        ))
        .add_service(BodyLimiter::new(GatewayServer::new(topology()), bodies, SMALL_REQUEST_BYTES_MAX)))
}

/// Serves until `stopping`, and then until the calls in flight have ended. `connections` must end after `stopping`.
///
/// A connection beyond the `budget` serves only backups, renewals and operators, and gets GOAWAY soon.
pub(crate) async fn serve<IO>(
    routes: Routes,
    connections: impl Stream<Item = io::Result<IO>>,
    budget: Budget,
    security: Security,
    isolation: Isolation,
    traffic: Arc<Meter>,
    stopping: CancellationToken,
) -> Result<(), tonic::transport::Error>
where
    IO: AsyncRead + AsyncWrite + Connected<ConnectInfo = Arc<Connection>> + Unpin + Send + 'static,
{
    let mut connections = Box::pin(connections);
    let guard = GrpcGuard::new(security.guard(), access::grpc_need).with_admissions(access::may_be_long);
    let routes = guard.layer(TraceLayer::new(trace_names::grpc).layer(routes.prepare()));
    let server = Server::builder()
        .max_concurrent_streams(Some(STREAMS_PER_CONNECTION_MAX))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX));
    let (reconnects, mut servers) = (Reconnects::new(isolation), JoinSet::new());
    let turns = Turns::new();
    let counter = Counter { traffic, guard: security.guard() };
    // tonic sends GOAWAY only to all connections of a server at once, so each connection gets its own.
    while let Some(accepted) = connections.next().await {
        while let Some(ended) = servers.try_join_next() {
            ended.unwrap_or(Ok(()))?;
        }
        let Ok(io) = accepted else { continue };
        let (peer, over) = (reconnects.accept(io.connect_info()), stopping.child_token());
        let io = Ingress::new(io, turns.clone(), over.clone());
        let turn = Arc::clone(&io.turn);
        let only = stream::iter([io::Result::Ok(io)]).chain(stream::pending());
        let (caller, mut routes) = (Arc::clone(&peer), routes.clone());
        let permit = budget.try_acquire(1);
        let (is_reserve, budget, refused) = (permit.is_none(), budget.clone(), over.clone());
        let counter = counter.clone();
        let service = service_fn(move |mut request: http::Request<Body>| {
            let arrived = turn.begin_call();
            let count = counter.begin_grpc(&request, arrived.0);
            request.extensions_mut().insert(arrived);
            request.extensions_mut().insert(Arc::clone(&turn));
            let call = caller.begin_call(request.headers());
            let response = if is_reserve && !access::may_use_reserve(&request) {
                refused.cancel();
                Either::Left(ok(Status::from(Refusal::Full(budget.refuse())).into_http()))
            } else {
                Either::Right(routes.call(request))
            };
            response.map_ok(|response| {
                call.end(response.headers());
                count.until_status(grpc_errors::finish(response))
            })
        });
        let go_away = async move {
            // Lets tonic take the connection first. It would drop one that arrives after `stopping`.
            tokio::task::yield_now().await;
            let stay =
                if is_reserve { Either::Left(sleep(RESERVE_STAY)) } else { Either::Right(peer.sent_away()) };
            over.run_until_cancelled(stay).await;
        };
        let served = server.clone().serve_with_incoming_shutdown(service, only, go_away);
        servers.spawn(served.inspect(move |_| drop(permit)));
    }
    // The listener closes before the calls have finished.
    drop(connections);
    servers.join_all().await.into_iter().collect()
}

/// Health checks are bounded per connection only: anonymous callers could exhaust any budget that they
/// shared.
fn health_routes(reporter: &HealthReporter, usage: &Usage, stopping: &CancellationToken) -> Routes {
    let health = PublicHealth::new(reporter, usage, stopping.clone());
    let service = HealthServer::new(health).max_decoding_message_size(SMALL_REQUEST_BYTES_MAX);
    let service = BodyLimiter::new(
        service,
        Budget::new(REQUEST_BYTES, Semaphore::MAX_PERMITS),
        SMALL_REQUEST_BYTES_MAX,
    );
    let router = Routes::new(InterceptedService::new(service, health::admit)).into_axum_router();
    Routes::from(router.route_layer(from_fn(health::count_errors)))
}
