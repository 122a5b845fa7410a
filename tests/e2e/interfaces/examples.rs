//! Runs the programs in `examples/` as real processes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use evenkeel_api::ownership::{OwnerCounts, OwnershipRebalance};
use evenkeel_api::pools::Pool;
use evenkeel_harness::{Cluster, Process, RELAXED_LEASE, Spec, http, wait_until};
use http::Method;
use rustix::process::Signal;
use tempfile::TempDir;

use super::python_client::{gateways_of, python_with_client, repository};

const DEPLOYMENTS: usize = 3_000;

/// Starts examples, and keeps their output.
struct Launcher {
    gateways: String,
    logs: TempDir,
}

impl Launcher {
    async fn new(cluster: &Cluster) -> Self {
        cluster.wait_for_version("0.5").await;
        Self { gateways: gateways_of(cluster), logs: tempfile::tempdir().unwrap() }
    }

    fn start(&self, name: &str, binary: PathBuf, arguments: &[&str]) -> Process {
        let mut process = Process::new(name, arguments, &self.logs.path().join(name));
        process.binary = binary;
        process.environment.push(("EVENKEEL_GATEWAY".into(), self.gateways.clone().into()));
        process.restart();
        process
    }

    fn python(&self, name: &str, file: &str) -> Process {
        let file = repository("examples").join(file);
        self.start(name, python_with_client(), &[file.to_str().unwrap(), name])
    }

    fn rust_monitor(&self, arguments: &[&str]) -> Process {
        let binary = Path::new(env!("CARGO_BIN_EXE_evenkeel")).with_file_name("examples").join("monitors");
        assert!(binary.exists(), "run `cargo build --example monitors` first, or `cargo test --workspace`");
        self.start(arguments[0], binary, arguments)
    }
}

async fn wait_for_output(process: &Process, text: &str) {
    wait_until(text, async || if process.log().contains(text) { Ok(()) } else { Err(process.log_tail()) })
        .await;
}

/// From when to when a monitor had a deployment loaded, by its own log, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ownership {
    shard: u32,
    loaded: u128,
    unloaded: Option<u128>,
}

fn ownerships(monitor: &Process) -> Vec<Ownership> {
    let mut by_token = BTreeMap::new();
    for line in monitor.log().lines() {
        let [at, event, shard, token] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let (Ok(at), Ok(shard), Ok(token)) = (at.parse(), shard.parse(), token.parse::<u64>()) else {
            continue;
        };
        match event {
            "load" => {
                let earlier =
                    by_token.insert((shard, token), Ownership { shard, loaded: at, unloaded: None });
                assert_eq!(earlier, None, "{} loaded a grant twice", monitor.name);
            }
            "unload" => by_token.get_mut(&(shard, token)).unwrap().unloaded = Some(at),
            _ => {}
        }
    }
    by_token.into_values().collect()
}

/// The last line of a monitor's log that is not an event.
fn last_error(monitor: &Process) -> Option<String> {
    let log = monitor.log();
    let line = log.lines().rfind(|line| !line.starts_with(|first: char| first.is_ascii_digit()))?;
    Some(format!("{}: {line}", monitor.name))
}

/// Waits until the pool consists of these monitors, and they have loaded everything. Returns their shares.
async fn wait_for_shares(cluster: &Cluster, monitors: &[Process]) -> Vec<usize> {
    wait_until("the monitors to load their shares", async || {
        // Reading the logs takes processor time from the monitors.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let response = http(Method::GET, &cluster.api("/v1/pools/deployments")).await?;
        let pool: Pool = serde_json::from_slice(&response.body).map_err(|_| response.text())?;
        let owned: BTreeMap<&str, usize> =
            pool.members.iter().map(|member| (member.name.as_str(), member.owns.len())).collect();
        let open = |monitor| ownerships(monitor).iter().filter(|held| held.unloaded.is_none()).count();
        let loaded: Vec<usize> = monitors.iter().map(open).collect();
        let names = monitors.iter().map(|monitor| monitor.name.as_str());
        if owned == names.zip(loaded.clone()).collect() && loaded.iter().sum::<usize>() == DEPLOYMENTS {
            return Ok(loaded);
        }
        let errors: Vec<String> = monitors.iter().filter_map(last_error).collect();
        Err(format!("owned {owned:?}, loaded {loaded:?}, errors {errors:?}"))
    })
    .await
}

async fn rebalance_pool(cluster: &Cluster) -> BTreeMap<String, OwnerCounts> {
    let url = cluster.api("/ESCManager/internal/ownership/rebalance?pool=deployments");
    wait_until("the pool's rebalance", async || {
        let response = http(Method::PUT, &url).await?;
        match serde_json::from_slice(&response.body) {
            Ok(OwnershipRebalance::Moved(counts)) => Ok(counts),
            _ => Err(response.text()),
        }
    })
    .await
}

/// Kills a broker and a gateway, rebalances the leaders, and adds a broker.
async fn disturb(cluster: &mut Cluster) {
    cluster.lose_and_return(0).await;
    cluster.gateways[1].kill();
    cluster.rebalance_until_balanced().await;
    cluster.gateways[1].restart();
    cluster.join(1).await;
    cluster.changes_api(0).apply(&serde_json::json!({"add": [3]})).await;
}

