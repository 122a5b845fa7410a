//! `evenkeel pre-stop`: run by a supervisor before it restarts a broker, for example as a preStop hook. It
//! waits until the restart is safe, that is, until previously restarted brokers have caught up. The broker
//! transfers its leaderships itself when it stops.
//!
//! The wait is best effort and must not block the stop, so this command never fails and never exceeds its
//! timeout. If no gateway reports the risk, it asks the broker.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::ArgPredicate;
use clap::{ArgMatches, Args};
use evenkeel_admin::GATEWAY_DEFAULT;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::ports::Source;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{parse_timeout, poll_until};
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_settings::environment;
use tokio::time::Instant;

use crate::broker_settings::BrokerSettings;
use crate::commands::kubernetes::removal;

/// Gives up after this long without a response. A restarting gateway is back sooner.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// Timeout for a gateway's response. The gateway polls every broker, for a second at most.
const RISK_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Args, Debug)]
pub struct PreStopArgs {
    /// Node id of the broker that will be stopped
    #[arg(
        long,
        env = "EVENKEEL_CLUSTER_NODE_ID",
        value_name = "NODE_ID",
        required_unless_present = "config"
    )]
    broker: Option<u64>,
    /// That broker's settings, which then supply its node id, its CA, its monitoring port and its embedded gateway
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Timeout of the wait for a safe restart, such as 60s
    #[arg(long, default_value = "60s", value_name = "DURATION", value_parser = parse_timeout)]
    for_at_most: Duration,
    /// The broker's own monitoring port, asked for the restart risk if no gateway responds
    #[arg(
        long,
        value_name = "URL",
        default_value = "http://127.0.0.1:9600",
        default_value_if("ca", ArgPredicate::IsPresent, "https://127.0.0.1:9600")
    )]
    broker_monitoring: String,
    /// In Kubernetes, the StatefulSet of this pod. If it is scaled below this broker, wait until the broker has
    /// been decommissioned; if it is deleted or scaled to zero, do not wait
    #[arg(long, value_name = "NAME")]
    stateful_set: Option<String>,
    /// Timeout of the wait for a decommission
    #[arg(long, default_value = "30m", value_name = "DURATION", value_parser = parse_timeout)]
    decommission_for_at_most: Duration,
}

/// The broker that will be stopped, and where to ask about it.
struct Target {
    node: u64,
    monitoring: String,
    connection: Connection,
}

impl Target {
    fn of(args: &PreStopArgs, connection: &Connection) -> Result<Self, Failure> {
        let mut connection = connection.clone();
        let Some(file) = &args.config else {
            let node =
                args.broker.ok_or_else(|| Failure::usage("name the broker with --broker or --config"))?;
            return Ok(Self { node, monitoring: args.broker_monitoring.clone(), connection });
        };
        let settings: BrokerSettings =
            evenkeel_settings::load(Some(file), environment(), &ArgMatches::default())
                .map_err(|error| Failure::usage(error.to_string()))?;
        let (options, validated, gateway) = settings.validate()?;
        let own_ca = Some(options.tls.ca_file).filter(|file| !file.is_empty());
        let scheme = if own_ca.is_some() { "https" } else { "http" };
        let host = validated.address.host;
        connection.ca = connection.ca.or(own_ca.map(PathBuf::from));
        if connection.api.is_none() && connection.gateway == [GATEWAY_DEFAULT] {
            connection.api = gateway.map(|gateway| format!("{scheme}://{host}:{}", gateway.network.api_port));
            connection.sources.api = Source::Flag;
        }
        let monitoring = format!("{scheme}://{host}:{}", options.network.monitoring_port);
        Ok(Self { node: args.broker.unwrap_or(validated.node.0), monitoring, connection })
    }
}

pub async fn run(args: PreStopArgs, connection: &Connection) -> Result<(), Failure> {
    match (Target::of(&args, connection), &args.stateful_set) {
        (Err(failure), _) => note(format_args!("{failure}; the broker may be stopped anyway")),
        (Ok(target), None) => wait_for_safety(&args, &target).await,
        (Ok(target), Some(set)) => Box::pin(wait_in_pod(&args, set, &target)).await,
    }
    Ok(())
}

