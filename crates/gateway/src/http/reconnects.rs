//! Makes the HTTP/1 clients of an isolated gateway connect again for their next attempt.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use evenkeel_transport::Connection;
use http::HeaderValue;
use http::header::{CONNECTION, CONTENT_TYPE};

use crate::isolation::Isolation;

/// Closes the connection after a failure, or after a stream, which may report its failure as an event.
pub(super) async fn close_if_isolated(isolation: Isolation, request: Request, next: Next) -> Response {
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let query = request.uri().query().unwrap_or_default();
    let is_stale = query.split('&').any(|pair| pair.eq_ignore_ascii_case("consistency=stale"));
    let mut response = next.run(request).await;
    let Some(connection) = connection else { return response };
    let is_stream = response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind == "text/event-stream");
    if is_stream || response.status().is_server_error() {
        if isolation.sends_away(&connection) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    } else if is_stale {
        isolation.stale_readers.note(&connection);
    }
    response
}
