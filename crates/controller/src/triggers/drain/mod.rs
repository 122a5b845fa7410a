//! Drains brokers, and keeps them from leading for as long as they are drained.
//!
//! The desired state is the list of drained brokers in the system group, and the topology shows that list.
//! Each broker also has a drained flag, which is outdated if the broker was down during a change. Every
//! gateway reconciles the two: runs exclude each other, and setting a flag twice is harmless.

mod decisions;
#[cfg(test)]
mod model_tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::decisions::{Backoff, drift, may_drain, without_removed};
pub use self::decisions::{DrainedBrokers, DrainedSince, Undrainable};
use crate::audit::Audit;
use crate::balance::policy_in_effect;
use crate::clock::{ticker, timestamp};
use crate::cluster::{Cluster, within};
use crate::runs::{Accepted, NotStarted, RebalanceRequest, Rebalancer, RunSettings};
use crate::system_store::{CHANGE_ATTEMPTS_MAX, Expect, SystemStore, SystemStoreError, Versioned};

const DRAINED_KEY: &str = "drained-brokers";
/// How often a gateway reconciles.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this timeout, reconciliation sets the flag later.
const SET_DRAINED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the topology may take to show a change to the list.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(3);
const SYSTEM_STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest backoff before leaders that stayed are tried again. It is long because each attempt is a run,
/// and only the last hundred runs are kept.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The longest backoff if no run could be started.
const REFUSED_RETRY_MAX: Duration = Duration::from_secs(60);

