//! `evenkeel demo`: a failover, a rebalance and a new broker on a real local cluster.
//!
//! It starts a cluster, imports records, writes under load, kills a broker, restarts it, waits for it to
//! catch up, rebalances, adds a broker, and checks that no acknowledged write was lost or applied twice. The
//! exit code is 0 only if every check passed. Times are printed, but no check depends on them.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use clap::Args;
use evenkeel_admin::changes::report::{brokers_table, progress_sentence};
use evenkeel_admin::client::cluster_api::started_run;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::Job;
use evenkeel_admin::import::formats::{Reader, Selection};
use evenkeel_admin::import::writers::Existing;
use evenkeel_admin::output::{note, print};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_admin::rebalance::RunExt;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_admin::rebalance::report::run_table;
use evenkeel_admin::status_table::status_table;
use evenkeel_api::changes::ChangeRequest;
use evenkeel_client::Client;
use evenkeel_cluster::health::queries::{all_preferred_lead, lags_are_known};
use evenkeel_cluster::health::summary::{Intent, summarize};
use evenkeel_protocol::v1::TopologyResponse;
use futures::future::LocalBoxFuture;
use http::Method;
use indicatif::ProgressBar;

use crate::bench::own_cluster::{balance_leaders, change_cluster, until_replaced};
use crate::demo::records::{all_records, version_fits};
use crate::load::{KeyLedger, Load, LoadPlan};
use crate::local_cluster::follower_lags::{LAG_ENTRIES, follower_lags};
use crate::local_cluster::{LocalCluster, Plan, automatic_ports};

const STEPS: u32 = 11;
/// Records to import if no file is given.
const GENERATED_RECORDS: u32 = 1_000;
const ACTUATOR_PATH: &str = "/actuator/rebalance";
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(50);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
/// Writes that the killed broker misses before it is started again, so that there is something to catch up.
const MISSED_WRITES_MIN: u64 = 500;
const MISSED_WRITES_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the load is measured before anything happens, and after.
const QUIET: Duration = Duration::from_secs(1);
/// Every key of the load begins with this.
const LOAD_PREFIX: &str = "demo-load-";

#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Records to import, as JSON or CSV [default: a thousand generated ones]
    #[arg(long, value_name = "FILE", requires = "key")]
    file: Option<PathBuf>,
    /// Field of the file that holds the key
    #[arg(long, value_name = "FIELD", requires = "file")]
    key: Option<String>,
    /// Broker to kill
    #[arg(long, default_value_t = 1, value_name = "N")]
    kill_broker: usize,
    /// Brokers to start
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=20))]
    brokers: u32,
    /// Partitions of the cluster
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    partitions: u32,
    /// Concurrent writers
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1024))]
    clients: u16,
    /// New directory for data and logs, kept afterwards [default: a temporary one, kept only on failure]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub fn run(args: DemoArgs) -> LocalBoxFuture<'static, Result<(), Failure>> {
    Box::pin(run_demo(args))
}

async fn run_demo(args: DemoArgs) -> Result<(), Failure> {
    // The first partitions' primaries are the first brokers.
    let last = args.brokers.min(args.partitions) - 1;
    if args.kill_broker > last as usize {
        let broker = args.kill_broker;
        return Err(Failure::usage(format!(
            "--kill-broker {broker}: it would lead nothing; choose {last} at most"
        )));
    }
    let stop = stop_requested()?;
    let (directory, temporary) = match &args.data_dir {
        Some(directory) => (new_directory(directory)?, None),
        None => {
            let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
            let directory =
                tempfile::Builder::new().prefix("evenkeel-demo-").permissions(private).tempdir()?;
            (directory.path().to_owned(), Some(directory))
        }
    };
    let demo = Demo { args, directory: directory.clone(), step: 0, broken: Vec::new() };
    let result = tokio::select! {
        result = Box::pin(demo.run()) => result,
        signal = stop => Err(Failure::new(1, format!("{signal}: stopped before the end"))),
    };
    if let (Err(failure), Some(temporary)) = (&result, temporary) {
        let kept = temporary.keep();
        return Err(Failure::new(
            failure.code,
            format!("{failure}; data and logs are in {}", kept.display()),
        ));
    }
    result
}

/// Creates the directory. One that holds a cluster is refused: earlier writes to its records would count as
/// repeated ones.
fn new_directory(directory: &Path) -> Result<PathBuf, Failure> {
    let refuse = |why: &dyn std::fmt::Display| {
        Failure::usage(format!("--data-dir {}: {why}; choose another", directory.display()))
    };
    let created = std::fs::create_dir_all(directory).and_then(|()| directory.canonicalize());
    let created = created.map_err(|error| refuse(&error))?;
    match created.join("broker-0.toml").exists() {
        true => Err(refuse(&"it has a cluster already")),
        false => Ok(created),
    }
}

