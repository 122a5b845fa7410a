//! Builds the routers of both ports and the OpenAPI document from one list of operations.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::{MatchedPath, State};
use axum::http::{Extensions, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use evenkeel_api::Open;
use evenkeel_api::problem::Cause;
use evenkeel_server::http::{IntentPolicy, Unsupported, with_errors, with_intent_check};
use evenkeel_server::traces::TraceLayer;
use evenkeel_transport::{Need, Role};
use utoipa::openapi::{Content, Object};

use super::errors::{ErrorDetail, in_format_of_path, problem};
use super::openapi::{self, Section};
use super::operation::{Operation, Port, get};
use super::rules::{Action, Rules, first_parameter};
use super::state::{HttpState, SharedState};
use super::{
    activity, actuator, audit, brokers, caller, changes, console, esc, event_streams, exporting, health,
    misplaced, openapi_page, partitions, pools, rebalance, records, restart_risk, topology, traffic, verify,
    zeebe_cluster,
};

const INTENT_POLICY: IntentPolicy =
    IntentPolicy { input: |method, path| rules_of(method, path).0.input, refuse: refuse_unsupported };

pub(crate) static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    openapi::document(sections()).to_pretty_json().expect("a document has only string keys")
});
static RULES: LazyLock<Vec<(Method, &str, Rules)>> = LazyLock::new(|| {
    let operations = sections().into_iter().flat_map(|section| section.operations);
    operations.map(|operation| (operation.method, operation.path, operation.rules)).collect()
});
static PAGE: LazyLock<String> =
    LazyLock::new(|| openapi_page::render(&serde_json::from_str(&DOCUMENT).unwrap_or_default()));

/// Every operation, in the order of the document.
fn sections() -> Vec<Section> {
    let section = |name, description, modules: &[fn() -> Vec<Operation>]| Section {
        name,
        description,
        operations: modules.iter().flat_map(|operations| operations()).map(event_streams::adapt).collect(),
    };
    vec![
        section(
            "Records",
            "Read, write, list and watch records.",
            &[records::operations, super::batch::operations],
        ),
        section("Elections", "Key locks, leader election and sessions.", &[super::elections::operations]),
        section("Pools", "Share out work among processes, and fence their writes.", &[pools::operations]),
        section(
            "Cluster",
            "Health, the topology, partitions, recent activity, the audit log and the caller.",
            &[
                health::operations,
                topology::operations,
                partitions::operations,
                activity::operations,
                traffic::operations,
                verify::operations,
                misplaced::operations,
                audit::operations,
                caller::operations,
            ],
        ),
        section("Rebalance", "Rebalance leaders; Zeebe 8.10's routes.", &[rebalance::operations]),
        section(
            "Brokers",
            "List, drain and restart brokers.",
            &[brokers::operations, restart_risk::operations],
        ),
        section("Changes", "Add and remove brokers, and move replicas.", &[changes::operations]),
        section(
            "Zeebe cluster",
            "Monitoring port: the same changes, in Zeebe's format.",
            &[zeebe_cluster::operations],
        ),
        section("Cisco ESC", "Ownership, with ESC's paths, names and errors.", &[esc::operations]),
        section(
            "Actuator",
            "Monitoring ports: metrics, health and Zeebe's rebalance.",
            &[actuator::operations],
        ),
        section(
            "Exporting",
            "Monitoring ports: pause exporters, and see their positions.",
            &[exporting::operations],
        ),
        section("Documents", "This description, and the console.", &[documents, console::operations]),
    ]
}

/// They are the same for every cluster, and a browser cannot send a token with a page's address.
fn documents() -> Vec<Operation> {
    let page_headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        // The page fetches nothing and runs nothing.
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'"),
    ];
    let document = async || ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str());
    vec![
        get("/openapi.json", document)
            .under(Rules::PUBLIC)
            .named("openapiDocument", "This document")
            .response(200, "OpenAPI 3.1")
            .content("application/json", Content::new(Some(Object::new()))),
        get("/openapi", || async { (page_headers, PAGE.as_str()).into_response() })
            .under(Rules::PUBLIC)
            .named("openapiPage", "This document as a web page")
            .text("text/html", "A self-contained page"),
    ]
}

