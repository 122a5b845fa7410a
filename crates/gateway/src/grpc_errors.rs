//! The last step of every error on the gRPC port, whichever layer made it. Pure.
//!
//! Each gets an `ErrorInfo`, by which clients tell it from a proxy's. And each is cut to a size that gRPC libraries
//! accept: beyond 8 KiB of trailers they reset the stream or drop the connection.

use std::collections::HashMap;

use evenkeel_protocol::ERROR_DOMAIN;
use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use http_body_util::combinators::MapFrame;
use hyper::body::Frame;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

const TRAILERS_BYTES_MAX: usize = 4 << 10;
/// For the headers that the HTTP server adds to a response without a body.
const ADDED_BYTES_MAX: usize = 256;
/// What HTTP/2 counts for a field besides its name and its value.
const FIELD_OVERHEAD_BYTES: usize = 32;

type Data = Frame<bytes::Bytes>;
type FrameMapper = fn(Data) -> Data;

/// An error is in the headers, or in the trailers after a stream's messages.
pub(crate) fn finish(mut response: Response<Body>) -> Response<MapFrame<Body, FrameMapper>> {
    finish_fields(response.headers_mut());
    let in_trailers: FrameMapper = |mut frame| {
        if let Some(trailers) = frame.trailers_mut() {
            finish_fields(trailers);
        }
        frame
    };
    response.map(|body| body.map_frame(in_trailers))
}

fn finish_fields(fields: &mut HeaderMap) {
    let is_error = fields.get(Status::GRPC_STATUS).is_some_and(|code| code != "0");
    if !is_error || fields.contains_key(Status::GRPC_STATUS_DETAILS) && fits(fields) {
        return;
    }
    let Some(status) = Status::from_header_map(fields) else { return };
    let mut text_bytes_max = TRAILERS_BYTES_MAX / 2;
    while text_bytes_max > 0 {
        // Cannot fail: the message is percent-encoded, and the details are in Base64.
        let _ = rebuilt(&status, text_bytes_max).add_header(fields);
        if fits(fields) {
            return;
        }
        text_bytes_max = text_bytes_max * 3 / 4;
    }
}

fn fits(fields: &HeaderMap) -> bool {
    let sizes = fields.iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_OVERHEAD_BYTES);
    sizes.sum::<usize>() + ADDED_BYTES_MAX <= TRAILERS_BYTES_MAX
}

/// Returns the status with its texts truncated, and without the details that only repeat the message.
fn rebuilt(status: &Status, text_bytes_max: usize) -> Status {
    let mut details = ErrorDetails::new();
    if let Some(info) = status.get_details_error_info() {
        let mut metadata = info.metadata;
        metadata.values_mut().for_each(|value| *value = shortened(value, text_bytes_max));
        details.set_error_info(info.reason, info.domain, metadata);
    } else if let Some(reason) = reason_of(status) {
        details.set_error_info(reason, ERROR_DOMAIN, HashMap::new());
    }
    if let Some(retry) = status.get_details_retry_info() {
        details.set_retry_info(retry.retry_delay);
    }
    let message = match status.message() {
        "" if status.code() == Code::Unimplemented => {
            "this gateway has no such method; check its name, and in docs/releases.md which releases have it"
        }
        message => message,
    };
    Status::with_error_details(status.code(), shortened(message, text_bytes_max), details)
}

/// The reason for an error with which tonic rejects a request before any handler runs. Other errors get none: they
/// may follow a write, and clients must not conclude that nothing was written.
fn reason_of(status: &Status) -> Option<&'static str> {
    Some(match status.code() {
        Code::Unimplemented if status.message().is_empty() => "UNKNOWN_METHOD",
        Code::Unimplemented => "UNSUPPORTED",
        Code::OutOfRange => "MESSAGE_TOO_LARGE",
        Code::Internal => "BAD_MESSAGE",
        Code::ResourceExhausted => "TOO_MANY_IN_FLIGHT",
        Code::NotFound => "UNKNOWN_SERVICE",
        _ => return None,
    })
}

/// Cuts out the middle: a message begins with the cause, and ends with the remedy.
fn shortened(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let head = (0..=bytes_max / 2).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
    let tail = (text.len() - bytes_max / 2..).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
    format!("{}...{}", &text[..head], &text[tail..])
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;
    use crate::refusals::Refusal;

    /// The fields of an error as the only response, and at the end of a stream.
    async fn finished(status: Status) -> [HeaderMap; 2] {
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers).unwrap();
        let frames = futures::stream::iter([Ok::<Data, Status>(Frame::trailers(trailers))]);
        let streamed =
            finish(Response::new(Body::new(StreamBody::new(frames)))).into_body().collect().await.unwrap();
        [finish(status.into_http()).headers().clone(), streamed.trailers().unwrap().clone()]
    }

    #[tokio::test]
    async fn a_long_error_keeps_its_reason_cause_and_remedy() {
        for (filler, count) in
            ["k", "ж", "% "].into_iter().flat_map(|filler| [9, 1_500, 99_999].map(|count| (filler, count)))
        {
            let problem = format!("cause {} remedy", filler.repeat(count));
            for fields in finished(Refusal::invalid("BAD_RANGE", "start", problem).into()).await {
                let status = Status::from_header_map(&fields).unwrap();
                assert!(fits(&fields), "{count} of {filler}");
                assert_eq!(status.get_details_error_info().unwrap().reason, "BAD_RANGE");
                assert!(status.message().starts_with("cause ") && status.message().ends_with(" remedy"));
            }
        }
    }

    #[tokio::test]
    async fn only_refusals_get_a_reason() {
        for (code, expected) in
            [(Code::Unimplemented, Some("UNKNOWN_METHOD")), (Code::Cancelled, None), (Code::Ok, None)]
        {
            for fields in finished(Status::new(code, "")).await {
                let info = Status::from_header_map(&fields).unwrap().get_details_error_info();
                assert_eq!(info.map(|info| info.reason).as_deref(), expected);
            }
        }
    }
}
