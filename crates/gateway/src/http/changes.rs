//! Shows the cluster map, and starts, shows and cancels changes of it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use evenkeel_api::changes::{
    AcceptLossRequest, AcceptedLoss, Change, ChangeList, ChangeRequest, ChangeStatus, Map,
};
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_cluster::advice::ranges;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::Topology;
use evenkeel_controller::changes::ChangeError;
use evenkeel_protocol::PartitionId;
use tokio::time::timeout;

use super::api_error::{ApiError, ApiResult};
use super::audit::Subject;
use super::errors::{BAD_REQUEST, CONFLICT, NOT_FOUND, STORE_ERRORS, TOO_LARGE, UNAVAILABLE};
use super::map_json;
use super::operation::{Operation, delete, get, integer_from, post, string, switch};
use super::rebalance::{dry_run, idempotency_key, idempotency_key_schema, is_dry_run};
use super::rules::Rules;
use super::state::{HttpState, LastChange, SharedState};
use crate::json_body::{self, BodyError};

pub(super) const CHANGES_PATH: &str = "/cluster/v2/changes";
pub(super) const ACCEPT_LOSS_PATH: &str = "/cluster/v2/accept-loss";
/// How long a request waits for the map of a cluster that has just started.
const MAP_WAIT: Duration = Duration::from_secs(5);
/// How long the topology waits for the history of changes.
const HISTORY_WAIT: Duration = Duration::from_millis(500);

pub(super) fn operations() -> Vec<Operation> {
    const CHANGE_PATH: &str = "/cluster/v2/changes/{id}";
    let of_change = |operation: Operation| {
        operation
            .path_parameter("id", integer_from(0), "The change's id")
            .errors(&[NOT_FOUND])
            .errors(STORE_ERRORS)
    };
    vec![
        get("/cluster/v2/map", show_map)
            .named("clusterMap", "Which brokers there are, and which replicas they should hold")
            .json::<Map>(200, "The map")
            .errors(&[CONFLICT, UNAVAILABLE]),
        get(CHANGES_PATH, list)
            .named("changes", "The running change and the most recent ones")
            .json::<ChangeList>(200, "The changes, newest first")
            .errors(STORE_ERRORS),
        post(CHANGES_PATH, start, Rules::audited("change").with_dry_run(is_dry_run))
            .named(
                "startChange",
                "Adds or removes brokers, moves replicas or doubles the partitions; or shows the plan",
            )
            .query("dryRun", switch(), "Show the plan and start nothing")
            .header("Idempotency-Key", idempotency_key_schema(), "The same key gives the same change")
            .json_body::<ChangeRequest>("What to change")
            .json::<Change>(200, "The plan of a dry run, or nothing needs to change")
            .json::<Change>(202, "The change has started")
            .response_header("Location", string(), "The change")
            .errors(&[BAD_REQUEST, CONFLICT, TOO_LARGE])
            .errors(STORE_ERRORS),
        post(ACCEPT_LOSS_PATH, accept_loss, Rules::audited("accept-loss").with_dry_run(is_dry_run))
            .named("acceptLoss", "Lets partitions that have lost all replicas begin again, empty")
            .query("dryRun", switch(), "Only check that they are lost")
            .json_body::<AcceptLossRequest>("The lost partitions")
            .json::<AcceptedLoss>(200, "The loss is accepted")
            .errors(&[BAD_REQUEST, CONFLICT, TOO_LARGE])
            .errors(STORE_ERRORS),
        of_change(get(CHANGE_PATH, show))
            .named("change", "One change, with its moves")
            .json::<Change>(200, "The change"),
        of_change(delete(CHANGE_PATH, cancel, Rules::audited("cancel-change").of("change ")))
            .named("cancelChange", "Cancels a change. Finished moves stay")
            .json::<Change>(200, "The change. One that has ended is left as it is")
            .errors(&[BAD_REQUEST]),
    ]
}

async fn show_map(State(state): State<SharedState>) -> ApiResult<Json<Map>> {
    let map = state
        .stored_map()
        .await
        .map_err(|none| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, none.detail, none.reason))?;
    let topology = state.topology.borrow().clone();
    Ok(Json(map_json::map(topology.map.as_ref().unwrap_or(&map), &topology)))
}

