//! `evenkeel top`: a live view of the brokers, the hottest partitions and keys, the busiest callers and a gateway's request rates.

mod hottest;
mod traffic;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::http::{Http, join};
use evenkeel_admin::client::metrics_text::samples;
use evenkeel_admin::client::ports::Port;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, parse_interval, with_timeout};
use evenkeel_api::traffic::Traffic;
use evenkeel_cluster::health::queries::max_lag;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::hottest::Loads;
use crate::commands::live::{Frame, repeat};
use crate::commands::view::{ClusterView, fetch_view_with};

/// Completed requests, by call and outcome.
const REQUESTS: &str = "evenkeel_gateway_requests_total";
/// Requests that wait for a leader.
const PARKED: &str = "evenkeel_gateway_parked_requests";
/// Identifies the process that the counters belong to.
const STARTED: &str = "process_start_time_seconds";

#[derive(Args, Debug)]
pub struct TopArgs {
    /// Refresh interval
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
    /// Show it once, with rates over one interval
    #[arg(long)]
    once: bool,
    /// How many partitions, keys and callers to show, by their load over the last 30 s
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    partitions: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: TopArgs, connection: &Connection) -> Result<(), Failure> {
    // Behind a load balancer, another connection may lead to another gateway.
    let (http, before) = (connection.http()?, Mutex::new(None));
    if args.once {
        *before.lock() = scrape(connection, &http).await.ok();
        tokio::time::sleep(args.interval).await;
        let Frame { text, data } = frame(connection, &http, &before, args.partitions).await?;
        return args.output.show(|| text, || data);
    }
    repeat(args.output, args.interval, || frame(connection, &http, &before, args.partitions)).await
}

/// One scrape of a gateway's counters.
struct Scrape {
    at: Instant,
    started: Option<f64>,
    requests: BTreeMap<String, f64>,
    parked: f64,
}

/// Requests per second by label (from the second scrape on) and requests waiting for a leader; or why they
/// are unknown.
type Requests = Result<(Option<BTreeMap<String, f64>>, f64), String>;

/// Scrapes the gateway's counters. An error is only a message, since the rest of the frame is still useful.
async fn scrape(connection: &Connection, http: &Http) -> Result<Scrape, String> {
    let base = connection.locate(Port::Monitoring).await;
    let url =
        join(&base.map_err(|failure| format!("{failure}; no rates are shown"))?, "/actuator/prometheus");
    let problem = match with_timeout(EXTRAS_TIMEOUT, http.get(&url)).await {
        Ok(response) if response.status.is_success() => return Ok(parse_scrape(&response.text())),
        Ok(response) => format!("{url} returned {}", response.status),
        Err(failure) => failure.message,
    };
    Err(format!("{problem}: no rates are shown; see --monitoring"))
}

fn parse_scrape(text: &str) -> Scrape {
    let mut requests = BTreeMap::new();
    for sample in samples(text, REQUESTS) {
        let labels: Vec<&str> = sample.labels.iter().map(|(_, value)| value.as_str()).collect();
        *requests.entry(labels.join(" ")).or_default() += sample.value;
    }
    let parked = samples(text, PARKED).iter().map(|sample| sample.value).sum();
    let started = samples(text, STARTED).first().map(|sample| sample.value);
    Scrape { at: Instant::now(), started, requests, parked }
}

/// Requests per second by label; `None` if the scrapes are from different processes.
fn rates(before: &Scrape, now: &Scrape) -> Option<BTreeMap<String, f64>> {
    if before.started != now.started {
        return None;
    }
    let seconds = now.at.saturating_duration_since(before.at).as_secs_f64();
    let rate = |(name, count): (&String, &f64)| {
        let grown = count - before.requests.get(name).unwrap_or(&0.0);
        (name.clone(), if seconds > 0.0 { grown / seconds } else { 0.0 })
    };
    Some(now.requests.iter().map(rate).collect())
}

