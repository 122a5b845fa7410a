//! Starts, shows and cancels rebalances. Wire-compatible with Zeebe 8.10's `/cluster/v2/rebalance`.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use evenkeel_api::problem::{Cause, Reason};
use evenkeel_api::rebalance::{self as api, Balance, Cancelled, History, Run};
use evenkeel_controller::runs::{
    Accepted, BadRequest, NoEvents, NotStarted, RebalanceRequest, RefusedBecause, RunEvent,
};
use evenkeel_input::parse_bool;
use futures::StreamExt;
use utoipa::openapi::ObjectBuilder;

use super::errors::{
    BAD_REQUEST, CONFLICT, NOT_FOUND, STORE_ERRORS, TOO_LARGE, problem, problem_with, store_failed,
};
use super::operation::{Operation, delete, get, integer_from, one_of, post, string, switch};
use super::query::Parameters;
use super::rules::Rules;
use super::state::{HttpState, SharedState};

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
    (run.map(|id| [(header::LOCATION, format!("{REBALANCE_PATH}/{id}"))]), response).into_response()
}

async fn start(State(state): State<SharedState>, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
    let parsed = dry_run(&uri).and_then(|dry| Ok((dry, parse_request(&state, &headers, &body)?)));
    let (dry, request) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return problem(StatusCode::BAD_REQUEST, &uri, error.to_string()),
    };
    if dry {
        return match state.rebalancer.dry_run(&request).await {
            Ok(balance) => (StatusCode::ACCEPTED, Json(balance)).into_response(),
            Err(error) => not_started(&uri, &error),
        };
    }
    let (status, run) = match state.rebalancer.start(&request).await {
        Ok(accepted) => status_of(accepted),
        Err(error) => return not_started(&uri, &error),
    };
    let balance = state.rebalancer.balance_with(run, &request.settings).await;
    with_status((StatusCode::ACCEPTED, Json(balance)), status, run)
}

fn parse_request(
    state: &HttpState,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<RebalanceRequest, BadRequest> {
    let request = RebalanceRequest::parse(body, state.rebalancer.defaults())?;
    let idempotency_key = idempotency_key(headers)?.map(str::to_owned);
    Ok(RebalanceRequest { always_a_run: true, idempotency_key, ..request })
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
    let parameters = Parameters::of(uri, &["dryRun"]).map_err(|refusal| BadRequest(refusal.to_string()))?;
    let Some(given) = parameters.given("dryRun") else { return Ok(false) };
    parse_bool(&String::from_utf8_lossy(given))
        .map_err(|_| BadRequest(format!("dryRun = \"{}\": write true or false", given.escape_ascii())))
}

pub(super) fn is_dry_run(uri: &Uri) -> bool {
    dry_run(uri) == Ok(true)
}

/// The response if no run was started.
pub(super) fn not_started(uri: &Uri, error: &NotStarted) -> Response {
    let (status, cause) = match error {
        NotStarted::Store(error) => return store_failed(uri, error),
        NotStarted::Active { id } => {
            (StatusCode::CONFLICT, Cause { rebalance_id: Some(*id), ..Reason::Active.into() })
        }
        NotStarted::Paused => (StatusCode::CONFLICT, Reason::Paused.into()),
        NotStarted::PlanChanged { now, .. } => {
            (StatusCode::CONFLICT, Cause { plan: Some(now.clone()), ..Reason::PlanChanged.into() })
        }
        NotStarted::Refused(RefusedBecause::PriorityElectionDisabled) => {
            (StatusCode::CONFLICT, Reason::PriorityElectionDisabled.into())
        }
        NotStarted::Refused(RefusedBecause::NoPrimary) => (StatusCode::CONFLICT, Reason::NoPrimary.into()),
        NotStarted::Refused(RefusedBecause::LoadUnknown { .. }) => {
            (StatusCode::CONFLICT, Reason::LoadUnknown.into())
        }
        NotStarted::Refused(RefusedBecause::NoBroker) => {
            (StatusCode::SERVICE_UNAVAILABLE, Reason::NoBroker.into())
        }
        NotStarted::UnknownPartition { .. } => (StatusCode::BAD_REQUEST, Reason::UnknownPartition.into()),
        NotStarted::UnknownBroker { node } => {
            (StatusCode::BAD_REQUEST, Cause { node_id: Some(node.0), ..Reason::UnknownBroker.into() })
        }
    };
    let running = cause.rebalance_id;
    with_location(problem_with(status, uri, error.to_string(), cause), running)
}

async fn balance(State(state): State<SharedState>, uri: Uri) -> Response {
    match state.rebalancer.balance(None).await {
        Ok(balance) => Json(balance).into_response(),
        Err(error) => store_failed(&uri, &error),
    }
}

async fn run(State(state): State<SharedState>, Path(id): Path<String>, uri: Uri) -> Response {
    let found = match id.parse() {
        Ok(id) => state.rebalancer.find(id).await,
        Err(_) => Ok(None),
    };
    match found {
        Ok(Some(run)) => Json(run).into_response(),
        Ok(None) => unknown(&uri, &id),
        Err(error) => store_failed(&uri, &error),
    }
}

async fn events(State(state): State<SharedState>, Path(id): Path<String>, uri: Uri) -> Response {
    let Ok(number) = id.parse() else { return unknown(&uri, &id) };
    let permit = match state.permits.run_streams.acquire(1) {
        Ok(permit) => permit,
        Err(full) => return problem(StatusCode::SERVICE_UNAVAILABLE, &uri, full.to_string()),
    };
    match state.rebalancer.events().follow(number).await {
        Ok(events) => {
            let events = events.inspect(move |_| _ = &permit);
            Sse::new(events.map(sse_event)).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
        }
        Err(NoEvents::Unknown(_)) => unknown(&uri, &id),
        Err(NoEvents::Store(error)) => store_failed(&uri, &error),
    }
}

fn sse_event(event: RunEvent) -> Result<Event, axum::Error> {
    match event {
        RunEvent::Snapshot(run) => Event::default().event("rebalance").json_data(run),
        RunEvent::Partition(partition) => Event::default().event("partition").json_data(partition),
        RunEvent::Finished(run) => Event::default().event("finished").json_data(run),
    }
}

fn unknown(uri: &Uri, id: &str) -> Response {
    let detail = format!("run {id} is not known; see {REBALANCE_PATH}/history for those that are");
    let cause = Cause { rebalance_id: id.parse().ok(), ..Reason::UnknownRun.into() };
    problem_with(StatusCode::NOT_FOUND, uri, detail, cause)
}

async fn history(State(state): State<SharedState>, uri: Uri) -> Response {
    match state.rebalancer.history().await {
        Ok(rebalances) => Json(History { rebalances }).into_response(),
        Err(error) => store_failed(&uri, &error),
    }
}

async fn cancel(State(state): State<SharedState>, uri: Uri) -> Response {
    cancelled(&state, None, &uri).await
}

async fn cancel_one(State(state): State<SharedState>, Path(id): Path<String>, uri: Uri) -> Response {
    match id.parse() {
        Ok(id) => cancelled(&state, Some(id), &uri).await,
        Err(_) => unknown(&uri, &id),
    }
}

async fn cancelled(state: &HttpState, id: Option<u64>, uri: &Uri) -> Response {
    match state.rebalancer.cancel(id).await {
        Ok(was_running) => Json(Cancelled { was_running }).into_response(),
        Err(error) => store_failed(uri, &error),
    }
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
