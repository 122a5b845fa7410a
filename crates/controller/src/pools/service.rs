//! [`Pools`]: what members and readers ask of a gateway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::pools::Pool;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::NotAFence;
use evenkeel_protocol::v1::{Assignment, AwaitAssignmentRequest, Fence, HeartbeatRequest, JoinRequest};
use evenkeel_protocol::v2::FailureReport;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::changes::{Change, MEMBERS_MAX, POOLS_MAX, SHARDS_MAX, is_idle_lock};
use super::heartbeats::Heartbeats;
use super::local_copy::{LocalCopy, QUEUE_MAX};
use super::refused::Refused;
use super::requests::{check_heartbeat, check_join, check_member, check_pool};
use super::state::State;
use crate::system_store::{SystemStore, SystemStoreError};

/// The longest wait for a new assignment.
const AWAIT_MS_MAX: u32 = 60_000;
/// A watcher gets the whole pool each time, so it gets it no more often than this.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How long a new cluster, or a gateway that has just started, may take to learn the cluster's UUID.
const UUID_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// What a gateway has last read about restores.
#[derive(Default)]
pub(super) struct RestoreCache {
    /// When the read began, and whether a restore was unfinished.
    pub(super) seen: Mutex<Option<(Instant, bool)>>,
    /// One read serves all key locks that wait.
    pub(super) reading: tokio::sync::Mutex<()>,
}

/// The pools of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Pools {
    pub(super) local_copy: LocalCopy,
    pub(super) store: SystemStore,
    pub(super) topology: watch::Receiver<SharedTopology>,
    pub(super) stopping: CancellationToken,
    /// A member that has missed heartbeats, by pool.
    pub(super) overdue: Arc<Mutex<BTreeMap<String, String>>>,
    pub(super) restore: Arc<RestoreCache>,
    heartbeats: Heartbeats,
    waiters: Arc<Semaphore>,
}

impl Pools {
    /// The future commits changes and heartbeats.
    pub(super) fn new(
        store: SystemStore,
        topology: watch::Receiver<SharedTopology>,
        stopping: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let (local_copy, commits) = LocalCopy::new(store.clone());
        let (heartbeats, writes) = Heartbeats::new(store.clone());
        let (overdue, waiters) = (Arc::default(), Arc::new(Semaphore::new(QUEUE_MAX)));
        let work = async move {
            tokio::join!(Box::pin(commits), Box::pin(writes));
        };
        (
            Self {
                local_copy,
                store,
                topology,
                stopping,
                overdue,
                restore: Arc::default(),
                heartbeats,
                waiters,
            },
            work,
        )
    }

    /// The use and the capacity of the limits on pools, members, shards and waits for an assignment, in that order.
    #[must_use]
    pub fn usage(&self) -> [(usize, usize); 4] {
        let state = self.local_copy.cached();
        let pools = state.pools.values().filter(|pool| !is_idle_lock(pool));
        [
            (pools.clone().count(), POOLS_MAX),
            (state.members_count(), MEMBERS_MAX),
            (pools.map(|pool| pool.head.shards as usize).sum(), SHARDS_MAX as usize),
            (QUEUE_MAX - self.waiters.available_permits(), QUEUE_MAX),
        ]
    }

    /// Adds a member, and creates its pool if that is new.
    pub async fn join(&self, request: JoinRequest, confirms_offers: bool) -> Result<Assignment, Refused> {
        let request = check_join(request)?;
        self.wait_for_uuid().await?;
        let (pool, id) = (request.pool.clone(), request.member_id.clone());
        let join = if confirms_offers { Change::JoinConfirming } else { Change::Join };
        self.local_copy.commit(join(request), None).await?;
        self.renew(&pool, &id).await
    }

    /// Takes a member's releases and declines, and renews its membership.
    pub async fn heartbeat(&self, request: HeartbeatRequest) -> Result<Assignment, Refused> {
        check_heartbeat(&request)?;
        self.wait_for_uuid().await?;
        let (pool, id, is_leaving) = (request.pool.clone(), request.member_id.clone(), request.leaving);
        let has_news = is_leaving
            || !request.released.is_empty()
            || !request.declined.is_empty()
            || self
                .local_copy
                .cached()
                .member(&pool, &id)
                .is_ok_and(|member| member.silent.is_some() || !member.offered.is_empty());
        let state = if has_news {
            self.local_copy.commit(Change::Report(request), None).await?
        } else {
            self.local_copy.current().await?
        };
        match state.member(&pool, &id) {
            Ok(member) if member.evicted => Err(Refused::gone(&pool, &id)),
            Ok(_) => self.renew(&pool, &id).await,
            Err(_) if is_leaving => Ok(Assignment { revision: state.revision, ..Assignment::default() }),
            Err(gone) => Err(gone),
        }
    }

    /// Notes that a member could not load a shard.
    pub async fn report_failure(&self, report: FailureReport) -> Result<(), Refused> {
        check_member(&report.pool, &report.member_id)?;
        self.wait_for_uuid().await?;
        self.local_copy.commit(Change::Fail(report), None).await.map(drop)
    }

    async fn renew(&self, pool: &str, id: &str) -> Result<Assignment, Refused> {
        self.heartbeats.write(pool, id).await?;
        Ok(self.local_copy.cached().member(pool, id)?.assignment())
    }

