//! Passes a gateway's calls on to a broker that it cannot reach itself.
//!
//! Calls go only to peers in the map that respond, and make one hop. They keep their user agent, so the addressee
//! checks wire version, node id and cluster as usual. Bodies are streamed, so HTTP/2's flow control bounds the
//! memory. Replication has its own connections, and never waits for them.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::wire_version::{ADDRESSEE, RELAY, RELAYED};
use evenkeel_protocol::{Dialer, NodeId};
use futures::future::{BoxFuture, Either};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint};
use tower::{Service, ServiceExt};

use crate::replication::peers::Peers;

const TIMEOUT: Duration = Duration::from_secs(1);
/// Flow-control windows of a stream and of its connection. Watches have small ones on a connection of their own,
/// so that slow watchers block nobody.
const WINDOW_BYTES: (u32, u32) = (1 << 20, 16 << 20);
const WATCH_WINDOW_BYTES: (u32, u32) = (8 << 10, 256 << 20);

/// Cheap handle.
#[derive(Clone)]
pub struct Relay {
    peers: Peers,
    dialer: Dialer,
    /// By address, and by whether they carry watches.
    channels: Arc<Mutex<HashMap<(String, bool), Channel>>>,
}

impl Relay {
    pub fn new(peers: Peers, dialer: Dialer) -> Self {
        Self { peers, dialer, channels: Arc::default() }
    }

    /// Only for services that gateways may call: the addressee sees this broker's certificate.
    pub fn before<S>(&self, service: S) -> Relaying<S> {
        Relaying { relay: self.clone(), service }
    }

    fn channel(&self, to: NodeId, is_watch: bool) -> Result<Channel, Status> {
        let peer = self.peers.get(to).filter(|peer| peer.is_connected());
        let peer =
            peer.ok_or_else(|| Status::unavailable(format!("the relay cannot reach broker {to} either")))?;
        let (key, mut channels) = ((peer.address.clone(), is_watch), self.channels.lock());
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        channels.retain(|(address, _), _| self.peers.iter().any(|peer| peer.address == *address));
        let (stream_window, connection_window) = if is_watch { WATCH_WINDOW_BYTES } else { WINDOW_BYTES };
        let endpoint = Endpoint::from_shared(format!("http://{}", peer.address))
            .and_then(|endpoint| endpoint.user_agent(RELAYED))
            .map_err(|error| Status::unavailable(error.to_string()))?
            .connect_timeout(TIMEOUT)
            .http2_keep_alive_interval(TIMEOUT)
            .keep_alive_timeout(2 * TIMEOUT)
            .http2_max_local_error_reset_streams(None)
            .initial_stream_window_size(stream_window)
            .initial_connection_window_size(connection_window);
        Ok(channels.entry(key).or_insert(self.dialer.channel(endpoint)).clone())
    }
}

/// The broker to pass a call on to, from its user agent. Pure.
fn relayed_to(agent: &str) -> Option<NodeId> {
    let products = || agent.split_whitespace();
    let is_wanted =
        products().any(|product| product == RELAY) && products().all(|product| product != RELAYED);
    products()
        .find_map(|product| product.strip_prefix(ADDRESSEE))
        .filter(|_| is_wanted)?
        .parse()
        .ok()
        .map(NodeId)
}

/// A service whose calls may be meant for another broker.
#[derive(Clone)]
pub struct Relaying<S> {
    relay: Relay,
    service: S,
}

impl<S: NamedService> NamedService for Relaying<S> {
    const NAME: &'static str = S::NAME;
}

type Response = http::Response<Body>;

impl<S, B> Service<http::Request<Body>> for Relaying<S>
where
    S: Service<http::Request<Body>, Response = http::Response<B>, Error = Infallible>,
    B: tonic::codegen::Body<Data = bytes::Bytes, Error: Into<tonic::codegen::StdError>> + Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<
        futures::future::MapOk<S::Future, fn(S::Response) -> Response>,
        BoxFuture<'static, Result<Response, Infallible>>,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let agent = request.headers().get(http::header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let Some(to) = agent.and_then(relayed_to) else {
            return Either::Left(self.service.call(request).map_ok(|response| response.map(Body::new)));
        };
        let channel = self.relay.channel(to, request.uri().path().ends_with("/Watch"));
        request.extensions_mut().clear();
        let relayed = async move {
            channel?
                .oneshot(request)
                .await
                .map_err(|error| Status::unavailable(format!("the relay lost broker {to}: {error}")))
        };
        Either::Right(relayed.map(|response| Ok(response.unwrap_or_else(Status::into_http))).boxed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_call_is_relayed_and_only_once() {
        assert_eq!(relayed_to(&format!("evenkeel-to/2 {RELAY}")), Some(NodeId(2)));
        for agent in [
            "evenkeel-to/2".to_owned(),
            format!("evenkeel-to/2 {RELAY} {RELAYED}"),
            format!("evenkeel-to/host:1 {RELAY}"),
        ] {
            assert_eq!(relayed_to(&agent), None, "{agent}");
        }
    }
}