/// Why a broker was not drained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDrained {
    #[error(transparent)]
    Undrainable(#[from] Undrainable),
    /// A run or a pause is in the way, or the drain is stored but its run did not start.
    #[error(transparent)]
    NotStarted(#[from] NotStarted),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

/// Drains brokers. Cheap to clone.
#[derive(Clone)]
pub struct Drains {
    cluster: Arc<dyn Cluster>,
    store: SystemStore,
    rebalancer: Rebalancer,
    audit: Audit,
    /// Drain requests in flight here. Each starts its own run, which reconciliation must not race.
    requests: TaskTracker,
    stopping: CancellationToken,
}

impl Drains {
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        rebalancer: Rebalancer,
        audit: Audit,
        stopping: CancellationToken,
    ) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        Self { cluster, store, rebalancer, audit, requests: TaskTracker::new(), stopping }
    }

    /// The stored list of drained brokers.
    pub async fn drained_brokers(&self) -> Result<DrainedBrokers, SystemStoreError> {
        Ok(self.store.get(DRAINED_KEY).await?.map(|stored| stored.value).unwrap_or_default())
    }

    /// Drains the broker. Returns the run that moves its leaders, unless it leads nothing or the run has to
    /// wait.
    pub async fn drain(&self, node: NodeId) -> Result<Option<u64>, NotDrained> {
        let _in_flight = self.requests.token();
        self.store_drained(node).await?;
        tracing::info!(%node, "broker drained: it will lead nothing");
        self.set_flag(node, true).await;
        self.wait_for_topology(node, true).await;
        let topology = self.cluster.view();
        let led = topology.partitions.iter().filter(|partition| partition.leader == Some(node));
        let led = led.map(|partition| partition.id).collect();
        self.transfer_system_group().await;
        match self.move_away(led).await {
            // The drain is stored, so another gateway's reconciliation may have been faster.
            Err(NotStarted::Active { id }) => Ok(Some(id)),
            // Reconciliation moves the leaders once ownership is resumed.
            Err(NotStarted::Paused) => Ok(None),
            moved => Ok(moved?),
        }
    }

    /// Stores the drain, unless no broker would be left to lead or no run may start. After a conflict both
    /// are checked again: another gateway may have drained the last other broker, or paused ownership.
    async fn store_drained(&self, node: NodeId) -> Result<(), NotDrained> {
        let mut attempt = 1;
        loop {
            let stored: Option<Versioned<DrainedBrokers>> = self.store.get(DRAINED_KEY).await?;
            let expect = Expect::unchanged(&stored);
            let mut drained = stored.map(|stored| stored.value).unwrap_or_default();
            may_drain(&self.cluster.view(), &drained, node)?;
            let may_start = self.rebalancer.check_may_start().await;
            // A pause does not undo a drain, so a repeated request succeeds.
            if drained.contains(node) && matches!(may_start, Ok(_) | Err(NotStarted::Paused)) {
                return Ok(());
            }
            let mut batch = may_start?;
            drained.0.insert(node, DrainedSince { since: timestamp(SystemTime::now()) });
            batch.put(DRAINED_KEY, &drained, expect)?;
            match self.store.commit(batch).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Lets the broker lead again, and returns whether it was drained. Nothing moves back by itself.
    pub async fn undrain(&self, node: NodeId) -> Result<bool, NotDrained> {
        if self.cluster.view().broker(node).is_none() {
            return Err(Undrainable::Unknown(node).into());
        }
        let was_drained = self.drained_brokers().await?.contains(node);
        let without = |stored: Option<&DrainedBrokers>| {
            let mut drained = stored.cloned()?;
            drained.0.remove(&node).map(|_| drained)
        };
        self.store.change(DRAINED_KEY, without).await?;
        self.set_flag(node, false).await;
        self.wait_for_topology(node, false).await;
        tracing::info!(%node, was_drained, "broker undrained: it may lead again");
        Ok(was_drained)
    }

    /// If the broker is unreachable, any gateway sets its flag once it is back.
    async fn set_flag(&self, node: NodeId, drained: bool) {
        let reachable = self.cluster.view().broker(node).is_some_and(|broker| broker.reachable);
        if !reachable {
            return;
        }
        if let Err(problem) = within(SET_DRAINED_TIMEOUT, self.cluster.set_drained(node, drained)).await {
            tracing::warn!(%node, drained, "could not set the broker's drained flag: {problem}");
        }
    }

    async fn wait_for_topology(&self, node: NodeId, drained: bool) {
        let mut topology = self.cluster.topology().clone();
        let shown =
            topology.wait_for(|view| view.broker(node).is_none_or(|broker| broker.drained == drained));
        if timeout(TOPOLOGY_TIMEOUT, shown).await.is_err() {
            tracing::warn!(%node, drained, "the topology does not show the change yet");
        }
    }

    /// Moves these partitions to where the policy in effect wants them.
    fn move_away_request(&self, led: BTreeSet<PartitionId>) -> RebalanceRequest {
        let policy = policy_in_effect(&self.cluster.view());
        RunSettings { policy, partitions: Some(led), is_drain: true, ..self.rebalancer.defaults() }.into()
    }

    async fn move_away(&self, led: BTreeSet<PartitionId>) -> Result<Option<u64>, NotStarted> {
        if led.is_empty() {
            return Ok(None);
        }
        Ok(self.rebalancer.start(&self.move_away_request(led)).await?.run())
    }

    /// Moves the system group off a drained broker. No run does that, since runs are stored there.
    async fn transfer_system_group(&self) {
        let topology = self.cluster.view();
        let Some(group) = &topology.system else { return };
        let Some((leader, epoch)) = group.leader.zip(group.epoch) else { return };
        if group.joint.is_some() || !topology.broker(leader).is_some_and(|broker| broker.drained) {
            return;
        }
        let others = group.replicas.iter().filter_map(|node| topology.broker(*node));
        let mut eligible: Vec<_> = others.filter(|broker| broker.reachable && !broker.drained).collect();
        // Deprioritized brokers come last. The sort is stable, so priorities order the rest.
        eligible.sort_by_key(|broker| broker.is_deprioritized());
        let candidates: Vec<u64> = eligible.iter().map(|broker| broker.node.0).collect();
        if candidates.is_empty() {
            return;
        }
        let request = StepDownRequest {
            partition_id: SYSTEM_GROUP.0,
            term: epoch.term,
            candidates,
            ..StepDownRequest::default()
        };
        match timeout(SYSTEM_STEP_DOWN_TIMEOUT, self.cluster.step_down(leader, request)).await {
            Ok(Ok(response)) => {
                tracing::info!(from = %leader, to = ?response.to, "system group: {}", response.detail);
            }
            Ok(Err(status)) => tracing::warn!(from = %leader, "system group: {}", status.message()),
            Err(_) => tracing::warn!(from = %leader, "system group: its leader did not respond"),
        }
    }

    /// Publishes the stored list in the topology until the gateway stops. It is also read whenever a broker
    /// returns or reports another flag: another gateway may have changed it, and the next plan must take that
    /// into account.
    pub(crate) async fn publish_drained(self) {
        let mut poll = ticker(POLL_INTERVAL);
        let mut topology = self.cluster.topology().clone();
        let mut last_flags = None;
        loop {
            tokio::select! {
                () = self.stopping.cancelled() => return,
                _ = poll.tick() => {}
                changed = topology.wait_for(|view| reported_flags(view) != last_flags) => if changed.is_err() { return },
            }
            // Read the flags before the list, so that a flag that changes in between causes another read.
            last_flags = reported_flags(&self.cluster.view());
            if last_flags.is_none() {
                continue;
            }
            match self.drained_brokers().await {
                Ok(desired) => self.cluster.publish_drained(desired.0.into_keys().collect()).await,
                Err(error) => tracing::debug!("the list of drained brokers may be stale: {error}"),
            }
        }
    }

    /// Corrects outdated flags and moves leaders off drained brokers, until the gateway stops.
    pub(crate) async fn reconcile(self) {
        let mut poll = ticker(POLL_INTERVAL);
        let mut backoff = Backoff::default();
        while self.stopping.run_until_cancelled(poll.tick()).await.is_some() {
            let topology = self.cluster.view();
            if !topology.has_system_leader() {
                continue;
            }
            let desired = match self.drained_brokers().await {
                Ok(desired) => desired,
                Err(error) => {
                    tracing::warn!("could not reconcile drained brokers: {error}");
                    continue;
                }
            };
            if without_removed(&topology, &desired).is_some() {
                let forget = |stored: Option<&DrainedBrokers>| without_removed(&self.cluster.view(), stored?);
                if let Err(error) = self.store.change(DRAINED_KEY, forget).await {
                    tracing::warn!("could not forget the drains of removed brokers: {error}");
                }
            }
            let found = drift(&topology, &desired);
            for (node, drained) in found.flags {
                self.set_flag(node, drained).await;
            }
            if found.system_leader.is_some() {
                self.transfer_system_group().await;
            }
            if self.requests.is_empty()
                && backoff.is_due(&found.led, Instant::now())
                && let Some(backoff_max) = self.retry_move(found.led.clone()).await
            {
                backoff.tried(found.led, backoff_max, Instant::now());
            }
        }
    }

    /// Starts a run for partitions that drained brokers lead, and returns the cap of the backoff before the
    /// next attempt. `None` if no run could move anything: it would only fill the history.
    async fn retry_move(&self, led: BTreeSet<PartitionId>) -> Option<Duration> {
        let request = self.move_away_request(led);
        if !self.rebalancer.would_move(&request.settings) {
            return None;
        }
        match self.rebalancer.start(&request).await {
            Ok(accepted) => {
                tracing::info!("drained brokers have become leaders: moving those partitions");
                if let Accepted::Started { id } = accepted {
                    self.audit.started_rebalance("upkeep of drains", id).await;
                }
                Some(RETRY_MAX)
            }
            Err(because) => {
                tracing::debug!("could not move leaders off drained brokers: {because}");
                Some(REFUSED_RETRY_MAX)
            }
        }
    }
}

/// Each reachable broker's drained flag; `None` while the system group has no leader.
fn reported_flags(topology: &Topology) -> Option<Vec<Option<bool>>> {
    topology.system.as_ref()?.leader?;
    let reported_flags =
        topology.brokers.iter().map(|broker| broker.reachable.then_some(broker.reports_drained));
    Some(reported_flags.collect())
}
