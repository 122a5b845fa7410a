//! `evenkeel doctor`: checks each step from this machine to the cluster, suggests remedies, and writes a
//! support bundle.
//!
//! Exit codes: 0 nothing is wrong, 10 something is.

mod bundle;
mod certificates;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use evenkeel_admin::client::address::host_of;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::http::join;
use evenkeel_admin::client::ports::Port;
use evenkeel_admin::failure::{EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::tables::table;
use evenkeel_admin::output::{note, suggestions};
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::changes::{Map, MapBrokerState};
use evenkeel_api::health::FindingKind;
use evenkeel_cluster::health::queries::drained;
use evenkeel_cluster::health::summary::is_summarized;
use evenkeel_cluster::health::{self, findings as found_in};
use evenkeel_cluster::words::listed;
use evenkeel_input::{escape, shell_word};
use evenkeel_protocol::v1::TopologyResponse;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::commands::view::{ClusterView, fetch_settled_view, reached};

#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Write findings, topology, runs, audit log and metrics to this .tar.gz, with secrets removed
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Severity of a finding, lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Level {
    Ok,
    Warning,
    #[strum(serialize = "WRONG")]
    Wrong,
}

/// What one step found.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    step: String,
    level: Level,
    message: String,
    fix: Option<String>,
}

impl Finding {
    fn ok(step: impl Into<String>, message: impl Into<String>) -> Self {
        Self { step: step.into(), level: Level::Ok, message: message.into(), fix: None }
    }

    fn warning(step: impl Into<String>, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Warning, fix: Some(fix.into()), ..Self::ok(step, message) }
    }

    fn wrong(step: impl Into<String>, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { level: Level::Wrong, ..Self::warning(step, message, fix) }
    }

    /// A failed step. `fix` is used unless the failure names its own remedy.
    fn failed(step: String, level: Level, failure: &Failure, fix: impl Into<String>) -> Self {
        let fix = (!failure.names_remedy()).then(|| fix.into());
        Self { step, level, message: failure.message.clone(), fix }
    }

    fn to_json(&self) -> Value {
        json!({"step": self.step, "level": self.level.to_string().to_lowercase(), "told": self.message, "fix": self.fix})
    }
}

pub async fn run(args: DoctorArgs, connection: &Connection) -> Result<(), Failure> {
    let former = decommissioned_gateways(connection).await;
    let mut connection = connection.clone();
    connection.gateway.retain(|address| !former.contains(address));
    let connection = &connection;
    let (mut findings, view) = examine(connection).await?;
    findings.extend(former.iter().map(|address| {
        let fix = format!(
            "leave it out of the gateways; `evenkeel init DIR --remove {}` does that for a directory's context",
            shell_word(host_of(address))
        );
        Finding::warning(format!("gateway {address}"), "is down, and its broker has left the cluster", fix)
    }));
    let all = || findings.iter().map(Finding::to_json).collect::<Value>();
    args.output.show(|| to_text(&findings), all)?;
    if let Some(path) = &args.bundle {
        bundle::write(path, connection, view.as_ref(), &all()).await?;
        note(format_args!("{} holds what a bug report needs; review it before you send it", path.display()));
    }
    let wrong = findings.iter().filter(|finding| finding.level == Level::Wrong).count();
    let message = format!(
        "{wrong} of {} steps found something wrong; begin with the first, then run `evenkeel doctor` again",
        findings.len()
    );
    if wrong == 0 { Ok(()) } else { Err(Failure::new(EXIT_UNHEALTHY, message)) }
}

/// Whether the cluster had a broker on this gateway's host, and has none now.
fn has_left(map: &Map, gateway: &str) -> bool {
    let mut there =
        map.brokers.iter().filter(|broker| host_of(&broker.address) == host_of(gateway)).peekable();
    there.peek().is_some() && there.all(|broker| broker.state == MapBrokerState::Left)
}

