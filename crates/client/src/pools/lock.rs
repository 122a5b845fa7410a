//! [`Lock`]: a pool with one shard.

use std::future::ready;
use std::ops::Deref;

use futures::FutureExt;
use tokio::sync::{Semaphore, watch};

use super::driver::Callbacks;
use super::fenced::FencedClient;
use super::member::{JoinOptions, Member};
use super::membership::Unload;
use crate::client::Client;
use crate::error::ClientError;

/// A lock that was acquired; see [`Client::lock`]. Its writes are fenced. Once lost, it stays lost.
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
        self.0.driver = None;
        self.0.shared.leave();
    }
}

impl Client {
    /// Waits until this process holds the lock. Those who wait get it in the order in which they came. Drop
    /// the future to stop waiting.
    ///
    /// # Errors
    /// As [`Client::join`].
    pub async fn lock(&self, name: impl Into<String>) -> Result<Lock, ClientError> {
        self.lock_with(JoinOptions::new(name, 1, format!("pid {}", std::process::id()))).await
    }

    /// As [`Client::lock`], with another name for the holder or another timeout. `shards` is taken as 1.
    ///
    /// # Errors
    /// As [`Client::join`].
    pub async fn lock_with(&self, options: JoinOptions) -> Result<Lock, ClientError> {
        let (acquire, mut acquired) = watch::channel(None);
        let callbacks = Callbacks {
            load: Box::new(move |shard| {
                acquire.send_replace(Some(shard));
                ready(()).boxed()
            }),
            unload: Box::new(|_, why| ready(why != Unload::Asked).boxed()),
            load_permits: Semaphore::new(1),
        };
        let options = JoinOptions { shards: 1, ..options };
        let contender = Contender(Member::start(self, options, callbacks, false).await?);
        let client = acquired.wait_for(Option::is_some).await.ok().and_then(|client| client.clone());
        match client {
            Some(client) => Ok(Lock { contender, client }),
            None => Err(contender.0.ended().await.err().unwrap_or_else(lost_at_once)),
        }
    }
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
