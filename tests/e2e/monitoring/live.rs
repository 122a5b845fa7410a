//! A real Prometheus scrapes a cluster that works, loses a broker, is rebalanced, grows and shrinks. Every query
//! in the dashboard and in the rules answers with data, and the scraped text is as Prometheus wants it.

use std::collections::BTreeMap;
use std::path::Path;

use evenkeel_harness::{
    Cluster, Load, READER, RELAXED_LEASE, Scrape, Secured, Spec, all_led, evenkeel, http, leads_per_broker,
    reserve_ports, wait_until,
};
use evenkeel_protocol::v1::PutRequest;
use http::Method;
use serde_json::{Value, json};

use super::dashboard::{COUNTER_FUNCTIONS, queries};
use super::metrics_reference::assert_documented;
use super::prometheus::{Prometheus, promtool};
use super::promql::selectors;
use super::rules::EXPORTED_WITH_TLS;
use super::runbooks::documented_queries;

/// What Grafana would substitute for its variables. Rates cover everything that happened in the test, some of
/// it minutes ago.
const VARIABLES: [(&str, &str); 7] = [
    ("$__rate_interval", "1h"),
    ("$__range", "1h"),
    ("$cluster", ".*"),
    ("$namespace", ".*"),
    ("$pod", ".*"),
    ("$partition", ".*"),
    ("$follower", ".*"),
];
/// More writes than logs keep after a snapshot, and than are purged at once, in each of three partitions.
const WRITES_MISSED: u64 = 2_400;
const WRITES_AT_ONCE: u64 = 400;
/// The broker that is added, decommissioned and switched off.
const REMOVED: usize = 3;

/// Metrics that promtool complains about. Zeebe's own dashboard reads them, so their names are not ours to
/// choose.
const NAMES_FIXED_BY_ZEEBE: [&str; 6] = [
    "atomix_append_entries_latency",
    "atomix_heartbeat_time_in_s",
    "atomix_election_latency_in_ms",
    "atomix_snapshot_replication_count",
    "atomix_snapshot_replication_duration_milliseconds",
    "zeebe_leader_transition_latency",
];
/// Zeebe's labels on the metrics of a partition. Ours carry the first too, so that they can be joined.
const LABELS_FIXED_BY_ZEEBE: [&str; 2] = ["partitionGroupName", "physicalTenant"];
const LABEL_COMPLAINT: &str = "label names should be written in 'snake_case' not 'camelCase'";

async fn write_without_broker(cluster: &Cluster) {
    let client = cluster.client();
    for first in (0..WRITES_MISSED).step_by(WRITES_AT_ONCE as usize) {
        let writes = (first..first + WRITES_AT_ONCE).map(|i| client.put(format!("missed-{i}"), "v", None));
        futures::future::try_join_all(writes).await.unwrap();
    }
}

/// Triggers everything that a panel shows: load, a refused request, a failover, a snapshot, a rebalance.
async fn live_through_everything(cluster: &mut Cluster, prometheus: &Prometheus) {
    verdict(prometheus, |verdict| verdict < 5.0, "a whole cluster").await;
    let load = Load::with_retries(&cluster.client(), 4);
    load.progress(100).await;
    let refused = cluster.records().put(PutRequest::default()).await;
    assert!(refused.is_err(), "a write without a key is refused: {refused:?}");

    cluster.kill(1);
    cluster.wait_until_failed_over(1).await;
    write_without_broker(cluster).await;
    verdict(prometheus, |verdict| verdict >= 5.0, "the loss of one replica of three").await;
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    cluster.rebalance_until_balanced().await;
    load.progress(100).await;
    load.stop().await.assert_no_failures();

    paused(cluster, prometheus, true).await;
    verdict(prometheus, |verdict| verdict == 1.0, "maintenance").await;
    paused(cluster, prometheus, false).await;
    drained(cluster, prometheus, Method::PUT).await;
    cluster
        .wait_for("broker 2 to lead nothing", |topology| {
            all_led(topology) && leads_per_broker(topology)[2] == 0
        })
        .await;
    drained(cluster, prometheus, Method::DELETE).await;
    // What the drained broker led has moved elsewhere, and nothing moves back by itself.
    verdict(prometheus, |verdict| verdict == 2.0, "leaders off their primaries").await;
    cluster.rebalance_until_balanced().await;
    verdict(prometheus, |verdict| verdict == 0.0, "a healthy and balanced cluster").await;
}

