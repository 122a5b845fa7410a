//! `evenkeel bench rebalance`: what clients see while leaders move, round after round, on a running cluster.
//!
//! It first measures the cluster's capacity with a closed loop. The rounds then run at a fixed share of that
//! rate. A round drains and undrains a broker, or moves every partition to another replica. Then it counts
//! the misplaced partitions and rebalances. The exit code is 0 only if no request failed and exactly those
//! partitions were moved. Times are printed, but not checked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_ALREADY_ACTIVE, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_admin::rebalance::RunExt;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_api::rebalance::{RebalanceRequest, Run};
use evenkeel_client::Client;
use evenkeel_cluster::health::queries::{
    Lead, all_led, all_preferred_lead, lags_are_known, lead, leaders_per_broker, misplaced,
};
use evenkeel_protocol::v1::{Broker, Partition, TopologyResponse};
use tokio::runtime::Handle;

use crate::bench::own_records::{delete_own, new_prefix};
use crate::bench::rebalance_report::{Report, Round, to_json, to_text};
use crate::load::{Load, LoadPlan, LoadReport, Phase};

/// Shortest time for which each round watches the load before its rebalance, to measure "before". If the last
/// rebalance took longer, the round watches for as long as that: disks and processors stall now and then, and
/// longer times see more of that.
const QUIET_MIN: Duration = Duration::from_secs(1);
/// How long after a run its last writes are still watched.
const TAIL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The topology shows a change within this time, or something is wrong.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Most rebalances to reach the desired leaders, in case elections keep undoing them.
const REBALANCES_MAX: u32 = 10;
/// Pause after a rebalance that failed; longer after each further one.
const REBALANCE_PAUSE: Duration = Duration::from_millis(250);
/// How many times a drain may meet one of the cluster's own runs.
const DRAIN_ATTEMPTS_MAX: u32 = 20;
const DRAIN_PAUSE: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub struct RebalanceBenchArgs {
    /// Times to unbalance and rebalance the leaders
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Brokers that each round drains at once: more of them misplace more partitions
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    drained_brokers: u32,
    /// Misplace every partition in each round, instead of draining brokers
    #[arg(long, conflicts_with = "drained_brokers")]
    misplace_all: bool,
    /// Transfers in flight [default: the gateway's]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    max_concurrent: Option<u32>,
    /// Writers, each with at most one write in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    clients: u32,
    /// Load during the rounds, as a percentage of the cluster's capacity
    #[arg(long, default_value_t = 70, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    load_percent: u32,
    /// Seconds to measure the capacity
    #[arg(long, default_value_t = 5, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=600))]
    capacity_seconds: u64,
    /// Size of each value
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: RebalanceBenchArgs, connection: &Connection) -> Result<(), Failure> {
    let client = connection.client_for(args.clients as usize).await?;
    let api = connection.cluster_api()?;
    let mut bench = Bench::new(args, client, api);
    let stopped_early = stopped_early()?;
    let measured = tokio::select! {
        measured = Box::pin(bench.measure()) => measured,
        failure = stopped_early => Err(failure),
    };
    // However it ended, no broker stays drained, and no record is left.
    for &node in &bench.drained {
        if let Err(failure) = bench.api.undrain(node).await {
            note(format_args!("broker {node} is still drained: {failure}; run `evenkeel undrain {node}`"));
        }
    }
    delete_own(&bench.client, &bench.prefix, bench.partitions).await?;
    let report = measured.map_err(|failure| bench.with_remedy(failure))?;
    bench.args.output.show(|| to_text(&report), || to_json(&report))?;
    match report.broken() {
        broken if broken.is_empty() => Ok(()),
        broken => Err(Failure::new(1, format!("checks failed: {}", broken.join("; ")))),
    }
}

struct Bench {
    args: RebalanceBenchArgs,
    client: Client,
    api: ClusterApi,
    /// Prefix of the keys that it writes.
    prefix: String,
    /// How many partitions it writes to; 0 before it writes.
    partitions: u32,
    /// Brokers that this bench has drained and not yet undrained.
    drained: BTreeSet<u64>,
    /// Whether a round has begun, which gives partitions other leaders.
    has_moved_leaders: bool,
}

