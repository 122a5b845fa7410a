//! `evenkeel bench catch-up`: what clients see while a restarted broker catches up.
//!
//! It starts a temporary cluster and runs a closed-loop load through four phases: with all brokers, with one
//! killed, from its restart until it has caught up, and afterwards. The last phase has the same leaders and
//! table sizes as the third, so their difference is the cost of catching up.

use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::bench::own_cluster::{
    LoadedCluster, balance_leaders, fill, kill_broker, on_own_cluster, until_replaced,
};
use crate::load::Load;
use crate::local_cluster::follower_lags::follower_lags;
use crate::local_cluster::{LocalCluster, log_tail};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Under load something is always being replicated, so a broker has caught up once it lags by no more than is
/// written in this time.
const CAUGHT_UP_SECONDS: f64 = 0.1;
/// A broker that takes longer does not catch up under this load.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// The broker that is killed.
const VICTIM: usize = 0;

#[derive(Args, Debug)]
pub struct CatchUpBenchArgs {
    /// Seconds for which the broker is down
    #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    away: u64,
    /// Records to write first; a broker that was down for long receives all of them in a snapshot
    #[arg(long, default_value_t = 0, value_name = "N")]
    records: u64,
    /// Seconds to measure with all brokers, before and afterwards
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    on: LoadedCluster,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: CatchUpBenchArgs) -> Result<(), Failure> {
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let measured = on_own_cluster(args.on.brokers, args.on.partitions, LocalCluster::start, measure).await?;
    args.output.show(|| measured.to_text(), || measured.to_json())?;
    match (measured.final_lag, measured.failed()) {
        (Some(entries), _) => Err(Failure::new(
            1,
            format!("broker {VICTIM} still lagged by {entries} entries after {CATCH_UP_TIMEOUT:?}"),
        )),
        (None, 0) => Ok(()),
        (None, failed) => Err(Failure::new(1, format!("{failed} client requests failed"))),
    }
}

/// What clients saw for a while.
struct Phase {
    seconds: f64,
    writes_per_s: f64,
    p99_ms: f64,
    failed: u64,
}

/// Measures a load during `work`, and then stops it: each phase has its own load and latencies.
async fn phase(load: Load, work: impl Future<Output = Result<(), Failure>>) -> Result<Phase, Failure> {
    load.begin_measuring();
    let meter = load.meter();
    work.await?;
    let (elapsed, writes_per_s) = meter();
    let report = load.stop().await?;
    if let Some(failure) = &report.last_failure {
        note(format_args!("the last failed request: {failure}"));
    }
    let p99_ms = report.latencies.ms_at(0.99);
    Ok(Phase { seconds: elapsed.as_secs_f64(), writes_per_s, p99_ms, failed: report.failed })
}

struct Measured {
    before: Phase,
    away: Phase,
    catching_up: Phase,
    afterwards: Phase,
    /// Entries written while the broker was down.
    missed_entries: u64,
    /// Entries that were still missing, if the broker did not catch up in time.
    final_lag: Option<u64>,
}

