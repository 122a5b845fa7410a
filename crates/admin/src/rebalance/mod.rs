//! Follows and reports rebalance runs.

pub mod follow;
pub mod load;
pub mod report;

use std::time::Duration;

use evenkeel_api::rebalance::{PartitionResult, Run, RunPartition, RunResult};

/// Questions about a [`Run`].
pub trait RunExt {
    /// Whether it has ended, with any result.
    fn is_finished(&self) -> bool;
    /// How long it took, by the clocks of the gateways that carried it out.
    fn took(&self) -> Option<Duration>;
    /// Whether it completed, and every partition has its desired leader.
    fn succeeded(&self) -> bool;
    /// The partitions whose leadership it transferred.
    fn transferred(&self) -> impl Iterator<Item = &RunPartition>;
    /// The partitions that have not reached their desired leader.
    fn failed(&self) -> impl Iterator<Item = &RunPartition>;
}

impl RunExt for Run {
    fn is_finished(&self) -> bool {
        self.finished_at.is_some() || self.result.is_some()
    }

    fn took(&self) -> Option<Duration> {
        let at = |time: &str| humantime::parse_rfc3339(time).ok();
        at(self.finished_at.as_ref()?)?.duration_since(at(&self.started_at)?).ok()
    }

    fn succeeded(&self) -> bool {
        self.result == Some(RunResult::Completed.into()) && self.failed().next().is_none()
    }

    fn transferred(&self) -> impl Iterator<Item = &RunPartition> {
        self.partitions.iter().filter(|partition| result_of(partition) == Some(PartitionResult::Transferred))
    }

    fn failed(&self) -> impl Iterator<Item = &RunPartition> {
        self.partitions
            .iter()
            .filter(|partition| !result_of(partition).is_some_and(PartitionResult::is_success))
    }
}

/// `None` until the partition is done, and for a result that this version does not know.
fn result_of(partition: &RunPartition) -> Option<PartitionResult> {
    partition.result.as_ref()?.known()
}

/// A duration as requests carry it: `PT2S`, `PT0.5S`.
pub fn iso_8601(duration: Duration) -> String {
    let fraction = format!(".{:09}", duration.subsec_nanos());
    format!("PT{}{}S", duration.as_secs(), fraction.trim_end_matches('0').trim_end_matches('.'))
}

/// The inverse of [`iso_8601`].
fn parse_iso_8601(text: &str) -> Option<Duration> {
    Duration::try_from_secs_f64(text.strip_prefix("PT")?.strip_suffix('S')?.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_iso_8601_on_the_wire() {
        for (given, expected) in
            [(2_000_000, "PT2S"), (500_000, "PT0.5S"), (90_000_000, "PT90S"), (1, "PT0.000001S")]
        {
            assert_eq!(iso_8601(Duration::from_micros(given)), expected);
            assert_eq!(parse_iso_8601(expected), Some(Duration::from_micros(given)));
        }
    }

    #[test]
    fn run_reports_its_duration() {
        let running = Run { started_at: "2026-01-01T00:00:00.250Z".into(), ..Run::default() };
        assert_eq!(running.took(), None);
        let finished = Run { finished_at: Some("2026-01-01T00:01:00.000Z".into()), ..running };
        assert_eq!(finished.took(), Some(Duration::from_millis(59_750)));
    }
}
