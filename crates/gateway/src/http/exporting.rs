//! Pauses and resumes exporters, as Zeebe's gateway does. The request goes to every broker, which persists it.
//! The cluster map keeps it too, for brokers that join or return later.

use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_api::actuator::ReplicaStates;
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_cluster::map::Exporting;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::SetExportingRequest;
use futures::StreamExt;
use tokio::time::timeout;

use super::api_error::{ApiError, ApiResult};
use super::errors::{BAD_REQUEST, UNAVAILABLE};
use super::operation::{MONITORING, Operation, get_on_brokers, post, switch};
use super::rules::Rules;
use super::state::{HttpState, SharedState};

/// A broker only has to write a file. One that takes longer counts as unreachable.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CALLS_IN_FLIGHT_MAX: usize = 32;

pub(super) fn operations() -> Vec<Operation> {
    let broadcasts = |operation: Operation| {
        operation
            .on(MONITORING)
            .description(
                "At a gateway it applies to all brokers, and at a broker to that one. It survives restarts.",
            )
            .response(204, "Done on all of them")
            .problem(500, "The broker cannot write its data directory")
            .problem(502, "A broker failed or was unreachable. The request is idempotent: retry")
            .problem(504, "The system group did not respond in time. Retry")
            .errors(&[BAD_REQUEST, UNAVAILABLE])
    };
    vec![
        broadcasts(post("/actuator/exporting/pause", pause, Rules::audited("exporting-pause")))
            .named("exportingPause", "Pauses exporting")
            .query("soft", switch(), "Exporters continue, but do not store their positions until resumed"),
        broadcasts(post("/actuator/exporting/resume", resume, Rules::audited("exporting-resume")))
            .named("exportingResume", "Resumes exporting"),
        get_on_brokers("/actuator/partitions")
            .named("partitions", "This broker's replicas, in Zeebe's format as far as it fits")
            .json::<ReplicaStates>(200, "The role, positions and exporter phase of each"),
    ]
}

async fn pause(State(state): State<SharedState>, uri: Uri) -> Response {
    match evenkeel_server::http::switch(&uri, "soft") {
        Ok(soft) => broadcast(&state, SetExportingRequest { paused: true, soft }).await.into_response(),
        Err(refusal) => *refusal,
    }
}

async fn resume(State(state): State<SharedState>) -> ApiResult<StatusCode> {
    broadcast(&state, SetExportingRequest::default()).await
}

async fn broadcast(state: &HttpState, request: SetExportingRequest) -> ApiResult<StatusCode> {
    let exporting = match request {
        SetExportingRequest { paused: false, .. } => Exporting::Running,
        SetExportingRequest { soft: false, .. } => Exporting::Paused,
        SetExportingRequest { .. } => Exporting::SoftPaused,
    };
    state.changes.set_exporting(exporting).await?;
    let calls = futures::stream::iter(state.router.links.members()).map(|link| async move {
        let mut client = link.client();
        let failed = match timeout(CALL_TIMEOUT, client.set_exporting(request)).await {
            Ok(Ok(_)) => return None,
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => format!("no response in {}", humantime::format_duration(CALL_TIMEOUT)),
        };
        Some((link.node, failed))
    });
    let mut failed: Vec<(NodeId, String)> =
        calls.buffer_unordered(CALLS_IN_FLIGHT_MAX).filter_map(std::future::ready).collect().await;
    if failed.is_empty() {
        return Ok(StatusCode::NO_CONTENT);
    }
    failed.sort();
    let word = if request.paused { "paused" } else { "resumed" };
    let brokers: Vec<String> = failed.iter().map(|(node, why)| format!("broker {node} ({why})")).collect();
    let detail = format!("exporting is not {word} on {}; retry when they are reachable", brokers.join(", "));
    let brokers = failed.iter().map(|(node, _)| node.0).collect();
    let cause = Cause { brokers, ..Reason::BrokersNotTold.into() };
    Err(ApiError::new(StatusCode::BAD_GATEWAY, detail, cause))
}
