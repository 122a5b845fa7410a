//! The error that handlers return. A problem names the requested path, so an error becomes a response only in
//! [`call`], which wraps every handler.

use axum::Extension;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use evenkeel_api::problem::Cause;
use evenkeel_controller::cluster::Unavailable;
use evenkeel_controller::runs::BadRequest;
use evenkeel_controller::system_store::SystemStoreError;
use tonic::Status;

use super::errors::problem_with;
use super::grpc_problem;
use super::state::SharedState;
use crate::refusals::Refusal;

pub(super) type ApiResult<T = Response> = Result<T, ApiError>;

#[derive(Clone, Debug)]
pub(crate) enum ApiError {
    /// The refusal of a service, with the reason and the metadata that it has in gRPC.
    Grpc(Status),
    /// An error that only HTTP has. `location` is the header of that name.
    Problem { status: StatusCode, detail: String, cause: Box<Cause>, location: Option<String> },
}

impl ApiError {
    /// A problem with a reason, or with a whole [`Cause`].
    pub(super) fn new(status: StatusCode, detail: String, cause: impl Into<Cause>) -> Self {
        Self::Problem { status, detail, cause: Box::new(cause.into()), location: None }
    }

    /// A 400 without a reason.
    pub(super) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, detail.into(), Cause::default())
    }
}

/// A placeholder, which [`call`] replaces.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, Extension(self)).into_response()
    }
}

/// Runs a handler, and turns its error or that of an extractor into a `problem+json`.
pub(super) async fn call<T>(
    handler: impl Handler<T, SharedState>,
    request: Request,
    state: SharedState,
) -> Response {
    let uri = request.uri().clone();
    let mut response = handler.call(request, state).await;
    match response.extensions_mut().remove() {
        None => response,
        Some(ApiError::Grpc(status)) => grpc_problem::response(&status, &uri),
        Some(ApiError::Problem { status, detail, cause, location }) => {
            let location = location.map(|path| [(header::LOCATION, path)]);
            (location, problem_with(status, &uri, detail, *cause)).into_response()
        }
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self::Grpc(status)
    }
}

impl From<Refusal> for ApiError {
    fn from(refusal: Refusal) -> Self {
        Self::Grpc(refusal.into())
    }
}

impl From<BadRequest> for ApiError {
    fn from(BadRequest(detail): BadRequest) -> Self {
        Self::bad_request(detail)
    }
}

/// [`STORE_ERRORS`](super::errors::STORE_ERRORS) describes these.
impl From<SystemStoreError> for ApiError {
    fn from(error: SystemStoreError) -> Self {
        let status = match error {
            SystemStoreError::Unavailable(Unavailable::BadResponse(_)) => StatusCode::BAD_GATEWAY,
            SystemStoreError::Unavailable(Unavailable::TimedOut(_) | Unavailable::OutcomeUnknown) => {
                StatusCode::GATEWAY_TIMEOUT
            }
            SystemStoreError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            SystemStoreError::Conflict { .. } | SystemStoreError::Unreadable { .. } => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        Self::new(status, error.to_string(), Cause::default())
    }
}
