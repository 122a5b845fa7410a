//! Records over plain HTTP, for curl and for programs without gRPC: the same service, with the same limits,
//! roles, metrics and errors.
//!
//! A record is its value: the body is raw bytes. Lists and watches are JSON, see `crate::records_json`.

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use evenkeel_api::problem::Reason;
use evenkeel_api::records::{Deleted, Record, RecordPage, WatchError, Written};
use evenkeel_protocol::v1::{BatchDelete, GetRequest, RequestId};
use evenkeel_protocol::v2::BatchPut;
use evenkeel_protocol::v3::{BatchUpdate, ListRequest, WriteRequest, WriteResponse, batch_operation};
use evenkeel_protocol::{Cursor, Revision};
use evenkeel_server::http::RouteInput;
use evenkeel_transport::Role;
use tonic::{Code, Request};
use utoipa::openapi::{Content, KnownFormat, SchemaFormat};
use xxhash_rust::xxh3::Xxh3;

use super::api_error::{ApiError, ApiResult};
use super::caller::KeyedCall;
use super::counted_as::CountedAs;
use super::entity_tags::{ReadConditions, ReadOutcome, etag, precondition};
use super::errors::{
    CONFLICT, DISK_FULL, NOT_FOUND, OUTCOME_UNKNOWN, PARTITION_ERRORS, PRECONDITION_FAILED, TOO_LARGE,
    problem_with,
};
use super::operation::{Operation, delete, get, integer_from, one_of, put, string, switch};
use super::query::{Parameters, decoded};
use super::rules::Rules;
use super::state::{HttpState, SharedState};
use super::{event_streams, pools, watches};
use crate::admission::responses::with_permit_in_bytes;
use crate::records::service::{RecordsService, WriteMethod};
use crate::records_json::{page_token, record_json, revision_text, token_text};
use crate::refusals::Refusal;
use crate::rights::Rights;

const RECORD_PATH: &str = "/v2/records/{*key}";
const POSITION: &str = "evenkeel-position";
const PARTITION: &str = "evenkeel-partition";
pub(super) const TTL_HEADER: &str = "evenkeel-ttl-ms";
const EXPIRES_IN_HEADER: &str = "evenkeel-expires-in-ms";
const OCTET_STREAM: &str = "application/octet-stream";
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

pub(super) fn operations() -> Vec<Operation> {
    let not_modified = describe_read().response(304, "The record has an ETag that If-None-Match names");
    let operations = [
        describe_list(),
        record_headers(not_modified)
            .header(
                "If-None-Match",
                string(),
                "Respond with 304 if the record has one of these ETags; * for any",
            )
            .header(
                "If-Match",
                string(),
                "Respond with 412 unless the record has one of these strong ETags; * for any",
            )
            .problem(412, "The record has no ETag that If-Match names"),
        describe_write()
            .query(
                "ttlMs",
                integer_from(1_000),
                "The record expires after this many milliseconds, up to 365 days",
            )
            .query("keepTtl", switch(), "Changes only the value. The record must exist")
            .problem(
                415,
                "The body has a Content-Encoding, and would be stored undecoded; nothing was written",
            ),
        describe_delete(),
    ];
    operations.map(|operation| operation.keyed().errors(PARTITION_ERRORS)).into()
}

/// The detail of the 404 for a path of `/v1/records`. `None` for any other path.
pub(super) fn removed_route(path: &str) -> Option<&'static str> {
    let rest = path.strip_prefix("/v1/records")?;
    (rest.is_empty() || rest.starts_with('/')).then_some(
        "/v1/records is no longer served; use /v2/records, where an ETag is a revision and not a version",
    )
}

