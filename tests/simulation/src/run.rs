//! One seed: a cluster, its users, its faults, and the final checks.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use evenkeel_gateway::{InProcess, Options};
use evenkeel_protocol::Dialer;
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;
use tempfile::TempDir;
use turmoil::{Builder, Sim};

use crate::accidents::Accidents;
use crate::checker::{Checker, Shared};
use crate::clients::{Client, keys_of, watch, write_and_read_back};
use crate::direct_calls::read_from_deposed_leaders;
use crate::disk_image::DiskImage;
use crate::foreign_disk::FOREIGN_VALUE;
use crate::machine::{Machine, contacts, name};
use crate::nemesis::{CHANGES_GATEWAY, GATEWAY, LATENCY_MAX, Nemesis};
use crate::operator::Operator;
use crate::rng::SeededRng;
use crate::shape::{Disks, Focus, Shape};
use crate::{change_operator, final_checks, losses, monitoring, network, pools, process};

/// After the last fault, every partition must have a leader within this time.
const LED_WITHIN: Duration = Duration::from_secs(12);
/// And within this time every key must be written and read back, watchers must know of it, and all replicas
/// must hold the same. The last change of membership must have ended, too.
const SETTLED_WITHIN: Duration = Duration::from_secs(40);
/// How long the cluster that foreign disks come from takes writes. The first fault would come then.
const OTHER_CLUSTER_RUNS: Duration = Duration::from_secs(2);
/// How often the cluster is asked whether it has settled.
const SETTLED_INTERVAL_MS: u128 = 20;
const LATENCY_MIN: Duration = Duration::from_micros(200);
const TICK: Duration = Duration::from_millis(1);
/// How many segments may be in flight on one connection: far more than flow control lets accumulate.
const SEGMENTS_MAX: usize = 1 << 16;

/// What a run is asked to do.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub seed: u64,
    pub focus: Option<Focus>,
    /// How long the time with faults lasts.
    pub simulated: Duration,
    /// Prints the trace while the run is in progress.
    pub loud: bool,
}

/// The outcome of a run.
pub struct Report {
    pub failure: Option<String>,
    pub hash: u64,
    pub events: u64,
    pub counts: BTreeMap<&'static str, u64>,
    /// How long partitions were without a leader after the last fault.
    pub led_after: Duration,
    pub tail: Vec<String>,
}

/// One simulated cluster. A run has two in a row if it needs foreign disks.
struct Cluster {
    sim: Sim<'static>,
    shared: Shared,
    machines: Vec<Arc<Machine>>,
    nemesis: Nemesis,
    /// The process's clock when the cluster began. It must not go back for the second one.
    began_at: Duration,
    /// How long partitions were without a leader after the last fault.
    led_after: Duration,
}

/// Simulates one seed. The process cannot be reused afterwards.
///
/// # Errors
/// If the run could not be set up.
pub fn run(plan: Plan) -> anyhow::Result<Report> {
    let shape = Shape::of(plan.seed, plan.focus);
    let needs_other = shape.disks == Disks::Foreign;
    let mut folders = prepare(shape.machines() * if needs_other { 2 } else { 1 })?;
    process::simulate(plan.seed);
    if shape.has_losses
        || shape.has_half_failures
        || shape.has_expiry
        || shape.has_backups
        || shape.has_doublings
    {
        return run_scripted(plan, shape, folders);
    }
    let (mut foreign, mut began_at) = (Vec::new(), Duration::ZERO);
    if needs_other {
        let plan = Plan { seed: !plan.seed, simulated: OTHER_CLUSTER_RUNS, loud: false, ..plan };
        let shape = Shape { disks: Disks::Kept, ..shape };
        let mut other =
            Cluster::new(plan, shape, folders.split_off(shape.brokers), Vec::new(), FOREIGN_VALUE);
        other.drive(plan.simulated);
        if !other.shared.lock().gateway_knows_cluster {
            other.shared.lock().fail("the other cluster got no UUID".into());
        }
        if other.shared.lock().failure.is_some() {
            return Ok(other.report());
        }
        foreign = other.machines.iter().map(|machine| DiskImage::of(machine)).collect::<Result<_, _>>()?;
        began_at = other.sim.elapsed();
    }
    let mut cluster = Cluster { began_at, ..Cluster::new(plan, shape, folders, foreign, "") };
    cluster.drive(plan.simulated);
    Ok(cluster.report())
}

