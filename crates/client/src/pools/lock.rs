//! [`Lock`]: a pool with one shard.

use std::future::ready;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::driver::{Callbacks, NotJoined};
use super::fenced::FencedClient;
use super::member::{JoinOptions, Member};
use super::membership::Unload;
use crate::client::Client;
use crate::error::ClientError;
use crate::waits::{Obstacle, bounded};

/// How long a contender that gives up waits until it has left the queue.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

const RETRY_PAUSE: Duration = Duration::from_millis(200);

const FENCE_NOT_RAISED: &str = "the lock was free, but its fence could not be raised in every partition";

/// A lock that was acquired; see [`Client::lock`]. Its writes are refused once it is lost or released.
/// Once lost, it stays lost.
///
/// Dropping it releases the lock in the background.
#[derive(Debug)]
pub struct Lock {
    contender: Contender,
    client: FencedClient,
}

/// Leaves the pool when dropped, also while it still waits.
#[derive(Debug)]
struct Contender(Member);

impl Drop for Contender {
    fn drop(&mut self) {
        self.0.leave_in_background();
    }
}

impl Client {
    /// Waits until this process holds the lock. Those who wait get it in the order in which they came. The wait
    /// outlasts outages. Drop the future to stop waiting.
    ///
    /// # Errors
    /// As [`Client::join`].
    pub async fn lock(&self, name: impl Into<String>) -> Result<Lock, ClientError> {
        self.lock_with(default_options(name)).await
    }

    /// As [`Client::lock`], with another name for the holder or another timeout. `shards` is taken as 1.
    ///
    /// # Errors
    /// As [`Client::join`].
    pub async fn lock_with(&self, options: JoinOptions) -> Result<Lock, ClientError> {
        Box::pin(self.acquire(options, None, &Obstacle::default())).await?.ok_or_else(lost_at_once)
    }

    /// Takes the lock if it is free, as `flock -n` does.
    ///
    /// # Errors
    /// As [`Client::lock_within`].
    pub async fn try_lock(&self, name: impl Into<String>) -> Result<Option<Lock>, ClientError> {
        self.lock_within(default_options(name), Duration::ZERO).await
    }

    /// As [`Client::lock_with`], but returns `None` if others hold the lock for all of `wait`.
    ///
    /// # Errors
    /// As [`Client::join`]; `DeadlineExceeded` at most 2 s after `wait` if the cluster does not respond.
    /// With a `wait` of zero, it gets the timeout of a call.
    pub async fn lock_within(
        &self,
        options: JoinOptions,
        wait: Duration,
    ) -> Result<Option<Lock>, ClientError> {
        let obstacle = Obstacle::default();
        let acquire = Box::pin(self.acquire(options, Instant::now().checked_add(wait), &obstacle));
        bounded(wait, &self.core, &obstacle, acquire).await
    }

    async fn acquire(
        &self,
        options: JoinOptions,
        until: Option<Instant>,
        obstacle: &Obstacle,
    ) -> Result<Option<Lock>, ClientError> {
        loop {
            let contended = self.contend(options.clone(), until, obstacle).await;
            let is_interrupted = contended.as_ref().is_err_and(|error| {
                error.is_unreachable() || error.is_fenced() || error.code() == Some(Code::Aborted)
            });
            if !is_interrupted || until.is_some_and(|until| until <= Instant::now()) {
                return contended;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn contend(
        &self,
        options: JoinOptions,
        until: Option<Instant>,
        obstacle: &Obstacle,
    ) -> Result<Option<Lock>, ClientError> {
        let fences = options.fence_earlier_holders;
        let (acquire, mut acquired) = watch::channel(None::<FencedClient>);
        let callbacks = Callbacks {
            load: Box::new(move |shard| {
                acquire.send_replace(Some(shard));
                ready(()).boxed()
            }),
            unload: Box::new(|_, why| ready(why != Unload::Asked).boxed()),
            load_permits: Semaphore::new(1),
        };
        let options = JoinOptions { shards: 1, ..options };
        let contender = match Member::start(self, options, callbacks, false).await {
            Ok(member) => Contender(member),
            Err(NotJoined { error, withdrawal }) => {
                obstacle.set(Some(error.to_string()));
                // A join in doubt is withdrawn before the next, so that they do not pile up in an outage.
                if let Some(withdrawal) = withdrawal {
                    let left = until.map_or(Duration::MAX, |until| until.duration_since(Instant::now()));
                    let _ = timeout(left, withdrawal).await;
                }
                return Err(error);
            }
        };
        obstacle.set(None);
        let is_granted = || contender.0.shared.state.lock().membership.granted().next().is_some();
        if let Some(until) = until
            && timeout_at(until, acquired.changed()).await.is_err()
            && !is_granted()
        {
            contender.0.shared.leave();
            let _ = timeout(LEAVE_TIMEOUT, contender.0.ended()).await;
            return Ok(None);
        }
        let client = acquired.wait_for(Option::is_some).await.ok().and_then(|client| client.clone());
        let Some(client) = client else {
            return Err(contender.0.ended().await.err().unwrap_or_else(lost_at_once));
        };
        let client = client.ending_with(Arc::clone(&contender.0.shared));
        let lock = Lock { contender, client };
        if fences {
            obstacle.set(Some(FENCE_NOT_RAISED.to_owned()));
            lock.raise(&[]).await?;
        }
        if lock.is_held() { Ok(Some(lock)) } else { Err(lost_at_once()) }
    }
}

fn default_options(name: impl Into<String>) -> JoinOptions {
    JoinOptions::new(name, 1, format!("pid {}", std::process::id()))
}

fn lost_at_once() -> ClientError {
    ClientError::refused(
        "lock",
        &tonic::Status::aborted("the lease ended as the lock was acquired; try again"),
    )
}

impl Lock {
    /// Whether the lease still runs. A process can be paused right after this, so rely on the fence for writes.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.contender.0.owned().contains(&self.client.grant())
    }

    /// Returns when the lease has ended. Stop working within [`JoinOptions::unload_time`].
    pub async fn lost(&self) {
        let _ = self.contender.0.ended().await;
    }

    /// Passes the lock on.
    ///
    /// # Errors
    /// As [`Member::leave`].
    pub async fn release(self) -> Result<(), ClientError> {
        self.contender.0.shared.leave();
        self.contender.0.ended().await
    }
}

impl Deref for Lock {
    type Target = FencedClient;

    fn deref(&self) -> &FencedClient {
        &self.client
    }
}
