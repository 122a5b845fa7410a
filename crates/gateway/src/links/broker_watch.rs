//! A watch at one broker: on the [stream that watches share](super::watch_stream), or in a call of its own.

use evenkeel_protocol::internal::v1::{BrokerWatchRequest, BrokerWatchResponse};
use evenkeel_protocol::is_refusal;
use tonic::{Status, Streaming};

use super::broker_link::{BrokerLink, WatchConnection};
use super::watch_stream::SharedWatch;

/// Watches with larger messages would delay the others on the shared stream.
const SHARED_MESSAGE_BYTES_MAX: u64 = 8 << 10;

pub(crate) enum BrokerWatch {
    Shared(SharedWatch),
    Own { changes: Box<Streaming<BrokerWatchResponse>>, _connection: WatchConnection },
}

impl BrokerWatch {
    /// Waits until the broker has accepted the watch.
    pub(crate) async fn open(link: &BrokerLink, request: BrokerWatchRequest) -> Result<Self, Status> {
        let is_small = request.room_bytes == 0 && request.message_bytes_max <= SHARED_MESSAGE_BYTES_MAX;
        if is_small && let Some(watch) = link.watch_stream().open(request.clone()).await? {
            return Ok(Self::Shared(watch));
        }
        // Boxed because it is large and rarely needed.
        Box::pin(Self::call(link, request)).await
    }

    async fn call(link: &BrokerLink, request: BrokerWatchRequest) -> Result<Self, Status> {
        let connection = link.watch_connection();
        let response = (*connection).clone().watch(request).await;
        if response.as_ref().is_err_and(is_refusal) {
            link.leave(&connection);
        }
        Ok(Self::Own { changes: Box::new(response?.into_inner()), _connection: connection })
    }

    /// The next message. It is empty or `None` once the watch has ended.
    pub(crate) async fn message(&mut self) -> Result<Option<BrokerWatchResponse>, Status> {
        match self {
            Self::Shared(watch) => watch.message().await,
            Self::Own { changes, .. } => changes.message().await,
        }
    }
}