/// The router of the API port.
pub(crate) fn api_routes(state: HttpState) -> Router {
    let isolation = state.router.isolation.clone();
    router(Port::Api, state, api_error).layer(from_fn(move |request, next| {
        super::reconnects::close_if_isolated(isolation.clone(), request, next)
    }))
}

fn api_error(status: StatusCode, uri: &Uri, detail: String) -> Response {
    let removed = records::removed_route(uri.path()).filter(|_| status == StatusCode::NOT_FOUND);
    in_format_of_path(status, uri, removed.map_or(detail, str::to_owned), Cause::default())
}

/// The router of the monitoring port.
pub(crate) fn monitoring_routes(state: HttpState) -> Router {
    router(Port::GatewayMonitoring, state, problem).layer(from_fn(zeebe_cluster::in_zeebe_format))
}

/// `error` formats the errors that no handler produces, such as an unknown path.
fn router(port: Port, state: HttpState, error: fn(StatusCode, &Uri, String) -> Response) -> Router {
    let mut routes = Router::new();
    let state = Arc::new(state);
    for operation in sections().into_iter().flat_map(|section| section.operations) {
        if let Some(handler) = operation.handler.filter(|_| operation.ports.contains(&port)) {
            // Zeebe's manual ends these paths with a slash.
            if zeebe_cluster::serves(operation.path) {
                routes = routes.route(&format!("{}/", operation.path), handler.clone());
            }
            routes = routes.route(operation.path, handler);
        }
    }
    with_errors(with_intent_check(routes, INTENT_POLICY), error)
        // Inside the audit layer, which runs the handler in a task of its own.
        .layer(TraceLayer::new(trace_name))
        .layer(from_fn_with_state(Arc::clone(&state), audited))
        .with_state(state)
}

/// The rules of a request's route, and its first path parameter.
fn rules_of<'a>(method: &Method, path: &'a str) -> (Rules, &'a str) {
    let method = if method == Method::HEAD { &Method::GET } else { method };
    let mut routes = RULES.iter().filter(|(of, ..)| of == method);
    let found = routes.find_map(|(_, route, rules)| Some((*rules, first_parameter(route, path)?)));
    // No handler runs then.
    found.unwrap_or((Rules::role(if method == Method::GET { Role::Read } else { Role::Operate }), ""))
}

/// The role that a request to the API or the monitoring port requires.
pub(crate) fn http_need(method: &Method, path: &str) -> Need {
    if records::removed_route(path).is_some() {
        // An application with any token gets the 404 that names the other route, and not a 403.
        return Need::Keyed(Role::Read);
    }
    rules_of(method, path).0.need
}

/// `None` for a request that is not audited.
pub(super) fn action(method: &Method, uri: &Uri) -> Option<Action> {
    let (rules, parameter) = rules_of(method, uri.path());
    rules.action(uri, parameter)
}

/// Wraps all routes, inside authentication.
async fn audited(State(state): State<SharedState>, request: axum::extract::Request, next: Next) -> Response {
    match action(request.method(), request.uri()) {
        Some(action) => audit::record(&state, action, request, next).await,
        None => next.run(request).await,
    }
}

/// Its method and its route, never a key.
fn trace_name(method: &Method, uri: &Uri, extensions: &Extensions) -> Option<String> {
    let route = extensions.get::<MatchedPath>()?.as_str();
    rules_of(method, uri.path()).0.is_traced.then(|| format!("{method} {route}"))
}

/// Refuses a request in the format that its route's contract demands.
fn refuse_unsupported(uri: &Uri, Unsupported { status, reason, detail }: Unsupported) -> Response {
    if uri.path() == actuator::REBALANCE_PATH {
        tracing::warn!("rebalance refused: {detail}");
        let mut response = actuator::rebalance_refused();
        response.extensions_mut().insert(ErrorDetail(detail));
        return response;
    }
    let cause = Cause { reason: Some(Open::Unknown(reason.to_owned())), ..Cause::default() };
    in_format_of_path(status, uri, detail, cause)
}

#[cfg(test)]
#[path = "openapi_tests.rs"]
mod tests;
