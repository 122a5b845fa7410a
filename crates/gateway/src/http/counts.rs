//! Gives each request to the API port a method and a gRPC status, under which it is [counted](crate::request_counts).

use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::TryFutureExt;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::time::Instant;
use tonic::Code;
use tower::ServiceExt;

use super::counted_as::{CountedAs, code_of};
use super::event_streams;
use crate::metric_definitions::OTHER_METHOD;
use crate::request_counts::{Count, Counter};

/// Counts a request to `routes`, which include all checks. It is no middleware, because that would never see a request
/// whose client has left before the first poll.
pub(crate) fn count_request(
    counter: &Counter,
    routes: Router,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response, Infallible>> + use<> {
    let count = counter.begin(&request, method_of(&request), Instant::now());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_counted_as_the_grpc_method_that_does_the_same() {
        let table = [
            ("GET /v2/records", "List", "Watch"),
            ("GET /v2/records/a/b", "Get", "Get"),
            ("HEAD /v2/records/a", "Get", "Get"),
            ("PUT /v2/records/pools/p/members", "Put", "Put"),
            ("DELETE /v2/records/a", "Delete", "Delete"),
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
