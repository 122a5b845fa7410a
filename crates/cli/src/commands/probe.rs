//! `evenkeel probe`: single checks for scripts and containers that have only this binary. `restart B` checks
//! whether a broker may be restarted, or has recovered from a restart. `http URL` checks whether a process is
//! healthy.
//!
//! Exit codes: 0 safe or healthy, 10 not, 5 still not safe when `--for` expired.

use std::time::Duration;

use clap::{Args, Subcommand};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::print;
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_admin::polling::{TIMEOUT_DEFAULT, parse_timeout, poll_until};
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::restart_risk::{GroupRisk, RestartRisk};
use serde_json::Value;

/// Readiness of a broker or gateway on this machine.
const READINESS_URL: &str = "http://127.0.0.1:9600/actuator/health/readiness";

#[derive(Debug, Subcommand)]
pub enum Probe {
    /// Show the risk of restarting a broker now; exits 10 if it is not safe
    Restart(RestartArgs),
    /// GET a URL, such as a readiness probe, and print the body; exits 10 unless the status is 2xx
    Http {
        /// For https give --ca
        #[arg(value_name = "URL", env = "EVENKEEL_PROBE_URL", default_value = READINESS_URL)]
        url: String,
    },
}

#[derive(Args, Debug)]
pub struct RestartArgs {
    /// Broker's node id
    broker: u64,
    /// Poll until it is safe
    #[arg(long)]
    wait: bool,
    /// Timeout for --wait, such as 90s or 10m
    #[arg(long = "for", requires = "wait", value_name = "DURATION", default_value = TIMEOUT_DEFAULT, value_parser = parse_timeout)]
    timeout: Duration,
    /// Also require that the broker's own replicas have recovered and caught up after a restart
    #[arg(long)]
    recovered: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(action: Probe, connection: &Connection) -> Result<(), Failure> {
    match action {
        Probe::Restart(args) => restart(&args, &connection.cluster_api()?).await,
        Probe::Http { url } => http(&url, connection).await,
    }
}

async fn http(url: &str, connection: &Connection) -> Result<(), Failure> {
    let response = connection.http()?.get(url).await?;
    if !response.status.is_success() {
        let message = format!("{url} returned {}: {}", response.status, response.text());
        return Err(Failure::new(EXIT_UNHEALTHY, message));
    }
    print(response.text())
}

async fn restart(args: &RestartArgs, api: &ClusterApi) -> Result<(), Failure> {
    // A caller that waits for safety stops the broker next, unless it is waiting for recovery.
    let ask = async || match args.wait && !args.recovered {
        true => api.reserve_restart(args.broker).await,
        false => api.restart_risk(args.broker).await,
    };
    let awaited = |(risk, _): &(RestartRisk, Value)| {
        let is_awaited = objection(args, risk).is_some() && !is_hopeless(args, risk);
        is_awaited.then(|| verdict(args, risk))
    };
    match poll_until(args.wait.then_some(args.timeout), ask, awaited).await {
        Ok((risk, raw)) => {
            args.output.show(|| to_text(args, &risk), || raw)?;
            match objection(args, &risk) {
                None => Ok(()),
                Some(reason) if is_hopeless(args, &risk) => {
                    let message = format!("{reason}, and --wait would not change that");
                    Err(Failure::new(EXIT_UNHEALTHY, message))
                }
                Some(reason) => Err(unsafe_now(args, reason)),
            }
        }
        Err(failure) if args.wait && failure.is_transient() => Err(unsafe_now(args, failure.message)),
        Err(failure) => Err(failure),
    }
}

/// Why the broker is not safe to restart or has not recovered, if so.
fn objection(args: &RestartArgs, risk: &RestartRisk) -> Option<String> {
    if awaits_recovery(args, risk) {
        return Some(format!("broker {} has not recovered yet", args.broker));
    }
    (!risk.safe).then(|| format!("broker {} is not safe to restart now", args.broker))
}

fn awaits_recovery(args: &RestartArgs, risk: &RestartRisk) -> bool {
    args.recovered && !risk.recovered
}

/// Whether waiting cannot change the answer.
fn is_hopeless(args: &RestartArgs, risk: &RestartRisk) -> bool {
    is_permanently_unsafe(risk) && !awaits_recovery(args, risk)
}

/// The answer to what was asked, with the remedy.
fn verdict(args: &RestartArgs, risk: &RestartRisk) -> String {
    if !args.recovered {
        return risk.verdict.clone();
    }
    if risk.recovered {
        return format!("broker {} has recovered and caught up; {}", args.broker, risk.verdict);
    }
    risk.recovery
        .clone()
        .unwrap_or_else(|| format!("broker {} has not recovered; see `evenkeel health`", args.broker))
}

fn unsafe_now(args: &RestartArgs, reason: String) -> Failure {
    if args.wait {
        let waited = humantime::format_duration(args.timeout);
        return Failure::timed_out(format!(
            "after {waited}: {reason}; see `evenkeel health` and ask again with `evenkeel probe restart {}`",
            args.broker
        ));
    }
    let recovered = if args.recovered { " --recovered" } else { "" };
    Failure::new(
        EXIT_UNHEALTHY,
        format!(
            "{reason}; after the remedy above, `evenkeel probe restart {} --wait{recovered}` waits for it",
            args.broker
        ),
    )
}

fn to_text(args: &RestartArgs, risk: &RestartRisk) -> String {
    let shown: Vec<&GroupRisk> = risk
        .partitions
        .iter()
        .filter(|group| args.output == Output::Wide || group.pauses || group.reason.is_some())
        .collect();
    if shown.is_empty() {
        return verdict(args, risk);
    }
    let mut rows = table([
        "partition",
        "leads",
        "majority",
        "others up",
        "others caught up",
        "loses",
        "recovered",
        "why",
    ]);
    for group in shown {
        let yes = |yes: bool| if yes { "yes" } else { "no" }.to_owned();
        let loses = match (group.loses_availability, group.loses_durability) {
            (true, true) => "availability, durability",
            (true, false) => "availability",
            (false, true) => "durability",
            (false, false) => "-",
        };
        let pause = if group.pauses { "pauses for a failover" } else { "-" };
        rows.add_row([
            if group.partition_id == 0 { "system".to_owned() } else { group.partition_id.to_string() },
            yes(group.leads),
            group.majority.to_string(),
            group.working_elsewhere.to_string(),
            group.caught_up_elsewhere.to_string(),
            loses.to_owned(),
            yes(group.recovered),
            group.detail.clone().unwrap_or_else(|| pause.to_owned()),
        ]);
    }
    right_align(&mut rows, &[0, 2, 3, 4]);
    format!("{rows}\n{}", verdict(args, risk))
}

#[cfg(test)]
mod tests {
    use axum::routing::post;
    use axum::{Json, Router};
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::failure::EXIT_TIMED_OUT;
    use evenkeel_admin::process::free_ports::free_ports;
    use evenkeel_admin::testing::{risk_json, serve_http};
    use evenkeel_api::restart_risk::RiskReason;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn permanently_unsafe_restart_is_not_awaited() {
        let never = || async {
            let partitions = json!([{"partitionId": 1, "reason": "TWO_REPLICAS"}]);
            Json(risk_json(
                json!({"safe": false, "recovered": true, "verdict": "not safe", "partitions": partitions}),
            ))
        };
        let routes = Router::new().route("/cluster/v2/brokers/1/restart-risk", post(never));
        let api = ClusterApi::new(Http::default(), vec![serve_http(routes).await]);
        let (timeout, output) = (Duration::from_secs(2), Output::default());
        let args = RestartArgs { broker: 1, wait: true, timeout, recovered: false, output };
        assert_eq!(restart(&args, &api).await.unwrap_err().code, EXIT_UNHEALTHY);
    }

