//! The measurements, checks and output of `evenkeel bench rebalance`. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_admin::rebalance::RunExt;
use evenkeel_api::rebalance::{Run, RunResult};
use serde_json::{Value, json};

use crate::bench::spread::Spread;
use crate::load::Gaps;

/// One rebalance.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// Partitions that were not led by their primary before it.
    pub misplaced: BTreeSet<u32>,
    /// Partitions that it moved.
    pub moved: BTreeSet<u32>,
    /// Whether the run succeeded for every partition.
    pub succeeded: bool,
    pub took: Option<Duration>,
    /// How long the old leaders held writes back, for each moved partition.
    frozen_ms: Vec<f64>,
    /// Longest time without an acknowledgement, for each moved partition that was written to; before the
    /// rebalance, and around it.
    gaps_before_ms: Vec<f64>,
    gaps_ms: Vec<f64>,
    /// The same around it for the partitions that stayed: what load and machine cause in that very time.
    gaps_of_others_ms: Vec<f64>,
}

impl Round {
    pub fn new(misplaced: BTreeSet<u32>, run: Option<&Run>, gaps_before: &Gaps, gaps: &Gaps) -> Self {
        // If there was no run, that is as good as one with nothing to do.
        let nothing = Run { result: Some(RunResult::Completed.into()), ..Run::default() };
        let run = run.unwrap_or(&nothing);
        let moved: BTreeSet<u32> = run.transferred().map(|partition| partition.partition_id).collect();
        let of_moved = |gaps: &Gaps| -> Vec<f64> {
            moved.iter().filter_map(|id| Some(*gaps.partitions_us.get(id)? as f64 / 1e3)).collect()
        };
        let others = gaps.partitions_us.iter().filter(|(id, _)| !moved.contains(id));
        Self {
            took: run.took(),
            succeeded: run.succeeded(),
            frozen_ms: run.transferred().filter_map(|partition| partition.gap_ms).collect(),
            gaps_before_ms: of_moved(gaps_before),
            gaps_ms: of_moved(gaps),
            gaps_of_others_ms: others.map(|(_, us)| *us as f64 / 1e3).collect(),
            misplaced,
            moved,
        }
    }
}

/// All rounds.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub partitions: u32,
    pub clients: u32,
    pub value_bytes: usize,
    pub load_percent: u32,
    pub capacity_per_second: f64,
    /// Acknowledged during the rounds.
    pub per_second: f64,
    pub failed: u64,
    /// How many requests were retried, whatever the outcome.
    pub retried: u64,
    pub p99_before_ms: f64,
    pub p99_during_ms: f64,
    pub rounds: Vec<Round>,
}

impl Report {
    /// Requirements that were not met.
    pub fn broken(&self) -> Vec<String> {
        let mut broken = Vec::new();
        if self.failed > 0 {
            broken.push(format!("{} client requests failed", self.failed));
        }
        for (round, number) in self.rounds.iter().zip(1..) {
            if round.misplaced.is_empty() {
                broken.push(format!("round {number}: nothing was misplaced, so nothing was measured"));
            }
            if !round.succeeded {
                broken.push(format!("round {number}: some partitions did not reach their target"));
            }
            let left = round.misplaced.difference(&round.moved).count();
            let needless = round.moved.difference(&round.misplaced).count();
            if left + needless > 0 {
                broken.push(format!(
                    "round {number}: of {} misplaced partitions {left} were not moved, and {needless} others were",
                    round.misplaced.len()
                ));
            }
        }
        broken
    }

    fn spread(&self, of_round: impl Fn(&Round) -> &[f64]) -> Option<Spread> {
        let values: Vec<f64> = self.rounds.iter().flat_map(of_round).copied().collect();
        Spread::of(&values)
    }

    fn total(&self, of_round: impl Fn(&Round) -> usize) -> usize {
        self.rounds.iter().map(of_round).sum()
    }

