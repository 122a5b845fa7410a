//! The gRPC services of the fake gateway. It has only the calls that the tested commands make.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::cluster_server::{Cluster, ClusterServer};
use evenkeel_protocol::v3::backups_server::{Backups, BackupsServer};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::histories_server::{Histories, HistoriesServer};
use evenkeel_protocol::v3::requests_server::{Requests, RequestsServer};
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::{v1, v2, v3};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tonic::transport::Server;
use tonic::transport::server::Router;
use tonic::{Request, Response, Status, Streaming};
use tonic_types::StatusExt;

use super::FakeGateway;

/// Most records on a page of a list.
const PAGE_RECORDS_MAX: usize = 7;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

type Reply<T> = Result<Response<T>, Status>;
type Replies<T> = BoxStream<'static, Result<T, Status>>;

pub fn router(gateway: &FakeGateway) -> Router {
    Server::builder()
        .add_service(v1::records_server::RecordsServer::new(gateway.clone()))
        .add_service(v2::records_server::RecordsServer::new(gateway.clone()))
        .add_service(v3::records_server::RecordsServer::new(gateway.clone()))
        .add_service(RequestsServer::new(gateway.clone()))
        .add_service(BackupsServer::new(gateway.clone()))
        .add_service(HistoriesServer::new(gateway.clone()))
        .add_service(ClusterServer::new(gateway.clone()))
}

fn unused<T>() -> Result<T, Status> {
    Err(Status::unimplemented("the fake gateway lacks this call"))
}

fn streamed_error(status: &Status) -> Streamed {
    let info = status.get_details_error_info();
    Streamed::Error(v1::WriteError {
        code: status.code().into(),
        message: status.message().to_owned(),
        reason: info.as_ref().map(|info| info.reason.clone()).unwrap_or_default(),
        metadata: info.into_iter().flat_map(|info| info.metadata).collect(),
        retry_after_ms: None,
    })
}

impl FakeGateway {
    fn find(&self, key: &Bytes) -> v2::GetResponse {
        v2::GetResponse { record: self.records.lock().get(key).cloned(), partition_id: 1 }
    }

    /// Returns whether the record existed.
    fn remove(&self, key: Bytes) -> bool {
        let existed = self.records.lock().contains_key(&key);
        self.change(key, None);
        existed
    }

    /// Applies a batch of one put or delete.
    async fn store_batch(&self, operations: Vec<v3::BatchOperation>) -> Result<v3::WriteResponse, Status> {
        let put = match <[_; 1]>::try_from(operations).map(|[only]| only.operation) {
            Ok(Some(Operation::Put(put))) => put,
            Ok(Some(Operation::Delete(delete))) => {
                let results =
                    vec![v3::OperationResult { existed: self.remove(delete.key), ..Default::default() }];
                return Ok(v3::WriteResponse { partition_id: 1, results, ..Default::default() });
            }
            _ => return unused(),
        };
        let v2::BatchPut { key, value, precondition, .. } = put;
        let v1::PutResponse { partition_id, position, version, revision } =
            self.store(v1::PutRequest { key, value, precondition, request_id: None }).await?;
        let results = vec![v3::OperationResult { version, existed: version > 1, ..Default::default() }];
        Ok(v3::WriteResponse { partition_id, position, results, revision, token: 0 })
    }

    async fn respond(self, request: v3::StreamedRequest) -> Result<v3::StreamedResponses, Status> {
        let result = match request.get {
            Some(get) => Streamed::Found(self.find(&get.key)),
            None => self
                .store_batch(request.operations)
                .await
                .map_or_else(|status| streamed_error(&status), Streamed::Written),
        };
        Ok(v3::StreamedResponses {
            responses: vec![v3::StreamedResponse { tag: request.tag, result: Some(result) }],
            ..Default::default()
        })
    }
}

