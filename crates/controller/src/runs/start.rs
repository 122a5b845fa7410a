//! How a run begins: what may prevent it, what it would do, and how it is stored before anything moves.

use std::time::SystemTime;

use evenkeel_protocol::{NodeId, PartitionId};

use super::rebalancer::Rebalancer;
use crate::leader_poll::{Thoroughly, ask_leaders};
use crate::leader_reports::{LeadersNow, cluster_view};
use crate::metric_definitions;
use crate::planner::Plan;
use crate::runs::executor::overtaken_at_the_end;
use crate::runs::journal::Journal;
use crate::runs::model::{ActiveRun, BalanceJson, Run, RunHead, RunJson, Transition, outcome_of_plan};
use crate::runs::plan::{Decision, RefusedBecause, all_planned, decide, left_alone, refused, refused_with};
use crate::runs::request::{RebalanceRequest, RunSettings};
use crate::runs::store::KeyUse;
use crate::system_store::{Batch, SystemStoreError, Versioned};

/// How many times a run may be in the way of a request and yet be over when it is looked at.
const START_ATTEMPTS_MAX: u32 = 3;

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Accepted {
    Started {
        id: u64,
    },
    /// The same request has started this run before.
    StartedBefore {
        id: u64,
    },
    /// There is nothing to do. `run` is the run that says so, if the request wants one.
    Noop {
        run: Option<u64>,
    },
}

