//! Gets and writes on a request stream, with the results that calls would have.

use evenkeel_gateway::InProcess;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests, WriteRequest, WriteResponse};
use evenkeel_protocol::{ERROR_DOMAIN, v1, v2};
use futures::{StreamExt, stream};
use tonic::{Request, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// A request that a partition serves after it has recovered from a loss. No operator restores its lost writes here.
pub fn despite_losses<M>(message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(evenkeel_protocol::RESTORE, 1.into());
    request
}

pub async fn get(gateway: &InProcess, get: v1::GetRequest) -> Result<v2::GetResponse, Status> {
    match ask(gateway, StreamedRequest { get: Some(get), ..Default::default() }).await? {
        Streamed::Found(found) => Ok(found),
        other => panic!("a get was answered with {other:?}"),
    }
}

pub async fn write(gateway: &InProcess, write: WriteRequest) -> Result<WriteResponse, Status> {
    let WriteRequest { operations, request_id, fence } = write;
    match ask(gateway, StreamedRequest { operations, request_id, fence, ..Default::default() }).await? {
        Streamed::Written(written) => Ok(written),
        other => panic!("a write was answered with {other:?}"),
    }
}

async fn ask(gateway: &InProcess, request: StreamedRequest) -> Result<Streamed, Status> {
    let requests = stream::iter([Ok(StreamedRequests { requests: vec![request] })]).boxed();
    let mut responses = gateway.stream(despite_losses(requests)).await?;
    let mut message = responses.next().await.expect("every request gets a response")?;
    match message.responses.remove(0).result.expect("a response has a result") {
        Streamed::Error(error) => {
            let details = ErrorDetails::with_error_info(error.reason, ERROR_DOMAIN, error.metadata);
            Err(Status::with_error_details(error.code.into(), error.message, details))
        }
        result => Ok(result),
    }
}
