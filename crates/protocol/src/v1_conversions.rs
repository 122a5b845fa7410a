//! Between the messages of `evenkeel.v1` and their extensions in `evenkeel.v2`, which servers use inside.

use crate::v2::batch_operation::Operation;
use crate::{v1, v2};

fn all<A, B: From<A>>(items: Vec<A>) -> Vec<B> {
    items.into_iter().map(B::from).collect()
}

impl From<v1::BatchOperation> for v2::BatchOperation {
    fn from(given: v1::BatchOperation) -> Self {
        let operation = given.operation.map(|operation| match operation {
            v1::batch_operation::Operation::Put(v1::BatchPut { key, value, precondition }) => {
                Operation::Put(v2::BatchPut { key, value, precondition, ttl_ms: None })
            }
            v1::batch_operation::Operation::Delete(delete) => Operation::Delete(delete),
        });
        Self { operation }
    }
}

impl From<v1::BatchRequest> for v2::WriteRequest {
    fn from(v1::BatchRequest { operations, request_id }: v1::BatchRequest) -> Self {
        Self { operations: all(operations), request_id, fence: None }
    }
}

impl From<v2::WriteResponse> for v1::BatchResponse {
    fn from(v2::WriteResponse { partition_id, position, results, revision, .. }: v2::WriteResponse) -> Self {
        let results =
            results.iter().map(|result| v1::BatchResult { version: result.version, existed: result.existed });
        Self { partition_id, position, results: results.collect(), revision }
    }
}

impl From<v1::Record> for v2::Record {
    fn from(v1::Record { key, value, version, position, partition_id, revision }: v1::Record) -> Self {
        Self { key, value, version, position, partition_id, revision, ttl_ms: 0, expires_in_ms: 0 }
    }
}

impl From<v2::Record> for v1::Record {
    fn from(v2::Record { key, value, version, position, partition_id, revision, .. }: v2::Record) -> Self {
        Self { key, value, version, position, partition_id, revision }
    }
}

impl From<v1::WatchEvent> for v2::WatchEvent {
    fn from(v1::WatchEvent { kind, record }: v1::WatchEvent) -> Self {
        Self { kind, record: record.map(Into::into), expired: false }
    }
}

impl From<v2::WatchEvent> for v1::WatchEvent {
    fn from(v2::WatchEvent { kind, record, .. }: v2::WatchEvent) -> Self {
        Self { kind, record: record.map(Into::into) }
    }
}

impl From<v1::WatchResponse> for v2::WatchResponse {
    fn from(v1::WatchResponse { partition_id, position, cluster_uuid, events }: v1::WatchResponse) -> Self {
        Self { partition_id, position, cluster_uuid, events: all(events) }
    }
}

impl From<v2::WatchResponse> for v1::WatchResponse {
    fn from(v2::WatchResponse { partition_id, position, cluster_uuid, events }: v2::WatchResponse) -> Self {
        Self { partition_id, position, cluster_uuid, events: all(events) }
    }
}

impl From<v1::GetResponse> for v2::GetResponse {
    fn from(v1::GetResponse { partition_id, record }: v1::GetResponse) -> Self {
        Self { partition_id, record: record.map(Into::into) }
    }
}

impl From<v2::GetResponse> for v1::GetResponse {
    fn from(v2::GetResponse { partition_id, record }: v2::GetResponse) -> Self {
        Self { partition_id, record: record.map(Into::into) }
    }
}

impl From<v1::ListResponse> for v2::ListResponse {
    fn from(
        v1::ListResponse { next_page_token, positions, cluster_uuid, records }: v1::ListResponse,
    ) -> Self {
        Self { next_page_token, positions, cluster_uuid, records: all(records) }
    }
}

impl From<v2::ListResponse> for v1::ListResponse {
    fn from(
        v2::ListResponse { next_page_token, positions, cluster_uuid, records }: v2::ListResponse,
    ) -> Self {
        Self { next_page_token, positions, cluster_uuid, records: all(records) }
    }
}