/// A running demo.
struct Demo {
    args: DemoArgs,
    directory: PathBuf,
    step: u32,
    /// Checks that failed.
    broken: Vec<String>,
}

impl Demo {
    fn step(&mut self, text: impl std::fmt::Display) -> Result<(), Failure> {
        self.step += 1;
        print(format_args!("\n[{}/{STEPS}] {text}", self.step))
    }

    fn check(&mut self, holds: bool, what: impl Into<String>) {
        if !holds {
            self.broken.push(what.into());
        }
    }

    async fn run(mut self) -> Result<(), Failure> {
        let brokers = self.args.brokers;
        let plan = Plan::new(self.args.partitions, 3, self.directory.clone(), automatic_ports(brokers)?);
        self.step(format_args!("start {brokers} brokers and a gateway"))?;
        let mut cluster = LocalCluster::start(plan)?;
        let result = self.with_cluster(&mut cluster).await;
        let stopped = cluster.stop().await;
        result?;
        stopped?;
        match self.broken.is_empty() {
            true => print("\nall checks passed"),
            false => Err(Failure::new(1, format!("checks failed: {}", self.broken.join("; ")))),
        }
    }

    async fn with_cluster(&mut self, cluster: &mut LocalCluster) -> Result<(), Failure> {
        let client = cluster.client(1)?;
        let began = Instant::now();
        balance_leaders(cluster, &client).await?;
        let took = began.elapsed().as_secs_f64();
        let topology = client.topology().await?;
        print(format_args!("ready after {took:.2} s; {}", summarize(&topology, &Intent::default())))?;

        let imported = self.import(&client).await?;

        let (load, steady_ms) = self.start_load(&client).await?;

        let failover_ms = self.fail_over(cluster, &client, &load).await?;
        self.catch_up(cluster, &load).await?;
        load.take_gaps();
        let rebalance_ms = self.rebalance(cluster, &client, &load).await?;
        let growth_ms = self.grow(cluster, &load).await?;

        let report = load.stop().await?;
        let (writes, failed, retries) = (report.acknowledged, report.failed, client.retries());
        self.verify(&client, &imported, &report.ledger).await?;
        if let Some(failure) = &report.last_failure {
            note(format_args!("the last failed request: {failure}"));
        }
        self.check(failed == 0, format!("{failed} client requests failed"));
        self.step("summary")?;
        print(format_args!(
            "longest write gap of any partition:  steady {steady_ms:.1} ms   failover {failover_ms:.0} ms   \
             rebalance {rebalance_ms:.1} ms   growth {growth_ms:.1} ms\n{writes} writes acknowledged, {failed} failed; \
             retries: {retries}"
        ))
    }

    /// Starts the writers. Returns them, and the longest write gap in the steady state.
    async fn start_load(&mut self, client: &Client) -> Result<(Load, f64), Failure> {
        let clients = self.args.clients;
        self.step(format_args!("write with {clients} clients, each with one write in flight"))?;
        let plan = LoadPlan {
            clients: usize::from(clients),
            value_bytes: 256,
            partitions: self.args.partitions,
            key_prefix: LOAD_PREFIX.into(),
            ..LoadPlan::default()
        };
        let load = Load::warmed_up(client, &plan).await?;
        load.begin_measuring();
        let per_second = load.rate_over(QUIET).await;
        let gap_ms = load.take_gaps().worst_ms();
        print(format_args!("{per_second:.0} writes/s; longest gap of any partition {gap_ms:.1} ms"))?;
        Ok((load, gap_ms))
    }

