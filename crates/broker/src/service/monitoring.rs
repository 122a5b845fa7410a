//! The broker's monitoring port: metrics and health.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v1::{Health as ReplicaHealth, Role as ReplicaRole};
use evenkeel_raft_storage::DataDirectory;
use evenkeel_server::embedded_gateway::{self, EmbeddedGateway};
use evenkeel_server::http::{
    self, Health, HostNames, IntentPolicy, LONG_BODIES_BYTES_MAX, actuator_links, problem, with_errors,
    with_intent_check,
};
use evenkeel_server::supervision::Progress;
use evenkeel_transport::{Need, Role, Security};
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::running::{Running, starting};
use crate::metric_definitions;
use crate::restart_risk::own_restart_risk;
use crate::stop::Stop;
use crate::transfer::pauses;

const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
const METRICS_PATHS: [&str; 2] = ["/actuator/prometheus", "/metrics"];
/// The paths below `/actuator`.
const ACTUATOR: [&str; 6] =
    ["health", "prometheus", "partitions", "restart-risk", "exporting/pause", "exporting/resume"];

#[derive(Clone)]
struct Monitoring {
    /// Set once the replicas run.
    running: Arc<OnceLock<Running>>,
    data: Arc<DataDirectory>,
    prometheus: PrometheusHandle,
    progress: Progress,
    lag_bytes_max: u64,
    /// Whether every replica has caught up at least once since this start.
    recovered: Arc<AtomicBool>,
    embedded: Option<EmbeddedGateway>,
}

/// Where the monitoring port listens, and for whom.
pub struct Port {
    pub listener: TcpListener,
    pub names: HostNames,
    pub security: Security,
    pub embedded: Option<EmbeddedGateway>,
}

/// The monitoring port. It serves until it is dropped or stopped.
pub struct MonitoringPort {
    pub prometheus: PrometheusHandle,
    running: Arc<OnceLock<Running>>,
    server: JoinSet<()>,
    stop: CancellationToken,
}

impl MonitoringPort {
    /// Starts serving. Until the replicas run, it reports only that the broker is starting.
    pub fn serve(
        Port { listener, names, security, embedded }: Port,
        data: Arc<DataDirectory>,
        prometheus: PrometheusHandle,
        progress: Progress,
        lag_bytes_max: u64,
    ) -> Self {
        let (running, stop) = (Arc::<OnceLock<_>>::default(), CancellationToken::new());
        let state = Monitoring {
            running: running.clone(),
            data,
            prometheus: prometheus.clone(),
            progress,
            lag_bytes_max,
            recovered: Arc::default(),
            embedded: embedded.clone(),
        };
        let endpoints: Vec<&str> =
            embedded.iter().flat_map(|_| embedded_gateway::ENDPOINTS).chain(ACTUATOR).collect();
        let routes = Router::new()
            .route("/actuator", get(async move || actuator_links(&endpoints)))
            .route("/actuator/prometheus", get(metrics))
            .route("/metrics", get(metrics))
            .route("/actuator/restart-risk", get(restart_risk))
            .route("/actuator/health", get(health))
            .route("/actuator/health/liveness", get(liveness))
            .route("/actuator/health/readiness", get(readiness))
            .route("/actuator/health/startup", get(startup));
        let routes = routes.merge(super::exporting::routes(running.clone()));
        let routes = with_errors(with_intent_check(routes, IntentPolicy::default()), error).with_state(state);
        let routes = match embedded {
            Some(embedded) => embedded.before(routes),
            None => routes,
        };
        let mut server = JoinSet::new();
        let stopped = stop.clone().cancelled_owned();
        server.spawn(http::serve(listener, names, security, need, LONG_BODIES_BYTES_MAX, routes, stopped));
        Self { prometheus, running, server, stop }
    }

    /// From now on it reports on the replicas, which are running.
    pub fn show(&self, running: Running) {
        // Only the first call counts, and there is only one.
        let _ = self.running.set(running);
    }

