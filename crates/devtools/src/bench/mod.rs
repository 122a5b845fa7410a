//! `evenkeel bench`: measures throughput, latency and write gaps.

mod backup;
mod catch_up;
mod expiry;
mod failover;
mod growth;
mod overload;
pub(crate) mod own_cluster;
mod own_records;
mod pool;
mod processors;
mod reads;
mod rebalance;
mod rebalance_report;
mod sampler;
mod scale;
mod settling;
mod spread;
mod steadiness;
mod watchers;
mod writes;

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_server::process_metrics::MachineTimes;
use futures::future::LocalBoxFuture;

use crate::bench::writes::{WriteArgs, bench_writes};
use crate::local_cluster::scheduling::{threads_among, use_batch_scheduling};

/// CPU steal is reported from this percentage on.
const STEAL_PERCENT_REPORTED: f64 = 3.0;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    writes: WriteArgs,
}

/// What to measure instead of writes alone.
#[derive(Debug, Subcommand)]
enum Action {
    /// Measure what clients see during rebalances under load; exits 0 only if nothing failed
    Rebalance(rebalance::RebalanceBenchArgs),
    /// Measure failovers on a temporary cluster: how long writes wait when the leader's broker is killed
    Failover(failover::FailoverBenchArgs),
    /// Measure catch-up on a temporary cluster: write throughput while a restarted broker recovers
    CatchUp(catch_up::CatchUpBenchArgs),
    /// Measure reads and writes on a temporary cluster as its data grows
    Growth(growth::GrowthBenchArgs),
    /// Measure overload on a temporary cluster: the share of peak throughput left at a multiple of that load
    Overload(overload::OverloadBenchArgs),
    /// Measure growing, shrinking and doubling a temporary cluster under load; exits 0 only if no request failed, and no
    /// watch or exporter missed a change
    Scale(scale::ScaleBenchArgs),
    /// Measure pools on a temporary cluster: how long shards have no owner; exits 0 only if none had two, and no
    /// member expired in a rolling restart
    Pool(pool::PoolBenchArgs),
    /// Measure TTLs on a temporary cluster: their cost, a mass expiry, and sessions in a rolling restart; exits 0 only
    /// if no request failed and no session was lost
    Expiry(expiry::ExpiryBenchArgs),
    /// Measure backups on a temporary cluster: the pause of a cut, the cost of following, and memory; exits 0 only if no
    /// request failed
    Backup(backup::BackupBenchArgs),
    /// Measure the memory that idle watchers take on a temporary cluster; exits 0 only if each then gets a change
    Watchers(watchers::WatchersBenchArgs),
}

/// Prepares this process to generate load beside the four processes of `evenkeel dev` without taking their
/// processors. Call it before starting the runtime. Returns the number of runtime threads to use.
pub fn prepare_process() -> usize {
    use_batch_scheduling();
    threads_among(5)
}

/// Runs the benchmark that `args` select.
pub fn run(args: BenchArgs, connection: &Connection) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(run_bench(args, connection))
}

async fn run_bench(args: BenchArgs, connection: &Connection) -> Result<(), Failure> {
    let began = MachineTimes::now();
    let measured = match args.action {
        None => bench_writes(args.writes, connection).await,
        Some(Action::Failover(args)) => Box::pin(failover::run(args)).await,
        Some(Action::CatchUp(args)) => Box::pin(catch_up::run(args)).await,
        Some(Action::Growth(args)) => Box::pin(growth::run(args)).await,
        Some(Action::Overload(args)) => Box::pin(overload::run(args)).await,
        Some(Action::Expiry(args)) => Box::pin(expiry::run(args)).await,
        Some(Action::Backup(args)) => Box::pin(backup::run(args)).await,
        Some(Action::Watchers(args)) => Box::pin(watchers::run(args)).await,
        Some(Action::Pool(args)) => Box::pin(pool::run(args)).await,
        Some(Action::Scale(args)) => Box::pin(scale::run(args)).await,
        Some(Action::Rebalance(args)) => Box::pin(rebalance::run(args, connection)).await,
    };
    let stolen = began.and_then(MachineTimes::stolen_percent);
    if let Some(stolen) = stolen.filter(|stolen| measured.is_ok() && *stolen >= STEAL_PERCENT_REPORTED) {
        note(format_args!(
            "the host of this virtual machine took {stolen:.0} % of its processor time during the run (steal): that \
             lowers rates, and its pauses count in latencies and gaps"
        ));
    }
    measured
}