impl Measured {
    fn phases(&self) -> [(&'static str, &Phase); 4] {
        [
            ("before", &self.before),
            ("down", &self.away),
            ("catching up", &self.catching_up),
            ("afterwards", &self.afterwards),
        ]
    }

    fn failed(&self) -> u64 {
        self.phases().iter().map(|(_, phase)| phase.failed).sum()
    }

    fn share_of_before(&self, phase: &Phase) -> f64 {
        phase.writes_per_s / self.before.writes_per_s
    }

    fn to_text(&self) -> String {
        let line = |(name, phase): (&str, &Phase)| {
            format!(
                "{name:11}  {:6.1} s   {:7.0} writes/s   {:4.0} % of before   p99 {:7.1} ms   {} failed",
                phase.seconds,
                phase.writes_per_s,
                self.share_of_before(phase) * 100.0,
                phase.p99_ms,
                phase.failed
            )
        };
        let ending = match self.final_lag {
            None => format!("caught up {:.1} s after its start", self.catching_up.seconds),
            Some(entries) => format!("still lagged by {entries} after {:.0} s", self.catching_up.seconds),
        };
        format!(
            "{}\nbroker {VICTIM} missed {} entries, and {ending}",
            self.phases().map(line).join("\n"),
            self.missed_entries
        )
    }

    fn to_json(&self) -> Value {
        let phase = |phase: &Phase| {
            json!({
                "seconds": phase.seconds, "writes_per_s": phase.writes_per_s,
                "share_of_before": self.share_of_before(phase), "p99_ms": phase.p99_ms, "failed": phase.failed,
            })
        };
        json!({
            "before": phase(&self.before), "away": phase(&self.away), "catching_up": phase(&self.catching_up),
            "afterwards": phase(&self.afterwards), "missed_entries": self.missed_entries,
            "caught_up": self.final_lag.is_none(), "failed": self.failed(),
        })
    }
}

async fn measure(args: &CatchUpBenchArgs, cluster: &mut LocalCluster) -> Result<Measured, Failure> {
    let (client, http) = (cluster.client(1)?, Http::default());
    fill(&client, 0..args.records, args.on.value_bytes).await?;
    balance_leaders(cluster, &client).await?;
    let plan = args.on.load_plan("bench-catch-up-");
    let quiet = async || {
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        Ok(())
    };

    let before = phase(Load::warmed_up(&client, &plan).await?, quiet()).await?;
    note(format_args!(
        "{:.0} writes/s; now broker {VICTIM} is killed, and down for {} s",
        before.writes_per_s, args.away
    ));

    let outage = async {
        let back_at = Instant::now() + Duration::from_secs(args.away);
        kill_broker(cluster, &client, VICTIM).await?;
        until_replaced(cluster, &client, VICTIM).await?;
        tokio::time::sleep_until(back_at).await;
        Ok(())
    };
    let away = phase(Load::start(&client, &plan)?, outage).await?;
    let missed_entries = follower_lags(&http, cluster, VICTIM).await?.values().flatten().sum();
    note(format_args!("broker {VICTIM} is restarted and lags by {missed_entries} entries"));

    let tolerance = (before.writes_per_s * CAUGHT_UP_SECONDS).max(f64::from(args.on.clients)) as u64;
    let mut final_lag = None;
    let recovery = async {
        cluster.restart_broker(VICTIM)?;
        final_lag = await_catch_up(cluster, &http, missed_entries, tolerance).await?;
        Ok(())
    };
    let catching_up = phase(Load::start(&client, &plan)?, recovery).await?;

    let afterwards = phase(Load::start(&client, &plan)?, quiet()).await?;
    Ok(Measured { before, away, catching_up, afterwards, missed_entries, final_lag })
}

/// Waits until the victim lags by at most `tolerance` entries. Returns its lag if that times out.
async fn await_catch_up(
    cluster: &LocalCluster,
    http: &Http,
    missed_entries: u64,
    tolerance: u64,
) -> Result<Option<u64>, Failure> {
    let (began, broker) = (Instant::now(), &cluster.brokers[VICTIM]);
    let bar = bar("{bar:30} {pos}/{len} entries  {elapsed}");
    bar.set_length(missed_entries);
    loop {
        if let Some(status) = broker.process.exit_status() {
            let tail = log_tail(&broker.log);
            return Err(Failure::new(
                1,
                format!("{} ended ({status}) instead of catching up: {tail}", broker.name),
            ));
        }
        // The lag is unknown from the moment that the broker is connected until it has responded.
        let lag: Option<u64> = follower_lags(http, cluster, VICTIM).await?.into_values().sum();
        let has_caught_up = lag.is_some_and(|lag| lag <= tolerance);
        let lag = lag.unwrap_or(missed_entries);
        bar.set_position(missed_entries.saturating_sub(lag));
        if has_caught_up || began.elapsed() > CATCH_UP_TIMEOUT {
            bar.finish_and_clear();
            return Ok((!has_caught_up).then_some(lag));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