impl Cluster {
    /// Clients begin all their values with `value_prefix`.
    fn new(
        plan: Plan,
        shape: Shape,
        folders: Vec<TempDir>,
        foreign: Vec<DiskImage>,
        value_prefix: &'static str,
    ) -> Self {
        let shared: Shared = Arc::new(Mutex::new(Checker::new(&shape, plan.loud)));
        shared.lock().note(&format!("seed {}: {shape:?}", plan.seed));
        for partition in 1..=shape.partitions {
            shared.lock().ledger(partition).unread = keys_of(partition, shape.partitions).count();
        }
        let (mut sim, machines) = host_brokers(plan, shape, folders, &shared);
        let of_users = shared.clone();
        sim.host(GATEWAY, move || use_cluster(plan.seed, of_users.clone(), shape, value_prefix));
        if shape.changes.is_some() {
            let shared = shared.clone();
            sim.host(CHANGES_GATEWAY, move || {
                Box::pin(change_operator::run(plan.seed, shared.clone(), shape))
            });
        }
        let accidents = Accidents::new(plan.seed, shape, &machines, foreign);
        let nemesis = Nemesis::new(plan.seed, machines.clone(), shape, accidents);
        Self { sim, shared, machines, nemesis, began_at: Duration::ZERO, led_after: Duration::ZERO }
    }

    /// Steps through the time with faults and the time after them, until the end or the first failure.
    fn drive(&mut self, with_faults: Duration) {
        while self.sim.elapsed() < with_faults {
            if !self.step() {
                return;
            }
        }
        self.nemesis.heal(&mut self.sim, &self.shared);
        self.shared.lock().quiet = true;
        if self.settle() {
            final_checks::check_records(&mut self.shared.lock());
        }
    }

    /// Returns whether the cluster has settled in time.
    fn settle(&mut self) -> bool {
        let (mut healed_at, mut is_led) = (self.sim.elapsed(), false);
        while self.step() {
            let now = self.sim.elapsed();
            if self.nemesis.accidents.awaits_operator() {
                healed_at = now;
                continue;
            }
            let (since, mut checker) = (now - healed_at, self.shared.lock());
            if !is_led {
                (is_led, self.led_after) = (final_checks::is_led(&checker), since);
                if since > LED_WITHIN {
                    let replicas = final_checks::describe(&checker);
                    checker.fail(format!(
                        "a partition has no leader {LED_WITHIN:?} after the last fault:\n{replicas}"
                    ));
                }
            } else if now.as_millis().is_multiple_of(SETTLED_INTERVAL_MS) {
                let settled = match self.nemesis.accidents.unrecovered(&checker) {
                    Some(node) => Err(format!("broker {node} has not recovered from the loss of its disk")),
                    None => final_checks::check_settled(&checker),
                };
                let Err(what) = settled else { return true };
                if since > SETTLED_WITHIN {
                    let replicas = final_checks::describe(&checker);
                    checker.fail(format!("{SETTLED_WITHIN:?} after the last fault: {what}\n{replicas}"));
                }
            }
        }
        false
    }

    /// Runs one tick. Returns false once something has failed.
    fn step(&mut self) -> bool {
        // Also after the last fault: disks that have failed still end their brokers, which are restarted.
        self.nemesis.act(self.sim.elapsed(), &mut self.sim, &self.shared);
        process::set_elapsed(self.began_at + self.sim.elapsed());
        let stepped = self.sim.step();
        let mut checker = self.shared.lock();
        checker.now = self.sim.elapsed();
        if let Err(error) = stepped {
            checker.fail(format!("a host failed: {error}"));
        }
        checker.check_now();
        checker.failure.is_none()
    }

    fn report(&self) -> Report {
        Report::of(&self.shared.lock(), self.led_after)
    }
}

impl Report {
    fn of(checker: &Checker, led_after: Duration) -> Self {
        Self {
            failure: checker.failure.clone(),
            hash: checker.trace.hash(),
            events: checker.trace.count(),
            counts: checker.counts.clone(),
            led_after,
            tail: checker.trace.tail().map(str::to_owned).collect(),
        }
    }
}

/// A network with a broker's machine for each of the folders.
fn host_brokers(
    plan: Plan,
    shape: Shape,
    folders: Vec<TempDir>,
    shared: &Shared,
) -> (Sim<'static>, Vec<Arc<Machine>>) {
    fail_on_panic(shared);
    let mut sim = Builder::new()
        .tick_duration(TICK)
        .simulation_duration(Duration::MAX)
        .epoch(std::time::SystemTime::now())
        .min_message_latency(LATENCY_MIN)
        .max_message_latency(LATENCY_MAX)
        .tcp_capacity(SEGMENTS_MAX)
        .enable_random_order()
        .rng_seed(plan.seed)
        .build();
    let machines: Vec<_> =
        folders.into_iter().enumerate().map(|(node, folder)| Machine::new(node, folder, shape)).collect();
    for machine in &machines {
        let (machine, shared) = (machine.clone(), shared.clone());
        sim.host(name(machine.node), move || {
            let (machine, shared) = (machine.clone(), shared.clone());
            async move {
                machine.run(shared).await;
                Ok(())
            }
        });
    }
    (sim, machines)
}

