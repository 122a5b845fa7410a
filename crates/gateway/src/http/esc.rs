//! Cisco ESC's ownership routes. The paths, the names and the error format are ESC's.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use evenkeel_api::ownership::{EscError, Ownership, OwnershipRebalance, Paused};
use evenkeel_controller::triggers::esc::{Rebalanced, Refused};

use super::errors::esc_error;
use super::operation::{Operation, get, put, string};
use super::rebalance::with_location;
use super::state::SharedState;

/// ESC's message when no broker owns too much. Callers repeat the call until they get it.
const NOTHING_TO_MOVE: &str = "No configs found for rebalance.";

pub(super) fn operations() -> Vec<Operation> {
    let changes = |operation: Operation| {
        operation
            .json::<EscError>(400, "A dry run was requested; nothing was done")
            .json::<EscError>(500, "An internal error; see the gateway's log")
    };
    let pauses = |operation| {
        changes(operation)
            .json::<Paused>(200, "Whether ownership is paused now")
            .json::<EscError>(
                503,
                "The system group is unavailable, or too many operator actions are in flight",
            )
            .json::<EscError>(504, "The system group did not respond in time. It may have been done: retry")
    };
    vec![
        get("/ESCManager/internal/ownership", show)
            .named("escOwnership", "Which broker owns what, and whether ownership is paused")
            .json::<Ownership>(200, "The owners"),
        changes(put("/ESCManager/internal/ownership/rebalance", rebalance))
            .named("escRebalance", "Evens out the records that brokers own")
            .json::<OwnershipRebalance>(200, "The record counts by broker UUID, or that nothing had to move")
            .response_header("Location", string(), "The rebalance, if there was one")
            .json::<EscError>(409, "Ownership is paused, or a failover or another rebalance is running")
            .json::<EscError>(501, "The cluster has one broker")
            .json::<EscError>(
                503,
                "Fewer than two brokers are healthy, or too many operator actions are in flight",
            ),
        pauses(put("/ESCManager/internal/ownership/pause", |state| set_paused(state, true)))
            .named("escPause", "Pauses ownership in the whole cluster"),
        pauses(put("/ESCManager/internal/ownership/resume", |state| set_paused(state, false)))
            .named("escResume", "Resumes ownership in the whole cluster"),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Ownership> {
    Json(state.ownership.show().await)
}

async fn rebalance(State(state): State<SharedState>) -> Response {
    match state.ownership.rebalance().await {
        Ok(Rebalanced::Nothing) => {
            Json(OwnershipRebalance::NothingToMove { message: NOTHING_TO_MOVE.into() }).into_response()
        }
        Ok(Rebalanced::Done { accounts, run }) => {
            with_location(Json(OwnershipRebalance::Moved(accounts)), run)
        }
        Err(error) => refused(&error),
    }
}

async fn set_paused(State(state): State<SharedState>, paused: bool) -> Response {
    match state.ownership.set_paused(paused).await {
        Ok(paused) => Json(Paused { paused }).into_response(),
        Err(error) => refused(&error),
    }
}

fn refused(error: &Refused) -> Response {
    let status = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    esc_error(status, error.to_string())
}
