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

/// Growing and shrinking while clients write.
#[derive(Debug, Default, Serialize)]
pub struct UnderLoad {
    pub full_writes_per_s: f64,
    /// The same with the added brokers.
    pub grown_writes_per_s: f64,
    pub offered_writes_per_s: f64,
    pub grow: Resize,
    pub shrink: Resize,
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