fn run_scripted(plan: Plan, shape: Shape, folders: Vec<TempDir>) -> anyhow::Result<Report> {
    let shared: Shared = Arc::new(Mutex::new(Checker::new(&shape, plan.loud)));
    shared.lock().note(&format!("seed {}: {shape:?}", plan.seed));
    let (mut sim, machines) = host_brokers(plan, shape, folders, &shared);
    if shape.has_losses {
        losses::drive(&mut sim, &machines, &shared, shape, plan.seed, plan.simulated)?;
    } else if shape.has_backups {
        crate::backups::drive(&mut sim, &machines, &shared, shape, plan.seed, plan.simulated);
    } else if shape.has_doublings {
        crate::doublings::drive(&mut sim, &machines, &shared, shape, plan.seed, plan.simulated);
    } else if shape.has_expiry {
        crate::expiry::drive(&mut sim, &machines, &shared, shape, plan.seed, plan.simulated);
    } else {
        crate::half_failures::drive(&mut sim, &machines, &shared, shape, plan.seed, plan.simulated);
    }
    Ok(Report::of(&shared.lock(), Duration::ZERO))
}

/// In half of the runs, the gateway reads the votes of one broker, as if it were embedded there.
fn dialer_beside_a_broker(seed: u64, shared: &Shared, shape: Shape) -> Dialer {
    let (node, shared) = (seed as usize % (2 * shape.machines()), shared.clone());
    network::dialer().beside(Some(Arc::new(move |groups| shared.lock().votes_of(node)?(groups))))
}

/// A gateway and its users.
async fn use_cluster(seed: u64, shared: Shared, shape: Shape, value_prefix: &'static str) -> turmoil::Result {
    const CLIENTS: u64 = 5;
    let mut options = Options::default();
    options.cluster.brokers = contacts(shape.brokers);
    options.routing.park_timeout = Duration::from_secs(4);
    let gateway = Arc::new(InProcess::start(&options, &dialer_beside_a_broker(seed, &shared, shape))?);
    let client = |number: u64| Client {
        gateway: gateway.clone(),
        shared: shared.clone(),
        rng: SeededRng::new(seed, &format!("client {number}")),
        number,
        partitions: shape.partitions,
        value_prefix,
        revisions: BTreeMap::new(),
    };
    for partition in 1..=shape.partitions {
        tokio::spawn(watch(gateway.clone(), shared.clone(), partition));
    }
    let operator = Operator {
        gateway: gateway.clone(),
        shared: shared.clone(),
        rng: SeededRng::new(seed, "operator"),
        brokers: shape.machines(),
        partitions: shape.partitions,
    };
    tokio::spawn(Box::pin(operator.run()));
    tokio::spawn(monitoring::poll_gateway(gateway.api(), shared.clone()));
    tokio::spawn(read_from_deposed_leaders(
        shared.clone(),
        SeededRng::new(seed, "deposed"),
        shape.partitions,
    ));
    let clients = (0..CLIENTS).map(|number| tokio::spawn(client(number).run())).collect::<Vec<_>>();
    if shape.has_pool {
        let second = Arc::new(InProcess::start(&options, &network::dialer())?);
        pools::share_out(seed, shared.clone(), [gateway.clone(), second]).await;
    }
    for client in clients {
        client.await?;
    }
    for partition in 1..=shape.partitions {
        tokio::spawn(write_and_read_back(client(CLIENTS + u64::from(partition)), partition));
    }
    std::future::pending().await
}

/// Does what is not a function of the seed on another thread, so that this one has yet to make its first hash
/// map and draw its first random number. Returns this many data directories.
fn prepare(folders: usize) -> anyhow::Result<Vec<TempDir>> {
    let prepared = std::thread::spawn(move || {
        // The metrics library's clock compares the CPU's counter with the kernel's clock once, and would wait
        // for ever for a simulated clock to move.
        drop(PrometheusBuilder::new().build_recorder());
        (0..folders).map(|_| tempfile::tempdir()).collect::<Result<Vec<_>, _>>()
    });
    let Ok(folders) = prepared.join() else { anyhow::bail!("the preparation panicked") };
    folders.context("create a folder for each broker")
}

/// Makes a panic fail the run, because tokio keeps a task's panic to itself. With `RUST_BACKTRACE=1` the
/// failure says where it came from. After a harmful revert, openraft may find its own assertions broken: that
/// stops the replica, and the nemesis checks whether its group was the harmed one.
fn fail_on_panic(shared: &Shared) {
    let shared = shared.clone();
    std::panic::set_hook(Box::new(move |panic| {
        let backtrace = Backtrace::capture();
        let mut text = panic.to_string();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push_str(&format!("\n{backtrace}"));
        }
        let is_openraft = panic.location().is_some_and(|location| location.file().contains("/openraft-"));
        // The thread that panics may hold the lock.
        match shared.try_lock() {
            Some(mut checker) if is_openraft && checker.is_any_harmed() => checker.note(&text),
            Some(mut checker) => checker.fail(text),
            None => {
                eprintln!("{text}");
                std::process::abort();
            }
        }
    }));
}
