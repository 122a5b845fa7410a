//! Batches, and the co-location that lets them span several keys.

use axum::Json;
use axum::extract::State;
use axum::http::{Method, Uri, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use evenkeel_api::batch::{Batch, BatchApplied, Colocation, Colocations};
use evenkeel_protocol::v2;
use evenkeel_protocol::v3::WriteRequest;
use evenkeel_transport::Role;
use tonic::Request;

use super::api_error::ApiResult;
use super::caller::KeyedCall;
use super::errors::{DISK_FULL, OUTCOME_UNKNOWN, PARTITION_ERRORS, PRECONDITION_FAILED, TOO_LARGE};
use super::operation::{Operation, get, post, string};
use super::pools::{fence, fence_parameter, required, respond};
use super::query::Parameters;
use super::records::{TTL_HEADER, request_id};
use super::rules::Rules;
use super::state::SharedState;
use crate::batch_json;
use crate::records::reads::batch::is_read;
use crate::records::service::WriteMethod;
use crate::refusals::Refusal;

pub(super) fn operations() -> Vec<Operation> {
    let operations = [
        fence_parameter(post("/v2/batch", apply, Rules::role(Role::Read)))
            .keyed()
            .named("applyBatch", "Applies operations to keys of one partition, all or none")
            .description("Requires the role write, unless it has only gets without conditions.")
            .header(
                "Idempotency-Key",
                string(),
                "A batch repeated with the same key and body is applied once, and gets its first response",
            )
            .json_body::<Batch>("The operations")
            .json::<BatchApplied>(200, "All were applied")
            .problem(409, "An increment failed (NOT_A_NUMBER, OVERFLOW), or a record is a lock (KEY_LOCKED); nothing was written")
            .errors(&[PRECONDITION_FAILED, OUTCOME_UNKNOWN, DISK_FULL, TOO_LARGE]),
        get("/v2/colocations", list)
            .named("listColocations", "The prefixes whose keys share partitions")
            .json::<Colocations>(200, "The rules"),
        post("/v2/colocations", declare, Rules::audited("colocate"))
            .named("declareColocation", "Declares for good that keys under a prefix share partitions")
            .json_body::<Colocation>("The rule")
            .json::<Colocations>(200, "It is active")
            .problem(409, "PREFIX_NOT_EMPTY, PREFIX_OVERLAPS, TOO_MANY_COLOCATIONS or SPLIT_UNFINISHED")
            .errors(&[TOO_LARGE, DISK_FULL]),
    ];
    operations.map(|operation| operation.errors(PARTITION_ERRORS)).into()
}

async fn apply(KeyedCall { state, rights, uri, headers, body }: KeyedCall) -> ApiResult {
    let operations =
        batch_json::parse(&body).map_err(|problem| Refusal::invalid("BAD_BODY", "body", problem));
    let is_read = operations.as_deref().is_ok_and(is_read);
    if !is_read {
        rights.require(Role::Write)?;
    }
    Parameters::of(&uri, &[])?;
    if headers.contains_key(TTL_HEADER) {
        let problem = "a batch takes no Evenkeel-Ttl-Ms; give ttlMs in its operations";
        return Err(Refusal::invalid("BAD_TTL", "Evenkeel-Ttl-Ms", problem).into());
    }
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        let problem = "a batch takes no conditional header; give ifRevision or ifAbsent";
        return Err(Refusal::invalid("BAD_PRECONDITION", "If-Match", problem).into());
    }
    let request = WriteRequest {
        operations: operations?,
        request_id: request_id(&headers, &Method::POST, &[], &body, None)?,
        fence: fence(&headers)?,
    };
    state.records.wait_for_revisions().await;
    let applied =
        batch_json::applied(state.records.write(&rights, WriteMethod::Batch, Request::new(request)).await?);
    // A write that has been applied can no longer be refused for the size of its response.
    if is_read { respond(&state, applied) } else { Ok(Json(applied).into_response()) }
}

fn shown(rules: Vec<v2::Colocation>) -> Colocations {
    Colocations {
        colocations: rules
            .into_iter()
            .map(|rule| Colocation { prefix: rule.prefix, segments: Some(rule.segments) })
            .collect(),
    }
}

async fn list(State(state): State<SharedState>, uri: Uri) -> ApiResult {
    Parameters::of(&uri, &[])?;
    let _permit = state.records.admit()?;
    respond(&state, shown(state.colocations.describe().await?.colocations))
}

async fn declare(State(state): State<SharedState>, uri: Uri, body: Bytes) -> ApiResult {
    Parameters::of(&uri, &[])?;
    let Colocation { prefix, segments } = required(&body, "prefix")?;
    let rule = v2::Colocation { prefix, segments: segments.unwrap_or(1) };
    respond(&state, shown(state.colocations.declare(rule).await?))
}
