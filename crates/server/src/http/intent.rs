//! Refuses requests that ask for something other than what their route does, such as a dry run or a partial
//! write. A route that ignored that wish would do the real thing.

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use evenkeel_input::{decode, parse_bool};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri, header};
use percent_encoding::percent_decode;
use serde_json::{Map, Value};

use crate::http::bodies::BODY_BYTES_MAX;
use crate::http::problem::problem_with_reason;

const PARTIAL_WRITE_HEADERS: [&str; 3] = ["Content-Range", "Range", "X-Update-Range"];
const METHOD_OVERRIDE_HEADERS: [&str; 3] = ["X-HTTP-Method-Override", "X-HTTP-Method", "X-Method-Override"];

/// What a route does with a request's query and body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteInput {
    /// It may ignore them, so they are searched for a dry run.
    Unchecked,
    /// It refuses whatever it does not know in them.
    Checked,
    /// As `Checked`, and it stores the body, which therefore must have no content coding.
    Stored,
}

/// Why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// 400 or 415.
    pub status: StatusCode,
    /// For programs.
    pub reason: &'static str,
    /// For people, with the remedy.
    pub detail: String,
}

/// How the routes of one port differ from the default: all `Unchecked`, and refusals as problem+json.
#[derive(Clone, Copy)]
pub struct IntentPolicy {
    /// Classifies a request by its method and path.
    pub input: fn(&Method, &str) -> RouteInput,
    /// Answers a refused request.
    pub refuse: fn(&Uri, Unsupported) -> Response,
}

impl Default for IntentPolicy {
    fn default() -> Self {
        let refuse = |uri: &Uri, Unsupported { status, reason, detail }| {
            problem_with_reason(status, uri, detail, reason)
        };
        Self { input: |_, _| RouteInput::Unchecked, refuse }
    }
}

/// Checks every request to these routes that may change something, before its handler runs.
pub fn with_intent_check<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
    policy: IntentPolicy,
) -> Router<S> {
    routes.route_layer(middleware::from_fn(move |request, next| check(policy, request, next)))
}

async fn check(policy: IntentPolicy, request: Request, next: Next) -> Response {
    if request.method().is_safe() {
        return next.run(request).await;
    }
    let (head, body) = request.into_parts();
    // The listener has read the body by now, within the same bound.
    let checked = match axum::body::to_bytes(body, BODY_BYTES_MAX).await {
        Ok(body) => {
            unsupported(&head, &body, (policy.input)(&head.method, head.uri.path())).map_or(Ok(body), Err)
        }
        Err(error) => {
            Err(bad_request("BAD_BODY", format!("the body cannot be read: {error}; send it again")))
        }
    };
    match checked {
        Ok(body) => next.run(Request::from_parts(head, Body::from(body))).await,
        Err(unsupported) => {
            let is_coding = unsupported.status == StatusCode::UNSUPPORTED_MEDIA_TYPE;
            let mut response = (policy.refuse)(&head.uri, unsupported);
            if is_coding {
                response.headers_mut().insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
            }
            response
        }
    }
}

/// What a request asks for that its route would not do. Pure.
fn unsupported(head: &Parts, body: &Bytes, input: RouteInput) -> Option<Unsupported> {
    let differs = |name: &str, harmless: &str| {
        let is_harmless = |value: &HeaderValue| {
            value.is_empty() || value.as_bytes().eq_ignore_ascii_case(harmless.as_bytes())
        };
        !head.headers.get_all(name).iter().all(is_harmless)
    };
    if let Some(name) = PARTIAL_WRITE_HEADERS.iter().find(|name| head.headers.contains_key(**name)) {
        let detail = format!(
            "{name} asks for a partial write, which is not supported; send the whole value without it"
        );
        return Some(bad_request("PARTIAL_WRITE_UNSUPPORTED", detail));
    }
    if let Some(name) = METHOD_OVERRIDE_HEADERS.iter().find(|name| differs(name, head.method.as_str())) {
        let detail = format!("{name} is not supported; send the request with the method that you mean");
        return Some(bad_request("METHOD_OVERRIDE_UNSUPPORTED", detail));
    }
    if input == RouteInput::Stored && !body.is_empty() && differs("Content-Encoding", "identity") {
        let detail = "the body would be stored without decoding its Content-Encoding; send it decoded, or leave the \
                      header out to store these bytes";
        let status = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        return Some(Unsupported { status, reason: "CONTENT_ENCODING_UNSUPPORTED", detail: detail.into() });
    }
    let in_header = head.headers.iter().any(|(name, value)| {
        let name = name.as_str();
        is_dry_run(name.strip_prefix("x-").unwrap_or(name).as_bytes()) && !is_off(value.as_bytes())
    });
    let in_input = input == RouteInput::Unchecked
        && (form_asks_dry_run(head.uri.query().unwrap_or_default().as_bytes()) || body_asks_dry_run(body));
    (in_header || in_input).then(|| {
        let detail = "a dry run is not supported here, and nothing was done; leave it out to do the real thing. \
                      Rebalances and changes of the cluster have one, as ?dryRun=true";
        bad_request("DRY_RUN_UNSUPPORTED", detail.into())
    })
}

