//! The verdict on the cluster's health, also in Camunda's words.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use evenkeel_api::health::{Assessment, Availability, ClusterStatus};

use super::operation::{Operation, get};
use super::rules::Rules;
use super::state::SharedState;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/v1/health", show)
            .named("clusterHealth", "The cluster's health, with a remedy for each finding")
            .json::<Assessment>(200, "The verdict, whether or not the cluster is healthy"),
        get("/v2/status", status)
            .under(Rules::PUBLIC)
            .named("status", "Whether any partition has a leader, as in Camunda")
            .response(204, "At least one partition has a leader")
            .response(503, "No partition has a leader"),
        get("/cluster/v2/status", cluster_status)
            .under(Rules::PUBLIC)
            .named("clusterStatus", "The verdict in one word, as in Camunda")
            .json::<ClusterStatus>(200, "HEALTHY or DEGRADED")
            .json::<ClusterStatus>(503, "DOWN"),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Assessment> {
    Json(state.verdicts.current().await)
}

async fn status(State(state): State<SharedState>) -> Response {
    match state.verdicts.availability() {
        // Camunda's client throws if this has a body. Without a JSON type, it would be given a problem.
        Availability::Down => {
            (StatusCode::SERVICE_UNAVAILABLE, [(header::CONTENT_TYPE, "application/json")]).into_response()
        }
        Availability::Healthy | Availability::Degraded => StatusCode::NO_CONTENT.into_response(),
    }
}

async fn cluster_status(State(state): State<SharedState>) -> (StatusCode, Json<ClusterStatus>) {
    let status = state.verdicts.availability();
    let code = if status == Availability::Down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (code, Json(ClusterStatus { status }))
}
