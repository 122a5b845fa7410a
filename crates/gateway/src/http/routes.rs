//! The HTTP routes of both ports: topology, records and rebalance runs on the API port, actuator and metrics
//! on the monitoring port. Errors are `application/problem+json`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_controller::audit::Audit;
use evenkeel_controller::runs::Rebalancer;
use evenkeel_controller::system_store::SystemStore;
use evenkeel_controller::triggers::drain::Drains;
use evenkeel_controller::triggers::esc::EscOwnership;
use evenkeel_server::http::{
    IntentPolicy, RouteInput, Unsupported, actuator_links, with_errors, with_intent_check,
};
use evenkeel_server::supervision::Progress;
use evenkeel_server::traces::TraceLayer;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::topology_stream::{self, TopologyStreams};
use super::{
    audit, brokers, console, esc, exporting, health, openapi, partitions, rebalance, records, trace_names,
    verify,
};
use crate::records::service::RecordsService;
use crate::records::writes::Router as RecordsRouter;
use crate::topology::answers;
use crate::topology::leaderships::Leaderships;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const INTENT_POLICY: IntentPolicy = IntentPolicy { input: route_input, refuse: refuse_unsupported };

/// What the handlers show and start.
#[derive(Clone)]
pub(crate) struct HttpState {
    pub(crate) topology: watch::Receiver<SharedTopology>,
    pub(crate) rebalancer: Rebalancer,
    pub(crate) drains: Drains,
    pub(crate) ownership: EscOwnership,
    pub(crate) records: Arc<RecordsService>,
    pub(crate) audit: Audit,
    pub(crate) store: SystemStore,
    pub(crate) router: Arc<RecordsRouter>,
    pub(crate) leaderships: Leaderships,
    pub(crate) topology_streams: TopologyStreams,
    pub(crate) prometheus: PrometheusHandle,
    /// Set once the gateway is asked to stop.
    pub(crate) leaving: CancellationToken,
    /// Set once it no longer serves.
    pub(crate) stopping: CancellationToken,
    /// Whether it has started and still makes progress.
    pub(crate) progress: Progress,
}

/// Routes of the API port.
pub(crate) fn api_routes(state: HttpState) -> Router {
    let audit = state.audit.clone();
    let routes = Router::new()
        .route("/v2/topology", get(topology))
        .merge(rebalance::routes())
        .merge(brokers::routes())
        .merge(partitions::routes())
        .merge(verify::routes())
        .merge(topology_stream::routes())
        .merge(console::routes())
        .merge(audit::routes())
        .merge(openapi::routes())
        .merge(records::routes(state.records.clone()))
        .merge(esc::routes(state.ownership.clone()));
    with_errors(with_intent_check(routes, INTENT_POLICY), unhandled)
        // Inside what the audit carries out in a task of its own.
        .layer(TraceLayer::new(trace_names::http))
        .layer(from_fn_with_state(audit, audit::record))
        .with_state(state)
}

/// What is below `/actuator`.
const ACTUATOR: [&str; 5] = ["health", "prometheus", "rebalance", "exporting/pause", "exporting/resume"];

/// Routes of the monitoring port.
pub(crate) fn monitoring_routes(state: HttpState) -> Router {
    let audit = state.audit.clone();
    let routes = Router::new()
        .route("/actuator", get(async || actuator_links(&ACTUATOR)))
        .route("/actuator/rebalance", post(rebalance::actuator))
        .merge(exporting::routes())
        .route("/actuator/prometheus", get(prometheus))
        .route("/metrics", get(prometheus))
        .merge(health::routes());
    with_errors(with_intent_check(routes, INTENT_POLICY), problem)
        .layer(TraceLayer::new(trace_names::http))
        .layer(from_fn_with_state(audit, audit::record))
        .with_state(state)
}

fn route_input(method: &Method, path: &str) -> RouteInput {
    match path {
        _ if path.starts_with("/v2/records/") => RouteInput::Stored,
        // Programs written against release 0.1.0 may rely on a compressed body being stored as it is.
        _ if path.starts_with("/v1/records/") => RouteInput::Checked,
        // It has a real dry run.
        "/cluster/v2/rebalance" if method == Method::POST => RouteInput::Checked,
        _ => RouteInput::Unchecked,
    }
}

/// Refuses in the way that the route's contract demands.
fn refuse_unsupported(uri: &Uri, Unsupported { status, reason, detail }: Unsupported) -> Response {
    if uri.path() == "/actuator/rebalance" {
        tracing::warn!("rebalance refused: {detail}");
        let mut response = rebalance::actuator_refused();
        response.extensions_mut().insert(Told(detail));
        return response;
    }
    if uri.path().starts_with(esc::ROOT) {
        return esc::error(status, &detail);
    }
    problem_with(status, uri, detail, serde_json::json!({"reason": reason}))
}

/// What a response says went wrong, for the audit to record.
#[derive(Clone, Debug)]
pub(crate) struct Told(pub(crate) String);

/// An error that needs no more than a sentence.
pub(crate) fn problem(status: StatusCode, uri: &Uri, detail: String) -> Response {
    problem_with(status, uri, detail, serde_json::json!({}))
}

/// An error with further members for programs, given as an object.
pub(crate) fn problem_with(
    status: StatusCode,
    uri: &Uri,
    detail: String,
    more: serde_json::Value,
) -> Response {
    let more = more.as_object().cloned().unwrap_or_default();
    let told = Told(detail.clone());
    let mut response = evenkeel_server::http::problem_with(status, uri, detail, more);
    response.extensions_mut().insert(told);
    response
}

/// Errors that no handler has shaped. Cisco ESC's routes have a shape of their own.
pub(crate) fn unhandled(status: StatusCode, uri: &Uri, detail: String) -> Response {
    if uri.path().starts_with(esc::ROOT) {
        return esc::error(status, &detail);
    }
    problem(status, uri, detail)
}

async fn topology(State(state): State<HttpState>) -> Response {
    let topology = state.topology.borrow().clone();
    Json(answers::to_json(&topology)).into_response()
}

async fn prometheus(State(state): State<HttpState>) -> Response {
    let process = evenkeel_server::process_metrics::render("gateway", env!("CARGO_PKG_VERSION"));
    ([(header::CONTENT_TYPE, PROMETHEUS_TEXT)], state.prometheus.render() + &process).into_response()
}