fn bad_request(reason: &'static str, detail: String) -> Unsupported {
    Unsupported { status: StatusCode::BAD_REQUEST, reason, detail }
}

/// A JSON object or a form, whatever the content type says: curl calls every body a form.
fn body_asks_dry_run(body: &[u8]) -> bool {
    // A body that is not text may still ask for one. Without its zeros, that shows in UTF-16 without a mark too.
    let body: &[u8] = &match decode(body) {
        Ok(text) => text.into_owned().into_bytes(),
        Err(_) => body.iter().copied().filter(|byte| *byte != 0).collect(),
    };
    let Ok(members) = serde_json::from_slice::<Map<String, Value>>(body) else {
        return form_asks_dry_run(body.trim_ascii());
    };
    members.iter().filter(|(name, _)| is_dry_run(name.as_bytes())).any(|(_, value)| match value {
        Value::Null => false,
        Value::String(text) => !is_off(text.as_bytes()),
        // Kubernetes writes `["All"]`.
        Value::Array(stages) => !stages.is_empty(),
        other => !is_off(other.to_string().as_bytes()),
    })
}

fn form_asks_dry_run(form: &[u8]) -> bool {
    form.split(|byte| *byte == b'&').any(|pair| {
        let mut parts =
            pair.splitn(2, |byte| *byte == b'=').map(|part| percent_decode(part).collect::<Vec<u8>>());
        is_dry_run(&parts.next().unwrap_or_default()) && !is_off(&parts.next().unwrap_or_default())
    })
}

/// `dryRun`, `dry_run`, `dry-run`, `DRYRUN`, and Google's `validateOnly`.
fn is_dry_run(name: &[u8]) -> bool {
    let letters = || name.iter().filter(|byte| !b"-_".contains(byte)).map(u8::to_ascii_lowercase);
    letters().eq(*b"dryrun") || letters().eq(*b"validateonly")
}

/// Any other value, or none, may mean a dry run.
fn is_off(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"none") || parse_bool(&String::from_utf8_lossy(value)) == Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_is_found_in_any_encoding() {
        let body = "\u{feff}{\"dryRun\": true}";
        let utf_16: Vec<u8> = body.encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert!(body_asks_dry_run(body.as_bytes()) && body_asks_dry_run(&utf_16));
        assert!(body_asks_dry_run(&utf_16[2..]));
    }

    fn reason(
        input: RouteInput,
        query: &str,
        header: Option<(&str, &str)>,
        body: &'static str,
    ) -> Option<&'static str> {
        let request = Request::put(format!("/a?{query}"));
        let request = header.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let (head, ()) = request.body(()).unwrap().into_parts();
        unsupported(&head, &Bytes::from(body), input).map(|unsupported| unsupported.reason)
    }

    #[test]
    fn dry_runs_are_found_in_any_usual_spelling() {
        let of = |query, body| reason(RouteInput::Unchecked, query, None, body);
        let forms =
            ["dryRun=true", "dry_run=1", "a=b&dry-run", "DRYRUN=All", "dry%52un=", "validateOnly=true"];
        for form in forms {
            assert_eq!([of(form, ""), of("", form)], [Some("DRY_RUN_UNSUPPORTED"); 2], "{form}");
        }
        for body in [r#"{"dryRun": true}"#, r#"{"a": 1, "dry_run": "yes"}"#, r#"{"dryRun": ["All"]}"#] {
            assert_eq!(of("dryRun=false", body), Some("DRY_RUN_UNSUPPORTED"), "{body}");
        }
        for form in ["", "dryRun=false", "dry_run=0", "dryRun=False", "soft=true", "note=dryRun"] {
            assert_eq!([of(form, ""), of("", form)], [None; 2], "{form}");
        }
        for body in ["{", "null", r#"{"dryRun": false}"#, r#"{"dryRun": null}"#, r#"{"a": "&dryRun=1"}"#] {
            assert_eq!(of("", body), None, "{body}");
        }
    }

    #[test]
    fn a_stored_body_is_only_data() {
        assert_eq!(reason(RouteInput::Stored, "", None, r#"{"dryRun": true}"#), None);
    }

    #[test]
    fn headers_that_change_the_meaning_are_refused() {
        use RouteInput::{Checked, Stored};
        let table = [
            (Checked, ("content-range", "bytes 6-9/10"), Some("PARTIAL_WRITE_UNSUPPORTED")),
            (Stored, ("x-update-range", "append"), Some("PARTIAL_WRITE_UNSUPPORTED")),
            (Checked, ("x-http-method-override", "DELETE"), Some("METHOD_OVERRIDE_UNSUPPORTED")),
            (Checked, ("x-http-method-override", "put"), None),
            (Stored, ("x-dry-run", "true"), Some("DRY_RUN_UNSUPPORTED")),
            (Stored, ("dry-run", "false"), None),
            (Stored, ("content-encoding", "gzip"), Some("CONTENT_ENCODING_UNSUPPORTED")),
            (Stored, ("content-encoding", "identity"), None),
            (Checked, ("content-encoding", "gzip"), None),
        ];
        for (input, header, expected) in table {
            assert_eq!(reason(input, "", Some(header), "value"), expected, "{input:?} {header:?}");
        }
    }
}