    fn runs_s(&self) -> Option<Spread> {
        let took = self.rounds.iter().filter_map(|round| round.took);
        Spread::of(&took.map(|took| took.as_secs_f64()).collect::<Vec<_>>())
    }
}

pub fn to_json(report: &Report) -> Value {
    json!({
        "rounds": report.rounds.len(),
        "partitions": report.partitions,
        "clients": report.clients,
        "value_bytes": report.value_bytes,
        "load_percent": report.load_percent,
        "capacity_writes_per_s": report.capacity_per_second.round(),
        "writes_per_s": report.per_second.round(),
        "failed": report.failed,
        "retried": report.retried,
        "misplaced": report.total(|round| round.misplaced.len()),
        "moved": report.total(|round| round.moved.len()),
        "moved_and_written_to": report.total(|round| round.gaps_ms.len()),
        "write_gap_ms": report.spread(|round| &round.gaps_ms),
        "write_gap_before_ms": report.spread(|round| &round.gaps_before_ms),
        "write_gap_of_others_ms": report.spread(|round| &round.gaps_of_others_ms),
        "frozen_ms": report.spread(|round| &round.frozen_ms),
        "run_s": report.runs_s(),
        "client_p99_before_ms": report.p99_before_ms,
        "client_p99_during_ms": report.p99_during_ms,
        "broken": report.broken(),
    })
}

