//! Between the messages of earlier packages and their extensions in `evenkeel.v3`, which servers use inside.

use crate::v2::batch_operation::Operation as V2;
use crate::v3::batch_operation::Operation as V3;
use crate::{v1, v2, v3};

impl From<v2::BatchOperation> for v3::BatchOperation {
    fn from(given: v2::BatchOperation) -> Self {
        let operation = given.operation.map(|operation| match operation {
            V2::Put(put) => V3::Put(put),
            V2::Delete(delete) => V3::Delete(delete),
            V2::Check(check) => V3::Check(check),
            V2::Touch(touch) => V3::Touch(touch),
            V2::Increment(increment) => V3::Increment(increment),
        });
        Self { operation }
    }
}

impl From<v1::BatchOperation> for v3::BatchOperation {
    fn from(given: v1::BatchOperation) -> Self {
        v2::BatchOperation::from(given).into()
    }
}

/// Returns an operation that `evenkeel.v2` lacks as the error.
impl TryFrom<v3::BatchOperation> for v2::BatchOperation {
    type Error = v3::BatchOperation;

    fn try_from(given: v3::BatchOperation) -> Result<Self, Self::Error> {
        let operation = match given.operation {
            Some(V3::Put(put)) => V2::Put(put),
            Some(V3::Delete(delete)) => V2::Delete(delete),
            Some(V3::Check(check)) => V2::Check(check),
            Some(V3::Touch(touch)) => V2::Touch(touch),
            Some(V3::Increment(increment)) => V2::Increment(increment),
            operation => return Err(v3::BatchOperation { operation }),
        };
        Ok(operation.into())
    }
}

impl From<v1::BatchRequest> for v3::WriteRequest {
    fn from(v1::BatchRequest { operations, request_id }: v1::BatchRequest) -> Self {
        Self { operations: operations.into_iter().map(Into::into).collect(), request_id, fence: None }
    }
}

impl From<v2::WriteRequest> for v3::WriteRequest {
    fn from(v2::WriteRequest { operations, request_id, fence }: v2::WriteRequest) -> Self {
        Self { operations: operations.into_iter().map(Into::into).collect(), request_id, fence }
    }
}

impl From<v2::WriteResponse> for v3::WriteResponse {
    fn from(
        v2::WriteResponse { partition_id, position, results, revision, token }: v2::WriteResponse,
    ) -> Self {
        let extended = |v2::OperationResult { version, existed, value }| v3::OperationResult {
            version,
            existed,
            value,
            record: None,
        };
        Self { partition_id, position, results: results.into_iter().map(extended).collect(), revision, token }
    }
}

impl From<v3::WriteResponse> for v2::WriteResponse {
    fn from(
        v3::WriteResponse { partition_id, position, results, revision, token }: v3::WriteResponse,
    ) -> Self {
        let reduced = |v3::OperationResult { version, existed, value, .. }| v2::OperationResult {
            version,
            existed,
            value,
        };
        Self { partition_id, position, results: results.into_iter().map(reduced).collect(), revision, token }
    }
}

impl From<v3::WriteResponse> for v1::BatchResponse {
    fn from(response: v3::WriteResponse) -> Self {
        v2::WriteResponse::from(response).into()
    }
}

impl From<v1::ListRequest> for v3::ListRequest {
    fn from(
        v1::ListRequest { prefix, partition_id, page_size, page_token, consistency }: v1::ListRequest,
    ) -> Self {
        Self { prefix, partition_id, page_size, page_token, consistency, ..Self::default() }
    }
}

impl From<v1::WatchRequest> for v3::WatchRequest {
    fn from(v1::WatchRequest { prefix, partition_ids, after, cluster_uuid }: v1::WatchRequest) -> Self {
        Self { prefix, partition_ids, after, cluster_uuid, ..Self::default() }
    }
}
