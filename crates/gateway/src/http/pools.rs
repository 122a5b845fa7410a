//! Pools and fences over plain HTTP: the gRPC service, with its limits and errors, and what operators do.

use std::convert::Infallible;
use std::str::FromStr;

use axum::Extension;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use evenkeel_api::ownership::OwnershipRebalance;
use evenkeel_api::pools::{
    Assignment, FailureReport, FenceRaised, Heartbeat, JoinPool, MoveShard, Pool, PoolList, RaiseFence,
};
use evenkeel_api::problem::Problem;
use evenkeel_controller::pools::Intervention;
use evenkeel_protocol::v1::{self, AwaitAssignmentRequest, Fence, RaiseFenceRequest, WatchPoolRequest};
use evenkeel_protocol::{CONFIRMS_OFFERS, NotAFence, v2};
use evenkeel_transport::Role;
use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Request;
use tonic::metadata::MetadataValue;
use utoipa::openapi::Content;

use super::api_error::ApiResult;
use super::caller::KeyedCall;
use super::counted_as::CountedAs;
use super::errors::{BAD_REQUEST, DISK_FULL, NOT_FOUND, OVERLOADED, TOO_LARGE, UNAVAILABLE};
use super::operation::{Operation, delete, get, integer_from, post, put, string, switch};
use super::query::{Parameters, decoded};
use super::rebalance::{dry_run, is_dry_run};
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use super::{esc, event_streams, grpc_problem, pools_json};
use crate::admission::responses::with_permit_in_bytes;
use crate::json_body;
use crate::refusals::Refusal;
use crate::rights::Rights;

pub(super) const FENCE_HEADER: &str = "Evenkeel-Fence";
const GONE: &str = "The member has expired or left (MEMBER_GONE): unload everything, and join with a new id";

