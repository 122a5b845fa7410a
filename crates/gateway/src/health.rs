//! The gRPC health service. It needs no credentials, so what anonymous callers can keep open is bounded
//! separately from everything else.

use std::sync::Arc;
use std::time::Duration;

use axum::middleware::Next;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_transport::{ANONYMOUS_REQUESTS_MAX, Connection};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_check_response::ServingStatus::ServiceUnknown;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

use crate::admission::budget::Budget;
use crate::admission::responses::{MemoryPermit, with_permit};
use crate::admission::usage::Usage;
use crate::limit::HEALTH_WATCHES;

/// Most health watches open at once. Checks do not count, so probes go on at the limit.
const HEALTH_WATCHES_MAX: usize = 1_024;
/// How long NOT_SERVING is shown before health watches are ended. Left open, they would delay the shutdown.
const NOT_SERVING_SHOWN: Duration = Duration::from_secs(1);

/// Services whose health is reported; the empty name stands for the whole gateway.
pub(crate) const HEALTH_NAMES: [&str; 12] = [
    "",
    "evenkeel.v1.Records",
    "evenkeel.v1.Cluster",
    "evenkeel.v1.Pools",
    "evenkeel.v2.Pools",
    "evenkeel.v2.Records",
    "evenkeel.v3.Backups",
    "evenkeel.v3.Elections",
    "evenkeel.v3.Histories",
    "evenkeel.v3.Records",
    "evenkeel.v3.Requests",
    "gateway_protocol.Gateway",
];

/// Gives a health request one of its connection's permits before its body has arrived: it may never be
/// complete, and its response may never be read. Connections share no budget, since anonymous callers could
/// exhaust it.
pub(crate) fn admit(mut request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(connection) = request.extensions().get::<Arc<Connection>>() {
        let permit = Arc::clone(&connection.anonymous_requests).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{ANONYMOUS_REQUESTS_MAX} health requests are open on this connection; end them or read their responses first"
            ))
        })?;
        request.extensions_mut().insert::<MemoryPermit>(Arc::new(permit));
    }
    Ok(request)
}

/// Counts error responses, whose permits are released before the client has read them.
pub(crate) async fn count_errors(request: axum::extract::Request, next: Next) -> axum::response::Response {
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let response = next.run(request).await;
    if let Some(connection) = connection
        && response.headers().contains_key("grpc-status")
    {
        connection.count_error();
    }
    response
}

pub(crate) struct PublicHealth {
    health: HealthService,
    watches: Budget,
    stopping: CancellationToken,
}

impl PublicHealth {
    pub(crate) fn new(reporter: &HealthReporter, usage: &Usage, stopping: CancellationToken) -> Self {
        let health = HealthService::from_health_reporter(reporter.clone());
        Self { health, watches: usage.budget(HEALTH_WATCHES, HEALTH_WATCHES_MAX), stopping }
    }
}

#[tonic::async_trait]
impl Health for PublicHealth {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        mut request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let permit = request.extensions_mut().remove::<MemoryPermit>();
        Ok(with_permit(self.health.check(request).await?, permit))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // On any other error, gRPC clients would consider the gateway unhealthy. On this one they go on without
        // health checks.
        let permit = self.watches.acquire(1).map_err(|full| Status::unimplemented(full.to_string()))?;
        let statuses = if HEALTH_NAMES.contains(&request.get_ref().service.as_str()) {
            self.health.watch(request).await?.into_inner().boxed()
        } else {
            // The protocol keeps the call open, in case the service appears later.
            let unknown = HealthCheckResponse { status: ServiceUnknown.into() };
            let until_stopping = stream::pending().take_until(self.stopping.clone().cancelled_owned());
            stream::iter([Ok(unknown)]).chain(until_stopping).boxed()
        };
        Ok(with_permit(Response::new(statuses), Some(Arc::new(permit))))
    }
}

/// Reports SERVING unless the gateway is isolated or leaving.
pub(crate) async fn report_health(
    mut health: HealthReporter,
    mut topology: watch::Receiver<SharedTopology>,
    leaving: CancellationToken,
    stopping: CancellationToken,
) {
    loop {
        let isolated = topology.borrow_and_update().is_isolated();
        let status = if isolated { ServingStatus::NotServing } else { ServingStatus::Serving };
        for name in HEALTH_NAMES {
            health.set_service_status(name, status).await;
        }
        tokio::select! {
            () = leaving.cancelled() => break,
            changed = topology.wait_for(|view| view.is_isolated() != isolated) => {
                if changed.is_err() {
                    break;
                }
            }
        }
    }
    for name in HEALTH_NAMES {
        health.set_service_status(name, ServingStatus::NotServing).await;
    }
    stopping.cancelled().await;
    tokio::time::sleep(NOT_SERVING_SHOWN).await;
    for name in HEALTH_NAMES {
        health.clear_service_status(name).await;
    }
}