impl Bench {
    fn new(args: RebalanceBenchArgs, client: Client, api: ClusterApi) -> Self {
        let prefix = new_prefix();
        let drained = BTreeSet::new();
        Self { args, client, api, prefix, partitions: 0, drained, has_moved_leaders: false }
    }

    /// Adds the remedy for an unfinished round, which leaves leaders misplaced.
    fn with_remedy(&self, mut failure: Failure) -> Failure {
        if self.has_moved_leaders {
            let remedy = "; leaders may still be misplaced: run `evenkeel rebalance`";
            failure.message.push_str(remedy);
        }
        failure
    }

    async fn measure(&mut self) -> Result<Report, Failure> {
        let nodes = self.ready().await?;
        let partitions = self.client.topology().await?.partitions_count;
        self.partitions = partitions;
        let (capacity, at_capacity) = self.capacity(partitions).await?;
        let per_second = capacity * f64::from(self.args.load_percent) / 100.0;
        note(format_args!("capacity is {capacity:.0} writes/s; the rounds run at {per_second:.0} writes/s"));
        let load = Load::warmed_up(&self.client, &self.load_plan(partitions, Some(per_second))).await?;
        let meter = load.meter();
        let mut rounds = Vec::new();
        for number in 0..self.args.rounds {
            let at = |i: u32| nodes[(number as usize + i as usize) % nodes.len()];
            let victims: Vec<u64> = match self.args.misplace_all {
                true => Vec::new(),
                false => (0..self.args.drained_brokers).map(at).collect(),
            };
            let last_took = rounds.last().and_then(|round: &Round| round.took);
            let quiet = last_took.map_or(QUIET_MIN, |took| took.max(QUIET_MIN));
            let round = self.round(&load, &victims, quiet).await?;
            let took = round.took.map_or_else(|| "-".into(), |took| format!("{:.3} s", took.as_secs_f64()));
            let drained = victims.iter().map(|node| format!("broker {node}, ")).collect::<String>();
            note(format_args!(
                "round {}/{}: {drained}{} misplaced, {} moved, in {took}",
                number + 1,
                self.args.rounds,
                round.misplaced.len(),
                round.moved.len()
            ));
            rounds.push(round);
        }
        let (_, per_second) = meter();
        let load = load.stop().await?;
        for failure in [&at_capacity.last_failure, &load.last_failure].into_iter().flatten() {
            note(format_args!("a failed request: {failure}"));
        }
        Ok(Report {
            partitions,
            clients: self.args.clients,
            value_bytes: self.args.value_bytes,
            load_percent: self.args.load_percent,
            capacity_per_second: capacity,
            per_second,
            failed: at_capacity.failed + load.failed,
            retried: self.client.retries(),
            p99_before_ms: load.latencies.ms_at(0.99),
            p99_during_ms: load.latencies_in_change.ms_at(0.99),
            rounds,
        })
    }

    /// Checks that every broker is reachable and not drained, and balances the leaders. Returns the node ids.
    async fn ready(&self) -> Result<Vec<u64>, Failure> {
        let brokers = self.api.brokers().await?;
        if let Some(down) = brokers.iter().find(|broker| !broker.reachable) {
            let message = format!("broker {} is unreachable; start it, then run this again", down.node_id);
            return Err(Failure::unreachable(message));
        }
        if let Some(drained) = brokers.iter().find(|broker| broker.drained) {
            let node = drained.node_id;
            return Err(Failure::unreachable(format!(
                "broker {node} is drained; run `evenkeel undrain {node}`, then this again"
            )));
        }
        if self.args.drained_brokers as usize >= brokers.len() {
            return Err(Failure::usage(format!(
                "--drained-brokers {}: of {} brokers one has to lead; give at most {}",
                self.args.drained_brokers,
                brokers.len(),
                brokers.len().saturating_sub(1)
            )));
        }
        self.balance_leaders().await?;
        Ok(brokers.iter().map(|broker| broker.node_id).collect())
    }

    fn load_plan(&self, partitions: u32, per_second: Option<f64>) -> LoadPlan {
        LoadPlan {
            clients: self.args.clients as usize,
            value_bytes: self.args.value_bytes,
            partitions,
            key_prefix: self.prefix.clone(),
            per_second,
            ..LoadPlan::default()
        }
    }