/// The gateways that are down, and whose brokers have left the cluster. A context still lists them after `evenkeel
/// cluster replace` or self-healing.
async fn decommissioned_gateways(connection: &Connection) -> Vec<String> {
    if connection.gateway.len() < 2 {
        return Vec::new();
    }
    let Ok(map) = with_timeout(EXTRAS_TIMEOUT, async { connection.cluster_api()?.map().await }).await else {
        return Vec::new();
    };
    let left = connection.gateway.iter().filter(|address| has_left(&map, address));
    let if_down =
        async |address: &String| topology_of(connection, address).await.is_err().then(|| address.clone());
    let former: Vec<String> = join_all(left.map(if_down)).await.into_iter().flatten().collect();
    if former.len() < connection.gateway.len() { former } else { Vec::new() }
}

async fn examine(connection: &Connection) -> Result<(Vec<Finding>, Option<ClusterView>), Failure> {
    let ports = [
        ("API", Port::Api, "/v2/topology", "--api"),
        ("monitoring", Port::Monitoring, "/actuator/health/liveness", "--monitoring"),
    ];
    let certificates = async {
        match connection.ca {
            Some(_) => certificates::examine(connection).await,
            None => Vec::new(),
        }
    };
    // Concurrently, so that several hung ports cost one timeout.
    let (topologies, ports, certificates, view) = tokio::join!(
        join_all(connection.gateway.iter().map(|address| topology_of(connection, address))),
        join_all(ports.map(|(name, port, path, flag)| http_port(connection, name, port, path, flag))),
        certificates,
        Box::pin(fetch_settled_view(connection)),
    );
    let mut findings = gateways(&connection.gateway, &topologies);
    for port in ports {
        findings.push(port?);
    }
    findings.extend(certificates);
    let view = view.ok();
    if let Some(view) = &view {
        findings.extend(cluster(view));
        findings.extend(restarts(&connection.cluster_api()?, &view.topology).await);
    }
    Ok((findings, view))
}

/// The topology as this gateway reports it.
async fn topology_of(connection: &Connection, address: &str) -> Result<TopologyResponse, Failure> {
    let alone = Connection { gateway: vec![address.to_owned()], ..connection.clone() };
    Ok(alone.client().await?.topology().await?)
}

/// Checks each gateway separately: failover would hide one that is down or misses a broker.
fn gateways(addresses: &[String], topologies: &[Result<TopologyResponse, Failure>]) -> Vec<Finding> {
    let reached_by_any: BTreeSet<u64> = topologies.iter().flatten().flat_map(reached).collect();
    addresses
        .iter()
        .zip(topologies)
        .map(|(address, topology)| gateway(address, topology, &reached_by_any))
        .collect()
}

fn gateway(
    address: &str,
    topology: &Result<TopologyResponse, Failure>,
    reached_by_any: &BTreeSet<u64>,
) -> Finding {
    let step = format!("gateway {address}");
    let topology = match topology {
        Ok(topology) => topology,
        Err(failure) => {
            let fix = "start it, or name another with --gateway";
            return Finding::failed(step, Level::Wrong, failure, fix);
        }
    };
    let (own, version) = (env!("CARGO_PKG_VERSION"), topology.gateway_version.as_str());
    let missed = reached_by_any - &reached(topology);
    if !missed.is_empty() {
        return Finding::wrong(
            step,
            format!("responds, but does not reach broker {}, as another gateway does", listed(&missed)),
            "compare its `cluster.brokers` with the brokers' addresses, and see its log",
        );
    }
    if version != own {
        return Finding::warning(
            step,
            format!("responds, version {version}; this program has {own}"),
            "use the program of the cluster's version",
        );
    }
    Finding::ok(step, format!("responds, version {version}"))
}

async fn http_port(
    connection: &Connection,
    name: &str,
    port: Port,
    path: &str,
    flag: &str,
) -> Result<Finding, Failure> {
    let http = connection.http()?;
    let name_port = format!("name the gateway's port with {flag}");
    let base = match connection.locate(port).await {
        Ok(base) => base,
        Err(failure) => return Ok(Finding::failed(name.to_owned(), Level::Wrong, &failure, name_port)),
    };
    let step = format!("{name} {base}");
    let status = match http.get(&join(&base, path)).await {
        Ok(response) => response.status,
        Err(failure) => return Ok(Finding::failed(step, Level::Wrong, &failure, name_port)),
    };
    let fix = match status.as_u16() {
        200..300 => return Ok(Finding::ok(step, "responds")),
        401 | 403 => "give a token that may read with --token-file",
        _ => &name_port,
    };
    Ok(Finding::wrong(step, format!("returned {status}"), fix))
}

