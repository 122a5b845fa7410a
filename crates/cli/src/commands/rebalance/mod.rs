//! `evenkeel rebalance`: starts a rebalance, follows it, and reports the outcome for each partition.
//!
//! Exit codes: 0 the leaders are where they should be, 2 invalid usage, 3 unreachable or refused, 5 the outcome is
//! unknown, 6 some leaders are not, 7 a rebalance was already running.

mod conclusion;
mod explain;
mod progress;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, parse_duration_in, with_timeout};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_admin::rebalance::load::notes;
use evenkeel_admin::rebalance::report::{
    above, history_table, leaders_awaited, nothing_to_move, outcome_sentence, plan_summary, plan_table,
    run_table, without_balanced,
};
use evenkeel_admin::rebalance::{RunExt, iso_8601};
use evenkeel_api::rebalance::{Policy, RebalanceRequest, Run};
use evenkeel_input::parse_size;
use serde_json::{Value, json};

use crate::commands::rebalance::conclusion::Conclusion;
use crate::commands::rebalance::progress::Live;

/// Longest duration that a gateway accepts.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// An election takes half a second. A run that waits longer than this for a leader is reported.
const ELECTION_EXPECTED: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct RebalanceArgs {
    #[command(subcommand)]
    part: Option<Part>,
    #[command(flatten)]
    params: RunArgs,
    /// Start the run, print its id, and exit
    #[arg(long, conflicts_with_all = ["watch", "dry_run"])]
    no_wait: bool,
    /// Show the plan and check it with the leaders, without moving anything; exits 0 even if partitions would
    /// move, so scripts should use `evenkeel health --balanced`
    #[arg(long, conflicts_with = "watch")]
    dry_run: bool,
    /// Show each partition as it finishes
    #[arg(long)]
    watch: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Subcommands about existing runs.
#[derive(Debug, Subcommand)]
enum Part {
    /// Show a run by its id; by default the running one, or else the last
    Status {
        /// Id of the run
        id: Option<u64>,
        /// Show each partition as it finishes, until the run ends
        #[arg(long)]
        watch: bool,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        output: Output,
    },
    /// Cancel the running rebalance; transfers in flight finish
    Cancel(PrintArgs),
    /// List past runs
    History(PrintArgs),
    /// Explain why partitions would move or be skipped, and what would help; with --output wide also why the
    /// others stay
    Explain(explain::ExplainArgs),
}

/// The parameters of a run.
#[derive(Args, Clone, Debug, Default)]
pub struct RunArgs {
    /// How to choose leaders [default: the gateway's setting, primary]
    #[arg(long, value_enum, ignore_case = true)]
    policy: Option<PolicyArg>,
    /// With --policy load: move leaders only to lower a broker's load by more than this [default: the gateway's
    /// setting, 10]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    load_tolerance: Option<u32>,
    /// Only these partitions; several, comma-separated
    #[arg(long = "partition", value_name = "N", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Vec<u32>,
    /// Leader for a partition, overriding the policy; several, comma-separated
    #[arg(long = "target", value_name = "PARTITION=BROKER", value_delimiter = ',', value_parser = target)]
    targets: Vec<(u32, u64)>,
    /// Give no broker more leaderships than this, except to drain another
    #[arg(long, value_name = "N")]
    max_leaders_per_broker: Option<u32>,
    /// Most transfers in flight at once [default: one per hundred partitions, from 1 to 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    max_concurrent: Option<u32>,
    /// Pause budget: stop once writes have been paused for this long in total, such as 500ms or 2s
    #[arg(long, value_name = "DURATION", value_parser = up_to_a_day)]
    pause_budget: Option<Duration>,
    /// Longest pause of one partition's writes, such as 100ms; skips targets that are too far away for it
    #[arg(long, value_name = "DURATION", value_parser = up_to_a_day)]
    max_pause: Option<Duration>,
    /// How long to wait for a leaderless partition to elect a leader, such as 5s [default: the gateway's setting, 1m]
    #[arg(long, value_name = "DURATION", value_parser = up_to_a_day)]
    leader_wait: Option<Duration>,
    /// Largest lag of a new leader at the start of a transfer, such as 1048576 or 8MiB
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    lag_threshold: Option<u64>,
    /// Start only if the plan still has this fingerprint, which a dry run shows
    #[arg(long, value_name = "FINGERPRINT")]
    plan: Option<String>,
}

/// How to choose leaders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PolicyArg {
    /// The highest-priority replica that is caught up
    Primary,
    /// The same number of leaders on each broker, with the fewest moves
    #[value(alias = "even_count")]
    EvenCount,
    /// The same number of records led by each broker
    Records,
    /// The least load on the busiest broker, with the fewest moves; primary while the cluster is idle
    Load,
}

