//! Bounds request bodies in time and size. Each body is read completely before its handler runs, so that
//! handlers never wait for a client.
//!
//! Long bodies share a memory budget: one for each connection would exhaust the memory.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::BodyExt;
use tokio::sync::Semaphore;

use crate::http::problem;

/// How long a client may take to send a body.
const BODY_WAIT_MAX: Duration = Duration::from_secs(10);
/// No request needs a longer body.
pub const BODY_BYTES_MAX: usize = 2 << 20;
/// The same for requests that only read, which for some routes anybody may send.
const READ_REQUEST_BYTES_MAX: usize = 4 << 10;
/// A body of up to this size is short.
const SHORT_BYTES_MAX: u32 = 64 << 10;
/// Budget of one port for the long bodies of requests in flight; further ones wait. Applies if there is
/// plenty of memory.
pub const LONG_BODIES_BYTES_MAX: usize = 128 << 20;

/// Answers 408 or 413 if the body does not arrive in time or is too long.
pub(crate) async fn read_in_time(
    State(budget): State<Arc<Semaphore>>,
    request: Request,
    next: Next,
) -> Response {
    let (head, body) = request.into_parts();
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    let bytes_max = if is_read { READ_REQUEST_BYTES_MAX } else { BODY_BYTES_MAX };
    let most = body.size_hint().upper().unwrap_or(u64::MAX).min(bytes_max as u64) as u32;
    let read = async {
        let held = if most > SHORT_BYTES_MAX { budget.acquire_many(most).await.ok() } else { None };
        whole(body, bytes_max).await.map(|whole| whole.map(|whole| (whole, held)))
    };
    match tokio::time::timeout(BODY_WAIT_MAX, read).await {
        Ok(Ok(Some((whole, _held)))) => next.run(Request::from_parts(head, Body::from(whole))).await,
        Ok(Ok(None)) => {
            let detail = format!("the body is longer than {bytes_max} bytes; send less");
            refused(StatusCode::PAYLOAD_TOO_LARGE, &head.uri, detail)
        }
        Ok(Err(error)) => {
            let detail = format!("the body cannot be read: {error}; send it again");
            refused(StatusCode::BAD_REQUEST, &head.uri, detail)
        }
        Err(_) => {
            let detail = format!("the body did not come within {} s; send it again", BODY_WAIT_MAX.as_secs());
            refused(StatusCode::REQUEST_TIMEOUT, &head.uri, detail)
        }
    }
}

/// Returns `None` if the body is longer. It is copied into one buffer: keeping pieces of a few bytes each
/// would take many times as much memory.
async fn whole(mut body: Body, bytes_max: usize) -> Result<Option<Vec<u8>>, axum::Error> {
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame?.into_data() else { continue };
        if whole.len() + piece.len() > bytes_max {
            return Ok(None);
        }
        whole.extend_from_slice(&piece);
    }
    Ok(Some(whole))
}

/// Nobody waits for the rest of the body; the connection ends.
fn refused(status: StatusCode, uri: &Uri, detail: String) -> Response {
    let mut response = problem(status, uri, detail);
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