async fn start(
    State(state): State<SharedState>,
    uri: Uri,
    headers: HeaderMap,
    extensions: Extensions,
    body: Bytes,
) -> ApiResult {
    let is_dry = dry_run(&uri)?;
    let key = idempotency_key(&headers)?;
    let request = json_body::object::<ChangeRequest>(&body)
        .map_err(|problem| with_valid_count(problem, "partitions", state.topology.borrow().partitions_count))
        .and_then(|request| request.ok_or(r#"body: send what to change, such as {"add":[3]}"#.to_owned()))
        .map_err(ApiError::bad_request)?;
    let (caller, _) = evenkeel_server::http::sender(&extensions);
    let change = state.changes.start(&request, is_dry, &caller, key).await?;
    if !is_stored(&change) {
        return Ok((subject(&change), Json(change)).into_response());
    }
    let location = [(header::LOCATION, format!("{CHANGES_PATH}/{}", change.id))];
    Ok((StatusCode::ACCEPTED, location, subject(&change), Json(change)).into_response())
}

/// The message of a parse error. If the error is in `field`, which takes the number of partitions, it names the
/// valid number.
pub(super) fn with_valid_count(error: BodyError, field: &str, present: u32) -> String {
    let problem = error.message;
    if present == 0 || error.field.as_deref() != Some(field) {
        return problem;
    }
    format!("{problem}; the cluster has {present} partitions, which can only double: ask for {}", 2 * present)
}

async fn accept_loss(State(state): State<SharedState>, uri: Uri, body: Bytes) -> ApiResult {
    let is_dry = dry_run(&uri)?;
    let request = json_body::object::<AcceptLossRequest>(&body).map_err(ApiError::bad_request)?;
    let groups = request.unwrap_or_default().partitions.into_iter().map(PartitionId).collect();
    let accepted = state.changes.accept_loss(&groups, is_dry).await?;
    let target = Some(format!("partition {}", ranges(&groups)));
    let subject = Subject { target, detail: "begins again, empty".to_owned() };
    Ok((Extension(subject), Json(accepted)).into_response())
}

async fn list(State(state): State<SharedState>) -> ApiResult<Json<ChangeList>> {
    Ok(Json(state.changes.list().await?))
}

async fn show(State(state): State<SharedState>, Path(id): Path<String>) -> ApiResult<Json<Change>> {
    Ok(Json(state.changes.get(change_id(&id)?).await?))
}

async fn cancel(State(state): State<SharedState>, Path(id): Path<String>) -> ApiResult {
    let change = state.changes.cancel(change_id(&id)?).await?;
    Ok((subject(&change), Json(change)).into_response())
}

fn change_id(id: &str) -> ApiResult<u64> {
    let detail = || format!("change {id:?}: write an id, a number that GET {CHANGES_PATH} lists");
    id.parse().map_err(|_| ApiError::new(StatusCode::NOT_FOUND, detail(), Reason::UnknownChange))
}

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let about = |id: u64, reason: Reason| Cause { change_id: Some(id), ..reason.into() };
        let (status, cause) = match error {
            ChangeError::Store(error) => return error.into(),
            ChangeError::Invalid(_) => (StatusCode::BAD_REQUEST, Cause::default()),
            ChangeError::Refused(_) => (StatusCode::CONFLICT, Reason::ChangeRefused.into()),
            ChangeError::Active { id } => (StatusCode::CONFLICT, about(id, Reason::ChangeActive)),
            ChangeError::PlanChanged { ref now } => {
                (StatusCode::CONFLICT, Cause { plan: Some(now.clone()), ..Reason::PlanChanged.into() })
            }
            ChangeError::Unknown { id } => (StatusCode::NOT_FOUND, about(id, Reason::UnknownChange)),
        };
        Self::new(status, error.to_string(), cause)
    }
}

fn is_stored(change: &Change) -> bool {
    !matches!(change.status.known(), Some(ChangeStatus::Planned | ChangeStatus::Unchanged))
}

/// Names the change in the audit log.
pub(super) fn subject(change: &Change) -> Extension<Subject> {
    Extension(if is_stored(change) {
        Subject { target: Some(format!("change {}", change.id)), detail: change.summary.clone() }
    } else {
        Subject { target: None, detail: format!("{}: nothing needs to change", change.summary) }
    })
}

/// Whether a change is stored and has not ended.
pub(super) fn is_pending(change: &Change) -> bool {
    matches!(change.status.known(), Some(ChangeStatus::Running | ChangeStatus::Cancelling))
}

/// Why there is no map.
pub(super) struct NoMap {
    reason: Reason,
    pub(super) detail: String,
}

impl NoMap {
    fn of(topology: &Topology) -> Self {
        let (reason, detail) = if topology.is_reachable() {
            let detail = "the cluster has not stored its map yet. That takes every broker, with the same \
                          priorities, and a leader in every group; `evenkeel health` and the gateway's log name what is missing";
            (Reason::NoMap, detail)
        } else {
            (Reason::NoBroker, "no broker is reachable; start one, or correct cluster.brokers")
        };
        Self { reason, detail: detail.to_owned() }
    }
}

impl HttpState {
    /// The newest map that this gateway has seen. It needs no quorum.
    pub(super) async fn stored_map(&self) -> Result<Arc<ClusterMap>, NoMap> {
        let mut topology = self.topology.clone();
        drop(timeout(MAP_WAIT, topology.wait_for(|view| view.map.is_some())).await);
        let view = topology.borrow();
        view.map.clone().ok_or_else(|| NoMap::of(&view))
    }

    /// The id of the last completed change. Every change writes the map, so the history is read only after that,
    /// and while a change runs. Without the system group, it is the id that was last read.
    pub(super) async fn last_completed_change(&self, topology: &Topology) -> Option<u64> {
        let known = *self.last_change.lock();
        let version = topology.map.as_ref()?.head.version;
        if known.settled_at == Some(version) || !topology.has_system_leader() {
            return known.id;
        }
        let Ok(Ok(ChangeList { changes })) = timeout(HISTORY_WAIT, self.changes.list()).await else {
            return known.id;
        };
        let id =
            changes.iter().find(|change| change.status == ChangeStatus::Completed).map(|change| change.id);
        let settled_at = (!changes.iter().any(is_pending)).then_some(version);
        *self.last_change.lock() = LastChange { id, settled_at };
        id
    }
}
