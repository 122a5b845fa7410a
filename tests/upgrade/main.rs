//! A rolling upgrade under load from the previous release, with a rollback on the way. It follows the steps in
//! docs/operations/restarts.md#upgrade. It upgrades with the cluster version held, and rolls back, once through
//! snapshots. It upgrades again, and releases the hold. The previous release's CLI works throughout.
//!
//! The test needs a binary of that release, so `cargo test --workspace` leaves it out.
//! `.ci/campaign upgrade` builds one, and runs:
//!
//! ```sh
//! EVENKEEL_OLD_BINARY=PATH cargo test --test upgrade -- --nocapture
//! ```
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod old_cli;

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use evenkeel_client::{Client, Options};
use evenkeel_harness::{
    Cluster, Load, PARTITIONS, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Spec, all_led, evenkeel, set, wait_until,
};
use evenkeel_protocol::ClusterVersion;
use evenkeel_protocol::v1::records_client::RecordsClient;
use rustix::process::Signal;

use self::old_cli::OldCli;

const OLD_BINARY: &str = "EVENKEEL_OLD_BINARY";
const OLD_RELEASE: &str = "0.8.0";
const OLD_VERSION: ClusterVersion = ClusterVersion::V0_5;
const BROKERS: [usize; 3] = [0, 1, 2];
const ROLLED_GATEWAYS: [usize; 2] = [0, 1];
/// This gateway runs the old release throughout.
const OLD_GATEWAY: usize = 2;
/// Writes that each load must get acknowledged after every stop and every start.
const WRITES_PER_STEP: u64 = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Release {
    Old,
    /// The new release with `cluster.version_max` at the old one's.
    NewHeldBack,
    New,
}

impl Release {
    fn binary(self) -> PathBuf {
        match self {
            Self::Old => OLD.clone(),
            Self::NewHeldBack | Self::New => env!("CARGO_BIN_EXE_evenkeel").into(),
        }
    }

    fn version(self) -> &'static str {
        if self == Self::Old { OLD_RELEASE } else { env!("CARGO_PKG_VERSION") }
    }
}

static OLD: LazyLock<PathBuf> = LazyLock::new(|| {
    let remedy =
        format!("set {OLD_BINARY} to a binary of release {OLD_RELEASE}, or run `.ci/campaign upgrade`");
    let binary = PathBuf::from(std::env::var_os(OLD_BINARY).expect(&remedy));
    let output = Command::new(&binary).arg("--version").output();
    let output = output.unwrap_or_else(|error| panic!("{}: {error}; {remedy}", binary.display()));
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), format!("evenkeel {OLD_RELEASE}"), "{remedy}");
    binary
});

/// What the loads got acknowledged. Every one of these writes has been checked.
#[derive(Debug, Default)]
struct Totals {
    restarts: u32,
    acknowledged: u64,
    /// The longest time for which a writer had no acknowledgement from a partition.
    longest_gap: Duration,
}

struct Upgrade {
    cluster: Cluster,
    /// An application: the client with its default timeouts and retries, on the gateways that are restarted.
    application: Load,
    /// Sends each write once, to the old gateway, so that no retry hides a failure.
    through_old_gateway: Load,
    /// On the gateways that are restarted.
    old_cli: OldCli,
    totals: Totals,
}

