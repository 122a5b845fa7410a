//! Health over gRPC. Anybody may ask for it, so what strangers can keep open is bounded, and takes nothing
//! from the watches of others.

use std::sync::Arc;
use std::time::Duration;

use axum::middleware::Next;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_transport::{Connection, QUESTIONS_MAX};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService};

use crate::admission::untaken::{Share, with_share};

/// Most health watches open at once. A check needs none of this room, so probes go on even if it is full.
const HEALTH_WATCHES_MAX: usize = 1_024;
/// How long NOT_SERVING is shown before health watches are ended. Left open, they would hold up the drain.
const NOT_SERVING_SHOWN: Duration = Duration::from_secs(1);

/// Services whose health is reported; the empty name stands for the whole gateway.
pub(crate) const HEALTH_NAMES: [&str; 4] =
    ["", "evenkeel.v1.Records", "evenkeel.v1.Cluster", "gateway_protocol.Gateway"];

/// Gives a health request one of its connection's places before the request has arrived: it may never be
/// complete, and its answer may never be taken. There is no room that connections share, since strangers
/// could fill it.
pub(crate) fn admit(mut question: Request<()>) -> Result<Request<()>, Status> {
    if let Some(connection) = question.extensions().get::<Arc<Connection>>() {
        let place = Arc::clone(&connection.questions).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{QUESTIONS_MAX} questions about health are open on this connection; end them, or take their answers, first"
            ))
        })?;
        question.extensions_mut().insert::<Share>(Arc::new(place));
    }
    Ok(question)
}

/// Counts error answers, whose places are free again before the client has taken them.
pub(crate) async fn count_errors(question: axum::extract::Request, next: Next) -> axum::response::Response {
    let connection = question.extensions().get::<Arc<Connection>>().cloned();
    let answer = next.run(question).await;
    if let Some(connection) = connection
        && answer.headers().contains_key("grpc-status")
    {
        connection.count_error();
    }
    answer
}

pub(crate) struct PublicHealth {
    health: HealthService,
    room: Arc<Semaphore>,
}

impl PublicHealth {
    pub(crate) fn new(reporter: &HealthReporter) -> Self {
        let health = HealthService::from_health_reporter(reporter.clone());
        Self { health, room: Arc::new(Semaphore::new(HEALTH_WATCHES_MAX)) }
    }
}

#[tonic::async_trait]
impl Health for PublicHealth {
    type WatchStream = <HealthService as Health>::WatchStream;

    async fn check(
        &self,
        mut request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let place = request.extensions_mut().remove::<Share>();
        Ok(with_share(self.health.check(request).await?, place))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let share = Arc::clone(&self.room).try_acquire_owned().map_err(|_| {
            let full =
                format!("{HEALTH_WATCHES_MAX} watches of health are open already; check it now and then");
            // On any other error, gRPC clients would consider the gateway unhealthy. On this one they go on
            // without health checks.
            Status::unimplemented(full)
        })?;
        Ok(with_share(self.health.watch(request).await?, Some(Arc::new(share))))
    }
}

/// Reports SERVING while a broker can be reached and the gateway is not leaving.
pub(crate) async fn report_health(
    mut health: HealthReporter,
    mut topology: watch::Receiver<SharedTopology>,
    leaving: CancellationToken,
    stopping: CancellationToken,
) {
    loop {
        let reachable = topology.borrow_and_update().is_reachable();
        let status = if reachable { ServingStatus::Serving } else { ServingStatus::NotServing };
        for name in HEALTH_NAMES {
            health.set_service_status(name, status).await;
        }
        tokio::select! {
            () = leaving.cancelled() => break,
            changed = topology.wait_for(|view| view.is_reachable() != reachable) => {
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
