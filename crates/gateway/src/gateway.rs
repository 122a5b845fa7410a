//! The gateway process: binds its three listeners, serves, and stops in order.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::from_fn;
use evenkeel_protocol::gateway_protocol::gateway_server::GatewayServer;
use evenkeel_protocol::v1::cluster_server::ClusterServer;
use evenkeel_protocol::v1::records_server::RecordsServer;
use evenkeel_protocol::{Dialer, FILE_DESCRIPTOR_SET, MESSAGE_BYTES_MAX};
use evenkeel_server::http::Connections;
use evenkeel_server::supervision::Progress;
use evenkeel_server::traces::TraceLayer;
use evenkeel_transport::{GrpcGuard, Security, may_be_replaced};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Request, Status};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::HealthReporter;

use crate::access;
use crate::admission::byte_budget::ByteBudget;
use crate::admission::intake::Intake;
use crate::admission::untaken::Share;
use crate::control_plane::ControlPlane;
use crate::health::{self, HEALTH_NAMES, PublicHealth, report_health};
use crate::http::routes::{api_routes, monitoring_routes};
use crate::http::trace_names;
use crate::memory::{Memory, STREAM_WINDOW_BYTES, WRITE_STREAMS_MAX};
use crate::metric_definitions::{self, RecorderError, UPKEEP_INTERVAL, install_recorder};
use crate::options::{Options, OptionsError, bound};
use crate::records::service::RecordsService;
use crate::topology::service::TopologyService;
use crate::wiring::Wired;

/// How long requests under way may take once the gateway has been asked to stop.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Most reflection streams open at once. The rest of a stream is not read while its client takes no answers.
const REFLECTION_STREAMS_MAX: usize = 32;
/// Rarely what holds a client back: even if half of all streams that may wait to be read are on one
/// connection, everything else on it goes on.
const CONNECTION_WINDOW_BYTES: u32 =
    (WRITE_STREAMS_MAX + REFLECTION_STREAMS_MAX + 32) as u32 * (STREAM_WINDOW_BYTES / 2);
/// h2 counts up to 256 bytes for each small message that waits to be read, and ends a connection when that
/// adds up to half of its window. One stream alone must not get there.
const _: () = assert!(256 * STREAM_WINDOW_BYTES < CONNECTION_WINDOW_BYTES / 2);
/// A window full of small messages takes 2.5 times its size. No connection may fill the memory alone.
const _: () = assert!(5 * (CONNECTION_WINDOW_BYTES / 2) < 1 << 30);
/// Requests and watches that one client connection may have open.
const STREAMS_PER_CONNECTION_MAX: u32 = 16_384;
/// Most requests that clients gave up before the gateway looked at them; any more end the connection. After a
/// pause there are as many as clients sent and gave up in the meantime.
const RESET_STREAMS_MAX: usize = 1_024;
/// Clients that vanished, or stopped in the middle of a header, are noticed within twice this time.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// Longest request for health, which anybody may send, or for reflection: both name a service or two.
const QUESTION_BYTES_MAX: usize = 4 << 10;

