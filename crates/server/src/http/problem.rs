//! Errors as `application/problem+json` (RFC 9457), whether they come from a handler, the router or the
//! framework.

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use evenkeel_api::Open;
use evenkeel_api::problem::{Cause, Problem};

const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");
/// What is missing now may exist a moment later, but caches would keep answering that it does not.
const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");
/// The framework describes an error in one sentence. Anything longer is ignored.
const SENTENCE_BYTES_MAX: usize = 4_096;

/// How these routes present an error: the status, the path, and a sentence with the remedy.
pub type Shape = fn(StatusCode, &Uri, String) -> Response;

/// An error that needs no more than a sentence.
#[must_use]
pub fn problem(status: StatusCode, uri: &Uri, detail: String) -> Response {
    problem_with_cause(status, uri, detail, Cause::default())
}

/// An error with a machine-readable reason.
pub(crate) fn problem_with_reason(status: StatusCode, uri: &Uri, detail: String, reason: &str) -> Response {
    let cause = Cause { reason: Some(Open::Unknown(reason.to_owned())), ..Cause::default() };
    problem_with_cause(status, uri, detail, cause)
}

/// An error with additional members for programs.
#[must_use]
pub fn problem_with_cause(status: StatusCode, uri: &Uri, detail: String, cause: Cause) -> Response {
    let problem = Problem {
        r#type: "about:blank".to_owned(),
        title: status.canonical_reason().unwrap_or("Error").to_owned(),
        status: status.as_u16(),
        detail,
        instance: uri.path().to_owned(),
        cause,
    };
    let mut response = (status, Json(problem)).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, PROBLEM_JSON);
    headers.insert(header::CACHE_CONTROL, NO_STORE);
    response
}

/// Gives every error of these routes this format, including unknown paths, unsupported methods, and whatever
/// the framework itself refuses, such as a body that is too large.
pub fn with_errors<S: Clone + Send + Sync + 'static>(routes: Router<S>, shape: Shape) -> Router<S> {
    routes
        .fallback(move |uri: Uri| async move {
            let detail = format!("nothing is served at {}; check the path and the port", uri.path());
            shape(StatusCode::NOT_FOUND, &uri, detail)
        })
        .method_not_allowed_fallback(move |method: Method, uri: Uri| async move {
            let detail = format!("{method} is not supported here; use what the Allow header names");
            shape(StatusCode::METHOD_NOT_ALLOWED, &uri, detail)
        })
        .layer(middleware::from_fn(move |request: Request, next: Next| async move {
            let uri = request.uri().clone();
            let response = next.run(request).await;
            if is_shaped(&response) { response } else { reshape(response, &uri, shape).await }
        }))
}

fn is_shaped(response: &Response) -> bool {
    let status = response.status();
    let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    !(status.is_client_error() || status.is_server_error())
        || content_type.is_some_and(|value| value.starts_with("application/") && value.contains("json"))
}

async fn reshape(response: Response, uri: &Uri, shape: Shape) -> Response {
    let (head, body) = response.into_parts();
    let remedy = match head.status {
        StatusCode::PAYLOAD_TOO_LARGE => "send a body of 2 MiB at most",
        _ => "correct the request",
    };
    let said = axum::body::to_bytes(body, SENTENCE_BYTES_MAX).await.unwrap_or_default();
    let said = String::from_utf8_lossy(&said);
    let said = match said.trim() {
        "" => head.status.canonical_reason().unwrap_or("the request failed"),
        said => said,
    };
    let mut shaped = shape(head.status, uri, format!("{said}; {remedy}"));
    for (name, value) in &head.headers {
        let describes_the_body = [header::CONTENT_TYPE, header::CONTENT_LENGTH].contains(name);
        if !describes_the_body {
            shaped.headers_mut().append(name, value.clone());
        }
    }
    shaped
}