/// Findings from the topology.
fn cluster(view: &ClusterView) -> Vec<Finding> {
    let ClusterView { topology, intent, health: found } = view;
    let mut findings = Vec::new();
    for problem in &found.problems {
        findings.push(Finding::wrong("cluster", &*problem.what, &*problem.fix));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(
            "cluster",
            format!("{} brokers, {} partitions, all replicas are active", found.brokers, found.partitions),
        ));
    }
    findings.extend(found_in::identity(topology).map(|identity| Finding::ok("cluster version", identity)));
    let warning = |step, found: &health::Finding| Finding::warning(step, &found.what, &found.fix);
    findings.extend(found_in::held_back(topology).map(|found| warning("cluster version", &found)));
    findings.extend(found_in::disagreements(topology).map(|found| warning("settings", &found)));
    let others = found.warnings.iter().filter(|found| !is_summarized(found));
    findings.extend(others.map(|found| warning("cluster", found)));
    let versions: BTreeSet<&str> =
        topology.brokers.iter().map(|broker| broker.version.as_str()).filter(|v| !v.is_empty()).collect();
    if versions.len() > 1 {
        let message = format!("brokers run {}", Vec::from_iter(versions).join(" and "));
        findings.push(Finding::warning(
            "versions",
            message,
            "finish the upgrade, one broker after the other",
        ));
    }
    if intent.paused {
        let message = "ownership is paused: every rebalance is refused";
        findings.push(Finding::warning("ownership", message, "evenkeel resume"));
    }
    for node in drained(topology) {
        let message = format!("broker {node} is drained: it is ineligible to lead");
        findings.push(Finding::warning("drain", message, format!("evenkeel undrain {node}")));
    }
    if found.balanced {
        findings.push(Finding::ok("balance", &found.verdict));
    }
    let unbalanced = found.warnings.iter().filter(|warning| warning.kind == FindingKind::Unbalanced);
    findings.extend(unbalanced.map(|unbalanced| warning("balance", unbalanced)));
    findings
}

/// Whether each broker that runs may be restarted.
async fn restarts(api: &ClusterApi, topology: &TopologyResponse) -> Vec<Finding> {
    join_all(reached(topology).into_iter().map(|node| restart(api, node))).await
}

async fn restart(api: &ClusterApi, node: u64) -> Finding {
    let step = format!("restart of broker {node}");
    match api.restart_risk(node).await {
        Ok((risk, _)) if risk.safe => Finding::ok(step, risk.verdict),
        Ok((risk, _)) => {
            let wait =
                (!is_permanently_unsafe(&risk)).then(|| format!("evenkeel probe restart {node} --wait"));
            Finding { step, level: Level::Warning, message: risk.verdict, fix: wait }
        }
        Err(failure) => Finding::failed(step, Level::Warning, &failure, "evenkeel status"),
    }
}

fn to_text(findings: &[Finding]) -> String {
    let mut rows = table(["step", "", "found"]);
    for finding in findings {
        let fix = finding.fix.as_ref().map(|fix| suggestions::in_text(&suggestions::command(&escape(fix))));
        let fix = fix.map(|fix| format!("\n→ {fix}")).unwrap_or_default();
        rows.add_multiline_row([
            escape(&finding.step).into_owned(),
            finding.level.to_string(),
            format!("{}{fix}", wrapped(&suggestions::in_text(&finding.message))),
        ]);
    }
    rows.to_string()
}

/// Widest line of a finding, in columns.
const COLUMNS_MAX: usize = 90;