fn target(text: &str) -> Result<(u32, u64), String> {
    let parsed = text.split_once('=').and_then(|(partition, broker)| {
        let partition = partition.trim().parse().ok().filter(|partition| *partition > 0)?;
        Some((partition, broker.trim().parse().ok()?))
    });
    parsed.ok_or_else(|| "write PARTITION=BROKER, such as 3=0".to_owned())
}

fn up_to_a_day(text: &str) -> Result<Duration, String> {
    parse_duration_in(text, Duration::from_nanos(1)..=DURATION_MAX, "more than 0 and at most 1d")
}

impl RunArgs {
    /// Refuses flags that contradict each other.
    fn check(&self) -> Result<(), Failure> {
        if self.load_tolerance.is_some() && self.policy != Some(PolicyArg::Load) {
            return Err(Failure::usage("--load-tolerance needs --policy load; add that, or leave it out"));
        }
        // A partition has one leader, so naming two is a mistake.
        let mut named = BTreeMap::new();
        for (partition, broker) in &self.targets {
            if let Some(before) = named.insert(partition, broker).filter(|before| *before != broker) {
                return Err(Failure::usage(format!(
                    "--target names both broker {before} and broker {broker} for partition {partition}; name one"
                )));
            }
        }
        Ok(())
    }

    fn body(&self) -> RebalanceRequest {
        RebalanceRequest {
            policy: self.policy.map(|policy| match policy {
                PolicyArg::Primary => Policy::Primary,
                PolicyArg::EvenCount => Policy::EvenCount,
                PolicyArg::Records => Policy::Records,
                PolicyArg::Load => Policy::Load,
            }),
            load_tolerance_percent: self.load_tolerance,
            partitions: (!self.partitions.is_empty()).then(|| self.partitions.iter().copied().collect()),
            max_concurrent: self.max_concurrent,
            max_leaders_per_broker: self.max_leaders_per_broker,
            targets: self.targets.iter().copied().collect(),
            pause_budget: self.pause_budget.map(iso_8601),
            max_pause: self.max_pause.map(iso_8601),
            leader_wait_timeout: self.leader_wait.map(iso_8601),
            replication_lag_threshold: self.lag_threshold,
            plan: self.plan.clone(),
            ..RebalanceRequest::default()
        }
    }
}

pub async fn run(args: RebalanceArgs, connection: &Connection) -> Result<(), Failure> {
    let api = connection.cluster_api()?;
    match args.part {
        Some(Part::Status { id, watch, output }) => return show(&api, id, watch, output).await,
        Some(Part::Cancel(part)) => return cancel(&api, part.output).await,
        Some(Part::History(part)) => return history(&api, part.output).await,
        Some(Part::Explain(part)) => return explain::run(&part, &api).await,
        None => {}
    }
    args.params.check()?;
    let body = args.params.body();
    if args.dry_run {
        return show_plan(&api, &body, args.output).await;
    }
    match start(&api, &body).await? {
        Some(id) if args.no_wait => args.output.show(
            || format!("rebalance {id} is running; see `evenkeel rebalance status {id}`"),
            || json!({"rebalanceId": id}),
        ),
        Some(id) => follow_and_report(&api, id, Some(&body), args.watch, args.output).await,
        None => report_no_move(&api, &body, args.output).await,
    }
}

/// Under the policy `load`, brokers may be uneven although nothing moves. A dry run tells why.
async fn report_no_move(api: &ClusterApi, body: &RebalanceRequest, output: Output) -> Result<(), Failure> {
    let conclusion = Conclusion::of(api, Some(body), None).await;
    let policy = body.policy.or_else(|| conclusion.policy());
    let plan = if policy == Some(Policy::Load) { api.dry_run(body).await.ok() } else { None };
    let notes = plan.map(|(plan, _)| notes(&plan)).unwrap_or_default();
    let result = conclusion.result("no leader can move now", false);
    let sentence = if result.is_ok() { nothing_to_move(conclusion.is_balanced()) } else { "nothing moved" };
    output.show(|| format!("{notes}{sentence}"), || json!({"rebalanceId": null}))?;
    result
}

