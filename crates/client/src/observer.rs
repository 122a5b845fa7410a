//! [`Observer`]: follows the leader of an election, across gateways.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::Revision;
use evenkeel_protocol::v3::{ObserveRequest, ObserveResponse};
use tokio::time::timeout_at;
use tonic::Streaming;

use crate::call::Core;
use crate::client::Client;
use crate::connection::Link;
use crate::error::ClientError;
use crate::gateways::{OpenWatch, Route};
use crate::resumption::Resumption;
use crate::rpc::{elections, without_deadline};
use crate::silence::Silence;

const CALL: &str = "observe";

/// The leader of an election, or the holder of a key lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// What it has campaigned with, or proclaimed since.
    pub value: Bytes,
    /// Its [token](crate::KeyLock::token).
    pub token: u64,
}

/// Follows an election; see [`Client::observe`].
#[derive(Debug)]
pub struct Observer {
    core: Arc<Core>,
    request: ObserveRequest,
    route: Route,
    _counted: OpenWatch,
    stream: Option<Streaming<ObserveResponse>>,
    silence: Silence,
    /// What was returned last: the leader's revision, or that there was no leader.
    reported: Option<Option<Revision>>,
}

impl Client {
    /// The leader of the election `key`, if there is one.
    ///
    /// # Errors
    /// As [`Client::observe`].
    pub async fn leader(&self, key: impl Into<Bytes>) -> Result<Option<Leader>, ClientError> {
        let deadline = self.core.deadline();
        timeout_at(deadline, self.observe(key).await?.next()).await.unwrap_or_else(|_| {
            let why = "the key's partition has no leader";
            Err(ClientError::timed_out(CALL, self.core.options.call_timeout, why))
        })
    }

    /// Follows the leader of the election `key`.
    ///
    /// # Errors
    /// As [`Client::watch`].
    pub async fn observe(&self, key: impl Into<Bytes>) -> Result<Observer, ClientError> {
        self.observer(ObserveRequest { key: key.into(), any_record: false }).await
    }

    pub(crate) async fn observer(&self, request: ObserveRequest) -> Result<Observer, ClientError> {
        let mut observer = Observer {
            core: Arc::clone(&self.core),
            request,
            route: self.core.gateways.for_watch(),
            _counted: self.core.gateways.count_watch(),
            stream: None,
            silence: Silence::default(),
            reported: None,
        };
        observer.open().await?;
        Ok(observer)
    }
}

impl Observer {
    /// The leader, or `None` while there is none: at once the first time, then after each change. It
    /// outlasts outages, but may miss the leaders that come and go during one. Cancelling it loses nothing.
    ///
    /// # Errors
    /// `Refused` if no retry can help, for example because a token was revoked.
    pub async fn next(&mut self) -> Result<Option<Leader>, ClientError> {
        let mut resumption = Resumption::new(CALL, Duration::MAX);
        loop {
            let Some(stream) = &mut self.stream else {
                if let Err(error) = self.open().await {
                    let status = resumption.not_opened(error)?;
                    resumption.pause_after(&status).await?;
                }
                continue;
            };
            let status = match self.silence.next(stream.message()).await {
                Ok(ObserveResponse { leader, unchanged, token }) => {
                    resumption.delivered();
                    let revision = leader.as_ref().map(|leader| leader.revision.unwrap_or_default());
                    if !unchanged && self.reported.replace(revision) != Some(revision) {
                        return Ok(leader.map(|leader| Leader { value: leader.value, token }));
                    }
                    continue;
                }
                Err(status) => status,
            };
            self.stream = None;
            self.core.gateways.failed(self.route);
            self.route = self.core.gateways.leave(self.route);
            resumption.pause_after(&status).await?;
        }
    }

    async fn open(&mut self) -> Result<(), ClientError> {
        let send = |link: Link, request| async move {
            elections(link.channel).observe(without_deadline(request)).await
        };
        let request = self.request.clone();
        let opened =
            Box::pin(self.core.call_until(&mut self.route, self.core.deadline(), 0, CALL, request, send));
        self.stream = Some(opened.await?);
        Ok(())
    }
}
