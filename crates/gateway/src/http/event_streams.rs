//! What all routes with server-sent events share.
//!
//! An `EventSource` reconnects when a stream ends, but gives up for good at any status other than 200. So it
//! gets a transient error as a stream of one event:
//!
//! ```text
//! retry: 1250
//! event: error
//! data: {"status":503,"detail":"…","reason":"NO_TOPOLOGY",…}
//! ```
//!
//! Other clients get the status itself. `Accept` does not tell them apart, because every watcher sends it.
//! An `EventSource` also asks to bypass caches.

use std::time::Duration;

use axum::Extension;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use evenkeel_api::problem::Problem;

use super::counted_as::{CountedAs, code_of};
use super::operation::{self, Operation, one_of};

pub(super) const LAST_EVENT_ID: &str = "last-event-id";
/// Tells nginx to pass each part of a response on at once.
pub(super) const UNBUFFERED: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));

const MEDIA_TYPE: &str = "text/event-stream";
const TRANSIENT: [StatusCode; 3] =
    [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT];
/// An `EventSource` has no backoff, and keeps this delay for all later reconnects.
const RETRY_MIN: Duration = Duration::from_secs(1);
const PROBLEM_BYTES_MAX: usize = 64 << 10;
const DESCRIPTION: &str = "An EventSource, recognized by Accept: text/event-stream with Cache-Control: no-cache, gets \
    this status in place of 429, 503 and 504. That stream has only a retry delay and an error event, a Problem.";

/// Adds this module's behaviour, and its description, to an operation that can respond with events.
pub(super) fn adapt(mut operation: Operation) -> Operation {
    let mut responses = operation.responses.iter_mut().map(|(_, response)| response);
    if let Some(events) = responses.find(|response| response.content.contains_key(MEDIA_TYPE)) {
        events.description = format!("{}. {DESCRIPTION}", events.description.trim_end_matches('.'));
        let unbuffered = operation::header(one_of(&["no"]), "With events: proxies must not buffer them");
        events.headers.insert("X-Accel-Buffering".to_owned(), unbuffered.into());
        let layer = from_fn(|request: Request, next: Next| respond(request, |request| next.run(request)));
        operation.handler = operation.handler.map(|handler| handler.route_layer(layer));
    }
    operation
}

/// Whether a request accepts an event stream.
pub(super) fn are_accepted(headers: &HeaderMap) -> bool {
    elements(headers, header::ACCEPT).any(|kind| kind.starts_with(MEDIA_TYPE))
}

fn is_event_source(headers: &HeaderMap) -> bool {
    let bypasses_caches = |directive: &str| ["no-cache", "no-store"].contains(&directive);
    are_accepted(headers) && elements(headers, header::CACHE_CONTROL).any(bypasses_caches)
}

/// The elements of a header that is a list.
fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Adapts the response of `handle` to the client.
pub(super) async fn respond<F: Future<Output = Response>>(
    request: Request,
    handle: impl FnOnce(Request) -> F,
) -> Response {
    let is_event_source = is_event_source(request.headers());
    let last_id = request.headers().get(LAST_EVENT_ID).cloned();
    let mut response = handle(request).await;
    if is_event_source && TRANSIENT.contains(&response.status()) {
        response = as_event(response, last_id).await;
    }
    if response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == MEDIA_TYPE) {
        response.headers_mut().extend([UNBUFFERED]);
    }
    response
}

/// Turns an error response into a stream that ends after its problem.
async fn as_event(refusal: Response, last_id: Option<HeaderValue>) -> Response {
    let status = refusal.status().as_u16();
    let counted = CountedAs::code(code_of(&refusal));
    let body = axum::body::to_bytes(refusal.into_body(), PROBLEM_BYTES_MAX).await.unwrap_or_default();
    let problem = serde_json::from_slice(&body).unwrap_or_else(|_| Problem { status, ..Problem::default() });
    let delay = Duration::from_millis(problem.cause.retry_after_ms.unwrap_or(0)).max(RETRY_MIN);
    // Jitter, so that the clients of a restarted gateway do not return in step.
    let mut event = Event::default().retry(delay.mul_f64(rand::random_range(1.0..1.5)));
    // By the standard, an event on a new connection resets the client's id unless it repeats it.
    if let Some(id) = last_id.as_ref().and_then(|id| id.to_str().ok()) {
        event = event.id(id);
    }
    (Extension(counted), Sse::new(futures::stream::iter([event.event("error").json_data(problem)])))
        .into_response()
}
