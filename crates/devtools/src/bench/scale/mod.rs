//! `evenkeel bench scale`: what clients see while a cluster grows, shrinks and splits, and how fast data moves.
//!
//! A first temporary cluster, with default settings and an exporter, is filled and measured at full load. More
//! brokers on the same machine are slower, so a cluster of the grown size is measured too. At a share of the lower rate,
//! the first then doubles its brokers, gives them up again, and doubles its partitions. Each change is compared with the
//! seconds just before it. A watch follows every write.
//!
//! A last cluster has no rate limit and no load. One broker rebuilds its replicas from an empty disk, and is
//! then replaced by a new one, so both copy the same data to one empty disk.

mod deliveries;
mod footprint;
mod planning;
mod report;

use std::time::Duration;

use clap::Args;
use evenkeel_admin::changes::follow::Watcher;
use evenkeel_admin::changes::progress::Progress;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_api::changes::{Change, ChangeRequest, MoveState};
use evenkeel_api::rebalance::RebalanceRequest;
use evenkeel_client::Client;
use evenkeel_input::parse_size;
use evenkeel_protocol::v1::{Role, TopologyResponse};
use serde_json::json;
use tokio::time::Instant;

use crate::bench::own_cluster::{
    LoadedCluster, balance_leaders, change_cluster, fill, kill_broker, on_own_cluster, until_replaced,
};
use crate::bench::scale::deliveries::{Acknowledged, exporter_settings, missed_by_exporter};
use crate::bench::scale::footprint::{settled_footprint, with_peak_memory};
use crate::bench::scale::planning::{copies_min, time_plans};
use crate::bench::scale::report::{Doubling, MoveRate, Report, Resize, UnderLoad};
use crate::load::{Load, LoadPlan, LoadReport, Phase};
use crate::local_cluster::{LocalCluster, Plan};

const REBUILD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Bounds the open load, at the client's own limit.
const IN_FLIGHT_MAX: usize = 4_096;
const LOAD_PREFIX: &str = "bench-scale-";
/// The exporter's directory, below the cluster's.
const EXPORTS: &str = "exports";
/// The broker that is rebuilt, and then replaced.
const REPLACED: usize = 0;

#[derive(Args, Debug)]
pub struct ScaleBenchArgs {
    /// Records to write first
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    records: u64,
    /// Brokers to add, and then to decommission [default: as many as --brokers]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=20))]
    add: Option<u32>,
    /// Load during the changes, as a percentage of full load on the slower of the two sizes
    #[arg(long, default_value_t = 50, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    load_percent: u32,
    /// Seconds to measure full load, and the latency before each change
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    #[command(flatten)]
    on: LoadedCluster,
    /// The brokers' raft.move_bytes_per_s_min under load [default: their own]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    move_bytes_per_s_min: Option<u64>,
    /// The brokers' raft.catch_up_bytes_per_s_max under load; 0: no limit [default: their own]
    #[arg(long, value_name = "BYTES", value_parser = parse_size)]
    catch_up_bytes_per_s_max: Option<u64>,
    /// Skip the last cluster, which compares moves with a rebuild
    #[arg(long)]
    no_rebuild: bool,
    /// Partitions of the cluster that is only planned
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    plan_partitions: u32,
    /// Brokers of the cluster that is only planned
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(4..=1_000))]
    plan_brokers: u32,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: ScaleBenchArgs) -> Result<(), Failure> {
    let plan = time_plans(args.plan_partitions, args.plan_brokers)?;
    let LoadedCluster { brokers, partitions, .. } = args.on;

    let exporting = |plan: Plan| {
        let rates = rate_settings(args.move_bytes_per_s_min, args.catch_up_bytes_per_s_max);
        let broker_settings = rates + &exporter_settings(&plan.data_dir.join(EXPORTS));
        LocalCluster::start(Plan { broker_settings, ..plan })
    };
    let measure = async |cluster: &mut LocalCluster| {
        balance_leaders(cluster, &cluster.client(1)?).await?;
        let _watcher = deliveries::Watcher::start(&cluster.client(1)?, LOAD_PREFIX).await?;
        Loads::new(&args, cluster.client(1)?).full_writes_per_s().await
    };
    let grown = brokers + args.add.unwrap_or(brokers);
    let grown_writes_per_s = on_own_cluster(grown, partitions, exporting, measure).await?;
    let measure = async |cluster: &mut LocalCluster| under_load(&args, cluster, grown_writes_per_s).await;
    let under_load = on_own_cluster(brokers, partitions, exporting, measure).await?;

    let move_rate = if args.no_rebuild {
        None
    } else {
        note("another cluster, without a rate limit, compares moves with a rebuild");
        let unlimited =
            |plan| LocalCluster::start(Plan { broker_settings: rate_settings(None, Some(0)), ..plan });
        let measure = async |cluster: &mut LocalCluster| move_rate(&args, cluster).await;
        Some(on_own_cluster(brokers, partitions, unlimited, measure).await?)
    };

    let report = Report { records: args.records, under_load, move_rate, plan };
    args.output.show(|| report.to_text(), || json!(report))?;
    report.under_load.check()
}

