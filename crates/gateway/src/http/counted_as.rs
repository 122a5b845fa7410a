//! The gRPC status under which an HTTP response is counted.

use std::sync::{Arc, OnceLock};

use axum::http::StatusCode;
use axum::response::Response;
use futures::{Stream, TryStreamExt};
use tonic::{Code, Status};

/// A response's gRPC status, where its HTTP status does not tell it. It is among the response's extensions.
#[derive(Clone, Default)]
pub(super) struct CountedAs(pub(super) Arc<OnceLock<Code>>);

impl CountedAs {
    pub(super) fn code(code: Code) -> Self {
        Self(Arc::new(code.into()))
    }

    /// Takes the status of the error with which a stream ends.
    pub(super) fn error_of<T, S>(&self, stream: S) -> impl Stream<Item = Result<T, Status>> + use<T, S>
    where
        S: Stream<Item = Result<T, Status>>,
    {
        let code = Arc::clone(&self.0);
        stream.inspect_err(move |status| {
            code.get_or_init(|| status.code());
        })
    }
}

pub(super) fn code_of(response: &Response) -> Code {
    let given = response.extensions().get().and_then(|CountedAs(code)| code.get().copied());
    given.unwrap_or_else(|| match response.status() {
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => Code::FailedPrecondition,
        StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
        StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => Code::DeadlineExceeded,
        StatusCode::NOT_IMPLEMENTED => Code::Unimplemented,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        status if status.is_client_error() => Code::InvalidArgument,
        status if status.is_server_error() => Code::Internal,
        _ => Code::Ok,
    })
}
