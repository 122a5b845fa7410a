//! The rebalance routes of the API port, wire-compatible with Zeebe 8.10's `/cluster/v2/rebalance`, and the
//! actuator's.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use evenkeel_controller::cluster::Unavailable;
use evenkeel_controller::runs::{
    Accepted, BadRequest, NoEvents, NotStarted, RebalanceRequest, RefusedBecause, RunEvent,
};
use evenkeel_controller::system_store::SystemStoreError;
use futures::StreamExt;
use serde_json::json;

use super::records::Parameters;
use super::routes::{HttpState, problem, problem_with};

/// Where runs are found on the API port.
const REBALANCE_PATH: &str = "/cluster/v2/rebalance";
pub(crate) const REBALANCE_STATUS: &str = "rebalance-status";
const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// A longer key is somebody's mistake.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;
/// Keeps proxies from closing the event stream of a run that is waiting.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The routes of the API port.
pub(crate) fn routes() -> Router<HttpState> {
    Router::new()
        .route(REBALANCE_PATH, get(balance).post(start).delete(cancel))
        .route("/cluster/v2/rebalance/history", get(history))
        .route("/cluster/v2/rebalance/{id}", get(run).delete(cancel_one))
        .route("/cluster/v2/rebalance/{id}/events", get(events))
}

/// Zeebe's contract: 200 without a body, whatever the outcome. The headers say more to clients that look.
pub(crate) async fn actuator(State(state): State<HttpState>) -> Response {
    let (status, run) = match state.rebalancer.start(&RebalanceRequest::default()).await {
        Ok(accepted) => in_words(accepted),
        Err(NotStarted::Active { id }) => ("running", Some(id)),
        Err(_) => return actuator_refused(),
    };
    let mut response = StatusCode::OK.into_response();
    tell(&mut response, status, run);
    response
}

/// The actuator's answer if nothing was done. The log says why.
pub(crate) fn actuator_refused() -> Response {
    let mut response = StatusCode::OK.into_response();
    tell(&mut response, "refused", None);
    response
}

/// The `Rebalance-Status`, and the id of the run to look at.
fn in_words(accepted: Accepted) -> (&'static str, Option<u64>) {
    match accepted {
        Accepted::Started { id } | Accepted::StartedBefore { id } => ("started", Some(id)),
        Accepted::Noop { run } => ("noop", run),
    }
}

fn tell(response: &mut Response, status: &'static str, run: Option<u64>) {
    response.headers_mut().insert(REBALANCE_STATUS, HeaderValue::from_static(status));
    if let Some(id) = run {
        locate(response, id);
    }
}

/// Says where to find the run.
pub(crate) fn locate(response: &mut Response, id: u64) {
    if let Ok(location) = HeaderValue::try_from(format!("{REBALANCE_PATH}/{id}")) {
        response.headers_mut().insert(header::LOCATION, location);
    }
}

async fn start(State(state): State<HttpState>, uri: Uri, headers: HeaderMap, body: Bytes) -> Response {
    let understood = dry_run(&uri).and_then(|dry| Ok((dry, read(&headers, &body)?)));
    let (dry, request) = match understood {
        Ok(understood) => understood,
        Err(error) => return problem(StatusCode::BAD_REQUEST, &uri, error.to_string()),
    };
    if dry {
        return match state.rebalancer.dry_run(&request).await {
            Ok(balance) => (StatusCode::ACCEPTED, Json(balance)).into_response(),
            Err(error) => not_started(&uri, &error),
        };
    }
    let (status, run) = match state.rebalancer.start(&request).await {
        Ok(accepted) => in_words(accepted),
        Err(error) => return not_started(&uri, &error),
    };
    let balance = state.rebalancer.balance_with(run, &request.settings).await;
    let mut response = (StatusCode::ACCEPTED, Json(balance)).into_response();
    tell(&mut response, status, run);
    response
}

fn read(headers: &HeaderMap, body: &[u8]) -> Result<RebalanceRequest, BadRequest> {
    let mut request = RebalanceRequest { always_a_run: true, ..RebalanceRequest::parse(body)? };
    if let Some(key) = headers.get(IDEMPOTENCY_KEY) {
        let key = key.to_str().ok().filter(|key| (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()));
        let key = key.ok_or_else(|| {
            BadRequest(format!(
                "Idempotency-Key: give 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII characters"
            ))
        })?;
        request.idempotency_key = Some(key.to_owned());
    }
    Ok(request)
}

