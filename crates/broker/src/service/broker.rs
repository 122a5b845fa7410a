//! The gRPC service `Broker`, which gateways call: writes, reads, watches, status and step-down.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_server;
use evenkeel_protocol::internal::v1::refused::Reason;
use evenkeel_raft_storage::{ExportingPhase, ListPage, PartitionReader};
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{InFlightLimits, readable, routing_unknown, unknown_partition};
use super::cuts::Cuts;
use super::traffic::TrafficReports;
use super::writes::Writer;
use super::{gets, lists, watch_stream, watches};
use crate::change_feed::ChangeFeeds;
use crate::election::drained::Drained;
use crate::export::exporter::Exporting;
use crate::identity::LocalIdentity;
use crate::registry::Registry;
use crate::replica::{ReadRefusal, Replica, refused};
use crate::status::{Published, StatusHub};
use crate::transfer::step_down::{Purpose, Transfers};

pub struct BrokerService {
    pub registry: Registry,
    pub transfers: Transfers,
    pub status: StatusHub,
    pub drained: Drained,
    pub exporting: Exporting,
    pub limits: InFlightLimits,
    pub feeds: Arc<ChangeFeeds>,
    pub writer: Writer,
    pub identity: LocalIdentity,
    pub cuts: Cuts,
    pub traffic: TrafficReports,
}

#[tonic::async_trait]
impl broker_server::Broker for BrokerService {
    type WriteStream = BoxStream<'static, Result<pb::WriteResultFrame, Status>>;
    type GetsStream = BoxStream<'static, Result<pb::GetResponseFrame, Status>>;
    type ListsStream = BoxStream<'static, Result<pb::MergedPage, Status>>;
    type WatchStream = BoxStream<'static, Result<pb::BrokerWatchResponse, Status>>;
    type WatchesStream = BoxStream<'static, Result<pb::TaggedWatchResponse, Status>>;
    type WatchStatusStream = BoxStream<'static, Result<pb::BrokerStatus, Status>>;

    async fn write(
        &self,
        request: Request<Streaming<pb::WriteFrame>>,
    ) -> Result<Response<Self::WriteStream>, Status> {
        Ok(Response::new(self.writer.clone().serve(request.into_inner())))
    }

    async fn get(
        &self,
        request: Request<pb::BrokerGetRequest>,
    ) -> Result<Response<pb::BrokerGetResponse>, Status> {
        use pb::broker_get_response::Result as R;
        let pb::BrokerGetRequest { partition_id, key, stale, value_bytes_max } = request.into_inner();
        let read = move |reader: &PartitionReader| gets::read_one(reader, &key, value_bytes_max);
        let result = match self.readable(partition_id, stale).await {
            Err(ReadRefusal::NotLeader(n)) => R::NotLeader(n),
            Err(ReadRefusal::Refused(r)) => R::Refused(r),
            Ok((replica, _)) if replica.awaits_routing() => R::Refused(routing_unknown()),
            // Off the runtime: it usually takes microseconds, but readers block while the state database adds a table.
            Ok((replica, _permit)) => match replica.reader().off_runtime(read).await {
                Ok(R::Found(found)) => R::Found(counted(&replica, stale, found)),
                Ok(refusal) => refusal,
                Err(error) => R::Refused(refused(Reason::Storage, error.to_string())),
            },
        };
        Ok(Response::new(pb::BrokerGetResponse { result: Some(result) }))
    }

    async fn gets(
        &self,
        request: Request<Streaming<pb::GetFrame>>,
    ) -> Result<Response<Self::GetsStream>, Status> {
        Ok(Response::new(gets::serve(self.registry.clone(), self.limits.clone(), request.into_inner())))
    }

    async fn list(
        &self,
        request: Request<pb::BrokerListRequest>,
    ) -> Result<Response<pb::BrokerListResponse>, Status> {
        use pb::broker_list_response::Result as R;
        let request = request.into_inner();
        let stale = request.stale;
        let result = match self.readable(request.partition_id, stale).await {
            Err(ReadRefusal::NotLeader(n)) => R::NotLeader(n),
            Err(ReadRefusal::Refused(r)) => R::Refused(r),
            Ok((replica, _)) if !request.keys.is_empty() && replica.awaits_routing() => {
                R::Refused(routing_unknown())
            }
            Ok((replica, _permit)) => match lists::of_partition(&replica, request).await {
                Ok(ListPage { records, more, position, last_token, .. }) => {
                    let routing = replica.reader().routing().as_deref().cloned();
                    let page = pb::Page { records, more, position: Some(position), last_token, routing };
                    R::Page(counted(&replica, stale, page))
                }
                Err(refusal) => R::Refused(refusal),
            },
        };
        Ok(Response::new(pb::BrokerListResponse { result: Some(result) }))
    }

