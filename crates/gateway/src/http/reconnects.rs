//! Makes the HTTP/1 clients of an isolated gateway connect again for their next attempt.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Version};

use crate::isolation::Isolation;

/// Closes the connection after a failure, or after a stream, which may report its failure as an event.
pub(super) async fn close_if_isolated(isolation: Isolation, request: Request, next: Next) -> Response {
    let is_http_1 = request.version() < Version::HTTP_2;
    let mut response = next.run(request).await;
    let is_stream = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream");
    if is_http_1 && (is_stream || response.status().is_server_error()) && isolation.lasts() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}