fn describe_list() -> Operation {
    let limit = integer_from(1).maximum(Some(1_000)).default(Some(100.into()));
    consistency_parameter(get("/v2/records", list_or_watch))
        .named("listRecordsV2", "Lists records in key order, or watches their changes")
        .description(
            "A page is not a snapshot. Keys and values that are not UTF-8 are in keyBase64 and valueBase64. \
             With Accept: text/event-stream, the only query parameters are prefix, key and lastEventId.",
        )
        .query("prefix", string(), "Only keys that start with this")
        .query("start", string(), "Only this key and greater ones")
        .query("end", string(), "Only smaller keys")
        .query("keysOnly", switch(), "Leaves the values out")
        .query("key", string(), "Only this key, in place of prefix; events only")
        .query("limit", limit, "The most records on a page")
        .query("pageToken", string(), "The nextPageToken of the previous page; opaque")
        .query("partition", integer_from(1), "Only this partition")
        .query("lastEventId", string(), "Last-Event-ID, for clients that cannot set headers; events only")
        .header(
            "Last-Event-ID",
            string(),
            "Resume after this event, or after the positions of a list; events only",
        )
        .json::<RecordPage>(
            200,
            "A page. With Accept: text/event-stream, put and delete events, each a Record. Their ids are \
             cursors for Last-Event-ID. An error event, a WatchError, ends the stream.",
        )
        .with_schema::<WatchError>()
        .content("text/event-stream", Content::new(Some(string())))
        .problem(
            410,
            "The changes after Last-Event-ID are no longer kept, or it or pageToken is from another cluster: \
             list the records again and watch from there",
        )
        .errors(&[NOT_FOUND])
}

fn describe_read() -> Operation {
    let operation = consistency_parameter(key_parameter(get(RECORD_PATH, read)))
        .named("readRecordV2", "Reads the value of a record")
        .response(200, "The value")
        .content(OCTET_STREAM, any_bytes());
    record_headers(operation)
        .response_header("Evenkeel-Ttl-Ms", string(), "Its TTL. Absent if it is permanent")
        .response_header(
            "Evenkeel-Expires-In-Ms",
            string(),
            "About how much of that is left. Absent if it is permanent",
        )
        .errors(&[NOT_FOUND])
}

fn write_rules() -> Rules {
    Rules::role(Role::Write).input(RouteInput::Stored)
}

fn describe_write() -> Operation {
    let operation = write_parameters(put(RECORD_PATH, write, write_rules()))
        .named("writeRecordV2", "Writes a record")
        .header("Evenkeel-Ttl-Ms", integer_from(1_000), "The record expires after this many milliseconds")
        .body(OCTET_STREAM, any_bytes(), "The value: any bytes, or none")
        .errors(&[TOO_LARGE]);
    let operation = record_headers(operation.json::<Written>(200, "The record was replaced"));
    record_headers(operation.json::<Written>(201, "The record was created"))
}

fn describe_delete() -> Operation {
    write_parameters(delete(RECORD_PATH, remove, write_rules()))
        .named("deleteRecordV2", "Deletes a record")
        .json::<Deleted>(200, "The record was deleted, or did not exist")
}

/// Generators make no body without a schema.
fn any_bytes() -> Content {
    Content::new(Some(string().format(Some(SchemaFormat::KnownFormat(KnownFormat::Binary)))))
}

fn key_parameter(operation: Operation) -> Operation {
    operation.path_parameter("key", string(), "Any bytes, percent-encoded; slashes need no encoding")
}

fn consistency_parameter(operation: Operation) -> Operation {
    operation.query(
        "consistency",
        one_of(&["linearizable", "stale"]).default(Some("linearizable".into())),
        "linearizable sees every acknowledged write; stale reads from any replica, which may lag",
    )
}

fn write_parameters(operation: Operation) -> Operation {
    let if_match = "Write only if the record has this one strong ETag; *: only if it exists";
    let key = string().min_length(Some(1)).max_length(Some(IDEMPOTENCY_KEY_BYTES_MAX));
    pools::fence_parameter(key_parameter(operation))
        .header("If-Match", string(), if_match)
        .header("If-None-Match", one_of(&["*"]), "Write only if the record does not exist")
        .header(
            "Idempotency-Key",
            key,
            "A write repeated with the same key and content is applied once. A partition remembers the last \
             100,000 writers",
        )
        .errors(&[CONFLICT, PRECONDITION_FAILED, OUTCOME_UNKNOWN, DISK_FULL])
}

