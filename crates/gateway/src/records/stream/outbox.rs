//! The responses of a stream that wait for its next message, and their metrics.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v3::streamed_response::Result as Response;
use evenkeel_protocol::v3::{StreamedResponse, StreamedResponses};
use evenkeel_server::http::MemoryPermit;
use tokio::time::Instant;
use tonic::Code;

use super::partition_loads::Claim;
use crate::admission::limits::empty_batch;
use crate::metric_definitions::MethodMetrics;
use crate::records::router::Router;
use crate::refusals::Refusal;
use crate::traffic::Counts;

/// Most results in one message.
const MESSAGE_RESULTS_MAX: usize = 1_024;
/// Most bytes that reads add to one message. The last one may exceed it.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

/// A request that has started and ended.
pub(super) struct Ended {
    pub(super) tag: u64,
    pub(super) is_get: bool,
    pub(super) began: Instant,
    pub(super) claim: Claim,
    /// `None` if it was withdrawn. The response of a read has a permit.
    pub(super) result: Option<Result<(Response, Option<MemoryPermit>), Refusal>>,
}

pub(super) struct Outbox {
    router: Arc<Router>,
    /// Of writes, and of gets.
    pub(super) metrics: [&'static MethodMetrics; 2],
    responses: Vec<StreamedResponse>,
    /// Those of the reads among `responses`.
    permits: Vec<MemoryPermit>,
    read_bytes: usize,
    /// What has ended since [`Self::count_for`].
    counts: Counts,
}

impl Outbox {
    pub(super) fn new(router: Arc<Router>) -> Self {
        let metrics = ["WriteStream", "Get"].map(MethodMetrics::of);
        Self {
            router,
            metrics,
            responses: Vec::new(),
            permits: Vec::new(),
            read_bytes: 0,
            counts: Counts::default(),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.responses.len() >= MESSAGE_RESULTS_MAX
    }

    pub(super) fn is_full_of_reads(&self) -> bool {
        self.read_bytes >= MESSAGE_BYTES_MAX
    }

    pub(super) fn end(&mut self, Ended { tag, is_get, began, claim, result }: Ended, now: Instant) {
        let took = now.saturating_duration_since(began);
        self.counts.bytes += claim.bytes as u64;
        match result {
            None => self.count_cancelled(is_get, took),
            Some(Err(refusal)) => self.refuse(tag, is_get, took, refusal),
            Some(Ok((response, permit))) => {
                // The call that follows counts in its place.
                if !matches!(response, Response::TooLarge(_)) {
                    self.record(is_get, Code::Ok, took);
                }
                let bytes = response.encoded_len();
                self.counts.bytes += bytes as u64;
                if let Some(permit) = permit {
                    self.read_bytes += bytes;
                    self.permits.push(permit);
                }
                self.push(tag, response);
            }
        }
    }

    pub(super) fn refuse(&mut self, tag: u64, is_get: bool, took: Duration, refusal: Refusal) {
        self.record(is_get, refusal.code(), took);
        self.router.outcomes.refused(&refusal);
        self.push(tag, Response::Error(refusal.into()));
    }

    pub(super) fn count_cancelled(&mut self, is_get: bool, took: Duration) {
        self.record(is_get, Code::Cancelled, took);
    }

    fn record(&mut self, is_get: bool, code: Code, took: Duration) {
        self.metrics[usize::from(is_get)].record(code, took);
        self.counts.add_request(code);
    }

    /// Adds what has ended to the counts of this caller, once for a whole message.
    pub(super) fn count_for(&mut self, caller: &str) {
        self.router.traffic.count_caller(caller, std::mem::take(&mut self.counts));
    }

    /// No metric counts an empty request, because it is no request of the application.
    pub(super) fn answer_empty(&mut self, tag: u64) {
        self.push(tag, Response::Error(empty_batch().into()));
    }

    /// The next message with the permits of its reads, unless it would be empty.
    pub(super) fn take(&mut self) -> Option<(StreamedResponses, Option<MemoryPermit>)> {
        if self.responses.is_empty() {
            return None;
        }
        self.read_bytes = 0;
        let responses = std::mem::take(&mut self.responses);
        let permits = std::mem::take(&mut self.permits);
        let permit = (!permits.is_empty()).then(|| Arc::new(permits) as MemoryPermit);
        Some((StreamedResponses { responses, window: 0 }, permit))
    }

    fn push(&mut self, tag: u64, response: Response) {
        self.responses.push(StreamedResponse { tag, result: Some(response) });
    }
}
