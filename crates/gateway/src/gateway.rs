//! The gateway process: binds its three listeners, serves, and shuts down in order.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::{from_fn_with_state, map_response};
use evenkeel_protocol::Dialer;
use evenkeel_server::embedded_gateway::{EmbeddedGateway, Offer};
use evenkeel_server::http::{BODY_BYTES_MAX, Connections, HostNames, behind_checks, serve, serve_checked};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::{Security, may_be_replaced};
use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture, OptionFuture};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

use crate::control_plane::ControlPlane;
use crate::credentials::{Exchange, own_address};
use crate::health::report_health;
use crate::http::{HttpState, api_routes, count_request, http_need, monitoring_routes, reserve};
use crate::limit::HTTP_CONNECTIONS;
use crate::memory::Memory;
use crate::metric_definitions::{self, RecorderError, install_recorder, run_upkeep};
use crate::options::{Options, OptionsError, bound};
use crate::request_counts::Counter;
use crate::topology::service::HttpPorts;
use crate::wiring::Wired;
use crate::{grpc_server, traffic_reports};

/// How long requests in flight may take once the gateway has been asked to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stopping gateway keeps idle connections to its API port, which a proxy may be about to use. Within this
/// time `deploy/nginx.conf` has closed them, and `deploy/haproxy.cfg` has noticed that the gateway is not ready.
const IDLE_LINGER: Duration = Duration::from_secs(2);

/// Connections that each port accepts beyond its limit, to serve operators and to tell others why they are refused.
const RESERVED_CONNECTIONS: usize = 1_024;

/// An embedded gateway leaves the other parts of the memory to its broker.
const EMBEDDED_MEMORY_PARTS: u64 = 4;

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

enum Monitoring {
    Own(TcpListener),
    OfBroker(EmbeddedGateway),
}

