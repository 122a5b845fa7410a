//! The monitoring port: health, metrics and Zeebe's rebalance.
//!
//! Liveness depends only on whether this process makes progress. If the cluster is unreachable the gateway is
//! not ready, but a restart would not help.

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use evenkeel_api::actuator::{self, Links};
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_controller::runs::NotStarted;
use evenkeel_server::http::{Health, actuator_links};
use serde_json::json;

use super::errors::UNAVAILABLE;
use super::operation::{MONITORING, Operation, Port, get, get_on_brokers, one_of, post, string};
use super::rebalance::{status_of, with_status};
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use crate::{metric_definitions, zeebe_balance};

pub(super) const REBALANCE_PATH: &str = "/actuator/rebalance";
/// The endpoints below `/actuator`.
const ENDPOINTS: [&str; 6] =
    ["health", "prometheus", "rebalance", "cluster", "exporting/pause", "exporting/resume"];
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) fn operations() -> Vec<Operation> {
    let metrics = |path, id| {
        get(path, prometheus)
            .under(Rules::METRICS)
            .on(MONITORING)
            .named(id, "Metrics for Prometheus")
            .text("text/plain", "Version 0.0.4 of the text format")
    };
    let probe = |operation: Operation| {
        operation.on(MONITORING).json::<actuator::Health>(200, "UP").json::<actuator::Health>(503, "DOWN")
    };
    vec![
        get("/actuator", async || actuator_links(&ENDPOINTS))
            .under(Rules::UNTRACED)
            .on(MONITORING)
            .named("actuator", "The actuator's endpoints")
            .json::<Links>(200, "A link to each"),
        post(REBALANCE_PATH, rebalance, Rules::audited("rebalance"))
            .on(&[Port::GatewayMonitoring])
            .named("actuatorRebalance", "Starts a rebalance with the defaults, as Zeebe does")
            .response(200, "Always, without a body")
            .response_header(
                "Rebalance-Status",
                one_of(&["started", "running", "noop", "refused"]),
                "The outcome",
            )
            .response_header("Location", string(), "The rebalance, if there is one"),
        metrics("/actuator/prometheus", "prometheus"),
        metrics("/metrics", "metrics"),
        probe(get("/actuator/health", health).under(Rules::PUBLIC)).named("health", "Whether it can serve"),
        probe(get("/actuator/health/liveness", liveness).under(Rules::PUBLIC))
            .named("liveness", "Whether the process makes progress"),
        probe(get("/actuator/health/readiness", readiness).under(Rules::PUBLIC))
            .named("readiness", "Whether it can serve or forward"),
        probe(get("/actuator/health/gateway", readiness).under(Rules::PUBLIC))
            .on(&[Port::GatewayMonitoring])
            .named("gatewayReadiness", "The readiness of the gateway alone, also inside a broker"),
        probe(get("/actuator/health/startup", startup).under(Rules::PUBLIC))
            .named("startup", "Whether it has started"),
        get_on_brokers("/actuator/restart-risk")
            .named("ownRestartRisk", "What restarting this broker would cost now")
            .json::<RestartRisk>(200, "The risk, whether or not a restart is safe")
            .errors(&[UNAVAILABLE]),
    ]
}

/// Zeebe's contract: 200 without a body, whatever the outcome. The headers say more.
async fn rebalance(State(state): State<SharedState>) -> Response {
    let (status, run) = match state.rebalancer.start(&state.rebalancer.defaults().into()).await {
        Ok(accepted) => status_of(accepted),
        Err(NotStarted::Active { id }) => ("running", Some(id)),
        Err(_) => return rebalance_refused(),
    };
    with_status(StatusCode::OK, status, run)
}

/// The response if no rebalance was started. The log says why.
pub(super) fn rebalance_refused() -> Response {
    with_status(StatusCode::OK, "refused", None)
}

async fn prometheus(State(state): State<SharedState>) -> Response {
    let process = evenkeel_server::process_metrics::render("gateway", env!("CARGO_PKG_VERSION"));
    ([(header::CONTENT_TYPE, PROMETHEUS_TEXT)], state.metrics() + &process).into_response()
}

async fn health(State(state): State<SharedState>) -> Health {
    state.with_brokers(state.with_lifecycle(state.with_progress(Health::root())))
}

async fn liveness(State(state): State<SharedState>) -> Health {
    state.with_progress(Health::group())
}

/// Whether requests can be forwarded.
async fn readiness(State(state): State<SharedState>) -> Health {
    // Always up: one leaderless partition must not take every gateway out of service.
    let topology = state.topology.borrow().clone();
    let verdict = json!({ "state": state.verdicts.state_of(&topology) });
    state.readiness().with("cluster", true, verdict)
}

/// A gateway has nothing to replay: it has started as soon as it serves.
async fn startup(State(state): State<SharedState>) -> Health {
    let started = state.progress.has_started();
    Health::group().with("start", started, json!({}))
}

impl HttpState {
    /// The gateway's metrics in Prometheus's text format, without those of the process.
    pub(crate) fn metrics(&self) -> String {
        self.router.usage.export();
        let topology = self.topology.borrow().clone();
        let zeebes = zeebe_balance::render(&topology) + &self.rebalancer.zeebe_metrics();
        let callers = metric_definitions::render_callers(self.router.traffic.totals());
        metric_definitions::render(&self.prometheus) + &callers + &zeebes
    }

    pub(crate) fn readiness(&self) -> Health {
        self.with_brokers(self.with_lifecycle(Health::group()))
    }

    fn with_progress(&self, health: Health) -> Health {
        let silence = self.progress.silence();
        health.with("progress", self.progress.is_alive(), json!({ "secondsSinceBeat": silence.as_secs() }))
    }

    fn with_lifecycle(&self, health: Health) -> Health {
        let stopping = self.leaving.is_cancelled();
        health.with("lifecycle", !stopping, json!({ "stopping": stopping }))
    }

    fn with_brokers(&self, health: Health) -> Health {
        let topology = self.topology.borrow();
        let reachable = topology.brokers.iter().filter(|broker| broker.reachable).count();
        let details = json!({ "known": topology.brokers.len(), "reachable": reachable });
        health.with("brokers", !topology.is_isolated(), details)
    }
}