    /// Serves until `stop`, or until the server fails.
    pub async fn until(mut self, mut stop: Stop) {
        tokio::select! {
            () = stop.requested() => self.stop.cancel(),
            // It can only fail by a panic, which has been reported.
            _ = self.server.join_next() => return,
        }
        let _ = self.server.join_next().await;
    }
}

/// Probes have no credentials, and health reveals nothing worth hiding.
fn need(method: &Method, path: &str) -> Need {
    match *method {
        Method::GET | Method::HEAD if path.starts_with("/actuator/health") => Need::Nothing,
        Method::GET | Method::HEAD if METRICS_PATHS.contains(&path) => Need::Role(Role::Metrics),
        Method::GET | Method::HEAD => Need::Role(Role::Read),
        _ => Need::Role(Role::Operate),
    }
}

/// Drains the histograms' queues, which grow between scrapes. With a thousand partitions that takes up to 10
/// ms, too long for a worker thread.
pub async fn run_upkeep(prometheus: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        let prometheus = prometheus.clone();
        // It can only fail by a panic, which has been reported.
        let _ = tokio::task::spawn_blocking(move || prometheus.run_upkeep()).await;
    }
}

async fn metrics(State(state): State<Monitoring>, uri: Uri) -> Response {
    // Not on a worker thread: a thousand partitions make megabytes of text in a tenth of a second, and the
    // disk may hang.
    match tokio::task::spawn_blocking(move || state.scrape()).await {
        Ok(text) => {
            ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
        }
        Err(failed) => problem(StatusCode::INTERNAL_SERVER_ERROR, &uri, format!("no metrics: {failed}")),
    }
}

impl Monitoring {
    /// Renders all metrics. Slow.
    fn scrape(&self) -> String {
        let mut lag = String::new();
        if let Some(running) = self.running.get() {
            lag = running.status.refresh_gauges();
            running.exporting.refresh_gauges(running.status.registry().iter());
        }
        // If the disk's space cannot be read, it is reported as unknown.
        metric_definitions::set_disk_gauges(self.data.disk_space().ok());
        self.prometheus.run_upkeep();
        let mut text = self.prometheus.render();
        if let Some(running) = self.running.get() {
            text = running.status.without_removed(text);
            let partitions_count = running.status.map().partitions_count();
            text += &pauses::render(running.status.registry().iter(), partitions_count);
        }
        text.push_str(&lag);
        text.extend(self.embedded.iter().map(EmbeddedGateway::metrics));
        text + &evenkeel_server::process_metrics::render("broker", env!("CARGO_PKG_VERSION"))
    }
}

/// Responds with 200 whether or not a restart is safe. The body's `safe` says which.
async fn restart_risk(State(state): State<Monitoring>, uri: Uri) -> Response {
    let Some(Running { status, .. }) = state.running.get() else { return starting(&uri) };
    match own_restart_risk(status, state.lag_bytes_max).await {
        Ok(risk) => axum::Json(risk).into_response(),
        Err(unknown) => problem(StatusCode::SERVICE_UNAVAILABLE, &uri, unknown.to_string()),
    }
}

/// This broker's own health: none of it depends on a quorum.
async fn health(State(state): State<Monitoring>) -> Health {
    let health = state.with_lifecycle(state.with_log(state.with_progress(Health::root())));
    state.with_replicas(health, "replicas", |dead, _| dead == 0)
}

/// Whether this process makes progress: if not, only a restart helps.
async fn liveness(State(state): State<Monitoring>) -> Health {
    state.with_progress(Health::group())
}