/// The leader timeline shows the real leaders, and the age of a backup replaces "never".
async fn leaders_and_backups_are_shown(cluster: &Cluster, prometheus: &Prometheus, folder: &Path) {
    let panel =
        |title: &str| with_variables(&queries().iter().find(|(known, _)| known.ends_with(title)).unwrap().1);
    let (timeline, age) = (panel("Leader timeline"), panel("Age of the last backup"));
    wait_until("the timeline to show the leaders", async || {
        let partitions = cluster.topology().await.partitions;
        let wrong = partitions.iter().map(|partition| {
            let (id, leader) = (partition.partition_id, partition.leader.map_or(-1.0, |node| node as f64));
            format!(r#"absent(({timeline}) == {leader} and on (partition) evenkeel_partition_leader{{partition="{id}"}})"#)
        });
        let wrong = wrong.collect::<Vec<_>>().join(" or ");
        if prometheus.query(&wrong).await?.is_empty() { Ok(()) } else { Err(wrong) }
    })
    .await;
    shown(prometheus, &format!("({age}) == bool -1"), true).await;
    let (file, gateway) =
        (folder.join("backup.jsonl"), format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]));
    wait_until("a backup to be recorded", async || {
        let output = evenkeel(["backup", file.to_str().unwrap(), "--output=json", &gateway]).await;
        let summary: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if summary["recorded"] == true { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    shown(prometheus, &format!("(({age}) >= 0) < bool 3600"), true).await;
}

/// A broker that waits, and one that has left and was switched off, are no cause for an alert.
async fn standby_brokers_raise_no_alert(cluster: &mut Cluster, prometheus: &Prometheus) {
    cluster.join(2).await;
    cluster.changes_api(0).apply(&json!({"add": [REMOVED]})).await;
    cluster.changes_api(0).apply(&json!({"remove": [REMOVED]})).await;
    cluster.kill(REMOVED);
    // The lag behind a removed follower would grow with these.
    write_without_broker(cluster).await;
    cluster.rebalance_until_balanced().await;
    shown(prometheus, r#"evenkeel_cluster_brokers{state="left"}"#, true).await;
    verdict(prometheus, |verdict| verdict == 0.0, "a cluster with a waiting and a removed broker").await;
    // This includes pending alerts. Those about disks depend on the machine.
    let alerts =
        r#"ALERTS{alertname!~"EvenkeelSlowFsync|EvenkeelDiskFilling|EvenkeelRebalanceSkippedForLag"}"#;
    let removed = r#"{broker=~"3|4"} or {follower="3", __name__=~".*non_replicated.*"} > 0"#;
    wait_until("no alert, and no series of a standby broker", async || {
        let found = prometheus.query(&format!("{alerts} or {removed}")).await?;
        if found.is_empty() { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

async fn verdict(prometheus: &Prometheus, holds: impl Fn(f64) -> bool, what: &str) {
    wait_until(&format!("the verdict on {what}"), async || {
        let shown = prometheus.query("cluster:evenkeel_verdict:max").await?;
        match shown[..] {
            [(_, verdict)] if holds(verdict) => Ok(()),
            _ => Err(format!("{shown:?}")),
        }
    })
    .await;
}

async fn paused(cluster: &Cluster, prometheus: &Prometheus, paused: bool) {
    let path = if paused { "pause" } else { "resume" };
    let url = cluster.api(&format!("/ESCManager/internal/ownership/{path}"));
    let response = http(Method::PUT, &url).await.unwrap();
    assert!(response.status.is_success(), "{}", response.text());
    shown(prometheus, "evenkeel_ownership_paused", paused).await;
}

async fn drained(cluster: &Cluster, prometheus: &Prometheus, method: Method) {
    let drained = method == Method::PUT;
    let response = http(method, &cluster.api("/cluster/v2/brokers/2/drain")).await.unwrap();
    assert!(response.status.is_success(), "{}", response.text());
    shown(prometheus, r#"evenkeel_broker_drained{broker="2"}"#, drained).await;
    shown(prometheus, r#"evenkeel_broker_drained{broker="0"}"#, false).await;
}

async fn shown(prometheus: &Prometheus, query: &str, expected: bool) {
    wait_until(&format!("{query} to be {expected}"), async || {
        let shown = prometheus.query(query).await?;
        match shown[..] {
            [(_, value)] if value == f64::from(u8::from(expected)) => Ok(()),
            _ => Err(format!("{shown:?}")),
        }
    })
    .await;
}

/// Every query that must answer, and where it appears.
async fn everything_asked(prometheus: &Prometheus) -> Vec<(String, String)> {
    let without_tls = |query: &String| !EXPORTED_WITH_TLS.iter().any(|metric| query.contains(metric));
    let mut asked: Vec<(String, String)> =
        queries().into_iter().filter(|(_, query)| without_tls(query)).collect();
    for (_, query) in &mut asked {
        *query = with_variables(query);
    }
    for (page, query) in documented_queries() {
        let query = with_variables(&query);
        prometheus.query(&query).await.unwrap_or_else(|error| panic!("{page}: {query}: {error}"));
        asked.extend(looked_at(&page, &query));
    }
    for rule in prometheus.rules().await.unwrap() {
        let text = |key: &str| rule[key].as_str().unwrap_or_default().to_owned();
        let (name, query) = (text("name"), text("query"));
        if rule["type"] == "recording" {
            asked.push((name.clone(), name.clone()));
            asked.push((name, query));
            continue;
        }
        asked.extend(looked_at(&name, &query));
    }
    asked
}

pub fn with_variables(query: &str) -> String {
    VARIABLES.iter().fold(query.to_owned(), |query, (variable, value)| query.replace(variable, value))
}

/// An alert's query, like many of those that pages show, answers only when something is wrong. What it looks
/// at must always be there.
fn looked_at(place: &str, query: &str) -> Vec<(String, String)> {
    let watched = selectors(query);
    assert!(!watched.is_empty(), "{place}: {query}");
    let exported = watched.iter().filter(|s| !EXPORTED_WITH_TLS.contains(&s.metric.as_str()));
    exported.map(|selector| (place.to_owned(), selector.query())).collect()
}

/// Each query has to answer once: a process that is scraped too late is missing for a moment.
async fn every_query_answers(prometheus: &Prometheus) {
    let mut silent = everything_asked(prometheus).await;
    assert!(silent.len() > 100, "only {} queries were found", silent.len());
    wait_until("every query to answer with data", async || {
        let mut still = Vec::new();
        for (place, query) in &silent {
            let samples = prometheus.query(query).await?;
            if !samples.iter().any(|(_, value)| !value.is_nan()) {
                still.push((place.clone(), query.clone()));
            }
        }
        silent = still;
        if silent.is_empty() { Ok(()) } else { Err(format!("no data from {silent:#?}")) }
    })
    .await;
}

async fn every_rule_is_evaluated(prometheus: &Prometheus) {
    wait_until("every rule to be evaluated", async || {
        let rules = prometheus.rules().await?;
        let failing: Vec<&Value> = rules.iter().filter(|rule| rule["health"] != "ok").collect();
        if failing.is_empty() && !rules.is_empty() { Ok(()) } else { Err(format!("{failing:?}")) }
    })
    .await;
}

/// Checks that rates are taken only of metrics that grow, according to the processes themselves.
fn rates_are_of_counters(scrapes: &[Scrape]) {
    for (place, query) in queries() {
        for selector in selectors(&query) {
            let growing = selector.function.as_deref().is_some_and(|name| COUNTER_FUNCTIONS.contains(&name));
            let metric = selector.metric.as_str();
            let histogram =
                ["_bucket", "_sum", "_count"].iter().find_map(|suffix| metric.strip_suffix(suffix));
            let kind = |name: &str| scrapes.iter().find_map(|scrape| scrape.kind(name));
            let kind = kind(metric).or_else(|| histogram.and_then(kind));
            let expected: &[&str] = if growing { &["counter", "histogram"] } else { &["gauge"] };
            let right = selector.is_recorded()
                || EXPORTED_WITH_TLS.contains(&metric)
                || kind.is_some_and(|kind| expected.contains(&kind));
            assert!(right, "{place}: {metric} is a {kind:?}: {query}");
        }
    }
}

/// What promtool says about scraped text, without the complaints that are up to Zeebe.
fn complaints(text: &str) -> Vec<String> {
    let output = promtool(&["check", "metrics"], text);
    let said =
        String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    // 3 means that the text can be read, but something could be better.
    assert!(matches!(output.status.code(), Some(0 | 3)), "promtool cannot read the metrics: {said}");
    let ours = |line: &&str| {
        let (name, complaint) = line.split_once(' ').unwrap_or((line, ""));
        let series = |line: &&str| {
            let rest = line.strip_prefix(name).map(|rest| {
                ["_bucket", "_sum", "_count"].iter().find_map(|s| rest.strip_prefix(s)).unwrap_or(rest)
            });
            rest.is_some_and(|rest| rest.starts_with('{'))
        };
        let only_zeebes_label = text.lines().filter(series).all(|line| {
            let labels =
                LABELS_FIXED_BY_ZEEBE.iter().fold(line.to_owned(), |line, label| line.replace(label, ""));
            let labels =
                labels.split('{').nth(1).unwrap_or_default().split('}').next().unwrap_or_default().to_owned();
            labels
                .split(',')
                .all(|label| !label.split('=').next().unwrap_or_default().contains(char::is_uppercase))
        });
        let labelled = complaint == LABEL_COMPLAINT && only_zeebes_label;
        !labelled && !NAMES_FIXED_BY_ZEEBE.contains(&name)
    };
    said.lines().filter(|line| !line.trim().is_empty()).filter(ours).map(str::to_owned).collect()
}

async fn scraped_text_is_as_prometheus_wants_it(cluster: &Cluster) {
    let running = cluster.ports.brokers.iter().enumerate().filter(|(node, _)| *node != REMOVED);
    let pages = running.map(|(_, (_, port))| format!("http://127.0.0.1:{port}/actuator/prometheus"));
    let pages: Vec<String> = pages.chain([cluster.monitoring("/actuator/prometheus")]).collect();
    let mut wrong = BTreeMap::new();
    for url in pages {
        let text = http(Method::GET, &url).await.unwrap().text();
        let said = complaints(&text);
        if !said.is_empty() {
            wrong.insert(url, said);
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn exporter_to(folder: &Path) -> toml::Value {
    let directory = folder.join("exported");
    let text = format!("name = \"files\"\nkind = \"json-lines\"\ndirectory = \"{}\"", directory.display());
    toml::from_str(&text).unwrap()
}

/// Certificates, callers and exporters have metrics that other clusters do not have.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs promtool"]
async fn metrics_of_tls_and_exporters_pass_promtool() {
    let secured = Secured::new().await;
    let folder = tempfile::tempdir().unwrap();
    let spec = Spec::new(1, 1).broker("exporters", vec![exporter_to(folder.path())]);
    let cluster = Cluster::start_balanced(spec.secured(&secured)).await;
    let broker = format!("https://127.0.0.1:{}/actuator/prometheus", cluster.ports.brokers[0].1);
    let pages = [
        (broker, vec![EXPORTED_WITH_TLS[0], "evenkeel_exporter_lag_entries"]),
        (cluster.monitoring("/actuator/prometheus"), vec![EXPORTED_WITH_TLS[0]]),
    ];
    for (url, metrics) in pages {
        let text = wait_until(&format!("{metrics:?} at {url}"), async || {
            let text = secured.http_as(READER, Method::GET, &url).await?.text();
            if metrics.iter().all(|metric| text.contains(&format!("\n{metric}"))) {
                Ok(text)
            } else {
                Err(text)
            }
        })
        .await;
        assert_eq!(complaints(&text), Vec::<String>::new(), "{url}");
        assert_documented(&Scrape::parse(&text));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Prometheus and promtool"]
async fn every_dashboard_and_rule_query_returns_data() {
    let folder = tempfile::tempdir().unwrap();
    // By this measure the cluster is always busy, so automatic rebalancing looks and leaves everything alone.
    let spec = Spec::new(3, 3)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("raft.snapshot_after_entries", 20)
        .broker("raft.log_entries_kept", 5)
        .broker("exporters", vec![exporter_to(folder.path())])
        .gateway("rebalance.automatic", "when-idle")
        .gateway("rebalance.interval", "1s")
        .gateway("rebalance.idle_bytes_per_s", 1);
    let mut cluster = Cluster::start_balanced(spec).await;
    let [port] = reserve_ports();
    let prometheus = Prometheus::start(folder.path(), port, &cluster.ports).await;

    live_through_everything(&mut cluster, &prometheus).await;
    leaders_and_backups_are_shown(&cluster, &prometheus, folder.path()).await;
    standby_brokers_raise_no_alert(&mut cluster, &prometheus).await;

    every_rule_is_evaluated(&prometheus).await;
    every_query_answers(&prometheus).await;
    let scrapes = [
        cluster.scrape_broker(0).await.unwrap(),
        cluster.scrape_broker(1).await.unwrap(),
        cluster.scrape_gateway(0).await.unwrap(),
    ];
    rates_are_of_counters(&scrapes);
    scrapes.iter().for_each(assert_documented);
    scraped_text_is_as_prometheus_wants_it(&cluster).await;
}

#[test]
#[ignore = "needs promtool"]
fn only_zeebes_names_are_exempt_from_promtool() {
    let text = |name: &str, label: &str| {
        format!("# HELP {name} What it is.\n# TYPE {name} gauge\n{name}{{{label}=\"a\"}} 1\n")
    };
    let fine = [
        text("evenkeel_a", "b"),
        text("evenkeel_a", "partitionGroupName"),
        text("atomix_election_latency_in_ms", "b"),
    ];
    for text in fine {
        assert_eq!(complaints(&text), Vec::<String>::new(), "{text}");
    }
    let wrong = [
        text("evenkeel_a", "camelCase"),
        text("evenkeel_a", "partitionGroupName").replace("} 1", ",alsoCamel=\"b\"} 1"),
        text("evenkeel_a_milliseconds", "b"),
        text("evenkeel_a_total", "b"),
        text("evenkeel_a", "b").replace("# HELP evenkeel_a What it is.\n", ""),
    ];
    for text in wrong {
        assert!(!complaints(&text).is_empty(), "{text}");
    }
}
