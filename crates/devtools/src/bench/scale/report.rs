//! The figures of `bench scale`. The field names are its JSON.

use bytesize::ByteSize;
use evenkeel_admin::failure::Failure;
use serde::Serialize;

/// Everything that was measured.
#[derive(Debug, Serialize)]
pub struct Report {
    pub records: u64,
    #[serde(flatten)]
    pub under_load: UnderLoad,
    /// `None` with `--no-rebuild`.
    pub move_rate: Option<MoveRate>,
    pub plan: Planning,
}

/// Growing, shrinking and doubling while clients write.
#[derive(Debug, Default, Serialize)]
pub struct UnderLoad {
    pub full_writes_per_s: f64,
    /// The same with the added brokers.
    pub grown_writes_per_s: f64,
    pub offered_writes_per_s: f64,
    pub grow: Resize,
    pub shrink: Resize,
    pub doubling: Doubling,
    pub acknowledged: u64,
    pub failed: u64,
    pub missed_by_watch: u64,
    pub missed_by_exporter: u64,
}

/// One change under load.
#[derive(Debug, Default, Serialize)]
pub struct Resize {
    pub from_brokers: usize,
    pub to_brokers: usize,
    pub seconds: f64,
    pub bytes: u64,
    /// Without those of the system group, as `copies_min` is.
    pub copies: usize,
    pub copies_min: usize,
    /// Less than was offered if clients fell behind.
    pub writes_per_s: f64,
    pub p99_before_ms: f64,
    pub p99_ms: f64,
}

/// A doubling of the partitions under load.
#[derive(Debug, Default, Serialize)]
pub struct Doubling {
    pub from_partitions: u32,
    pub to_partitions: u32,
    pub seconds: f64,
    pub bytes: u64,
    pub writes_per_s: f64,
    pub failed: u64,
    pub p99_before_ms: f64,
    pub p99_ms: f64,
    /// How long the moving keys of a partition waited. `None` if no leader has reported it.
    pub pause_p50_ms: Option<f64>,
    pub pause_max_ms: Option<f64>,
    /// The same for leader transfers under the same load.
    pub transfer_pause_p50_ms: Option<f64>,
    pub transfer_pause_max_ms: Option<f64>,
    pub before: Footprint,
    pub peak_resident_bytes: u64,
    pub after: Footprint,
}

/// Of broker 0, without load or compactions.
#[derive(Debug, Default, Serialize)]
pub struct Footprint {
    pub resident_bytes: u64,
    /// With the changes that are kept for watches.
    pub state_bytes: u64,
    pub wal_bytes: u64,
}

/// The time for one broker's replicas to reach an empty disk, without a rate limit or a load.
#[derive(Debug, Default, Serialize)]
pub struct MoveRate {
    pub bytes: u64,
    pub rebuild_seconds: f64,
    pub move_seconds: f64,
}

/// The time to plan a change of a tenth of the brokers.
#[derive(Debug, Default, Serialize)]
pub struct Planning {
    pub partitions: u32,
    pub brokers: u32,
    pub add_seconds: f64,
    pub remove_seconds: f64,
}

impl Resize {
    fn to_text(&self) -> String {
        let Self { from_brokers, to_brokers, seconds, copies, copies_min, p99_before_ms, p99_ms, .. } = self;
        let of_min = if copies == copies_min { 1.0 } else { *copies as f64 / *copies_min as f64 };
        format!(
            "{from_brokers} to {to_brokers} brokers: {} in {seconds:.1} s\n  \
             copies   {copies}, at least {copies_min}: {of_min:.2} times the minimum\n  \
             load     {:.0} writes/s\n  \
             p99      {p99_ms:.1} ms, {p99_before_ms:.1} ms just before: {:.2} times",
            ByteSize(self.bytes),
            self.writes_per_s,
            p99_ms / p99_before_ms
        )
    }
}