/// The section of a broker's configuration with those rates that are given.
fn rate_settings(move_min: Option<u64>, catch_up_max: Option<u64>) -> String {
    let rates = [("move_bytes_per_s_min", move_min), ("catch_up_bytes_per_s_max", catch_up_max)];
    let lines: Vec<_> =
        rates.iter().filter_map(|&(key, rate)| Some(format!("{key} = {}\n", rate?))).collect();
    format!("\n[raft]\n{}", lines.concat())
}

async fn filled(args: &ScaleBenchArgs, cluster: &LocalCluster) -> Result<Client, Failure> {
    let client = cluster.client(1)?;
    balance_leaders(cluster, &client).await?;
    fill(&client, 0..args.records, args.on.value_bytes).await?;
    balance_leaders(cluster, &client).await?;
    Ok(client)
}

/// Runs loads one after the other, and sums up what they wrote.
struct Loads {
    client: Client,
    plan: LoadPlan,
    /// How long each is measured before anything happens.
    quiet: Duration,
    acknowledged: Acknowledged,
    failed: u64,
}

impl Loads {
    fn new(args: &ScaleBenchArgs, client: Client) -> Self {
        Self {
            client,
            plan: args.on.load_plan(LOAD_PREFIX),
            quiet: Duration::from_secs(args.seconds),
            acknowledged: Acknowledged::new(),
            failed: 0,
        }
    }

    async fn full_writes_per_s(&mut self) -> Result<f64, Failure> {
        let (load, per_second) = self.start().await?;
        self.stop(load).await?;
        Ok(per_second)
    }

    /// Starts a load, and measures it undisturbed. Returns it with its writes per second.
    async fn start(&self) -> Result<(Load, f64), Failure> {
        let load = Load::warmed_up(&self.client, &self.plan).await?;
        load.begin_measuring();
        let per_second = load.rate_over(self.quiet).await;
        Ok((load, per_second))
    }

    async fn stop(&mut self, load: Load) -> Result<LoadReport, Failure> {
        let report = load.stop().await?;
        if let Some(failure) = &report.last_failure {
            note(format_args!("the last failed request: {failure}"));
        }
        self.failed += report.failed;
        for (key, known) in &report.ledger {
            *self.acknowledged.entry(key.clone()).or_default() += known.acknowledged;
        }
        Ok(report)
    }