    /// A member's assignment, once it is newer than the member knows, or once the wait is over.
    pub async fn await_assignment(&self, request: AwaitAssignmentRequest) -> Result<Assignment, Refused> {
        let AwaitAssignmentRequest { pool, member_id: id, after_revision, wait_ms } = request;
        check_member(&pool, &id)?;
        if wait_ms > AWAIT_MS_MAX {
            let problem = format!("a wait of {wait_ms} ms is too long; give at most {AWAIT_MS_MAX} ms");
            return Err(Refused::invalid("BAD_TIMEOUT", "wait_ms", problem));
        }
        let _waiter = self.waiters.try_acquire().map_err(|_| Refused::Busy)?;
        let deadline = Instant::now() + Duration::from_millis(wait_ms.into());
        if !self.current().await?.member(&pool, &id)?.offered.is_empty() {
            self.local_copy.commit(Change::Confirm { pool: pool.clone(), id: id.clone() }, None).await?;
        }
        loop {
            // Created before the look at the copy, so that no change is missed.
            let changed = self.local_copy.signal(&id).notified();
            {
                let state = self.local_copy.cached();
                let member = state.member(&pool, &id)?;
                if member.evicted {
                    return Err(Refused::gone(&pool, &id));
                }
                if member.revision > after_revision || Instant::now() >= deadline {
                    return Ok(member.assignment());
                }
            }
            tokio::select! {
                () = changed => {}
                () = sleep_until(deadline) => {}
                () = self.stopping.cancelled() => return Err(Refused::Stopping),
            }
        }
    }

    /// Every pool, in order of name.
    pub async fn list(&self) -> Result<Vec<Pool>, Refused> {
        Ok(self.current().await?.pools.iter().map(|(name, pool)| pool.describe(name)).collect())
    }

    /// One pool.
    pub async fn get(&self, name: &str) -> Result<Pool, Refused> {
        check_pool(name)?;
        Ok(self.current().await?.pool(name)?.describe(name))
    }

    /// Follows a pool that exists.
    pub async fn watch(&self, name: &str) -> Result<PoolChanges, Refused> {
        check_pool(name)?;
        self.current().await?.pool(name)?;
        Ok(PoolChanges {
            name: name.to_owned(),
            state: self.local_copy.state.clone(),
            stopping: self.stopping.clone(),
            delivered: None,
            next_at: Instant::now(),
        })
    }

    /// Deletes a pool that has no members.
    pub async fn delete(&self, name: &str) -> Result<(), Refused> {
        check_pool(name)?;
        self.wait_for_uuid().await?;
        self.local_copy.commit(Change::Delete(name.to_owned()), None).await.map(drop)
    }

    /// The highest token that this gateway has seen.
    pub fn last_token(&self) -> u64 {
        self.local_copy.cached().last_token
    }

    /// Makes all future tokens exceed this one.
    pub async fn raise_tokens(&self, floor: u64) -> Result<(), Refused> {
        self.local_copy.commit(Change::RaiseTokens(floor), None).await.map(drop)
    }

    /// Refuses a fence that no grant has had. A partition would keep it forever, and a token that is too high
    /// would lock out every real owner. Whether the token is outdated is for the partition to say.
    pub async fn check_fence(&self, fence: &Fence) -> Result<(), Refused> {
        if !fence.is_well_formed() {
            return Err(Refused::invalid("BAD_FENCE", "fence", NotAFence.to_string()));
        }
        let check = |state: &State| {
            let Fence { pool, shard, token } = fence;
            if *shard < state.pool(pool)?.head.shards && *token <= state.last_token {
                return Ok(());
            }
            let problem = format!(
                "pool {pool} never granted shard {shard} with token {token}; use a grant of your assignment"
            );
            Err(Refused::invalid("BAD_FENCE", "fence", problem))
        };
        if check(&self.local_copy.cached()).is_ok() {
            return Ok(());
        }
        check(&*self.current().await?)
    }

    /// The names of the pools whose work is not being done. It reads the copy that the sweeper keeps current, so that health does not queue behind commits.
    pub(crate) fn with_unowned_shards(&self) -> Vec<String> {
        let state = self.local_copy.cached();
        state
            .pools
            .iter()
            .filter(|(_, pool)| !pool.head.idle && pool.vacant() > 0)
            .map(|(name, _)| name.to_string())
            .collect()
    }

    pub(super) async fn current(&self) -> Result<Arc<State>, Refused> {
        self.wait_for_uuid().await?;
        self.local_copy.current().await
    }

    /// Waits briefly until the cluster has bootstrapped.
    pub(super) async fn wait_for_uuid(&self) -> Result<(), Refused> {
        let mut topology = self.topology.clone();
        match timeout(UUID_WAIT_MAX, topology.wait_for(|view| view.cluster_uuid.is_some())).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(SystemStoreError::starting().into()),
        }
    }
}

/// The revisions of one pool; see [`Pools::watch`].
pub struct PoolChanges {
    name: String,
    state: watch::Receiver<Arc<State>>,
    stopping: CancellationToken,
    delivered: Option<u64>,
    next_at: Instant,
}

impl PoolChanges {
    /// The pool: at once the first time, and then once it has changed. Fails when it is deleted.
    pub async fn next(&mut self) -> Result<Pool, Refused> {
        let Self { name, state, stopping, delivered, next_at } = self;
        let changed = async {
            sleep_until(*next_at).await;
            let is_new = |state: &Arc<State>| {
                state.pool(name).map_or(true, |pool| Some(pool.head.revision) != *delivered)
            };
            state.wait_for(is_new).await.ok().map(|state| Arc::clone(&state))
        };
        let state = stopping.run_until_cancelled(changed).await.flatten().ok_or(Refused::Stopping)?;
        let pool = state.pool(name)?.describe(name);
        (*delivered, *next_at) = (Some(pool.revision), Instant::now() + WATCH_INTERVAL);
        Ok(pool)
    }
}