pub(super) fn operations() -> Vec<Operation> {
    let of_pool =
        |operation: Operation| operation.keyed().path_parameter("pool", string(), "The pool's name");
    let of_member = |operation| of_pool(operation).path_parameter("memberId", string(), "As given to join");
    let intervening =
        |operation: Operation| operation.json::<Pool>(200, "The pool afterwards").errors(&[NOT_FOUND]);
    let asking = |operation| {
        intervening(operation)
            .description("Responds once the owner has released or declined, which takes at most 30 s.")
            .problem(
                409,
                "Ownership is paused, shards are moving already, or no active member would get them",
            )
    };
    let operations = [
        get("/v1/pools", list).named("listPools", "Every pool, and who owns what").json::<PoolList>(200, "The pools"),
        of_pool(get("/v1/pools/{pool}", show))
            .named("showPool", "A pool, or its changes")
            .json::<Pool>(
                200,
                "The pool. With Accept: text/event-stream, a pool event now and after each change. An error \
                 event, a Problem, ends the stream",
            )
            .content("text/event-stream", Content::new(Some(string())))
            .errors(&[NOT_FOUND]),
        of_pool(delete("/v1/pools/{pool}", remove, Rules::audited("pool-delete").of("")))
            .named("deletePool", "Deletes a pool that has no members")
            .response(204, "It was deleted")
            .problem(409, "It has members (POOL_NOT_EMPTY)")
            .errors(&[NOT_FOUND]),
        of_pool(post("/v1/pools/{pool}/members", join, Rules::role(Role::Write)))
            .named("joinPool", "Adds a member, and creates the pool if it is new")
            .description("Repeating it is harmless, and counts as a heartbeat.")
            .json_body::<JoinPool>("The member")
            .json::<Assignment>(200, "What the member owns")
            .problem(409, "The pool has another number of shards, the id is in use, or the cluster is at a limit")
            .problem(410, GONE)
            .errors(&[TOO_LARGE]),
        of_member(post("/v1/pools/{pool}/members/{memberId}/heartbeat", heartbeat, Rules::role(Role::Write)))
            .named("poolHeartbeat", "Renews a membership, and releases or declines shards")
            .description("The member's lease runs from when it sent the last heartbeat that succeeded.")
            .json_body::<Heartbeat>("What the member has to report, if anything")
            .json::<Assignment>(200, "What the member owns")
            .problem(409, "Another member holds a grant that it names (NOT_OWNER)")
            .problem(410, GONE)
            .errors(&[TOO_LARGE]),
        of_member(get("/v1/pools/{pool}/members/{memberId}", await_assignment))
            .named("awaitAssignment", "A member's assignment, as soon as it changes")
            .description("It renews nothing.")
            .query("afterRevision", integer_from(0), "The highest revision that the member has seen")
            .query("waitMs", integer_from(0).maximum(Some(60_000)), "How long to wait for a higher one")
            .json::<Assignment>(200, "What the member owns")
            .problem(410, GONE),
        of_pool(put("/v1/pools/{pool}/rebalance", rebalance, Rules::audited("pool-rebalance").of("").with_dry_run(is_dry_run)))
            .named("rebalancePool", "Evens out the shards of a pool's members")
            .description("Responds once every member has released or declined, which takes at most 30 s.")
            .query("dryRun", switch(), "Changes nothing, and assumes that every member accepts")
            .json::<OwnershipRebalance>(200, "The shard counts by member name, or that nothing had to move")
            .problem(
                409,
                "Ownership is paused, a failover or another rebalance is running, or there are fewer than two members",
            )
            .errors(&[NOT_FOUND]),
        of_member(post("/v1/pools/{pool}/members/{memberId}/failures", report_failure, Rules::role(Role::Write)))
            .named("reportShardFailure", "Says that a member could not load a shard, before it releases it")
            .json_body::<FailureReport>("The grant and the error")
            .response(204, "It was noted")
            .problem(410, GONE)
            .errors(&[TOO_LARGE]),
        intervening(of_member(delete("/v1/pools/{pool}/members/{memberId}", evict, Rules::audited("pool-evict").of(""))))
            .named("evictMember", "Ends a membership")
            .description("Its shards pass on once it has released them, or after its timeout."),
        asking(of_member(put("/v1/pools/{pool}/members/{memberId}/drain", drain, Rules::audited("pool-drain").of(""))))
            .named("drainMember", "Asks a member for all of its shards, and gives it no more"),
        intervening(of_member(delete("/v1/pools/{pool}/members/{memberId}/drain", undrain, Rules::audited("pool-undrain").of(""))))
            .named("undrainMember", "Lets a drained member take shards again"),
        asking(of_pool(post("/v1/pools/{pool}/moves", move_shard, Rules::audited("pool-move").of(""))))
            .named("moveShard", "Moves one shard to a member")
            .json_body::<MoveShard>("The shard and its next owner")
            .errors(&[TOO_LARGE]),
        fence_parameter(put("/v1/fence", raise, Rules::role(Role::Write)).keyed())
            .named("raiseFence", "Makes partitions refuse the writes of a shard's earlier owners")
            .json_body::<RaiseFence>("Which partitions. No body means all")
            .json::<FenceRaised>(200, "Where it is raised")
            .problem(412, "The shard has passed on (FENCED)")
            .errors(&[NOT_FOUND, TOO_LARGE, DISK_FULL]),
    ];
    operations.map(|operation| operation.errors(&[BAD_REQUEST, OVERLOADED, UNAVAILABLE])).into()
}

pub(super) fn fence_parameter(operation: Operation) -> Operation {
    let description = "POOL/SHARD/TOKEN of a grant. Refused with 412 and the reason FENCED if the partition has \
                       seen a higher token for that shard";
    operation.header(FENCE_HEADER, string(), description)
}

/// The fence that the headers name, if any.
pub(super) fn fence(headers: &HeaderMap) -> Result<Option<Fence>, Refusal> {
    let mut given = headers.get_all(FENCE_HEADER).iter();
    let Some(first) = given.next() else { return Ok(None) };
    let fence = first.to_str().ok().and_then(|text| text.parse().ok()).filter(|_| given.next().is_none());
    fence.map(Some).ok_or_else(bad_fence)
}

fn bad_fence() -> Refusal {
    Refusal::invalid("BAD_FENCE", FENCE_HEADER, format!("{FENCE_HEADER}: {NotAFence}"))
}