fn now() -> u128 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_nanos()
}

fn is_even(shares: &[usize]) -> bool {
    shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn a_fleet_of_monitors_never_loads_a_deployment_twice() {
    python_with_client();
    let mut cluster = Cluster::start(Spec::new(3, 4).gateways(2).broker("raft.lease", "2s")).await;
    let launcher = Launcher::new(&cluster).await;
    let mut fleet = vec![launcher.rust_monitor(&["pinning", "10"])];
    wait_for_shares(&cluster, &fleet).await;
    fleet.extend([launcher.python("steady", "monitors.py"), launcher.rust_monitor(&["other"])]);
    fleet.extend([launcher.python("paused", "monitors.py"), launcher.rust_monitor(&["killed"])]);
    assert_eq!(wait_for_shares(&cluster, &fleet).await, [DEPLOYMENTS, 0, 0, 0, 0]);

    let counts = rebalance_pool(&cluster).await["pinning"];
    assert_eq!((counts.previous_configs_count, counts.requested_unload_count), (3_000, 2_400));
    assert!((2_100..2_400).contains(&counts.accepted_unload_count), "{counts:?}");
    assert_eq!(counts.current_configs_count, 3_000 - counts.accepted_unload_count);
    for _ in 0..5 {
        if !is_even(&wait_for_shares(&cluster, &fleet).await) {
            rebalance_pool(&cluster).await;
        }
    }
    assert_eq!(wait_for_shares(&cluster, &fleet).await, [600; 5]);

    disturb(&mut cluster).await;

    let mut killed = fleet.pop().unwrap();
    killed.kill();
    let killed_at = now();
    let shares = wait_for_shares(&cluster, &fleet).await;
    assert!(is_even(&shares), "{shares:?}");

    let mut paused = fleet.pop().unwrap();
    paused.signal(Signal::STOP);
    paused.wait_until_stopped();
    let paused_at = now();
    wait_for_shares(&cluster, &fleet).await;
    let fenced_before = paused.log().matches(" fenced ").count();
    paused.signal(Signal::CONT);
    wait_until("a refused write", async || {
        let refused = paused.log().matches(" fenced ").count() > fenced_before;
        if refused { Ok(()) } else { Err(paused.log_tail()) }
    })
    .await;

    let until = |monitor: &Process, end: u128| {
        let cut = move |held: Ownership| Ownership {
            unloaded: Some(held.unloaded.unwrap_or(end).min(end)),
            ..held
        };
        ownerships(monitor).into_iter().filter(move |held| held.loaded < end).map(cut)
    };
    let mut all: Vec<Ownership> = fleet.iter().flat_map(|monitor| until(monitor, u128::MAX)).collect();
    all.extend(until(&killed, killed_at).chain(until(&paused, paused_at)));
    all.sort_unstable();
    let handovers: Vec<_> = all.windows(2).filter(|pair| pair[0].shard == pair[1].shard).collect();
    assert!(!handovers.is_empty(), "no shard has changed its owner: {all:?}");
    for pair in handovers {
        assert!(pair[0].unloaded <= Some(pair[1].loaded), "loaded twice at once: {pair:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn the_cache_follows_changes_and_the_job_runs_once() {
    python_with_client();
    let cluster = Cluster::start(Spec::new(3, 3).broker("raft.lease", RELAXED_LEASE)).await;
    let launcher = Launcher::new(&cluster).await;
    cluster.client().put("config/a", "1", None).await.unwrap();
    let cache = launcher.python("cache", "config_cache.py");
    wait_for_output(&cache, "{b'a': b'1'}").await;
    cluster.client().put("config/b", "2", None).await.unwrap();
    cluster.client().delete("config/a", None).await.unwrap();
    wait_for_output(&cache, "{b'b': b'2'}").await;

    let mut steps = 0;
    for mut job in ["first", "second", "third"].map(|name| launcher.python(name, "single_job.py")) {
        assert!(job.ended().await.success(), "{}", job.log());
        steps += job.log().lines().filter(|line| line.starts_with("step ")).count();
    }
    assert_eq!(steps, 20);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn the_registry_forgets_the_dead_and_the_limit_is_shared() {
    python_with_client();
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let launcher = Launcher::new(&cluster).await;
    let mut first = launcher.python("a", "registry.py");
    wait_for_output(&first, "['a']").await;
    let second = launcher.python("b", "registry.py");
    wait_for_output(&second, "['a', 'b']").await;
    first.kill();
    wait_for_output(&second, "['b']").await;

    // They share a log, and the limit of this hour.
    let hour = || now() / Duration::from_secs(3_600).as_nanos();
    let began = hour();
    let mut servers = ["user"; 2].map(|name| launcher.python(name, "rate_limiter.py"));
    for server in &mut servers {
        assert!(server.ended().await.success(), "{}", server.log());
    }
    let [allowed, refused] = ["allowed", "refused"].map(|word| servers[0].log().matches(word).count());
    let allowed_max = if hour() > began { 8 } else { 5 };
    assert!(allowed + refused == 8 && (5..=allowed_max).contains(&allowed), "{}", servers[0].log());
}
