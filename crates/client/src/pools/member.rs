//! [`Member`]: a process's place in a pool.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v1::{Grant, JoinRequest};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::AbortHandle;
use tonic::Status;

use super::driver::{Callbacks, Driver, NotJoined};
use super::fenced::FencedClient;
use super::membership::Unload;
use super::shared::Shared;
use crate::call::{Cleanup, Core};
use crate::client::Client;
use crate::error::ClientError;
use crate::lease_clock;

const LOADS_MAX_DEFAULT: NonZeroU16 = NonZeroU16::new(64).unwrap();

/// Which pool to join, and how.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JoinOptions {
    /// It is created if it is new.
    pub pool: String,
    /// 0 to 4,096. Must equal the pool's.
    pub shards: u32,
    /// For people, such as a host name.
    pub name: String,
    /// Shown to whoever reads the pool, such as an address.
    pub info: String,
    /// The member's shards pass on this long after its last heartbeat: 2 s to 5 min, by default 10 s.
    pub timeout: Duration,
    /// How long unloading everything may take. The lease ends this much before the timeout. By default a
    /// tenth of the timeout, and at most half.
    pub unload_time: Option<Duration>,
    /// Whether the pool is rebalanced automatically while this member is in it.
    pub automatic: bool,
    /// How many `load` callbacks may run at once, by default 64. Their calls share the client's connections with
    /// the heartbeats, and thousands at once can delay those until the lease ends.
    pub loads_max: NonZeroU16,
    /// Whether acquiring a lock makes every partition refuse its earlier holders; by default it does. That takes a
    /// write to each, and is needless if the lock guards no records.
    pub fence_earlier_holders: bool,
}

impl JoinOptions {
    /// Default options for this pool.
    pub fn new(pool: impl Into<String>, shards: u32, name: impl Into<String>) -> Self {
        Self {
            pool: pool.into(),
            shards,
            name: name.into(),
            info: String::new(),
            timeout: Duration::from_secs(10),
            unload_time: None,
            automatic: false,
            loads_max: LOADS_MAX_DEFAULT,
            fence_earlier_holders: true,
        }
    }

    /// The request, without a member id, and the length of the lease.
    fn into_request(self) -> Result<(JoinRequest, Duration), ClientError> {
        let Self { pool, shards, name, info, timeout, unload_time, automatic, .. } = self;
        let unload_time = unload_time.unwrap_or(timeout / 10);
        if unload_time > timeout / 2 {
            let problem = format!(
                "{unload_time:?} to unload is more than half of the timeout of {timeout:?}; raise the timeout"
            );
            return Err(ClientError::refused("join", &Status::invalid_argument(problem)));
        }
        // 0 would ask for the default, where too short a timeout must be refused.
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
        let lease = Duration::from_millis(timeout_ms.into()).saturating_sub(unload_time);
        Ok((JoinRequest { pool, member_id: String::new(), name, shards, timeout_ms, info, automatic }, lease))
    }
}

/// A member of a pool; see [`Client::join`].
///
/// Dropping it is like the death of the process: nothing is unloaded, and its shards pass on after its timeout.
/// Call [`Member::leave`] instead.
#[derive(Debug)]
pub struct Member {
    pub(super) shared: Arc<Shared>,
    /// Set when the driver has ended.
    ended: watch::Receiver<Option<Result<(), ClientError>>>,
    /// `None` if the driver is to outlive this handle.
    driver: Option<AbortHandle>,
    core: Arc<Core>,
    /// What is sent here stays until the driver has ended.
    cleanup: mpsc::Sender<Cleanup>,
}

impl Client {
    /// Joins a pool, and returns once the cluster has the member.
    ///
    /// `load` is called for each shard that the member gets, and `unload` before the shard passes on. If the
    /// shard was only [asked for](Unload::Asked), `unload` may return `false` to keep it. The callbacks of
    /// different shards run concurrently, and must not block their thread. Only [so many](JoinOptions::loads_max)
    /// loads run at once, so a load should spawn any lasting work and return. A load that is still running when
    /// the shard has to go is dropped, and `unload` is called. If the load has not begun, neither is called.
    ///
    /// A load that panics or calls [`FencedClient::fail`] hands its shard to another member.
    ///
    /// If the lease ends, the member unloads everything and joins again with a new id.
    ///
    /// ```no_run
    /// # async fn example(client: evenkeel_client::Client) -> Result<(), evenkeel_client::ClientError> {
    /// let options = evenkeel_client::JoinOptions::new("deployments", 256, "host-1");
    /// let member = client
    ///     .join(
    ///         options,
    ///         |shard| async move { println!("monitoring shard {}", shard.shard()) },
    ///         |shard, _why| async move { shard.shard() != 0 },
    ///     )
    ///     .await?;
    /// member.leave().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Refused` for bad options, another number of shards than the pool has, or a cluster that is at a limit.
    pub async fn join<L, U>(
        &self,
        options: JoinOptions,
        load: impl Fn(FencedClient) -> L + Send + Sync + 'static,
        unload: impl Fn(FencedClient, Unload) -> U + Send + Sync + 'static,
    ) -> Result<Member, ClientError>
    where
        L: Future<Output = ()> + Send + 'static,
        U: Future<Output = bool> + Send + 'static,
    {
        let callbacks = Callbacks {
            load: Box::new(move |shard| load(shard).boxed()),
            unload: Box::new(move |shard, why| unload(shard, why).boxed()),
            load_permits: Semaphore::new(options.loads_max.get().into()),
        };
        Member::start(self, options, callbacks, true).await.map_err(|failed| failed.error)
    }
}