/// The pool and the member that the path names; empty if it names none. The controller checks both.
fn names(uri: &Uri) -> Result<(String, String), Refusal> {
    let segment = |index, what| {
        let bytes = decoded(uri.path().split('/').nth(index).unwrap_or_default(), what)?;
        Ok::<_, Refusal>(String::from_utf8_lossy(&bytes).into_owned())
    };
    Ok((segment(3, "pool")?, segment(5, "memberId")?))
}

/// As [`names`], for a route without a query.
fn names_only(uri: &Uri) -> Result<(String, String), Refusal> {
    Parameters::of(uri, &[])?;
    names(uri)
}

pub(super) fn parsed<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, Refusal> {
    json_body::object(body).map_err(|error| Refusal::invalid("BAD_BODY", "body", error.message))
}

pub(super) fn required<T: DeserializeOwned>(body: &[u8], fields: &str) -> Result<T, Refusal> {
    parsed(body)?.ok_or_else(|| {
        Refusal::invalid("BAD_BODY", "body", format!("body: send a JSON object with {fields}"))
    })
}

/// Responds with JSON, which is held against the budget of unread responses.
pub(super) fn respond(state: &HttpState, value: impl Serialize) -> ApiResult {
    let body = serde_json::to_vec(&value).expect("these types have only string keys");
    let body = with_permit_in_bytes(state.records.responses.try_acquire(body.len(), None)?, body.into());
    let headers = [(header::CACHE_CONTROL, "no-store"), (header::CONTENT_TYPE, "application/json")];
    Ok((headers, body).into_response())
}

fn assignment(response: tonic::Response<v1::Assignment>) -> Assignment {
    pools_json::assignment(response.into_inner())
}

async fn list(State(state): State<SharedState>, uri: Uri) -> ApiResult {
    names_only(&uri)?;
    respond(&state, PoolList { pools: state.pools.pools.list().await.map_err(Refusal::from)? })
}

async fn show(State(state): State<SharedState>, rights: Rights, uri: Uri, headers: HeaderMap) -> ApiResult {
    let (pool, _) = names_only(&uri)?;
    if event_streams::are_accepted(&headers) {
        return watch(&state, rights, pool, &uri).await;
    }
    rights.check_pool(Role::Read, &pool)?;
    respond(&state, state.pools.pools.get(&pool).await.map_err(Refusal::from)?)
}

async fn watch(state: &HttpState, rights: Rights, pool: String, uri: &Uri) -> ApiResult {
    let pools = state.pools.follow(rights, Request::new(WatchPoolRequest { pool })).await?.into_inner();
    let instance = uri.path().to_owned();
    let counted = CountedAs::default();
    let events = counted.error_of(pools).map(move |pool| {
        let event = match pool {
            Ok(pool) => Event::default().event("pool").json_data(pool),
            Err(status) => Event::default().event("error").json_data(Problem {
                status: grpc_problem::http_status(&status).as_u16(),
                detail: status.message().to_owned(),
                instance: instance.clone(),
                cause: grpc_problem::cause(&status),
                ..Problem::default()
            }),
        };
        Ok::<_, Infallible>(event.expect("these types have only string keys"))
    });
    Ok((Extension(counted), Sse::new(events).keep_alive(KeepAlive::new())).into_response())
}

