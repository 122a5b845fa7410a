//! Automatic rebalancing: measures how busy the cluster is, and starts a run when a round finds it
//! unbalanced and, if that is required, idle, or finds a lasting imbalance of load.
//!
//! Every gateway with the option does this. Runs exclude each other, and the cool-down is read from the
//! system group, so it applies to all gateways.

mod by_load;
pub(crate) mod decisions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use chrono::{DateTime, Utc};
use croner::Cron;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::PartitionId;
use tokio_util::sync::CancellationToken;

use self::by_load::{LoadHistory, RECENT_COOL_DOWNS};
use self::decisions::{Activity, IdleGate, Skipped, decide};
pub use self::decisions::{AppendRate, Rate};
use crate::audit::Audit;
use crate::clock::ticker;
use crate::metric_definitions;
use crate::planner::{self, Policy};
use crate::runs::{Accepted, NotStarted, RebalanceRequest, Rebalancer, RunSettings};
use crate::system_store::SystemStoreError;

/// How often to sample the brokers' totals.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A scheduled round that would be later than this counts as missed: the machine slept, or its clock was set.
const LATE_MAX: Duration = Duration::from_secs(60);

/// Settings of automatic rebalancing.
#[derive(Clone, Debug)]
pub struct Config {
    /// When rounds take place.
    pub schedule: Schedule,
    /// Whether a round starts a run however busy the cluster is.
    pub under_any_load: bool,
    /// The cluster is idle while all leaders together replicate less than this for `idle_window`.
    pub idle_bytes_per_s: f64,
    /// See `idle_bytes_per_s`. The policy `load` judges by ten such windows.
    pub idle_window: Duration,
    /// How long a partition is left alone after an automatic run moved it, or failed to.
    pub cool_down: Duration,
}

/// When rounds take place.
#[derive(Clone, Debug)]
pub enum Schedule {
    /// At this interval.
    Every(Duration),
    /// At these times, in UTC.
    Cron(Box<Cron>),
}

/// Runs the rounds.
pub(crate) struct AutomaticRebalancer {
    config: Config,
    rebalancer: Rebalancer,
    audit: Audit,
    topology: tokio::sync::watch::Receiver<SharedTopology>,
    stopping: CancellationToken,
    loads: LoadHistory,
    /// The last round's outcome.
    last_outcome: Option<&'static str>,
}

/// When the next round is due.
enum Rounds {
    Every(Duration, Instant),
    At(Box<Cron>, Option<DateTime<Utc>>),
}

impl Rounds {
    fn of(schedule: &Schedule) -> Self {
        match schedule {
            Schedule::Every(interval) => {
                Self::Every(*interval, tokio::time::Instant::now().into_std() + *interval)
            }
            Schedule::Cron(cron) => Self::At(cron.clone(), next_after(cron, SystemTime::now().into())),
        }
    }

    /// Whether a round is due, or was due and has been missed.
    fn due(&mut self, now: Instant, time: DateTime<Utc>) -> Option<Result<(), Skipped>> {
        match self {
            Self::Every(interval, next) => {
                let is_due = now >= *next;
                if is_due {
                    *next = now + *interval;
                }
                is_due.then_some(Ok(()))
            }
            Self::At(cron, next) => {
                // Recomputed at each poll, since the clock may have been set back.
                let at = std::mem::replace(next, next_after(cron, time))?;
                // Negative before its time.
                let late = (time - at).to_std().ok()?;
                Some(if late < LATE_MAX { Ok(()) } else { Err(Skipped::Missed { at }) })
            }
        }
    }
}

fn next_after(cron: &Cron, time: DateTime<Utc>) -> Option<DateTime<Utc>> {
    cron.find_next_occurrence(&time, false).ok()
}

impl AutomaticRebalancer {
    pub(crate) fn new(
        config: Config,
        rebalancer: Rebalancer,
        audit: Audit,
        topology: tokio::sync::watch::Receiver<SharedTopology>,
        stopping: CancellationToken,
    ) -> Self {
        let loads = LoadHistory::new(config.idle_window);
        Self { config, rebalancer, audit, topology, stopping, loads, last_outcome: None }
    }

    /// Runs until the gateway stops.
    pub(crate) async fn run(mut self) {
        let mut rounds = Rounds::of(&self.config.schedule);
        tracing::info!("automatic rebalancing is on");
        let mut rate = AppendRate::default();
        let mut gate = IdleGate::new(self.config.idle_bytes_per_s, self.config.idle_window);
        let mut poll = ticker(POLL_INTERVAL);
        while self.stopping.run_until_cancelled(poll.tick()).await.is_some() {
            let now = tokio::time::Instant::now().into_std();
            let topology = self.topology.borrow().clone();
            let reachable = topology.brokers.iter().filter(|broker| broker.reachable);
            let totals: BTreeMap<_, _> =
                reachable.map(|broker| (broker.node, broker.replicated_bytes_total)).collect();
            match rate.observe(totals, now) {
                Rate::TooSoon => {}
                Rate::Unknown => gate.reset(),
                Rate::NoBrokers => {
                    gate.reset();
                    // Otherwise the gauge would keep its last value for as long as no broker is reachable.
                    metric_definitions::append_rate().set(0.0);
                }
                Rate::BytesPerS(bytes_per_s) => {
                    gate.observe(bytes_per_s, now);
                    metric_definitions::append_rate().set(bytes_per_s);
                }
            }
            if !topology.is_reachable() {
                self.loads.reset();
            } else if topology.rules.policy == Policy::Load {
                self.loads.observe(topology.partitions.iter().map(|p| p.load.unwrap_or_default()), now);
            }
            if let Some(due) = rounds.due(now, SystemTime::now().into()) {
                let outcome = match due {
                    Ok(()) if self.config.under_any_load => self.round(Activity::Ignored).await,
                    Ok(()) => self.round(gate.activity()).await,
                    Err(missed) => Err(missed),
                };
                self.report(outcome);
            }
        }
    }

