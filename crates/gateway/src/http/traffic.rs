//! Names the busiest callers and keys of the cluster.

use axum::Json;
use axum::extract::State;
use evenkeel_api::traffic::Traffic;

use super::operation::{Operation, get};
use super::state::SharedState;
use crate::traffic_reports;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        // It is not `keyed`, so the guard admits only callers who may read every key.
        get("/cluster/v2/traffic", show)
            .named("traffic", "The busiest callers and keys of the last 30 seconds, at all gateways")
            .json::<Traffic>(200, "The callers and keys"),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Traffic> {
    Json(traffic_reports::collect(&state.router).await)
}
