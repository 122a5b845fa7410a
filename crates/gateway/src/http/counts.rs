//! Gives each request to the API port a method and a gRPC status, under which it is [counted](crate::request_counts).

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use futures::{Stream, TryFutureExt, TryStreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::Instant;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::event_streams;
use crate::metric_definitions::OTHER_METHOD;
use crate::request_counts::Count;

/// A response's gRPC status, where its HTTP status does not tell it. It is among the response's extensions.
#[derive(Clone, Default)]
pub(super) struct CountedAs(Arc<OnceLock<Code>>);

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

/// Counts a request to `routes`, which include all checks. It is no middleware, because that would never see a request
/// whose client has left before the first poll.
pub(crate) fn count_request(
    routes: Router,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response, Infallible>> {
    let count = Count::new(method_of(&request), Instant::now());
    routes.oneshot(request).map_ok(|response| until_end(count, response))
}

fn until_end(mut count: Count, response: Response) -> Response {
    count.respond(code_of(&response));
    let Some(CountedAs(ending)) =
        response.extensions().get().filter(|CountedAs(code)| code.get().is_none()).cloned()
    else {
        return response;
    };
    response.map(|events| {
        Body::new(events.map_frame(move |frame| {
            count.respond(ending.get().copied().unwrap_or(Code::Ok));
            frame
        }))
    })
}

/// The gRPC method that does the same.
fn method_of<B>(request: &Request<B>) -> &'static str {
    let mut segments = request.uri().path().split('/').skip(2);
    let path: [_; 5] = std::array::from_fn(|_| segments.next());
    match (request.method().as_str(), path, event_streams::are_accepted(request.headers())) {
        ("GET" | "HEAD", [Some("records"), None, ..] | [Some("elections"), ..], true) => "Watch",
        ("GET" | "HEAD", [Some("records"), None, ..], false) => "List",
        ("GET" | "HEAD", [Some("records" | "elections"), ..], _) => "Get",
        ("GET" | "HEAD", [Some("pools"), Some(_), None, ..], true) => "WatchPool",
        ("PUT", [Some("records"), ..], _) => "Put",
        ("PUT", [Some("fence"), ..], _) => "RaiseFence",
        ("DELETE", [Some("records"), ..], _) => "Delete",
        ("POST", [Some("batch" | "sessions"), ..] | [_, Some("proclaim" | "resign"), None, ..], _) => "Batch",
        ("POST", [Some("pools"), _, Some("members"), None, _], _) => "Join",
        ("POST", [Some("pools"), .., Some("heartbeat")], _) => "Heartbeat",
        _ => OTHER_METHOD,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_counted_as_the_grpc_method_that_does_the_same() {
        let table = [
            ("GET /v1/records", "List", "Watch"),
            ("GET /v2/records/a/b", "Get", "Get"),
            ("HEAD /v2/records/a", "Get", "Get"),
            ("PUT /v2/records/pools/p/members", "Put", "Put"),
            ("DELETE /v1/records/a", "Delete", "Delete"),
            ("POST /v2/batch", "Batch", "Batch"),
            ("POST /v2/sessions/renew", "Batch", "Batch"),
            ("POST /v2/elections/resign", "Batch", "Batch"),
            ("POST /v2/elections/campaign", "Other", "Other"),
            ("GET /v2/elections/leader?key=a", "Get", "Watch"),
            ("GET /v1/pools/p", "Other", "WatchPool"),
            ("POST /v1/pools/p/members", "Join", "Join"),
            ("POST /v1/pools/p/members/m/heartbeat", "Heartbeat", "Heartbeat"),
            ("GET /v1/pools/p/members/m", "Other", "Other"),
            ("PUT /v1/fence", "RaiseFence", "RaiseFence"),
            ("POST /cluster/v2/rebalance", "Other", "Other"),
            ("GET /", "Other", "Other"),
        ];
        for (line, plain, with_events) in table {
            let (method, uri) = line.split_once(' ').unwrap();
            for (accept, expected) in [("*/*", plain), ("text/event-stream", with_events)] {
                let request = Request::builder().method(method).uri(uri).header("accept", accept);
                assert_eq!(method_of(&request.body(()).unwrap()), expected, "{line}, {accept}");
            }
        }
    }
}
