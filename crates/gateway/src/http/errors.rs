//! Error responses, and the descriptions of those that several operations share.

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use evenkeel_api::ownership::{EscError, EscErrorDetail};
use evenkeel_api::problem::Cause;

/// Errors below this path have Cisco ESC's format.
const ESC_ROOT: &str = "/ESCManager/";

/// The message of an error response, kept in its extensions for the audit log.
#[derive(Clone, Debug)]
pub(super) struct ErrorDetail(pub(super) String);

/// A `problem+json` without a reason.
pub(super) fn problem(status: StatusCode, uri: &Uri, detail: String) -> Response {
    problem_with(status, uri, detail, Cause::default())
}

/// A `problem+json` with a reason, or with a whole [`Cause`].
pub(super) fn problem_with(
    status: StatusCode,
    uri: &Uri,
    detail: String,
    cause: impl Into<Cause>,
) -> Response {
    let for_audit = ErrorDetail(detail.clone());
    let mut response = evenkeel_server::http::problem_with_cause(status, uri, detail, cause.into());
    response.extensions_mut().insert(for_audit);
    response
}

/// An error in Cisco ESC's format.
pub(super) fn esc_error(status: StatusCode, message: String) -> Response {
    let error = EscErrorDetail { error_code: status.as_u16(), error_message: message.clone() };
    let mut response = (status, Json(EscError { error })).into_response();
    response.extensions_mut().insert(ErrorDetail(message));
    response
}

/// An error from outside the handlers, in the format of the requested path.
pub(super) fn in_format_of_path(status: StatusCode, uri: &Uri, detail: String, cause: Cause) -> Response {
    if uri.path().starts_with(ESC_ROOT) {
        return esc_error(status, detail);
    }
    problem_with(status, uri, detail, cause)
}

/// An error response that several operations share. The document describes it once, under its name.
#[derive(Clone, Copy, Debug)]
pub(super) struct SharedError {
    pub(super) status: u16,
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    /// The name and the description of a header that comes with it.
    pub(super) header: Option<(&'static str, &'static str)>,
}

const fn shared(status: u16, name: &'static str, description: &'static str) -> SharedError {
    SharedError { status, name, description, header: None }
}

const fn retryable(status: u16, name: &'static str, description: &'static str) -> SharedError {
    let header = Some(("Retry-After", "Seconds to wait before a retry; retryAfterMs is exact"));
    SharedError { status, name, description, header }
}

pub(super) const BAD_REQUEST: SharedError = shared(
    400,
    "BadRequest",
    "The request is malformed, or asks for a dry run or a partial write that the route does not support. \
     The detail names the field",
);
pub(super) const UNAUTHENTICATED: SharedError = SharedError {
    header: Some(("WWW-Authenticate", "Bearer")),
    ..shared(401, "Unauthenticated", "Credentials are missing or unknown")
};
pub(super) const FORBIDDEN: SharedError = shared(
    403,
    "Forbidden",
    "The caller lacks the required role, or a page of another site sent the request",
);
pub(super) const NOT_FOUND: SharedError = shared(404, "NotFound", "It does not exist");
pub(super) const CONFLICT: SharedError = SharedError {
    header: Some(("Location", "With the reason ACTIVE, the running rebalance")),
    ..shared(409, "Conflict", "The request conflicts with the cluster's state: see reason")
};
pub(super) const PRECONDITION_FAILED: SharedError = shared(
    412,
    "PreconditionFailed",
    "The precondition does not hold; nothing was written. metadata.current_version is the record's version, \
     or 0 if there is no record, and current_revision comes with it if the condition was a revision. For a \
     revision of another cluster there is only cluster_uuid",
);
pub(super) const TOO_LARGE: SharedError =
    shared(413, "TooLarge", "The body exceeds 2 MiB, or the value exceeds limits.value_bytes_max");
pub(super) const OVERLOADED: SharedError =
    retryable(429, "Full", "The gateway or a broker is overloaded; nothing was done");
const BAD_GATEWAY: SharedError = shared(502, "BrokerMisbehaved", "A broker sent an invalid response");
pub(super) const UNAVAILABLE: SharedError = retryable(
    503,
    "Unavailable",
    "No leader, broker or system group was available in time, or too many operator actions are in flight; \
     nothing was done",
);
pub(super) const OUTCOME_UNKNOWN: SharedError = retryable(
    504,
    "OutcomeUnknown",
    "The write may or may not have taken effect: repeat it with the same Idempotency-Key, or read the record",
);
pub(super) const DISK_FULL: SharedError = retryable(
    507,
    "DiskFull",
    "The leader's disk is full, and no replica with free space could take over; nothing was written",
);

/// The errors of an operation that is sent to partitions.
pub(super) const PARTITION_ERRORS: &[SharedError] = &[BAD_REQUEST, OVERLOADED, BAD_GATEWAY, UNAVAILABLE];

/// The errors of an operation that uses the system group.
pub(super) const STORE_ERRORS: &[SharedError] = &[
    shared(500, "Unreadable", "The system group holds data that this version cannot read"),
    BAD_GATEWAY,
    UNAVAILABLE,
    shared(504, "NoAnswer", "The system group did not respond in time: check whether it was done"),
];