/// A gateway whose listeners are bound.
pub struct Gateway {
    options: Options,
    security: Security,
    grpc: TcpListener,
    api: TcpListener,
    monitoring: Monitoring,
    addresses: Addresses,
    progress: Progress,
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// Runs a gateway until `shutdown`, then stops it gracefully. `progress` shows its state meanwhile.
///
/// # Errors
/// If the options cannot work or a listener cannot be bound; later only if the gRPC server fails.
pub fn run(
    options: Options,
    progress: Progress,
    shutdown: BoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, Result<(), GatewayError>> {
    Box::pin(async move {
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
    })
}

/// Like [`run`], inside a broker, which serves the monitoring port and sends the traces.
///
/// # Errors
/// As [`run`].
pub fn run_embedded(
    mut options: Options,
    embedded: EmbeddedGateway,
    progress: Progress,
    shutdown: BoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, Result<(), GatewayError>> {
    Box::pin(async move {
        options.validate()?;
        if let (None, Some(limit)) =
            (options.memory_bytes_max(), evenkeel_server::process_metrics::memory_limit())
        {
            let share = (limit / EMBEDDED_MEMORY_PARTS).max(Memory::needed(options.message_bytes_max()));
            options.limits.memory_bytes_max = i64::try_from(share).unwrap_or(i64::MAX);
        }
        Gateway { progress, ..Gateway::bind_as(options, Some(embedded)).await? }.serve(shutdown).await
    })
}

impl Gateway {
    /// Checks the options and binds all listeners.
    ///
    /// # Errors
    /// If the options cannot work or a listener cannot be bound.
    pub async fn bind(options: Options) -> Result<Self, GatewayError> {
        Self::bind_as(options, None).await
    }

    async fn bind_as(options: Options, embedded: Option<EmbeddedGateway>) -> Result<Self, GatewayError> {
        options.validate()?;
        let mut security = options.read_files()?;
        if let Some(embedded) = &embedded {
            security = security.sharing(embedded.token_history.clone());
        }
        if let Some(unused) = options.without_effect() {
            tracing::warn!("{unused}");
        }
        let network = &options.network;
        let (grpc, grpc_at) = listen("network.port", &network.host, network.port).await?;
        let (api, api_at) = listen("network.api_port", &network.host, network.api_port).await?;
        let (monitoring, monitoring_at) = match embedded {
            Some(embedded) => {
                (Monitoring::OfBroker(embedded), SocketAddr::new(api_at.ip(), network.monitoring_port))
            }
            None => {
                let (listener, address) =
                    listen("network.monitoring_port", &network.host, network.monitoring_port).await?;
                (Monitoring::Own(listener), address)
            }
        };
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

    /// Serves until `shutdown`. Then it reports NOT_SERVING, goes on for `network.leave_delay`, and ends its
    /// HTTP connections. Then it stops: requests in flight finish and the audit is stored, within 10 s at most.
    ///
    /// # Errors
    /// If metrics or reflection cannot be set up, or the gRPC server fails.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result<(), GatewayError> {
        let Self { options, security, grpc, api, monitoring, progress, addresses } = self;
        let names = options.network.names()?;
        let prometheus = install_recorder()?;
        let stopping = CancellationToken::new();
        let secured = security.dialer();
        let own_votes = match &monitoring {
            Monitoring::Own(_) => None,
            Monitoring::OfBroker(embedded) => Some(embedded.votes()),
        };
        let dialer = Dialer::new(move |endpoint| secured.channel(&endpoint)).beside(own_votes);
        let threads = ControlPlane::start().map_err(GatewayError::Threads)?;
        let control = threads.handle();
        let memory = budgets(&options);
        let mut wired = Wired::start(
            &options,
            memory,
            (&dialer, security.clone()),
            prometheus.clone(),
            stopping.clone(),
            progress.clone(),
            &control,
        )?;
        let (health, leaving) = (HealthReporter::new(), wired.http.leaving.clone());
        let reporter =
            report_health(health.clone(), wired.router.topology.clone(), leaving.clone(), stopping.clone());
        wired.background.spawn_on(reporter, &control);
        wired.background.spawn_on(security.clone().watch_files(), &control);
        wired.background.spawn_on(run_upkeep(prometheus), &control);
        wired.background.spawn_on(traffic_reports::publish(Arc::clone(&wired.router)), &control);
        let exchange = Exchange {
            security: security.clone(),
            authentication: wired.records.authentication.clone(),
            topology: wired.router.topology.clone(),
            links: wired.router.links.clone(),
            address: match monitoring {
                Monitoring::Own(_) => own_address(addresses.grpc.port()),
                Monitoring::OfBroker(_) => String::new(),
            },
        };
        // Clients' connections wait in the backlog until then. Probes do not.
        let may_serve = stopping.child_token();
        wired.background.spawn_on(exchange.task(may_serve.clone()), &control);

        let http_ports = HttpPorts { api: addresses.api.port(), monitoring: addresses.monitoring.port() };
        let routes =
            grpc_server::routes(&wired, &health, http_ports, options.message_bytes_max(), &stopping)?;
        let connections_max = bound(options.limits.connections_max);
        let connections = Connections::new(grpc, connections_max + RESERVED_CONNECTIONS)
            .http2(security.grpc(), stopping.clone().cancelled_owned());
        let grpc = grpc_server::serve(
            routes,
            connections,
            wired.grpc_connections.clone(),
            security.clone(),
            wired.router.isolation.clone(),
            Arc::clone(&wired.router.traffic),
            stopping.clone(),
        );
        let closing = stopping.child_token();
        let api = serve_api(api, connections_max, &wired.http, &security, &names, closing.clone()).map(Ok);
        let mut serving = JoinSet::new();
        serving.spawn(may_serve.clone().cancelled_owned().then(|()| grpc));
        serving.spawn_on(may_serve.cancelled_owned().then(|()| api), &control);
        let stop_monitoring = CancellationToken::new();
        let monitoring = match monitoring {
            Monitoring::Own(listener) => {
                let routes = monitoring_routes(wired.http.clone());
                let until = stop_monitoring.clone().cancelled_owned();
                Some(control.spawn(serve(listener, names, security, http_need, memory.bodies, routes, until)))
            }
            Monitoring::OfBroker(embedded) => {
                embedded.offer(offer(wired.http.clone(), control.clone()));
                None
            }
        };

        progress.start();
        let failed = tokio::select! {
            () = shutdown => None,
            // No server ends before it is asked to, unless it failed.
            ended = serving.join_next() => ended,
        };
        leaving.cancel();
        let delay = options.network.leave_delay;
        if failed.is_none() && !delay.is_zero() {
            tracing::info!(
                "leaving: no longer ready, but serving for another {}",
                humantime::format_duration(delay)
            );
            tokio::time::sleep(delay).await;
        }
        // Before anything else stops, so that the last request of each connection is served like any other.
        closing.cancel();
        let ended = tokio::time::timeout(IDLE_LINGER, serving.join_next()).await.ok().flatten();
        let stopped = Servers { serving, stopping, monitoring, stop_monitoring }.stop(&wired).await;
        Ok(failed.or(ended).and_then(Result::ok).unwrap_or(Ok(())).and(stopped)?)
    }
}

/// Serves the API port until `closing`.
fn serve_api(
    listener: TcpListener,
    connections_max: usize,
    state: &HttpState,
    security: &Security,
    names: &HostNames,
    closing: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    // The other descriptors are for gRPC, and for the files of a broker in the same process.
    let descriptors = evenkeel_server::descriptors::limit();
    let budget = state.router.usage.budget(HTTP_CONNECTIONS, connections_max.min(descriptors / 2));
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let connections =
        Connections::new(listener, budget.capacity() + RESERVED_CONNECTIONS.min(descriptors / 8));
    let checked = |routes, bodies| {
        behind_checks(routes, bodies, security.guard(), http_need, is_loopback, names.clone())
    };
    let routes = api_routes(state.clone());
    let beyond = routes.clone().layer(from_fn_with_state(budget.clone(), reserve::refuse_applications));
    let beyond = checked(beyond, BODY_BYTES_MAX).layer(map_response(reserve::close));
    let within = checked(routes, state.router.memory.bodies);
    let counter = Counter { traffic: Arc::clone(&state.router.traffic), guard: security.guard() };
    let responder = move || {
        let permit = budget.try_acquire(1);
        let within = within.clone();
        let beyond = beyond.clone();
        let counter = counter.clone();
        move |request| {
            count_request(&counter, if permit.is_some() { within.clone() } else { beyond.clone() }, request)
        }
    };
    serve_checked(connections, security.http(), responder, IDLE_LINGER, closing.cancelled_owned())
}

fn offer(state: HttpState, runtime: Handle) -> Offer {
    let scraped = state.clone();
    Offer {
        routes: monitoring_routes(state.clone()),
        runtime,
        metrics: Box::new(move || scraped.metrics()),
        is_ready: Box::new(move || state.readiness().is_up()),
    }
}

/// The running servers, each with the token that stops it.
pub(crate) struct Servers {
    /// gRPC and the HTTP API.
    serving: JoinSet<Result<(), tonic::transport::Error>>,
    stopping: CancellationToken,
    monitoring: Option<JoinHandle<()>>,
    stop_monitoring: CancellationToken,
}

impl Servers {
    pub(crate) fn without_monitoring(
        serving: JoinSet<Result<(), tonic::transport::Error>>,
        stopping: CancellationToken,
    ) -> Self {
        Self { serving, stopping, monitoring: None, stop_monitoring: CancellationToken::new() }
    }

    /// Lets requests and runs finish and stores the audit. Health and metrics stay available until then.
    pub(crate) async fn stop(mut self, wired: &Wired) -> Result<(), tonic::transport::Error> {
        tracing::info!("stopping: requests in flight may finish");
        self.stopping.cancel();
        wired.runs.close();
        let finished = async {
            let mut outcome = Ok(());
            while let Some(ended) = self.serving.join_next().await {
                outcome = outcome.and(ended.unwrap_or(Ok(())));
            }
            wired.runs.wait().await;
            wired.http.audit.flush().await;
            self.stop_monitoring.cancel();
            // It could fail only by a panic, which has been reported.
            let _ = OptionFuture::from(self.monitoring).await;
            outcome
        };
        let outcome = tokio::time::timeout(SHUTDOWN_TIMEOUT, finished).await.unwrap_or_else(|_| {
            tracing::warn!("requests still in flight after {} s are cut off", SHUTDOWN_TIMEOUT.as_secs());
            Ok(())
        });
        wired.http.audit.report_lost();
        outcome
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
    tracing::info!("memory budgets total {} MiB: {memory:?}", memory.bytes() >> 20);
    for (part, bytes) in memory.parts() {
        metric_definitions::memory_budget(part, bytes);
    }
    memory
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
    async fn transient_failures_are_not_configuration_errors() {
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
        for (message, expected, change) in table {
            let mut options = Options::default();
            options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
            change(&mut options);
            let error = Gateway::bind(options).await.unwrap_err();
            assert_eq!(error.is_configuration(), expected, "{error}");
            assert!(error.to_string().contains(message), "{error}");
        }
    }
}
