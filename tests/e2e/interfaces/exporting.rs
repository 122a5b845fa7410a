//! Exporters: everything acknowledged arrives at a receiver and in files, at least once and in order, whoever
//! leads.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use evenkeel_harness::{Cluster, RELAXED_LEASE, Secured, Spec, http, until_printed, wait_until};
use evenkeel_server::http::{HostNames, LONG_BODIES_BYTES_MAX};
use evenkeel_transport::{AuthOptions, ClusterRole, Need, Security, TlsOptions};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use toml::Table;

/// One in this many requests to the receiver is refused.
const REFUSED_EVERY: u64 = 7;

/// Lines in the order in which they arrived.
#[derive(Clone, Default)]
struct Received {
    lines: Arc<Mutex<Vec<Value>>>,
    requests: Arc<AtomicU64>,
}

impl Received {
    /// Starts a receiver that accepts everything, except for a refusal now and then. Returns it and its
    /// address.
    async fn listen() -> (Self, String) {
        let received = Self::default();
        let routes = axum::Router::new().route("/in", post(take)).with_state(received.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/in", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        (received, url)
    }

    fn lines(&self) -> Vec<Value> {
        self.lines.lock().clone()
    }
}

impl Received {
    /// The same behind TLS, with the certificate of a gateway of this CA. The address has a host name.
    async fn listen_encrypted(secured: &Secured) -> (Self, String) {
        let received = Self::default();
        let routes = axum::Router::new().route("/in", post(take)).with_state(received.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://localhost:{}/in", listener.local_addr().unwrap().port());
        let tls = TlsOptions {
            certificate_file: secured.path("gateway-0.crt"),
            key_file: secured.path("gateway-0.key"),
            ca_file: secured.path("ca.crt"),
        };
        let options = evenkeel_transport::check(&tls, &AuthOptions::default()).unwrap();
        let security = Security::load(options, ClusterRole::Gateway).unwrap();
        let serving = evenkeel_server::http::serve(
            listener,
            HostNames::default(),
            security,
            |_, _| Need::Nothing,
            LONG_BODIES_BYTES_MAX,
            routes,
            std::future::pending(),
        );
        tokio::spawn(serving);
        (received, url)
    }
}

async fn take(State(received): State<Received>, body: String) -> StatusCode {
    if (received.requests.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(REFUSED_EVERY) {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    let lines = body.lines().map(|line| serde_json::from_str(line).unwrap());
    received.lines.lock().extend(lines);
    StatusCode::OK
}

/// Acknowledged positions, by partition.
type Acknowledged = BTreeMap<u32, BTreeSet<u64>>;

fn place(line: &Value) -> (u32, u64) {
    (u32::try_from(line["partitionId"].as_u64().unwrap()).unwrap(), line["position"].as_u64().unwrap())
}

/// Returns which acknowledged positions are missing. Checks that no position comes for the first time after a
/// higher one.
fn missing(acknowledged: &Acknowledged, lines: &[Value]) -> Vec<(u32, u64)> {
    let mut seen: Acknowledged = BTreeMap::new();
    for line in lines {
        assert_ne!(line["type"], "gap", "{line}");
        let (partition, position) = place(line);
        let seen = seen.entry(partition).or_default();
        let newest = seen.last().copied().unwrap_or(0);
        assert!(position > newest || seen.contains(&position), "{line} comes after position {newest}");
        seen.insert(position);
    }
    let has =
        |partition: &u32, position: &u64| seen.get(partition).is_some_and(|seen| seen.contains(position));
    let all =
        acknowledged.iter().flat_map(|(partition, positions)| positions.iter().map(move |p| (partition, p)));
    all.filter(|(partition, position)| !has(partition, position)).map(|(a, b)| (*a, *b)).collect()
}

/// The lines of each partition's files, by broker.
fn files(folder: &Path) -> Vec<Vec<Value>> {
    let mut found = Vec::new();
    let sorted = |folder: &Path| {
        let mut paths: Vec<_> =
            std::fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    };
    for partition in sorted(folder).iter().flat_map(|broker| sorted(broker)) {
        let text: String =
            sorted(&partition).iter().map(|file| std::fs::read_to_string(file).unwrap()).collect();
        // The last line may still be on its way.
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        found.push(whole.lines().map(|line| serde_json::from_str(line).unwrap()).collect());
    }
    found
}

fn exporters(folder: &Path, url: &str) -> toml::Value {
    let mut files = Table::new();
    files.insert("name".to_owned(), "files".into());
    files.insert("kind".to_owned(), "json-lines".into());
    files.insert("directory".to_owned(), folder.display().to_string().into());
    files.insert("file_bytes_max".to_owned(), 8_192.into());
    let mut hook = Table::new();
    hook.insert("name".to_owned(), "hook".into());
    hook.insert("kind".to_owned(), "http".into());
    hook.insert("url".to_owned(), url.into());
    hook.insert("batch_records_max".to_owned(), 20.into());
    vec![toml::Value::from(files), toml::Value::from(hook)].into()
}

async fn arrived(what: &str, acknowledged: &Acknowledged, received: &Received, folder: &Path) {
    wait_until(what, async || {
        let lacking = missing(acknowledged, &received.lines());
        if lacking.is_empty() { Ok(()) } else { Err(format!("the receiver lacks {lacking:?}")) }
    })
    .await;
    wait_until(what, async || {
        // Each file is in order by itself, and all brokers' files together have everything.
        let files = files(folder);
        files.iter().for_each(|lines| drop(missing(&Acknowledged::new(), lines)));
        let together: BTreeSet<(u32, u64)> = files.iter().flatten().map(place).collect();
        let all = acknowledged.iter().flat_map(|(p, positions)| positions.iter().map(move |at| (*p, *at)));
        let lacking: Vec<_> = all.filter(|place| !together.contains(place)).collect();
        if lacking.is_empty() { Ok(()) } else { Err(format!("the files lack {lacking:?}")) }
    })
    .await;
}

async fn replicas(cluster: &Cluster, node: usize) -> Result<Value, String> {
    let url = format!("http://127.0.0.1:{}/actuator/partitions", cluster.ports.brokers[node].1);
    Ok(http(Method::GET, &url).await?.json())
}

/// Makes every broker pause or resume, except those that are down. The request is repeated if a broker is
/// slow to persist it.
async fn tell(cluster: &Cluster, what: &str, down: &[usize]) {
    wait_until(what, async || {
        let url = cluster.monitoring(&format!("/actuator/exporting/{what}"));
        let response = http(Method::POST, &url).await?;
        let as_expected = match down {
            [] => response.status == 204 && response.body.is_empty(),
            _ => response.status == 502 && response.json()["brokers"] == json!(down),
        };
        if as_expected { Ok(()) } else { Err(format!("{}: {}", response.status, response.text())) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_exported_in_order_across_a_failover() {
    let (received, url) = Received::listen().await;
    let folder = tempfile::tempdir().unwrap();
    let spec = Spec::new(3, 2)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("exporters", exporters(folder.path(), &url));
    let mut cluster = Cluster::start_balanced(spec).await;

    let stop = Arc::new(AtomicBool::new(false));
    let written = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (client, stop, written) = (cluster.client(), Arc::clone(&stop), Arc::clone(&written));
            tokio::spawn(async move {
                let mut acknowledged = Acknowledged::new();
                let mut number = 0_u64;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    let put = client
                        .put(format!("{writer}/{}", number % 50), number.to_string(), None)
                        .await
                        .unwrap();
                    acknowledged.entry(put.partition_id).or_default().insert(put.position);
                    written.fetch_add(1, Ordering::Relaxed);
                }
                acknowledged
            })
        })
        .collect();
    let progress = async |more: u64| {
        let goal = written.load(Ordering::Relaxed) + more;
        wait_until("more writes", async || match written.load(Ordering::Relaxed) {
            now if now >= goal => Ok(()),
            now => Err(format!("{now} of {goal}")),
        })
        .await;
    };
    progress(300).await;
    wait_until("some to be exported", async || match received.lines().len() {
        0..100 => Err(format!("{}", received.lines().len())),
        _ => Ok(()),
    })
    .await;
    let leader = usize::try_from(cluster.topology().await.partitions[0].leader.unwrap()).unwrap();
    cluster.kill(leader);
    cluster.wait_until_failed_over(leader as u64).await;
    progress(300).await;
    tell(&cluster, "resume", &[leader]).await;

    // Planned changes of leadership too: every partition moves back to its preferred leader.
    cluster.restart(leader);
    cluster.wait_until_caught_up(leader).await;
    cluster.rebalance_until_balanced().await;
    progress(300).await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Acknowledged::new();
    for writer in writers {
        for (partition, positions) in writer.await.unwrap() {
            acknowledged.entry(partition).or_default().extend(positions);
        }
    }
    arrived("everything acknowledged to be exported", &acknowledged, &received, folder.path()).await;
    wait_until("lag to be shown as nothing", async || {
        let mut lag = Vec::new();
        for node in 0..3 {
            lag.extend(cluster.scrape_broker(node).await?.values("evenkeel_exporter_lag_entries", &[]));
        }
        if lag.len() == 12 && lag.iter().all(|lag| *lag == 0.0) { Ok(()) } else { Err(format!("{lag:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_survives_a_restart_and_loses_nothing() {
    let (received, url) = Received::listen().await;
    let folder = tempfile::tempdir().unwrap();
    let spec = Spec::new(1, 1).broker("exporters", exporters(folder.path(), &url));
    let mut cluster = Cluster::start(spec).await;
    let client = cluster.client();
    let mut acknowledged = Acknowledged::new();
    let first = client.put("a", "1", None).await.unwrap();
    acknowledged.entry(1).or_default().insert(first.position);
    arrived("the first write", &acknowledged, &received, folder.path()).await;
    let shown = replicas(&cluster, 0).await.unwrap();
    assert_eq!(
        (&shown["1"]["role"], &shown["1"]["exporterPhase"]),
        (&"LEADER".into(), &"EXPORTING".into()),
        "{shown}"
    );

    tell(&cluster, "pause", &[]).await;
    cluster.kill(0);
    cluster.restart(0);
    let second = client.put("b", "2", None).await.unwrap();
    acknowledged.entry(1).or_default().insert(second.position);
    wait_until("the restarted broker to be paused and behind", async || {
        let shown = replicas(&cluster, 0).await?;
        let replica = &shown["1"];
        let behind = replica["exportedPosition"].as_u64().is_some_and(|at| at < second.position);
        if replica["exporterPhase"] == "PAUSED" && behind { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    assert!(!received.lines().iter().any(|line| line["key"] == "b"));

    let broker = format!("http://127.0.0.1:{}/actuator/exporting/resume", cluster.ports.brokers[0].1);
    assert_eq!(http(Method::POST, &broker).await.unwrap().status.as_u16(), 204);
    arrived("what was written meanwhile", &acknowledged, &received, folder.path()).await;
}

/// The position of the entry with which a new partition's leader begins.
const FIRST_OF_LEADER: u64 = 1;

/// Waits until the partition's log has more than this position although nobody has written: the log then
/// holds the exporter's position.
async fn wait_for_position_entry(cluster: &Cluster, position: u64) {
    wait_until("the exporter's position in the partition's log", async || {
        let shown = replicas(cluster, 0).await?;
        match shown["1"]["committedPosition"].as_u64() {
            Some(committed) if committed > position => Ok(()),
            _ => Err(shown.to_string()),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_does_not_export_again() {
    let (received, url) = Received::listen().await;
    let mut cluster = Cluster::start(Spec::new(1, 1).broker("exporters", hook(&url, None))).await;
    let client = cluster.client();
    wait_for_position_entry(&cluster, FIRST_OF_LEADER).await;
    let mut keys = Vec::new();
    for round in 0..3 {
        let key = format!("round-{round}");
        let written = client.put(key.clone(), "v", None).await.unwrap();
        keys.push(key);
        wait_until("the write to arrive", async || {
            let lines = received.lines();
            let came: Vec<&str> = lines.iter().filter_map(|line| line["key"].as_str()).collect();
            if came == keys { Ok(()) } else { Err(format!("{came:?}")) }
        })
        .await;
        wait_for_position_entry(&cluster, written.position).await;
        cluster.kill(0);
        cluster.restart(0);
    }
}

/// A paused cluster whose two exporters have yet to export several times as much as its limits retain.
async fn with_backlog(folder: &Path, url: &str) -> (Cluster, Acknowledged) {
    let spec = Spec::new(1, 1)
        .broker("data.changes_retained_max", 20)
        .broker("data.changes_retained_bytes_max", 1 << 20)
        .broker("exporters", exporters(folder, url));
    let cluster = Cluster::start(spec).await;
    // Each of the two exporters has reported where it begins.
    wait_for_position_entry(&cluster, FIRST_OF_LEADER + 1).await;
    tell(&cluster, "pause", &[]).await;
    let (client, mut positions) = (cluster.client(), BTreeSet::new());
    for i in 0..40 {
        positions.insert(client.put(format!("k{i}"), "v".repeat(100_000), None).await.unwrap().position);
    }
    until_printed(&cluster, "health -o json", "EXPORT_BACKLOG").await;
    (cluster, Acknowledged::from([(1, positions)]))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_outlasts_the_limits_of_retention() {
    let ((received, url), folder) = (Received::listen().await, tempfile::tempdir().unwrap());
    let (mut cluster, acknowledged) = with_backlog(folder.path(), &url).await;
    cluster.kill(0);
    cluster.restart(0);
    until_printed(&cluster, "health -o json", "EXPORT_BACKLOG").await;
    tell(&cluster, "resume", &[]).await;
    arrived("the backlog", &acknowledged, &received, folder.path()).await;
}

/// From broker 0's next start, its disk counts as nearly full, but still takes the system group's writes.
fn make_disk_nearly_full(cluster: &Cluster) {
    let free = rustix::fs::statvfs(cluster.config_file(0)).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
    let mut config: Table = std::fs::read_to_string(cluster.config_file(0)).unwrap().parse().unwrap();
    let free_bytes_min = i64::try_from((2 * free).min(1 << 40)).unwrap();
    config["data"].as_table_mut().unwrap().insert("free_bytes_min".to_owned(), free_bytes_min.into());
    std::fs::write(cluster.config_file(0), config.to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn files_stay_until_the_disk_is_nearly_full_and_then_health_warns() {
    const FILES: usize = 20;
    let ((_, url), folder) = (Received::listen().await, tempfile::tempdir().unwrap());
    let mut cluster =
        Cluster::start(Spec::new(1, 1).broker("exporters", exporters(folder.path(), &url))).await;
    let until_files = async |count: usize| {
        wait_until("the number of files", async || {
            let found = folder.path().join("broker-0/partition-1").read_dir().map_or(0, Iterator::count);
            if found == count { Ok(()) } else { Err(format!("{found} instead of {count}")) }
        })
        .await;
    };
    for count in 1..=FILES {
        // Each fills a file.
        cluster.client().put("k", "v".repeat(8_192), None).await.unwrap();
        until_files(count).await;
    }
    cluster.stop(0).await;
    make_disk_nearly_full(&cluster);
    cluster.restart(0);
    until_printed(&cluster, "health", r#"partition 1 that exporter "files""#).await;
    until_files(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_without_disk_space_becomes_a_reported_gap() {
    let ((received, url), folder) = (Received::listen().await, tempfile::tempdir().unwrap());
    let (mut cluster, acknowledged) = with_backlog(folder.path(), &url).await;
    let last = *acknowledged[&1].last().unwrap();
    cluster.kill(0);
    make_disk_nearly_full(&cluster);
    cluster.restart(0);
    until_printed(&cluster, "health -o json", "EXPORT_GAP").await;
    tell(&cluster, "resume", &[]).await;
    wait_until("the newest write", async || {
        if received.lines().iter().any(|line| line["position"] == last) { Ok(()) } else { Err(String::new()) }
    })
    .await;
    let lines = received.lines();
    let gap = lines.iter().find(|line| line["type"] == "gap").unwrap_or_else(|| panic!("{lines:?}"));
    let (after, first) = (gap["afterPosition"].as_u64().unwrap(), gap["firstPosition"].as_u64().unwrap());
    assert!(after < first && first <= last, "{gap}");
    wait_until("both to count what they lost", async || {
        let scrape = cluster.scrape_broker(0).await?;
        let lost = scrape.values("evenkeel_exporter_lost_positions_total", &[]);
        if lost.len() == 2 && lost.iter().all(|lost| *lost > 0.0) { Ok(()) } else { Err(format!("{lost:?}")) }
    })
    .await;
    until_printed(&cluster, "health -o json", "EXPORT_GAP").await;
}

fn hook(url: &str, ca_file: Option<String>) -> toml::Value {
    let mut hook = Table::new();
    hook.insert("name".to_owned(), "hook".into());
    hook.insert("kind".to_owned(), "http".into());
    hook.insert("url".to_owned(), url.into());
    hook.extend(ca_file.map(|file| ("ca_file".to_owned(), file.into())));
    vec![toml::Value::from(hook)].into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tls_receiver_is_verified_against_its_ca() {
    let (secured, other) = (Secured::new().await, Secured::new().await);
    let (received, url) = Received::listen_encrypted(&secured).await;
    let start = async |ca_file: String| {
        let cluster = Cluster::start(Spec::new(1, 1).broker("exporters", hook(&url, Some(ca_file)))).await;
        cluster.client().put("a", "1", None).await.unwrap();
        cluster
    };
    let cluster = start(other.path("ca.crt")).await;
    wait_until("exports that fail", async || {
        let scrape = cluster.scrape_broker(0).await?;
        let failures = scrape.values("evenkeel_exporter_failures_total", &[("exporter", "hook")]);
        if failures.iter().any(|failures| *failures > 1.0) { Ok(()) } else { Err(format!("{failures:?}")) }
    })
    .await;
    assert!(received.lines().is_empty());
    let said = cluster.brokers[0].log();
    assert!(said.contains("is not from a trusted CA"), "{said}");

    let _cluster = start(secured.path("ca.crt")).await;
    wait_until("the write over TLS", async || match &received.lines()[..] {
        [line] if line["key"] == "a" => Ok(()),
        lines => Err(format!("{lines:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_soft_pause_exports_without_saving_its_position() {
    let (received, url) = Received::listen().await;
    let spec = Spec::new(1, 1).broker("exporters", hook(&url, None));
    let mut cluster = Cluster::start(spec).await;
    let client = cluster.client();
    let count = |key: &str| received.lines().iter().filter(|line| line["key"] == key).count();
    let came = async |key: &'static str, times: usize| {
        wait_until(&format!("{key} to come {times} times"), async || match count(key) {
            now if now >= times => Ok(()),
            now => Err(format!("{now}")),
        })
        .await;
    };
    client.put("before", "1", None).await.unwrap();
    came("before", 1).await;
    let nonsense = cluster.monitoring("/actuator/exporting/pause?soft=perhaps");
    let nonsense = http(Method::POST, &nonsense).await.unwrap();
    assert_eq!((nonsense.status.as_u16(), &nonsense.json()["reason"]), (400, &"BAD_PARAMETER".into()));
    tell(&cluster, "pause?soft=true", &[]).await;
    client.put("meanwhile", "1", None).await.unwrap();
    came("meanwhile", 1).await;
    let phase = async |cluster: &Cluster, expected: &'static str| {
        wait_until(expected, async || {
            let shown = replicas(cluster, 0).await?;
            if shown["1"]["exporterPhase"] == expected { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
    };
    phase(&cluster, "SOFT_PAUSED").await;
    // A broker can be asked directly, and its log says by whom.
    let own = format!("http://127.0.0.1:{}/actuator/exporting/pause?soft=true", cluster.ports.brokers[0].1);
    assert_eq!(http(Method::POST, &own).await.unwrap().status, 204);
    let log = cluster.brokers[0].log();
    assert!(log.contains("operator action") && log.contains("anonymous"), "{log}");

    cluster.kill(0);
    cluster.restart(0);
    came("meanwhile", 2).await;
    phase(&cluster, "SOFT_PAUSED").await;
    tell(&cluster, "resume", &[]).await;
    phase(&cluster, "EXPORTING").await;
}
