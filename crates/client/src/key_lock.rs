//! [`KeyLock`]: a lock that is a session's record.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::WriteResponse;
use tokio::time::{Instant, timeout};

use crate::client::Client;
use crate::error::ClientError;
use crate::expect::Expect;
use crate::operation::Operation;
use crate::session::Session;
use crate::waits::bounded;
use crate::watch::{Watch, WatchQuery};

/// A waiter tries again after this long, even if its watch has seen nothing.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A lock that was acquired; see [`Client::lock_key`]. Dropping it releases the lock in the background.
#[derive(Debug)]
pub struct KeyLock {
    client: Client,
    session: Session,
    check: Operation,
    token: u64,
}

impl Client {
    /// Takes the lock that is the record `key`. There may be any number of these, and releasing one leaves nothing.
    /// It passes on `ttl` after this process has died, to waiters in no order.
    ///
    /// Returns `None` if others hold it for all of `wait`, which may be zero or [`Duration::MAX`].
    ///
    /// # Errors
    /// As [`Client::write`]; `DeadlineExceeded` at most 2 s after `wait` if the cluster does not respond.
    pub async fn lock_key(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<KeyLock>, ClientError> {
        bounded(wait, Box::pin(self.acquire_key(key.into(), ttl, wait))).await
    }

    async fn acquire_key(
        &self,
        key: Bytes,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<KeyLock>, ClientError> {
        let (began, mut watch) = (Instant::now(), None);
        loop {
            let session = self.session(ttl);
            match session.put(key.clone(), format!("pid {}", std::process::id()), Some(Expect::Absent)).await
            {
                // A response so late leaves no time to renew.
                Ok(_) if session.lease_left() < ttl / 3 => {
                    session.close().await?;
                    continue;
                }
                Ok(WriteResponse { revision, token, .. }) => {
                    return Ok(Some(KeyLock {
                        client: self.clone(),
                        session,
                        check: Operation::check(key, revision.unwrap_or_default()),
                        token,
                    }));
                }
                Err(error) if !error.is_precondition_failed() => return Err(error),
                Err(_) if began.elapsed() >= wait => return Ok(None),
                Err(_) => {}
            }
            let left = wait.saturating_sub(began.elapsed()).min(RETRY_INTERVAL);
            if let Ok(Err(error)) = timeout(left, self.await_change(&key, &mut watch)).await {
                if !error.may_pass() && !error.has_reason("POSITION_NOT_AVAILABLE") {
                    return Err(error);
                }
                watch = None;
            }
        }
    }

    /// The first call only opens the watch.
    async fn await_change(&self, key: &Bytes, watch: &mut Option<Watch>) -> Result<(), ClientError> {
        if let Some(watch) = watch {
            while !watch
                .next()
                .await?
                .events
                .iter()
                .flat_map(|event| &event.record)
                .any(|record| record.key == key)
            {}
        } else if let Some(record) = self.get(key.clone(), Consistency::Linearizable).await? {
            *watch = Some(
                self.watch(WatchQuery {
                    prefix: key.clone(),
                    partition_ids: vec![record.partition_id],
                    ..WatchQuery::default()
                })
                .await?,
            );
        }
        Ok(())
    }
}

impl KeyLock {
    /// Greater than the token of every earlier holder, also before a restore.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// For how long it is certain to be held. Zero for good once it is lost.
    #[must_use]
    pub fn lease_left(&self) -> Duration {
        self.session.lease_left()
    }

    /// Returns once it may have passed on.
    pub async fn lost(&self) {
        self.session.lost().await;
    }

    /// As [`Client::write`], while the lock is held. The keys must share its partition.
    ///
    /// # Errors
    /// As [`Client::write`], where operation 0 is the lock's; `Refused` with the reason `FENCED` if it has gone.
    pub async fn write(
        &self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Result<WriteResponse, ClientError> {
        match self.client.write(std::iter::once(self.check.clone()).chain(operations)).await {
            Ok(written) => {
                Ok(WriteResponse { results: written.results.into_iter().skip(1).collect(), ..written })
            }
            Err(error) if error.failed_operation() == Some(0) => {
                Err(ClientError::fenced("write", "the lock has expired or passed on; nothing was written"))
            }
            Err(error) => Err(error),
        }
    }

    /// Passes the lock on.
    ///
    /// # Errors
    /// As [`Session::close`].
    pub async fn release(self) -> Result<(), ClientError> {
        self.session.close().await
    }
}
