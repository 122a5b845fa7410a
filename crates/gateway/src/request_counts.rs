//! Counts each request to the gRPC port and the API port exactly once, however it ends.
//!
//! A [`Count`] begins outside every check, and counts when it is dropped: with the status that the caller got, or as
//! abandoned if there was no response. A watch is counted when it ends, and closing it is no failure. Its latency is
//! the time that it took to open. A request stream counts each of its requests by itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::OPTIONAL_STREAM;
use evenkeel_transport::{Caller, Connection, Guard};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::access::REQUEST_STREAM;
use crate::admission::deadlines::{grpc_timeout, less_margin};
use crate::metric_definitions::{MethodMetrics, OTHER_METHOD};
use crate::progress;
use crate::traffic::{ANONYMOUS, Counts, Meter};

/// tonic's error for a request that is cancelled before its message is complete. Nobody receives it.
const CANCELLED_IN_BODY: &str = "Missing%20request%20message.";

/// Begins the counts of a port's requests.
#[derive(Clone)]
pub(crate) struct Counter {
    pub(crate) traffic: Arc<Meter>,
    /// Names the caller, also of a request that is refused before or by the guard.
    pub(crate) guard: Option<Arc<Guard>>,
}

impl Counter {
    pub(crate) fn begin<B>(&self, request: &Request<B>, method: &str, arrived: Instant) -> Count {
        let connection = || request.extensions().get::<Arc<Connection>>().map(Arc::as_ref);
        Count {
            traffic: Arc::clone(&self.traffic),
            caller: self.guard.as_ref().and_then(|guard| guard.identify(request.headers(), connection())),
            method: MethodMetrics::of(method),
            arrived,
            timeout: None,
            response: None,
            is_counted: |_| true,
            ends_unseen: false,
        }
    }

    pub(crate) fn begin_grpc<B>(&self, request: &Request<B>, arrived: Instant) -> Count {
        let mut count = self.begin(request, grpc_method(request.uri().path()), arrived);
        count.timeout = grpc_timeout(request.headers()).map(less_margin);
        if request.uri().path() == REQUEST_STREAM {
            // A client that loses an optional stream sends its requests as calls, so no caller sees a failure.
            let is_optional = request.headers().contains_key(OPTIONAL_STREAM);
            count.is_counted = if is_optional { |_| false } else { |code| code != Code::Ok };
            // A client that asks for progress sends the requests of a broken stream on the next one.
            count.ends_unseen = progress::is_asked_for(request.headers());
        }
        count
    }
}

/// One request.
pub(crate) struct Count {
    traffic: Arc<Meter>,
    caller: Option<Arc<Caller>>,
    method: &'static MethodMetrics,
    arrived: Instant,
    /// A caller that leaves after this long has reached its deadline. Before that, it has cancelled.
    timeout: Option<Duration>,
    /// The status so far, and how long the response took to begin.
    response: Option<(Code, Duration)>,
    is_counted: fn(Code) -> bool,
    /// Whether only a refusal in the headers counts.
    ends_unseen: bool,
}

impl Count {
    /// Notes the status of the response. The end of a stream may replace it.
    pub(crate) fn respond(&mut self, code: Code) {
        self.response = Some((code, self.response.map_or_else(|| self.arrived.elapsed(), |(_, took)| took)));
    }

    /// Counts a gRPC call just before its status is sent, which is in the headers or in the trailers.
    pub(crate) fn until_status<B: Body<Data = Bytes>>(
        mut self,
        response: Response<B>,
    ) -> Response<impl Body<Data = Bytes, Error = B::Error>> {
        let in_headers = grpc_status(response.headers());
        if response.headers().get(Status::GRPC_MESSAGE).is_none_or(|message| message != CANCELLED_IN_BODY) {
            self.respond(in_headers.unwrap_or(Code::Ok));
        }
        if self.ends_unseen && in_headers.is_none() {
            self.is_counted = |_| false;
        }
        let mut open = in_headers.is_none().then_some(self);
        response.map(|body| {
            body.map_frame(move |frame| {
                if let Some(code) = frame.trailers_ref().and_then(grpc_status)
                    && let Some(mut count) = open.take()
                {
                    count.respond(code);
                }
                frame
            })
        })
    }
}

impl Drop for Count {
    fn drop(&mut self) {
        let (code, took) = self.response.unwrap_or_else(|| {
            let waited = self.arrived.elapsed();
            let is_late = self.timeout.is_some_and(|timeout| waited >= timeout);
            (if is_late { Code::DeadlineExceeded } else { Code::Cancelled }, waited)
        });
        if (self.is_counted)(code) {
            self.method.record(code, took);
            let mut counts = Counts::default();
            counts.add_request(code);
            self.traffic.count_caller(self.caller.as_ref().map_or(ANONYMOUS, |caller| &caller.name), counts);
        }
    }
}

pub(crate) fn grpc_status(fields: &HeaderMap) -> Option<Code> {
    fields.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

/// The name of a call in metrics, from its path `/package.Service/Method`.
fn grpc_method(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("/grpc.health.v1.Health", _)) | None => OTHER_METHOD,
        Some((_, "Write" | "Renew" | "Release" | "Proclaim" | "Resign")) => "Batch",
        Some((_, "Stream")) => "WriteStream",
        Some((_, "Observe")) => "Watch",
        Some((_, method)) => method,
    }
}