    async fn import(&mut self, client: &Client) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
        let (file, key) = match (self.args.file.clone(), self.args.key.clone()) {
            (Some(file), Some(key)) => (file, key),
            _ => {
                let file = self.directory.join("records.jsonl");
                let line = |n: u32| format!("{{\"id\":\"record-{n}\",\"text\":\"made for the demo\"}}\n");
                std::fs::write(&file, (1..=GENERATED_RECORDS).map(line).collect::<String>())?;
                (file, "id".to_owned())
            }
        };
        self.step(format_args!("import {}", file.display()))?;
        let job = Job {
            // The demo has no flags for these, and its records only serve as a load.
            selection: Selection {
                keep_last: true,
                trim_keys: true,
                permanent: true,
                ..Selection::by_key(&key)
            },
            skip_bad: false,
            existing: Existing::Replace,
            writers: 32,
            bar: ProgressBar::hidden(),
            tally: Default::default(),
        };
        let began = Instant::now();
        job.file(client, &file).await?;
        let items = Reader::new(std::fs::File::open(&file)?, &job.selection).into_iter().flatten().flatten();
        let expected: BTreeMap<Bytes, Bytes> = items.map(|item| (item.key, item.value)).collect();
        print(format_args!("{} records in {:.2} s", expected.len(), began.elapsed().as_secs_f64()))?;
        if expected.is_empty() {
            return Err(Failure::usage(format!("{} holds no record; give another --file", file.display())));
        }
        Ok(expected)
    }

    /// Kills the broker and waits for new leaders. Returns the longest write gap of any partition, in milliseconds.
    async fn fail_over(
        &mut self,
        cluster: &LocalCluster,
        client: &Client,
        load: &Load,
    ) -> Result<f64, Failure> {
        let victim = self.args.kill_broker;
        let name = format!("broker {victim}");
        self.step(format_args!("kill -9 {name} (pid {})", cluster.brokers[victim].process.pid()))?;
        let missed_from = load.acknowledged();
        load.take_gaps();
        cluster.brokers[victim].process.kill().await?;
        let took = until_replaced(cluster, client, victim).await?;
        let deadline = Instant::now() + MISSED_WRITES_TIMEOUT;
        while load.acknowledged() < missed_from + MISSED_WRITES_MIN {
            if Instant::now() > deadline {
                return Err(anyhow!("no more writes are acknowledged after the failover").into());
            }
            tokio::time::sleep(LAG_POLL_INTERVAL).await;
        }
        let gap_ms = load.take_gaps().worst_ms();
        print(format_args!(
            "its partitions have new leaders after {:.2} s; longest write gap of any partition {gap_ms:.0} ms",
            took.as_secs_f64()
        ))?;
        let topology = client.topology().await?;
        self.step("leaders are now unbalanced")?;
        print(format_args!("{}\n{}", status_table(&topology), summarize(&topology, &Intent::default())))?;
        self.check(!all_preferred_lead(&topology), "leaders were still balanced after the failover");
        Ok(gap_ms)
    }

    async fn catch_up(&mut self, cluster: &mut LocalCluster, load: &Load) -> Result<(), Failure> {
        let victim = self.args.kill_broker;
        self.step(format_args!("restart broker {victim} and watch {LAG_ENTRIES}"))?;
        cluster.restart_broker(victim)?;
        let http = Http::default();
        let began = Instant::now();
        // Under load some entry is always still being replicated, so a partition has caught up once its lag
        // was 0.
        let mut caught_up = BTreeSet::new();
        let mut reported = None;
        loop {
            let lags = follower_lags(&http, cluster, victim).await?;
            caught_up
                .extend(lags.iter().filter(|(_, lag)| **lag == Some(0)).map(|(partition, _)| *partition));
            let missing: Option<u64> =
                lags.iter().filter(|(id, _)| !caught_up.contains(*id)).map(|(_, lag)| *lag).sum();
            if let Some(missing) = missing.filter(|missing| reported != Some(*missing)) {
                reported = Some(missing);
                let seconds = began.elapsed().as_secs_f64();
                print(format_args!("  {seconds:6.2} s  {missing:>8} entries behind"))?;
            }
            if caught_up.len() >= replicas_of(cluster, victim) {
                break;
            }
            if began.elapsed() > CATCH_UP_TIMEOUT {
                let behind =
                    lags.keys().filter(|partition| !caught_up.contains(*partition)).collect::<Vec<_>>();
                return Err(anyhow!(
                    "broker {victim} did not catch up within {CATCH_UP_TIMEOUT:?}: partitions {behind:?} lag"
                )
                .into());
            }
            tokio::time::sleep(LAG_POLL_INTERVAL).await;
        }
        let writes = load.acknowledged();
        print(format_args!(
            "broker {victim} has caught up on every partition, while writes continued ({writes} so far)"
        ))
    }

    /// Returns the longest write gap of any partition, in milliseconds.
    async fn rebalance(
        &mut self,
        cluster: &LocalCluster,
        client: &Client,
        load: &Load,
    ) -> Result<f64, Failure> {
        self.step(format_args!("POST {ACTUATOR_PATH}"))?;
        // The gateway may reconnect to a broker a moment later than the broker's peers do.
        let reachable = |topology: &TopologyResponse| topology.brokers.iter().all(|broker| broker.reachable);
        cluster.wait_for(client, "the gateway to reach every broker", |_| true, reachable).await?;
        let api = cluster.api();
        let began = Instant::now();
        let posted =
            Http::default().send(&Method::POST, &(cluster.monitoring_url() + ACTUATOR_PATH), None).await?;
        match started_run(&posted) {
            Some(id) => {
                let (run, _) = follow(&api, id, &mut ()).await?;
                print(run_table(&run))?;
                let failed = run.failed().count();
                self.check(failed == 0, format!("{failed} transfers failed"));
            }
            None => self.check(false, "the actuator started no rebalance"),
        }
        cluster.wait_for(client, "the preferred leaders", |_| true, all_preferred_lead).await?;
        let took = began.elapsed();
        tokio::time::sleep(QUIET).await;
        // The lag of a new leader's followers is known once each has responded to it.
        let settled = |topology: &_| all_preferred_lead(topology) && lags_are_known(topology);
        let (topology, _) = cluster.wait_for(client, "the lag of every follower", |_| true, settled).await?;
        let gap_ms = load.take_gaps().worst_ms();
        print(format_args!(
            "done after {:.2} s; longest write gap of any partition {gap_ms:.1} ms",
            took.as_secs_f64()
        ))?;
        self.step("leaders are balanced again")?;
        print(format_args!("{}\n{}", status_table(&topology), summarize(&topology, &Intent::default())))?;
        Ok(gap_ms)
    }

    /// Adds a broker. Returns the longest write gap of any partition, in milliseconds.
    async fn grow(&mut self, cluster: &mut LocalCluster, load: &Load) -> Result<f64, Failure> {
        let node = cluster.brokers.len();
        self.step(format_args!(
            "grow to {} brokers: start broker {node}, and evenkeel cluster add {node}",
            node + 1
        ))?;
        let request = ChangeRequest { add: cluster.join_brokers(1).await?, ..ChangeRequest::default() };
        load.take_gaps();
        let began = Instant::now();
        let change = change_cluster(cluster, &request, &mut ()).await?;
        let took = began.elapsed();
        let gap_ms = load.take_gaps().worst_ms();
        let map = cluster.api().map().await?;
        print(format_args!(
            "{}\n{}\ndone after {:.2} s; longest write gap of any partition {gap_ms:.1} ms",
            brokers_table(&map),
            progress_sentence(&change),
            took.as_secs_f64()
        ))?;
        let held = map.brokers.iter().map(|broker| broker.replicas);
        let spread = held.clone().max().unwrap_or(0) - held.min().unwrap_or(0);
        self.check(spread <= 1, format!("the brokers' numbers of replicas differ by {spread}"));
        Ok(gap_ms)
    }

    async fn verify(
        &mut self,
        client: &Client,
        imported: &BTreeMap<Bytes, Bytes>,
        ledger: &BTreeMap<Bytes, KeyLedger>,
    ) -> Result<(), Failure> {
        self.step("check every acknowledged write")?;
        let records = all_records(client).await?;
        let lost = |(key, value): &(&Bytes, &Bytes)| records.get(*key).is_none_or(|found| found.0 != **value);
        let lost = imported.iter().filter(lost).count();
        let wrong_imports = imported.keys().filter(|key| records.get(*key).is_some_and(|r| r.1 != 1)).count();
        let wrong = ledger.iter().filter(|(key, known)| {
            !version_fits(**known, records.get(*key).map_or(0, |(_, version)| *version))
        });
        let wrong = wrong.count();
        self.check(lost == 0, format!("{lost} imported records are missing or different"));
        self.check(
            wrong_imports == 0,
            format!("{wrong_imports} imported records were written more than once"),
        );
        self.check(
            wrong == 0,
            format!("{wrong} keys of the load do not have the version that their writes gave"),
        );
        let writes: u64 = ledger.values().map(|known| known.acknowledged).sum();
        print(format_args!(
            "{} imported records: {lost} lost; {writes} writes to {} keys: {wrong} keys with a lost or repeated write",
            imported.len(),
            ledger.len()
        ))
    }
}