/// Why a gateway did not start, or why it ended.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// A setting cannot work.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// A listener could not be bound.
    #[error("{key} = {value}: {source}; {remedy}")]
    Bind {
        /// Dotted path of the setting.
        key: &'static str,
        /// The address that was requested.
        value: String,
        /// The system's error.
        source: std::io::Error,
        /// What to do.
        remedy: &'static str,
    },
    /// Metrics cannot be recorded.
    #[error(transparent)]
    Recorder(#[from] RecorderError),
    /// The control plane has no threads.
    #[error("threads for the control plane: {0}; let this process have more of them")]
    Threads(std::io::Error),
    /// Traces cannot be sent.
    #[error(transparent)]
    Traces(#[from] evenkeel_server::traces::StartError),
    /// gRPC reflection could not be built from the compiled descriptors.
    #[error("gRPC reflection: {0}; this build is broken, report it")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The gRPC server failed.
    #[error("gRPC server: {0}; restart the gateway")]
    Grpc(#[from] tonic::transport::Error),
}

impl GatewayError {
    /// Whether a person has to change something before another start can succeed. Problems that may pass by
    /// themselves do not count: supervisors retry, and nobody is called to a machine that only had to wait.
    #[must_use]
    pub fn is_configuration(&self) -> bool {
        match self {
            Self::Options(error) => !may_be_replaced(error.key, &error.value),
            // A predecessor that cannot exit yet may still hold the port. Or the address or its name does not
            // exist yet, for instance while a machine boots.
            Self::Bind { source, .. } => source.kind() == ErrorKind::PermissionDenied,
            _ => false,
        }
    }
}

/// Where a gateway listens. Differs from its options if a port was 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// gRPC.
    pub grpc: SocketAddr,
    /// HTTP API.
    pub api: SocketAddr,
    /// Monitoring and actuator.
    pub monitoring: SocketAddr,
}

/// A gateway whose listeners are bound.
pub struct Gateway {
    options: Options,
    security: Security,
    grpc: TcpListener,
    api: TcpListener,
    monitoring: TcpListener,
    addresses: Addresses,
    progress: Progress,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// Runs a gateway until `shutdown`, then drains it. `progress` shows its state meanwhile.
///
/// # Errors
/// If the options cannot work or a listener cannot be bound; later only if the gRPC server fails.
pub async fn run(
    options: Options,
    progress: Progress,
    shutdown: impl Future<Output = ()>,
) -> Result<(), GatewayError> {
    let mut gateway = Gateway::bind(options).await?;
    gateway.progress = progress;
    let traces = &gateway.options.traces;
    let service = evenkeel_server::traces::Service {
        name: "evenkeel-gateway",
        version: env!("CARGO_PKG_VERSION"),
        instance: gateway.addresses.grpc.to_string(),
    };
    evenkeel_server::traces::start(&traces.destination(), traces.sample_ratio, service)?;
    let served = gateway.serve(shutdown).await;
    // This waits for another thread of this process, and could fail only if that thread panicked.
    let _ = tokio::task::spawn_blocking(evenkeel_server::traces::finish).await;
    served
}

impl Gateway {
    /// Checks the options and binds all listeners.
    ///
    /// # Errors
    /// If the options cannot work or a listener cannot be bound.
    pub async fn bind(options: Options) -> Result<Self, GatewayError> {
        options.validate()?;
        let security = options.read_files()?;
        if let Some(unused) = options.without_effect() {
            tracing::warn!("{unused}");
        }
        let network = &options.network;
        let (grpc, grpc_at) = listen("network.port", &network.host, network.port).await?;
        let (api, api_at) = listen("network.api_port", &network.host, network.api_port).await?;
        let (monitoring, monitoring_at) =
            listen("network.monitoring_port", &network.host, network.monitoring_port).await?;
        tracing::info!("gRPC listens on {grpc_at}");
        tracing::info!("HTTP API listens on {api_at}");
        tracing::info!("monitoring listens on {monitoring_at}");
        let addresses = Addresses { grpc: grpc_at, api: api_at, monitoring: monitoring_at };
        Ok(Self { options, security, grpc, api, monitoring, addresses, progress: Progress::new() })
    }

    /// Where it listens.
    #[must_use]
    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    /// Serves until `shutdown`. Then it reports NOT_SERVING, goes on for `network.leave_delay`, and drains:
    /// requests under way finish and the audit is stored, within 10 s at most.
    ///
    /// # Errors
    /// If metrics or reflection cannot be set up, or the gRPC server fails.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result<(), GatewayError> {
        let Self { options, security, grpc, api, monitoring, progress, .. } = self;
        let names = options.network.names()?;
        let prometheus = install_recorder()?;
        let stopping = CancellationToken::new();
        let secured = security.dialer();
        let dialer = Dialer::new(move |endpoint| secured.channel(&endpoint));
        let threads = ControlPlane::start().map_err(GatewayError::Threads)?;
        let control = threads.handle();
        let memory = budgets(&options);
        let mut wired = Wired::start(
            &options,
            memory,
            &dialer,
            prometheus,
            stopping.clone(),
            progress.clone(),
            &control,
        )?;
        let topology = wired.http.topology.clone();
        let upkeep = &mut wired.upkeep;
        upkeep.spawn_on(security.clone().keep_fresh(), &control);

        let health = HealthReporter::new();
        let health_service = HealthServer::new(PublicHealth::new(&health));
        let leaving = wired.http.leaving.clone();
        upkeep.spawn_on(report_health(health, topology.clone(), leaving.clone(), stopping.clone()), &control);
        let drained_metrics = wired.http.prometheus.clone();
        let keep_up = async move {
            let mut tick = tokio::time::interval(UPKEEP_INTERVAL);
            loop {
                tick.tick().await;
                drained_metrics.run_upkeep();
            }
        };
        upkeep.spawn_on(keep_up, &control);

        let message_bytes_max = options.message_bytes_max();
        let gatekeeper = RecordsService::gatekeeper(wired.router);
        let intake = Arc::new(ByteBudget::new(memory.arriving));
        let untaken = wired.records.untaken.clone();
        let records = RecordsServer::from_arc(wired.records)
            .max_decoding_message_size(message_bytes_max)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let shown = || {
            TopologyService::new(topology.clone(), untaken.clone(), wired.watchers.clone(), stopping.clone())
        };
        let health_service = health_service.max_decoding_message_size(QUESTION_BYTES_MAX);
        let reflection_v1 = reflection("grpc.reflection.v1.ServerReflection").build_v1()?;
        let reflection_v1 = reflection_v1.max_decoding_message_size(QUESTION_BYTES_MAX);
        // What grpcurl and others used before version 1 existed.
        let reflection_v1alpha = reflection("grpc.reflection.v1alpha.ServerReflection").build_v1alpha()?;
        let reflection_v1alpha = reflection_v1alpha.max_decoding_message_size(QUESTION_BYTES_MAX);
        let room = Arc::new(Semaphore::new(REFLECTION_STREAMS_MAX));
        let admit = move |stream| admit_reflection(&room, stream);
        let records = Intake::new(records, Arc::clone(&intake)).guarded(gatekeeper);
        // Health checks are bounded per connection only: strangers could fill any room that they shared.
        let boundless = Arc::new(ByteBudget::new(Semaphore::MAX_PERMITS));
        let health_service = InterceptedService::new(Intake::new(health_service, boundless), health::admit);
        let health_routes = Routes::new(health_service).into_axum_router();
        let routes = Routes::from(health_routes.route_layer(from_fn(health::count_errors)))
            .add_service(InterceptedService::new(
                Intake::new(reflection_v1, Arc::clone(&intake)),
                admit.clone(),
            ))
            .add_service(InterceptedService::new(Intake::new(reflection_v1alpha, Arc::clone(&intake)), admit))
            .add_service(records)
            .add_service(Intake::new(ClusterServer::new(shown()), Arc::clone(&intake)))
            .add_service(Intake::new(GatewayServer::new(shown()), intake));
        let grpc_server = Server::builder()
            .max_concurrent_streams(Some(STREAMS_PER_CONNECTION_MAX))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keepalive_interval(Some(KEEPALIVE))
            .http2_keepalive_timeout(Some(KEEPALIVE))
            .http2_max_pending_accept_reset_streams(Some(RESET_STREAMS_MAX))
            .layer(GrpcGuard::new(security.guard(), access::grpc_need).with_admissions(access::stays_open))
            .layer(TraceLayer::new(trace_names::grpc))
            .serve_with_incoming_shutdown(
                routes.prepare(),
                Connections::new(grpc, bound(options.limits.connections_max)).http2(security.grpc()),
                stopping.clone().cancelled_owned(),
            );

        let state = wired.http;
        let (runs, audit) = (wired.runs, state.audit.clone());
        let mut servers = JoinSet::new();
        servers.spawn(async { grpc_server.await.map_err(GatewayError::from) });
        let serve = |listener, routes, until: &CancellationToken| {
            let until = until.clone().cancelled_owned();
            let (names, security) = (names.clone(), security.clone());
            let need = access::http_need;
            evenkeel_server::http::serve(listener, names, security, need, memory.bodies, routes, until)
        };
        let api_server = serve(api, api_routes(state.clone()), &stopping);
        let api_server = async {
            api_server.await;
            Ok(())
        };
        servers.spawn_on(api_server, &control);
        // Health and metrics stay available until everything else has drained.
        let drained_all = CancellationToken::new();
        let monitoring_server = control.spawn(serve(monitoring, monitoring_routes(state), &drained_all));

        progress.start();
        let early = tokio::select! {
            () = shutdown => None,
            // No server ends before it is asked to, unless it failed.
            ended = servers.join_next() => ended,
        };
        leaving.cancel();
        let delay = options.network.leave_delay;
        if early.is_none() && !delay.is_zero() {
            tracing::info!(
                "leaving: no longer ready, but serving for another {}",
                humantime::format_duration(delay)
            );
            tokio::time::sleep(delay).await;
        }
        tracing::info!("stopping: requests under way may finish");
        stopping.cancel();
        runs.close();
        let drained = async {
            let mut outcome = Ok(());
            while let Some(ended) = servers.join_next().await {
                outcome = outcome.and(ended.unwrap_or(Ok(())));
            }
            runs.wait().await;
            audit.flush().await;
            drained_all.cancel();
            // It could fail only by a panic, which has been reported.
            let _ = monitoring_server.await;
            outcome
        };
        let outcome = tokio::time::timeout(DRAIN_MAX, drained).await.unwrap_or_else(|_| {
            tracing::warn!("requests still under way after {} s are cut off", DRAIN_MAX.as_secs());
            Ok(())
        });
        audit.report_lost();
        early.and_then(Result::ok).unwrap_or(Ok(())).and(outcome)
    }
}

/// Divides up the memory that this process may use, and logs the result.
fn budgets(options: &Options) -> Memory {
    let limit = options.memory_bytes_max().or_else(evenkeel_server::process_metrics::memory_limit);
    let limit = limit.unwrap_or(u64::MAX);
    let message = options.message_bytes_max();
    let (memory, needed) = (Memory::within(limit, message), Memory::needed(message));
    if limit < needed {
        tracing::warn!(
            "overload may take {} MiB of memory, but this process may use only {} MiB: allow it more, or lower limits.batch_bytes_max",
            needed >> 20,
            limit >> 20
        );
    }
    tracing::info!("what waits here may take {} MiB of memory: {memory:?}", memory.bytes() >> 20);
    for (part, bytes) in memory.parts() {
        metric_definitions::memory_budget(part, bytes);
    }
    memory
}

/// Names only what is served here: the descriptors also hold the services that brokers use among themselves.
fn reflection(itself: &str) -> tonic_reflection::server::Builder<'static> {
    let builder = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let served =
        HEALTH_NAMES.into_iter().filter(|name| !name.is_empty()).chain(["grpc.health.v1.Health", itself]);
    served.fold(builder, |builder, name| builder.with_service_name(name))
}

