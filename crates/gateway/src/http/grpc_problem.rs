//! Converts a gRPC error to a status code and a `problem+json` with the same reason, metadata and retry delay.

use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::response::Response;
use evenkeel_api::Open;
use evenkeel_api::problem::Cause;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::counted_as::CountedAs;
use super::errors::problem_with;

/// The response to a request that a service refused.
pub(super) fn response(status: &Status, uri: &Uri) -> Response {
    let code = http_status(status);
    let mut response = problem_with(code, uri, status.message().to_owned(), cause(status));
    response.extensions_mut().insert(CountedAs::code(status.code()));
    if code == StatusCode::PAYLOAD_TOO_LARGE {
        // For clients that ask before they send: the body has been read, and the connection stays open.
        return response;
    }
    if let Some(after) = retry_after(status) {
        // The header can only say whole seconds; the problem has the exact time.
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(after.as_secs().max(1)));
    }
    response
}

/// The details of a gRPC error, as members of a problem.
pub(super) fn cause(status: &Status) -> Cause {
    let (reason, metadata) = status.get_details_error_info().map(|info| (info.reason, info.metadata)).unzip();
    Cause {
        reason: reason.map(Open::Unknown),
        metadata: metadata.into_iter().flatten().collect(),
        retry_after_ms: retry_after(status).map(|after| u64::try_from(after.as_millis()).unwrap_or(u64::MAX)),
        ..Cause::default()
    }
}

fn retry_after(status: &Status) -> Option<std::time::Duration> {
    status.get_details_retry_info()?.retry_delay
}

pub(crate) fn http_status(status: &Status) -> StatusCode {
    let reason = status.get_details_error_info().map(|info| info.reason).unwrap_or_default();
    match (status.code(), reason.as_str()) {
        (Code::InvalidArgument, "VALUE_TOO_LARGE") => StatusCode::PAYLOAD_TOO_LARGE,
        (Code::InvalidArgument, "SUPERSEDED" | "REQUEST_ID_REUSED") => StatusCode::CONFLICT,
        (Code::InvalidArgument, _) => StatusCode::BAD_REQUEST,
        (Code::FailedPrecondition, "PRECONDITION_FAILED" | "FENCED") => StatusCode::PRECONDITION_FAILED,
        (Code::FailedPrecondition, _) => StatusCode::CONFLICT,
        (Code::NotFound, "MEMBER_GONE") => StatusCode::GONE,
        (Code::NotFound, _) => StatusCode::NOT_FOUND,
        (Code::PermissionDenied, _) => StatusCode::FORBIDDEN,
        (Code::Unauthenticated, _) => StatusCode::UNAUTHORIZED,
        (Code::OutOfRange, _) => StatusCode::GONE,
        (Code::ResourceExhausted, "DISK_FULL") => StatusCode::INSUFFICIENT_STORAGE,
        (Code::ResourceExhausted, _) => StatusCode::TOO_MANY_REQUESTS,
        (Code::Unavailable, _) => StatusCode::SERVICE_UNAVAILABLE,
        // It is unknown whether the write took effect.
        (Code::Aborted | Code::Unknown | Code::DeadlineExceeded, _) => StatusCode::GATEWAY_TIMEOUT,
        (Code::Unimplemented, _) => StatusCode::NOT_IMPLEMENTED,
        (Code::Internal, _) => StatusCode::BAD_GATEWAY,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::PartitionId;
    use evenkeel_protocol::v1::RequestId;

    use super::*;
    use crate::limit::{CALLS, Full};
    use crate::refusals::Refusal;

    #[test]
    fn refusals_map_to_a_status_and_a_retry_delay() {
        let partition = PartitionId(3);
        let id = RequestId { client_id: 7, sequence: 1 };
        let table = [
            (Refusal::invalid("BAD_PRECONDITION", "If-Match", "x"), 400, "BAD_PRECONDITION", false),
            (
                Refusal::PreconditionFailed { operation: 0, current_version: 4 },
                412,
                "PRECONDITION_FAILED",
                false,
            ),
            (
                Refusal::OutOfRange { partition, first_available_position: 9 },
                410,
                "POSITION_NOT_AVAILABLE",
                false,
            ),
            (Refusal::Full(Full { limit: CALLS, capacity: 1 }), 429, "TOO_MANY_IN_FLIGHT", true),
            (Refusal::NoTopology, 503, "NO_TOPOLOGY", true),
            (Refusal::Superseded { last_sequence: 2 }, 409, "SUPERSEDED", false),
            (Refusal::RequestIdReused, 409, "REQUEST_ID_REUSED", false),
            (Refusal::OutcomeUnknown { partition, id, id_given: true }, 504, "OUTCOME_UNKNOWN", true),
            (Refusal::OutcomeUnknown { partition, id, id_given: false }, 504, "OUTCOME_UNKNOWN", false),
            (Refusal::BrokerMisbehaved { detail: "x".into() }, 502, "BROKER_MISBEHAVED", false),
        ];
        for (refusal, code, reason, retries) in table {
            let status = Status::from(refusal);
            let response = response(&status, &Uri::from_static("/v2/records/k"));
            assert_eq!(response.status().as_u16(), code, "{reason}");
            assert_eq!(cause(&status).reason.unwrap().to_string(), reason);
            assert_eq!(response.headers().contains_key(header::RETRY_AFTER), retries, "{reason}");
        }
        let full = Refusal::TooLarge {
            reason: "VALUE_TOO_LARGE",
            what: "value".into(),
            field: "value".into(),
            actual: 9,
            limit: 8,
            setting: "limits.value_bytes_max",
        };
        let status = Status::from(full);
        assert_eq!(http_status(&status), StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(cause(&status).metadata["limit"], "8");
    }
}
