//! Key locks, elections and sessions. Keys are in bodies and queries, since they may have slashes.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, Method, Uri};
use axum::response::IntoResponse;
use axum::response::sse::Event;
use bytes::Bytes;
use evenkeel_api::elections::{
    Campaign, CampaignResult, Election, HeldRecord, Proclamation, Resigned, SessionRecords, SessionResult,
};
use evenkeel_protocol::Revision;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::{
    CampaignRequest, CampaignResponse, Held, ObserveRequest, ObserveResponse, ProclaimRequest, SessionRequest,
};
use evenkeel_server::http::LargeMessage;
use evenkeel_transport::Role;
use futures::{StreamExt, stream};
use tonic::Request;
use utoipa::openapi::{Content, Object};

use super::api_error::ApiResult;
use super::caller::KeyedCall;
use super::counted_as::CountedAs;
use super::errors::{DISK_FULL, OUTCOME_UNKNOWN, PARTITION_ERRORS, TOO_LARGE};
use super::event_streams;
use super::operation::{Operation, get, post, string};
use super::pools::{FENCE_HEADER, fence, fence_parameter, required, respond};
use super::query::Parameters;
use super::records::request_id;
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use super::watches::{error_event, event_response};
use crate::batch_json;
use crate::records::sessions::Action;
use crate::records_json::{record_json, revision_text};
use crate::refusals::Refusal;
use crate::rights::Rights;

pub(super) fn operations() -> Vec<Operation> {
    let writes = Rules::role(Role::Write);
    let of_session = |operation: Operation| {
        fence_parameter(operation)
            .problem(412, "The fence is stale (FENCED)")
            .json_body::<SessionRecords>("Records of any partitions")
            .json::<SessionResult>(200, "Done, except for those that are lost. Safe to repeat")
    };
    let changes = [
        post("/v2/elections/campaign", campaign, writes)
            .named("campaign", "Takes a key lock, or waits for it")
            .header(
                "Idempotency-Key",
                string(),
                "Makes one attempt, after the wait. A repeated request gets and renews its lock, if that is still held. If not elected, use a new key",
            )
            .json_body::<Campaign>("The candidate")
            .json::<CampaignResult>(200, "Elected or not")
            .errors(&[OUTCOME_UNKNOWN]),
        post("/v2/elections/proclaim", proclaim, writes)
            .named("proclaim", "Changes the leader's value")
            .header("Idempotency-Key", string(), "A repeated request is applied once")
            .json_body::<Proclamation>("The lock and its new value")
            .response(200, "It was changed")
            .content("application/json", Content::new(Some(Object::new())))
            .problem(409, "The record is an ordinary one, such as a restored lock (NOT_A_LOCK)")
            .problem(412, "The lock has gone (FENCED)")
            .errors(&[OUTCOME_UNKNOWN]),
        post("/v2/elections/resign", resign, writes)
            .named("resign", "Frees a key lock")
            .json_body::<HeldRecord>("The lock")
            .json::<Resigned>(200, "The caller no longer holds it. Safe to repeat"),
        of_session(post("/v2/sessions/renew", |call| for_session(Action::Renew, call), writes))
            .named("renewSession", "Restarts the TTLs of records and key locks"),
        of_session(post("/v2/sessions/release", |call| for_session(Action::Release, call), writes))
            .named("releaseSession", "Deletes the records that nobody else has changed"),
    ];
    let leader = get("/v2/elections/leader", leader)
        .named("electionLeader", "Who holds a key lock")
        .query("key", string(), "The lock")
        .json::<Election>(200, "The leader. With Accept: text/event-stream, a leader event now and after changes. An error event ends the stream.")
        .content("text/event-stream", Content::new(Some(string())));
    let all = changes.into_iter().map(|operation| operation.errors(&[TOO_LARGE, DISK_FULL])).chain([leader]);
    all.map(|operation| operation.keyed().errors(PARTITION_ERRORS)).collect()
}

