//! How the messages of single calls go on the [shared stream](crate::shared_stream).

use evenkeel_protocol::v1::{
    BatchDelete, DeleteRequest, DeleteResponse, GetRequest, PutRequest, PutResponse,
};
use evenkeel_protocol::v2::{BatchPut, GetResponse};
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{BatchOperation, StreamedRequest, WriteRequest, WriteResponse};
use futures::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::error::ONLY_OPERATION;
use crate::rpc::{records, records_v2, records_v3};

/// A larger batch is a single call. It may exceed the gateway's limit for a message, which would end a stream.
const STREAMED_OPERATIONS_MAX: usize = 100_000;

type Single<T> = BoxFuture<'static, Result<Response<T>, Status>>;

pub(crate) fn takes_lock(operations: &[BatchOperation]) -> bool {
    operations.iter().any(|given| matches!(given.operation, Some(Operation::Lock(_))))
}

/// The request of a call.
pub(crate) trait Streamable: Clone + prost::Message {
    type Response;
    /// What the call's errors leave out of the names of fields.
    const FIELD_PREFIX: &str = "";

    fn may_share(&self) -> bool {
        true
    }
    /// Makes one attempt as a single call.
    fn call(channel: Channel, request: Request<Self>) -> Single<Self::Response>;
    fn into_streamed(self) -> StreamedRequest;
    /// `None` if it is of the wrong kind.
    fn response(streamed: Streamed) -> Option<Self::Response>;
}

impl Streamable for GetRequest {
    type Response = GetResponse;

    fn call(channel: Channel, request: Request<Self>) -> Single<Self::Response> {
        Box::pin(async move { records_v2(channel).get(request).await })
    }

    fn into_streamed(self) -> StreamedRequest {
        StreamedRequest { get: Some(self), ..Default::default() }
    }

    fn response(streamed: Streamed) -> Option<GetResponse> {
        if let Streamed::Found(found) = streamed { Some(found) } else { None }
    }
}

impl Streamable for WriteRequest {
    type Response = WriteResponse;

    /// A lock must not wait behind other requests.
    fn may_share(&self) -> bool {
        self.operations.len() <= STREAMED_OPERATIONS_MAX && !takes_lock(&self.operations)
    }

    fn call(channel: Channel, request: Request<Self>) -> Single<Self::Response> {
        Box::pin(async move { records_v3(channel).write(request).await })
    }

    fn into_streamed(self) -> StreamedRequest {
        let Self { operations, request_id, fence } = self;
        StreamedRequest { operations, request_id, fence, ..Default::default() }
    }

    fn response(streamed: Streamed) -> Option<WriteResponse> {
        if let Streamed::Written(written) = streamed { Some(written) } else { None }
    }
}

impl Streamable for PutRequest {
    type Response = PutResponse;
    const FIELD_PREFIX: &str = ONLY_OPERATION;

    fn call(channel: Channel, request: Request<Self>) -> Single<Self::Response> {
        Box::pin(async move { records(channel).put(request).await })
    }

    fn into_streamed(self) -> StreamedRequest {
        let Self { key, value, precondition, request_id } = self;
        let put = Operation::Put(BatchPut { key, value, precondition, ttl_ms: None });
        StreamedRequest { operations: vec![put.into()], request_id, ..Default::default() }
    }

    fn response(streamed: Streamed) -> Option<PutResponse> {
        let WriteResponse { partition_id, position, revision, results, .. } =
            WriteRequest::response(streamed)?;
        Some(PutResponse { partition_id, position, version: results.first()?.version, revision })
    }
}

impl Streamable for DeleteRequest {
    type Response = DeleteResponse;
    const FIELD_PREFIX: &str = ONLY_OPERATION;

    fn call(channel: Channel, request: Request<Self>) -> Single<Self::Response> {
        Box::pin(async move { records(channel).delete(request).await })
    }

    fn into_streamed(self) -> StreamedRequest {
        let Self { key, precondition, request_id } = self;
        let delete = Operation::Delete(BatchDelete { key, precondition });
        StreamedRequest { operations: vec![delete.into()], request_id, ..Default::default() }
    }

    fn response(streamed: Streamed) -> Option<DeleteResponse> {
        let WriteResponse { partition_id, position, results, .. } = WriteRequest::response(streamed)?;
        Some(DeleteResponse { partition_id, position, existed: results.first()?.existed })
    }
}
