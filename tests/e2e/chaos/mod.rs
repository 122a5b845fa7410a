//! Fault injection on an installed cluster of real processes, with virtual networks and disks.
//!
//! A seed picks the cluster's [`shape`]. All [`workloads`] run at once, and the [`operator`] acts, while the
//! [`nemesis`] injects [`faults`]. A [`round`] ends with one of the [`drills`], [`checks`] and one of the
//! [`disasters`]. Other rounds cut the [`power`] of all brokers. Each of these is one entry in its module's table.
//!
//! ```sh
//! cargo full --test e2e chaos:: -- --include-ignored --nocapture                    # a short round of each kind
//! CHAOS_MINUTES=480 cargo full --test e2e chaos:: -- --include-ignored --nocapture  # rounds of 90 s, for a night
//! CHAOS_SEED=7 cargo full --test e2e chaos:: -- --include-ignored --nocapture       # a round's schedule again
//! CHAOS_FAULTS=disk cargo full --test e2e chaos:: -- --include-ignored --nocapture  # only faults with this word
//! CHAOS_DOUBLING=1 cargo full --test e2e chaos:: -- --include-ignored --nocapture   # from 3 partitions to 6 and 12
//! ```
//!
//! The tests need root, iproute2, nftables and xfsprogs, so they run only with `--include-ignored`.

mod caller;
mod checks;
mod cluster;
mod delay_line;
mod disasters;
mod disk;
mod drills;
mod faults;
mod findings;
mod installation;
mod load;
mod nemesis;
mod network;
mod operator;
mod power;
mod recovery;
mod remedies;
mod round;
mod selection;
mod shape;
mod site;
mod steps;
mod threads;
mod workloads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use evenkeel_harness::whole_machine;
use tokio::runtime::Runtime;

use self::cluster::Cluster;
use self::disk::FileSystem;
use self::findings::Findings;
use self::network::Network;
use self::shape::Shape;

/// The rounds of a run by hand. `.ci/run` asks for longer ones.
const SHORT: Duration = Duration::from_secs(25);
/// Length of one round, if there is time for several.
const ROUND: Duration = Duration::from_secs(90);
const PREREQUISITES: &str = "run as root, with Debian's packages `iproute2`, `nftables` and `xfsprogs`";

fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} = {text:?} is no number")))
}

fn length() -> Duration {
    let minutes: Option<f64> = setting("CHAOS_MINUTES");
    minutes.map_or(SHORT, |minutes| Duration::from_secs_f64(minutes * 60.0))
}

/// A long run draws its seeds. A run with no time for a whole round, such as the gate's, gets the first seed whose
/// cluster covers the most. That seed is always the same, so that a failure points to the change under test.
fn default_seed() -> u64 {
    if length() >= ROUND {
        return rand::random::<u32>().into();
    }
    // `CHAOS_WITHOUT` may leave out the doublings.
    let doubles = selection::includes(selection::DOUBLING);
    let covers_most = |shape: Shape| {
        shape.is_small()
            && shape.doubles() == doubles
            && shape.separate_gateway
            && shape.snapshot_after.is_some()
    };
    (0..).find(|seed| covers_most(Shape::of(*seed))).unwrap()
}

#[test]
#[ignore = "needs root, iproute2, nftables and xfsprogs"]
fn under_random_faults_nothing_acknowledged_is_lost() {
    rounds("chaos", FileSystem::Tmpfs, Shape::of, length(), round::run);
}

#[test]
#[ignore = "needs root, iproute2, nftables and xfsprogs"]
fn after_power_losses_nothing_acknowledged_is_lost() {
    let shape = |seed| Shape { snapshot_after: Some(power::SNAPSHOT_AFTER_ENTRIES), ..Shape::of(seed) };
    rounds("power losses", FileSystem::Ext4, shape, length() / 2, power::run);
}

/// Runs rounds, each on its own cluster, until the time is up.
fn rounds(
    kind: &str,
    file_system: FileSystem,
    shape_of: fn(u64) -> Shape,
    length: Duration,
    run: impl AsyncFn(Cluster, u64, Duration) -> Findings + Sync,
) {
    let _machine = Runtime::new().unwrap().block_on(whole_machine());
    let first_seed = setting("CHAOS_SEED").unwrap_or_else(default_seed);
    let began = Instant::now();
    let mut all = Findings::default();
    let mut rounds = 0;
    while rounds == 0 || began.elapsed() + ROUND / 2 < length {
        let seed = first_seed + rounds;
        let shape = shape_of(seed);
        println!("\nround with CHAOS_SEED={seed}: {shape:?}");
        let network = Arc::new(Network::make(&shape).unwrap_or_else(|why| panic!("{why}; {PREREQUISITES}")));
        let findings = among_clients(&network, async || {
            let cluster = Cluster::start(shape, file_system, network.clone()).await;
            run(cluster.unwrap_or_else(|why| panic!("{why}; {PREREQUISITES}")), seed, length.min(ROUND)).await
        });
        findings.print(&format!("CHAOS_SEED={seed}"));
        all.add(findings);
        rounds += 1;
    }
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    all.print(&format!("in all, {rounds} rounds of {kind} in {minutes:.1} minutes"));
    assert!(
        all.faults + all.drills + all.disasters > 0,
        "CHAOS_FAULTS selects nothing that suits these clusters"
    );
    // One round must judge some planned action, and several rounds must judge each.
    let never_judged = all.planned_work.never_judged();
    assert!(
        never_judged.is_empty() || rounds == 1 && all.planned_work.has_judged(),
        "the machine was always too busy to judge {never_judged:?}"
    );
    // The goals are for a release build on a machine that does nothing else, as in the campaign.
    let missed = all.missed_goals();
    assert!(
        cfg!(debug_assertions) || missed.is_empty(),
        "writes waited longer than their goal after {missed:?}"
    );
}

/// Runs a round on a runtime of its own, at the clients' end of the network. No task of a client outlives it.
fn among_clients(network: &Network, round: impl AsyncFnOnce() -> Findings + Send) -> Findings {
    let ended = std::thread::scope(|scope| {
        let run = || {
            network.enter();
            Runtime::new().unwrap().block_on(Box::pin(round()))
        };
        std::thread::Builder::new().name("round".to_owned()).spawn_scoped(scope, run).unwrap().join()
    });
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
