//! Carries out Cisco ESC's ownership rebalance: collects what `esc` decides on, has a run move that, and
//! gives an account of it. Also shows who owns what, and pauses ownership.

pub(crate) mod decisions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::{PartitionView, SharedTopology, Topology};
use evenkeel_protocol::{NodeId, PartitionId};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

pub use self::decisions::{Account, Leaderless, OwnershipJson, Refused};
use self::decisions::{
    Earmarked, account, earmark, refused_by_brokers, refused_by_system_group, refused_by_topology,
};
use crate::cluster::{Cluster, Unavailable};
use crate::leader_poll::{Thoroughly, ask_leaders};
use crate::leader_reports::LeadersNow;
use crate::metric_definitions;
use crate::planner::Policy;
use crate::runs::plan::PartitionResult;
use crate::runs::request::{RebalanceRequest, RunSettings};
use crate::runs::{Accepted, NotStarted, Rebalancer};
use crate::system_store::{SystemStore, SystemStoreError};

/// How long the topology may take to show new leaders and what they own. Leaders report at least once a
/// second.
const SHOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// A refusal should come within 50 ms, so a failover is not waited for. If the system group takes longer than
/// this, brokers are asked whether they are well.
const FAILOVER_WAIT_MAX: Duration = Duration::from_millis(20);
/// How long a refusal that is certain waits for brokers that would give another reason if they hang. Those
/// whose statuses are overdue are found in this time.
const HANGING_WAIT_MAX: Duration = Duration::from_millis(25);
/// How often new owners are asked whether they know yet what they own.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a broker that does not answer, or that a leader does not reach yet. It may only be
/// busy, and a caller that is told that nothing was found does not ask again.
const HELD_UP_MAX: Duration = Duration::from_secs(1);

/// The outcome of an ownership rebalance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rebalanced {
    /// Nobody owns too much.
    Nothing,
    /// The accounts by broker UUID, and the run that moved what has moved.
    Done { accounts: BTreeMap<String, Account>, run: Option<u64> },
}

/// Cisco ESC's ownership service. Cheap to clone.
#[derive(Clone)]
pub struct EscOwnership {
    cluster: Arc<dyn Cluster>,
    store: SystemStore,
    rebalancer: Rebalancer,
    /// Held by a request while it is being planned, until its run is stored. From then on, that run causes
    /// other requests to be refused.
    planning: Arc<Mutex<()>>,
    tasks: TaskTracker,
}

impl EscOwnership {
    /// Rebalances run on `tasks`, so a client that goes away does not stop them, and a stopping gateway waits
    /// for their accounts.
    pub fn new(cluster: Arc<dyn Cluster>, rebalancer: Rebalancer, tasks: TaskTracker) -> Self {
        let store = SystemStore::new(Arc::clone(&cluster));
        Self { cluster, store, rebalancer, planning: Arc::default(), tasks }
    }

    /// Evens out the records that brokers own, and returns when that is done.
    pub async fn rebalance(&self) -> Result<Rebalanced, Refused> {
        let this = self.clone();
        let ended = self.tasks.spawn(async move { this.run().await }).await;
        let answered = ended.unwrap_or_else(|failed| Err(Refused::Internal(failed.to_string())));
        let outcome = match &answered {
            Ok(Rebalanced::Nothing) => "nothing",
            Ok(Rebalanced::Done { accounts, .. }) if accounts.values().all(Account::is_complete) => {
                "completed"
            }
            Ok(Rebalanced::Done { .. }) => "partial",
            Err(refused) => refused.name(),
        };
        metric_definitions::ownership_rebalances(outcome).increment(1);
        match &answered {
            Err(Refused::Internal(problem)) => tracing::error!("ownership rebalance failed: {problem}"),
            Err(because) => tracing::warn!("ownership rebalance refused: {because}"),
            Ok(_) => tracing::info!(outcome, "ownership rebalance finished"),
        }
        answered
    }

