//! Records over plain HTTP, for curl and for programs without gRPC: the same service, with the same limits,
//! roles, metrics and errors.
//!
//! A record is its value: the body is raw bytes. Lists and watches are JSON, see `records_json.rs`. `/v1` and
//! `/v2` differ only in their entity tags, see `entity_tags.rs`.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v1::{Consistency, DeleteRequest, GetRequest, ListRequest, PutRequest, RequestId};
use evenkeel_protocol::{ClusterUuid, Cursor, Revision};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tonic::{Request, Status};
use xxhash_rust::xxh3::Xxh3;

use super::entity_tags::{ReadAnswer, ReadConditions, TagKind};
use super::records_json::{page_token, record_json, revision_json, token_text};
use super::routes::problem_with;
use super::{grpc_problem, watches};
use crate::admission::untaken::holding;
use crate::records::cluster_identity::uuid_to_issue;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;

const POSITION: &str = "evenkeel-position";
const PARTITION: &str = "evenkeel-partition";
/// A longer key is somebody's mistake.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

/// One version of the routes.
#[derive(Clone)]
struct Api {
    records: Arc<RecordsService>,
    tags: TagKind,
}

impl Api {
    /// The service, once a new cluster can give the entity tags of this version.
    async fn ready(&self) -> &RecordsService {
        if self.tags == TagKind::Revision {
            self.records.wait_for_revisions().await;
        }
        &self.records
    }

    /// Headers that describe a record.
    fn describe(&self, headers: &mut HeaderMap, tag: Option<HeaderValue>, position: u64, partition: u32) {
        headers.extend(tag.map(|tag| (header::ETAG, tag)));
        headers.insert(POSITION, HeaderValue::from(position));
        headers.insert(PARTITION, HeaderValue::from(partition));
        // Only a revision lets a cache find out whether its copy is still the record.
        let caching = if self.tags == TagKind::Revision { "private, no-cache" } else { "no-store" };
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    }
}

/// The routes, for a router with any state.
pub(crate) fn routes<S: Clone + Send + Sync + 'static>(records: Arc<RecordsService>) -> Router<S> {
    let (all, one) = (get(list_or_watch), get(read).put(write).delete(remove));
    let v1 = Router::new().route("/v1/records", all.clone()).route("/v1/records/{*key}", one.clone());
    let v2 = Router::new().route("/v2/records", all).route("/v2/records/{*key}", one);
    v1.with_state(Api { records: Arc::clone(&records), tags: TagKind::Version })
        .merge(v2.with_state(Api { records, tags: TagKind::Revision }))
}

async fn read(State(api): State<Api>, uri: Uri, headers: HeaderMap) -> Response {
    let conditions = match ReadConditions::of(api.tags, &headers) {
        Ok(conditions) => conditions,
        Err(refusal) => return grpc_problem::response(&refusal.into(), &uri),
    };
    let found = async {
        let parameters = Parameters::of(&uri, &["consistency"])?;
        let request = GetRequest { key: key(&uri)?, consistency: parameters.consistency()?.into() };
        api.ready().await.get(Request::new(request)).await
    };
    let (_, found, mut extensions) = match found.await {
        Ok(found) => found.into_parts(),
        Err(status) => return grpc_problem::response(&status, &uri),
    };
    let Some(record) = found.record else {
        let detail = "there is no record with this key; write it with PUT".to_owned();
        return problem_with(StatusCode::NOT_FOUND, &uri, detail, json!({"reason": "NO_RECORD"}));
    };
    let revision = record.revision.map(Revision::from);
    let mut response = match conditions.answer(revision) {
        ReadAnswer::Full => {
            let content_type = [(header::CONTENT_TYPE, "application/octet-stream")];
            (content_type, holding(extensions.remove(), record.value)).into_response()
        }
        ReadAnswer::NotModified => StatusCode::NOT_MODIFIED.into_response(),
        ReadAnswer::PreconditionFailed => {
            let detail =
                "If-Match does not name the record's revision; read the record without it".to_owned();
            let reason = json!({"reason": "PRECONDITION_FAILED"});
            return problem_with(StatusCode::PRECONDITION_FAILED, &uri, detail, reason);
        }
    };
    let tag = api.tags.etag(record.version, revision);
    api.describe(response.headers_mut(), tag, record.position, record.partition_id);
    response
}

