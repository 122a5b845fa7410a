//! Drains brokers on request, and keeps drained ones free of leaderships for as long as they are drained.
//!
//! Every gateway does this: runs exclude each other, and telling a broker twice does no harm. The topology
//! learns from the system group which brokers are drained. A broker that was away when that changed reports
//! the old state until it is told.

pub(crate) mod decisions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use self::decisions::{Attempts, may_drain, upkeep};
pub use self::decisions::{DrainedBrokers, DrainedSince, Undrainable};
use crate::audit::{Audit, Entry, STORED_WAIT};
use crate::clock::timestamp;
use crate::cluster::Cluster;
use crate::planner::Policy;
use crate::runs::plan::refused;
use crate::runs::request::{RebalanceRequest, RunSettings};
use crate::runs::{Accepted, NotStarted, Rebalancer};
use crate::system_store::{CHANGE_ATTEMPTS_MAX, Expect, SystemStore, SystemStoreError, Versioned};

const DRAINED_KEY: &str = "drained-brokers";
/// How often a gateway checks that everything is as wished.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A broker that has not answered within this time is told again later.
const TELL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the topology may take to show the wish.
const SHOWN_TIMEOUT: Duration = Duration::from_secs(3);
const SYSTEM_STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest pause before leaderships that stayed are tried again. It is this long because each attempt is a
/// run, and only the last hundred are remembered.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The same if no run could be started.
const REFUSED_RETRY_MAX: Duration = Duration::from_secs(60);

/// Why a broker was not drained.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDrained {
    #[error(transparent)]
    Undrainable(#[from] Undrainable),
    /// The wish is stored, but what the broker leads is not being moved away.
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
    stopping: CancellationToken,
}