impl Upgrade {
    async fn start() -> Self {
        // The logs are short, so that a broker that was down needs snapshots.
        let mut spec = Spec::new(BROKERS.len() as u64, 3)
            .gateways(3)
            .broker("raft.snapshot_after_entries", 300)
            .broker("raft.log_entries_kept", 300)
            .broker("raft.lease", RELAXED_LEASE)
            .gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT);
        spec.binary = OLD.clone();
        let cluster = Cluster::start(spec).await;
        let gateways = ROLLED_GATEWAYS.map(|at| format!("127.0.0.1:{}", cluster.ports.gateways[at][0]));
        let old_cli = OldCli::start(&OLD, &gateways).await;
        let application = Load::with_retries(&Client::new(Options::new(gateways)).unwrap(), 4);
        let old_gateway = RecordsClient::new(cluster.channel(OLD_GATEWAY));
        let through_old_gateway = Load::without_retries_on("old-gateway", old_gateway, 2);
        let upgrade = Self { cluster, application, through_old_gateway, old_cli, totals: Totals::default() };
        upgrade.progress().await;
        upgrade
    }

    async fn progress(&self) {
        self.application.progress(WRITES_PER_STEP).await;
        self.through_old_gateway.progress(WRITES_PER_STEP).await;
        self.old_cli.count().await;
    }

    /// Runs a command of the new release until it succeeds.
    async fn command(&self, words: &[&str]) {
        let [grpc, api, _] = self.cluster.ports.gateways[0];
        let addresses = [format!("--gateway=127.0.0.1:{grpc}"), format!("--api=http://127.0.0.1:{api}")];
        wait_until(&format!("evenkeel {}", words.join(" ")), async || {
            let output = evenkeel(words.iter().copied().chain(addresses.iter().map(String::as_str))).await;
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }

    async fn roll_gateways(&mut self, release: Release) {
        println!("gateways to {release:?}");
        for at in ROLLED_GATEWAYS {
            self.cluster.gateways[at].signal(Signal::TERM);
            assert!(self.cluster.gateways[at].ended().await.success());
            self.progress().await;
            self.cluster.gateways[at].binary = release.binary();
            self.cluster.gateways[at].restart();
            let topology = self.cluster.wait_for_gateway(at, "all brokers and leaders", all_led).await;
            assert_eq!(topology.gateway_version, release.version());
            self.totals.restarts += 1;
            self.progress().await;
        }
    }

    /// Restarts brokers one by one, under a third load that sends each write once to a rolled gateway.
    async fn roll_brokers(&mut self, nodes: &[usize], release: Release) {
        println!("brokers {nodes:?} to {release:?}");
        let load =
            Load::without_retries_on(&format!("roll-{}", self.totals.restarts), self.cluster.records(), 2);
        for &node in nodes {
            self.stop_broker(node).await;
            load.progress(WRITES_PER_STEP).await;
            self.start_broker(node, release).await;
            load.progress(WRITES_PER_STEP).await;
        }
        self.totals.check(load, &self.cluster).await;
    }

    async fn stop_broker(&mut self, node: usize) {
        self.command(&["probe", "restart", &node.to_string(), "--wait"]).await;
        self.cluster.stop(node).await;
        self.progress().await;
    }

    async fn start_broker(&mut self, node: usize, release: Release) {
        let cluster = &mut self.cluster;
        let mut config =
            cluster.spec.broker_config(node as u64, &cluster.ports, &cluster.data_directory(node));
        if release == Release::NewHeldBack {
            set(&mut config, "cluster.version_max", OLD_VERSION.to_string());
        }
        std::fs::write(cluster.config_file(node), config.to_string()).unwrap();
        cluster.brokers[node].binary = release.binary();
        cluster.restart(node);
        self.cluster.wait_until_caught_up(node).await;
        self.command(&["probe", "restart", &node.to_string(), "--wait", "--recovered"]).await;
        let topology = self.cluster.wait_for("all brokers and leaders", all_led).await;
        assert_eq!(topology.brokers[node].version, release.version());
        self.totals.restarts += 1;
        self.progress().await;
    }

    /// Rolls a broker back after so many writes that the new release must send it snapshots.
    async fn roll_back_through_snapshots(&mut self, node: usize) {
        println!("broker {node} to Old, through snapshots");
        self.stop_broker(node).await;
        self.cluster.wait_until_snapshot_needed(node).await;
        self.start_broker(node, Release::Old).await;
        let metrics = self.cluster.scrape_broker(node).await.unwrap();
        assert!(metrics.sum("atomix_snapshot_replication_duration_milliseconds", &PARTITIONS) > 0.0);
    }

    /// Waits for this cluster version, and for every data directory to have its format. Returns the UUID.
    async fn wait_for_version(&self, version: ClusterVersion) -> String {
        let uuid = self.cluster.wait_for_version(&version.to_string()).await;
        self.cluster.wait_for_data_format(version.to_wire().into()).await;
        println!("cluster {uuid} is at version {version}");
        uuid
    }

    async fn finish(self) -> Totals {
        let Self { cluster, application, through_old_gateway, old_cli, mut totals } = self;
        old_cli.finish().await;
        totals.check(application, &cluster).await;
        totals.check(through_old_gateway, &cluster).await;
        totals
    }
}

impl Totals {
    /// Stops a load. No write may have failed, and each must have been applied exactly once.
    async fn check(&mut self, load: Load, cluster: &Cluster) {
        let ledger = load.stop().await;
        ledger.assert_no_failures();
        ledger.check(&cluster.client()).await;
        self.acknowledged += ledger.acknowledged;
        self.longest_gap = ledger.longest_gap.into_values().fold(self.longest_gap, Duration::max);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_in_a_rolling_upgrade_with_a_rollback() {
    let mut upgrade = Upgrade::start().await;
    upgrade.roll_gateways(Release::New).await;
    upgrade.roll_brokers(&BROKERS, Release::NewHeldBack).await;
    let uuid = upgrade.wait_for_version(OLD_VERSION).await;

    upgrade.roll_back_through_snapshots(1).await;
    upgrade.roll_brokers(&[1], Release::NewHeldBack).await;
    upgrade.roll_brokers(&BROKERS, Release::Old).await;
    upgrade.roll_gateways(Release::Old).await;

    // This time the brokers go first.
    upgrade.roll_brokers(&BROKERS, Release::NewHeldBack).await;
    upgrade.roll_gateways(Release::New).await;
    upgrade.roll_brokers(&BROKERS, Release::New).await;
    assert_eq!(upgrade.wait_for_version(ClusterVersion::NEWEST).await, uuid);

    for command in ["rebalance", "verify", "health"] {
        upgrade.command(&[command]).await;
    }
    let Totals { restarts, acknowledged, longest_gap } = upgrade.finish().await;
    println!(
        "upgrade from {OLD_RELEASE}: {restarts} restarts, {acknowledged} writes acknowledged and checked, none \
         failed; longest gap {} ms",
        longest_gap.as_millis()
    );
}