/// Empty if it is not given.
fn bytes(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Bytes, Refusal> {
    let given = batch_json::bytes(name, text, encoded);
    given.map(Option::unwrap_or_default).map_err(|problem| Refusal::invalid("BAD_BODY", name, problem))
}

fn held(HeldRecord { key, key_base64, revision }: HeldRecord) -> Result<Held, Refusal> {
    let revision: Revision = revision
        .parse()
        .map_err(|error| Refusal::invalid("BAD_BODY", "revision", format!("revision: {error}")))?;
    Ok(Held { key: bytes("key", key, key_base64)?, revision: Some(revision.into()) })
}

/// Refuses what these routes would otherwise ignore, and returns the request id.
fn checked(uri: &Uri, headers: &HeaderMap, body: &[u8]) -> Result<Option<RequestId>, Refusal> {
    Parameters::of(uri, &[])?;
    if headers.contains_key(FENCE_HEADER) {
        return Err(Refusal::invalid("BAD_FENCE", "Evenkeel-Fence", "elections take no fence; leave it out"));
    }
    request_id(headers, &Method::POST, uri.path().as_bytes(), body, None)
}

async fn campaign(KeyedCall { state, rights, uri, headers, body }: KeyedCall) -> ApiResult {
    let request_id = checked(&uri, &headers, &body)?;
    let Campaign { key, key_base64, value, value_base64, ttl_ms, wait_ms } =
        required(&body, "key and ttlMs")?;
    let key = bytes("key", key, key_base64)?;
    let value = bytes("value", value, value_base64)?;
    let request = CampaignRequest { key, value, ttl_ms, wait_ms: wait_ms.unwrap_or(0), request_id };
    let CampaignResponse { lock, token, waited_ms } = match request_id {
        Some(id) => state.records.campaign_once(&rights, request, id).await?,
        None => state.records.campaign(&rights, Request::new(request)).await?.into_inner(),
    };
    let elected = lock.is_some();
    let revision = revision_text(lock.and_then(|lock| lock.revision));
    respond(&state, CampaignResult { elected, revision, token: elected.then_some(token), waited_ms })
}

async fn proclaim(KeyedCall { state, rights, uri, headers, body }: KeyedCall) -> ApiResult {
    let request_id = checked(&uri, &headers, &body)?;
    let Proclamation { key, key_base64, revision, value, value_base64 } =
        required(&body, "key, revision and value")?;
    if value.is_none() && value_base64.is_none() {
        return Err(Refusal::invalid("BAD_BODY", "value", "give a value").into());
    }
    let lock = Some(held(HeldRecord { key, key_base64, revision })?);
    let request = ProclaimRequest { lock, value: bytes("value", value, value_base64)?, request_id };
    state.records.proclaim(&rights, Request::new(request)).await?;
    respond(&state, serde_json::Map::new())
}

async fn resign(KeyedCall { state, rights, uri, headers, body }: KeyedCall) -> ApiResult {
    checked(&uri, &headers, &body)?;
    let lock = held(required(&body, "key and revision")?)?;
    let was_held = state.records.resign(&rights, Request::new(lock)).await?.into_inner().was_held;
    respond(&state, Resigned { was_held })
}

async fn for_session(action: Action, call: KeyedCall) -> ApiResult {
    Parameters::of(&call.uri, &[])?;
    let SessionRecords { records } = required(&call.body, "records")?;
    let records = records.into_iter().map(held).collect::<Result<_, _>>()?;
    let request = SessionRequest { records, fence: fence(&call.headers)? };
    let done = call.state.records.for_session(&call.rights, action, Request::new(request)).await?;
    respond(&call.state, SessionResult { lost: done.into_inner().lost })
}

fn election(ObserveResponse { leader, token, .. }: ObserveResponse) -> Election {
    Election { leader: leader.as_ref().map(record_json), token: (token > 0).then_some(token) }
}

async fn leader(State(state): State<SharedState>, rights: Rights, uri: Uri, headers: HeaderMap) -> ApiResult {
    let key = Parameters::of(&uri, &["key"])?.bytes("key");
    if event_streams::are_accepted(&headers) {
        return observe(&state, rights, key).await;
    }
    respond(&state, election(state.records.leader(&rights, key).await?.into_inner()))
}

async fn observe(state: &HttpState, rights: Rights, key: Bytes) -> ApiResult {
    let (sent, mut request) =
        (LargeMessage::default(), Request::new(ObserveRequest { key, any_record: false }));
    request.extensions_mut().insert(sent.unsent());
    let leaders = state.records.observe_leader(rights, request).await?.into_inner();
    let counted = CountedAs::default();
    let events = counted.error_of(leaders).map(|next| match next {
        Ok(next) if next.unchanged => Event::default().comment("unchanged"),
        Ok(next) => {
            Event::default().event("leader").json_data(election(next)).expect("it has only string keys")
        }
        Err(status) => error_event(&status),
    });
    let events = stream::iter([Event::default().comment("observing")]).chain(events).map(Ok);
    Ok((Extension(counted), event_response(events, sent)).into_response())
}