/// Describes the headers that [`add_headers`] sends.
fn record_headers(operation: Operation) -> Operation {
    operation
        .response_header("ETag", string(), "The revision, in quotes. Absent while the cluster has no UUID")
        .response_header("Evenkeel-Position", string(), "The Raft log index of the write")
        .response_header("Evenkeel-Partition", string(), "The partition of the key")
}

fn add_headers(headers: &mut HeaderMap, revision: Option<Revision>, position: u64, partition: u32) {
    headers.extend(revision.and_then(etag).map(|tag| (header::ETAG, tag)));
    headers.insert(POSITION, HeaderValue::from(position));
    headers.insert(PARTITION, HeaderValue::from(partition));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
}

/// The service, once a new cluster can issue revisions.
async fn ready(state: &HttpState) -> &RecordsService {
    state.records.wait_for_revisions().await;
    &state.records
}

async fn read(State(state): State<SharedState>, rights: Rights, uri: Uri, headers: HeaderMap) -> ApiResult {
    let conditions = ReadConditions::of(&headers)?;
    let parameters = Parameters::of(&uri, &["consistency"])?;
    let request = GetRequest { key: key(&uri)?, consistency: parameters.consistency()?.into() };
    let found = ready(&state).await.get(&rights, Request::new(request)).await?;
    let (_, found, mut extensions) = found.into_parts();
    let Some(record) = found.record else {
        let detail = "there is no record with this key; write it with PUT".to_owned();
        let missing = problem_with(StatusCode::NOT_FOUND, &uri, detail, Reason::NoRecord);
        // The read has succeeded, as it would over gRPC.
        return Ok((Extension(CountedAs::code(Code::Ok)), missing).into_response());
    };
    let revision = record.revision.map(Revision::from);
    let mut response = match conditions.evaluate(revision) {
        ReadOutcome::Full => {
            let content_type = [(header::CONTENT_TYPE, OCTET_STREAM)];
            (content_type, with_permit_in_bytes(extensions.remove(), record.value)).into_response()
        }
        ReadOutcome::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        ReadOutcome::PreconditionFailed => {
            let detail =
                "If-Match does not name the record's revision; read the record without it".to_owned();
            return Err(ApiError::new(StatusCode::PRECONDITION_FAILED, detail, Reason::PreconditionFailed));
        }
    };
    if record.ttl_ms > 0 {
        response.headers_mut().insert(TTL_HEADER, record.ttl_ms.into());
        response.headers_mut().insert(EXPIRES_IN_HEADER, record.expires_in_ms.into());
    }
    add_headers(response.headers_mut(), revision, record.position, record.partition_id);
    Ok(response)
}

async fn write(KeyedCall { state, rights, uri, headers, body: value }: KeyedCall) -> ApiResult {
    let parameters = Parameters::of(&uri, &["ttlMs", "keepTtl"])?;
    let key = key(&uri)?;
    let precondition = precondition(&headers)?;
    let ttl_ms = ttl_ms(&parameters, &headers)?;
    let keeps_ttl = parameters.switch("keepTtl")?;
    if keeps_ttl && ttl_ms.is_some() {
        return Err(Refusal::invalid("BAD_TTL", "keepTtl", "give keepTtl or a TTL, not both").into());
    }
    // No put has a TTL of 0, so the same key and value without keepTtl are another request.
    let request_id = request_id(&headers, &Method::PUT, &key, &value, ttl_ms.or(keeps_ttl.then_some(0)))?;
    let operation = if keeps_ttl {
        batch_operation::Operation::Update(BatchUpdate { key, value, precondition })
    } else {
        batch_operation::Operation::Put(BatchPut { key, value, precondition, ttl_ms })
    };
    let operations = vec![operation.into()];
    let request = Request::new(WriteRequest { operations, request_id, fence: pools::fence(&headers)? });
    let written = ready(&state).await.write(&rights, WriteMethod::Single, request).await?;
    let version = written.results[0].version;
    let status = if version == 1 { StatusCode::CREATED } else { StatusCode::OK };
    let body = Written {
        partition_id: written.partition_id,
        position: written.position,
        revision: revision_text(written.revision),
        version,
        token: (written.token > 0).then_some(written.token),
    };
    let mut response = (status, Json(body)).into_response();
    let revision = written.revision.map(Revision::from);
    add_headers(response.headers_mut(), revision, written.position, written.partition_id);
    Ok(response)
}