fn replicas_of(cluster: &LocalCluster, node: usize) -> usize {
    // Round-robin: partition p is on brokers p-1, p, p+1 … modulo their number.
    let brokers = cluster.brokers.len() as u32;
    let on_node =
        |p: &u32| (0..cluster.plan.replication_factor).any(|j| (p - 1 + j) % brokers == node as u32);
    (1..=cluster.plan.partitions).filter(on_node).count()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;
    use evenkeel_admin::failure::EXIT_USAGE;

    use super::*;

    #[tokio::test]
    async fn victim_must_lead_a_partition() {
        for words in [&["demo", "--partitions", "1"][..], &["demo", "--kill-broker", "3"]] {
            let matches = DemoArgs::augment_args(clap::Command::new("demo")).get_matches_from(words);
            let failure = run(DemoArgs::from_arg_matches(&matches).unwrap()).await.unwrap_err();
            assert_eq!(failure.code, EXIT_USAGE);
            assert!(failure.message.contains("it would lead nothing"), "{failure}");
        }
    }

    #[test]
    fn directory_with_a_cluster_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let new = directory.path().join("new");
        assert!(new_directory(&new).unwrap().is_dir());
        std::fs::write(new.join("broker-0.toml"), "").unwrap();
        let failure = new_directory(&new).unwrap_err();
        assert_eq!(failure.code, EXIT_USAGE);
        assert!(failure.message.ends_with("it has a cluster already; choose another"), "{failure}");
    }
}
