//! A gateway on its caller's runtime and connections, for the simulation and for tests on paused time.

use std::io;
use std::sync::Arc;

use evenkeel_protocol::Dialer;
use evenkeel_protocol::v1::pools_server::Pools;
use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v3::{StreamedRequests, StreamedResponses};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::{Connection, Security};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;
use tonic::{Request, Status};
use tonic_health::server::HealthReporter;

use crate::gateway::{GatewayError, Servers};
use crate::grpc_server;
use crate::health::report_health;
use crate::http::{HttpState, api_routes, monitoring_routes};
use crate::memory::Memory;
use crate::options::{Options, OptionsError};
use crate::wiring::Wired;

/// A gateway without listeners, to be run inside another process, as in a simulation.
///
/// Only [`serve_grpc`](Self::serve_grpc) has a guard, which checks roles. With authentication on, services and
/// routes that check keys refuse a request that has no caller among its extensions.
pub struct InProcess {
    wired: Wired,
    security: Security,
    message_bytes_max: usize,
}

impl InProcess {
    /// Starts it on the current runtime. It ends when dropped.
    ///
    /// # Errors
    /// If the options cannot work.
    pub fn start(options: &Options, dialer: &Dialer) -> Result<Self, OptionsError> {
        options.validate()?;
        let security = options.read_files()?;
        let message_bytes_max = options.message_bytes_max();
        let prometheus = PrometheusBuilder::new().build_recorder().handle();
        let (stopping, progress) = (CancellationToken::new(), Progress::new());
        progress.start();
        // Ignore the host's memory limit, so that a simulation is deterministic across machines.
        let memory = Memory::within(options.memory_bytes_max().unwrap_or(u64::MAX), message_bytes_max);
        let wired = Wired::start(
            options,
            memory,
            (dialer, security.clone()),
            prometheus,
            stopping,
            progress,
            &Handle::current(),
        )?;
        Ok(Self { wired, security, message_bytes_max })
    }

    /// Serves the gRPC port on `connections` until `shutdown`. Then it stops as a process does, but without
    /// `network.leave_delay`.
    ///
    /// # Errors
    /// If reflection cannot be set up, or the gRPC server fails.
    pub async fn serve_grpc<IO>(
        self,
        connections: impl Stream<Item = io::Result<IO>> + Send + 'static,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), GatewayError>
    where
        IO: AsyncRead + AsyncWrite + Connected<ConnectInfo = Arc<Connection>> + Unpin + Send + 'static,
    {
        let Self { mut wired, security, message_bytes_max } = self;
        let HttpState { topology, leaving, stopping, .. } = wired.http.clone();
        let health = HealthReporter::new();
        wired.background.spawn(report_health(health.clone(), topology, leaving.clone(), stopping.clone()));
        let routes = grpc_server::routes(&wired, &health, Default::default(), message_bytes_max, &stopping)?;
        let mut serving = JoinSet::new();
        serving.spawn(grpc_server::serve(
            routes,
            connections.take_until(stopping.clone().cancelled_owned()),
            wired.grpc_connections.clone(),
            security,
            wired.router.isolation.clone(),
            Arc::clone(&wired.router.traffic),
            stopping.clone(),
        ));
        shutdown.await;
        leaving.cancel();
        Ok(Servers::without_monitoring(serving, stopping).stop(&wired).await?)
    }

    /// Its guard and its revoked tokens. It does not reload their files.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// The service that clients call.
    pub fn records(&self) -> &impl Records {
        &*self.wired.records
    }

    /// The `evenkeel.v2` records service.
    pub fn records_v2(&self) -> impl evenkeel_protocol::v2::records_server::Records + use<> {
        self.wired.records_v2()
    }

    /// The `evenkeel.v3` records service.
    pub fn records_v3(&self) -> &impl evenkeel_protocol::v3::records_server::Records {
        &*self.wired.records
    }

    /// Opens a request stream.
    ///
    /// # Errors
    /// If the gateway refuses it.
    pub async fn stream(
        &self,
        requests: Request<BoxStream<'static, Result<StreamedRequests, Status>>>,
    ) -> Result<BoxStream<'static, Result<StreamedResponses, Status>>, Status> {
        Ok(self.wired.records.open_stream(requests).await?.map_ok(|(message, _)| message).boxed())
    }

    /// The service that members of pools call.
    pub fn pools(&self) -> &impl Pools {
        &*self.wired.http.pools
    }

    /// The routes of the API port.
    pub fn api(&self) -> axum::Router {
        api_routes(self.wired.http.clone())
    }

    /// The routes of the monitoring port.
    pub fn monitoring(&self) -> axum::Router {
        monitoring_routes(self.wired.http.clone())
    }
}