/// The TTL of a put: its parameter, or the header that a get has returned.
fn ttl_ms(parameters: &Parameters, headers: &HeaderMap) -> Result<Option<u64>, Refusal> {
    let in_query = parameters.given("ttlMs").map(|given| ("ttlMs", &given[..]));
    let in_headers =
        headers.get_all(TTL_HEADER).into_iter().map(|given| ("Evenkeel-Ttl-Ms", given.as_bytes()));
    let mut ttl_ms = None;
    for (name, given) in in_query.into_iter().chain(in_headers) {
        let refused = |problem| Refusal::invalid("BAD_TTL", name, format!("{name}: {problem}"));
        let given: u64 = String::from_utf8_lossy(given)
            .parse()
            .map_err(|_| refused("write a whole number of milliseconds, from 1 second to 365 days"))?;
        if ttl_ms.replace(given).is_some_and(|other| other != given) {
            return Err(refused("another TTL is given too; give one"));
        }
    }
    if ttl_ms.is_none() && headers.contains_key(EXPIRES_IN_HEADER) {
        let problem = "Evenkeel-Expires-In-Ms sets no TTL; send Evenkeel-Ttl-Ms, or neither";
        return Err(Refusal::invalid("BAD_TTL", "Evenkeel-Expires-In-Ms", problem));
    }
    Ok(ttl_ms)
}

async fn remove(KeyedCall { state, rights, uri, headers, .. }: KeyedCall) -> ApiResult<Json<Deleted>> {
    Parameters::of(&uri, &[])?;
    let key = key(&uri)?;
    let precondition = precondition(&headers)?;
    let request_id = request_id(&headers, &Method::DELETE, &key, &[], None)?;
    let operations = vec![batch_operation::Operation::Delete(BatchDelete { key, precondition }).into()];
    let request = Request::new(WriteRequest { operations, request_id, fence: pools::fence(&headers)? });
    let WriteResponse { results, partition_id, position, .. } =
        state.records.write(&rights, WriteMethod::Single, request).await?;
    Ok(Json(Deleted { existed: results[0].existed, partition_id, position }))
}

async fn list_or_watch(
    State(state): State<SharedState>,
    rights: Rights,
    uri: Uri,
    headers: HeaderMap,
) -> ApiResult {
    let records = ready(&state).await;
    if event_streams::are_accepted(&headers) {
        return watches::watch(records, rights, &uri, &headers).await;
    }
    let parameters = Parameters::of(
        &uri,
        &["prefix", "limit", "pageToken", "consistency", "partition", "start", "end", "keysOnly"],
    )?;
    let keys_only = parameters.switch("keysOnly")?;
    let request = ListRequest {
        prefix: parameters.bytes("prefix"),
        partition_id: parameters.number("partition", 0)?,
        page_size: i32::try_from(parameters.number("limit", 0)?).unwrap_or(i32::MAX),
        page_token: page_token(&parameters.bytes("pageToken"))?,
        consistency: parameters.consistency()?.into(),
        start: parameters.bytes("start"),
        end: parameters.bytes("end"),
        keys_only,
    };
    let (_, page, _permit) = records.list(&rights, Request::new(request)).await?.into_parts();
    let positions =
        Cursor::of_positions(&page.cluster_uuid, &page.positions).map(|cursor| cursor.to_string());
    let page = RecordPage {
        next_page_token: token_text(&page.next_page_token),
        positions,
        records: page
            .records
            .iter()
            .map(record_json)
            .map(|record| if keys_only { Record { value: None, ..record } } else { record })
            .collect(),
    };
    // As JSON a record takes up to six times its bytes, and it is the JSON that waits for the client.
    pools::respond(&state, page)
}

