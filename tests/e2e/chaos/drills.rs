//! The table of faults that the cluster must also diagnose correctly.
//!
//! Each needs leaders and members to stay where they are. So one comes after the operator has finished, while the
//! workloads still run.

use std::time::{Duration, Instant};

use evenkeel_api::health::FindingKind;
use evenkeel_harness::{holders, wait_until};
use futures::future::LocalBoxFuture;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::cluster::Cluster;
use super::faults::OVER_RATE;
use super::network::{End, run};
use super::operator::undrain_all;
use super::remedies::numbers_after;
use super::site::{BROKER_PORT, MONITORING_PORT, Site, url};
use super::{installation, selection};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Well after requests have begun to fail, and several times what a busy machine needs.
const FIREWALLED_LEADER_MAX: Duration = Duration::from_secs(15);
const DIAGNOSIS_MAX: Duration = Duration::from_secs(40);
const CONGESTED: Duration = Duration::from_secs(30);
/// No distance calls for a longer one.
const LEASE_MS_MAX: usize = 3_000;

/// Three brokers that hold partition 1. Only the witness may lead the system group.
#[derive(Clone, Copy, Debug)]
struct Roles {
    victim: usize,
    other: usize,
    witness: usize,
}

struct Drill {
    name: &'static str,
    /// The caller heals the network and ends drains afterwards.
    run: for<'a> fn(&'a mut Cluster, Roles) -> LocalBoxFuture<'a, ()>,
}

static DRILLS: &[Drill] = &[
    Drill { name: "an unused link is cut", run: |cluster, roles| Box::pin(cut_unused_link(cluster, roles)) },
    Drill { name: "a machine is isolated", run: |cluster, roles| Box::pin(isolate(cluster, roles)) },
    Drill { name: "a leader is firewalled", run: |cluster, roles| Box::pin(firewall(cluster, roles)) },
    Drill { name: "a follower lacks bandwidth", run: |cluster, roles| Box::pin(congest(cluster, roles)) },
    Drill {
        name: "a slow broker is asked to lead",
        run: |cluster, roles| Box::pin(slow_down(cluster, roles)),
    },
    Drill { name: "a clone starts", run: |cluster, roles| Box::pin(start_clone(cluster, roles)) },
];

/// Returns how many drills the cluster has passed. They all need three replicas.
pub async fn hold(cluster: &mut Cluster, seed: u64) -> u32 {
    if !cluster.shape.is_redundant() {
        return 0;
    }
    let mut passed = 0;
    let drawn = DRILLS.choose(&mut StdRng::seed_from_u64(seed ^ 0xd211)).unwrap();
    for drill in DRILLS.iter().filter(|of| selection::is_aimed_at(of.name).unwrap_or(of.name == drawn.name)) {
        let roles = roles(cluster).await;
        println!("          {}: {roles:?}", drill.name);
        (drill.run)(cluster, roles).await;
        cluster.network.heal();
        cluster.wait_until_healthy().await;
        wait_until("drains to end", async || undrain_all(&cluster.site, roles.witness).await).await;
        passed += 1;
    }
    passed
}

async fn roles(cluster: &Cluster) -> Roles {
    let topology = wait_until("the topology", async || cluster.site.topology(0).await).await;
    let system_leader = topology.system_group.and_then(|group| group.leader);
    let mut brokers = Vec::from_iter(holders(&cluster.map().await, 1));
    brokers.sort_by_key(|broker| Some(*broker) == system_leader);
    let [victim, other, witness] = [0, 1, 2].map(|at| brokers[at] as usize);
    Roles { victim, other, witness }
}

async fn until_done(site: &Site, line: &str) {
    wait_until(line, async || site.cli(line).await.output()).await;
}

async fn until_diagnosed(what: &str, mut probe: impl AsyncFnMut() -> Result<(), String>) {
    let began = Instant::now();
    while let Err(found) = probe().await {
        assert!(began.elapsed() < DIAGNOSIS_MAX, "waited {DIAGNOSIS_MAX:?} for {what}: {found}");
        sleep(POLL_INTERVAL).await;
    }
}

fn drop_inbound(cluster: &Cluster, victim: usize, matching: &str) {
    for machine in (0..cluster.shape.machines()).filter(|machine| *machine != victim) {
        cluster.network.drop_packets(End::Machine(machine), End::Machine(victim), matching);
    }
}

