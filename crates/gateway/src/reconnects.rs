//! Decides when a gRPC connection of an isolated gateway gets GOAWAY, so that a load balancer can send its client
//! elsewhere.
//!
//! GOAWAY cannot be taken back, and the client may get no other connection. So it follows only a call that has failed.
//! Clients that look for another gateway themselves, and keep this one meanwhile, say so in their metadata.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_transport::Connection;
use http::HeaderMap;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use crate::isolation::Isolation;
use crate::request_counts::grpc_status;

const RECONNECTS_ITSELF: &str = "evenkeel-reconnects";
/// A client that comes back keeps its connection for half as long as the isolation has lasted, within these bounds. At
/// first its load balancer may not have noticed yet. Later it is likely that no gateway is better off.
const STAY_MIN: Duration = Duration::from_millis(500);
const STAY_MAX: Duration = Duration::from_secs(4);
/// All clients that come back open at most 100 connections a second together.
const INTERVAL: Duration = Duration::from_millis(10);

/// What the connections of a port share.
pub(crate) struct Reconnects {
    isolation: Isolation,
    /// Held for [`INTERVAL`] before a client that has come back is sent away again.
    pace: Mutex<()>,
}

impl Reconnects {
    pub(crate) fn new(isolation: Isolation) -> Arc<Self> {
        Arc::new(Self { isolation, pace: Mutex::default() })
    }

    pub(crate) fn accept(self: &Arc<Self>, connection: Arc<Connection>) -> Arc<Peer> {
        Arc::new(Peer { port: Arc::clone(self), connection, opened: Instant::now(), failed: Notify::new() })
    }
}

/// The client of one connection.
pub(crate) struct Peer {
    port: Arc<Reconnects>,
    connection: Arc<Connection>,
    opened: Instant,
    failed: Notify,
}

impl Peer {
    pub(crate) fn begin_call(self: &Arc<Self>, request: &HeaderMap) -> Call {
        let reconnects_itself = request.get(RECONNECTS_ITSELF).is_some_and(|value| value == "true");
        Call((!reconnects_itself).then(|| Arc::clone(self)))
    }

    /// Returns when the connection is to get GOAWAY.
    pub(crate) async fn sent_away(&self) {
        let Reconnects { isolation, pace } = &*self.port;
        loop {
            self.failed.notified().await;
            if let Some(lasted) =
                isolation.since().and_then(|since| self.opened.checked_duration_since(since))
            {
                sleep_until(self.opened + (lasted / 2).clamp(STAY_MIN, STAY_MAX)).await;
                let _held = pace.lock().await;
                sleep(INTERVAL).await;
            }
            if isolation.sends_away(&self.connection) {
                return;
            }
        }
    }
}

/// Counts as failed if it is dropped without a response, as when its client gives up.
pub(crate) struct Call(Option<Arc<Peer>>);

impl Call {
    pub(crate) fn end(mut self, response: &HeaderMap) {
        let code = grpc_status(response);
        if !matches!(code, Some(Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)) {
            self.0 = None;
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(peer) = &self.0
            && peer.port.isolation.sends_away(&peer.connection)
        {
            peer.failed.notify_one();
        }
    }
}