/// Everything after `/v2/records/`, percent-decoded. A key may be any bytes.
fn key(uri: &Uri) -> Result<Bytes, Refusal> {
    let encoded = uri.path().split_once("/records/").map_or("", |(_, key)| key);
    decoded(encoded, "key")
}

/// The request id that an `Idempotency-Key` stands for. It depends on the whole request: if a client sends
/// something else with the same key, that is applied, and never gets the response to another request.
pub(super) fn request_id(
    headers: &HeaderMap,
    method: &Method,
    key: &[u8],
    value: &[u8],
    ttl_ms: Option<u64>,
) -> Result<Option<RequestId>, Refusal> {
    let Some(given) = headers.get("idempotency-key") else { return Ok(None) };
    let given = given.as_bytes();
    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&given.len()) {
        let problem = format!("Idempotency-Key: give 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
        return Err(Refusal::invalid("BAD_IDEMPOTENCY_KEY", "Idempotency-Key", problem));
    }
    let mut hash = Xxh3::new();
    let condition = [header::IF_MATCH, header::IF_NONE_MATCH]
        .map(|name| headers.get(name).map(HeaderValue::as_bytes).unwrap_or_default());
    let fence = headers.get(pools::FENCE_HEADER).map(HeaderValue::as_bytes);
    for part in
        [given, method.as_str().as_bytes(), key, value, condition[0], condition[1]].into_iter().chain(fence)
    {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    if let Some(ttl_ms) = ttl_ms {
        hash.update(&ttl_ms.to_le_bytes());
    }
    Ok(Some(RequestId { client_id: hash.digest(), sequence: 1 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn the_key_is_the_decoded_rest_of_the_path() {
        for (path, expected) in [
            ("/v2/records/a", &b"a"[..]),
            ("/v2/records/records/a", b"records/a"),
            ("/v2/records/a/b%2Fc", b"a/b/c"),
            ("/v2/records/%00%ff+%20", b"\x00\xff+ "),
        ] {
            assert_eq!(key(&path.parse().unwrap()).unwrap(), expected, "{path}");
        }
        for path in ["/v2/records/%zz", "/v2/records/a%", "/v2/records/a%2", "/v2/records/%%41"] {
            assert!(key(&path.parse().unwrap()).is_err(), "{path}");
        }
    }

    #[test]
    fn an_idempotency_key_stands_for_one_request_only() {
        let of = |key: &'static str, method: Method, record: &[u8], value: &[u8]| {
            request_id(&headers(&[("idempotency-key", key)]), &method, record, value, None)
                .unwrap()
                .unwrap()
                .client_id
        };
        let first = of("a", Method::PUT, b"k", b"v");
        assert_eq!(first, of("a", Method::PUT, b"k", b"v"));
        let others = [
            of("b", Method::PUT, b"k", b"v"),
            of("a", Method::DELETE, b"k", b"v"),
            of("a", Method::PUT, b"l", b"v"),
            of("a", Method::PUT, b"k", b"w"),
            of("a", Method::PUT, b"kv", b""),
        ];
        assert!(!others.contains(&first));
        assert_eq!(request_id(&headers(&[]), &Method::PUT, b"k", b"v", None), Ok(None));
        assert!(request_id(&headers(&[("idempotency-key", "")]), &Method::PUT, b"k", b"v", None).is_err());
    }
}
