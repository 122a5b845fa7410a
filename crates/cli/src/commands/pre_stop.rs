//! `evenkeel pre-stop`: for a supervisor to run before it stops a broker that is to come back, for example as
//! a preStop hook. It waits until the restart is safe, that is, until brokers that were restarted before have
//! caught up. The broker itself hands over what it leads once it is told to stop.
//!
//! All of this is a courtesy, and must not keep a broker from being stopped. So this command never fails, and
//! takes no longer than it was given. If no gateway reports the risk, the broker itself is asked.

use std::cell::Cell;
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use tokio::time::Instant;

use crate::cluster::cluster_api::{ClusterApi, RestartRisk};
use crate::cluster::connection::Connection;
use crate::commands::waiting::{patience, until};
use crate::output::outcome::{Failure, note};

/// After this long without an answer, the command assumes that nobody is there. A gateway that restarts is
/// back sooner.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// How long a gateway may take to report the risk. It asks every broker, for a second at most.
const RISK_TIMEOUT: Duration = Duration::from_secs(3);
/// Reasons that waiting does not change: the API's names for a group with one replica, and for one with two.
const ONLY_REPLICA: &str = "ONLY_REPLICA";
const TWO_REPLICAS: &str = "TWO_REPLICAS";

#[derive(Args, Debug)]
pub struct PreStopArgs {
    /// Node id of the broker that will be stopped
    #[arg(long, env = "EVENKEEL_CLUSTER_NODE_ID", value_name = "NODE_ID")]
    broker: u64,
    /// How long the whole command may take, such as 60s
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = patience)]
    for_at_most: Duration,
    /// Monitoring port of the broker itself, asked for the restart risk where no gateway answers
    #[arg(
        long,
        value_name = "URL",
        default_value = "http://127.0.0.1:9600",
        default_value_if("ca", ArgPredicate::IsPresent, "https://127.0.0.1:9600")
    )]
    broker_monitoring: String,
}

pub async fn run(args: PreStopArgs, connection: &Connection) -> Result<(), Failure> {
    let asked = async { until_safe(&args, &connection.cluster_api()?).await };
    let against = match tokio::time::timeout(args.for_at_most, asked).await {
        Ok(Ok(risk)) if risk.safe => {
            note(risk.verdict);
            return Ok(());
        }
        Ok(Ok(risk)) => risk.verdict,
        Ok(Err(failure)) => failure.message,
        Err(_) => format!("not known to be safe after {}", humantime::format_duration(args.for_at_most)),
    };
    note(format_args!("{against}; the broker may be stopped all the same"));
    Ok(())
}

/// Asks until a restart costs neither availability nor durability, or waiting does not change that.
async fn until_safe(args: &PreStopArgs, api: &ClusterApi) -> Result<RestartRisk, Failure> {
    let answered = Cell::new(Instant::now());
    let ask = async || {
        let answer = ask_for_risk(args, api).await;
        if answer.is_ok() {
            answered.set(Instant::now());
        }
        let is_silent = answered.get().elapsed() > SILENCE_MAX;
        // `until` does not ask again after a failure of this kind.
        answer.map_err(|failure| if is_silent { Failure::new(1, failure.message) } else { failure })
    };
    let awaited =
        |risk: &RestartRisk| (!risk.safe && !nothing_to_wait_for(risk)).then(|| risk.verdict.clone());
    until(Some(args.for_at_most), ask, awaited).await
}

/// Asks a gateway, which may know of brokers that this one cannot hear, or otherwise the broker itself.
async fn ask_for_risk(args: &PreStopArgs, api: &ClusterApi) -> Result<RestartRisk, Failure> {
    let failure = match tokio::time::timeout(RISK_TIMEOUT, api.turn_to_restart(args.broker)).await {
        Ok(Ok((risk, _))) => return Ok(risk),
        Ok(Err(failure)) => failure,
        Err(_) => Failure::unreachable(format!("the gateway does not answer within {RISK_TIMEOUT:?}")),
    };
    match api.restart_risk_of_broker_at(&args.broker_monitoring).await {
        // The broker at that port may be another one than the one that is stopped.
        Ok(risk) if risk.node_id == args.broker => Ok(risk),
        _ => Err(failure),
    }
}

