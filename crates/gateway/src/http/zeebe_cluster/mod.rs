//! Zeebe's cluster management API, on the monitoring port. It keeps nothing of its own: [`requests`] and
//! [`responses`] translate to and from the changes that the native routes serve.

mod requests;
mod responses;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Path, Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use evenkeel_api::changes::{Change, ChangeRequest};
use evenkeel_api::zeebe_cluster::{
    ZeebeBrokerIds, ZeebeChange, ZeebeChangeList, ZeebeCluster, ZeebeError, ZeebeJoin, ZeebePatch, ZeebePlan,
};
use evenkeel_cluster::map::ClusterMap;
use evenkeel_controller::changes::ChangeError;
use evenkeel_controller::cluster::Unavailable;
use evenkeel_controller::system_store::SystemStoreError;
use evenkeel_server::http::RouteInput;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use self::requests::Query;
use super::changes::{NoMap, is_pending, subject};
use super::errors::ErrorDetail;
use super::operation::{Operation, Port, delete, get, integer_from, patch, post, switch};
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use crate::http::query::Parameters;

const ROOT: &str = "/actuator/cluster";
/// Zeebe's cancel ends a change at once, so the response waits a while for moves to wind down.
const CANCEL_WAIT: Duration = Duration::from_secs(3);
const CANCEL_POLL: Duration = Duration::from_millis(100);

/// Whether a path belongs to this API.
pub(super) fn serves(path: &str) -> bool {
    path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

const CHANGES: Rules = Rules::audited("change").with_dry_run(is_dry_run);

pub(super) fn operations() -> Vec<Operation> {
    const BROKER: &str = "/actuator/cluster/brokers/{node}";
    const CHANGE: &str = "/actuator/cluster/changes/{id}";
    let plans = |operation: Operation| {
        operation
            .query("dryRun", switch(), "Show the plan and start nothing")
            .json::<ZeebePlan>(202, "The plan")
            .json::<ZeebeError>(400, "The request is invalid or not allowed")
            .json::<ZeebeError>(409, "Another change is pending")
    };
    let forces = |operation: Operation| {
        let description = "Remove lost brokers and copy nothing. Every partition needs a surviving majority";
        plans(operation).query("force", switch(), description)
    };
    let of_broker =
        |operation: Operation| plans(operation).path_parameter("node", integer_from(0), "The broker");
    let of_change = |operation: Operation| operation.path_parameter("id", integer_from(0), "The change");
    let mut operations = vec![
        get(ROOT, show)
            .named("zeebeCluster", "The brokers with their replicas, and the latest changes")
            .json::<ZeebeCluster>(200, "The cluster"),
        forces(patch(ROOT, reconfigure, CHANGES))
            .named(
                "zeebePatchCluster",
                "Adds or removes brokers, changes the replication factor, or doubles the partitions",
            )
            .json_body::<ZeebePatch>("What to change"),
        forces(post("/actuator/cluster/brokers", scale, CHANGES))
            .named("zeebeScale", "Scales the cluster to exactly these brokers")
            .query("replicationFactor", integer_from(1), "By default the smallest that any partition has")
            .json_body::<ZeebeBrokerIds>("The brokers that are to remain"),
        of_broker(post(BROKER, admit, CHANGES)).named("zeebeAddBroker", "Admits a broker, and moves nothing"),
        of_broker(delete(BROKER, retire, CHANGES))
            .named("zeebeRemoveBroker", "Removes a broker that has no replica"),
        get("/actuator/cluster/changes", list)
            .named("zeebeChanges", "The running change and the most recent ones")
            .json::<ZeebeChangeList>(200, "The changes"),
        of_change(get(CHANGE, show_change))
            .named("zeebeChange", "One change")
            .json::<ZeebeChange>(200, "The change")
            .json::<ZeebeError>(404, "There is no such change"),
        of_change(delete(
            CHANGE,
            cancel,
            Rules::audited("cancel-change").of("change ").input(RouteInput::Checked),
        ))
        .named("zeebeCancelChange", "Cancels the pending change")
        .json::<ZeebeCluster>(200, "The cluster")
        .json::<ZeebeError>(400, "That change is not pending"),
    ];
    for (path, suffix) in [
        ("/actuator/cluster/brokers/{node}/partitions/{partition}", "OfBroker"),
        ("/actuator/cluster/partitions/{partition}/brokers/{node}", "OfPartition"),
    ] {
        let steps = [
            post(path, join, CHANGES)
                .named(&format!("zeebeAddReplica{suffix}"), "Adds a replica")
                .json_body::<ZeebeJoin>("Its priority"),
            delete(path, leave, CHANGES).named(&format!("zeebeRemoveReplica{suffix}"), "Removes a replica"),
        ];
        operations.extend(
            steps.map(|step| of_broker(step).path_parameter("partition", integer_from(1), "The partition")),
        );
    }
    let described = operations.into_iter().map(|operation| {
        operation
            .on(&[Port::GatewayMonitoring])
            .json::<ZeebeError>(500, "Anything else")
            .json::<ZeebeError>(502, "No broker is reachable, or the system group has no leader")
            .json::<ZeebeError>(504, "The system group did not respond in time")
    });
    described.collect()
}

fn is_dry_run(uri: &Uri) -> bool {
    let parameters = Parameters::of(uri, &["dryRun", "force", "replicationFactor"]);
    parameters.and_then(|given| given.zeebe_switch("dryRun")) == Ok(true)
}

/// Wraps all routes of the monitoring port. Gives this API's errors Zeebe's format, whichever layer made them,
/// and answers the requests that it does not implement.
pub(super) async fn in_zeebe_format(request: Request, next: Next) -> Response {
    if !serves(request.uri().path()) {
        return next.run(request).await;
    }
    if let Some(message) = unimplemented(request.method(), request.uri()) {
        return (StatusCode::NOT_IMPLEMENTED, message).into_response();
    }
    let mut response = next.run(request).await;
    if let Some(ErrorDetail(message)) = response.extensions().get().cloned() {
        let json = serde_json::to_vec(&ZeebeError { message }).unwrap_or_default();
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
        response.headers_mut().remove(header::CONTENT_LENGTH);
        *response.body_mut() = Body::from(json);
    }
    response
}

/// Why a request gets a 501, if it does. Pure.
fn unimplemented(method: &Method, uri: &Uri) -> Option<&'static str> {
    let words: Vec<&str> = uri.path().trim_matches('/').split('/').skip(2).collect();
    match (method.as_str(), words.as_slice()) {
        ("POST", ["partitions"]) | ("POST" | "DELETE", ["partitions", _]) | ("PATCH", ["routing-state"]) => {
            Some(
                "partitions can only double, and routing follows; PATCH /actuator/cluster with partitions.count",
            )
        }
        ("POST", ["changes"] | ["changes", _]) => Some("start a change with PATCH /actuator/cluster"),
        ("POST", ["purge"]) => {
            Some("purging is not supported; start a new cluster on empty data directories")
        }
        ("DELETE", ["changes", _]) if Query::of(uri, &["dryRun"]).is_ok_and(|query| query.dry_run) => {
            Some("cancelling has no dry run, and nothing was done")
        }
        _ => None,
    }
}