impl Doubling {
    fn to_text(&self) -> String {
        let Self { from_partitions, to_partitions, seconds, p99_before_ms, p99_ms, before, after, .. } = self;
        let pause = |median: Option<f64>, most: Option<f64>| match median.zip(most) {
            Some((median, most)) => format!("{median:.1} ms, at most {most:.1} ms"),
            None => "unknown".to_owned(),
        };
        let growth = |before: u64, after: u64| {
            format!(
                "{}, {} before: {:.2} times",
                ByteSize(after),
                ByteSize(before),
                after as f64 / before as f64
            )
        };
        let splits = pause(self.pause_p50_ms, self.pause_max_ms);
        let transfers = pause(self.transfer_pause_p50_ms, self.transfer_pause_max_ms);
        let memory = growth(before.resident_bytes, after.resident_bytes);
        let disk = growth(before.state_bytes + before.wal_bytes, after.state_bytes + after.wal_bytes);
        [
            format!(
                "{from_partitions} to {to_partitions} partitions: {} in {seconds:.1} s",
                ByteSize(self.bytes)
            ),
            format!("load     {:.0} writes/s, {} failed", self.writes_per_s, self.failed),
            format!("pause    {splits}; of a leader transfer {transfers}"),
            format!(
                "p99      {p99_ms:.1} ms, {p99_before_ms:.1} ms just before: {:.2} times",
                p99_ms / p99_before_ms
            ),
            format!("memory   {memory}; at most {} meanwhile", ByteSize(self.peak_resident_bytes)),
            format!("disk     {disk}; without the WAL {}", growth(before.state_bytes, after.state_bytes)),
        ]
        .join("\n  ")
    }
}

impl MoveRate {
    fn to_text(&self) -> String {
        let per_second = |seconds: f64| ByteSize((self.bytes as f64 / seconds) as u64);
        format!(
            "without a rate limit: moves {}/s, a rebuild from an empty disk {}/s: {:.2} times as fast",
            per_second(self.move_seconds),
            per_second(self.rebuild_seconds),
            self.rebuild_seconds / self.move_seconds
        )
    }
}

impl Report {
    pub fn to_text(&self) -> String {
        let Self { records, under_load: load, move_rate: rate, plan } = self;
        let mut lines = vec![
            format!(
                "{records} records; {:.0} writes/s, of {:.0} at full load, or {:.0} with the added brokers",
                load.offered_writes_per_s, load.full_writes_per_s, load.grown_writes_per_s
            ),
            load.grow.to_text(),
            load.shrink.to_text(),
            load.doubling.to_text(),
            format!(
                "{} writes acknowledged, {} failed; the watch missed {}, the exporter {}",
                load.acknowledged, load.failed, load.missed_by_watch, load.missed_by_exporter
            ),
        ];
        lines.extend(rate.as_ref().map(MoveRate::to_text));
        lines.push(format!(
            "a plan for {} partitions on {} brokers: {:.3} s to add a tenth, {:.3} s to remove a tenth",
            plan.partitions, plan.brokers, plan.add_seconds, plan.remove_seconds
        ));
        lines.join("\n")
    }
}

impl UnderLoad {
    /// Fails if clients noticed more than latency.
    pub fn check(&self) -> Result<(), Failure> {
        let gates = [
            (self.failed, "client requests failed"),
            (self.missed_by_watch, "changes never reached the watch"),
            (self.missed_by_exporter, "changes were never exported"),
        ];
        let broken = gates.iter().filter(|(count, _)| *count > 0);
        let broken: Vec<String> = broken.map(|(count, what)| format!("{count} {what}")).collect();
        if broken.is_empty() { Ok(()) } else { Err(Failure::new(1, broken.join("; "))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_requests_and_missed_changes_fail_the_command() {
        UnderLoad::default().check().unwrap();
        for (measured, message) in [
            (UnderLoad { failed: 1, ..Default::default() }, "1 client requests failed"),
            (UnderLoad { missed_by_watch: 2, ..Default::default() }, "2 changes never reached the watch"),
            (UnderLoad { missed_by_exporter: 3, ..Default::default() }, "3 changes were never exported"),
        ] {
            assert_eq!(measured.check().unwrap_err().message, message);
        }
    }
}