async fn wait_in_pod(args: &PreStopArgs, set: &str, target: &Target) {
    if removal::is_restart(set, target.node, args.decommission_for_at_most, &target.connection).await {
        tokio::select! {
            () = wait_for_safety(args, target) => {}
            () = removal::all_stop(set, target.node) => note("all brokers are being stopped"),
        }
    }
}

async fn wait_for_safety(args: &PreStopArgs, target: &Target) {
    let asked = async { until_safe(target, args.for_at_most, &target.connection.cluster_api()?).await };
    let problem = match tokio::time::timeout(args.for_at_most, asked).await {
        Ok(Ok(risk)) if risk.safe => return note(risk.verdict),
        Ok(Ok(risk)) => risk.verdict,
        Ok(Err(failure)) => failure.message,
        Err(_) => format!("not known to be safe after {}", humantime::format_duration(args.for_at_most)),
    };
    note(format_args!("{problem}; the broker may be stopped anyway"));
}

/// Polls until a restart costs neither availability nor durability, or waiting cannot help.
async fn until_safe(target: &Target, timeout: Duration, api: &ClusterApi) -> Result<RestartRisk, Failure> {
    let responded = Cell::new(Instant::now());
    let ask = async || {
        let response = ask_for_risk(target, api).await;
        if response.is_ok() {
            responded.set(Instant::now());
        }
        let is_silent = responded.get().elapsed() > SILENCE_MAX;
        // `poll_until` does not retry a failure with this code.
        response.map_err(|failure| if is_silent { Failure::failed(failure.message) } else { failure })
    };
    let awaited =
        |risk: &RestartRisk| (!risk.safe && !is_permanently_unsafe(risk)).then(|| risk.verdict.clone());
    poll_until(Some(timeout), ask, awaited).await
}

