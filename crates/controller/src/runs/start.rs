//! Starts a run: checks the request, plans, and stores the run before anything moves.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_api::rebalance as api;
use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::{Epoch, NodeId, PartitionId};
use futures::future::join_all;
use tokio::time::Instant;

use super::executor::final_corrections;
use super::model::{Run, RunHead, RunResult, Transition};
use super::plan::{check_plan, note, unbalanced, unchanged};
use super::rebalancer::Rebalancer;
use super::request::RebalanceRequest;
use super::response;
use crate::balance::{RefusedBecause, check_policy};
use crate::cluster::within;
use crate::jobs::{Journal, KeyUse, UnusedKey};
use crate::leader_poll::{Poll, poll_leaders};
use crate::leader_reports::{LeaderReports, cluster_view};
use crate::metric_definitions;
use crate::planner::{self, ClusterView, Plan, Policy};
use crate::run_settings::RunSettings;
use crate::runs::catch_up;
use crate::steps::planned::{PlannedPartition, all_planned};
use crate::system_store::{Batch, SystemStoreError};

/// How often to try if the run that was in the way has ended by the time that it is looked up.
const START_ATTEMPTS_MAX: u32 = 3;
/// A leader has just reported, so it normally responds at once.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of a request that was not refused.
#[derive(Clone, Debug, PartialEq)]
pub enum Accepted {
    /// The request started a run.
    Started { id: u64 },
    /// An earlier request with the same idempotency key started this run.
    StartedBefore { id: u64 },
    /// There is nothing to do. `run` records that, if the request asked for a run in any case.
    Noop { run: Option<u64> },
}

impl Accepted {
    /// The run to look at, if there is one.
    pub fn run(&self) -> Option<u64> {
        match *self {
            Self::Started { id } | Self::StartedBefore { id } => Some(id),
            Self::Noop { run } => run,
        }
    }
}

