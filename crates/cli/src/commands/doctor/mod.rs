//! `evenkeel doctor`: checks the whole way to the cluster step by step, says where it breaks off and what to
//! do, and packs what a bug report needs.
//!
//! Exit codes: 0 nothing is wrong, 10 something is.

mod bundle;
mod certificates;

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use evenkeel_protocol::v1::TopologyResponse;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::cluster::cluster_api::ClusterApi;
use crate::cluster::connection::Connection;
use crate::cluster::http::join;
use crate::commands::assessment::assess;
use crate::commands::pre_stop::nothing_to_wait_for;
use crate::commands::status::{Seen, look_settled, reached};
use crate::output::findings as found_in;
use crate::output::format::Output;
use crate::output::outcome::{EXIT_UNHEALTHY, Failure, note};
use crate::output::tables::table;
use crate::output::verdict::{drained, listed};

#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Pack findings, topology, runs, audit and metrics into this .tar.gz, with secrets removed
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
    /// How to print the findings
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// How bad a finding is, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Ok,
    Warning,
    Wrong,
}

impl Level {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Wrong => "WRONG",
        }
    }
}

/// What one step found.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    step: String,
    level: Level,
    told: String,
    fix: Option<String>,
}

impl Finding {
    fn ok(step: impl Into<String>, told: impl Into<String>) -> Self {
        Self { step: step.into(), level: Level::Ok, told: told.into(), fix: None }
    }

    fn new(step: impl Into<String>, level: Level, told: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { step: step.into(), level, told: told.into(), fix: Some(fix.into()) }
    }

    /// A step that failed. What the failure itself names as a remedy is better than `fix`.
    fn failed(step: String, level: Level, failure: &Failure, fix: impl Into<String>) -> Self {
        let fix = (!failure.names_remedy()).then(|| fix.into());
        Self { step, level, told: failure.message.clone(), fix }
    }

    fn to_json(&self) -> Value {
        json!({"step": self.step, "level": self.level.name().to_lowercase(), "told": self.told, "fix": self.fix})
    }
}

pub async fn run(args: DoctorArgs, connection: &Connection) -> Result<(), Failure> {
    let (findings, seen) = examine(connection).await?;
    let all = || findings.iter().map(Finding::to_json).collect::<Value>();
    args.output.show(|| in_words(&findings), all)?;
    if let Some(path) = &args.bundle {
        bundle::write(path, connection, seen.as_ref(), &all()).await?;
        note(format_args!(
            "{} holds what a bug report needs; look into it before you send it",
            path.display()
        ));
    }
    let wrong = findings.iter().filter(|finding| finding.level == Level::Wrong).count();
    match wrong {
        0 => Ok(()),
        wrong => Err(Failure::new(
            EXIT_UNHEALTHY,
            format!(
                "{wrong} of {} steps found something wrong; begin with the first, then run `evenkeel doctor` again",
                findings.len()
            ),
        )),
    }
}

async fn examine(connection: &Connection) -> Result<(Vec<Finding>, Option<Seen>), Failure> {
    let ports = [
        ("API", connection.api(), "/v2/topology", "--api"),
        ("monitoring", connection.monitoring(), "/actuator/health/liveness", "--monitoring"),
    ];
    let certificates = async {
        match connection.ca {
            Some(_) => certificates::examine(connection).await,
            None => Vec::new(),
        }
    };
    // All at once, so that several that hang take no more time than one.
    let (told, ports, certificates, seen) = tokio::join!(
        join_all(connection.gateway.iter().map(|address| topology_of(connection, address))),
        join_all(ports.map(|(name, base, path, flag)| http_port(connection, name, base, path, flag))),
        certificates,
        Box::pin(look_settled(connection)),
    );
    let mut findings = gateways(&connection.gateway, &told);
    for port in ports {
        findings.push(port?);
    }
    findings.extend(certificates);
    let seen = seen.ok();
    if let Some(seen) = &seen {
        findings.extend(cluster(seen));
        findings.extend(restarts(&connection.cluster_api()?, &seen.topology).await);
    }
    Ok((findings, seen))
}

/// The topology as this gateway reports it.
async fn topology_of(connection: &Connection, address: &str) -> Result<TopologyResponse, Failure> {
    let alone = Connection { gateway: vec![address.to_owned()], ..connection.clone() };
    Ok(alone.client().await?.topology().await?)
}