async fn write(
    State(api): State<Api>,
    uri: Uri,
    method: Method,
    headers: HeaderMap,
    value: Bytes,
) -> Response {
    let written = async {
        Parameters::of(&uri, &[])?;
        let (key, precondition) = (key(&uri)?, api.tags.precondition(&headers)?);
        let request_id = request_id(&headers, &method, &key, &value)?;
        let request = PutRequest { key, value, precondition, request_id };
        Ok::<_, Status>(api.ready().await.put(Request::new(request)).await?.into_inner())
    };
    match written.await {
        Ok(written) => {
            let status = if written.version == 1 { StatusCode::CREATED } else { StatusCode::OK };
            let told = json!({
                "partitionId": written.partition_id,
                "position": written.position,
                "version": written.version,
                "revision": revision_json(written.revision),
            });
            let mut response = (status, axum::Json(told)).into_response();
            let tag = api.tags.etag(written.version, written.revision.map(Revision::from));
            api.describe(response.headers_mut(), tag, written.position, written.partition_id);
            response
        }
        Err(status) => grpc_problem::response(&status, &uri),
    }
}

async fn remove(State(api): State<Api>, uri: Uri, method: Method, headers: HeaderMap) -> Response {
    let removed = async {
        Parameters::of(&uri, &[])?;
        let (key, precondition) = (key(&uri)?, api.tags.precondition(&headers)?);
        let request_id = request_id(&headers, &method, &key, &[])?;
        let request = DeleteRequest { key, precondition, request_id };
        Ok::<_, Status>(api.records.delete(Request::new(request)).await?.into_inner())
    };
    match removed.await {
        Ok(removed) => axum::Json(json!({
            "partitionId": removed.partition_id,
            "position": removed.position,
            "existed": removed.existed,
        }))
        .into_response(),
        Err(status) => grpc_problem::response(&status, &uri),
    }
}

async fn list_or_watch(State(api): State<Api>, uri: Uri, headers: HeaderMap) -> Response {
    let records = api.ready().await;
    if watches::are_wanted(&headers) {
        return watches::watch(records, &uri, &headers).await;
    }
    let listed = async {
        let parameters = Parameters::of(&uri, &["prefix", "limit", "pageToken", "consistency", "partition"])?;
        let request = ListRequest {
            prefix: parameters.bytes("prefix"),
            partition_id: parameters.number("partition", 0)?,
            page_size: i32::try_from(parameters.number("limit", 0)?).unwrap_or(i32::MAX),
            page_token: page_token(&parameters.bytes("pageToken"))?,
            consistency: parameters.consistency()?.into(),
        };
        let (_, page, _share) = records.list(Request::new(request)).await?.into_parts();
        let shown: Vec<_> = page.records.iter().map(record_json).collect();
        let next = token_text(&page.next_page_token);
        let cluster = uuid_to_issue(ClusterUuid::from_wire(&page.cluster_uuid), &records.topology().borrow());
        let positions = Cursor::of_list(&page).map(|cursor| Cursor { cluster, ..cursor }.to_string());
        let told = json!({"records": shown, "nextPageToken": next, "positions": positions}).to_string();
        // As JSON a record takes up to six times its bytes, and it is the JSON that waits for the client.
        let share = records.untaken.share(told.len(), None)?;
        Ok::<_, Status>(holding(share, told.into()))
    };
    match listed.await {
        Ok(told) => {
            let headers = [(header::CACHE_CONTROL, "no-store"), (header::CONTENT_TYPE, "application/json")];
            (headers, told).into_response()
        }
        Err(status) => grpc_problem::response(&status, &uri),
    }
}

/// Everything after `/vN/records/`, percent-decoded. A key may be any bytes.
fn key(uri: &Uri) -> Result<Bytes, Refusal> {
    let encoded = uri.path().split_once("/records/").map_or("", |(_, key)| key);
    decoded(encoded, "key")
}

/// A `%` that is not followed by two hexadecimal digits is a mistake, not part of the text.
fn decoded(encoded: &str, what: &str) -> Result<Bytes, Refusal> {
    let is_digit = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let after = |part: &str| is_digit(part.as_bytes().first()) && is_digit(part.as_bytes().get(1));
    if !encoded.split('%').skip(1).all(after) {
        let problem = format!("{what}: {encoded:?} is not percent-encoded; write %25 for %");
        return Err(Refusal::invalid("BAD_PARAMETER", what, problem));
    }
    Ok(percent_decode_str(encoded).collect::<Vec<u8>>().into())
}

