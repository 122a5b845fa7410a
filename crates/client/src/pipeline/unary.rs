//! Carries a pipeline's writes as separate calls. A proxy may limit the size of a request, and a whole stream is one.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::could_not_connect;
use evenkeel_protocol::v1::{BatchRequest, StreamedResult, StreamedResults, StreamedWrite, streamed_result};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::shared::Outgoing;
use crate::call::Core;
use crate::error::{connection_broke, is_from_gateway, is_rejected_unread, is_timeout, write_error};
use crate::rpc::{UNARY_FALLBACK, records};

/// Proxies allow 100 or 128 on a connection.
const CALLS_MAX: usize = 64;
/// No limit explains the end of a stream that has carried less.
const CUT_BYTES_MIN: usize = 64 << 10;
/// A single cut may be a gateway's crash. A second within this time is taken for a limit.
const CUTS_APART_MAX: Duration = Duration::from_secs(10);

/// Decides when to send calls instead of a stream. Pure.
#[derive(Debug, Default)]
pub(super) struct Fallback {
    last_cut: Option<Instant>,
    until: Option<Instant>,
}

impl Fallback {
    pub(super) fn stream_ended(&mut self, status: &Status, sent_bytes: usize, now: Instant) {
        let is_cut = !is_from_gateway(status) && !could_not_connect(status) && !is_timeout(status);
        if !is_cut || sent_bytes < CUT_BYTES_MIN {
            return;
        }
        // A cut soon after a fallback shows that the limit is still there.
        if self.last_cut.replace(now).max(self.until).is_some_and(|last| now <= last + CUTS_APART_MAX) {
            self.until = Some(now + UNARY_FALLBACK);
        }
    }

    pub(super) fn is_on(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

/// The responses as a stream would carry them. Only a failure that concerns all writes ends it.
pub(super) fn send(
    core: &Arc<Core>,
    channel: Channel,
    writes: Outgoing,
) -> BoxStream<'static, Result<StreamedResults, Status>> {
    let core = Arc::clone(core);
    let call = move |StreamedWrite { tag, operations, request_id, .. }| {
        let request = core.request(BatchRequest { operations, request_id }, core.options.call_timeout);
        let mut gateway = records(channel.clone());
        async move {
            let result = match gateway.batch(request).await {
                Ok(written) => streamed_result::Result::Written(written.into_inner()),
                Err(status) if connection_broke(&status) || is_rejected_unread(&status) => {
                    return Err(status);
                }
                Err(status) => streamed_result::Result::Error(write_error(&status)),
            };
            Ok(StreamedResults { results: vec![StreamedResult { tag, result: Some(result) }] })
        }
    };
    writes.flat_map(|message| stream::iter(message.writes)).map(call).buffer_unordered(CALLS_MAX).boxed()
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::error::status_with;

    #[test]
    fn only_repeated_cuts_of_large_streams_lead_to_calls() {
        let (reset, stopping) = (Status::internal("reset"), status_with(Code::Unavailable, "STOPPING"));
        let (mut fallback, began) = (Fallback::default(), Instant::now());
        for (second, status, bytes, is_on) in [
            (0, &reset, 1 << 20, false),
            (1, &reset, 100, false),
            (2, &stopping, 1 << 20, false),
            (20, &reset, 1 << 20, false),
            (21, &reset, 1 << 20, true),
            (52, &stopping, 0, false),
            (53, &reset, 1 << 20, true),
        ] {
            let now = began + Duration::from_secs(second);
            fallback.stream_ended(status, bytes, now);
            assert_eq!(fallback.is_on(now), is_on, "after {second} s");
        }
    }
}