/// Checks each gateway by itself: otherwise one of several that is down or misses a broker would go
/// unnoticed.
fn gateways(addresses: &[String], told: &[Result<TopologyResponse, Failure>]) -> Vec<Finding> {
    let reached_by_any: BTreeSet<u64> = told.iter().flatten().flat_map(reached).collect();
    addresses.iter().zip(told).map(|(address, told)| gateway(address, told, &reached_by_any)).collect()
}

fn gateway(
    address: &str,
    told: &Result<TopologyResponse, Failure>,
    reached_by_any: &BTreeSet<u64>,
) -> Finding {
    let step = format!("gateway {address}");
    let topology = match told {
        Ok(topology) => topology,
        Err(failure) => {
            let fix = "start it, or name another with --gateway";
            return Finding::failed(step, Level::Wrong, failure, fix);
        }
    };
    let (own, version) = (env!("CARGO_PKG_VERSION"), topology.gateway_version.as_str());
    let missed = reached_by_any - &reached(topology);
    if !missed.is_empty() {
        return Finding::new(
            step,
            Level::Wrong,
            format!("answers, but does not reach broker {}, as another gateway does", listed(&missed)),
            "compare its `cluster.brokers` with the brokers' addresses, and see its log",
        );
    }
    if version != own {
        return Finding::new(
            step,
            Level::Warning,
            format!("answers, version {version}; this program has {own}"),
            "use the program of the cluster's version",
        );
    }
    Finding::ok(step, format!("answers, version {version}"))
}

async fn http_port(
    connection: &Connection,
    name: &str,
    base: String,
    path: &str,
    flag: &str,
) -> Result<Finding, Failure> {
    let step = format!("{name} {base}");
    Ok(match connection.http()?.get(&join(&base, path)).await {
        Ok(answer) if answer.status.is_success() => Finding::ok(step, "answers"),
        Ok(answer) if matches!(answer.status.as_u16(), 401 | 403) => Finding::new(
            step,
            Level::Wrong,
            format!("answers {}", answer.status),
            "give a token that may read with --token-file",
        ),
        Ok(answer) => Finding::new(
            step,
            Level::Wrong,
            format!("answers {}", answer.status),
            format!("name the gateway's port with {flag}"),
        ),
        Err(failure) => {
            Finding::failed(step, Level::Wrong, &failure, format!("name the gateway's port with {flag}"))
        }
    })
}

/// What the topology says.
fn cluster(seen: &Seen) -> Vec<Finding> {
    let Seen { topology, wishes } = seen;
    let found = assess(topology, wishes);
    let mut findings = Vec::new();
    for problem in &found.problems {
        findings.push(Finding::new("cluster", Level::Wrong, &*problem.what, &*problem.fix));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(
            "cluster",
            format!("{} brokers, {} partitions, all replicas work", found.brokers, found.partitions),
        ));
    }
    findings.extend(found_in::identity(topology).map(|identity| Finding::ok("cluster version", identity)));
    let warning = |step, found: found_in::Finding| Finding::new(step, Level::Warning, found.what, found.fix);
    findings.extend(found_in::held_back(topology).map(|found| warning("cluster version", found)));
    findings.extend(found_in::disagreements(topology).map(|found| warning("settings", found)));
    let mut versions: Vec<&str> =
        topology.brokers.iter().map(|broker| broker.version.as_str()).filter(|v| !v.is_empty()).collect();
    versions.sort_unstable();
    versions.dedup();
    match versions[..] {
        [] | [_] => {}
        _ => findings.push(Finding::new(
            "versions",
            Level::Warning,
            format!("brokers run {}", versions.join(" and ")),
            "finish the upgrade, one broker after the other",
        )),
    }
    if wishes.paused {
        let told = "ownership is paused: every rebalance is refused";
        findings.push(Finding::new("ownership", Level::Warning, told, "evenkeel resume"));
    }
    for node in drained(topology) {
        let told = format!("broker {node} is drained: it is to lead nothing");
        findings.push(Finding::new("drain", Level::Warning, told, format!("evenkeel undrain {node}")));
    }
    if found.is_balanced() {
        findings.push(Finding::ok("balance", found.verdict));
    } else if found.leaderless == 0 && found.misplaced > 0 {
        findings.push(Finding::new("balance", Level::Warning, found.verdict, "evenkeel rebalance explain"));
    }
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
            let wait = (!nothing_to_wait_for(&risk)).then(|| format!("evenkeel probe restart {node} --wait"));
            Finding { step, level: Level::Warning, told: risk.verdict, fix: wait }
        }
        Err(failure) => Finding::failed(step, Level::Warning, &failure, "evenkeel status"),
    }
}