    /// Takes the cluster from one set of brokers to another, under load.
    async fn resize(&mut self, cluster: &LocalCluster, from: &[u64], to: &[u64]) -> Result<Resize, Failure> {
        note(format_args!("from {} to {} brokers", from.len(), to.len()));
        let only_in = |these: &[u64], others: &[u64]| -> Vec<u64> {
            these.iter().copied().filter(|node| !others.contains(node)).collect()
        };
        let request =
            ChangeRequest { add: only_in(to, from), remove: only_in(from, to), ..Default::default() };
        let copies_min = copies_min(&cluster.api().map().await?, to);
        let (load, _) = self.start().await?;
        load.begin(Phase::Change);
        let meter = load.meter();
        let change = change_cluster(cluster, &request, &mut Progress::default()).await?;
        let (elapsed, writes_per_s) = meter();
        let report = self.stop(load).await?;
        let copies = change.moves.iter().filter(|moved| moved.partition_id != 0 && moved.to.is_some());
        Ok(Resize {
            from_brokers: from.len(),
            to_brokers: to.len(),
            seconds: elapsed.as_secs_f64(),
            bytes: change.bytes,
            copies: copies.count(),
            copies_min,
            writes_per_s,
            p99_before_ms: report.latencies.ms_at(0.99),
            p99_ms: report.latencies_in_change.ms_at(0.99),
        })
    }

    /// Doubles the partitions under load.
    async fn double(&mut self, cluster: &LocalCluster) -> Result<Doubling, Failure> {
        let (from_partitions, to_partitions) = (cluster.plan.partitions, 2 * cluster.plan.partitions);
        note(format_args!("from {from_partitions} to {to_partitions} partitions"));
        let request = ChangeRequest { partitions: Some(to_partitions), ..Default::default() };
        let before = settled_footprint(cluster).await?;
        let (load, _) = self.start().await?;
        load.begin(Phase::Unmeasured);
        let (transfer_pause_p50_ms, transfer_pause_max_ms) =
            median_and_max(transfer_pauses_ms(cluster, &self.client).await?);

        load.begin(Phase::Change);
        let meter = load.meter();
        let mut progress = Progress::default();
        let doubling = Box::pin(change_cluster(cluster, &request, &mut progress));
        let (change, peak_resident_bytes) = with_peak_memory(cluster, doubling).await?;
        drop(progress);
        let (elapsed, writes_per_s) = meter();
        let report = self.stop(load).await?;
        let (pause_p50_ms, pause_max_ms) =
            median_and_max(change.splits.iter().filter_map(|split| split.pause_ms).collect());
        Ok(Doubling {
            from_partitions,
            to_partitions,
            seconds: elapsed.as_secs_f64(),
            bytes: change.bytes,
            writes_per_s,
            failed: report.failed,
            p99_before_ms: report.latencies.ms_at(0.99),
            p99_ms: report.latencies_in_change.ms_at(0.99),
            pause_p50_ms,
            pause_max_ms,
            transfer_pause_p50_ms,
            transfer_pause_max_ms,
            before,
            peak_resident_bytes,
            after: settled_footprint(cluster).await?,
        })
    }
}

/// Moves every leader to its second replica, and returns the pauses of the transfers that bring them back.
async fn transfer_pauses_ms(cluster: &LocalCluster, client: &Client) -> Result<Vec<f64>, Failure> {
    let api = cluster.api();
    let partitions = api.map().await?.partitions.into_iter().filter(|partition| partition.partition_id != 0);
    let targets = partitions.filter_map(|of| Some((of.partition_id, of.replicas.get(1)?.node_id))).collect();
    if let Some(id) = api.start(&RebalanceRequest { targets, ..Default::default() }).await? {
        follow(&api, id, &mut ()).await?;
    }
    balance_leaders(cluster, client).await
}

fn median_and_max(mut values: Vec<f64>) -> (Option<f64>, Option<f64>) {
    values.sort_by(f64::total_cmp);
    (values.get(values.len() / 2).copied(), values.last().copied())
}

