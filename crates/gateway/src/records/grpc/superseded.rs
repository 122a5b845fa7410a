//! The calls that the clients of release 0.8.0 make in place of current ones. Each only converts its messages, so it
//! takes the same path as the call that supersedes it.

use evenkeel_protocol::{v1, v2, v3};
use tonic::{Request, Response, Status};

use crate::records::service::{RecordsService, WatchStream, WriteMethod};

type Reply<T> = Result<Response<T>, Status>;

pub(super) async fn v1_get(
    records: &RecordsService,
    request: Request<v1::GetRequest>,
) -> Reply<v1::GetResponse> {
    Ok(records.get(&records.rights(&request)?, request).await?.map(Into::into))
}

pub(super) async fn v1_list(
    records: &RecordsService,
    request: Request<v1::ListRequest>,
) -> Reply<v1::ListResponse> {
    Ok(v2_list(records, request).await?.map(Into::into))
}

pub(super) async fn v2_list(
    records: &RecordsService,
    request: Request<v1::ListRequest>,
) -> Reply<v2::ListResponse> {
    records.list(&records.rights(&request)?, request.map(Into::into)).await
}

pub(super) async fn v2_watch(
    records: &RecordsService,
    request: Request<v1::WatchRequest>,
) -> Reply<WatchStream> {
    records.watch(records.rights(&request)?, request.map(Into::into)).await
}

pub(super) async fn v1_batch(
    records: &RecordsService,
    request: Request<v1::BatchRequest>,
) -> Reply<v1::BatchResponse> {
    write(records, request.map(Into::into)).await
}

pub(super) async fn v2_write(
    records: &RecordsService,
    request: Request<v2::WriteRequest>,
) -> Reply<v2::WriteResponse> {
    write(records, request.map(Into::into)).await
}

/// `evenkeel.v1.Pools/Write`, whose `fence` the caller has found to be present.
pub(crate) async fn v1_fenced_write(
    records: &RecordsService,
    request: Request<v1::FencedWrite>,
) -> Reply<v1::BatchResponse> {
    let request = request.map(|v1::FencedWrite { fence, operations, request_id }| v3::WriteRequest {
        fence,
        ..v1::BatchRequest { operations, request_id }.into()
    });
    write(records, request).await
}

async fn write<T: From<v3::WriteResponse>>(
    records: &RecordsService,
    request: Request<v3::WriteRequest>,
) -> Reply<T> {
    let written = records.write(&records.rights(&request)?, WriteMethod::Batch, request).await?;
    Ok(Response::new(written.into()))
}