/// Asks a gateway, which may reach brokers that this one cannot. Falls back to the broker itself.
async fn ask_for_risk(target: &Target, api: &ClusterApi) -> Result<RestartRisk, Failure> {
    let failure = match tokio::time::timeout(RISK_TIMEOUT, api.reserve_restart(target.node)).await {
        Ok(Ok((risk, _))) => return Ok(risk),
        Ok(Err(failure)) => failure,
        Err(_) => Failure::unreachable(format!("the gateway does not respond within {RISK_TIMEOUT:?}")),
    };
    match api.restart_risk_of_broker_at(&target.monitoring).await {
        // Another broker may be listening on that port.
        Ok(risk) if risk.node_id == target.node => Ok(risk),
        _ => Err(failure),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use axum::routing::{get, post};
    use axum::{Json, Router};
    use evenkeel_admin::process::free_ports::free_ports;
    use evenkeel_admin::testing::{risk_json, serve_http};
    use serde_json::{Value, json};

    use super::*;

    /// Longer than any of these tests may take.
    const LONG: Duration = Duration::from_secs(3_600);

    fn args(for_at_most: Duration) -> PreStopArgs {
        // A port where nothing listens.
        let broker_monitoring = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        PreStopArgs {
            broker: Some(1),
            config: None,
            for_at_most,
            broker_monitoring,
            stateful_set: None,
            decommission_for_at_most: LONG,
        }
    }

    #[test]
    fn a_brokers_settings_say_whom_to_ask() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = r#"
            cluster = { node_id = 1, brokers = ["0=a.example.net:26501", "1=b.example.net:26501"], replication_factor = 2 }
            network = { host = "0.0.0.0", monitoring_port = 9601 }
            gateway = { enable = true, api_port = 8081 }
            tls = { certificate_file = "broker.crt", key_file = "broker.key", ca_file = "ca.crt" }
            auth = { tokens_file = "tokens" }"#;
        std::fs::write(&file, settings).unwrap();
        let args = PreStopArgs { broker: None, config: Some(file.path().to_owned()), ..args(LONG) };
        let by_default =
            Connection { api: None, gateway: vec![GATEWAY_DEFAULT.into()], ..Connection::to_api("") };
        let Target { node, monitoring, connection } = Target::of(&args, &by_default).unwrap();
        assert_eq!((node, monitoring.as_str()), (1, "https://b.example.net:9601"));
        assert_eq!(
            (connection.api(), connection.ca),
            ("https://b.example.net:8081".into(), Some("ca.crt".into()))
        );
        let named = Connection { gateway: vec!["g.example.net:26500".into()], ..by_default };
        assert_eq!(Target::of(&args, &named).unwrap().connection.api(), "https://g.example.net:8080");
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_gateway_does_not_block_the_stop() {
        let port = free_ports(1).unwrap()[0];
        let connection = Connection::to_api(format!("http://127.0.0.1:{port}"));
        let began = Instant::now();
        run(args(LONG), &connection).await.unwrap();
        assert!((SILENCE_MAX..LONG).contains(&began.elapsed()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_gateway_does_not_exceed_the_timeout() {
        // It accepts connections and never responds.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = Connection::to_api(format!("http://{}", silent.local_addr().unwrap()));
        let began = tokio::time::Instant::now();
        run(args(Duration::from_millis(200)), &connection).await.unwrap();
        assert!(began.elapsed() < RISK_TIMEOUT);
    }

    /// The response about broker 1, which leads a partition with this reason against a restart.
    fn risk(reason: Option<&str>) -> Value {
        let verdict = if reason.is_none() { "safe" } else { "not safe" };
        risk_json(json!({"nodeId": 1, "safe": reason.is_none(), "recovered": true, "verdict": verdict,
               "partitions": [{"partitionId": 1, "leads": true, "reason": reason}]}))
    }

    /// How many times the risk was asked for, if these are the responses in turn, the last one repeated.
    async fn asked(responses: &'static [Option<&'static str>], for_at_most: Duration) -> usize {
        let (count, others) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let (counted, other) = (Arc::clone(&count), Arc::clone(&others));
        let response = move || {
            let turn = counted.fetch_add(1, Relaxed);
            std::future::ready(Json(risk(responses[turn.min(responses.len() - 1)])))
        };
        let refuse = move || {
            other.fetch_add(1, Relaxed);
            std::future::ready(axum::http::StatusCode::NOT_FOUND)
        };
        let routes =
            Router::new().route("/cluster/v2/brokers/1/restart-risk", post(response)).fallback(refuse);
        run(args(for_at_most), &Connection::to_api(serve_http(routes).await)).await.unwrap();
        assert_eq!(others.load(Relaxed), 0, "nothing else is asked of the cluster, least of all a drain");
        count.load(Relaxed)
    }

    #[tokio::test]
    async fn waits_until_the_restart_is_safe() {
        assert_eq!(asked(&[Some("OTHERS_LAG"), Some("NO_MAJORITY"), None], LONG).await, 3);
    }

    #[tokio::test]
    async fn unsafe_restart_waits_at_most_the_timeout() {
        assert!(asked(&[Some("OTHERS_LAG")], Duration::from_secs(1)).await >= 1);
        for hopeless in [&[Some("TWO_REPLICAS")], &[Some("ONLY_REPLICA")]] {
            assert_eq!(asked(hopeless, LONG).await, 1);
        }
    }

    #[tokio::test]
    async fn falls_back_to_the_right_broker() {
        let gone = Connection::to_api(format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]));
        for (responses, known) in [(1, true), (2, false)] {
            let respond = move || {
                let mut risk = risk(Some("OTHERS_LAG"));
                risk["nodeId"] = responses.into();
                std::future::ready(Json(risk))
            };
            let broker = serve_http(Router::new().route("/actuator/restart-risk", get(respond))).await;
            let args = PreStopArgs { broker_monitoring: broker, ..args(LONG) };
            let risk = ask_for_risk(&Target::of(&args, &gone).unwrap(), &gone.cluster_api().unwrap()).await;
            assert_eq!(risk.is_ok(), known, "{risk:?}");
        }
    }
}
