//! gRPC reflection, for tools that do not have our `.proto` files.
//!
//! A load tool opens a stream for each of its users, all at once, so a stream must be cheap. One that waited for its
//! client to read would hold a flow-control window of requests and a send buffer of responses. So each request is
//! answered at once, and the response counts towards the [`ResponseBudget`] until it is sent.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use evenkeel_protocol::FILE_DESCRIPTOR_SET;
use evenkeel_transport::Connection;
use futures::channel::mpsc::{self, UnboundedSender};
use futures::future::{BoxFuture, ok};
use futures::{FutureExt, StreamExt, TryFutureExt};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::{Body as _, Frame};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_reflection::server::{Builder, Error};
use tower::Service;

use crate::admission::budget::{Budget, Permit, holding};
use crate::admission::request_bodies::BodyLimiter;
use crate::admission::responses::ResponseBudget;
use crate::admission::usage::Usage;
use crate::health::HEALTH_NAMES;
use crate::limit::REFLECTION_STREAMS;
use crate::revocation::Revocation;

/// Most streams open at once. k6 leaves its streams open, so each counts until its request times out.
const STREAMS_MAX: usize = 1_024;
/// A request names a service or a file.
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// What a response takes besides its own bytes: it keeps the buffer in which it was encoded.
const ENCODER_BYTES: usize = 8 << 10;

/// Adds both versions of the service. Their requests count towards `bodies`.
pub(crate) fn add_to(
    routes: Routes,
    usage: &Usage,
    bodies: &Budget,
    responses: &ResponseBudget,
) -> Result<Routes, Error> {
    let streams = usage.budget(REFLECTION_STREAMS, STREAMS_MAX);
    let v1 = builder("grpc.reflection.v1.ServerReflection").build_v1()?;
    let v1 = v1.max_decoding_message_size(REQUEST_BYTES_MAX);
    let v1 = Bounded { service: v1, streams: streams.clone(), responses: responses.clone() };
    // What grpcurl and others used before version 1 existed.
    let v1alpha = builder("grpc.reflection.v1alpha.ServerReflection").build_v1alpha()?;
    let v1alpha = v1alpha.max_decoding_message_size(REQUEST_BYTES_MAX);
    let v1alpha = Bounded { service: v1alpha, streams, responses: responses.clone() };
    let v1 = BodyLimiter::new(v1, bodies.clone(), REQUEST_BYTES_MAX);
    let v1alpha = BodyLimiter::new(v1alpha, bodies.clone(), REQUEST_BYTES_MAX);
    Ok(routes.add_service(v1).add_service(v1alpha))
}

/// Names only what is served here: the descriptors also hold the services that brokers use among themselves.
fn builder(itself: &str) -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        // google.rpc, which tools need to show the details of errors.
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET);
    let served =
        HEALTH_NAMES.into_iter().filter(|name| !name.is_empty()).chain(["grpc.health.v1.Health", itself]);
    served.fold(builder, |builder, name| builder.with_service_name(name))
}

/// A reflection service whose streams and unsent responses are within budgets.
#[derive(Clone)]
struct Bounded<S> {
    service: S,
    streams: Budget,
    responses: ResponseBudget,
}

impl<S: NamedService> NamedService for Bounded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Bounded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error: Send + 'static>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let permit = match self.streams.acquire(1) {
            Ok(permit) => permit,
            Err(full) => return ok(Status::resource_exhausted(full.to_string()).into_http()).boxed(),
        };
        let connection = request.extensions().get().cloned();
        let stream = OpenStream { responses: self.responses.clone(), connection, _permit: permit };
        let revocation = Revocation::of(request.extensions());
        self.service
            .call(request)
            .map_ok(|response| response.map(|body| stream.read_ahead(body, revocation)))
            .boxed()
    }
}

/// An admitted stream, until its last request is answered.
struct OpenStream {
    responses: ResponseBudget,
    connection: Option<Arc<Connection>>,
    _permit: Permit,
}

impl OpenStream {
    /// The same body, read whether or not the client reads.
    fn read_ahead(self, body: Body, revocation: Revocation) -> Body {
        // An error has its status in the headers, which must end the stream.
        if body.is_end_stream() {
            return body;
        }
        // The budget bounds this queue.
        let (queue, queued) = mpsc::unbounded();
        tokio::spawn(self.forward(body, revocation, queue));
        Body::new(StreamBody::new(queued))
    }

    async fn forward(
        self,
        body: Body,
        revocation: Revocation,
        queue: UnboundedSender<Result<Frame<Bytes>, Status>>,
    ) {
        let mut frames = revocation.ending(BodyStream::new(body));
        while let Some(frame) = frames.next().await {
            let frame = frame.and_then(|frame| self.charge(frame)).or_else(trailers);
            let is_last = !frame.as_ref().is_ok_and(Frame::is_data);
            if queue.unbounded_send(frame).is_err() || is_last {
                return;
            }
        }
    }

    /// Ties a permit to the frame's data. Fails if there is none.
    fn charge(&self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Status> {
        let Some(data) = frame.data_ref() else { return Ok(frame) };
        let permit = self.responses.acquire(data.len() + ENCODER_BYTES, self.connection.clone())?;
        Ok(frame.map_data(|data| holding(permit, data)))
    }
}

/// The last frame of a stream that fails.
fn trailers(status: Status) -> Result<Frame<Bytes>, Status> {
    let mut fields = http::HeaderMap::new();
    status.add_header(&mut fields)?;
    Ok(Frame::trailers(fields))
}