/// Whether the gateway calls the cluster balanced now. Without its verdict, that is not claimed.
async fn is_balanced(api: &ClusterApi) -> bool {
    with_timeout(EXTRAS_TIMEOUT, api.health()).await.is_ok_and(|health| health.balanced)
}

/// Starts a run. If interrupted before the response, says that the run may have started.
pub async fn start(api: &ClusterApi, body: &RebalanceRequest) -> Result<Option<u64>, Failure> {
    let stop = stop_requested()?;
    tokio::select! {
        started = api.start(body) => started,
        signal = stop => Err(Failure::failed(format!(
    "{signal}: the cluster continues the rebalance if it has accepted it; see \
             `evenkeel rebalance status`, or stop it with `evenkeel rebalance cancel`"
        ))),
    }
}

/// Prints what a run would do.
pub async fn show_plan(api: &ClusterApi, body: &RebalanceRequest, output: Output) -> Result<(), Failure> {
    let (plan, raw) = api.dry_run(body).await?;
    let shown = without_balanced(&plan, body, output);
    let summary = plan_summary(&plan, body, is_balanced(api).await);
    output.show(|| above(&shown, plan_table(&shown, output), summary), || raw)
}

async fn cancel(api: &ClusterApi, output: Output) -> Result<(), Failure> {
    let was_running = api.cancel().await?;
    output.show(
        || match was_running {
            true => {
"cancelling the rebalance: transfers in flight finish, the others are skipped; a drain continues \
                 until `evenkeel undrain`"
            }
            false => "no rebalance was running",
        },
        || json!({"wasRunning": was_running}),
    )
}

async fn history(api: &ClusterApi, output: Output) -> Result<(), Failure> {
    let (runs, raw) = api.history().await?;
    output.show(|| history_table(&runs), || raw)
}

async fn show(api: &ClusterApi, id: Option<u64>, watch: bool, output: Output) -> Result<(), Failure> {
    let found = match id {
        Some(id) => Some(api.run(id).await?),
        None => api.active_or_last().await?,
    };
    let Some((run, raw)) = found else { return output.inform("no rebalance has run yet") };
    if watch {
        return follow_and_report(api, run.rebalance_id, None, true, output).await;
    }
    let sentence = outcome_sentence(&run, run.succeeded() && is_balanced(api).await);
    output.show(|| above(&run, run_table(&run), notes(&run) + &sentence), || raw)
}

/// Waits for the run to end and reports the outcome for each partition. `request` is the one that started it, if known.
pub async fn follow_and_report(
    api: &ClusterApi,
    id: u64,
    request: Option<&RebalanceRequest>,
    watch: bool,
    output: Output,
) -> Result<(), Failure> {
    let (run, raw) = follow_until_interrupted(api, id, watch).await?;
    output.show(|| run_table(&run), || raw)?;
    let conclusion = Conclusion::of(api, request, Some(&run)).await;
    let sentence = outcome_sentence(&run, conclusion.is_balanced());
    let result = conclusion.result(&sentence, !run.succeeded());
    match result {
        Ok(()) if run.succeeded() => output.inform(notes(&run) + &sentence)?,
        Ok(()) => output.inform(format!("{sentence}, but the cluster is balanced"))?,
        Err(_) => conclusion.hints(&run).iter().try_for_each(|hint| output.inform(hint))?,
    }
    result
}

/// Waits for the run to end. If interrupted, the run continues.
async fn follow_until_interrupted(api: &ClusterApi, id: u64, watch: bool) -> Result<(Run, Value), Failure> {
    let stop = stop_requested()?;
    let followed = async {
        match watch {
            true => follow(api, id, &mut Live::new()).await,
            false => follow(api, id, &mut ()).await,
        }
    };
    tokio::select! {
        followed = followed => followed,
        never = report_waits(api, id) => match never {},
        signal = stop => Err(Failure::failed(format!(
    "{signal}: rebalance {id} continues without this command; see `evenkeel rebalance status {id}`, or stop it \
             with `evenkeel rebalance cancel`"
        ))),
    }
}

/// Reports what a run is waiting for, whenever that changes.
async fn report_waits(api: &ClusterApi, id: u64) -> Infallible {
    let mut reported = None;
    loop {
        tokio::time::sleep(ELECTION_EXPECTED).await;
        let waits = api.run(id).await.ok().and_then(|(run, _)| leaders_awaited(&run).or(run.waiting));
        if let Some(waits) = waits.filter(|waits| reported.as_ref() != Some(waits)) {
            note(reported.insert(waits));
        }
    }
}

#[cfg(test)]
mod tests;