    async fn lists(
        &self,
        request: Request<Streaming<pb::ListFrame>>,
    ) -> Result<Response<Self::ListsStream>, Status> {
        Ok(Response::new(lists::serve(self.registry.clone(), self.limits.clone(), request.into_inner())))
    }

    async fn watch(
        &self,
        request: Request<pb::BrokerWatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let admitted = watches::admit(&self.registry, request.partition_id).await;
        Ok(watches::serve(Arc::clone(&self.feeds), admitted, request))
    }

    async fn watches(
        &self,
        request: Request<Streaming<pb::TaggedWatch>>,
    ) -> Result<Response<Self::WatchesStream>, Status> {
        let (registry, feeds) = (self.registry.clone(), Arc::clone(&self.feeds));
        Ok(Response::new(watch_stream::serve(registry, feeds, request.into_inner())))
    }

    async fn watch_status(
        &self,
        request: Request<pb::WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let pb::WatchStatusRequest { probe_ms, partial, gateway } = request.into_inner();
        // Gateways route by this status, so publish none before the handshake has confirmed the cluster.
        self.identity.checked().await;
        if probe_ms > 0 {
            // The same timeout as before a transfer, so that both get the same result.
            let timeout = Duration::from_millis(probe_ms.into()).min(self.transfers.limits().probe);
            let status = self.status.clone();
            // Start the response at once, or the caller presumes that this broker hangs.
            let probed = async move { Ok(status.probed(timeout).await) };
            return Ok(Response::new(futures::stream::once(probed).boxed()));
        }
        let statuses = tokio_stream::wrappers::WatchStream::new(self.status.subscribe());
        let subscription = partial.then(|| self.traffic.subscribe(gateway));
        let updates = statuses.scan(None::<Arc<Published>>, move |before, status| {
            // It ends with the stream.
            let _ = &subscription;
            let update = match before {
                Some(before) if partial => status.since(before),
                _ => status.whole(),
            };
            *before = Some(status);
            futures::future::ready(Some(Ok(update)))
        });
        Ok(Response::new(updates.boxed()))
    }

    async fn step_down(
        &self,
        request: Request<pb::StepDownRequest>,
    ) -> Result<Response<pb::StepDownResponse>, Status> {
        let request = request.into_inner();
        let Some(replica) = self.registry.get(request.partition_id) else {
            let result = pb::step_down_response::Result::UnknownPartition as i32;
            let detail = unknown_partition(request.partition_id).detail;
            return Ok(Response::new(pb::StepDownResponse { result, detail, ..Default::default() }));
        };
        if let Some(epoch) = replica.leads() {
            replica.note_directed(epoch.term);
        }
        let purpose = Purpose::Plan(request.candidates.iter().copied().map(NodeId).collect());
        let response = self.transfers.within(&request).step_down(&replica, request.term, purpose).await;
        Ok(Response::new(response))
    }

    async fn set_drained(
        &self,
        request: Request<pb::SetDrainedRequest>,
    ) -> Result<Response<pb::SetDrainedResponse>, Status> {
        self.drained.set(request.into_inner().drained).await;
        Ok(Response::new(pb::SetDrainedResponse {}))
    }

    async fn set_exporting(
        &self,
        request: Request<pb::SetExportingRequest>,
    ) -> Result<Response<pb::SetExportingResponse>, Status> {
        let pb::SetExportingRequest { paused, soft } = request.into_inner();
        let phase = match (paused, soft) {
            (false, _) => ExportingPhase::Exporting,
            (true, true) => ExportingPhase::SoftPaused,
            (true, false) => ExportingPhase::Paused,
        };
        let set = self.exporting.set(phase).await;
        set.map_err(|error| Status::internal(format!("the data directory cannot be written: {error}")))?;
        Ok(Response::new(pb::SetExportingResponse {}))
    }

    async fn last_changes(
        &self,
        request: Request<pb::LastChangesRequest>,
    ) -> Result<Response<pb::LastChangesResponse>, Status> {
        self.cuts.round(&self.registry, request.into_inner()).await.map(Response::new)
    }
}

impl BrokerService {
    /// The replica to read from, and a read permit.
    async fn readable(
        &self,
        partition: u32,
        stale: bool,
    ) -> Result<(Arc<Replica>, Option<OwnedSemaphorePermit>), ReadRefusal> {
        let permit = self.limits.for_reads(partition, 1, || false).map_err(ReadRefusal::Refused)?;
        let replica = readable(&self.registry, partition, stale, None).await?;
        Ok((replica, permit))
    }
}

/// Counts a read towards the partition's load, unless any replica could have served it.
fn counted<T: prost::Message>(replica: &Replica, stale: bool, response: T) -> T {
    if !stale {
        replica.served().add_reads(1, response.encoded_len());
    }
    response
}
