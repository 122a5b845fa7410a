//! `POST /cluster/v2/partitions/{id}/misplaced/…`: repairs the records that a verification finds in the wrong partition.

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use evenkeel_api::misplaced::{
    DropMisplacedRequest, DroppedMisplaced, MisplacedVersion, MoveMisplacedRequest, MovedMisplaced,
};
use evenkeel_protocol::PartitionId;
use evenkeel_server::http::RouteInput;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::api_error::ApiResult;
use super::audit::Subject;
use super::errors::{CONFLICT, DISK_FULL, NOT_FOUND, PARTITION_ERRORS, TOO_LARGE};
use super::operation::{Operation, integer_from, post};
use super::query::Parameters;
use super::rules::Rules;
use super::state::SharedState;
use super::{partitions, pools};
use crate::records::misplaced::MISPLACED_PER_PAGE_MAX;
use crate::records::repair::{self, KeyVersion};
use crate::records_json::{deleted_json, page_token, record_json, token_text};
use crate::refusals::Refusal;

pub(super) fn operations() -> Vec<Operation> {
    let rules = |name| Rules::audited(name).of("partition ").input(RouteInput::Checked);
    let of_partition = |operation: Operation| {
        operation
            .path_parameter("id", integer_from(1), "The partition that holds the records")
            .problem(504, "A partition did not respond in time; repeat the request")
            .errors(PARTITION_ERRORS)
            .errors(&[NOT_FOUND, CONFLICT, TOO_LARGE, DISK_FULL])
    };
    vec![
        of_partition(post("/cluster/v2/partitions/{id}/misplaced/move", move_next, rules("move-misplaced")))
            .named("moveMisplaced", "Moves the next misplaced records to their own partitions")
            .description("Replaces no record, and is safe to repeat. Every partition needs a leader.")
            .json_body::<MoveMisplacedRequest>("Where to continue")
            .json::<MovedMisplaced>(200, "What was moved, and what was not"),
        of_partition(post(
            "/cluster/v2/partitions/{id}/misplaced/drop",
            drop_records,
            rules("drop-misplaced"),
        ))
        .named("dropMisplaced", "Deletes misplaced records")
        .json_body::<DropMisplacedRequest>("The records")
        .json::<DroppedMisplaced>(200, "They are gone"),
    ]
}

async fn move_next(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult {
    let partition = partition(&state, &id)?;
    let request: MoveMisplacedRequest = parse(&uri, &body)?;
    let after_key = page_token(request.page_token.unwrap_or_default().as_bytes())?;
    let step = Box::pin(repair::move_next(&state.colocations, partition, after_key)).await?;
    let moved = MovedMisplaced {
        moved: step.moved.iter().map(deleted_json).collect(),
        superseded: step.superseded.iter().map(record_json).collect(),
        next_page_token: step.resume_after.and_then(|key| token_text(&key)),
    };
    Ok(respond(partition, format!("{} moved", moved.moved.len()), moved))
}

async fn drop_records(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    uri: Uri,
    body: Bytes,
) -> ApiResult {
    let partition = partition(&state, &id)?;
    let records = key_versions(parse(&uri, &body)?)?;
    let dropped = Box::pin(repair::drop_records(&state.colocations, partition, records)).await? as u64;
    Ok(respond(partition, format!("{dropped} dropped"), DroppedMisplaced { dropped }))
}

fn partition(state: &SharedState, id: &str) -> ApiResult<PartitionId> {
    let count = state.topology.borrow().partitions_count;
    let found = id.parse().ok().filter(|id| (1..=count).contains(id));
    found.map(PartitionId).ok_or_else(|| partitions::unknown(id, count))
}

fn parse<T: DeserializeOwned + Default>(uri: &Uri, body: &[u8]) -> Result<T, Refusal> {
    Parameters::of(uri, &[])?;
    Ok(pools::parsed(body)?.unwrap_or_default())
}

fn key_versions(DropMisplacedRequest { records }: DropMisplacedRequest) -> Result<Vec<KeyVersion>, Refusal> {
    let invalid = |problem: String| Refusal::invalid("BAD_BODY", "records", problem);
    if !(1..=MISPLACED_PER_PAGE_MAX).contains(&records.len()) {
        return Err(invalid(format!(
            "records: there are {}; name 1 to {MISPLACED_PER_PAGE_MAX}",
            records.len()
        )));
    }
    let key_version = |(at, MisplacedVersion { key, key_base64, version })| {
        let key = match (key, key_base64) {
            (Some(text), None) => Some(String::into_bytes(text)),
            (None, Some(encoded)) => STANDARD.decode::<String>(encoded).ok(),
            _ => None,
        };
        let key = key.filter(|key| !key.is_empty() && version > 0).ok_or_else(|| {
            invalid(format!(
                "records[{at}]: give the key or keyBase64, and the version, of a superseded record"
            ))
        })?;
        Ok(KeyVersion { key: key.into(), version })
    };
    records.into_iter().enumerate().map(key_version).collect()
}

/// `detail` is the summary for the audit log.
fn respond(partition: PartitionId, detail: String, body: impl Serialize) -> Response {
    let target = Some(format!("partition {partition}"));
    (Extension(Subject { target, detail }), Json(body)).into_response()
}
