//! Cisco ESC's ownership routes. The paths, the names and the error format are ESC's.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_api::ownership::{EscError, Ownership, OwnershipRebalance, Paused};
use evenkeel_controller::triggers::esc::{Rebalanced, Refused};
use evenkeel_protocol::NodeId;

use super::errors::esc_error;
use super::grpc_problem::http_status;
use super::operation::{Operation, get, put, string};
use super::query::Parameters;
use super::rebalance::with_location;
use super::rules::{Action, Rules};
use super::state::SharedState;
use crate::refusals::Refusal;

/// ESC's message when no broker owns too much. Callers repeat the call until they get it.
const NOTHING_TO_MOVE: &str = "No configs found for rebalance.";

const ADDED_BROKERS: &str = "Evenkeel-Added-Brokers";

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
        changes(put(
            "/ESCManager/internal/ownership/rebalance",
            rebalance,
            Rules::audited("ownership-rebalance").unless(pool_action),
        ))
        .named("escRebalance", "Evens out the records that brokers own")
        .description("It first adds every healthy broker that is waiting, and copies replicas to it.")
        .query(
            "pool",
            string(),
            "Evens out this pool's shards instead, and responds with counts by member name",
        )
        .json::<OwnershipRebalance>(200, "The record counts by broker UUID, or that nothing had to move")
        .response_header("Location", string(), "The rebalance, if there was one")
        .response_header(
            ADDED_BROKERS,
            string(),
            "The waiting brokers that became members, comma-separated; also with 409",
        )
        .json::<EscError>(404, "There is no such pool")
        .json::<EscError>(409, "Ownership is paused, or a failover or another rebalance is running")
        .json::<EscError>(501, "The cluster has one broker")
        .json::<EscError>(
            503,
            "Fewer than two brokers are healthy, or too many operator actions are in flight",
        ),
        pauses(put(
            "/ESCManager/internal/ownership/pause",
            |state| set_paused(state, true),
            Rules::audited("pause"),
        ))
        .named("escPause", "Pauses ownership in the whole cluster"),
        pauses(put(
            "/ESCManager/internal/ownership/resume",
            |state| set_paused(state, false),
            Rules::audited("resume"),
        ))
        .named("escResume", "Resumes ownership in the whole cluster"),
    ]
}

async fn show(State(state): State<SharedState>) -> Json<Ownership> {
    Json(state.ownership.show().await)
}

/// The response to a rebalance of brokers or of a pool.
pub(super) fn counts(rebalanced: Rebalanced) -> OwnershipRebalance {
    match rebalanced {
        Rebalanced::Nothing => OwnershipRebalance::NothingToMove { message: NOTHING_TO_MOVE.into() },
        Rebalanced::Done { accounts, .. } => OwnershipRebalance::Moved(accounts),
    }
}

/// The pool that the query names, as it is written there. A near miss counts, so that it is refused and does not
/// move the brokers' leaders.
pub(super) fn pool_named(uri: &Uri) -> Option<&str> {
    let mut pairs = uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(name, _)| name.to_ascii_lowercase().starts_with("pool")).map(|(_, pool)| pool)
}

fn pool_action(uri: &Uri) -> Option<Action> {
    Some(Action { name: "pool-rebalance", target: Some(pool_named(uri)?.to_owned()) })
}

async fn rebalance_pool(state: &SharedState, uri: &Uri) -> Result<Rebalanced, Refusal> {
    let pool = Parameters::of(uri, &["pool"])?.bytes("pool");
    Ok(state.pools.pools.rebalance(&String::from_utf8_lossy(&pool), false).await?)
}

async fn rebalance(State(state): State<SharedState>, uri: Uri) -> Response {
    if pool_named(&uri).is_some() {
        return match rebalance_pool(&state, &uri).await.map_err(tonic::Status::from) {
            Ok(rebalanced) => Json(counts(rebalanced)).into_response(),
            Err(status) => esc_error(http_status(&status), status.message().to_owned()),
        };
    }
    let before = state.topology.borrow().map.clone();
    let response = match state.ownership.rebalance().await {
        Ok(Rebalanced::Nothing) => Json(counts(Rebalanced::Nothing)).into_response(),
        Ok(Rebalanced::Done { accounts, run }) => {
            with_location(Json(OwnershipRebalance::Moved(accounts)), run)
        }
        Err(error) => refused(&error),
    };
    let after = state.topology.borrow().map.clone();
    let was_waiting = |node: &NodeId| {
        before.as_ref().and_then(|map| map.brokers.get(node)).is_some_and(|entry| !entry.state.is_member())
    };
    let members = after.iter().flat_map(|map| map.members()).map(|(node, _)| node);
    let added: Vec<String> = members.filter(was_waiting).map(|node| node.to_string()).collect();
    ((!added.is_empty()).then(|| [(ADDED_BROKERS, added.join(","))]), response).into_response()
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
