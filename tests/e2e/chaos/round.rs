//! One round: workloads and an operator on a fresh cluster, faults for some time, then the checks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_harness::{Process, wait_until};
use tokio::time::sleep;

use super::checks::{balance, cuts, planned_work, replicas};
use super::cluster::Cluster;
use super::findings::Findings;
use super::load::Load;
use super::nemesis::{Event, Schedule};
use super::operator::Operator;
use super::steps::now_unix_ms;
use super::threads::Threads;
use super::{disasters, drills, selection};

/// A recovery that takes longer than this is worth a line of output.
const SETTLED_SOON: Duration = Duration::from_secs(4);

/// Number of faults.
const BACKUP_KILLED_EVERY: u32 = 3;

/// The fields drop in this order, so that nobody calls a cluster that has gone.
pub struct Round {
    actions: Threads,
    load: Load,
    backup: Option<Process>,
    operator: Arc<Operator>,
    pub cluster: Cluster,
    pub findings: Findings,
    seed: u64,
    began: Instant,
}

/// Runs for about this long, whatever the seed brings. Panics if a guarantee is broken.
pub async fn run(cluster: Cluster, seed: u64, length: Duration) -> Findings {
    if selection::includes("first start") {
        cluster.check_that_none_logged_an_error();
    }
    let mut round = Round::begin(cluster, seed).await;
    if selection::includes("planned work") {
        round.log("planned work");
        round.findings.planned_work =
            planned_work::check(&mut round.cluster, &mut round.load, &round.operator, seed).await;
    }
    round.start_operator();
    let wanted = std::env::var("CHAOS_FAULTS").unwrap_or_default();
    for event in Schedule::new(seed, round.cluster.shape, &wanted) {
        // A long fault would make the round much longer.
        if round.elapsed() + event.draw.lasts / 2 >= length && round.findings.faults > 0 {
            break;
        }
        round.begin_doubling().await;
        sleep(event.after).await;
        round.inject(&event).await;
    }
    let (mut cluster, mut findings) = round.conclude().await;
    findings.disasters = disasters::strike(&mut cluster, seed).await;
    findings
}

impl Round {
    /// Starts the workloads.
    pub async fn begin(cluster: Cluster, seed: u64) -> Self {
        let operator = Operator::new(&cluster.site).await;
        let backup = selection::includes("cuts").then(|| cuts::start_continuous_backup(&cluster.site));
        let load = Load::start(&cluster.site).await;
        let (actions, findings, began) = (Threads::new(), Findings::default(), Instant::now());
        Self { actions, load, backup, operator, cluster, findings, seed, began }
    }

    pub fn start_operator(&mut self) {
        self.actions = self.operator.start(self.seed);
    }

    /// Lets the next fault hit a doubling, if one remains.
    pub async fn begin_doubling(&self) {
        if let Some(count) = self.operator.begin_doubling().await {
            self.log(format_args!("doubling to {count} partitions"));
        }
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn log(&self, what: impl std::fmt::Display) {
        log(self.began, what);
    }

    async fn inject(&mut self, event: &Event) {
        let Event { fault, draw, .. } = event;
        let topology = wait_until("the topology", async || self.cluster.site.topology(0).await).await;
        self.log(event);
        let began = Instant::now();
        (fault.inject)(&mut self.cluster, *draw).await;
        self.load.check();
        self.settle().await;
        self.findings.faults += 1;
        if self.findings.faults.is_multiple_of(BACKUP_KILLED_EVERY)
            && let Some(backup) = &mut self.backup
        {
            log(self.began, "kill -9 the continuous backup");
            backup.kill();
            backup.restart();
        }

        // With fewer than three replicas there is no failover, and writes wait until the broker is back.
        let Some(category) = fault.category.filter(|_| self.cluster.shape.is_redundant()) else { return };
        let waits = self.load.waits(began, began + draw.lasts);
        let affected = topology.partitions.iter().filter(|partition| {
            category.affects_all_partitions() || partition.leader == Some(draw.broker as u64)
        });
        let waits: Vec<Duration> = affected.filter_map(|of| waits.get(&of.partition_id).copied()).collect();
        // If the broker led nothing, nobody had to wait.
        let Some(longest) = waits.iter().max() else { return };
        if *longest > category.p99_goal() {
            println!("          writes waited {} ms", longest.as_millis());
        }
        self.findings.waits.entry(category).or_default().extend(waits);
    }

    /// Waits until the cluster has recovered and has since acknowledged a write to every partition, so that the
    /// next fault hits a healthy cluster.
    pub async fn settle(&mut self) {
        let began = Instant::now();
        self.cluster.wait_until_healthy().await;
        let healthy = began.elapsed();
        self.load.wait_for_writes().await;
        let written = began.elapsed();
        self.cluster.wait_until_caught_up().await;
        self.actions.check();
        if let Some(backup) = &mut self.backup {
            assert!(backup.is_running(), "the continuous backup has ended:\n{}", backup.log_tail());
        }
        if began.elapsed() > SETTLED_SOON {
            let [healthy, written, caught_up] =
                [healthy, written, began.elapsed()].map(|time| time.as_millis());
            println!(
                "          healthy after {healthy} ms, written to after {written} ms, caught up after {caught_up} ms"
            );
        }
    }

    /// Ends the operator's work and the workloads, and checks what the clients saw and what the cluster holds.
    pub async fn conclude(mut self) -> (Cluster, Findings) {
        self.log("the faults end");
        self.settle().await;
        let Self { actions, load, backup, operator, mut cluster, mut findings, seed, began } = self;
        findings.changes = operator.finish(actions).await;
        findings.doublings = cluster.shape.doublings;
        log(began, "the operator has finished");
        findings.drills = drills::hold(&mut cluster, seed).await;
        let (programs, ended_unix_ms) = (load.finish(&mut findings).await, now_unix_ms());
        log(began, "the workloads have finished");
        balance::check(&mut cluster, seed).await;
        replicas::check(&cluster).await;
        log(began, "leaders are home, and replicas equal");
        if let Some(backup) = backup {
            cuts::check(&cluster.site, &programs, ended_unix_ms, seed).await;
            drop(backup);
            log(began, "cuts are states that the cluster had");
        }
        (cluster, findings)
    }
}

fn log(began: Instant, what: impl std::fmt::Display) {
    println!("{:6.1} s  {what}", began.elapsed().as_secs_f64());
}
