//! Fault injection on real processes, with virtual networks and disks.
//!
//! Five brokers and two gateways run on their own hosts ([`network`]). Clients read and write all the time
//! ([`load`]) and record everything. The nemesis kills, pauses, cuts links, fills disks and flips bits
//! ([`nemesis`], [`faults`]), while an operator rebalances and drains ([`round`]), and the cluster grows
//! and shrinks ([`scaling`]). At the end the recorded history is checked for linearizability. Other rounds cut
//! the power of all brokers ([`power`]).
//!
//! ```sh
//! cargo full --test e2e chaos:: -- --include-ignored --nocapture                    # a short round of each kind
//! CHAOS_MINUTES=480 cargo full --test e2e chaos:: -- --include-ignored --nocapture  # rounds of 90 s, for a night
//! CHAOS_SEED=7 cargo full --test e2e chaos:: -- --include-ignored --nocapture       # a round's schedule again
//! ```
//!
//! The tests need root, iproute2, nftables and xfsprogs, so they run only with `--include-ignored`.

mod cluster;
mod faults;
mod load;
mod nemesis;
mod network;
mod power;
mod round;
mod scaling;

use std::time::{Duration, Instant};

use evenkeel_harness::whole_machine;

use self::cluster::{Cluster, Disks};
use self::round::Findings;

/// The rounds of a run by hand. `.ci/run` asks for longer ones.
const SHORT: Duration = Duration::from_secs(25);
/// Length of one round, if there is time for several.
const ROUND: Duration = Duration::from_secs(90);

fn setting<T: std::str::FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} = {text:?} is no number")))
}

fn length() -> Duration {
    let minutes: Option<f64> = setting("CHAOS_MINUTES");
    minutes.map_or(SHORT, |minutes| Duration::from_secs_f64(minutes * 60.0))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, iproute2, nftables and xfsprogs"]
async fn under_random_faults_nothing_acknowledged_is_lost() {
    rounds("chaos", Disks::Tmpfs, length(), round::run).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, iproute2, nftables and xfsprogs"]
async fn after_power_losses_nothing_acknowledged_is_lost() {
    rounds("power losses", Disks::Ext4, length() / 2, power::run).await;
}

/// Runs rounds, each on its own cluster, until the time is up.
async fn rounds(
    kind: &str,
    disks: Disks,
    length: Duration,
    run: impl AsyncFn(Cluster, u64, Duration) -> Findings,
) {
    let _machine = whole_machine().await;
    let first_seed = setting("CHAOS_SEED").unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let began = Instant::now();
    let mut all = Findings::default();
    let mut rounds = 0;
    while rounds == 0 || began.elapsed() + ROUND / 2 < length {
        let seed = first_seed + rounds;
        let cluster = Cluster::start(disks).unwrap_or_else(|why| {
            panic!("{why}; run as root, with Debian's packages `iproute2`, `nftables` and `xfsprogs`")
        });
        println!("\nround with CHAOS_SEED={seed}");
        let findings = Box::pin(run(cluster, seed, length.min(ROUND))).await;
        findings.print(&format!("CHAOS_SEED={seed}"));
        all.add(findings);
        rounds += 1;
    }
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    all.print(&format!("in all, {rounds} rounds of {kind} in {minutes:.1} minutes"));
}