/// The next election would need it.
async fn cut_unused_link(cluster: &Cluster, Roles { victim, other, witness }: Roles) {
    for broker in [victim, other] {
        until_done(&cluster.site, &format!("drain {broker}")).await;
    }
    cluster.network.drop_packets(End::Machine(victim), End::Machine(other), "");
    let link = format!("broker {victim} cannot reach broker {other}");
    until_diagnosed("health to name the unused link", async || {
        let problems = cluster.site.health(witness).await?.problems;
        let is_named = problems.iter().any(|of| of.kind == FindingKind::LinkCut && of.what.contains(&link));
        if is_named { Ok(()) } else { Err(format!("{problems:?}")) }
    })
    .await;
}

/// Clients still reach it, so it must leave the load balancer.
async fn isolate(cluster: &Cluster, Roles { victim, witness, .. }: Roles) {
    drop_inbound(cluster, victim, "");
    let is_ready = async |machine| {
        let response =
            cluster.site.http.get(&url(machine, MONITORING_PORT, "/actuator/health/gateway")).await;
        response.map(|response| response.status.is_success()).map_err(|failure| failure.message)
    };
    until_diagnosed("only the isolated gateway to fail its probe", async || {
        match (is_ready(victim).await?, is_ready(witness).await?) {
            (false, true) => Ok(()),
            (isolated, other) => Err(format!("it is ready: {isolated}; another is: {other}")),
        }
    })
    .await;
}

/// Its own connections keep working, so its followers still hear it.
async fn firewall(cluster: &Cluster, Roles { victim, witness, .. }: Roles) {
    until_done(&cluster.site, &format!("rebalance --target 1={victim}")).await;
    drop_inbound(cluster, victim, &format!("tcp dport {BROKER_PORT}"));
    let began = Instant::now();
    wait_until("another leader", async || match cluster.site.topology(witness).await?.partitions[0].leader {
        Some(leader) if leader != victim as u64 => Ok(()),
        leader => Err(format!("{leader:?}")),
    })
    .await;
    let took = began.elapsed();
    println!("          replaced after {} ms", took.as_millis());
    assert!(took < FIREWALLED_LEADER_MAX, "a leader that nobody could call has stayed for {took:?}");
}

/// A longer lease would cure nothing, and delay every failover.
async fn congest(cluster: &Cluster, Roles { victim, witness, .. }: Roles) {
    until_done(&cluster.site, &format!("drain {victim}")).await;
    drop_inbound(cluster, victim, OVER_RATE);
    let began = Instant::now();
    while began.elapsed() < CONGESTED {
        sleep(POLL_INTERVAL).await;
        let Ok(health) = cluster.site.health(witness).await else { continue };
        for finding in health.findings() {
            let leases = numbers_after("raft.lease to ", &finding.fix);
            assert!(
                leases.iter().all(|ms| *ms <= LEASE_MS_MAX),
                "congestion is taken for distance: {finding:?}"
            );
        }
    }
}

/// Nobody has drained it, so `undrain` would cure nothing.
async fn slow_down(cluster: &Cluster, Roles { victim, witness, .. }: Roles) {
    std::fs::write(cluster.slow_disk_flag(victim), "").unwrap();
    wait_until("the slow broker to step down", async || {
        let warnings = cluster.site.health(witness).await?.warnings;
        let has_stepped_down = warnings.iter().any(|warning| warning.what.contains("so other brokers lead"));
        if has_stepped_down { Ok(()) } else { Err(format!("{warnings:?}")) }
    })
    .await;
    let said = cluster.site.cli(&format!("rebalance --target 1={victim}")).await.to_string();
    assert!(!said.contains("undrain"), "a slow broker is taken for drained: {said}");
    std::fs::remove_file(cluster.slow_disk_flag(victim)).unwrap();
}

/// It runs at the clients' end, from where it reaches every broker. It must exit, and the original must not.
async fn start_clone(cluster: &mut Cluster, Roles { victim, .. }: Roles) {
    let (data, copy) = (cluster.disks[victim].data_directory(), cluster.site.folder.join("clone"));
    let [data, copy] = [data, copy].map(|path| path.display().to_string());
    cluster.stop_machine(victim).await;
    run(&["cp", "--archive", &data, &copy]).unwrap();
    cluster.start_machine(victim);
    cluster.wait_until_healthy().await;
    let mut clone = installation::process(&cluster.shape, &cluster.site.folder, victim);
    clone.set("data.directory", copy);
    clone.restart();
    clone.expect_exit();
    until_diagnosed(
        "the clone to exit",
        async || if clone.is_running() { Err(clone.log_tail()) } else { Ok(()) },
    )
    .await;
    assert!(clone.log().contains(&format!("cluster.node_id = {victim} is in use")), "{}", clone.log_tail());
}