/// An error response.
struct Failure(StatusCode, String);

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self(status, message) = self;
        (status, axum::Extension(ErrorDetail(message.clone())), Json(ZeebeError { message })).into_response()
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self(StatusCode::BAD_REQUEST, message)
    }
}

impl From<NoMap> for Failure {
    fn from(NoMap { detail, .. }: NoMap) -> Self {
        Self(StatusCode::BAD_GATEWAY, detail)
    }
}

impl From<ChangeError> for Failure {
    fn from(error: ChangeError) -> Self {
        let status = match &error {
            // Callers take a 409 to mean that they should wait for another change.
            ChangeError::Invalid(_) | ChangeError::Refused(_) | ChangeError::PlanChanged { .. } => {
                StatusCode::BAD_REQUEST
            }
            ChangeError::Active { .. } | ChangeError::Store(SystemStoreError::Conflict { .. }) => {
                StatusCode::CONFLICT
            }
            ChangeError::Unknown { .. } => StatusCode::NOT_FOUND,
            ChangeError::Store(SystemStoreError::Unavailable(Unavailable::NoLeader(_))) => {
                StatusCode::BAD_GATEWAY
            }
            ChangeError::Store(SystemStoreError::Unavailable(
                Unavailable::TimedOut(_) | Unavailable::OutcomeUnknown,
            )) => StatusCode::GATEWAY_TIMEOUT,
            ChangeError::Store(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(status, error.to_string())
    }
}

type Answer = Result<Response, Failure>;

/// A request that may start a change.
struct Call {
    state: SharedState,
    uri: Uri,
    caller: String,
    body: Bytes,
}

impl FromRequest<SharedState> for Call {
    type Rejection = Response;

    async fn from_request(request: Request, state: &SharedState) -> Result<Self, Response> {
        let (uri, (caller, _)) = (request.uri().clone(), evenkeel_server::http::sender(request.extensions()));
        let body = Bytes::from_request(request, state).await.map_err(IntoResponse::into_response)?;
        Ok(Self { state: Arc::clone(state), uri, caller, body })
    }
}

impl Call {
    async fn plan(
        self,
        parameters: &[&str],
        translate: impl FnOnce(&ClusterMap, Query, &[u8]) -> Result<ChangeRequest, String>,
    ) -> Answer {
        let query = Query::of(&self.uri, parameters)?;
        let map = self.state.stored_map().await?;
        let request = translate(&map, query, &self.body)?;
        let change = self.state.changes.start_or_defer(&request, query.dry_run, &self.caller).await?;
        Ok((StatusCode::ACCEPTED, subject(&change), Json(responses::plan(&map, &change))).into_response())
    }
}

#[derive(Deserialize)]
struct ReplicaPath {
    node: String,
    partition: String,
}

async fn reconfigure(call: Call) -> Answer {
    call.plan(&["dryRun", "force"], requests::patch).await
}

async fn scale(call: Call) -> Answer {
    call.plan(&["dryRun", "force", "replicationFactor"], requests::scale).await
}

async fn admit(Path(node): Path<String>, call: Call) -> Answer {
    call.plan(&["dryRun"], |map, _, body| requests::admit(map, &node, body)).await
}

async fn retire(Path(node): Path<String>, call: Call) -> Answer {
    call.plan(&["dryRun"], |map, _, body| requests::retire(map, &node, body)).await
}

async fn join(Path(path): Path<ReplicaPath>, call: Call) -> Answer {
    call.plan(&["dryRun"], |map, _, body| requests::join(map, &path.node, &path.partition, body)).await
}

async fn leave(Path(path): Path<ReplicaPath>, call: Call) -> Answer {
    call.plan(&["dryRun"], |map, _, body| requests::leave(map, &path.node, &path.partition, body)).await
}

async fn show(State(state): State<SharedState>) -> Answer {
    let (map, history) = map_and_history(&state).await?;
    Ok(Json(responses::cluster(&map, &history)).into_response())
}

async fn list(State(state): State<SharedState>) -> Answer {
    let (map, history) = map_and_history(&state).await?;
    let changes = history.iter().map(|change| responses::change(&map, change)).collect();
    Ok(Json(ZeebeChangeList { changes }).into_response())
}

async fn show_change(State(state): State<SharedState>, Path(id): Path<String>) -> Answer {
    let change = state.changes.get(change_id(&id)?).await?;
    let map = state.stored_map().await?;
    Ok(Json(responses::change(&map, &change)).into_response())
}

async fn cancel(Path(id): Path<String>, Call { state, uri, body, .. }: Call) -> Answer {
    Query::of(&uri, &["dryRun"])?;
    requests::no_body(&body)?;
    let id = change_id(&id)?;
    if !state.changes.list().await?.changes.iter().any(|change| change.id == id && is_pending(change)) {
        return Err(format!("change {id} is not pending; GET {ROOT} shows the one that is").into());
    }
    let change = state.changes.cancel(id).await?;
    let ended = async {
        while state.changes.get(id).await.is_ok_and(|change| is_pending(&change)) {
            sleep(CANCEL_POLL).await;
        }
    };
    // After that, the response shows it as still pending.
    let _ = timeout(CANCEL_WAIT, ended).await;
    Ok((subject(&change), show(State(state)).await?).into_response())
}

fn change_id(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| format!("change {text:?}: write a change id, which is a number"))
}

/// The history is newest first, with the moves of the pending change. The map is taken last, so that it shows
/// what a completed change did.
async fn map_and_history(state: &HttpState) -> Result<(Arc<ClusterMap>, Vec<Change>), Failure> {
    state.stored_map().await?;
    let mut history = state.changes.list().await?.changes;
    if let Some(pending) = history.iter_mut().find(|change| is_pending(change)) {
        *pending = state.changes.get(pending.id).await?;
    }
    Ok((state.stored_map().await?, history))
}