#[tonic::async_trait]
impl v1::records_server::Records for FakeGateway {
    async fn put(&self, request: Request<v1::PutRequest>) -> Reply<v1::PutResponse> {
        self.store(request.into_inner()).await.map(Response::new)
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Reply<v1::DeleteResponse> {
        let existed = self.remove(request.into_inner().key);
        Ok(Response::new(v1::DeleteResponse { partition_id: 1, existed, ..Default::default() }))
    }

    async fn get(&self, _: Request<v1::GetRequest>) -> Reply<v1::GetResponse> {
        unused()
    }

    async fn list(&self, _: Request<v1::ListRequest>) -> Reply<v1::ListResponse> {
        unused()
    }

    async fn batch(&self, _: Request<v1::BatchRequest>) -> Reply<v1::BatchResponse> {
        unused()
    }
}

#[tonic::async_trait]
impl v2::records_server::Records for FakeGateway {
    type WatchStream = Replies<v2::WatchResponse>;

    async fn get(&self, request: Request<v1::GetRequest>) -> Reply<v2::GetResponse> {
        Ok(Response::new(self.find(&request.into_inner().key)))
    }

    async fn describe(&self, _: Request<v2::DescribeRequest>) -> Reply<v2::Keyspace> {
        Ok(Response::new(v2::Keyspace::default()))
    }

    async fn raise_tokens(&self, _: Request<v2::RaiseTokensRequest>) -> Reply<v2::RaiseTokensResponse> {
        Ok(Response::new(v2::RaiseTokensResponse {}))
    }

    async fn cut(&self, _: Request<v2::CutRequest>) -> Reply<v2::CutResponse> {
        if self.has_no_cut.load(Relaxed) {
            return Err(Status::failed_precondition("no cut on demand"));
        }
        let position = self.changes.borrow().len() as u64;
        let positions = vec![v1::PartitionPosition { partition_id: 1, position }];
        Ok(Response::new(v2::CutResponse { positions, cluster_uuid: Self::UUID.into(), at_unix_ms: 1 }))
    }

    async fn write(&self, _: Request<v2::WriteRequest>) -> Reply<v2::WriteResponse> {
        unused()
    }

    async fn list(&self, _: Request<v1::ListRequest>) -> Reply<v2::ListResponse> {
        unused()
    }

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Reply<Self::WatchStream> {
        unused()
    }

    async fn colocate(&self, _: Request<v2::Colocation>) -> Reply<v2::Keyspace> {
        unused()
    }
}

#[tonic::async_trait]
impl v3::records_server::Records for FakeGateway {
    type WatchStream = Replies<v2::WatchResponse>;

    async fn write(&self, request: Request<v3::WriteRequest>) -> Reply<v3::WriteResponse> {
        self.store_batch(request.into_inner().operations).await.map(Response::new)
    }

    async fn list(&self, request: Request<v3::ListRequest>) -> Reply<v2::ListResponse> {
        self.run_page_hook();
        let v3::ListRequest { prefix, page_token: after, .. } = request.into_inner();
        let records = self.records.lock().clone();
        let is_asked_for = |record: &v2::Record| record.key > after && record.key.starts_with(&prefix);
        let mut rest = records.into_values().filter(is_asked_for).peekable();
        let records: Vec<v2::Record> = rest.by_ref().take(PAGE_RECORDS_MAX).collect();
        let last = records.last().filter(|_| rest.peek().is_some());
        let next_page_token = last.map_or_else(Bytes::new, |last| last.key.clone());
        self.run_page_hook();
        Ok(Response::new(v2::ListResponse { records, next_page_token, ..Default::default() }))
    }

    async fn watch(&self, request: Request<v3::WatchRequest>) -> Reply<Self::WatchStream> {
        let changes = self.changes.subscribe();
        let now = changes.borrow().len() as u64;
        let after = request.into_inner().after.first().map(|after| after.position);
        let is_leaderless = || self.leaderless_for.try_update(Relaxed, Relaxed, |left| left.checked_sub(1));
        if after.is_none() && is_leaderless().is_ok() {
            return Ok(Response::new(Box::pin(stream::pending())));
        }
        let child_at = Some(self.child_at.load(Relaxed)).filter(|at| *at > 0 && after.is_some());
        let start = |partition_id, position| v2::WatchResponse {
            partition_id,
            position,
            events: Vec::new(),
            cluster_uuid: Self::UUID.into(),
        };
        let child = child_at.map(|position| start(2, position));
        let after = after.unwrap_or(now);
        let first = start(1, after);
        let watch = (self.clone(), changes, after);
        let rest = stream::unfold(watch, async |(gateway, mut changes, after)| {
            let response = gateway.changes_after(&mut changes, after).await;
            let after = response.as_ref().map_or(after, |response| response.position);
            Some((response, (gateway, changes, after)))
        });
        Ok(Response::new(Box::pin(stream::iter(child.into_iter().chain([first]).map(Ok)).chain(rest))))
    }

