//! The broker's actuator for exporters, as Zeebe's brokers have it: pause, resume, and where each replica is.
//! No gateway records what is asked for here, so the log says who asked.

use std::sync::{Arc, OnceLock};

use axum::extract::State;
use axum::http::{Extensions, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::v1::Role;
use evenkeel_raft_storage::ExportingPhase;
use evenkeel_server::http::{problem, sender};
use serde_json::{Map, Value, json};

use super::exporter::Exporting;
use crate::monitoring::{Running, starting};
use crate::replica::Replica;
use crate::status::role_of;

/// Set once the replicas run.
type Exporters = Arc<OnceLock<Running>>;

/// The routes, whatever state the other routes have.
pub fn routes<S>(running: Exporters) -> Router<S> {
    Router::new()
        .route("/actuator/exporting/pause", post(pause))
        .route("/actuator/exporting/resume", post(resume))
        .route("/actuator/partitions", get(partitions))
        .with_state(running)
}

async fn pause(State(exporters): State<Exporters>, asked: Extensions, uri: Uri) -> Response {
    match evenkeel_server::http::switch(&uri, "soft") {
        Ok(true) => set(&exporters, ExportingPhase::SoftPaused, &asked, &uri).await,
        Ok(false) => set(&exporters, ExportingPhase::Paused, &asked, &uri).await,
        Err(refusal) => *refusal,
    }
}

async fn resume(State(exporters): State<Exporters>, asked: Extensions, uri: Uri) -> Response {
    set(&exporters, ExportingPhase::Exporting, &asked, &uri).await
}

async fn set(exporters: &Exporters, phase: ExportingPhase, asked: &Extensions, uri: &Uri) -> Response {
    let Some(running) = exporters.get() else { return starting(uri) };
    let (who, source) = sender(asked);
    // Logged before it is done: whoever asked may not wait for it.
    tracing::info!(target: "evenkeel::audit", who, source = source.map(|at| at.to_string()), exporting = ?phase, "operator action");
    match running.exporting.set(phase).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => {
            let detail = format!("the data folder cannot be written: {error}; make room there and ask again");
            problem(StatusCode::INTERNAL_SERVER_ERROR, uri, detail)
        }
    }
}

async fn partitions(State(exporters): State<Exporters>, uri: Uri) -> Response {
    let Some(running) = exporters.get() else { return starting(&uri) };
    let replicas = running.status.replicas().iter().filter(|replica| replica.partition != SYSTEM_GROUP);
    let shown: Map<String, Value> = replicas
        .map(|replica| (replica.partition.to_string(), replica_json(&running.exporting, replica)))
        .collect();
    Json(Value::Object(shown)).into_response()
}

/// With Zeebe's names, where it has some.
fn replica_json(exporting: &Exporting, replica: &Replica) -> Value {
    let metrics = replica.raft_metrics();
    let exported = exporting.shown(replica);
    let role = match role_of(&metrics) {
        Role::Leader => "LEADER",
        Role::Follower => "FOLLOWER",
        Role::Candidate => "CANDIDATE",
        Role::Inactive | Role::Unspecified => "INACTIVE",
    };
    let exporters: Map<String, Value> = exported
        .exporters
        .iter()
        .map(|(name, (position, lag))| (name.clone(), json!({"position": position, "lagEntries": lag})))
        .collect();
    json!({
        "role": role,
        "term": metrics.current_term,
        "leader": metrics.current_leader,
        "lastLogPosition": metrics.last_log_index.unwrap_or(0),
        "committedPosition": metrics.local_committed.map_or(0, |id| id.index()),
        "processedPosition": *replica.reader.applied().borrow(),
        "firstChangePosition": replica.reader.first_available_position().0,
        "exporterPhase": exported.phase,
        "exportedPosition": exported.exporters.values().map(|(position, _)| *position).min().flatten(),
        "exporters": exporters,
    })
}