    #[test]
    fn recovery_is_reported_and_awaited_before_safety() {
        let (timeout, output) = (Duration::ZERO, Output::default());
        let args = RestartArgs { broker: 1, wait: true, timeout, recovered: true, output };
        let down = RestartRisk {
            safe: true,
            verdict: "safe to restart".into(),
            recovery: Some("start broker 1".into()),
            ..RestartRisk::default()
        };
        assert_eq!(to_text(&args, &down), "start broker 1");
        let back = RestartRisk { recovered: true, ..down.clone() };
        assert_eq!(to_text(&args, &back), "broker 1 has recovered and caught up; safe to restart");
        let of_two = GroupRisk { reason: Some(RiskReason::TwoReplicas.into()), ..GroupRisk::default() };
        let behind = RestartRisk { safe: false, partitions: vec![of_two], ..down };
        assert!(!is_hopeless(&args, &behind));
        assert!(is_hopeless(&args, &RestartRisk { recovered: true, ..behind }));
    }

    #[tokio::test]
    async fn wait_without_a_gateway_times_out() {
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let api = ClusterApi::new(Http::default(), vec![nobody]);
        let (timeout, output) = (Duration::ZERO, Output::default());
        let args = RestartArgs { broker: 1, wait: true, timeout, recovered: false, output };
        assert_eq!(restart(&args, &api).await.unwrap_err().code, EXIT_TIMED_OUT);
    }
}