    async fn renew(&self, _: Request<v3::SessionRequest>) -> Reply<v3::SessionResponse> {
        unused()
    }

    async fn release(&self, _: Request<v3::SessionRequest>) -> Reply<v3::SessionResponse> {
        unused()
    }
}

#[tonic::async_trait]
impl Requests for FakeGateway {
    type StreamStream = Replies<v3::StreamedResponses>;

    async fn stream(&self, request: Request<Streaming<v3::StreamedRequests>>) -> Reply<Self::StreamStream> {
        let gateway = self.clone();
        let requests = request
            .into_inner()
            .map_ok(|message| stream::iter(message.requests).map(Ok::<_, Status>))
            .try_flatten();
        let responses = requests.map_ok(move |request| gateway.clone().respond(request));
        // Otherwise a client would send a slow write again, and this gateway would apply it twice.
        let progress = stream::repeat(()).then(|()| async {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            Ok(v3::StreamedResponses::default())
        });
        Ok(Response::new(stream::select(responses.try_buffer_unordered(usize::MAX), progress).boxed()))
    }
}

/// No restore leaves a mark.
#[tonic::async_trait]
impl Backups for FakeGateway {
    async fn begin_restore(&self, _: Request<v3::BeginRestoreRequest>) -> Reply<v3::BeginRestoreResponse> {
        Ok(Response::new(v3::BeginRestoreResponse::default()))
    }

    async fn end_restore(&self, _: Request<v3::EndRestoreRequest>) -> Reply<v3::EndRestoreResponse> {
        Ok(Response::new(v3::EndRestoreResponse { was_marked: true, is_marked: false }))
    }

    async fn get_restore(&self, _: Request<v3::GetRestoreRequest>) -> Reply<v3::GetRestoreResponse> {
        Ok(Response::new(v3::GetRestoreResponse::default()))
    }

    async fn get_owners(&self, _: Request<v3::GetOwnersRequest>) -> Reply<v3::GetOwnersResponse> {
        Ok(Response::new(v3::GetOwnersResponse {
            first_partitions_count: 1,
            partitions_count: 1,
            ..Default::default()
        }))
    }

    async fn report_follower(&self, _: Request<v3::FollowerReport>) -> Reply<v3::ReportFollowerResponse> {
        unused()
    }

    async fn forget_follower(
        &self,
        _: Request<v3::ForgetFollowerRequest>,
    ) -> Reply<v3::ForgetFollowerResponse> {
        unused()
    }
}

#[tonic::async_trait]
impl Histories for FakeGateway {
    async fn get(&self, _: Request<v3::HistoryRequest>) -> Reply<v3::History> {
        Ok(Response::new(v3::History::default()))
    }
}

/// A cluster with one partition.
#[tonic::async_trait]
impl Cluster for FakeGateway {
    type WatchTopologyStream = Replies<v1::TopologyEvent>;

    async fn topology(&self, _: Request<v1::TopologyRequest>) -> Reply<v1::TopologyResponse> {
        let is_lost = self.undiscovered_for.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        Ok(Response::new(v1::TopologyResponse {
            cluster_uuid: Self::UUID.into(),
            partitions_count: u32::from(!is_lost),
            brokers: self.brokers.lock().clone(),
            partitions: self.partitions.lock().clone(),
            ..Default::default()
        }))
    }

    async fn watch_topology(&self, _: Request<v1::WatchTopologyRequest>) -> Reply<Self::WatchTopologyStream> {
        let snapshot = self.topology(Request::new(v1::TopologyRequest {})).await?.into_inner();
        let event = v1::TopologyEvent { event: Some(v1::topology_event::Event::Snapshot(snapshot)) };
        Ok(Response::new(Box::pin(stream::iter([Ok(event)]).chain(stream::pending()))))
    }

    async fn record_backup(&self, _: Request<v1::RecordBackupRequest>) -> Reply<v1::RecordBackupResponse> {
        unused()
    }
}
