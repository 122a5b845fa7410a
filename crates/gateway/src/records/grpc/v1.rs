//! The gRPC service `evenkeel.v1.Records`.

use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v1::{
    BatchDelete, BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    ListRequest, ListResponse, PutRequest, PutResponse,
};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::{WriteRequest, WriteResponse};
use tonic::{Request, Response, Status};

use super::superseded;
use crate::records::service::{RecordsService, WriteMethod};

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
        superseded::v1_batch(self, request).await
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        superseded::v1_get(self, request).await
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        superseded::v1_list(self, request).await
    }
}
