//! Writes Zeebe's metrics of rebalancing in Prometheus's text format. Pure.
//!
//! They bypass the recorder, which can neither remove a series nor sum several, and has no `_max`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use evenkeel_protocol::PartitionId;

/// A cluster with more partitions reports its runs and pauses for all of them together. A timer has 15 series,
/// so one for each of 1,000 partitions would triple a gateway's scrape.
pub const DETAILED_PARTITIONS_MAX: u32 = 100;

/// As in Micrometer, which Zeebe uses, `_max` covers this many windows, of which the newest is incomplete.
const MAX_WINDOWS: usize = 3;
const MAX_WINDOW: Duration = Duration::from_secs(60);

/// The labels of one partition's series.
pub fn partition_labels(partition: PartitionId) -> String {
    format!(r#"partition="{partition}",physicalTenant="default""#)
}

/// The labels under which a partition's runs and pauses are reported in a cluster of this size.
pub fn bounded_labels(partition: PartitionId, partitions_count: u32) -> String {
    if partitions_count <= DETAILED_PARTITIONS_MAX {
        partition_labels(partition)
    } else {
        r#"partition="all",physicalTenant="default""#.to_owned()
    }
}

/// Appends a gauge. Each series is given by its labels and its value.
pub fn write_gauge(
    out: &mut String,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (String, f64)>,
) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge");
    for (labels, value) in series {
        let _ = writeln!(out, "{name}{{{labels}}} {value}");
    }
}

/// A histogram of durations for each key, with the longest recent duration as the gauge `NAME_max`.
#[derive(Debug)]
pub struct Timers<K> {
    name: &'static str,
    help: &'static str,
    /// The upper bounds of the buckets in seconds, ascending.
    bounds: &'static [f64],
    timers: BTreeMap<K, Timer>,
}

#[derive(Debug)]
struct Timer {
    /// How many durations fell into each bucket. The last one has no upper bound.
    counts: Vec<u64>,
    sum: Duration,
    /// When each window began, and its longest duration. Newest first.
    windows: [Option<(Instant, Duration)>; MAX_WINDOWS],
}

/// The sum of the timers that share their labels.
struct Total {
    counts: Vec<u64>,
    sum: Duration,
    max: Duration,
}

impl Timer {
    fn recent_max(&self, now: Instant) -> Duration {
        let is_recent = |began| now.saturating_duration_since(began) < MAX_WINDOW * MAX_WINDOWS as u32;
        let recent = self.windows.iter().flatten().filter(|(began, _)| is_recent(*began));
        recent.map(|(_, max)| *max).max().unwrap_or_default()
    }
}

impl<K: Ord> Timers<K> {
    /// `bounds` are the upper bounds of the buckets in seconds, ascending.
    pub const fn new(name: &'static str, help: &'static str, bounds: &'static [f64]) -> Self {
        Self { name, help, bounds, timers: BTreeMap::new() }
    }

    /// Counts a duration that ended `now`.
    pub fn record(&mut self, key: K, took: Duration, now: Instant) {
        let timer = self.timers.entry(key).or_insert_with(|| Timer {
            counts: vec![0; self.bounds.len() + 1],
            sum: Duration::ZERO,
            windows: [None; MAX_WINDOWS],
        });
        timer.counts[self.bounds.partition_point(|bound| *bound < took.as_secs_f64())] += 1;
        timer.sum = timer.sum.saturating_add(took);
        match &mut timer.windows[0] {
            Some((began, max)) if now.saturating_duration_since(*began) < MAX_WINDOW => *max = took.max(*max),
            _ => {
                timer.windows.rotate_right(1);
                timer.windows[0] = Some((now, took));
            }
        }
    }

