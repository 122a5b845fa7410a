//! Cisco ESC's ownership API. Its rebalance earmarks partitions, has an ordinary run move them, and responds
//! with each broker's record counts. The API also shows who owns what, and pauses ownership.

mod decisions;
mod newcomers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::ownership::{OwnerCounts, Ownership};
use evenkeel_cluster::topology::{PartitionView, Topology};
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

pub use self::decisions::Refused;
use self::decisions::{
    Earmarked, account, count_from, earmark, is_complete, refused_by_brokers, refused_by_system_group,
    refused_by_topology,
};
use self::newcomers::{add_newcomers, newcomers};
use crate::audit::Audit;
use crate::changes::Changes;
use crate::cluster::{Cluster, Unavailable};
use crate::leader_poll::{Poll, poll_leaders};
use crate::leader_reports::LeaderReports;
use crate::metric_definitions;
use crate::planner::Policy;
use crate::runs::{Accepted, NotStarted, RebalanceRequest, Rebalancer, RunSettings};
use crate::steps::outcome::PartitionResult;
use crate::system_store::{SystemStore, SystemStoreError};

/// How long the topology may take to show new leaders and what they own. Leaders report at least once a
/// second.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(5);
/// A refusal should come within 50 ms, so a failover is not waited for. If the system group takes longer than
/// this, the brokers' health is polled.
const FAILOVER_WAIT_MAX: Duration = Duration::from_millis(20);
/// How long a certain refusal waits to find hanging brokers, which would change its reason. That suffices for
/// brokers whose status is overdue.
const HANGING_WAIT_MAX: Duration = Duration::from_millis(25);
/// How often new leaders are polled for their record counts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a broker that is unresponsive, or that a leader does not reach yet. It may only be
/// busy, and a caller that gets "nothing found" does not ask again.
const BLOCKED_WAIT_MAX: Duration = Duration::from_secs(1);

/// The outcome of an ownership rebalance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rebalanced {
    /// No broker is overloaded.
    Nothing,
    /// The counts by broker UUID, and the run that moved the partitions.
    Done { accounts: BTreeMap<String, OwnerCounts>, run: Option<u64> },
}

/// Cisco ESC's ownership service. Cheap to clone.
#[derive(Clone)]
pub struct EscOwnership {
    cluster: Arc<dyn Cluster>,
    store: SystemStore,
    rebalancer: Rebalancer,
    changes: Changes,
    audit: Audit,
    /// Held from planning until the run is stored. After that, the run itself makes other requests fail.
    planning: Arc<Mutex<()>>,
    tasks: TaskTracker,
}