/// Why no run was started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotStarted {
    #[error("rebalance {id} is under way; wait for it, or cancel it with DELETE /cluster/v2/rebalance")]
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
    /// Starts a run, unless there is nothing to do, nothing can be done, or one is under way.
    pub async fn start(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        let started = self.start_once(request).await;
        match &started {
            Ok(Accepted::Noop { .. }) => {
                metric_definitions::rebalance_runs("noop").increment(1);
                tracing::info!("rebalance: nothing to do, every partition is led as wanted");
            }
            Ok(_) | Err(NotStarted::Active { .. }) => {}
            Err(because) => {
                metric_definitions::rebalance_runs("refused").increment(1);
                tracing::warn!("rebalance refused: {because}");
            }
        }
        started
    }

    /// The same key gives the same run, even if two gateways get it at once. The second may find the first
    /// one's run active, or done with and nothing left to do.
    async fn start_once(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        let mut attempt = 1;
        let started = loop {
            match self.try_start(request).await {
                // What was in the way is already gone.
                Err(NotStarted::Store(error)) if error.is_conflict() && attempt < START_ATTEMPTS_MAX => {
                    attempt += 1;
                }
                started => break started,
            }
        };
        match (&started, &request.idempotency_key) {
            (Ok(Accepted::Noop { run: None }) | Err(_), Some(key)) => {
                match self.0.runs.key_use(key, SystemTime::now()).await {
                    Ok(KeyUse::Gave(id)) => Ok(Accepted::StartedBefore { id }),
                    Ok(KeyUse::Unused(_)) | Err(_) => started,
                }
            }
            _ => started,
        }
    }

    async fn try_start(&self, request: &RebalanceRequest) -> Result<Accepted, NotStarted> {
        let settings = &request.settings;
        let runs = &self.0.runs;
        self.check_names(settings)?;
        let now = SystemTime::now();
        let key = match &request.idempotency_key {
            None => None,
            Some(key) => match runs.key_use(key, now).await? {
                KeyUse::Gave(id) => return Ok(Accepted::StartedBefore { id }),
                KeyUse::Unused(expect) => Some((key.as_str(), expect)),
            },
        };
        let conditions = self.check_free().await?;
        let thoroughly = if request.plan.is_some() { Thoroughly::WithProbes } else { Thoroughly::No };
        let latest = ask_leaders(&*self.0.cluster, thoroughly).await;
        let topology = self.topology();
        let (decision, plan) = decide(&topology, &cluster_view(&topology, &latest), settings);
        let (left_alone, fingerprint) = (left_alone(&plan), plan.fingerprint);
        if let Some(given) = request.plan.as_ref().filter(|given| **given != fingerprint) {
            return Err(NotStarted::PlanChanged { given: given.clone(), now: fingerprint });
        }
        let plan = match decision {
            Decision::Balanced if !request.always_a_run => return Ok(Accepted::Noop { run: None }),
            Decision::Balanced => Vec::new(),
            Decision::Refused(because) => return Err(because.into()),
            Decision::Run(plan) => plan,
        };
        let head = RunHead::new(0, settings, &fingerprint, now);
        let mut run = Run { left_alone, ..Run::assemble(head, plan, []) };
        if run.plan.is_empty() {
            run.end(now, false);
            return match runs.create_ended(&mut run, key, now).await {
                Ok(_) => {
                    let this = self.clone();
                    self.0.tasks.spawn(async move { this.forget_old().await });
                    Ok(self.still_so(run).await?)
                }
                Err(error) => Err(self.not_created(error).await),
            };
        }
        match runs.create(&mut run, &self.0.me, conditions, key, now).await {
            Ok(version) => {
                let id = run.head.id;
                tracing::info!(run = id, partitions = run.plan.len(), "rebalance started");
                for outcome in run.plan.iter().filter_map(outcome_of_plan) {
                    metric_definitions::rebalance_partition_results(outcome.result.name()).increment(1);
                }
                let value = ActiveRun { id, owner: self.0.me.clone(), beat: 0, cancel_requested: false };
                self.drive(run, Journal::start(runs.clone(), Versioned { value, version }));
                Ok(Accepted::Started { id })
            }
            Err(error) => Err(self.not_created(error).await),
        }
    }

    /// Looks at the leaders again after a run that had nothing to do was stored. Storing it may have meant
    /// waiting for the system group, and leaders may have changed in the meantime: then the run says so.
    async fn still_so(&self, mut run: Run) -> Result<Accepted, SystemStoreError> {
        let id = run.head.id;
        let overtaken = overtaken_at_the_end(&*self.0.cluster, &run).await;
        if overtaken.is_empty() {
            return Ok(Accepted::Noop { run: Some(id) });
        }
        let since: Vec<Transition> =
            overtaken.into_iter().map(|(partition, outcome)| Transition::Ended(partition, outcome)).collect();
        for transition in &since {
            run.take(transition.clone());
        }
        let result = run.end(SystemTime::now(), false);
        self.0.runs.correct_ended(&run.head, &since).await?;
        metric_definitions::rebalance_runs(result.name()).increment(1);
        tracing::info!(
            run = id,
            result = result.name(),
            "rebalance: leaders have changed since it was planned"
        );
        Ok(Accepted::Started { id })
    }

    /// If a run could not be stored because of what somebody else has done in the meantime, says what that
    /// was.
    async fn not_created(&self, error: SystemStoreError) -> NotStarted {
        if !error.is_conflict() {
            return error.into();
        }
        match self.0.runs.active().await {
            Ok(Some(active)) => NotStarted::Active { id: active.value.id },
            Ok(None) => error.into(),
            Err(away) => away.into(),
        }
    }

    /// Checks that nothing stands in the way of a run: no other run, and no pause. Returns the conditions
    /// under which to store the run, so that it cannot begin if there has been a pause since.
    pub async fn check_free(&self) -> Result<Batch, NotStarted> {
        if let Some(active) = self.0.runs.active().await? {
            return Err(NotStarted::Active { id: active.value.id });
        }
        self.0.runs.store.not_paused().await?.ok_or(NotStarted::Paused)
    }

    /// The plan that a run would make now.
    pub async fn plan_now(&self, settings: &RunSettings) -> Result<Plan, NotStarted> {
        if let Some(because) = refused(&self.topology(), settings.policy) {
            return Err(because.into());
        }
        self.check_free().await?;
        let latest = ask_leaders(&*self.0.cluster, Thoroughly::WithProbes).await;
        let view = cluster_view(&self.topology(), &latest);
        Ok(crate::planner::plan(&view, &settings.plan_request()))
    }

    /// Whether a run would move anything, going by the topology alone. Nobody is asked.
    pub fn would_move(&self, settings: &RunSettings) -> bool {
        let view = cluster_view(&self.topology(), &LeadersNow::default());
        !crate::planner::plan(&view, &settings.plan_request()).is_empty()
    }

    /// Checks that every partition and broker that the request names exists, as far as a broker can be
    /// reached to tell.
    fn check_names(&self, settings: &RunSettings) -> Result<(), NotStarted> {
        let topology = self.topology();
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

    /// What a run would do now. Nothing is stored.
    pub async fn dry_run(&self, request: &RebalanceRequest) -> Result<BalanceJson, NotStarted> {
        self.check_names(&request.settings)?;
        let paused = self.0.runs.store.ownership().await?.paused;
        let latest = ask_leaders(&*self.0.cluster, Thoroughly::WithProbes).await;
        let topology = self.topology();
        let mut view = cluster_view(&topology, &latest);
        view.paused = paused;
        let plan = crate::planner::plan(&view, &request.settings.plan_request());
        if let Some(given) = request.plan.as_ref().filter(|given| **given != plan.fingerprint) {
            return Err(NotStarted::PlanChanged { given: given.clone(), now: plan.fingerprint });
        }
        if let Some(because) = refused_with(&plan, &topology, &request.settings) {
            return Err(because.into());
        }
        let planned = all_planned(&topology, &plan);
        let dry = RunJson::dry(&request.settings, &plan.fingerprint, planned, SystemTime::now());
        let mut shown = self.balance(None).await?;
        shown.running_rebalance = Some(dry);
        Ok(shown)
    }
}
