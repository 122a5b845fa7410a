//! [`KeyLock`]: a lock that is a session's record, and elections on it.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::Revision;
use evenkeel_protocol::v2::WriteResponse;
use evenkeel_protocol::v3::batch_operation::Operation as Kind;
use evenkeel_protocol::v3::{BatchLock, BatchOperation, Held, ObserveRequest};
use tokio::time::{Instant, sleep, timeout};

use crate::client::Client;
use crate::error::ClientError;
use crate::operation::{Operation, millis};
use crate::session::Session;
use crate::waits::{Obstacle, bounded};

/// A waiter tries again after this long, even if it has seen no change.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a waiter pauses after a failure that may pass.
const OUTAGE_PAUSE: Duration = Duration::from_millis(200);

/// A lock that was acquired, or a leadership; see [`Client::lock_key`] and [`Client::campaign`]. Dropping it releases
/// the lock in the background.
///
/// It has all calls of a [`Client`], as [`Client::holding`] describes.
#[derive(Debug)]
pub struct KeyLock {
    client: Client,
    session: Session,
    key: Bytes,
    revision: Revision,
    token: u64,
}

impl Client {
    /// Takes the lock that is the record `key`. There may be any number of these, and releasing one leaves nothing.
    /// It passes on `ttl` after this process has died, to waiters in no order.
    ///
    /// Returns `None` if others hold it for all of `wait`, which may be zero or [`Duration::MAX`]. The wait
    /// outlasts outages, and cancelling it leaves no lock held.
    ///
    /// # Errors
    /// As [`Client::write`]; `DeadlineExceeded` at most 2 s after `wait` if the cluster does not respond.
    /// With a `wait` of zero, it gets the timeout of a call.
    pub async fn lock_key(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<KeyLock>, ClientError> {
        self.campaign(key, format!("pid {}", std::process::id()), ttl, wait).await
    }

    /// Waits to become the leader of the election `key`: as [`Client::lock_key`], with a value that others can
    /// [observe](Client::observe), such as an address.
    ///
    /// # Errors
    /// As [`Client::lock_key`].
    pub async fn campaign(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<KeyLock>, ClientError> {
        let obstacle = Obstacle::default();
        let acquire = Box::pin(self.acquire_key(key.into(), value.into(), ttl, wait, &obstacle));
        bounded(wait, &self.core, &obstacle, acquire).await
    }

    /// A client whose writes are refused with the reason `FENCED` once this key lock has passed on. Their keys must
    /// share its partition. A put to the lock's own key changes only its value.
    ///
    /// A [`KeyLock`] is such a client. This is for a lock that another process holds.
    #[must_use]
    pub fn holding(&self, key: impl Into<Bytes>, revision: Revision) -> Self {
        let lock = Held { key: key.into(), revision: Some(revision.into()) };
        Self { scope: self.scope.clone().with_lock(lock), ..self.clone() }
    }

    /// For the commands of a job under `evenkeel lock --key`: as [`Client::holding`] for each write that the lock can
    /// guard. Other writes are sent without it, each after it has been found held.
    #[doc(hidden)]
    #[must_use]
    pub fn in_job_under(&self, key: impl Into<Bytes>, revision: Revision) -> Self {
        let lock = Held { key: key.into(), revision: Some(revision.into()) };
        Self { scope: self.scope.clone().with_job_lock(lock), ..self.clone() }
    }

    /// For the commands of a job under nested pool locks: each write is sent after this grant has been found held.
    #[doc(hidden)]
    #[must_use]
    pub fn in_job_under_grant(&self, fence: evenkeel_protocol::v1::Fence) -> Self {
        Self { scope: self.scope.clone().with_outer_fence(fence), ..self.clone() }
    }

    /// For the commands of a job whose changes cannot carry its fence or its locks.
    ///
    /// # Errors
    /// `Refused` with the reason `FENCED` if one of them has passed on.
    #[doc(hidden)]
    pub async fn check_job(&self) -> Result<(), ClientError> {
        self.scope.check_job(&self.core).await
    }

    async fn acquire_key(
        &self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
        wait: Duration,
        obstacle: &Obstacle,
    ) -> Result<Option<KeyLock>, ClientError> {
        let lock = BatchLock { key: key.clone(), value, ttl_ms: millis(Some(ttl)).unwrap_or_default() };
        let (began, attempt) = (Instant::now(), BatchOperation { operation: Some(Kind::Lock(lock)) });
        loop {
            let session = self.session(ttl);
            let outage = match session.write(key.clone(), attempt.clone()).await {
                Err(error) if error.may_pass() => Some(error),
                Err(error) if !error.is_precondition_failed() && !error.has_reason("KEY_LOCKED") => {
                    return Err(error);
                }
                _ => None,
            };
            obstacle.set(outage.as_ref().map(ToString::to_string));
            if let Some(kept) = session.settled(&key).await {
                // A response so late leaves no time to renew.
                if session.lease_left() < ttl / 3 {
                    // If that fails, it goes on in the background.
                    let _ = session.close().await;
                    continue;
                }
                let (revision, token) = (kept.revision.into(), kept.token);
                let mut client = self.holding(key.clone(), revision);
                client.scope = client.scope.with_session(session.of_lock());
                return Ok(Some(KeyLock { client, session, key, revision, token }));
            }
            let left = wait.saturating_sub(began.elapsed());
            if left.is_zero() {
                return outage.map_or(Ok(None), Err);
            }
            if outage.is_some() {
                sleep(OUTAGE_PAUSE).await;
            } else if let Ok(Err(error)) = timeout(left.min(RETRY_INTERVAL), self.until_free(&key)).await {
                if !error.may_pass() {
                    return Err(error);
                }
                sleep(OUTAGE_PAUSE).await;
            }
        }
    }

    async fn until_free(&self, key: &Bytes) -> Result<(), ClientError> {
        let mut observer = self.observer(ObserveRequest { key: key.clone(), any_record: true }).await?;
        while observer.next().await?.is_some() {}
        Ok(())
    }
}

impl KeyLock {
    /// Greater than the token of every earlier holder, also before a restore.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Names this holder's lock for [`Client::holding`]. It stays the same when the value changes.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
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
    /// As [`Client::write`]; `Refused` with the reason `FENCED` if the lock has gone. For compatibility, the metadata's
    /// `operation` counts the lock's check as 0 here. That of [`Client::apply`] and all other calls does not.
    pub async fn write(
        &self,
        operations: impl IntoIterator<Item = Operation>,
    ) -> Result<WriteResponse, ClientError> {
        self.client
            .write(operations)
            .await
            .map_err(|error| error.map_operation(|index| index.saturating_add(1)))
    }

    /// Changes the leader's value. The token and the TTL stay.
    ///
    /// # Errors
    /// As [`KeyLock::write`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        self.client.update(self.key.clone(), value).await.map(drop)
    }

    /// Ends the leadership; the same as [`KeyLock::release`].
    ///
    /// # Errors
    /// As [`Session::close`].
    pub async fn resign(self) -> Result<(), ClientError> {
        self.release().await
    }

    /// Passes the lock on.
    ///
    /// # Errors
    /// As [`Session::close`].
    pub async fn release(self) -> Result<(), ClientError> {
        self.session.close().await
    }
}

impl Deref for KeyLock {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