impl EscOwnership {
    /// Rebalances run on `tasks`, so they survive a client's disconnect, and a stopping gateway waits for
    /// their responses.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        rebalancer: Rebalancer,
        changes: Changes,
        audit: Audit,
        tasks: TaskTracker,
    ) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        Self { cluster, store, rebalancer, changes, audit, planning: Arc::default(), tasks }
    }

    /// Evens out the records that brokers own, and returns when that is done.
    pub async fn rebalance(&self) -> Result<Rebalanced, Refused> {
        let this = self.clone();
        let ended = self.tasks.spawn(async move { this.run().await }).await;
        let result = ended.unwrap_or_else(|failed| Err(Refused::Internal(failed.to_string())));
        let outcome = match &result {
            Ok(Rebalanced::Nothing) => "nothing",
            Ok(Rebalanced::Done { accounts, .. }) if accounts.values().all(is_complete) => "completed",
            Ok(Rebalanced::Done { .. }) => "partial",
            Err(refused) => refused.name(),
        };
        metric_definitions::ownership_rebalances(outcome).increment(1);
        match &result {
            Err(Refused::Internal(problem)) => tracing::error!("ownership rebalance failed: {problem}"),
            Err(because) => tracing::warn!("ownership rebalance refused: {because}"),
            Ok(_) => tracing::info!(outcome, "ownership rebalance finished"),
        }
        result
    }

    async fn run(&self) -> Result<Rebalanced, Refused> {
        if let Some(because) = refused_by_brokers(&self.cluster.view()) {
            return Err(because);
        }
        let planning = self.planning.try_lock();
        self.read_unless_refused(refused_by_topology, self.rebalancer.check_may_start()).await?;
        let is_refused = refused_by_topology(&self.cluster.view()).is_some();
        if is_refused && let Some(because) = self.refused_now(refused_by_topology).await {
            return Err(because);
        }
        // Fail early: otherwise the conflict would show only after polling the leaders, one of which may
        // hang.
        let Ok(planning) = planning else {
            return Err(Refused::RebalanceRunning("requested a moment ago".to_owned()));
        };
        let before = self.share_replicas().await?;
        let (topology, earmarked) = self.plan().await?;
        let counts = |after: &Topology, transferred: &BTreeMap<PartitionId, NodeId>| {
            let mut accounts = account(&earmarked, after, transferred);
            if let Some(before) = &before {
                count_from(&mut accounts, before, &topology);
            }
            accounts
        };
        if earmarked.moves.is_empty() || earmarked.is_blocked {
            // A run that can move nothing would only fill the history, since callers ask again and again.
            let accounts = counts(&topology, &BTreeMap::new());
            let is_even = earmarked.moves.is_empty()
                && accounts.values().all(|counts| counts.requested_unload_count == 0);
            return Ok(if is_even { Rebalanced::Nothing } else { Rebalanced::Done { accounts, run: None } });
        }
        let started = self.start(&earmarked).await?;
        drop(planning);
        let (run, transferred) = match started {
            Accepted::Started { id } | Accepted::StartedBefore { id } => (Some(id), self.moved_by(id).await),
            // The partitions have moved by themselves.
            Accepted::Noop { run } => (run, BTreeMap::new()),
        };
        let after = self.after(&earmarked, &transferred).await;
        Ok(Rebalanced::Done { accounts: counts(&after, &transferred), run })
    }

    /// Gives new brokers replicas. If it did, returns who owned what before.
    async fn share_replicas(&self) -> Result<Option<Topology>, Refused> {
        let topology = self.cluster.view();
        let before = if newcomers(&topology).is_empty() {
            None
        } else {
            Some(self.poll_counts(FAILOVER_WAIT_MAX).await.0)
        };
        if !Box::pin(add_newcomers(&self.changes, &self.audit, &topology)).await? {
            return Ok(None);
        }
        // The change's last leaders may not have applied their logs yet, which would look like a failover.
        self.poll_counts(TOPOLOGY_TIMEOUT).await;
        Ok(before)
    }

    /// Earmarks partitions from fresh record counts, waiting briefly for brokers that are slow or catching
    /// up.
    async fn plan(&self) -> Result<(Topology, Earmarked), Refused> {
        let began = Instant::now();
        loop {
            let (topology, now) = self.poll_counts(FAILOVER_WAIT_MAX).await;
            if let Some(because) = refused_by_topology(&topology) {
                return Err(because);
            }
            let earmarked = earmark(&topology, &now)?;
            let is_blocked = earmarked.is_blocked && !earmarked.moves.is_empty();
            let is_transient = is_blocked || now.has_unresponsive();
            if !is_transient || began.elapsed() >= BLOCKED_WAIT_MAX {
                return Ok((topology, earmarked));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a run that moves what is earmarked, and nothing else.
    async fn start(&self, earmarked: &Earmarked) -> Result<Accepted, Refused> {
        let targets: BTreeMap<PartitionId, NodeId> =
            earmarked.moves.iter().map(|moving| (moving.partition, moving.to)).collect();
        let settings = RunSettings {
            // The caller waits for the response.
            has_own_limits: true,
            policy: Policy::Records,
            partitions: Some(targets.keys().copied().collect()),
            targets,
            // Somebody is waiting for the response, and can ask again.
            transfer_attempts_max: 1,
            leader_wait_timeout: TOPOLOGY_TIMEOUT,
            ..RunSettings::default()
        };
        let request = RebalanceRequest::from(settings);
        let rebalancer = self.rebalancer.clone();
        let mut starting = Box::pin(async move { rebalancer.start(&request).await });
        tokio::select! {
            biased;
            started = &mut starting => started.map_err(refused),
            because = self.wait_for_refusal(refused_by_topology) => {
                let rebalancer = self.rebalancer.clone();
                // The run may still begin, though nobody wants it any more.
                self.tasks.spawn(async move {
                    if let Ok(Accepted::Started { id }) = starting.await
                        && let Err(error) = rebalancer.cancel(Some(id)).await
                    {
                        tracing::warn!(run = id, "an ownership rebalance that was refused is still running: {error}");
                    }
                });
                Err(because)
            }
        }
    }

    /// The new leaders of what the run has moved, once it has ended.
    async fn moved_by(&self, id: u64) -> BTreeMap<PartitionId, NodeId> {
        let ended = self.rebalancer.wait_for_end(id).await.unwrap_or_else(|error| {
            tracing::warn!(run = id, "could not read the run; using the topology alone: {error}");
            None
        });
        let Some(run) = ended else { return BTreeMap::new() };
        let moved = run.planned_outcomes().filter_map(|(partition, outcome)| {
            let to = outcome.to.filter(|_| outcome.result == PartitionResult::Transferred)?;
            Some((partition, to))
        });
        moved.collect()
    }

    /// Waits for the topology to show every new leader, then returns it with fresh record counts.
    async fn after(&self, earmarked: &Earmarked, transferred: &BTreeMap<PartitionId, NodeId>) -> Topology {
        let mut topology = self.cluster.topology().clone();
        let shown = topology.wait_for(|view| {
            let moved = earmarked.moves.iter().filter(|h| transferred.contains_key(&h.partition));
            moved.into_iter().all(|moving| decisions::has_new_leader(view, moving.partition, moving.epoch))
        });
        if timeout(TOPOLOGY_TIMEOUT, shown).await.is_err() {
            tracing::warn!("the topology does not show all new owners yet");
        }
        self.poll_counts(TOPOLOGY_TIMEOUT).await.0
    }

    /// The topology with fresh record counts, and the reports that they came from. New leaders have
    /// `wait_max` to apply their logs first.
    async fn poll_counts(&self, wait_max: Duration) -> (Topology, LeaderReports) {
        let deadline = Instant::now() + wait_max;
        loop {
            let now = poll_leaders(&*self.cluster, Poll::AllBrokers).await;
            let topology = now.applied_to(&self.cluster.view());
            let is_known =
                |partition: &PartitionView| partition.leader_caught_up || partition.leader.is_none();
            if topology.partitions.iter().all(is_known) || Instant::now() >= deadline {
                return (topology, now);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_paused(&self) -> Result<bool, Refused> {
        Ok(self.read_unless_refused(refused_by_system_group, self.store.ownership()).await?.paused)
    }

    /// Reads from the system group. If that is slow and `refuses` finds a reason in the topology, returns
    /// that refusal.
    async fn read_unless_refused<T, E: Into<NotStarted>>(
        &self,
        refuses: fn(&Topology) -> Option<Refused>,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Refused> {
        tokio::select! {
            biased;
            read = read => read.map_err(|error| refused(error.into())),
            because = self.wait_for_refusal(refuses) => Err(because),
        }
    }

    /// Polls with backoff until `refuses` finds a reason.
    async fn wait_for_refusal(&self, refuses: fn(&Topology) -> Option<Refused>) -> Refused {
        let mut delay = FAILOVER_WAIT_MAX;
        loop {
            sleep(delay).await;
            if let Some(because) = self.refused_now(refuses).await {
                return because;
            }
            delay *= 2;
        }
    }

    /// Applies `refuses` after polling all brokers, since the topology shows one that hangs as reachable for
    /// seconds.
    async fn refused_now(&self, refuses: fn(&Topology) -> Option<Refused>) -> Option<Refused> {
        let asked = async {
            let now = poll_leaders(&*self.cluster, Poll::AllBrokers).await;
            refuses(&now.applied_to(&self.cluster.view()))
        };
        let known = refuses(&self.cluster.view());
        match known {
            Some(known) => timeout(HANGING_WAIT_MAX, asked).await.unwrap_or(Some(known)),
            None => asked.await,
        }
    }

    /// Who owns what, and whether that is paused.
    pub async fn show(&self) -> Ownership {
        let paused = self.is_paused().await;
        if let Err(Refused::Internal(problem)) = &paused {
            tracing::error!("could not read whether ownership is paused: {problem}");
        }
        decisions::ownership(&self.cluster.view(), paused.ok())
    }

    /// Pauses or resumes ownership, durably. A pause cancels the active run.
    pub async fn set_paused(&self, paused: bool) -> Result<bool, Refused> {
        let by = if paused { "ownership/pause" } else { "ownership/resume" };
        let set = async {
            let ownership = self.store.set_ownership_paused(paused, by, SystemTime::now()).await?;
            if ownership.paused {
                self.rebalancer.cancel(None).await?;
            }
            Ok::<_, SystemStoreError>(ownership.paused)
        };
        let set = set.await.inspect_err(|error| tracing::warn!("{by}: {error}"));
        set.map_err(|error| not_set(&error))
    }
}

/// Why no run was started, in ESC's terms.
fn refused(because: NotStarted) -> Refused {
    match because {
        NotStarted::Active { id } => Refused::RebalanceRunning(format!("run {id}")),
        NotStarted::Paused => Refused::Paused,
        NotStarted::Store(SystemStoreError::Unavailable(
            Unavailable::NoLeader(_) | Unavailable::OutcomeUnknown | Unavailable::TimedOut(_),
        )) => Refused::FailoverInProgress { leaderless: SYSTEM_GROUP },
        other => Refused::Internal(other.to_string()),
    }
}

/// Why ownership was not paused or resumed, as far as that is known.
fn not_set(error: &SystemStoreError) -> Refused {
    match error {
        SystemStoreError::Unavailable(Unavailable::OutcomeUnknown) => {
            Refused::OutcomeUnknown(error.to_string())
        }
        SystemStoreError::Unavailable(_) => Refused::SystemGroupUnavailable(error.to_string()),
        _ => Refused::Internal(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{BrokerView, SharedTopology};
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::cluster::tests::Hanging;
    use crate::maps::MapStore;

    #[tokio::test(start_paused = true)]
    async fn hanging_brokers_are_unhealthy() {
        let system = PartitionView {
            id: SYSTEM_GROUP,
            leader: Some(NodeId(0)),
            epoch: None,
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        };
        let leaderless = PartitionView { id: PartitionId(1), leader: None, ..system.clone() };
        let shown = Topology {
            cluster_size: 3,
            brokers: (0..3).map(BrokerView::reachable).collect(),
            system: Some(system),
            ..Topology::default()
        };
        let (publish, topology) = watch::channel(SharedTopology::new(shown));
        let cluster = Hanging::cluster(topology);
        let tasks = TaskTracker::new();
        let rebalancer = Rebalancer::new(
            Arc::clone(&cluster),
            Default::default(),
            tasks.clone(),
            CancellationToken::new(),
        );
        let (audit, _writer) = Audit::new(SystemStore::new(Arc::clone(&cluster)), tasks.clone());
        let (maps, stopping) = (MapStore::new(Arc::clone(&cluster)), CancellationToken::new());
        let changes = Changes::new(
            Arc::clone(&cluster),
            maps,
            rebalancer.clone(),
            audit.clone(),
            tasks.clone(),
            stopping,
        );
        let ownership = EscOwnership::new(cluster, rebalancer, changes, audit, tasks);
        let too_few = Err(Refused::TooFewHealthy { healthy: 0, brokers: 3 });
        assert_eq!(ownership.rebalance().await, too_few);

        publish.send_modify(|view| Arc::make_mut(view).partitions.push(leaderless));
        let failover = Refused::FailoverInProgress { leaderless: PartitionId(1) };
        assert_eq!(ownership.rebalance().await, Err(failover), "this is certain, and they may only be busy");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(ownership.rebalance().await, too_few, "their statuses are overdue");
    }

    #[test]
    fn a_refusal_by_the_system_group_is_no_failover() {
        let reported = |refusal| refused(SystemStoreError::Unavailable(refusal).into()).name();
        assert_eq!(reported(Unavailable::NoLeader(String::new())), "refused_failover");
        assert_eq!(reported(Unavailable::Refused("disk full".into())), "failed");
    }

    #[test]
    fn a_pause_with_unknown_outcome_is_a_504() {
        let reported = |refusal| not_set(&SystemStoreError::Unavailable(refusal));
        let unknown = reported(Unavailable::OutcomeUnknown);
        assert_eq!(unknown.code(), 504);
        assert!(!unknown.to_string().contains("request id"), "{unknown}");
        assert_eq!(reported(Unavailable::NoLeader(String::new())).code(), 503);
    }
}
