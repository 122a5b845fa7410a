//! Cisco ESC's ownership routes on the API port. Paths, names and error shape are ESC's own.

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Json, Router};
use evenkeel_controller::triggers::esc::{EscOwnership, Rebalanced, Refused};
use serde_json::json;

use super::rebalance::locate;
use super::routes::Told;

/// Where ESC's routes are. Errors below this path have ESC's shape.
pub(crate) const ROOT: &str = "/ESCManager/";
/// ESC's answer when no broker owns too much. Callers repeat the call until they get it.
const NOTHING_TO_MOVE: &str = "No configs found for rebalance.";

/// The routes, for a router with any state.
pub(crate) fn routes<S>(ownership: EscOwnership) -> Router<S> {
    Router::new()
        .route("/ESCManager/internal/ownership", get(show))
        .route("/ESCManager/internal/ownership/rebalance", put(rebalance))
        .route("/ESCManager/internal/ownership/pause", put(pause))
        .route("/ESCManager/internal/ownership/resume", put(resume))
        .with_state(ownership)
}

/// A refusal as a response.
struct EscError(Refused);

impl From<Refused> for EscError {
    fn from(refused: Refused) -> Self {
        Self(refused)
    }
}

impl IntoResponse for EscError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        error(status, &self.0.to_string())
    }
}

/// An error in ESC's shape.
pub(crate) fn error(status: StatusCode, message: &str) -> Response {
    let error = json!({"error": {"error_code": status.as_u16(), "error_message": message}});
    let mut response = (status, Json(error)).into_response();
    response.extensions_mut().insert(Told(message.to_owned()));
    response
}

async fn rebalance(State(ownership): State<EscOwnership>) -> Result<Response, EscError> {
    Ok(match ownership.rebalance().await? {
        Rebalanced::Nothing => Json(json!({"message": NOTHING_TO_MOVE})).into_response(),
        Rebalanced::Done { accounts, run } => {
            let mut response = Json(accounts).into_response();
            if let Some(id) = run {
                locate(&mut response, id);
            }
            response
        }
    })
}

async fn show(State(ownership): State<EscOwnership>) -> Response {
    Json(ownership.show().await).into_response()
}

async fn pause(State(ownership): State<EscOwnership>) -> Result<Response, EscError> {
    set_paused(&ownership, true).await
}

async fn resume(State(ownership): State<EscOwnership>) -> Result<Response, EscError> {
    set_paused(&ownership, false).await
}

async fn set_paused(ownership: &EscOwnership, paused: bool) -> Result<Response, EscError> {
    let paused = ownership.set_paused(paused).await?;
    Ok(Json(json!({"paused": paused})).into_response())
}