impl Drains {
    pub fn new(
        cluster: Arc<dyn Cluster>,
        rebalancer: Rebalancer,
        audit: Audit,
        stopping: CancellationToken,
    ) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        Self { cluster, store, rebalancer, audit, stopping }
    }

    fn topology(&self) -> SharedTopology {
        self.cluster.topology().borrow().clone()
    }

    /// The brokers that should lead nothing.
    pub async fn drained_brokers(&self) -> Result<DrainedBrokers, SystemStoreError> {
        Ok(self.store.get(DRAINED_KEY).await?.map(|stored| stored.value).unwrap_or_default())
    }

    /// Has the broker lead nothing from now on. Returns the run that moves away what it leads, if it leads
    /// anything and that need not wait.
    pub async fn drain(&self, node: NodeId) -> Result<Option<u64>, NotDrained> {
        self.wish_drained(node).await?;
        tracing::info!(%node, "broker drained: it is to lead nothing");
        self.tell(node, true).await;
        self.until_shown(node, true).await;
        let topology = self.topology();
        let led = topology.partitions.iter().filter(|partition| partition.leader == Some(node));
        let led = led.map(|partition| partition.id).collect();
        self.hand_system_group_over().await;
        match self.move_away(led).await {
            // The wish is stored, so the keeper of any gateway may have been faster.
            Err(NotStarted::Active { id }) => Ok(Some(id)),
            // The same keeper takes care of what the broker leads once ownership is no longer paused.
            Err(NotStarted::Paused) => Ok(None),
            moved => Ok(moved?),
        }
    }

    /// Stores the wish, unless nobody would be left to lead, or something prevents a run. Both are checked
    /// again if another gateway was faster: it may have drained the last other broker, or paused ownership.
    async fn wish_drained(&self, node: NodeId) -> Result<(), NotDrained> {
        let mut attempt = 1;
        loop {
            let stored: Option<Versioned<DrainedBrokers>> = self.store.get(DRAINED_KEY).await?;
            let expect = stored.as_ref().map_or(Expect::Absent, |stored| Expect::Version(stored.version));
            let mut drained = stored.map(|stored| stored.value).unwrap_or_default();
            may_drain(&self.topology(), &drained, node)?;
            let free = self.rebalancer.check_free().await;
            // A pause does not take a drain back, so a repeated request is not refused.
            if drained.contains(node) && matches!(free, Ok(_) | Err(NotStarted::Paused)) {
                return Ok(());
            }
            let mut batch = free?;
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
        if self.topology().broker(node).is_none() {
            return Err(Undrainable::Unknown(node).into());
        }
        let was_drained = self.drained_brokers().await?.contains(node);
        let without = |stored: Option<&DrainedBrokers>| {
            let mut drained = stored.cloned()?;
            drained.0.remove(&node).map(|_| drained)
        };
        self.store.change(DRAINED_KEY, without).await?;
        self.tell(node, false).await;
        self.until_shown(node, false).await;
        tracing::info!(%node, was_drained, "broker undrained: it may lead again");
        Ok(was_drained)
    }

    /// A broker that cannot be told now is told by whichever gateway sees it back.
    async fn tell(&self, node: NodeId, drained: bool) {
        let reachable = self.topology().broker(node).is_some_and(|broker| broker.reachable);
        if !reachable {
            return;
        }
        match timeout(TELL_TIMEOUT, self.cluster.set_drained(node, drained)).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => {
                tracing::warn!(%node, drained, "telling whether to lead: {}", status.message())
            }
            Err(_) => tracing::warn!(%node, drained, "telling whether to lead: no answer"),
        }
    }

    async fn until_shown(&self, node: NodeId, drained: bool) {
        let mut topology = self.cluster.topology().clone();
        let shown =
            topology.wait_for(|view| view.broker(node).is_none_or(|broker| broker.drained == drained));
        if timeout(SHOWN_TIMEOUT, shown).await.is_err() {
            tracing::warn!(%node, drained, "it does not show yet");
        }
    }

    /// Has the planner give each of these to the best of the other brokers, or spread them if priorities do
    /// not decide.
    fn move_away_request(&self, led: BTreeSet<PartitionId>) -> RebalanceRequest {
        let by_priority = refused(&self.topology(), Policy::Primary).is_none();
        let policy = if by_priority { Policy::Primary } else { Policy::EvenCount };
        let settings =
            RunSettings { policy, partitions: Some(led), is_drain: true, ..RunSettings::default() };
        RebalanceRequest { settings, ..RebalanceRequest::default() }
    }

    async fn move_away(&self, led: BTreeSet<PartitionId>) -> Result<Option<u64>, NotStarted> {
        if led.is_empty() {
            return Ok(None);
        }
        match self.rebalancer.start(&self.move_away_request(led)).await? {
            Accepted::Started { id } | Accepted::StartedBefore { id } => Ok(Some(id)),
            Accepted::Noop { run } => Ok(run),
        }
    }

    /// No run moves the system group, which stores the runs.
    async fn hand_system_group_over(&self) {
        let topology = self.topology();
        let Some(group) = &topology.system else { return };
        let Some((leader, epoch)) = group.leader.zip(group.epoch) else { return };
        if !topology.broker(leader).is_some_and(|broker| broker.drained) {
            return;
        }
        let others = group.replicas.iter().filter_map(|node| topology.broker(*node));
        let mut willing: Vec<_> = others.filter(|broker| broker.reachable && !broker.drained).collect();
        // Damaged brokers are asked only if nobody else can lead; the others in order of their priorities.
        willing.sort_by_key(|broker| broker.is_deprioritized());
        let candidates: Vec<u64> = willing.iter().map(|broker| broker.node.0).collect();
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
            Ok(Ok(answer)) => {
                tracing::info!(from = %leader, to = ?answer.to, "system group: {}", answer.detail);
            }
            Ok(Err(status)) => tracing::warn!(from = %leader, "system group: {}", status.message()),
            Err(_) => tracing::warn!(from = %leader, "system group: its leader did not answer"),
        }
    }

    /// Keeps the topology up to date on which brokers are drained, until the gateway
    /// stops. If a broker returns, or reports something new, another gateway may have drained or undrained
    /// it, and the next run that is requested here has to take that into account.
    pub async fn show(self) {
        let mut look = interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut topology = self.cluster.topology().clone();
        let mut heard = None;
        loop {
            tokio::select! {
                () = self.stopping.cancelled() => return,
                _ = look.tick() => {}
                changed = topology.wait_for(|view| said(view) != heard) => if changed.is_err() { return },
            }
            // First what brokers say, then the wish: whatever they say in between is looked at again.
            heard = said(&self.topology());
            if heard.is_none() {
                continue;
            }
            match self.drained_brokers().await {
                Ok(wished) => self.cluster.publish_drained(wished.0.into_keys().collect()).await,
                Err(error) => tracing::debug!("who is drained is shown as it was: {error}"),
            }
        }
    }

    /// Takes care of drained brokers until the gateway stops.
    pub async fn keep(self) {
        let mut look = interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut attempts = Attempts::default();
        loop {
            tokio::select! {
                () = self.stopping.cancelled() => return,
                _ = look.tick() => {}
            }
            let topology = self.topology();
            if topology.system.as_ref().is_none_or(|group| group.leader.is_none()) {
                continue;
            }
            let wished = match self.drained_brokers().await {
                Ok(wished) => wished,
                Err(error) => {
                    tracing::warn!("drained brokers are not looked after: {error}");
                    continue;
                }
            };
            let todo = upkeep(&topology, &wished);
            for (node, drained) in todo.tell {
                self.tell(node, drained).await;
            }
            if todo.leads_system.is_some() {
                self.hand_system_group_over().await;
            }
            if !attempts.is_due(&todo.led, Instant::now()) {
                continue;
            }
            let request = self.move_away_request(todo.led.clone());
            // A run that can move nothing would only fill the history.
            if !self.rebalancer.would_move(&request.settings) {
                continue;
            }
            let pause_max = match self.rebalancer.start(&request).await {
                Ok(accepted) => {
                    tracing::info!("drained brokers had come to lead: moving that away");
                    if let Accepted::Started { id } = accepted {
                        let entry = Entry::automatic("upkeep of drains", "rebalance", id);
                        self.audit.record(entry, STORED_WAIT).await;
                    }
                    RETRY_MAX
                }
                Err(because) => {
                    tracing::debug!("moving leaderships off drained brokers: {because}");
                    REFUSED_RETRY_MAX
                }
            };
            attempts.tried(todo.led, pause_max, Instant::now());
        }
    }
}

/// What each reachable broker says about being drained; `None` while the wish cannot be looked up.
fn said(topology: &Topology) -> Option<Vec<Option<bool>>> {
    topology.system.as_ref()?.leader?;
    let said = topology.brokers.iter().map(|broker| broker.reachable.then_some(broker.reports_drained));
    Some(said.collect())
}