async fn frame(
    connection: &Connection,
    http: &Http,
    before: &Mutex<Option<Scrape>>,
    hottest: usize,
) -> Result<Frame, Failure> {
    let api = connection.cluster_api()?;
    let extras = futures::future::join3(
        scrape(connection, http),
        with_timeout(EXTRAS_TIMEOUT, api.partitions()),
        with_timeout(EXTRAS_TIMEOUT, api.traffic()),
    );
    let (view, (now, partitions, traffic)) = fetch_view_with(connection, Box::pin(extras)).await?;
    let loads = partitions.map(Loads::new).map_err(|failure| format!("{failure}: no load is shown"));
    let traffic = traffic.map_err(|failure| format!("{failure}: no keys or callers are shown"));
    let requests = now.map(|now| {
        let mut before = before.lock();
        let rates = before.as_ref().and_then(|before| rates(before, &now));
        (rates, before.insert(now).parked)
    });
    let shown = Shown { view, requests, loads, traffic, hottest };
    Ok(Frame { text: to_text(&shown), data: to_json(&shown) })
}

/// Everything in one frame.
struct Shown {
    view: ClusterView,
    requests: Requests,
    /// Or why they are unknown.
    loads: Result<Loads, String>,
    /// Or why it is unknown.
    traffic: Result<Traffic, String>,
    /// How many partitions, keys and callers to show.
    hottest: usize,
}

/// How many replicas a broker has, and the lag of the one that is furthest behind, if that is known.
fn of_broker(view: &ClusterView, node: u64) -> (usize, Option<u64>) {
    let broker = view.topology.brokers.iter().find(|broker| broker.node_id == node);
    let replicas = || broker.iter().flat_map(|broker| &broker.replicas);
    (replicas().count(), max_lag(replicas().map(|replica| replica.lag_bytes)))
}

/// The broker's state as named in the JSON output.
fn state(view: &ClusterView, node: u64) -> &'static str {
    let broker = view.topology.brokers.iter().find(|broker| broker.node_id == node);
    match broker {
        None => "unknown",
        Some(broker) if !broker.reachable => "away",
        Some(broker) if broker.draining => "stopping",
        Some(broker) if broker.drained => "drained",
        Some(_) => "up",
    }
}

fn to_text(Shown { view, requests, loads, traffic, hottest }: &Shown) -> String {
    let mut brokers = table(["broker", "state", "leads", "replicas", "max lag bytes", "work/s"]);
    for (node, led) in &view.health.leaders {
        let (replicas, lag) = of_broker(view, *node);
        let work = loads.as_ref().ok().and_then(|loads| loads.work_of(*node));
        brokers.add_row([
            node.to_string(),
            state(view, *node).replace("away", "down"),
            led.to_string(),
            replicas.to_string(),
            lag.map_or_else(|| "?".to_owned(), |lag| lag.to_string()),
            work.map_or_else(|| "?".to_owned(), |work| format!("{work:.0}")),
        ]);
    }
    right_align(&mut brokers, &[0, 2, 3, 4, 5]);
    let mut text = format!("{}: {}\n{brokers}", view.health.state.name(), view.health.verdict);
    let parts = [
        loads.as_ref().map(|loads| loads.to_text(*hottest)),
        traffic.as_ref().map(|traffic| traffic::to_text(traffic, *hottest)),
    ];
    for part in parts.into_iter().filter_map(|part| part.unwrap_or_else(|problem| Some(problem.clone()))) {
        text.push_str(&format!("\n{part}"));
    }
    let (rates, parked) = match requests {
        Ok(requests) => requests,
        Err(problem) => return format!("{text}\n{problem}"),
    };
    let busy: Vec<(&String, &f64)> = rates.iter().flatten().filter(|(_, rate)| **rate > 0.0).collect();
    if !busy.is_empty() {
        let mut requests = table(["requests at this gateway", "per second"]);
        for (name, rate) in busy {
            requests.add_row([name.clone(), format!("{rate:.1}")]);
        }
        right_align(&mut requests, &[1]);
        text.push_str(&format!("\n{requests}"));
    }
    text.push_str(&format!("\n{parked} requests wait for a leader"));
    text
}

