//! The verdict on the cluster's health.

use axum::Json;
use axum::extract::State;
use evenkeel_api::health::Assessment;

use super::operation::{Operation, get};
use super::state::SharedState;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/v1/health", show)
            .named("clusterHealth", "The cluster's health, with a remedy for each finding")
            .json::<Assessment>(200, "The verdict, whether or not the cluster is healthy"),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Assessment> {
    Json(state.verdicts.current().await)
}
