//! `evenkeel health`: reports whether the cluster is healthy.

use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_UNBALANCED, EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::polling::{TIMEOUT_DEFAULT, parse_timeout, poll_until};
use evenkeel_cluster::health::summary::is_summarized;
use evenkeel_cluster::health::{Assessment, Finding, FindingKind, State};
use serde_json::json;

use crate::commands::view::{cluster_label, fetch_settled_view};

/// For the verdicts of the other gateways. One that hangs must not hold up the command.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
pub struct HealthArgs {
    /// Poll until the cluster is healthy
    #[arg(long)]
    wait_healthy: bool,
    /// Timeout for --wait-healthy, such as 90s or 10m
    #[arg(long = "for", requires = "wait_healthy", value_name = "DURATION", default_value = TIMEOUT_DEFAULT, value_parser = parse_timeout)]
    timeout: Duration,
    /// Also require balanced leaders; exits 11 if only that fails
    #[arg(long)]
    balanced: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: HealthArgs, connection: &Connection) -> Result<(), Failure> {
    let ask = async || assess(connection).await;
    let awaited = |found: &Assessment| {
        objection(&args, found).map(|_| format!("{}: {}", found.state.name(), found.verdict))
    };
    match poll_until(args.wait_healthy.then_some(args.timeout), ask, awaited).await {
        Ok(found) => {
            let label = cluster_label(found.cluster_name.as_deref(), connection);
            args.output.show(|| format!("{}\n{label}", to_text(&found)), || json!(found))?;
            objection(&args, &found).map_or(Ok(()), |objection| Err(ended(&args, objection)))
        }
        Err(failure) if failure.is_transient() => Err(ended(&args, failure)),
        Err(failure) => Err(failure),
    }
}

/// One gateway's verdict, and what only the others can know: how their own requests fare.
pub async fn assess(connection: &Connection) -> Result<Assessment, Failure> {
    let mut found = fetch_settled_view(connection).await?.health;
    if found.healthy {
        for (gateway, theirs) in connection.cluster_api()?.health_of_each(OTHERS_TIMEOUT).await {
            add_failing_requests(&mut found, &gateway, theirs);
        }
    }
    Ok(found)
}

/// Adds another gateway's failing requests to a healthy verdict. The result is degraded and not unhealthy, because
/// the first gateway serves.
fn add_failing_requests(found: &mut Assessment, gateway: &str, theirs: Assessment) {
    for kind in [FindingKind::Overloaded, FindingKind::LimitReached] {
        if found.warnings.iter().all(|warning| warning.kind != kind) {
            let named = |one: &Finding| Finding { what: format!("{gateway}: {}", one.what), ..one.clone() };
            found.warnings.extend(theirs.warnings.iter().filter(|warning| warning.kind == kind).map(named));
        }
    }
    for failing in theirs.problems.into_iter().filter(|problem| problem.kind == FindingKind::RequestsFailing)
    {
        let what = format!("{gateway}: {}", failing.what);
        found.verdict = format!("{what}; {}", found.verdict);
        found.problems.push(Finding { state: State::Degraded, what, ..failing });
        (found.state, found.healthy) = (State::Degraded, false);
    }
}

fn objection(args: &HealthArgs, found: &Assessment) -> Option<Failure> {
    if found.state != State::Healthy {
        let problems: Vec<&str> = found.problems.iter().map(|problem| problem.what.as_str()).collect();
        let message = format!("{}: {}", found.state.name(), problems.join("; "));
        return Some(Failure::new(EXIT_UNHEALTHY, message));
    }
    (args.balanced && !found.balanced)
        .then(|| Failure::new(EXIT_UNBALANCED, format!("not balanced: {}", found.verdict)))
}

fn ended(args: &HealthArgs, objection: Failure) -> Failure {
    match args.wait_healthy {
        true => Failure::timed_out(format!(
            "after {}: {objection}; see `evenkeel status`",
            humantime::format_duration(args.timeout)
        )),
        false => objection,
    }
}

fn to_text(found: &Assessment) -> String {
    let mut text = format!("{}: {}", found.state.name(), found.verdict);
    for problem in &found.problems {
        text.push_str(&format!("\n  {}: {}", problem.what, problem.fix));
    }
    for warning in found.warnings.iter().filter(|warning| !is_summarized(warning)) {
        text.push_str(&format!("\n  warning: {}: {}", warning.what, warning.fix));
    }
    text
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::client::cluster_api::ClusterApi;
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::testing::serve_http;

    use super::*;

    #[test]
    fn a_limit_of_another_gateway_is_shown_with_its_address() {
        let warnings = vec![Finding::warning(FindingKind::LimitReached, "it is full", "add one")];
        let mut found = Assessment::default();
        add_failing_requests(&mut found, "other:9600", Assessment { warnings, ..Assessment::default() });
        assert_eq!(found.warnings[0].what, "other:9600: it is full");
    }

    #[tokio::test]
    async fn requests_that_fail_at_another_gateway_are_not_healthy() {
        let mut gateways = Vec::new();
        for kind in [FindingKind::Unreachable, FindingKind::RequestsFailing] {
            let problems = vec![Finding::new(kind, State::Unhealthy, "it fails", "mend it")];
            let verdict = Json(Assessment { problems, ..Assessment::default() });
            gateways.push(
                serve_http(Router::new().route("/v1/health", get(move || std::future::ready(verdict)))).await,
            );
        }
        let mut found = Assessment {
            state: State::Healthy,
            healthy: true,
            verdict: "balanced".into(),
            ..Assessment::default()
        };
        let api = ClusterApi::new(Http::default(), gateways.clone());
        for (gateway, theirs) in api.health_of_each(Duration::from_secs(60)).await {
            add_failing_requests(&mut found, &gateway, theirs);
        }
        assert!(!found.healthy);
        assert_eq!(
            to_text(&found),
            format!("degraded: {0}: it fails; balanced\n  {0}: it fails: mend it", gateways[1])
        );
    }
}
