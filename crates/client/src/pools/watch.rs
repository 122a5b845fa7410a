//! Follows a pool's members and owners, across gateways.

use std::sync::Arc;

use evenkeel_protocol::v1::{Pool, WatchPoolRequest};

use crate::client::Client;
use crate::error::ClientError;
use crate::rpc::pools;
use crate::state_stream::StateStream;

/// An open watch of a pool; see [`Client::watch_pool`].
#[derive(Debug)]
pub struct PoolWatch(StateStream<WatchPoolRequest, Pool>);

impl Client {
    /// Watches who is in a pool and who owns what.
    ///
    /// # Errors
    /// `Refused` with the reason `UNKNOWN_POOL` if nobody has joined it yet.
    pub async fn watch_pool(&self, pool: impl Into<String>) -> Result<PoolWatch, ClientError> {
        let request = WatchPoolRequest { pool: pool.into() };
        let opened = StateStream::open(Arc::clone(&self.core), "watch_pool", request, |channel, request| {
            Box::pin(async move { pools(channel).watch_pool(request).await })
        });
        opened.await.map(PoolWatch)
    }
}

impl PoolWatch {
    /// The whole pool: at once the first time and after a broken stream, otherwise once it has changed.
    ///
    /// # Errors
    /// `Refused` if the pool is deleted; `DeadlineExceeded` when no gateway could be watched for
    /// [`crate::Options::watch_timeout`].
    pub async fn next(&mut self) -> Result<Pool, ClientError> {
        self.0.next().await
    }
}
