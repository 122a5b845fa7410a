//! The actuator routes for exporters, as in Zeebe: pause, resume, and each replica's position. No gateway
//! audits these requests, so they are logged here.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use axum::extract::State;
use axum::http::{Extensions, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use evenkeel_api::actuator::{ReplicaRole, ReplicaState};
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::v1::Role;
use evenkeel_raft_storage::ExportingPhase;
use evenkeel_server::http::{problem, sender};
use serde_json::json;

use crate::export::exporter::{ExportReport, Exporting};
use crate::replica::{Replica, role_of};
use crate::service::running::{Running, starting};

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

async fn pause(State(exporters): State<Exporters>, extensions: Extensions, uri: Uri) -> Response {
    match evenkeel_server::http::switch(&uri, "soft") {
        Ok(true) => set(&exporters, ExportingPhase::SoftPaused, &extensions, &uri).await,
        Ok(false) => set(&exporters, ExportingPhase::Paused, &extensions, &uri).await,
        Err(refusal) => *refusal,
    }
}

async fn resume(State(exporters): State<Exporters>, extensions: Extensions, uri: Uri) -> Response {
    set(&exporters, ExportingPhase::Exporting, &extensions, &uri).await
}

async fn set(exporters: &Exporters, phase: ExportingPhase, extensions: &Extensions, uri: &Uri) -> Response {
    let Some(running) = exporters.get() else { return starting(uri) };
    let (who, source) = sender(extensions);
    // Log first, because the caller may not wait for the result.
    tracing::info!(target: "evenkeel::audit", who, source = source.map(|at| at.to_string()), exporting = ?phase, "operator action");
    match running.exporting.set(phase).await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => {
            let detail =
                format!("the data directory cannot be written: {error}; free up space there and retry");
            problem(StatusCode::INTERNAL_SERVER_ERROR, uri, detail)
        }
    }
}

async fn partitions(State(exporters): State<Exporters>, uri: Uri) -> Response {
    let Some(running) = exporters.get() else { return starting(&uri) };
    let replicas = running.status.registry().iter().filter(|replica| replica.partition() != SYSTEM_GROUP);
    let state = |replica: Arc<Replica>| {
        (replica.partition().to_string(), replica_state(&running.exporting, &replica))
    };
    Json(replicas.map(state).collect::<BTreeMap<_, _>>()).into_response()
}

fn replica_state(exporting: &Exporting, replica: &Replica) -> ReplicaState {
    let metrics = replica.raft_metrics();
    let ExportReport { phase, exporters } = exporting.report(replica);
    let role = match role_of(&metrics) {
        Role::Leader => ReplicaRole::Leader,
        Role::Follower => ReplicaRole::Follower,
        Role::Candidate => ReplicaRole::Candidate,
        Role::Inactive | Role::Unspecified => ReplicaRole::Inactive,
    };
    let progress = |(name, (position, lag))| (name, json!({"position": position, "lagEntries": lag}));
    ReplicaState {
        role: role.into(),
        term: metrics.current_term,
        leader: metrics.current_leader,
        last_log_position: metrics.last_log_index.unwrap_or(0),
        committed_position: metrics.local_committed.map_or(0, |id| id.index()),
        processed_position: *replica.reader().applied().borrow(),
        first_change_position: replica.reader().first_available_position().0,
        exporter_phase: phase.map(Into::into),
        exported_position: exporters.values().map(|(position, _)| *position).min().flatten(),
        exporters: exporters.into_iter().map(progress).collect(),
    }
}