    async fn run(&self) -> Result<Rebalanced, Refused> {
        if let Some(because) = refused_by_brokers(&self.topology()) {
            return Err(because);
        }
        let planning = self.planning.try_lock();
        self.unless(refused_by_topology, self.rebalancer.check_free()).await?;
        let is_refused = refused_by_topology(&self.topology()).is_some();
        if is_refused && let Some(because) = self.refused_now(refused_by_topology).await {
            return Err(because);
        }
        // This request's run could not be stored. That would show only after asking the leaders, one of which
        // may hang.
        let Ok(planning) = planning else {
            return Err(Refused::RebalanceUnderWay("asked for a moment ago".to_owned()));
        };
        let began = Instant::now();
        let (topology, earmarked) = loop {
            let (topology, now) = self.counted(FAILOVER_WAIT_MAX).await;
            if let Some(because) = refused_by_topology(&topology) {
                return Err(because);
            }
            let earmarked = earmark(&topology, &now)?;
            let is_held_up = earmarked.is_held_up && !earmarked.handovers.is_empty();
            let may_pass = is_held_up || now.misses_somebody();
            if !may_pass || began.elapsed() >= HELD_UP_MAX {
                break (topology, earmarked);
            }
            sleep(LOOK_INTERVAL).await;
        };
        if earmarked.handovers.is_empty() {
            return Ok(Rebalanced::Nothing);
        }
        if earmarked.is_held_up {
            // A run that can move nothing would only fill the history, since callers ask again and again.
            let accounts = account(&earmarked, &topology, &BTreeMap::new());
            return Ok(Rebalanced::Done { accounts, run: None });
        }
        let started = self.start(&earmarked).await?;
        drop(planning);
        let (run, transferred) = match started {
            Accepted::Started { id } | Accepted::StartedBefore { id } => (Some(id), self.moved_by(id).await),
            // It has already moved by itself.
            Accepted::Noop { run } => (run, BTreeMap::new()),
        };
        let after = self.after(&earmarked, &transferred).await;
        Ok(Rebalanced::Done { accounts: account(&earmarked, &after, &transferred), run })
    }

    /// Starts a run that moves what is earmarked, and nothing else.
    async fn start(&self, earmarked: &Earmarked) -> Result<Accepted, Refused> {
        let targets: BTreeMap<PartitionId, NodeId> =
            earmarked.handovers.iter().map(|handover| (handover.partition, handover.to)).collect();
        let settings = RunSettings {
            policy: Policy::Records,
            partitions: Some(targets.keys().copied().collect()),
            targets,
            // Somebody is waiting for the answer, and can ask again.
            transfer_attempts_max: 1,
            leader_wait_timeout: SHOWN_TIMEOUT,
            ..RunSettings::default()
        };
        let request = RebalanceRequest { settings, ..RebalanceRequest::default() };
        let rebalancer = self.rebalancer.clone();
        let mut starting = Box::pin(async move { rebalancer.start(&request).await });
        tokio::select! {
            biased;
            started = &mut starting => started.map_err(refused),
            because = self.until(refused_by_topology) => {
                let rebalancer = self.rebalancer.clone();
                // The run may still begin, though nobody wants it any more.
                self.tasks.spawn(async move {
                    if let Ok(Accepted::Started { id }) = starting.await
                        && let Err(error) = rebalancer.cancel(Some(id)).await
                    {
                        tracing::warn!(run = id, "an ownership rebalance that was refused goes on: {error}");
                    }
                });
                Err(because)
            }
        }
    }

    /// The new leaders of what the run has moved, once it has ended.
    async fn moved_by(&self, id: u64) -> BTreeMap<PartitionId, NodeId> {
        let ended = self.rebalancer.ended(id).await.unwrap_or_else(|error| {
            tracing::warn!(run = id, "only the topology tells what it has moved: {error}");
            None
        });
        let Some(run) = ended else { return BTreeMap::new() };
        let moved = run.plan.iter().filter_map(|planned| {
            let outcome = run.outcome(planned.partition)?;
            let to = outcome.to.filter(|_| outcome.result == PartitionResult::Transferred)?;
            Some((planned.partition, to))
        });
        moved.collect()
    }

    /// The topology once it shows every new leader, or once that has taken too long, with what leaders then
    /// say they own.
    async fn after(&self, earmarked: &Earmarked, transferred: &BTreeMap<PartitionId, NodeId>) -> Topology {
        let mut topology = self.cluster.topology().clone();
        let shown = topology.wait_for(|view| {
            let moved = earmarked.handovers.iter().filter(|h| transferred.contains_key(&h.partition));
            moved.into_iter().all(|handover| decisions::is_settled(view, handover.partition, handover.epoch))
        });
        if timeout(SHOWN_TIMEOUT, shown).await.is_err() {
            tracing::warn!("some new owners have not shown themselves yet");
        }
        self.counted(SHOWN_TIMEOUT).await.0
    }

