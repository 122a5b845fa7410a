//! The gRPC service `evenkeel.v1.Records`.

use std::sync::Arc;

use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v1::{
    BatchDelete, BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    ListRequest, ListResponse, PutRequest, PutResponse, StreamedResult, StreamedResults, StreamedWrite,
    StreamedWrites, WatchRequest, WatchResponse, streamed_result,
};
use evenkeel_protocol::v2::{self, BatchPut};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{
    StreamedRequest, StreamedRequests, StreamedResponse, WriteRequest, WriteResponse, streamed_response,
};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::old_backups::OldBackups;
use super::service::{RecordsService, WriteMethod};

#[tonic::async_trait]
impl Records for RecordsService {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let request = request.map(|PutRequest { key, value, precondition, request_id }| {
            let put = Operation::Put(BatchPut { key, value, precondition, ttl_ms: None });
            WriteRequest { operations: vec![put.into()], request_id, fence: None }
        });
        let WriteResponse { partition_id, position, results, revision, .. } =
            self.write(&self.rights(&request)?, WriteMethod::Single, request).await?;
        Ok(Response::new(PutResponse { partition_id, position, version: results[0].version, revision }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let request = request.map(|DeleteRequest { key, precondition, request_id }| {
            let delete = Operation::Delete(BatchDelete { key, precondition });
            WriteRequest { operations: vec![delete.into()], request_id, fence: None }
        });
        let WriteResponse { partition_id, position, results, .. } =
            self.write(&self.rights(&request)?, WriteMethod::Single, request).await?;
        Ok(Response::new(DeleteResponse { partition_id, position, existed: results[0].existed }))
    }

    async fn batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        Ok(Response::new(
            self.write(&self.rights(&request)?, WriteMethod::Batch, request.map(Into::into)).await?.into(),
        ))
    }

    type WriteStreamStream = BoxStream<'static, Result<StreamedResults, Status>>;

    async fn write_stream(
        &self,
        request: Request<Streaming<StreamedWrites>>,
    ) -> Result<Response<Self::WriteStreamStream>, Status> {
        let extended = |StreamedWrite { tag, operations, request_id, timeout_ms }| {
            let operations = operations.into_iter().map(Into::into).collect();
            StreamedRequest { tag, operations, request_id, timeout_ms, fence: None, get: None }
        };
        let reduced = |StreamedResponse { tag, result }| {
            let result = result.and_then(|result| match result {
                streamed_response::Result::Written(written) => {
                    Some(streamed_result::Result::Written(written.into()))
                }
                streamed_response::Result::Error(error) => Some(streamed_result::Result::Error(error)),
                // These messages cannot ask for a read.
                streamed_response::Result::Found(_) | streamed_response::Result::TooLarge(_) => None,
            });
            StreamedResult { tag, result }
        };
        let requests = request.map(|messages| {
            messages.map_ok(move |message| StreamedRequests {
                requests: message.writes.into_iter().map(extended).collect(),
            })
        });
        let responses = self.open_stream(requests, true).await?;
        let results = responses.map_ok(move |(message, _)| StreamedResults {
            results: message.responses.into_iter().map(reduced).collect(),
        });
        Ok(Response::new(results.boxed()))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Ok(Self::get(self, &self.rights(&request)?, request).await?.map(Into::into))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let may_be_old_backup = OldBackups::may_be_one(&request);
        let is_old_backup = OldBackups::is_likely_one(&request);
        let page =
            Self::list(self, &self.rights(&request)?, request.map(Into::into), may_be_old_backup).await?;
        if is_old_backup {
            OldBackups::refuse_if_grown(&self.router)?;
        }
        Ok(page.map(Into::into))
    }

    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (backups, opened) =
            (request.get_ref().prefix.is_empty().then(|| Arc::clone(&self.old_backups)), Instant::now());
        let convert = move |changes: Result<v2::WatchResponse, Status>| {
            let changes = changes?;
            backups.iter().for_each(|backups| backups.note_changes(opened, &changes));
            Ok(changes.into())
        };
        Ok(Self::watch(self, self.rights(&request)?, request.map(Into::into))
            .await?
            .map(|changes| changes.map(convert).boxed()))
    }
}
