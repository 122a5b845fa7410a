//! Runs a broker process: binds its ports and opens its disk, then leaves the rest to [`wiring`].

mod arrival;
mod drivers;
// Two attributes, because clippy allows `unwrap` only below a plain `cfg(test)`.
#[cfg(test)]
#[cfg(feature = "full")]
mod fault_tests;
mod parts;
mod reconciler;
mod restarts;
mod tasks;
mod wiring;

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::Dialer;
use evenkeel_raft_storage::{DataDirectory, Offload, StateStore, Wal};
use evenkeel_server::embedded_gateway::EmbeddedGateway;
use evenkeel_server::http::{Connections, bind, listen};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::Security;
use futures::Stream;
use futures::future::{BoxFuture, LocalBoxFuture};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::server::Connected;

use self::arrival::{Arrival, Local};
use self::parts::{Foundation, Storage};
use self::wiring::Broker;
use crate::config::Options;
use crate::disk::open::open_storage;
use crate::disk::{location, pin_file};
use crate::error::BrokerError;
use crate::membership::join::Seeds;
use crate::metric_definitions;
use crate::observer::Observer;
use crate::service::grpc;
use crate::service::monitoring::{MonitoringPort, Port};
use crate::split::SplitHook;

/// Connections of other brokers, gateways and operators: a few each.
const CONNECTIONS_MAX: usize = 4_096;
/// A process that cannot join within this time exits, and its supervisor may start it again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// What a broker runs on: a disk and a network, either this machine's or simulated ones.
pub struct Surroundings<I> {
    pub log: Wal,
    pub store: StateStore,
    pub data: Arc<DataDirectory>,
    pub offload: Offload,
    pub dialer: Dialer,
    /// Connections of peers and gateways.
    pub incoming: I,
    /// Only a simulation has one.
    pub split_hook: Option<Arc<dyn SplitHook>>,
}