    /// The topology with the records that leaders say they own now, and everything else they say. New leaders
    /// may have to apply these records first, and have this long to do so.
    async fn counted(&self, patience: Duration) -> (Topology, LeadersNow) {
        let until = Instant::now() + patience;
        loop {
            let now = ask_leaders(&*self.cluster, Thoroughly::Everybody).await;
            let topology = now.counted(&self.topology());
            let is_known =
                |partition: &PartitionView| partition.leader_caught_up || partition.leader.is_none();
            if topology.partitions.iter().all(is_known) || Instant::now() >= until {
                return (topology, now);
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    async fn is_paused(&self) -> Result<bool, Refused> {
        Ok(self.unless(refused_by_system_group, self.store.ownership()).await?.paused)
    }

    /// Reads from the system group, unless that takes so long that the brokers' states refuse first.
    async fn unless<T, E: Into<NotStarted>>(
        &self,
        refuses: fn(&Topology) -> Option<Refused>,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Refused> {
        tokio::select! {
            biased;
            read = read => read.map_err(|error| refused(error.into())),
            because = self.until(refuses) => Err(because),
        }
    }

    /// Returns once the brokers' states refuse, though not at once.
    async fn until(&self, refuses: fn(&Topology) -> Option<Refused>) -> Refused {
        let mut pause = FAILOVER_WAIT_MAX;
        loop {
            sleep(pause).await;
            if let Some(because) = self.refused_now(refuses).await {
                return because;
            }
            pause *= 2;
        }
    }

    /// Why the brokers' states refuse, if they do. All are asked, since one that hangs is shown as reachable
    /// for seconds.
    async fn refused_now(&self, refuses: fn(&Topology) -> Option<Refused>) -> Option<Refused> {
        let asked = async {
            let now = ask_leaders(&*self.cluster, Thoroughly::Everybody).await;
            refuses(&now.counted(&self.topology()))
        };
        let known = refuses(&self.topology());
        match known {
            Some(known) => timeout(HANGING_WAIT_MAX, asked).await.unwrap_or(Some(known)),
            None => asked.await,
        }
    }

    /// Who owns what, and whether that is paused.
    pub async fn show(&self) -> OwnershipJson {
        let paused = self.is_paused().await;
        if let Err(Refused::Internal(problem)) = &paused {
            tracing::error!("whether ownership is paused cannot be told: {problem}");
        }
        decisions::ownership(&self.topology(), paused.ok())
    }

    /// Pauses or resumes ownership, durably. A pause lets the transfers under way finish, and nothing more of
    /// a run.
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

    fn topology(&self) -> SharedTopology {
        self.cluster.topology().borrow().clone()
    }
}

/// Why no run was started, in ESC's terms.
fn refused(because: NotStarted) -> Refused {
    match because {
        NotStarted::Active { id } => Refused::RebalanceUnderWay(format!("run {id}")),
        NotStarted::Paused => Refused::Paused,
        NotStarted::Store(SystemStoreError::Unavailable(
            Unavailable::NoLeader(_) | Unavailable::OutcomeUnknown | Unavailable::TimedOut(_),
        )) => Refused::FailoverUnderWay { leaderless: Leaderless::SystemGroup },
        other => Refused::Internal(other.to_string()),
    }
}

/// Why ownership was not paused or resumed, as far as that is known.
fn not_set(error: &SystemStoreError) -> Refused {
    match error {
        SystemStoreError::Unavailable(Unavailable::OutcomeUnknown) => {
            Refused::OutcomeUnknown(error.to_string())
        }
        SystemStoreError::Unavailable(_) => Refused::SystemGroupAway(error.to_string()),
        _ => Refused::Internal(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::BrokerView;
    use evenkeel_protocol::SYSTEM_GROUP;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::cluster::tests::Hanging;

    #[tokio::test(start_paused = true)]
    async fn brokers_that_hang_are_not_healthy_though_they_are_shown_as_reachable() {
        let system = PartitionView {
            id: SYSTEM_GROUP,
            leader: Some(NodeId(0)),
            epoch: None,
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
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
        let rebalancer = Rebalancer::new(Arc::clone(&cluster), tasks.clone(), CancellationToken::new());
        let ownership = EscOwnership::new(cluster, rebalancer, tasks);
        let too_few = Err(Refused::TooFewHealthy { healthy: 0, brokers: 3 });
        assert_eq!(ownership.rebalance().await, too_few);

        publish.send_modify(|view| Arc::make_mut(view).partitions.push(leaderless));
        let failover = Refused::FailoverUnderWay { leaderless: Leaderless::Partition(PartitionId(1)) };
        assert_eq!(ownership.rebalance().await, Err(failover), "this is certain, and they may only be busy");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(ownership.rebalance().await, too_few, "their statuses are overdue");
    }

    #[test]
    fn a_system_group_that_refuses_is_not_one_without_owner() {
        let told = |refusal| refused(SystemStoreError::Unavailable(refusal).into()).name();
        assert_eq!(told(Unavailable::NoLeader(String::new())), "refused_failover");
        assert_eq!(told(Unavailable::Refused("disk full".into())), "failed");
    }

    #[test]
    fn a_pause_that_may_have_been_stored_is_not_refused() {
        let told = |refusal| not_set(&SystemStoreError::Unavailable(refusal));
        let unknown = told(Unavailable::OutcomeUnknown);
        assert_eq!(unknown.code(), 504);
        assert!(!unknown.to_string().contains("request id"), "{unknown}");
        assert_eq!(told(Unavailable::NoLeader(String::new())).code(), 503);
    }
}
