//! The requests that a client has sent on its stream, and that have not started yet.

use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use evenkeel_protocol::v3::{StreamedRequest, StreamedRequests};
use evenkeel_transport::Denied;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use tokio::time::Instant;
use tonic::Status;

use crate::admission::deadlines::{less_margin, too_late};
use crate::admission::ingress::Turn;
use crate::refusals::Refusal;
use crate::rights::Rights;

/// Holds one message at a time.
pub(super) struct Inbox<S> {
    /// `None` once the client sends no more.
    inbound: Option<S>,
    /// Ends the stream of a client that sends nothing.
    revoked: BoxFuture<'static, Denied>,
    pub(super) read: std::vec::IntoIter<StreamedRequest>,
    /// When those reached the gateway.
    arrived_at: Instant,
    /// When the connection's `turn` passed them on.
    pub(super) read_at: Instant,
    pub(super) turn: Arc<Turn>,
}

impl<S> Inbox<S> {
    pub(super) fn new(inbound: S, rights: &Rights, turn: Arc<Turn>) -> Self {
        let now = Instant::now();
        Self {
            inbound: Some(inbound),
            revoked: rights.revocation().happened(),
            read: Vec::new().into_iter(),
            arrived_at: now,
            read_at: now,
            turn,
        }
    }

    pub(super) fn peek(&self) -> Option<&StreamedRequest> {
        self.read.as_slice().first()
    }

    /// Whether the client may send more.
    pub(super) fn is_open(&self) -> bool {
        self.inbound.is_some()
    }

    /// The deadline of a request of this message, which is at most `latest`. Its timeout counts from its arrival.
    pub(super) fn deadline(&self, timeout_ms: u32, latest: Instant) -> Result<Instant, Refusal> {
        let deadline = match timeout_ms {
            0 => latest,
            given => latest.min(self.arrived_at + less_margin(Duration::from_millis(given.into()))),
        };
        if self.read_at > too_late(self.arrived_at, deadline) {
            return Err(Refusal::GatewayOverloaded);
        }
        Ok(deadline)
    }
}

impl<S: Stream<Item = Result<StreamedRequests, Status>> + Unpin> Inbox<S> {
    /// Reads the next message, if the client still has its `rights`. `None` or an error is the end.
    pub(super) fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
        rights: &mut Rights,
    ) -> Poll<Option<Result<(), Status>>> {
        debug_assert!(self.peek().is_none(), "no request is dropped");
        let Some(inbound) = &mut self.inbound else { return Poll::Ready(None) };
        let next = match inbound.poll_next_unpin(cx) {
            Poll::Ready(next) => next,
            Poll::Pending => Some(Err(ready!(self.revoked.poll_unpin(cx)).into())),
        };
        let read = next.map(|message| {
            let requests = message?.requests;
            rights.refresh()?;
            self.read = requests.into_iter();
            self.arrived_at = self.turn.arrived_at();
            self.read_at = Instant::now();
            Ok(())
        });
        if !matches!(read, Some(Ok(()))) {
            self.inbound = None;
        }
        Poll::Ready(read)
    }
}