    async fn round(&self, activity: Activity) -> Result<u64, Skipped> {
        let mut settings = self.rebalancer.defaults();
        let policy = settings.policy;
        let cool_down = self.config.cool_down;
        let view = self.rebalancer.view_now(policy).await.map_err(skipped)?;
        let cooling = self.moved_within(cool_down).await?;
        let (plan, loads) = if policy == Policy::Load {
            let recent = self.moved_within(cool_down * RECENT_COOL_DOWNS).await?;
            let proposal = self.loads.propose(view, &settings.plan_request(), &recent)?;
            settings.load_tolerance_percent = Some(proposal.tolerance_percent);
            (proposal.plan, Some(proposal.loads))
        } else {
            (planner::plan(&view, &settings.plan_request()), None)
        };
        let ready = decide(&plan, activity, &cooling)?;
        let settings = RunSettings { partitions: Some(ready), is_automatic: true, ..settings };
        let request = RebalanceRequest { loads, ..RebalanceRequest::from(settings) };
        match self.rebalancer.start(&request).await.map_err(skipped)? {
            Accepted::Started { id } | Accepted::StartedBefore { id } => {
                self.audit.started_rebalance("automatic rebalancing", id).await;
                Ok(id)
            }
            // The other moves may help only together with those that have to wait.
            Accepted::Noop { .. } => {
                match plan.transfers.iter().filter(|transfer| cooling.contains(&transfer.partition)).count() {
                    0 => Err(Skipped::Balanced),
                    partitions => Err(Skipped::CoolingDown { partitions }),
                }
            }
        }
    }

    async fn moved_within(&self, time: Duration) -> Result<BTreeSet<PartitionId>, Skipped> {
        self.rebalancer.cooling_down(time).await.map_err(|error| skipped(error.into()))
    }

    fn report(&mut self, outcome: Result<u64, Skipped>) {
        let name = match &outcome {
            Ok(_) => "started",
            Err(because) => because.name(),
        };
        metric_definitions::automatic_rounds(name).increment(1);
        let is_worth_logging = is_worth_logging(
            matches!(self.config.schedule, Schedule::Cron(_)),
            self.last_outcome.replace(name),
            name,
        );
        match outcome {
            Ok(run) => tracing::info!(run, "automatic rebalance started"),
            Err(because) if is_worth_logging => tracing::info!("not rebalancing now: {because}"),
            Err(because) => tracing::debug!("not rebalancing now: {because}"),
        }
    }
}

/// Frequent rounds are logged when their outcome changes, scheduled ones every time.
fn is_worth_logging(is_scheduled: bool, before: Option<&str>, outcome: &str) -> bool {
    is_scheduled || before != Some(outcome)
}

fn skipped(because: NotStarted) -> Skipped {
    match because {
        NotStarted::Active { .. } => Skipped::Active(because.to_string()),
        NotStarted::Paused => Skipped::Paused,
        NotStarted::Store(SystemStoreError::Unavailable(_)) => {
            Skipped::SystemGroupUnavailable(because.to_string())
        }
        other => Skipped::Refused(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Unavailable;

    #[test]
    fn a_failed_start_names_its_cause() {
        let conflict = SystemStoreError::Conflict { key: "ownership".into(), current_version: 2 };
        let table = [
            (NotStarted::Active { id: 3 }, "active"),
            (NotStarted::Paused, "paused"),
            (SystemStoreError::Unavailable(Unavailable::OutcomeUnknown).into(), "system_group_away"),
            (conflict.into(), "refused"),
        ];
        for (because, name) in table {
            assert_eq!(skipped(because.clone()).name(), name, "{because}");
        }
    }

    #[test]
    fn a_schedule_fires_once_per_time_and_skips_missed_ones() {
        let time = |text: &str| -> DateTime<Utc> { humantime::parse_rfc3339(text).unwrap().into() };
        let cron = "0 3 * * *".parse::<Cron>().unwrap();
        let next = next_after(&cron, time("2026-01-01T12:00:00Z"));
        let mut rounds = Rounds::At(Box::new(cron), next);
        let due = Some(Ok(()));
        let missed = |at: &str| Some(Err(Skipped::Missed { at: time(at) }));
        let table = [
            ("2026-01-01T12:00:01Z", None),
            ("2026-01-02T02:59:59Z", None),
            ("2026-01-02T03:00:00Z", due.clone()),
            ("2026-01-02T03:00:01Z", None),
            // The machine slept for two nights.
            ("2026-01-05T08:00:00Z", missed("2026-01-03T03:00:00Z")),
            ("2026-01-05T08:00:01Z", None),
            ("2026-01-06T03:00:59Z", due.clone()),
            ("2026-01-06T03:01:00Z", None),
            // The clock is set back by two days.
            ("2026-01-04T12:00:00Z", None),
            ("2026-01-05T03:00:00Z", due),
            ("2026-01-05T03:00:01Z", None),
        ];
        for (at, expected) in table {
            assert_eq!(rounds.due(Instant::now(), time(at)), expected, "{at}");
        }
    }

    #[test]
    fn frequent_rounds_are_logged_only_on_change() {
        for (automatic, logged) in [(true, [true; 3]), (false, [true, false, true])] {
            let rounds = [(None, "lagging"), (Some("lagging"), "lagging"), (Some("lagging"), "balanced")];
            assert_eq!(
                rounds.map(|(before, outcome)| is_worth_logging(automatic, before, outcome)),
                logged,
                "{automatic:?}"
            );
        }
    }
}