/// Whether each replica can serve or knows its leader, and has caught up since the start. So a rolling
/// restart waits until this broker is back in every partition.
async fn readiness(State(state): State<Monitoring>) -> Health {
    let recovered = state.has_recovered().await;
    let health = state.with_lifecycle(state.with_log(Health::group()));
    let health = state.with_replicas(health, "partitions", |dead, leaderless| dead + leaderless == 0);
    let awaited = state.running.get().map(|running| running.bootstrap.awaited()).unwrap_or_default();
    // A broker that joins is ready once an operator can add it.
    let settled = state.running.get().is_some_and(|running| {
        running.handshake_settled.load(Ordering::Relaxed)
            && running.status.map().brokers.contains_key(&state.data.node_id())
    });
    let health = health.with("handshake", settled, json!({ "settled": settled }));
    health.with("recovery", recovered, json!({ "caughtUp": recovered, "awaitedBrokers": awaited }))
}

/// Whether the WAL is replayed.
async fn startup(State(state): State<Monitoring>) -> Health {
    state.with_log(Health::group())
}

impl Monitoring {
    /// Asks the other brokers until this one has caught up once. Later lag comes from load, not from the
    /// restart.
    async fn has_recovered(&self) -> bool {
        let Some(Running { status, .. }) = self.running.get() else { return false };
        if !self.recovered.load(Ordering::Relaxed) {
            let risk = own_restart_risk(status, self.lag_bytes_max).await;
            self.recovered.fetch_or(risk.is_ok_and(|risk| risk.recovered), Ordering::Relaxed);
        }
        self.recovered.load(Ordering::Relaxed)
    }

    fn with_progress(&self, health: Health) -> Health {
        let silence = self.progress.silence();
        health.with("progress", self.progress.is_alive(), json!({ "secondsSinceBeat": silence.as_secs() }))
    }

    fn with_log(&self, health: Health) -> Health {
        let replayed = self.progress.has_started();
        health.with("log", replayed, json!({ "replayed": replayed }))
    }

    fn with_lifecycle(&self, health: Health) -> Health {
        let stopping =
            self.running.get().is_some_and(|running| running.status.subscribe().borrow().head.draining);
        let health = health.with("lifecycle", !stopping, json!({ "stopping": stopping }));
        match &self.embedded {
            Some(embedded) => health.with("gateway", embedded.is_ready(), json!({})),
            None => health,
        }
    }

    /// How many replicas there are, how many have stopped, and how many know no leader.
    fn replicas(&self) -> (usize, usize, usize) {
        let Some(running) = self.running.get() else { return (0, 0, 0) };
        let status = running.status.subscribe().borrow().clone();
        // A replica that is being added or removed serves nobody.
        let (map, me) = (running.status.map(), self.data.node_id());
        let stays = |partition| {
            map.group(PartitionId(partition)).is_some_and(|group| {
                [Some(&group.replicas), group.target.as_ref()]
                    .into_iter()
                    .flatten()
                    .all(|set| set.iter().any(|placed| placed.node == me))
            })
        };
        // A leader that takes no writes still serves reads.
        let others =
            || status.replicas().filter(|r| r.role() != ReplicaRole::Leader && stays(r.partition_id));
        let with = |wanted: ReplicaHealth| others().filter(move |r| r.health() == wanted);
        // No request needs a waiting child. All brokers would otherwise be unready during its first election.
        let leaderless = with(ReplicaHealth::Unhealthy)
            .filter(|r| r.split.as_ref().is_none_or(|split| !split.is_waiting()));
        (status.replicas().count(), with(ReplicaHealth::Dead).count(), leaderless.count())
    }

    /// Adds these counts as a component. `is_up` takes the numbers of stopped and of leaderless replicas.
    fn with_replicas(&self, health: Health, name: &'static str, is_up: fn(usize, usize) -> bool) -> Health {
        let (total, dead, leaderless) = self.replicas();
        let details = json!({ "total": total, "dead": dead, "withoutLeader": leaderless });
        health.with(name, is_up(dead, leaderless), details)
    }
}

/// Points callers of gateway-only routes to the gateway.
fn error(status: StatusCode, uri: &Uri, detail: String) -> Response {
    let detail = match status {
        StatusCode::NOT_FOUND => format!(
            "{detail}: GET /actuator lists what a broker serves here; rebalance at the gateway's monitoring port"
        ),
        _ => detail,
    };
    problem(status, uri, detail)
}