async fn under_load(
    args: &ScaleBenchArgs,
    cluster: &mut LocalCluster,
    grown_writes_per_s: f64,
) -> Result<UnderLoad, Failure> {
    let client = filled(args, cluster).await?;
    let founders: Vec<u64> = (0..u64::from(args.on.brokers)).collect();
    let all = [founders.clone(), cluster.join_brokers(args.add.unwrap_or(args.on.brokers)).await?].concat();
    let watcher = deliveries::Watcher::start(&cluster.client(1)?, LOAD_PREFIX).await?;
    let mut loads = Loads::new(args, client);
    let full_writes_per_s = loads.full_writes_per_s().await?;
    let offered_writes_per_s =
        (full_writes_per_s.min(grown_writes_per_s) * f64::from(args.load_percent) / 100.0).max(1.0);
    loads.plan.per_second = Some(offered_writes_per_s);
    loads.plan.in_flight = Some(IN_FLIGHT_MAX.div_ceil(loads.plan.clients));
    let grow = loads.resize(cluster, &founders, &all).await?;
    let shrink = loads.resize(cluster, &all, &founders).await?;
    let doubling = Box::pin(loads.double(cluster)).await?;

    let Loads { acknowledged, failed, .. } = loads;
    let exports = cluster.plan.data_dir.join(EXPORTS);
    Ok(UnderLoad {
        full_writes_per_s,
        grown_writes_per_s,
        offered_writes_per_s,
        grow,
        shrink,
        doubling,
        acknowledged: acknowledged.values().sum(),
        failed,
        missed_by_watch: watcher.missed(&acknowledged).await?,
        missed_by_exporter: missed_by_exporter(&exports, LOAD_PREFIX, &acknowledged).await?,
    })
}

/// Notes when the last move ends. The leader rebalance that follows moves no data.
#[derive(Default)]
struct MovesEnd(Option<Instant>);

impl Watcher for MovesEnd {
    fn polled(&mut self, change: &Change) {
        if change.moves.iter().all(|moved| moved.state == MoveState::Done) {
            self.0.get_or_insert_with(Instant::now);
        }
    }
}

async fn move_rate(args: &ScaleBenchArgs, cluster: &mut LocalCluster) -> Result<MoveRate, Failure> {
    let client = filled(args, cluster).await?;
    let add = cluster.join_brokers(1).await?;
    let is_replaced = |node: u64| node == REPLACED as u64;

    kill_broker(cluster, &client, REPLACED).await?;
    until_replaced(cluster, &client, REPLACED).await?;
    let is_down = |topology: &TopologyResponse| {
        topology.brokers.iter().any(|broker| is_replaced(broker.node_id) && !broker.reachable)
    };
    cluster.wait_for(&client, "the gateway to miss the broker", |_| false, is_down).await?;
    std::fs::remove_dir_all(cluster.plan.broker_directory(REPLACED))?;
    cluster.restart_broker(REPLACED)?;
    // A replica is inactive until it holds everything.
    let is_rebuilt = |topology: &TopologyResponse| {
        let back = topology.brokers.iter().filter(|broker| is_replaced(broker.node_id) && broker.reachable);
        let mut replicas = back.flat_map(|broker| &broker.replicas).peekable();
        replicas.peek().is_some()
            && replicas.all(|replica| match replica.role() {
                Role::Follower => replica.lag_entries == Some(0),
                role => role == Role::Leader,
            })
    };
    let (_, rebuild) =
        cluster.wait_at_most(REBUILD_TIMEOUT, &client, "the rebuild", |_| true, is_rebuilt).await?;

    balance_leaders(cluster, &client).await?;
    let request = ChangeRequest { add, remove: vec![REPLACED as u64], ..ChangeRequest::default() };
    let (began, mut end) = (Instant::now(), MovesEnd::default());
    let change = change_cluster(cluster, &request, &mut end).await?;
    Ok(MoveRate {
        bytes: change.bytes,
        rebuild_seconds: rebuild.as_secs_f64(),
        move_seconds: (end.0.unwrap_or_else(Instant::now) - began).as_secs_f64(),
    })
}