    /// Closed-loop writes per second.
    async fn capacity(&self, partitions: u32) -> Result<(f64, LoadReport), Failure> {
        note(format_args!("measuring capacity for {} s", self.args.capacity_seconds));
        let load = Load::warmed_up(&self.client, &self.load_plan(partitions, None)).await?;
        let meter = load.meter();
        let responded = load.responded();
        tokio::time::sleep(Duration::from_secs(self.args.capacity_seconds)).await;
        // Disks may stall for as long as that.
        while load.responded() == responded {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let (_, per_second) = meter();
        let report = load.stop().await?;
        if per_second == 0.0 {
            let why = report.last_failure.as_deref().unwrap_or("none completed in time");
            return Err(Failure::new(1, format!("no write was acknowledged ({why})")));
        }
        Ok((per_second, report))
    }

    async fn round(&mut self, load: &Load, victims: &[u64], quiet: Duration) -> Result<Round, Failure> {
        load.begin(Phase::Unmeasured);
        self.has_moved_leaders = true;
        match victims {
            [] => self.misplace_all().await?,
            victims => self.misplace_those_of(victims).await?,
        }
        self.settled().await?;

        load.begin_measuring();
        tokio::time::sleep(quiet).await;
        let misplaced = misplaced(&self.topology().await?);
        let gaps_before = load.take_gaps();
        load.begin(Phase::Change);
        let run = self.rebalance().await?;
        load.begin(Phase::Unmeasured);
        tokio::time::sleep(TAIL).await;
        let gaps = load.take_gaps();
        self.balance_leaders().await?;
        Ok(Round::new(misplaced, run.as_ref(), &gaps_before, &gaps))
    }

    /// Moves the brokers' leaderships to others, where they stay.
    async fn misplace_those_of(&mut self, victims: &[u64]) -> Result<(), Failure> {
        for node in victims {
            self.drain(*node).await?;
        }
        let abandoned = |topology: &TopologyResponse| {
            let leads = |(node, led): &(u64, usize)| victims.contains(node) && *led > 0;
            all_led(topology) && !leaders_per_broker(topology).iter().any(leads)
        };
        self.wait_for("the drained broker to lead nothing", abandoned).await?;
        for node in victims {
            self.api.undrain(*node).await?;
            self.drained.remove(node);
        }
        Ok(())
    }

    /// Gives every partition a leader other than its primary.
    async fn misplace_all(&self) -> Result<(), Failure> {
        let others = async || match next_replicas(&self.client.topology().await?) {
            targets if targets.is_empty() => Ok(None),
            targets => self.api.start(&RebalanceRequest { targets, ..RebalanceRequest::default() }).await,
        };
        self.rebalance_until_done("give every partition another leader", others).await
    }

    /// Rebalances until every partition is led by its preferred leader.
    async fn balance_leaders(&self) -> Result<(), Failure> {
        let start = async || {
            let run = self.api.start(&RebalanceRequest::default()).await?;
            if let Some(id) = run {
                note(format_args!("leaders are not balanced: running rebalance {id} first"));
            }
            Ok(run)
        };
        self.rebalance_until_done("balance the leaders", start).await?;
        self.wait_for("every partition to be led by its preferred leader", all_preferred_lead).await
    }

    /// Starts rebalances until there is nothing to do. If a machine stalls for longer than the lease, new
    /// leaders are elected, after a run as well as during it, and a lagging replica gets no leadership until
    /// it has caught up.
    async fn rebalance_until_done(
        &self,
        on: &str,
        start: impl AsyncFn() -> Result<Option<u64>, Failure>,
    ) -> Result<(), Failure> {
        for attempt in 1..=REBALANCES_MAX {
            self.settled().await?;
            let Some(id) = start().await? else { return Ok(()) };
            if !follow(&self.api, id, &mut ()).await?.0.succeeded() {
                tokio::time::sleep(REBALANCE_PAUSE * attempt).await;
            }
        }
        Err(Failure::new(
            1,
            format!("{REBALANCES_MAX} rebalances did not {on}; see `evenkeel rebalance status`"),
        ))
    }

    /// Waits until every partition has a leader that knows its followers' lag.
    async fn settled(&self) -> Result<(), Failure> {
        let settled = |topology: &TopologyResponse| all_led(topology) && lags_are_known(topology);
        self.wait_for("a leader of every partition and the lag of every follower", settled).await
    }

    /// Drains the broker, and waits for the run that moves its leaderships.
    async fn drain(&mut self, node: u64) -> Result<(), Failure> {
        self.drained.insert(node);
        let mut attempt = 1;
        let drained = loop {
            match self.api.drain(node).await {
                // The cluster also moves leaders off drained brokers by itself.
                Err(failure) if failure.code == EXIT_ALREADY_ACTIVE && attempt < DRAIN_ATTEMPTS_MAX => {
                    attempt += 1;
                    tokio::time::sleep(DRAIN_PAUSE).await;
                }
                response => break response?,
            }
        };
        if let Some(id) = drained.rebalance_id {
            follow(&self.api, id, &mut ()).await?;
        }
        Ok(())
    }

    /// Runs the rebalance that brings leaders back; `None` if the gateway sees nothing to do. A response
    /// about many partitions takes milliseconds to read. That must not happen on the writers' thread: they
    /// would blame the cluster for the delay.
    async fn rebalance(&self) -> Result<Option<Run>, Failure> {
        let body =
            RebalanceRequest { max_concurrent: self.args.max_concurrent, ..RebalanceRequest::default() };
        let (api, runtime) = (self.api.clone(), Handle::current());
        let run = async move {
            match api.start(&body).await? {
                Some(id) => Ok(Some(follow(&api, id, &mut ()).await?.0)),
                None => Ok(None),
            }
        };
        let ended = tokio::task::spawn_blocking(move || runtime.block_on(run)).await;
        ended.unwrap_or_else(|panicked| Err(Failure::new(1, panicked.to_string())))
    }

    /// The cluster as the gateway sees it, except that primaries should lead here, whatever its own policy
    /// asks for.
    async fn topology(&self) -> Result<TopologyResponse, Failure> {
        Ok(TopologyResponse { any_leader: false, ..self.client.topology().await? })
    }

    async fn wait_for(&self, what: &str, holds: impl Fn(&TopologyResponse) -> bool) -> Result<(), Failure> {
        let began = Instant::now();
        while !holds(&self.topology().await?) {
            if began.elapsed() > SETTLE_TIMEOUT {
                return Err(Failure::new(
                    1,
                    format!("timed out after {SETTLE_TIMEOUT:?} waiting for {what}; see `evenkeel status`"),
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// For each partition that its primary leads, the replica with the next higher node id; after the last, the
/// first.
fn next_replicas(topology: &TopologyResponse) -> BTreeMap<u32, u64> {
    let next = |partition: &Partition| {
        let leader = partition.leader?;
        let has_replica =
            |broker: &&Broker| broker.replicas.iter().any(|r| r.partition_id == partition.partition_id);
        let nodes: BTreeSet<u64> = topology.brokers.iter().filter(has_replica).map(|b| b.node_id).collect();
        let node = nodes.range(leader + 1..).next().or(nodes.first()).filter(|node| **node != leader)?;
        Some((partition.partition_id, *node))
    };
    topology
        .partitions
        .iter()
        .filter(|partition| lead(topology, partition) == Lead::Primary)
        .filter_map(next)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use clap::FromArgMatches;
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test]
    async fn failed_writes_are_explained() {
        let gateway = FakeGateway::default();
        gateway.value_bytes_max.store(8, Relaxed);
        let command = RebalanceBenchArgs::augment_args(clap::Command::new("rebalance"));
        let words = ["rebalance", "--value-bytes", "9", "--capacity-seconds", "1"];
        let args = RebalanceBenchArgs::from_arg_matches(&command.get_matches_from(words)).unwrap();
        let api = Connection::to_api("http://127.0.0.1:1").cluster_api().unwrap();
        let failure = Bench::new(args, gateway.client().await, api).capacity(1).await.unwrap_err();
        assert_eq!(failure.message, "no write was acknowledged (put: value is too large)");
    }
}
