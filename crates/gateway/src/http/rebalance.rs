//! Starts, shows and cancels rebalances. Wire-compatible with Zeebe 8.10's `/cluster/v2/rebalance`.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{Extensions, HeaderMap, StatusCode, Uri, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_api::rebalance::{self as api, Balance, Cancelled, History, Run};
use evenkeel_controller::runs::{
    Accepted, BadRequest, NoEvents, NotStarted, RebalanceRequest, RefusedBecause, RunEvent,
};
use futures::StreamExt;
use utoipa::openapi::ObjectBuilder;

use super::api_error::{ApiError, ApiResult};
use super::errors::{BAD_REQUEST, CONFLICT, NOT_FOUND, STORE_ERRORS, TOO_LARGE};
use super::operation::{Operation, delete, get, integer_from, one_of, post, string, switch};
use super::query::Parameters;
use super::rules::Rules;
use super::state::SharedState;
use crate::revocation::Revocation;

pub(super) const REBALANCE_PATH: &str = "/cluster/v2/rebalance";
pub(super) const REBALANCE_STATUS: &str = "rebalance-status";
const IDEMPOTENCY_KEY: &str = "idempotency-key";
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;
/// Keeps proxies from closing the event stream of a run that is waiting.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

pub(super) fn operations() -> Vec<Operation> {
    let of_run = |operation: Operation| {
        operation.path_parameter("id", integer_from(0), "The rebalance's id").errors(&[NOT_FOUND])
    };
    let operations = [
        get(REBALANCE_PATH, balance)
            .named("balance", "Whether the cluster is balanced, with the running rebalance and the last one")
            .json::<Balance>(200, "The balance"),
        post(REBALANCE_PATH, start, Rules::audited("rebalance").with_dry_run(is_dry_run))
            .named("rebalance", "Starts a rebalance, or shows its plan")
            .query("dryRun", switch(), "Show the plan and start nothing")
            .header("Idempotency-Key", idempotency_key_schema(), "The same key gives the same rebalance")
            .json_body::<api::RebalanceRequest>("The settings. No body means the defaults")
            .json::<Balance>(202, "runningRebalance is the rebalance, or the plan of a dry run")
            .response_header(
                "Rebalance-Status",
                one_of(&["started", "noop"]),
                "noop: nothing has to move. Absent after a dry run",
            )
            .response_header("Location", string(), "The rebalance. Absent after a dry run")
            .errors(&[BAD_REQUEST, CONFLICT, TOO_LARGE]),
        delete(REBALANCE_PATH, cancel, Rules::audited("cancel"))
            .named("cancelRebalance", "Cancels the running rebalance")
            .json::<Cancelled>(200, "Whether one was running")
            .errors(&[BAD_REQUEST]),
        get("/cluster/v2/rebalance/history", history)
            .named("rebalanceHistory", "The last 100 rebalances, newest first")
            .json::<History>(200, "The rebalances"),
        of_run(get("/cluster/v2/rebalance/{id}", run))
            .named("rebalanceRun", "One rebalance")
            .json::<Run>(200, "The rebalance"),
        of_run(delete("/cluster/v2/rebalance/{id}", cancel_one, Rules::audited("cancel").of("rebalance ")))
            .named("cancelRebalanceRun", "Cancels this rebalance, if it is running")
            .json::<Cancelled>(200, "Whether it was running")
            .errors(&[BAD_REQUEST]),
        of_run(get("/cluster/v2/rebalance/{id}/events", events))
            .named("rebalanceEvents", "Follows one rebalance")
            .text(
                "text/event-stream",
                "Events: rebalance (a Run), partition (a RunPartition) and finished (a Run)",
            ),
    ];
    operations.map(|operation| operation.errors(STORE_ERRORS)).into()
}

/// The `Rebalance-Status`, and the id of the run.
pub(super) fn status_of(accepted: Accepted) -> (&'static str, Option<u64>) {
    match accepted {
        Accepted::Started { id } | Accepted::StartedBefore { id } => ("started", Some(id)),
        Accepted::Noop { run } => ("noop", run),
    }
}

/// Adds `Rebalance-Status`, and the run's `Location`.
pub(super) fn with_status(response: impl IntoResponse, status: &'static str, run: Option<u64>) -> Response {
    with_location(([(REBALANCE_STATUS, status)], response), run)
}

/// Adds the run's `Location`, if there is a run. The audit log reads the id from it, too.
pub(super) fn with_location(response: impl IntoResponse, run: Option<u64>) -> Response {
    (run.map(|id| [(header::LOCATION, path_of(id))]), response).into_response()
}

fn path_of(run: u64) -> String {
    format!("{REBALANCE_PATH}/{run}")
}

async fn start(State(state): State<SharedState>, uri: Uri, headers: HeaderMap, body: Bytes) -> ApiResult {
    let is_dry = dry_run(&uri)?;
    let request = RebalanceRequest::parse(&body, state.rebalancer.defaults())?;
    let idempotency_key = idempotency_key(&headers)?.map(str::to_owned);
    let request = RebalanceRequest { always_a_run: true, idempotency_key, ..request };
    if is_dry {
        return Ok((StatusCode::ACCEPTED, Json(state.rebalancer.dry_run(&request).await?)).into_response());
    }
    let (status, run) = status_of(state.rebalancer.start(&request).await?);
    let balance = state.rebalancer.balance_with(run, &request.settings).await;
    Ok(with_status((StatusCode::ACCEPTED, Json(balance)), status, run))
}

pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, BadRequest> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    let key = key.to_str().ok().filter(|key| (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()));
    key.map(Some).ok_or_else(|| {
        BadRequest(format!("Idempotency-Key: give 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"))
    })
}

pub(super) fn idempotency_key_schema() -> ObjectBuilder {
    string().min_length(Some(1)).max_length(Some(IDEMPOTENCY_KEY_BYTES_MAX))
}

/// `?dryRun=true`, in every spelling that Zeebe's gateway accepts: Python clients send `True`. Any other
/// parameter is refused, because a typo must not start a run.
pub(super) fn dry_run(uri: &Uri) -> Result<bool, BadRequest> {
    let is_dry = Parameters::of(uri, &["dryRun"]).and_then(|given| given.zeebe_switch("dryRun"));
    is_dry.map_err(|refusal| BadRequest(refusal.to_string()))
}

pub(super) fn is_dry_run(uri: &Uri) -> bool {
    dry_run(uri) == Ok(true)
}

/// The error if no run was started. It points to the run that is in the way, if any.
impl From<NotStarted> for ApiError {
    fn from(error: NotStarted) -> Self {
        let detail = error.to_string();
        let cause = match error {
            NotStarted::Store(error) => return error.into(),
            NotStarted::Active { id } => Cause { rebalance_id: Some(id), ..Reason::Active.into() },
            NotStarted::Paused => Reason::Paused.into(),
            NotStarted::PlanChanged { now, .. } => Cause { plan: Some(now), ..Reason::PlanChanged.into() },
            NotStarted::Refused(RefusedBecause::PriorityElectionDisabled) => {
                Reason::PriorityElectionDisabled.into()
            }
            NotStarted::Refused(RefusedBecause::NoPrimary) => Reason::NoPrimary.into(),
            NotStarted::Refused(RefusedBecause::LoadUnknown { .. }) => Reason::LoadUnknown.into(),
            NotStarted::Refused(RefusedBecause::NoBroker) => {
                return Self::new(StatusCode::SERVICE_UNAVAILABLE, detail, Reason::NoBroker);
            }
            NotStarted::UnknownPartition { .. } => {
                return Self::new(StatusCode::BAD_REQUEST, detail, Reason::UnknownPartition);
            }
            NotStarted::UnknownBroker { node } => {
                let cause = Cause { node_id: Some(node.0), ..Reason::UnknownBroker.into() };
                return Self::new(StatusCode::BAD_REQUEST, detail, cause);
            }
        };
        let location = cause.rebalance_id.map(path_of);
        Self::Problem { status: StatusCode::CONFLICT, detail, cause: Box::new(cause), location }
    }
}

async fn balance(State(state): State<SharedState>) -> ApiResult<Json<Balance>> {
    Ok(Json(state.rebalancer.balance(None).await?))
}

async fn run(State(state): State<SharedState>, Path(id): Path<String>) -> ApiResult<Json<Run>> {
    let number = id.parse().map_err(|_| unknown(&id))?;
    state.rebalancer.find(number).await?.map(Json).ok_or_else(|| unknown(&id))
}

async fn events(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    extensions: Extensions,
) -> ApiResult {
    let number = id.parse().map_err(|_| unknown(&id))?;
    let permit =
        state.permits.run_streams.acquire(1).map_err(|full| {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, full.to_string(), Cause::default())
        })?;
    let events = state.rebalancer.events().follow(number).await.map_err(|error| match error {
        NoEvents::Unknown(_) => unknown(&id),
        NoEvents::Store(error) => error.into(),
    })?;
    let events = events.inspect(move |_| _ = &permit).take_until(Revocation::of(&extensions).happened());
    Ok(Sse::new(events.map(sse_event)).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response())
}

fn sse_event(event: RunEvent) -> Result<Event, axum::Error> {
    match event {
        RunEvent::Snapshot(run) => Event::default().event("rebalance").json_data(run),
        RunEvent::Partition(partition) => Event::default().event("partition").json_data(partition),
        RunEvent::Finished(run) => Event::default().event("finished").json_data(run),
    }
}

fn unknown(id: &str) -> ApiError {
    let detail = format!("run {id} is not known; see {REBALANCE_PATH}/history for those that are");
    let cause = Cause { rebalance_id: id.parse().ok(), ..Reason::UnknownRun.into() };
    ApiError::new(StatusCode::NOT_FOUND, detail, cause)
}

async fn history(State(state): State<SharedState>) -> ApiResult<Json<History>> {
    Ok(Json(History { rebalances: state.rebalancer.history().await? }))
}

async fn cancel(State(state): State<SharedState>) -> ApiResult<Json<Cancelled>> {
    Ok(Json(Cancelled { was_running: state.rebalancer.cancel(None).await? }))
}

async fn cancel_one(State(state): State<SharedState>, Path(id): Path<String>) -> ApiResult<Json<Cancelled>> {
    let number = id.parse().map_err(|_| unknown(&id))?;
    Ok(Json(Cancelled { was_running: state.rebalancer.cancel(Some(number)).await? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_dry_run_is_refused() {
        let of = |query: &str| dry_run(&format!("{REBALANCE_PATH}{query}").parse().unwrap());
        for (query, expected) in [
            ("", false),
            ("?", false),
            ("?dryRun=false", false),
            ("?dryRun=true", true),
            ("?dryRun=True", true),
        ] {
            assert_eq!(of(query), Ok(expected), "{query}");
        }
        for query in
            ["?dryrun=true", "?dryRun", "?dryRun=maybe", "?dryRun=true&dryRun=false", "?dryRun=true&x=1"]
        {
            assert!(of(query).is_err(), "{query}");
        }
    }
}