/// The request id that an `Idempotency-Key` stands for. It depends on the whole request: if a client sends
/// something else with the same key, that is carried out, and never gets the answer to another request.
fn request_id(
    headers: &HeaderMap,
    method: &Method,
    key: &[u8],
    value: &[u8],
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
    for part in [given, method.as_str().as_bytes(), key, value, condition[0], condition[1]] {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    Ok(Some(RequestId { client_id: hash.digest(), sequence: 1 }))
}

/// The parameters of a query, form-decoded.
pub(crate) struct Parameters(Vec<(String, Bytes)>);

impl Parameters {
    /// Refuses unknown parameters, and any that is given twice.
    pub(crate) fn of(uri: &Uri, known: &[&str]) -> Result<Self, Refusal> {
        let mut parameters: Vec<(String, Bytes)> = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let problem = if !known.contains(&name) {
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                format!("{name:?} is no parameter here; there are: {known}")
            } else if parameters.iter().any(|(other, _)| other == name) {
                format!("{name} is given twice; give it once")
            } else {
                parameters.push((name.to_owned(), decoded(&value.replace('+', " "), name)?));
                continue;
            };
            return Err(Refusal::invalid("BAD_PARAMETER", name.escape_debug().to_string(), problem));
        }
        Ok(Self(parameters))
    }

    pub(crate) fn given(&self, name: &str) -> Option<&Bytes> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Empty if it is not given.
    pub(crate) fn bytes(&self, name: &str) -> Bytes {
        self.given(name).cloned().unwrap_or_default()
    }

    fn number(&self, name: &'static str, default: u32) -> Result<u32, Refusal> {
        let Some(value) = self.given(name) else { return Ok(default) };
        let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        number.filter(|number| *number > 0).ok_or_else(|| {
            let problem = format!("{name} = \"{}\": write a number from 1", value.escape_ascii());
            Refusal::invalid("BAD_PARAMETER", name, problem)
        })
    }

    fn consistency(&self) -> Result<Consistency, Refusal> {
        match &*self.bytes("consistency") {
            b"" | b"linearizable" => Ok(Consistency::Linearizable),
            b"stale" => Ok(Consistency::Stale),
            other => {
                let problem =
                    format!("consistency = \"{}\": write linearizable or stale", other.escape_ascii());
                Err(Refusal::invalid("BAD_PARAMETER", "consistency", problem))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn a_key_is_what_follows_with_its_encoding_taken_away() {
        for (path, expected) in [
            ("/v1/records/a", &b"a"[..]),
            ("/v2/records/records/a", b"records/a"),
            ("/v1/records/a/b%2Fc", b"a/b/c"),
            ("/v1/records/%00%ff+%20", b"\x00\xff+ "),
        ] {
            assert_eq!(key(&path.parse().unwrap()).unwrap(), expected, "{path}");
        }
        for path in ["/v1/records/%zz", "/v1/records/a%", "/v1/records/a%2", "/v1/records/%%41"] {
            assert!(key(&path.parse().unwrap()).is_err(), "{path}");
        }
    }

    #[test]
    fn an_idempotency_key_stands_for_one_request_only() {
        let of = |key: &'static str, method: Method, record: &[u8], value: &[u8]| {
            request_id(&headers(&[("idempotency-key", key)]), &method, record, value)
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
        assert_eq!(request_id(&headers(&[]), &Method::PUT, b"k", b"v"), Ok(None));
        assert!(request_id(&headers(&[("idempotency-key", "")]), &Method::PUT, b"k", b"v").is_err());
    }

    #[test]
    fn parameters_that_nobody_knows_or_that_come_twice_are_refused() {
        let of = |uri: &str| Parameters::of(&uri.parse().unwrap(), &["prefix", "limit", "consistency"]);
        let given = of("/v1/records?prefix=a%2Fb+c&limit=5&").unwrap();
        assert_eq!((&given.bytes("prefix")[..], given.number("limit", 0)), (&b"a/b c"[..], Ok(5)));
        assert_eq!(given.consistency(), Ok(Consistency::Linearizable));
        assert!(of("/v1/records?prefx=a").is_err());
        assert!(of("/v1/records?limit=1&limit=2").is_err());
        for wrong in ["limit=0", "limit=-1", "limit=x", "limit="] {
            assert!(of(&format!("/v1/records?{wrong}")).unwrap().number("limit", 0).is_err(), "{wrong}");
        }
        assert!(of("/v1/records?consistency=maybe").unwrap().consistency().is_err());
    }
}