pub fn to_text(report: &Report) -> String {
    let millis = |of_round: fn(&Round) -> &[f64]| match report.spread(of_round) {
        Some(Spread { p50, p99, max }) => format!("p50 {p50:.1} ms   p99 {p99:.1} ms   max {max:.1} ms"),
        None => "nothing measured".to_owned(),
    };
    let runs = match report.runs_s() {
        Some(Spread { p50, max, .. }) => format!("p50 {p50:.3} s   max {max:.3} s"),
        None => "nothing measured".to_owned(),
    };
    let ratio = match report.p99_before_ms {
        before if before > 0.0 => format!("   ({:.2} ×)", report.p99_during_ms / before),
        _ => String::new(),
    };
    [
        format!(
            "load         {:.0} writes/s, {} % of {:.0}  ({} clients, {} bytes)",
            report.per_second,
            report.load_percent,
            report.capacity_per_second,
            report.clients,
            report.value_bytes
        ),
        format!(
            "rounds       {}: {} of {} misplaced partitions moved",
            report.rounds.len(),
            report.total(|round| round.moved.len()),
            report.total(|round| round.misplaced.len())
        ),
        format!("failed       {}   (retries: {})", report.failed, report.retried),
        format!(
            "write gap    {}   per moved partition, of which {} were written to meanwhile",
            millis(|round| &round.gaps_ms),
            report.total(|round| round.gaps_ms.len())
        ),
        format!("  before     {}", millis(|round| &round.gaps_before_ms)),
        format!(
            "  others     {}   meanwhile, per partition that stayed",
            millis(|round| &round.gaps_of_others_ms)
        ),
        format!("frozen       {}   as reported by the old leaders", millis(|round| &round.frozen_ms)),
        format!("run          {runs}"),
        format!(
            "client p99   {:.1} ms before, {:.1} ms during{ratio}",
            report.p99_before_ms, report.p99_during_ms
        ),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::parse_run;

    use super::*;

    fn gaps(partitions: &[(u32, u64)]) -> Gaps {
        Gaps { overall_us: 0, partitions_us: partitions.iter().copied().collect() }
    }

    fn run() -> Run {
        let text = r#"{"rebalanceId":1,"startedAt":"2026-01-01T00:00:00.000Z","finishedAt":"2026-01-01T00:00:00.250Z",
            "result":"COMPLETED","partitions":[
            {"partitionId":2,"result":"TRANSFERRED","gapMs":2.5},{"partitionId":5,"result":"TRANSFERRED","gapMs":3.5}]}"#;
        parse_run(text)
    }

    fn round(misplaced: &[u32]) -> Round {
        let (before, during) =
            (gaps(&[(1, 90_000), (2, 1_000), (5, 2_000)]), gaps(&[(1, 3_000), (2, 4_000), (5, 6_000)]));
        Round::new(misplaced.iter().copied().collect(), Some(&run()), &before, &during)
    }

    fn report(rounds: Vec<Round>) -> Report {
        Report {
            partitions: 12,
            clients: 64,
            value_bytes: 256,
            load_percent: 70,
            capacity_per_second: 3500.4,
            per_second: 2450.2,
            p99_before_ms: 4.0,
            p99_during_ms: 5.0,
            rounds,
            ..Report::default()
        }
    }

    #[test]
    fn report_shows_the_measurements() {
        let expected = "\
load         2450 writes/s, 70 % of 3500  (64 clients, 256 bytes)
rounds       2: 4 of 4 misplaced partitions moved
failed       0   (retries: 0)
write gap    p50 4.0 ms   p99 6.0 ms   max 6.0 ms   per moved partition, of which 4 were written to meanwhile
  before     p50 1.0 ms   p99 2.0 ms   max 2.0 ms
  others     p50 3.0 ms   p99 3.0 ms   max 3.0 ms   meanwhile, per partition that stayed
frozen       p50 2.5 ms   p99 3.5 ms   max 3.5 ms   as reported by the old leaders
run          p50 0.250 s   max 0.250 s
client p99   4.0 ms before, 5.0 ms during   (1.25 ×)";
        let report = report(vec![round(&[2, 5]), round(&[2, 5])]);
        assert_eq!(to_text(&report), expected);
        let json = to_json(&report);
        assert_eq!((&json["moved"], &json["misplaced"]), (&4.into(), &4.into()));
        assert_eq!(json["write_gap_ms"], json!({"p50": 4.0, "p99": 6.0, "max": 6.0}));
        assert_eq!(json["broken"], json!([]));
    }

    #[test]
    fn unwritten_partitions_have_no_gap() {
        let round = Round::new([2, 5].into(), Some(&run()), &gaps(&[]), &gaps(&[(5, 6_000)]));
        let json = to_json(&report(vec![round]));
        assert_eq!((&json["moved"], &json["moved_and_written_to"]), (&2.into(), &1.into()));
        assert_eq!(json["write_gap_ms"]["p50"], 6.0);
        assert!(json["write_gap_before_ms"].is_null());
    }

    #[test]
    fn failures_and_wrong_moves_fail_the_checks() {
        let broken = |report: Report| report.broken().join("; ");
        assert_eq!(broken(report(vec![round(&[2, 5])])), "");
        assert_eq!(
            broken(report(vec![round(&[2, 5, 7])])),
            "round 1: of 3 misplaced partitions 1 were not moved, and 0 others were"
        );
        assert_eq!(
            broken(report(vec![round(&[2, 5]), round(&[2])])),
            "round 2: of 1 misplaced partitions 0 were not moved, and 1 others were"
        );
        let failed = Report { failed: 2, ..report(vec![round(&[2, 5])]) };
        assert_eq!(broken(failed), "2 client requests failed");
        let nothing = Round::new(BTreeSet::new(), None, &gaps(&[]), &gaps(&[]));
        assert!(broken(report(vec![nothing])).contains("nothing was measured"));
        let unmoved = Round::new([3].into(), None, &gaps(&[]), &gaps(&[]));
        assert!(broken(report(vec![unmoved])).contains("1 were not moved"));
        let unfinished = Round { succeeded: false, ..round(&[2, 5]) };
        assert!(broken(report(vec![unfinished])).contains("did not reach their target"));
    }

    #[test]
    fn empty_report_says_nothing_measured() {
        assert!(to_text(&report(Vec::new())).contains("write gap    nothing measured"));
        assert!(to_json(&report(Vec::new()))["frozen_ms"].is_null());
    }
}