/// Why no run was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotStarted {
    #[error("rebalance {id} is running; wait for it, or cancel it with DELETE /cluster/v2/rebalance")]
    Active { id: u64 },
    #[error("ownership is paused; resume it with PUT /ESCManager/internal/ownership/resume")]
    Paused,
    #[error(
        "the plan is {now} now and not {given}: the cluster has changed since the dry run; look at a new one"
    )]
    PlanChanged { given: String, now: String },
    #[error("partition {partition} does not exist: the cluster has 1 to {partitions_count}")]
    UnknownPartition { partition: PartitionId, partitions_count: u32 },
    #[error("broker {node} does not exist; GET /cluster/v2/brokers lists those that do")]
    UnknownBroker { node: NodeId },
    #[error(transparent)]
    Refused(#[from] RefusedBecause),
    #[error(transparent)]
    Store(#[from] SystemStoreError),
}

impl Rebalancer {
    /// Starts a run, unless the cluster is balanced.
    ///
    /// # Errors
    /// If the request cannot work, another run is active, or ownership is paused.
    pub async fn start(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        let started = self.start_idempotently(request).await;
        match &started {
            Ok(Accepted::Noop { .. }) => {
                metric_definitions::rebalance_runs("noop").increment(1);
                tracing::info!("rebalance: nothing to do, every partition is balanced");
            }
            Ok(_) | Err(NotStarted::Active { .. }) => {}
            Err(because) => {
                metric_definitions::rebalance_runs("refused").increment(1);
                tracing::warn!("rebalance refused: {because}");
            }
        }
        started
    }

    /// One key gives one run, even if two gateways get it at once. The second may find the first one's run
    /// active, or finished with nothing left to do.
    async fn start_idempotently(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        let mut attempt = 1;
        let started = loop {
            match self.try_start(request).await {
                Err(NotStarted::Store(error)) if error.is_conflict() && attempt < START_ATTEMPTS_MAX => {
                    attempt += 1
                }
                started => break started,
            }
        };
        if let (Ok(Accepted::Noop { run: None }) | Err(_), Some(key)) = (&started, &request.idempotency_key)
            && let Ok(KeyUse::Used(id)) = self.runs().ledger.key_use(key, SystemTime::now()).await
        {
            return Ok(Accepted::StartedBefore { id });
        }
        started
    }

    async fn try_start(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        self.check_ids(&request.settings)?;
        let now = SystemTime::now();
        let key = match &request.idempotency_key {
            None => None,
            Some(key) => match self.runs().ledger.key_use(key, now).await? {
                KeyUse::Used(id) => return Ok(Accepted::StartedBefore { id }),
                KeyUse::Unused(unused) => Some(unused),
            },
        };
        let not_paused = self.check_may_start().await?;
        let poll = if request.plan.is_some() { Poll::LeadersWithProbes } else { Poll::Leaders };
        let (topology, plan) = self.checked_plan(request, poll, false).await?;
        self.confirm_named_leaders(&request.settings, &plan, &topology).await;
        let head = RunHead::new(0, &request.settings_for(topology.partitions_count), &plan.fingerprint, now);
        let prepare = |planned: PlannedPartition| {
            catch_up::defer(planned.within(&request.settings, &topology), &request.settings, &topology)
        };
        let mut run = Run::assemble(
            RunHead { note: note(&plan, &topology, request.settings.policy), ..head },
            unbalanced(&plan, &topology).into_iter().map(prepare).collect(),
            [],
        );
        run.unchanged = unchanged(&plan);
        if !run.plan.is_empty() {
            self.create_active(run, not_paused, key).await
        } else if request.always_a_run {
            run.end(now, false);
            self.create_ended(run, key).await
        } else {
            Ok(Accepted::Noop { run: None })
        }
    }

    /// Tells each leader that the request names for its own partition. It gets no step, and shortly after an election it would
    /// otherwise pass the leadership on to a higher priority.
    async fn confirm_named_leaders(&self, settings: &RunSettings, plan: &Plan, topology: &Topology) {
        let staying =
            plan.decisions.iter().filter(|decided| decided.needs_no_move()).map(|decided| decided.partition);
        let leaders = staying.filter_map(|id| {
            let epoch = topology.partition(id)?.epoch?;
            (settings.targets.get(&id) == Some(&epoch.node)).then_some((id, epoch))
        });
        let confirm = |(id, epoch): (PartitionId, Epoch)| async move {
            let request = StepDownRequest {
                partition_id: id.0,
                term: epoch.term,
                candidates: vec![epoch.node.0],
                ..StepDownRequest::default()
            };
            if let Err(problem) =
                within(CONFIRM_TIMEOUT, self.owner.cluster.step_down(epoch.node, request)).await
            {
                tracing::warn!(partition = %id, "its leader has not learnt that it should stay: {problem}");
            }
        };
        let calls: Vec<_> = leaders.map(confirm).collect();
        join_all(calls).await;
    }

    /// Plans from fresh reports, and checks the plan against the request. Also returns the topology that it
    /// used.
    async fn checked_plan(
        &self,
        request: &RebalanceRequest,
        poll: Poll,
        paused: bool,
    ) -> Result<(SharedTopology, Plan), NotStarted> {
        let reports = poll_leaders(&*self.owner.cluster, poll).await;
        let topology = self.owner.cluster.view();
        let mut view = ClusterView { paused, ..cluster_view(&topology, &reports) };
        if let Some(loads) = &request.loads {
            view.set_loads(loads);
        }
        let plan = planner::plan(&view, &request.settings.plan_request());
        if let Some(given) = request.plan.as_ref().filter(|given| **given != plan.fingerprint) {
            return Err(NotStarted::PlanChanged { given: given.clone(), now: plan.fingerprint });
        }
        check_plan(&plan, &topology, &request.settings)?;
        Ok((topology, plan))
    }

    async fn create_active(
        &self,
        mut run: Run,
        not_paused: Batch,
        key: Option<UnusedKey>,
    ) -> Result<Accepted, NotStarted> {
        let active = match self.runs().create(&mut run, &self.owner.name, not_paused, key).await {
            Ok(active) => active,
            Err(error) => return Err(self.explain_conflict(error).await),
        };
        let id = run.head.id;
        tracing::info!(run = id, partitions = run.plan.len(), "rebalance started");
        for outcome in run.plan.iter().filter_map(PlannedPartition::known_outcome) {
            metric_definitions::rebalance_partition_results(outcome.result.name()).increment(1);
        }
        self.owner.execute(run, Journal::start(self.runs().ledger.clone(), active));
        Ok(Accepted::Started { id })
    }

    /// Stores a run that has nothing to do. Leaders may change while that waits for the system group, so the
    /// run is checked against the topology afterwards, and corrected.
    async fn create_ended(&self, mut run: Run, key: Option<UnusedKey>) -> Result<Accepted, NotStarted> {
        if let Err(error) = self.runs().create_ended(&mut run, key).await {
            return Err(self.explain_conflict(error).await);
        }
        self.owner.progress.lock().show(&run, Instant::now());
        let (id, owner) = (run.head.id, Arc::clone(&self.owner));
        self.owner.tasks.spawn(async move { owner.prune().await });
        let corrections = final_corrections(&*self.owner.cluster, &run).await.into_iter();
        let corrections: Vec<_> =
            corrections.map(|(partition, outcome)| Transition::Ended(partition, outcome)).collect();
        if corrections.is_empty() {
            self.owner.progress.lock().count(&run, RunResult::Completed, Instant::now());
            return Ok(Accepted::Noop { run: Some(id) });
        }
        for transition in &corrections {
            run.apply(transition.clone());
        }
        let result = run.end(SystemTime::now(), false);
        self.runs().correct_ended(&run.head, &corrections).await?;
        self.owner.progress.lock().count(&run, result, Instant::now());
        metric_definitions::rebalance_runs(result.name()).increment(1);
        tracing::info!(
            run = id,
            result = result.name(),
            "rebalance: leaders have changed since it was planned"
        );
        Ok(Accepted::Started { id })
    }

    /// Names the active run, if that is why a run could not be stored.
    async fn explain_conflict(&self, error: SystemStoreError) -> NotStarted {
        if !error.is_conflict() {
            return error.into();
        }
        match self.runs().ledger.active().await {
            Ok(Some(active)) => NotStarted::Active { id: active.value.id },
            Ok(None) => error.into(),
            Err(unavailable) => unavailable.into(),
        }
    }

    /// Checks that no run is active and that ownership is not paused. Returns the precondition that makes a
    /// write fail if there has been a pause since.
    pub(crate) async fn check_may_start(&self) -> Result<Batch, NotStarted> {
        if let Some(active) = self.runs().ledger.active().await? {
            return Err(NotStarted::Active { id: active.value.id });
        }
        self.runs().ledger.store.not_paused().await?.ok_or(NotStarted::Paused)
    }

    /// What a run would plan from now, if it could start. Entries in flight do not count as lag.
    pub(crate) async fn view_now(&self, policy: Policy) -> Result<ClusterView, NotStarted> {
        check_policy(&self.owner.cluster.view(), policy)?;
        self.check_may_start().await?;
        let reports = poll_leaders(&*self.owner.cluster, Poll::LeadersWithProbes).await;
        let topology = self.owner.cluster.view();
        let mut view = cluster_view(&topology, &reports);
        for partition in &mut view.partitions {
            for replica in partition.replicas.iter_mut().filter(|replica| replica.lag_bytes.is_some()) {
                let (in_flight, _) = topology.in_flight(partition.id, replica.node);
                replica.lag_entries = replica.lag_entries.map(|lag| lag.saturating_sub(in_flight));
            }
        }
        Ok(view)
    }

    /// Whether a run would move anything, judging by the topology alone.
    pub(crate) fn would_move(&self, settings: &RunSettings) -> bool {
        let view = cluster_view(&self.owner.cluster.view(), &LeaderReports::default());
        !planner::plan(&view, &settings.plan_request()).is_empty()
    }

    /// Checks that the partitions and brokers that the request names exist.
    fn check_ids(&self, settings: &RunSettings) -> Result<(), NotStarted> {
        let topology = self.owner.cluster.view();
        if !topology.is_reachable() {
            return Err(RefusedBecause::NoBroker.into());
        }
        let partitions_count = topology.partitions_count;
        let unknown = |partition: &&PartitionId| !(1..=partitions_count).contains(&partition.0);
        let mut named = settings.partitions.iter().flatten().chain(settings.targets.keys());
        if let Some(partition) = named.find(unknown) {
            return Err(NotStarted::UnknownPartition { partition: *partition, partitions_count });
        }
        match settings.targets.values().find(|node| topology.broker(**node).is_none()) {
            Some(node) => Err(NotStarted::UnknownBroker { node: *node }),
            None => Ok(()),
        }
    }

    /// Shows what a run would do now, as the running rebalance with id 0, like Zeebe. Nothing is stored.
    pub async fn dry_run(&self, request: &RebalanceRequest) -> Result<api::Balance, NotStarted> {
        self.check_ids(&request.settings)?;
        let paused = self.runs().ledger.store.ownership().await?.paused;
        let (topology, plan) = self.checked_plan(request, Poll::LeadersWithProbes, paused).await?;
        let head = RunHead::new(0, &request.settings, &plan.fingerprint, SystemTime::now());
        let steps: Vec<_> = all_planned(&topology, &plan)
            .into_iter()
            .map(|planned| planned.within(&request.settings, &topology))
            .collect();
        let waiting = catch_up::forecast(&steps, &request.settings, &topology);
        let run = response::dry_run(&Run::assemble(head, steps, []), &topology);
        let brokers = plan.brokers.iter().map(response::planned_broker).collect();
        let note = note(&plan, &topology, request.settings.policy);
        Ok(api::Balance {
            running_rebalance: Some(api::Run { brokers, note, waiting, ..run }),
            ..self.balance(None).await?
        })
    }
}
