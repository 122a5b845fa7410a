//! Follows a pool's members and owners, across gateways.

use std::sync::Arc;

use evenkeel_protocol::v1::{Pool, WatchPoolRequest};
use tonic::Streaming;

use crate::call::Core;
use crate::client::Client;
use crate::error::ClientError;
use crate::gateways::Route;
use crate::resumption::Resumption;
use crate::rpc::{pools, without_deadline};
use crate::silence::{Silence, with_progress};

const CALL: &str = "watch_pool";

/// An open watch of a pool; see [`Client::watch_pool`].
#[derive(Debug)]
pub struct PoolWatch {
    core: Arc<Core>,
    pool: String,
    route: Route,
    silence: Silence,
    stream: Option<Streaming<Pool>>,
}

impl Client {
    /// Watches who is in a pool and who owns what.
    ///
    /// # Errors
    /// `Refused` with the reason `UNKNOWN_POOL` if nobody has joined it yet.
    pub async fn watch_pool(&self, pool: impl Into<String>) -> Result<PoolWatch, ClientError> {
        let pool = pool.into();
        let mut route = self.core.gateways.first();
        let stream = Some(open_stream(&self.core, &mut route, &pool).await?);
        Ok(PoolWatch { core: Arc::clone(&self.core), pool, route, silence: Silence::default(), stream })
    }
}

impl PoolWatch {
    /// The whole pool: at once the first time and after a broken stream, otherwise once it has changed.
    ///
    /// # Errors
    /// `Refused` if the pool is deleted; `DeadlineExceeded` when no gateway could be watched for
    /// [`crate::Options::watch_timeout`].
    pub async fn next(&mut self) -> Result<Pool, ClientError> {
        let mut resumption = Resumption::new(CALL, self.core.options.watch_timeout);
        loop {
            let status = match &mut self.stream {
                None => match open_stream(&self.core, &mut self.route, &self.pool).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(error) => resumption.not_opened(error)?,
                },
                Some(stream) => match self.silence.next_or_progress(stream.message()).await {
                    Ok(Some(pool)) => return Ok(pool),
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

async fn open_stream(core: &Core, route: &mut Route, pool: &str) -> Result<Streaming<Pool>, ClientError> {
    core.call_until(
        route,
        core.deadline(),
        0,
        CALL,
        WatchPoolRequest { pool: pool.to_owned() },
        |link, request| {
            let request = with_progress(without_deadline(request));
            async move { pools(link.channel).watch_pool(request).await }
        },
    )
    .await
}