    /// Appends the timers. Those whose keys have the same `labels` are summed, and those without any are left out.
    /// The `expected` keys are present from the start, so that `increase` sees their first duration.
    pub fn write(
        &self,
        out: &mut String,
        expected: impl IntoIterator<Item = K>,
        labels: impl Fn(&K) -> Option<String>,
        now: Instant,
    ) {
        let Self { name, help, bounds, timers } = self;
        let zero = || Total { counts: vec![0; bounds.len() + 1], sum: Duration::ZERO, max: Duration::ZERO };
        let mut totals = BTreeMap::new();
        for labels in expected.into_iter().filter_map(|key| labels(&key)) {
            totals.entry(labels).or_insert_with(zero);
        }
        for (labels, timer) in timers.iter().filter_map(|(key, timer)| Some((labels(key)?, timer))) {
            let total = totals.entry(labels).or_insert_with(zero);
            total.counts.iter_mut().zip(&timer.counts).for_each(|(total, count)| *total += count);
            total.sum = total.sum.saturating_add(timer.sum);
            total.max = total.max.max(timer.recent_max(now));
        }

        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} histogram");
        for (labels, total) in &totals {
            let mut below = 0;
            for (bound, count) in bounds.iter().zip(&total.counts) {
                below += count;
                // Zeebe writes a whole number as `1.0`, and queries compare the text.
                let _ = writeln!(out, "{name}_bucket{{{labels},le=\"{bound:?}\"}} {below}");
            }
            let count: u64 = total.counts.iter().sum();
            let _ = writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}");
            let _ = writeln!(out, "{name}_sum{{{labels}}} {}", total.sum.as_secs_f64());
            let _ = writeln!(out, "{name}_count{{{labels}}} {count}");
        }
        let longest = totals.into_iter().map(|(labels, total)| (labels, total.max.as_secs_f64()));
        write_gauge(
            out,
            &format!("{name}_max"),
            "The longest duration in the last two to three minutes, or 0.",
            longest,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timers() -> Timers<PartitionId> {
        Timers::new("t", "Time.", &[0.5, 1.0])
    }

    fn written(timers: &Timers<PartitionId>, partitions_count: u32, now: Instant) -> String {
        let mut out = String::new();
        let labels = |partition: &PartitionId| Some(bounded_labels(*partition, partitions_count));
        timers.write(&mut out, (1..=partitions_count).map(PartitionId), labels, now);
        out.replace(r#",physicalTenant="default""#, "")
    }

    #[test]
    fn a_timer_is_a_cumulative_histogram_that_starts_at_zero() {
        let (mut timers, now) = (timers(), Instant::now());
        for ms in [0, 500, 750, 4_000] {
            timers.record(PartitionId(1), Duration::from_millis(ms), now);
        }
        let expected = r#"# HELP t Time.
# TYPE t histogram
t_bucket{partition="1",le="0.5"} 2
t_bucket{partition="1",le="1.0"} 3
t_bucket{partition="1",le="+Inf"} 4
t_sum{partition="1"} 5.25
t_count{partition="1"} 4
t_bucket{partition="2",le="0.5"} 0
t_bucket{partition="2",le="1.0"} 0
t_bucket{partition="2",le="+Inf"} 0
t_sum{partition="2"} 0
t_count{partition="2"} 0
# HELP t_max The longest duration in the last two to three minutes, or 0.
# TYPE t_max gauge
t_max{partition="1"} 4
t_max{partition="2"} 0
"#;
        assert_eq!(written(&timers, 2, now), expected);
    }

    #[test]
    fn a_large_cluster_has_one_timer_for_all_partitions() {
        let (mut timers, now) = (timers(), Instant::now());
        for partition in 1..=1_000 {
            timers.record(PartitionId(partition), Duration::from_secs(u64::from(partition % 2)), now);
        }
        let text = written(&timers, 1_000, now);
        let series: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        let expected = [
            r#"t_bucket{partition="all",le="0.5"} 500"#,
            r#"t_bucket{partition="all",le="1.0"} 1000"#,
            r#"t_bucket{partition="all",le="+Inf"} 1000"#,
            r#"t_sum{partition="all"} 500"#,
            r#"t_count{partition="all"} 1000"#,
            r#"t_max{partition="all"} 1"#,
        ];
        assert_eq!(series, expected);
    }

    #[test]
    fn the_maximum_falls_to_what_is_still_recent() {
        let (mut timers, start) = (timers(), Instant::now());
        let at = |s| start + Duration::from_secs(s);
        for (s, took) in [(0, 3), (59, 9), (70, 5), (140, 2)] {
            timers.record(PartitionId(1), Duration::from_secs(took), at(s));
        }
        for (s, max) in [(179, 9), (180, 5), (250, 2), (320, 0)] {
            let text = written(&timers, 1, at(s));
            assert!(text.ends_with(&format!("t_max{{partition=\"1\"}} {max}\n")), "at {s} s: {text}");
        }
    }
}