async fn remove(State(state): State<SharedState>, uri: Uri) -> ApiResult<StatusCode> {
    let (pool, _) = names_only(&uri)?;
    state.pools.pools.delete(&pool).await.map_err(Refusal::from)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn join(State(state): State<SharedState>, rights: Rights, uri: Uri, body: Bytes) -> ApiResult {
    let (pool, _) = names_only(&uri)?;
    let join: JoinPool = required(&body, "memberId, name and shards")?;
    let confirms = MetadataValue::from_static(if join.confirms_offers { "true" } else { "false" });
    let mut request = Request::new(pools_json::join(pool, join));
    request.metadata_mut().insert(CONFIRMS_OFFERS, confirms);
    respond(&state, assignment(state.pools.join(&rights, request).await?))
}

async fn heartbeat(State(state): State<SharedState>, rights: Rights, uri: Uri, body: Bytes) -> ApiResult {
    let (pool, member_id) = names_only(&uri)?;
    let heartbeat = pools_json::heartbeat(pool, member_id, parsed(&body)?.unwrap_or_default());
    respond(&state, assignment(state.pools.heartbeat(&rights, Request::new(heartbeat)).await?))
}

async fn await_assignment(State(state): State<SharedState>, rights: Rights, uri: Uri) -> ApiResult {
    let (pool, member_id) = names(&uri)?;
    let parameters = Parameters::of(&uri, &["afterRevision", "waitMs"])?;
    let after_revision = from_zero(&parameters, "afterRevision")?;
    let wait_ms = from_zero(&parameters, "waitMs")?;
    let request = AwaitAssignmentRequest { pool, member_id, after_revision, wait_ms };
    respond(&state, assignment(state.pools.await_assignment(&rights, Request::new(request)).await?))
}

fn from_zero<T: FromStr + Default>(parameters: &Parameters, name: &str) -> Result<T, Refusal> {
    Ok(parameters.parsed(name, "a number from 0", |text| text.parse().ok())?.unwrap_or_default())
}

async fn rebalance(State(state): State<SharedState>, uri: Uri, body: Bytes) -> ApiResult {
    let is_dry_run = dry_run(&uri).map_err(|bad| Refusal::invalid("BAD_PARAMETER", "dryRun", bad.0))?;
    // A dry run that is asked for in the body must not become the real thing.
    if parsed::<serde_json::Map<_, _>>(&body)?.is_some_and(|fields| !fields.is_empty()) {
        let problem = "body: send none; ?dryRun=true asks for a dry run";
        return Err(Refusal::invalid("BAD_BODY", "body", problem).into());
    }
    let (pool, _) = names(&uri)?;
    respond(&state, esc::counts(state.pools.pools.rebalance(&pool, is_dry_run).await.map_err(Refusal::from)?))
}

async fn raise(KeyedCall { state, rights, uri, headers, body }: KeyedCall) -> ApiResult {
    Parameters::of(&uri, &[])?;
    let fence = Some(fence(&headers)?.ok_or_else(bad_fence)?);
    let RaiseFence { partition_ids, keys } = parsed(&body)?.unwrap_or_default();
    let request =
        RaiseFenceRequest { fence, partition_ids, keys: keys.into_iter().map(Into::into).collect() };
    let raised = state.pools.raise_fence(&rights, Request::new(request)).await?;
    respond(&state, FenceRaised { partition_ids: raised.into_inner().partition_ids })
}

async fn report_failure(KeyedCall { state, rights, uri, body, .. }: KeyedCall) -> ApiResult<StatusCode> {
    let (pool, member_id) = names_only(&uri)?;
    rights.check_pool(Role::Write, &pool)?;
    let FailureReport { grant, error } = required(&body, "grant and error")?;
    let grant = Some(v1::Grant { shard: grant.shard, token: grant.token });
    let report = v2::FailureReport { pool, member_id, grant, error };
    state.pools.pools.report_failure(report).await.map_err(Refusal::from)?;
    Ok(StatusCode::NO_CONTENT)
}

/// `of_member` gets the member id in the path.
async fn intervene(
    state: &HttpState,
    uri: &Uri,
    of_member: impl FnOnce(String) -> Intervention,
) -> ApiResult {
    let (pool, member_id) = names_only(uri)?;
    respond(state, state.pools.pools.intervene(&pool, of_member(member_id)).await.map_err(Refusal::from)?)
}

async fn evict(State(state): State<SharedState>, uri: Uri) -> ApiResult {
    intervene(&state, &uri, Intervention::Evict).await
}

async fn drain(State(state): State<SharedState>, uri: Uri) -> ApiResult {
    intervene(&state, &uri, Intervention::Drain).await
}

async fn undrain(State(state): State<SharedState>, uri: Uri) -> ApiResult {
    intervene(&state, &uri, Intervention::Undrain).await
}

async fn move_shard(State(state): State<SharedState>, uri: Uri, body: Bytes) -> ApiResult {
    let (pool, _) = names_only(&uri)?;
    let MoveShard { shard, to } = required(&body, "shard and to")?;
    let moved = state.pools.pools.intervene(&pool, Intervention::Move { shard, to }).await;
    respond(&state, moved.map_err(Refusal::from)?)
}