/// Gives a stream its place, which it keeps until it has been read to its end.
fn admit_reflection(room: &Arc<Semaphore>, mut stream: Request<()>) -> Result<Request<()>, Status> {
    let place = Arc::clone(room).try_acquire_owned().map_err(|_| {
        let full = format!("{REFLECTION_STREAMS_MAX} streams of reflection are open already; retry later");
        Status::resource_exhausted(full)
    })?;
    stream.extensions_mut().insert::<Share>(Arc::new(place));
    Ok(stream)
}

async fn listen(key: &'static str, host: &str, port: u16) -> Result<(TcpListener, SocketAddr), GatewayError> {
    let failed = |source: std::io::Error| GatewayError::Bind {
        key,
        value: format!("{host}:{port}"),
        remedy: match source.kind() {
            ErrorKind::AddrInUse => "stop the process that holds the port or choose another one",
            ErrorKind::PermissionDenied => "choose a port above 1023",
            _ => "set network.host to an address of this machine",
        },
        source,
    };
    let listener =
        evenkeel_server::http::listen(host.trim_matches(['[', ']']), port).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    Ok((listener, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_may_pass_by_itself_is_no_wrong_setting() {
        let holder = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let taken = holder.local_addr().unwrap().port();
        type Change<'a> = &'a dyn Fn(&mut Options);
        let table: [(&str, bool, Change<'_>); 4] = [
            ("tls.certificate_file", true, &|o| o.tls.key_file = "tls.key".into()),
            ("No such file", true, &|o| o.auth.tokens_file = "nowhere".into()),
            // Like a file that is still being written.
            ("line 1", false, &|o| {
                o.auth.tokens_file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml").into()
            }),
            ("stop the process that holds the port", false, &|o| o.network.port = taken),
        ];
        for (told, expected, change) in table {
            let mut options = Options::default();
            options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
            change(&mut options);
            let error = Gateway::bind(options).await.unwrap_err();
            assert_eq!(error.is_configuration(), expected, "{error}");
            assert!(error.to_string().contains(told), "{error}");
        }
    }
}