/// Runs a broker until `shutdown` resolves, then transfers its leaderships and stops. Meanwhile `progress`
/// shows its state. An `embedded` gateway shares the monitoring port.
///
/// The future is boxed because an `async fn` is compiled in its caller's crate, with that crate's optimisation level.
pub fn run(
    options: Options,
    embedded: Option<EmbeddedGateway>,
    progress: Progress,
    shutdown: BoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, Result<(), BrokerError>> {
    Box::pin(bind_and_serve(options, embedded, progress, shutdown))
}

async fn bind_and_serve(
    options: Options,
    embedded: Option<EmbeddedGateway>,
    progress: Progress,
    mut shutdown: BoxFuture<'static, ()>,
) -> Result<(), BrokerError> {
    let mut validated = options.validate()?;
    if validated.pinned.is_none() {
        validated.pinned = pin_file::pinned(&options)?;
    }
    let mut security = options.read_files(&validated)?;
    location::check(&options.data.directory)?;
    if let Some(embedded) = &embedded {
        security = security.sharing(embedded.token_history.clone());
    }
    let advertised = &validated.address;
    if advertised.port != options.network.port {
        let key = if options.network.advertised_address.is_empty() {
            "cluster.brokers"
        } else {
            "network.advertised_address"
        };
        tracing::warn!(
            "others connect to {advertised} ({key}), and network.port is {}: right only if ports are mapped",
            options.network.port
        );
    }
    let prometheus = metric_definitions::install()?;
    let host = options.network.host.trim_matches(['[', ']']);
    let (port, monitoring_port) = (options.network.port, options.network.monitoring_port);
    let refused = |key, port| {
        let address = format!("{}:{port}", options.network.host);
        move |source| BrokerError::Listen { key, address, source }
    };
    let grpc = bind(host, port).await.map_err(refused("network.port", port))?;
    let listener =
        listen(host, monitoring_port).await.map_err(refused("network.monitoring_port", monitoring_port))?;
    let secured = security.dialer();
    let dialer = Dialer::new(move |endpoint| secured.channel(&endpoint));
    let seeds = Seeds::new(&options, &validated, &dialer, Some(JOIN_TIMEOUT))?;
    // Before anything is opened, so that a data directory that does not match stays untouched.
    let local = tokio::select! {
        biased;
        opened = Box::pin(Local::open(&options, &validated, &seeds)) => opened?,
        () = &mut shutdown => return Ok(()),
    };
    // Bootstrapping brokers wait for any broker that accepts connections. So this one does not
    // listen until it is clear that it can start.
    let grpc = grpc.listen().map_err(refused("network.port", port))?;
    let mut incoming =
        Box::pin(Connections::new(grpc, CONNECTIONS_MAX).http2(security.peers(), std::future::pending()));
    let arriving = Box::pin(local.arrive(&options, &seeds));
    let Arrival { data, map, claim } = tokio::select! {
        biased;
        arrived = grpc::while_bootstrapping(&mut incoming, security.peer_guard(), &seeds.listener, arriving) => arrived?,
        () = &mut shutdown => return Ok(()),
    };
    crate::disk::revoked_tokens::load(&data, security.token_history());
    // Probes are served while the WAL is replayed.
    let port = Port {
        listener,
        names: validated.names.clone(),
        security: security.clone(),
        embedded: embedded.clone(),
    };
    let monitoring = MonitoringPort::serve(
        port,
        data.clone(),
        prometheus,
        progress.clone(),
        options.transfer.lag_bytes_max,
    );
    let service = evenkeel_server::traces::Service {
        name: "evenkeel-broker",
        version: env!("CARGO_PKG_VERSION"),
        instance: options.cluster.node_id.to_string(),
    };
    // A broker contributes to the traces that gateways begin, and begins none itself.
    evenkeel_server::traces::start(&options.traces, 0.0, service)?;
    let (log, store) = open_storage(&options, &map, &data).await?;
    let surroundings =
        Surroundings { log, store, data, offload: Offload::Threads, dialer, incoming, split_hook: None };
    let foundation = Foundation { options, validated, security, seeds, map, claim };
    let started = |observer: Observer| {
        if let Some(embedded) = embedded {
            embedded.offer_votes(observer.votes);
        }
    };
    let served = serve(foundation, surroundings, Some(monitoring), progress, started, shutdown).await;
    // This waits for another thread of this process, and fails only if that one panics.
    let _ = tokio::task::spawn_blocking(evenkeel_server::traces::finish).await;
    served
}

/// Runs a broker without a monitoring port in the given surroundings, and gives `started` a view of its
/// replicas.
pub async fn run_on<I, C, E>(
    options: Options,
    surroundings: Surroundings<I>,
    started: impl FnOnce(Observer),
    shutdown: impl Future<Output = ()>,
) -> Result<(), BrokerError>
where
    I: Stream<Item = Result<C, E>> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let validated = options.validate()?;
    let seeds = Seeds::new(&options, &validated, &surroundings.dialer, None)?;
    let mut shutdown = std::pin::pin!(shutdown);
    let Surroundings { log, store, data, offload, dialer, incoming, split_hook } = surroundings;
    let mut incoming = Box::pin(incoming);
    let arriving = Box::pin(Local::read(&options, &validated, data)?.arrive(&options, &seeds));
    let Arrival { data, map, claim } = tokio::select! {
        biased;
        arrived = grpc::while_bootstrapping(&mut incoming, None, &seeds.listener, arriving) => arrived?,
        () = &mut shutdown => return Ok(()),
    };
    let surroundings = Surroundings { log, store, data, offload, dialer, incoming, split_hook };
    let foundation = Foundation { options, validated, security: Security::off(), seeds, map, claim };
    serve(foundation, surroundings, None, Progress::new(), started, shutdown).await
}

async fn serve<I, C, E>(
    foundation: Foundation,
    surroundings: Surroundings<I>,
    monitoring: Option<MonitoringPort>,
    progress: Progress,
    started: impl FnOnce(Observer),
    shutdown: impl Future<Output = ()>,
) -> Result<(), BrokerError>
where
    I: Stream<Item = Result<C, E>> + Send + 'static,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let Surroundings { log, store, data, offload, dialer, incoming, split_hook } = surroundings;
    let storage = Storage { log, store, data, offload };
    let mut broker = Box::pin(Broker::start(foundation, storage, dialer, started)).await?;
    broker.spawn_drivers(progress.clone(), split_hook);
    if let Some(monitoring) = &monitoring {
        broker.report_to(monitoring);
    }
    let grpc = tokio::spawn(grpc::serve(incoming, broker.services(), broker.stop_signal()));
    let mut stop = broker.stop_signal();
    let http = tokio::spawn(async move {
        match monitoring {
            Some(port) => port.until(stop).await,
            None => stop.requested().await,
        }
    });
    let listener_failed = async {
        tokio::select! {
            biased;
            ended = grpc => format!("{ended:?}"),
            ended = http => format!("{ended:?}"),
        }
    };
    progress.start();
    let ended = Box::pin(broker.supervise(shutdown, listener_failed)).await;
    broker.stop().await;
    ended
}

#[cfg(all(test, not(feature = "full")))]
mod fault_tests {
    #[test]
    #[ignore = "needs the feature `full`"]
    fn all() {
        panic!("these tests are not compiled in: run `cargo full --lib fault_tests`");
    }
}