/// The text with line breaks between words.
fn wrapped(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= COLUMNS_MAX => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::testing::{risk_json, serve_http, topology};
    use evenkeel_cluster::health::summary::Intent;
    use tokio::sync::Barrier;

    use super::*;

    fn found(topology: TopologyResponse, intent: Intent) -> Vec<(Level, String)> {
        cluster(&ClusterView::new(topology, intent))
            .into_iter()
            .map(|finding| (finding.level, finding.step))
            .collect()
    }

    #[test]
    fn cluster_problems_become_findings() {
        let well = found(topology(&[Some(0), Some(1), Some(2)]), Intent::default());
        assert_eq!(well, ["cluster", "cluster version", "balance"].map(|step| (Level::Ok, step.into())));
        let mut drained = topology(&[Some(0), Some(0), Some(2)]);
        drained.brokers[1].drained = true;
        // The gateway never names a drained broker as primary.
        drained.partitions[1].primary = Some(0);
        let forgotten = found(drained, Intent { paused: true, ..Intent::default() });
        assert_eq!(
            forgotten,
            [
                (Level::Ok, "cluster".into()),
                (Level::Ok, "cluster version".into()),
                (Level::Warning, "ownership".into()),
                (Level::Warning, "drain".into()),
                (Level::Ok, "balance".into()),
            ]
        );
        let headless = found(topology(&[Some(0), None, Some(2)]), Intent::default());
        assert_eq!(headless[0], (Level::Wrong, "cluster".into()));
    }

    #[test]
    fn gateway_that_misses_a_broker_is_wrong() {
        let gateway_version = env!("CARGO_PKG_VERSION").to_owned();
        let whole = TopologyResponse { gateway_version, ..topology(&[Some(0), Some(1), Some(2)]) };
        let mut misses_one = whole.clone();
        misses_one.brokers[1].reachable = false;
        let topologies = [Ok(whole), Ok(misses_one), Ok(TopologyResponse::default())];
        let found = gateways(&["a:1", "b:1", "c:1"].map(str::to_owned), &topologies);
        let levels: Vec<Level> = found.iter().map(|finding| finding.level).collect();
        assert_eq!(levels, [Level::Ok, Level::Wrong, Level::Wrong]);
        assert!(found[1].message.contains("does not reach broker 1,"), "{found:?}");
        assert!(found[2].message.contains("does not reach broker 0, 1, 2,"), "{found:?}");
    }

    #[tokio::test]
    async fn restart_risks_are_fetched_concurrently() {
        // Each response waits until all have been requested.
        let all = Arc::new(Barrier::new(3));
        let risk = move || {
            let all = Arc::clone(&all);
            async move {
                all.wait().await;
                Json(risk_json(json!({"safe": true, "recovered": true, "verdict": "safe"})))
            }
        };
        let routes = Router::new().route("/cluster/v2/brokers/{node}/restart-risk", get(risk));
        let api = ClusterApi::new(Http::default(), vec![serve_http(routes).await]);
        let found = restarts(&api, &topology(&[Some(0)])).await;
        assert!(found.len() == 3 && found.iter().all(|finding| finding.level == Level::Ok), "{found:?}");
    }

    #[tokio::test]
    async fn useless_remedies_are_omitted() {
        let never = || async {
            let partitions = json!([{"partitionId": 1, "reason": "ONLY_REPLICA"}]);
            Json(risk_json(
                json!({"safe": false, "recovered": true, "verdict": "not safe", "partitions": partitions}),
            ))
        };
        let routes = Router::new().route("/cluster/v2/brokers/{node}/restart-risk", get(never));
        let api = ClusterApi::new(Http::default(), vec![serve_http(routes).await]);
        assert_eq!(restart(&api, 0).await.fix, None);
        let without_ca = [Err(Failure::usage("only TLS is spoken on this port; give --ca"))];
        assert_eq!(gateways(&["a:1".to_owned()], &without_ca)[0].fix, None);
    }

    #[test]
    fn long_findings_wrap_between_words() {
        let text = wrapped(&"word ".repeat(40));
        assert!(text.lines().all(|line| line.len() <= COLUMNS_MAX) && text.lines().count() == 3, "{text}");
    }
}