/// A member that has joined. Unless it is taken out, it leaves without loading anything.
struct Unclaimed(Option<(Driver, Cleanup)>);

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if let (Some((driver, cleanup)), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            driver.shared.leave();
            runtime.spawn(driver.run(drop).map(move |()| drop(cleanup)));
        }
    }
}

impl Member {
    pub(super) async fn start(
        client: &Client,
        options: JoinOptions,
        callbacks: Callbacks,
        rejoins_as_owner: bool,
    ) -> Result<Self, NotJoined> {
        let (request, lease) = options.into_request()?;
        let (joining, cleanup) = (client.clone(), client.core.cleanups.subscribe());
        // If the caller cancels, the join goes on, so that the member can leave.
        let joined = tokio::spawn(async move {
            let driver = Driver::join(joining, request, lease, callbacks, rejoins_as_owner).await?;
            Ok::<_, NotJoined>(Unclaimed(Some((driver, cleanup))))
        });
        let stopped = || ClientError::runtime_stopped("join", client.core.options.call_timeout);
        let (driver, _) = joined.await.map_err(|_| stopped())??.0.take().ok_or_else(stopped)?;
        let shared = Arc::clone(&driver.shared);
        let (end, ended) = watch::channel(None);
        let (cleanup, cleanups) = mpsc::channel(1);
        let task = tokio::spawn(async move {
            let _cleanups = cleanups;
            driver.run(|ended| drop(end.send_replace(Some(ended)))).await;
        });
        Ok(Self { shared, ended, driver: Some(task.abort_handle()), core: Arc::clone(&client.core), cleanup })
    }

    /// The member's id. It changes with each lost lease.
    #[must_use]
    pub fn id(&self) -> String {
        self.shared.state.lock().member_id.clone()
    }

    /// The grants that it holds now, in order of shard. Empty once the lease has ended.
    #[must_use]
    pub fn owned(&self) -> Vec<Grant> {
        let membership = &self.shared.state.lock().membership;
        let has_lease = membership.has_lease(lease_clock::now());
        membership.held().filter(|_| has_lease).collect()
    }

    /// How often it has lost its lease.
    #[must_use]
    pub fn rejoins(&self) -> u64 {
        self.shared.state.lock().rejoins
    }

    /// Unloads a shard and gives it up. It goes to another member if there is one.
    pub fn release(&self, grant: Grant) {
        self.shared.state.lock().membership.release(grant);
        self.shared.changed.notify_one();
    }

    /// Returns only if the member cannot go on: the cluster has refused to take it back, or an unload has
    /// panicked. Everything is unloaded by then.
    pub async fn failed(&self) -> ClientError {
        match self.ended().await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }

    /// Unloads everything and leaves, so that its shards pass on at once. That goes on even if this call is cancelled.
    ///
    /// # Errors
    /// If the cluster has not confirmed it. Everything is unloaded even then, and the client goes on telling the
    /// cluster for as long as it has a handle.
    pub async fn leave(mut self) -> Result<(), ClientError> {
        self.leave_in_background();
        self.ended().await
    }

    pub(super) fn leave_in_background(&mut self) {
        if self.driver.take().is_some() {
            // The driver may have ended.
            let _ = self.cleanup.try_send(self.core.cleanups.subscribe());
        }
        self.shared.leave();
        self.shared.given_up.notify_one();
    }

    pub(super) async fn ended(&self) -> Result<(), ClientError> {
        let mut ended = self.ended.clone();
        let result = ended.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| {
            Err(ClientError::refused("join", &Status::cancelled("the runtime has stopped")))
        })
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(driver) = &self.driver {
            driver.abort();
        }
    }
}
