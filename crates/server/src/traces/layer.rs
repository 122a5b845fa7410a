//! Puts a span around each request of an HTTP or gRPC server.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::Either;
use http::{Extensions, Method, Request, Response, Uri};
use tower::{Layer, Service};

use crate::traces::context::TraceContext;
use crate::traces::current::within;
use crate::traces::spans::{Kind, Span, begin, is_on};

/// The name of a request in traces. `None` if it is not traced.
pub type NameOf = fn(&Method, &Uri, &Extensions) -> Option<String>;

/// Wraps a service in [`Traced`].
#[derive(Clone, Copy, Debug)]
pub struct TraceLayer {
    name: NameOf,
}

impl TraceLayer {
    /// `name` names the requests.
    #[must_use]
    pub fn new(name: NameOf) -> Self {
        Self { name }
    }
}

impl<S> Layer<S> for TraceLayer {
    type Service = Traced<S>;

    fn layer(&self, inner: S) -> Traced<S> {
        Traced { inner, name: self.name }
    }
}

/// A service that traces each request until its response begins.
#[derive(Clone, Debug)]
pub struct Traced<S> {
    inner: S,
    name: NameOf,
}

impl<S, B, R> Service<Request<B>> for Traced<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    R: Send + 'static,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future =
        Either<S::Future, Pin<Box<dyn Future<Output = Result<Response<R>, S::Error>> + Send + 'static>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !is_on() {
            return Either::Left(self.inner.call(request));
        }
        let Some(name) = (self.name)(request.method(), request.uri(), request.extensions()) else {
            return Either::Left(self.inner.call(request));
        };
        let span = begin(|| name, Kind::Server, TraceContext::from_headers(request.headers()));
        let response = self.inner.call(request);
        if span.context().is_none() {
            return Either::Left(response);
        }
        Either::Right(Box::pin(within(span, response, |response, span| {
            record_status(response.as_ref().ok(), span)
        })))
    }
}

/// Records how the request ended. gRPC reports the status in a header if there is nothing else to send.
fn record_status<R>(response: Option<&Response<R>>, span: &mut Span) {
    let Some(response) = response else {
        return span.fail(|| "the connection ended".to_owned());
    };
    let grpc =
        response.headers().get("grpc-status").and_then(|status| status.to_str().ok()?.parse::<i64>().ok());
    match grpc {
        Some(code) => {
            span.set("rpc.grpc.status_code", code);
            if code != 0 {
                let message = response.headers().get("grpc-message").and_then(|text| text.to_str().ok());
                span.fail(|| message.unwrap_or("refused").to_owned());
            }
        }
        None => {
            let status = response.status();
            span.set("http.response.status_code", status.as_u16());
            if status.is_server_error() {
                span.fail(|| status.to_string());
            }
        }
    }
}
