//! Zeebe's metrics of runs. In Zeebe the coordinator exports them; here a run's owner does.
//!
//! Dashboards take the maximum of the state over all processes, so only the owner of the newest run may show it.
//! The timers count a run when it ends, from its final results. So each run counts once, whoever began it, and
//! the counts agree with its history.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_cluster::zeebe_metrics::{Timers, bounded_labels, write_gauge};
use evenkeel_protocol::PartitionId;
use tokio::time::Instant;

use super::model::{Run, RunHead, RunResult, StepState};
use crate::steps::outcome::{Outcome, PartitionResult, Phases};

const RUN_SECONDS: &[f64] = &[1.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0];
const PARTITION_SECONDS: &[f64] = &[0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0];

/// What this gateway reports about the runs that it has owned.
pub(super) struct Progress {
    shown: Option<Shown>,
    /// By the name of the result.
    runs: Timers<&'static str>,
    partitions: Timers<(PartitionId, &'static str)>,
}

/// The run whose state is exported.
struct Shown {
    id: u64,
    has_ended: bool,
    steps: BTreeMap<PartitionId, Step>,
}

#[derive(Clone, Copy)]
enum Step {
    Pending,
    /// Since this time.
    Transferring(Instant),
    /// With its duration, if it ran on this gateway.
    Completed(Option<Duration>),
}

impl Step {
    /// Zeebe's number for it.
    fn number(self) -> f64 {
        match self {
            Self::Pending => 1.0,
            Self::Transferring(_) => 2.0,
            Self::Completed(_) => 3.0,
        }
    }

    /// The state of two partitions together: transferring if either is, and completed if both are.
    fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Completed(_), _) | (_, Self::Transferring(_)) => other,
            _ => self,
        }
    }
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            shown: None,
            runs: Timers::new(
                "zeebe_cluster_rebalance_elapsed_seconds",
                "Duration of the rebalance runs that ended on this gateway, even if nothing moved.",
                RUN_SECONDS,
            ),
            partitions: Timers::new(
                "zeebe_cluster_rebalance_partition_duration_seconds",
                "Time that those runs spent on each partition; 0 for ALREADY_LEADER.",
                PARTITION_SECONDS,
            ),
        }
    }

    /// Shows a run that this gateway has started or taken over.
    pub(super) fn show(&mut self, run: &Run, now: Instant) {
        let step = |partition| match run.state(partition) {
            None | Some(StepState::Next) => Step::Pending,
            Some(StepState::Begun) => Step::Transferring(now),
            Some(StepState::Ended(_)) => Step::Completed(None),
        };
        let planned = run.plan.iter().map(|planned| (planned.partition, step(planned.partition)));
        let unchanged = run.unchanged_partitions().map(|partition| (partition, Step::Completed(None)));
        let steps = planned.chain(unchanged).collect();
        self.shown = Some(Shown { id: run.head.id, has_ended: run.head.result.is_some(), steps });
    }

    /// The id of the run that is shown.
    pub(super) fn shown(&self) -> Option<u64> {
        self.shown.as_ref().map(|shown| shown.id)
    }

    fn step(&mut self, run: u64, partition: PartitionId) -> Option<&mut Step> {
        self.shown.as_mut().filter(|shown| shown.id == run)?.steps.get_mut(&partition)
    }

    /// A partition that gets a second turn keeps the start of its first.
    pub(super) fn begin_step(&mut self, run: u64, partition: PartitionId, now: Instant) {
        if let Some(step @ Step::Pending) = self.step(run, partition) {
            *step = Step::Transferring(now);
        }
    }

    pub(super) fn end_step(&mut self, run: u64, partition: PartitionId, now: Instant) {
        if let Some(step) = self.step(run, partition) {
            *step = Step::Completed(match *step {
                Step::Transferring(since) => Some(now.saturating_duration_since(since)),
                Step::Pending | Step::Completed(_) => None,
            });
        }
    }

    /// Counts a run that has ended with this result.
    pub(super) fn count(&mut self, run: &Run, result: RunResult, now: Instant) {
        self.runs.record(label(result), elapsed(&run.head), now.into_std());
        for (partition, result) in run.results() {
            let took = match self.step(run.head.id, partition) {
                _ if result == PartitionResult::AlreadyLeader => Duration::ZERO,
                Some(Step::Completed(Some(took))) => *took,
                _ => run.outcome(partition).map_or(Duration::ZERO, time_at_leader),
            };
            self.partitions.record((partition, result.name()), took, now.into_std());
        }
        if let Some(shown) = self.shown.as_mut().filter(|shown| shown.id == run.head.id) {
            shown.has_ended = true;
        }
    }

    /// This gateway no longer owns the run. Unless it has ended, the next owner shows it.
    pub(super) fn release(&mut self, run: u64) {
        self.shown.take_if(|shown| shown.id == run && !shown.has_ended);
    }

    /// Another run has followed this one.
    pub(super) fn hide(&mut self, run: u64) {
        self.shown.take_if(|shown| shown.id == run);
    }

    /// The metrics in Prometheus's text format.
    pub(super) fn render(&self, partitions_count: u32, now: Instant) -> String {
        let (mut out, now) = (String::new(), now.into_std());
        let results = [RunResult::Completed, RunResult::Cancelled, RunResult::Failed].map(label);
        self.runs.write(&mut out, results, |result| Some(format!(r#"result="{result}""#)), now);

        let successes = [PartitionResult::Transferred, PartitionResult::AlreadyLeader];
        let expected =
            (1..=partitions_count).flat_map(|id| successes.map(|result| (PartitionId(id), result.name())));
        let labels = |(partition, result): &(PartitionId, &str)| {
            Some(format!(r#"{},result="{result}""#, bounded_labels(*partition, partitions_count)))
        };
        self.partitions.write(&mut out, expected, labels, now);

        let mut states: BTreeMap<String, Step> = BTreeMap::new();
        for (partition, step) in self.shown.iter().flat_map(|shown| &shown.steps) {
            let state = states.entry(bounded_labels(*partition, partitions_count)).or_insert(*step);
            *state = state.and(*step);
        }
        write_gauge(
            &mut out,
            "zeebe_cluster_rebalance_partition_state",
            "On the gateway that owns or owned the newest run: 1 pending, 2 transferring, 3 completed.",
            states.into_iter().map(|(labels, step)| (labels, step.number())),
        );
        out
    }
}

fn label(result: RunResult) -> &'static str {
    match result {
        RunResult::Completed => "COMPLETED",
        RunResult::Cancelled => "CANCELLED",
        RunResult::Failed => "FAILED",
    }
}

/// From the stored times, which include the part of earlier owners.
fn elapsed(head: &RunHead) -> Duration {
    let parse = |at: &str| humantime::parse_rfc3339(at).ok();
    let times = head.finished_at.as_deref().and_then(parse).zip(parse(&head.started_at));
    times.and_then(|(finished, started)| finished.duration_since(started).ok()).unwrap_or_default()
}

/// Stands in for the duration of a step that an earlier owner ran.
fn time_at_leader(outcome: &Outcome) -> Duration {
    let Phases { probe_us, catch_up_us, freeze_us, election_us } = outcome.phases.unwrap_or_default();
    [probe_us, catch_up_us, freeze_us, election_us].into_iter().map(Duration::from_micros).sum()
}