/// Whether every partition that makes the restart unsafe would still do so tomorrow.
pub fn nothing_to_wait_for(risk: &RestartRisk) -> bool {
    let mut reasons = risk.partitions.iter().filter_map(|group| group.reason.as_deref()).peekable();
    reasons.peek().is_some() && reasons.all(|reason| matches!(reason, ONLY_REPLICA | TWO_REPLICAS))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::fake_gateway::serve_http;
    use crate::processes::free_ports::free_ports;

    /// Longer than any of these tests may take.
    const LONG: Duration = Duration::from_secs(3_600);

    fn args(for_at_most: Duration) -> PreStopArgs {
        // A port where nothing listens.
        let broker_monitoring = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        PreStopArgs { broker: 1, for_at_most, broker_monitoring }
    }

    #[tokio::test(start_paused = true)]
    async fn a_gateway_that_is_away_does_not_keep_the_broker_from_stopping() {
        let port = free_ports(1).unwrap()[0];
        let connection = Connection::to_api(format!("http://127.0.0.1:{port}"));
        let began = Instant::now();
        run(args(LONG), &connection).await.unwrap();
        assert!((SILENCE_MAX..LONG).contains(&began.elapsed()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_gateway_that_never_answers_takes_no_longer_than_given() {
        // It accepts connections and never answers.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = Connection::to_api(format!("http://{}", silent.local_addr().unwrap()));
        let began = tokio::time::Instant::now();
        run(args(Duration::from_millis(200)), &connection).await.unwrap();
        assert!(began.elapsed() < RISK_TIMEOUT);
    }

    /// The answer about broker 1, which leads a partition with this reason against a restart.
    fn risk(reason: Option<&str>) -> Value {
        let verdict = if reason.is_none() { "safe" } else { "not safe" };
        json!({"nodeId": 1, "safe": reason.is_none(), "recovered": true, "verdict": verdict,
               "partitions": [{"partitionId": 1, "leads": true, "reason": reason}]})
    }

    /// How many times the risk was asked for, if these are the answers in turn, the last one repeated.
    async fn asked(answers: &'static [Option<&'static str>], for_at_most: Duration) -> usize {
        let (count, others) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (counted, other) = (Arc::clone(&count), Arc::clone(&others));
        let answer = move || {
            let turn = counted.fetch_add(1, Relaxed);
            std::future::ready(Json(risk(answers[turn.min(answers.len() - 1)])))
        };
        let refuse = move || {
            other.fetch_add(1, Relaxed);
            std::future::ready(axum::http::StatusCode::NOT_FOUND)
        };
        let routes = Router::new().route("/cluster/v2/brokers/1/restart-risk", get(answer)).fallback(refuse);
        run(args(for_at_most), &Connection::to_api(serve_http(routes).await)).await.unwrap();
        assert_eq!(others.load(Relaxed), 0, "nothing else is asked of the cluster, least of all a drain");
        count.load(Relaxed)
    }

    #[tokio::test]
    async fn the_restart_waits_until_it_is_safe() {
        assert_eq!(asked(&[Some("OTHERS_LAG"), Some("NO_MAJORITY"), None], LONG).await, 3);
    }

    #[tokio::test]
    async fn a_restart_that_is_never_safe_is_waited_for_no_longer_than_given_and_not_at_all_without_hope() {
        assert!(asked(&[Some("OTHERS_LAG")], Duration::from_secs(1)).await >= 1);
        for hopeless in [&[Some("TWO_REPLICAS")], &[Some("ONLY_REPLICA")]] {
            assert_eq!(asked(hopeless, LONG).await, 1);
        }
    }

    #[tokio::test]
    async fn without_a_gateway_the_broker_itself_is_asked_unless_another_one_answers() {
        let gone = Connection::to_api(format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]));
        for (answers, known) in [(1, true), (2, false)] {
            let told = move || {
                let mut risk = risk(Some("OTHERS_LAG"));
                risk["nodeId"] = answers.into();
                std::future::ready(Json(risk))
            };
            let broker = serve_http(Router::new().route("/actuator/restart-risk", get(told))).await;
            let args = PreStopArgs { broker_monitoring: broker, ..args(LONG) };
            let risk = ask_for_risk(&args, &gone.cluster_api().unwrap()).await;
            assert_eq!(risk.is_ok(), known, "{risk:?}");
        }
    }
}
