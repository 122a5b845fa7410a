//! Follows a pool or the topology across gateways. Each stream begins with the whole state, so none needs a position.

use std::sync::Arc;

use futures::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::call::Core;
use crate::connection::Link;
use crate::error::ClientError;
use crate::gateways::{OpenWatch, Route};
use crate::resumption::Resumption;
use crate::rpc::without_deadline;
use crate::silence::{Silence, with_progress};

/// The gRPC method that opens a stream.
type Method<M, T> = fn(Channel, Request<M>) -> BoxFuture<'static, Result<Response<Streaming<T>>, Status>>;

/// A stream of `T` that sends its request again when it breaks.
#[derive(Debug)]
pub(crate) struct StateStream<M, T> {
    core: Arc<Core>,
    call: &'static str,
    request: M,
    method: Method<M, T>,
    route: Route,
    _counted: OpenWatch,
    silence: Silence,
    stream: Option<Streaming<T>>,
}

impl<M: Clone + prost::Message, T: Default + PartialEq> StateStream<M, T> {
    pub(crate) async fn open(
        core: Arc<Core>,
        call: &'static str,
        request: M,
        method: Method<M, T>,
    ) -> Result<Self, ClientError> {
        let route = core.gateways.for_watch();
        let _counted = core.gateways.count_watch();
        let mut opened =
            Self { core, call, request, method, route, _counted, silence: Silence::default(), stream: None };
        opened.open_stream().await?;
        Ok(opened)
    }

    async fn open_stream(&mut self) -> Result<(), ClientError> {
        let Self { core, call, request, method, route, stream, .. } = self;
        let send = |link: Link, request| method(link.channel, with_progress(without_deadline(request)));
        *stream = Some(core.call_until(route, core.deadline(), 0, call, request.clone(), send).await?);
        Ok(())
    }

    /// The next message that is not empty.
    pub(crate) async fn next(&mut self) -> Result<T, ClientError> {
        let mut resumption = Resumption::new(self.call, self.core.options.watch_timeout);
        loop {
            let status = match &mut self.stream {
                None => match self.open_stream().await {
                    Ok(()) => continue,
                    Err(error) => resumption.not_opened(error)?,
                },
                Some(stream) => match self.silence.next_or_progress(stream.message()).await {
                    Ok(Some(message)) => return Ok(message),
                    Ok(None) => continue,
                    Err(status) => status,
                },
            };
            if self.stream.take().is_some() {
                self.route = self.core.gateways.after_stream(self.route, &status);
            }
            resumption.pause_after(&status).await?;
        }
    }
}
