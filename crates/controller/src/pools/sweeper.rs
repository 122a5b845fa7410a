//! Acts when time has passed: expires members, withdraws asks, and rebalances automatic pools.
//!
//! Every gateway sweeps every pool. Their commits are conditional, so one of them wins.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::changes::Change;
use super::refused::Refused;
use super::service::Pools;
use super::state::{MemberRef, State};
use super::store::{HEAD_KEY, read_beats, still_silent};
use super::timers::{Beats, Due, Timers};
use crate::audit::{Audit, Entry};
use crate::cluster::Cluster;
use crate::metric_definitions::{self, PoolGauges};
use crate::system_store::SystemStore;

/// A member expires at most twice this long after its timeout.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);
/// How often a gateway that knows of no member looks whether one has joined elsewhere.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

impl Pools {
    /// Starts the background tasks. They go on while the gateway is stopping, since requests in flight need
    /// them.
    pub(crate) fn start(
        cluster: Arc<dyn Cluster>,
        audit: Audit,
        stopping: CancellationToken,
        background: &mut JoinSet<()>,
    ) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        let (pools, commits) = Self::new(store, cluster.topology().clone(), stopping.clone());
        background.spawn(commits);
        background.spawn(follow_commits(pools.clone(), cluster));
        let sweeper =
            Sweeper { pools: pools.clone(), audit, timers: Timers::default(), began: Instant::now() };
        background.spawn(stopping.run_until_cancelled_owned(sweeper.run()).map(drop));
        pools
    }
}

/// Catches up as soon as another gateway has committed. Without this, the next sweep would.
async fn follow_commits(pools: Pools, cluster: Arc<dyn Cluster>) {
    let mut states = pools.local_copy.state.clone();
    while states.wait_for(|state| !state.pools.is_empty()).await.is_ok() {
        // Many commits may arrive while the copy catches up with one.
        let mut commits = cluster.changes(HEAD_KEY.into()).ready_chunks(1_024);
        while commits.next().await.is_some() {
            if pools.local_copy.current().await.is_ok_and(|state| state.pools.is_empty()) {
                break;
            }
        }
        sleep(SWEEP_INTERVAL).await;
    }
}

struct Sweeper {
    pools: Pools,
    audit: Audit,
    timers: Timers,
    began: Instant,
}

impl Sweeper {
    async fn run(mut self) {
        let (mut topology, mut states) = (self.pools.topology.clone(), self.pools.local_copy.state.clone());
        while topology.wait_for(|view| view.is_system_group_ready()).await.is_ok() {
            if let Err(error) = self.sweep().await {
                tracing::debug!("pools were not swept: {error}");
            }
            sleep(SWEEP_INTERVAL).await;
            let _ = timeout(IDLE_INTERVAL, states.wait_for(|state| state.members_count() > 0)).await;
        }
    }

    async fn sweep(&mut self) -> Result<(), Refused> {
        let state = self.pools.local_copy.current().await?;
        metric_definitions::pool_gauges(&gauges(&state));
        let beats =
            if state.members_count() == 0 { Beats::new() } else { read_beats(&self.pools.store).await? };
        let Due { expired, unanswered, rebalances, overdue, observations } =
            self.timers.observe(&state, &beats, self.began.elapsed());
        *self.pools.overdue.lock() = overdue;
        // First, so that the shards of expired members do not go to silent ones.
        if !observations.is_empty() {
            self.pools.local_copy.commit(Change::Observe(observations), None).await?;
        }
        if !expired.is_empty() {
            self.expire(&state, expired).await?;
        }
        if !unanswered.is_empty() {
            self.pools.local_copy.commit(Change::Withdraw(unanswered), None).await?;
        }
        for (pool, is_repeated) in rebalances {
            if let Err(refused) = self.rebalance(&pool, is_repeated).await {
                tracing::debug!(pool, "no automatic rebalance: {refused}");
            }
        }
        Ok(())
    }

    async fn expire(&self, state: &State, expired: Vec<(MemberRef, u64)>) -> Result<(), Refused> {
        let conditions = still_silent(&expired);
        let members: Vec<_> = expired.into_iter().map(|(member, _)| member).collect();
        self.pools.local_copy.commit(Change::Expire(members.clone()), Some(conditions)).await?;
        metric_definitions::pool_expiries().increment(members.len() as u64);
        for MemberRef { pool, id, .. } in &members {
            let member = state.member(pool, id)?;
            tracing::warn!(pool, member = id, name = ?member.name, shards = member.owns.len(), "a member has expired");
        }
        Ok(())
    }

    async fn rebalance(&self, pool: &str, is_repeated: bool) -> Result<(), Refused> {
        let state = self.pools.ask(pool).await?;
        if !state.pool(pool)?.members.values().any(|member| !member.asked.is_empty()) {
            return Ok(());
        }
        metric_definitions::pool_rebalances("automatic").increment(1);
        // A member that always declines would otherwise push everything else out of the audit log.
        if !is_repeated {
            let entry = Entry {
                target: Some(pool.to_owned()),
                ..Entry::started("automatic rebalancing", "pool-rebalance")
            };
            self.audit.record(entry, Duration::ZERO).await;
        }
        Ok(())
    }
}

fn gauges(state: &State) -> PoolGauges {
    let mut gauges =
        PoolGauges { pools: state.pools.len(), members: state.members_count(), ..PoolGauges::default() };
    for pool in state.pools.values() {
        *(if pool.head.idle { &mut gauges.idle } else { &mut gauges.unowned }) += pool.unowned() as usize;
        if !pool.head.idle {
            gauges.failing += pool.head.failures.len();
        }
        for member in pool.members.values() {
            let unloading = if member.leaving { member.owns.len() } else { member.asked.len() };
            gauges.unloading += unloading;
            gauges.owned += member.owns.len().saturating_sub(unloading);
        }
    }
    gauges
}
