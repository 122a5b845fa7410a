//! What the API port serves on connections beyond its limit: operators' requests, renewals and probes, one each.

use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;

use super::{event_streams, grpc_problem};
use crate::admission::budget::Budget;
use crate::refusals::Refusal;

/// Refuses the requests of applications. It must run after the body has been read: closing a connection with unread
/// bytes resets it, and the client would lose the response.
pub(crate) async fn refuse_applications(
    State(connections): State<Budget>,
    request: Request,
    next: Next,
) -> Response {
    match (request.uri().path().split('/').nth(2), event_streams::are_accepted(request.headers())) {
        (Some("records" | "batch" | "elections" | "fence"), _) | (Some("pools"), true) => {
            let refusal = grpc_problem::response(&Refusal::from(connections.refuse()).into(), request.uri());
            event_streams::respond(request, |_| async { refusal }).await
        }
        _ => next.run(request).await,
    }
}

/// Frees the connection's place in the reserve.
pub(crate) async fn close(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