/// `?dryRun=true`, in every spelling that Zeebe's gateway accepts: Python clients send `True`. Any other
/// parameter is refused, because a typo must not start a run.
pub(crate) fn dry_run(uri: &Uri) -> Result<bool, BadRequest> {
    let parameters = Parameters::of(uri, &["dryRun"]).map_err(|refusal| BadRequest(refusal.to_string()))?;
    let Some(given) = parameters.given("dryRun") else { return Ok(false) };
    let is_any_of = |words: [&str; 4]| words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(given));
    if is_any_of(["true", "on", "yes", "1"]) {
        Ok(true)
    } else if is_any_of(["false", "off", "no", "0"]) {
        Ok(false)
    } else {
        Err(BadRequest(format!("dryRun = \"{}\": write true or false", given.escape_ascii())))
    }
}

/// What the client is told if no run was started.
pub(crate) fn not_started(uri: &Uri, error: &NotStarted) -> Response {
    let status = match error {
        NotStarted::Active { id } => {
            let mut response = problem_with(
                StatusCode::CONFLICT,
                uri,
                error.to_string(),
                json!({"rebalanceId": id, "reason": "ACTIVE"}),
            );
            locate(&mut response, *id);
            return response;
        }
        NotStarted::Store(error) => return store_failed(uri, error),
        NotStarted::Paused => (StatusCode::CONFLICT, "PAUSED"),
        NotStarted::PlanChanged { .. } => (StatusCode::CONFLICT, "PLAN_CHANGED"),
        NotStarted::Refused(RefusedBecause::PriorityElectionDisabled) => {
            (StatusCode::CONFLICT, "PRIORITY_ELECTION_DISABLED")
        }
        NotStarted::Refused(RefusedBecause::NoPrimary) => (StatusCode::CONFLICT, "NO_PRIMARY"),
        NotStarted::Refused(RefusedBecause::NoBroker) => (StatusCode::SERVICE_UNAVAILABLE, "NO_BROKER"),
        NotStarted::UnknownPartition { .. } => (StatusCode::BAD_REQUEST, "UNKNOWN_PARTITION"),
        NotStarted::UnknownBroker { .. } => (StatusCode::BAD_REQUEST, "UNKNOWN_BROKER"),
    };
    problem_with(status.0, uri, error.to_string(), json!({"reason": status.1}))
}

/// What the client is told if the system group did not do its part.
pub(crate) fn store_failed(uri: &Uri, error: &SystemStoreError) -> Response {
    let status = match error {
        SystemStoreError::Unavailable(Unavailable::BadResponse(_)) => StatusCode::BAD_GATEWAY,
        SystemStoreError::Unavailable(Unavailable::TimedOut(_) | Unavailable::OutcomeUnknown) => {
            StatusCode::GATEWAY_TIMEOUT
        }
        SystemStoreError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        SystemStoreError::Conflict { .. } | SystemStoreError::Unreadable { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    };
    problem(status, uri, error.to_string())
}

async fn balance(State(state): State<HttpState>, uri: Uri) -> Response {
    match state.rebalancer.balance(None).await {
        Ok(balance) => Json(balance).into_response(),
        Err(error) => store_failed(&uri, &error),
    }
}

async fn run(State(state): State<HttpState>, Path(id): Path<String>, uri: Uri) -> Response {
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

async fn events(State(state): State<HttpState>, Path(id): Path<String>, uri: Uri) -> Response {
    let Ok(number) = id.parse() else { return unknown(&uri, &id) };
    match state.rebalancer.events().follow(number).await {
        Ok(events) => {
            Sse::new(events.map(sse_event)).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
        }
        Err(NoEvents::Unknown(_)) => unknown(&uri, &id),
        Err(NoEvents::Store(error)) => store_failed(&uri, &error),
        Err(error @ NoEvents::TooMany) => problem(StatusCode::SERVICE_UNAVAILABLE, &uri, error.to_string()),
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
    problem(StatusCode::NOT_FOUND, uri, detail)
}

async fn history(State(state): State<HttpState>, uri: Uri) -> Response {
    match state.rebalancer.history().await {
        Ok(rebalances) => Json(json!({"rebalances": rebalances})).into_response(),
        Err(error) => store_failed(&uri, &error),
    }
}

async fn cancel(State(state): State<HttpState>, uri: Uri) -> Response {
    cancelled(&state, None, &uri).await
}

async fn cancel_one(State(state): State<HttpState>, Path(id): Path<String>, uri: Uri) -> Response {
    match id.parse() {
        Ok(id) => cancelled(&state, Some(id), &uri).await,
        Err(_) => unknown(&uri, &id),
    }
}

async fn cancelled(state: &HttpState, id: Option<u64>, uri: &Uri) -> Response {
    match state.rebalancer.cancel(id).await {
        Ok(was_running) => Json(json!({"wasRunning": was_running})).into_response(),
        Err(error) => store_failed(uri, &error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_dry_or_not_and_what_is_mistyped_starts_none() {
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
