//! The gRPC services that show the cluster: ours, and the part of Zeebe's gateway that existing clients read.

use std::time::SystemTime;

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::backups::{self, NotRecorded};
use evenkeel_controller::system_store::SystemStore;
use evenkeel_protocol::gateway_protocol::gateway_server::Gateway;
use evenkeel_protocol::v1::cluster_server::Cluster;
use evenkeel_protocol::{gateway_protocol as zeebe, v1};
use futures::stream::{self, BoxStream, StreamExt};
use prost::Message;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::formats;
use super::watcher::{self, QUEUE_EVENTS_MAX};
use crate::admission::responses::{ResponseBudget, connection_of, with_permit};
use crate::admission::watchers::Watchers;
use crate::isolation::Isolation;
use crate::progress::Notifications;
use crate::refusals::Refusal;
use crate::revocation::Revocation;

/// Where the gateway serves HTTP; 0 if it does not.
#[derive(Clone, Copy, Default)]
pub(crate) struct HttpPorts {
    pub(crate) api: u16,
    pub(crate) monitoring: u16,
}

/// Serves the published topology, without ever waiting, and records backups.
pub(crate) struct TopologyService {
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) http_ports: HttpPorts,
    pub(crate) store: SystemStore,
    /// One backup is recorded at a time, so that callers who may only read cannot flood the system group.
    pub(crate) recording: Semaphore,
    pub(crate) responses: ResponseBudget,
    pub(crate) watchers: Watchers,
    pub(crate) isolation: Isolation,
    /// Ends open watches.
    pub(crate) stopping: CancellationToken,
}

impl TopologyService {
    async fn record(&self, backup: &v1::RecordBackupRequest) -> Result<(), Refusal> {
        let topology = self.topology.borrow().clone();
        if !topology.is_reachable() {
            return Err(Refusal::NoTopology);
        }
        let _permit = self.recording.try_acquire().map_err(|_| NotRecorded::Busy)?;
        Ok(backups::record(&self.store, &topology, backup, SystemTime::now()).await?)
    }

    fn show<Q, T: Message>(
        &self,
        request: &Request<Q>,
        shape: impl FnOnce(&SharedTopology) -> T,
    ) -> Result<Response<T>, Status> {
        let topology = self.topology.borrow().clone();
        let shown = shape(&topology);
        let permit = self.responses.try_acquire(shown.encoded_len(), connection_of(request))?;
        Ok(with_permit(Response::new(shown), permit))
    }
}

#[tonic::async_trait]
impl Cluster for TopologyService {
    type WatchTopologyStream = BoxStream<'static, Result<v1::TopologyEvent, Status>>;

    async fn topology(
        &self,
        request: Request<v1::TopologyRequest>,
    ) -> Result<Response<v1::TopologyResponse>, Status> {
        self.show(&request, |topology| v1::TopologyResponse {
            api_port: self.http_ports.api.into(),
            monitoring_port: self.http_ports.monitoring.into(),
            ..formats::to_v1(topology)
        })
    }

    async fn watch_topology(
        &self,
        request: Request<v1::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        let permit = self.watchers.admit()?;
        self.isolation.admit().await?;
        let (out, events_rx) = mpsc::channel(QUEUE_EVENTS_MAX);
        tokio::spawn(watcher::follow(self.topology.clone(), out, self.stopping.clone()));
        let events = stream::unfold((events_rx, permit), |(mut events_rx, permit)| async move {
            let event = events_rx.recv().await?;
            Some((event.map_err(Status::from), (events_rx, permit)))
        });
        let events = Revocation::of(request.extensions()).ending(events.boxed());
        Ok(Response::new(Notifications::of(&request).add_to(self.isolation.ending(events).boxed())))
    }

    async fn record_backup(
        &self,
        request: Request<v1::RecordBackupRequest>,
    ) -> Result<Response<v1::RecordBackupResponse>, Status> {
        self.record(request.get_ref()).await?;
        Ok(Response::new(v1::RecordBackupResponse {}))
    }
}

#[tonic::async_trait]
impl Gateway for TopologyService {
    async fn topology(
        &self,
        request: Request<zeebe::TopologyRequest>,
    ) -> Result<Response<zeebe::TopologyResponse>, Status> {
        self.show(&request, |topology| formats::to_zeebe(topology))
    }
}