fn to_json(Shown { view, requests, loads, traffic, hottest }: &Shown) -> Value {
    let brokers = view.health.leaders.iter().map(|(node, led)| {
        let (replicas, lag) = of_broker(view, *node);
        json!({
            "nodeId": node, "state": state(view, *node), "leaders": led, "replicas": replicas, "lagBytesMax": lag,
            "work": loads.as_ref().ok().and_then(|loads| loads.work_of(*node)),
        })
    });
    json!({
        "state": view.health.state.name(),
        "verdict": view.health.verdict,
        "brokers": brokers.collect::<Vec<_>>(),
        "hottestPartitions": loads.as_ref().ok().map(|loads| loads.to_json(*hottest)),
        "traffic": traffic.as_ref().ok(),
        "requestsPerSecond": requests.as_ref().ok().and_then(|(rates, _)| rates.as_ref()),
        "parkedRequests": requests.as_ref().ok().map(|(_, parked)| parked),
        "problem": requests.as_ref().err().or(loads.as_ref().err()).or(traffic.as_ref().err()),
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::Router;
    use axum::extract::ConnectInfo;
    use axum::routing::get;
    use evenkeel_admin::process::free_ports::free_ports;
    use evenkeel_admin::testing::{FakeGateway, serve_http, topology};
    use evenkeel_cluster::health::summary::Intent;

    use super::*;

    fn at(seconds: u64, began: Instant, text: &str) -> Scrape {
        Scrape { at: began + Duration::from_secs(seconds), ..parse_scrape(text) }
    }

    #[test]
    fn rates_need_two_scrapes_of_one_process() {
        let began = Instant::now();
        let metrics = |started: u32, count: u32| {
            format!("{STARTED} {started}\n{REQUESTS}{{call=\"Put\",outcome=\"ok\"}} {count}\n{PARKED} 2\n")
        };
        let (first, later) = (at(0, began, &metrics(7, 10)), at(2, began, &metrics(7, 30)));
        assert_eq!(rates(&first, &later), Some([("Put ok".to_owned(), 10.0)].into()));
        assert_eq!(later.parked, 2.0);
        for count in [4, 1_000_000] {
            let other = at(4, began, &metrics(8, count));
            assert_eq!(rates(&later, &other), None, "{count}");
        }
    }

    #[test]
    fn unknown_lag_makes_the_brokers_lag_unknown() {
        let mut view = ClusterView::new(topology(&[Some(0), Some(0)]), Intent::default());
        assert_eq!(of_broker(&view, 1), (2, Some(1_000)));
        view.topology.brokers[1].replicas[0].lag_bytes = None;
        assert_eq!(of_broker(&view, 1), (2, None));
    }

    #[tokio::test]
    async fn frame_explains_missing_rates() {
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let gateway = vec![FakeGateway::default().serve().await];
        let monitoring = Some(nobody.clone());
        let connection = Connection { gateway, monitoring, ..Connection::to_api(nobody) };
        let http = connection.http().unwrap();
        let Frame { text, data } = frame(&connection, &http, &Mutex::new(None), 5).await.unwrap();
        assert!(text.ends_with("no rates are shown; see --monitoring"), "{text}");
        assert!(data["requestsPerSecond"].is_null() && data["problem"].is_string(), "{data}");
        assert!(text.contains("no load is shown") && data["hottestPartitions"].is_null(), "{text}");
        assert!(text.contains("no keys or callers are shown") && data["traffic"].is_null(), "{text}");
    }

    #[tokio::test]
    async fn scrapes_reuse_their_connection() {
        // Each connection leads to another gateway.
        let gateway = |ConnectInfo(peer): ConnectInfo<SocketAddr>| async move {
            format!("{STARTED} {}\n", peer.port())
        };
        let monitoring = serve_http(Router::new().route("/actuator/prometheus", get(gateway))).await;
        let connection = Connection { monitoring: Some(monitoring), ..Connection::to_api("") };
        let http = connection.http().unwrap();
        let mut asked = Vec::new();
        for _ in 0..20 {
            asked.push(scrape(&connection, &http).await.unwrap().started.unwrap());
        }
        asked.dedup();
        assert!(asked.len() < 20, "{asked:?}");
    }
}
