//! Runs a broker, and the gateway inside it if that is enabled.
//!
//! The gateway has its own threads, so clients' work does not queue ahead of heartbeats. It reaches its broker over
//! the network like any other, so TLS, wire versions and backpressure have one path.

use evenkeel_admin::failure::{EXIT_USAGE, Failure};
use evenkeel_broker::BrokerError;
use evenkeel_server::embedded_gateway::EmbeddedGateway;
use evenkeel_server::supervision::Progress;
use evenkeel_server::traces;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::sync::oneshot;

use crate::broker_settings::{BrokerSettings, with_embedded_keys};
use crate::runtime;

/// On `shutdown` the gateway stops first, so that its requests in flight find their leaders. If either fails, both
/// stop.
pub async fn run(
    settings: BrokerSettings,
    progress: Progress,
    shutdown: BoxFuture<'static, ()>,
) -> Result<(), Failure> {
    let failed = |error: BrokerError| failure(error.is_configuration(), error.to_string());
    let (broker, _, gateway) = settings.validate()?;
    let Some(mut gateway) = gateway else {
        return evenkeel_broker::run(broker, None, progress, shutdown).await.map_err(failed);
    };
    // A damaged file is the broker's to report, if it needs the file.
    if gateway.cluster.uuid.is_empty()
        && let Ok(Some(pinned)) = evenkeel_broker::recorded_cluster(&broker)
    {
        gateway.cluster.uuid = pinned.to_string();
    }
    let instance = broker.cluster.node_id.to_string();
    let service = traces::Service { name: "evenkeel-broker", version: env!("CARGO_PKG_VERSION"), instance };
    traces::start(&broker.traces, gateway.traces.sample_ratio, service)
        .map_err(BrokerError::from)
        .map_err(failed)?;

    let embedded = EmbeddedGateway::default();
    let (stop_broker, stop) = oneshot::channel::<()>();
    let gateway = run_gateway(gateway, embedded.clone(), progress.of_embedded_gateway(), shutdown);
    let mut broker =
        evenkeel_broker::run(broker, Some(embedded), progress, stop.map(drop).boxed()).map_err(failed);
    let served = tokio::select! {
        // The broker's first poll installs its metrics recorder, which must precede the gateway's.
        biased;
        ended = &mut broker => return ended,
        served = gateway => served,
    };
    drop(stop_broker);
    served.and(broker.await)
}

async fn run_gateway(
    options: evenkeel_gateway::Options,
    embedded: EmbeddedGateway,
    progress: Progress,
    shutdown: BoxFuture<'static, ()>,
) -> Result<(), Failure> {
    let (report, ended) = oneshot::channel();
    let serve = move || {
        let configured = usize::try_from(options.limits.threads).unwrap_or(1);
        let runtime = runtime::start(runtime::embedded_threads(configured, runtime::processors()))?;
        let served = runtime.block_on(evenkeel_gateway::run_embedded(options, embedded, progress, shutdown));
        runtime.shutdown_background();
        served.map_err(|error| failure(error.is_configuration(), with_embedded_keys(&error)))
    };
    std::thread::Builder::new().name("gateway".into()).spawn(move || report.send(serve()))?;
    ended.await.unwrap_or_else(|_| Err(Failure::failed("the gateway has panicked; restart the broker")))
}

/// Supervisors do not restart a process whose configuration is at fault.
pub fn failure(is_configuration: bool, message: String) -> Failure {
    Failure::new(if is_configuration { EXIT_USAGE } else { 1 }, message)
}