fn in_words(findings: &[Finding]) -> String {
    let mut rows = table(["step", "", "found"]);
    for finding in findings {
        let fix = finding.fix.as_ref().map(|fix| format!("\n→ {fix}")).unwrap_or_default();
        rows.add_row([
            finding.step.clone(),
            finding.level.name().to_owned(),
            format!("{}{fix}", wrapped(&finding.told)),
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
    use tokio::sync::Barrier;

    use super::*;
    use crate::cluster::fake_gateway::serve_http;
    use crate::cluster::http::Http;
    use crate::commands::status::tests::topology;
    use crate::output::verdict::Wishes;

    fn found(topology: TopologyResponse, wishes: Wishes) -> Vec<(Level, String)> {
        cluster(&Seen { topology, wishes }).into_iter().map(|finding| (finding.level, finding.step)).collect()
    }

    #[test]
    fn what_the_cluster_lacks_is_found_with_its_remedy() {
        let well = found(topology(&[Some(0), Some(1), Some(2)]), Wishes::default());
        assert_eq!(well, [(Level::Ok, "cluster".into()), (Level::Ok, "balance".into())]);
        let mut drained = topology(&[Some(0), Some(0), Some(2)]);
        drained.brokers[1].drained = true;
        // The gateway never names a drained broker as primary.
        drained.partitions[1].primary = Some(0);
        let forgotten = found(drained, Wishes { paused: true, ..Wishes::default() });
        assert_eq!(
            forgotten,
            [
                (Level::Ok, "cluster".into()),
                (Level::Warning, "ownership".into()),
                (Level::Warning, "drain".into()),
                (Level::Ok, "balance".into()),
            ]
        );
        let headless = found(topology(&[Some(0), None, Some(2)]), Wishes::default());
        assert_eq!(headless[0], (Level::Wrong, "cluster".into()));
    }

    #[test]
    fn a_gateway_that_misses_brokers_which_another_one_reaches_is_wrong() {
        let gateway_version = env!("CARGO_PKG_VERSION").to_owned();
        let whole = TopologyResponse { gateway_version, ..topology(&[Some(0), Some(1), Some(2)]) };
        let mut misses_one = whole.clone();
        misses_one.brokers[1].reachable = false;
        let told = [Ok(whole), Ok(misses_one), Ok(TopologyResponse::default())];
        let found = gateways(&["a:1", "b:1", "c:1"].map(str::to_owned), &told);
        let levels: Vec<Level> = found.iter().map(|finding| finding.level).collect();
        assert_eq!(levels, [Level::Ok, Level::Wrong, Level::Wrong]);
        assert!(found[1].told.contains("does not reach broker 1,"), "{found:?}");
        assert!(found[2].told.contains("does not reach broker 0, 1, 2,"), "{found:?}");
    }

    #[tokio::test]
    async fn brokers_are_asked_about_at_once() {
        // Each answer waits until all have been requested.
        let all = Arc::new(Barrier::new(3));
        let risk = move || {
            let all = Arc::clone(&all);
            async move {
                all.wait().await;
                Json(json!({"safe": true, "recovered": true, "verdict": "safe"}))
            }
        };
        let routes = Router::new().route("/cluster/v2/brokers/{node}/restart-risk", get(risk));
        let api = ClusterApi::new(Http::new(), vec![serve_http(routes).await]);
        let found = restarts(&api, &topology(&[Some(0)])).await;
        assert!(found.len() == 3 && found.iter().all(|finding| finding.level == Level::Ok), "{found:?}");
    }

    #[tokio::test]
    async fn no_remedy_is_named_that_cannot_help() {
        let never = || async {
            let partitions = json!([{"partitionId": 1, "reason": "ONLY_REPLICA"}]);
            Json(json!({"safe": false, "recovered": true, "verdict": "not safe", "partitions": partitions}))
        };
        let routes = Router::new().route("/cluster/v2/brokers/{node}/restart-risk", get(never));
        let api = ClusterApi::new(Http::new(), vec![serve_http(routes).await]);
        assert_eq!(restart(&api, 0).await.fix, None);
        let without_ca = [Err(Failure::usage("only TLS is spoken on this port; give --ca"))];
        assert_eq!(gateways(&["a:1".to_owned()], &without_ca)[0].fix, None);
    }

    #[test]
    fn long_findings_are_broken_between_words() {
        let text = wrapped(&"word ".repeat(40));
        assert!(text.lines().all(|line| line.len() <= COLUMNS_MAX) && text.lines().count() == 3, "{text}");
    }
}
