//! The requests of a stream that run as single calls do: gets, and writes that need more than a hop to their leader.
//!
//! They run in tasks, because a client that reads nothing does not poll its stream. A get thus ends when its broker
//! responds, and is then dropped or charged to the budget of unread responses. Requests that arrive together share a
//! task, so that they also share a frame to each broker.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use evenkeel_protocol::v3::streamed_response::Result as Response;
use evenkeel_protocol::v3::{StreamedRequest, WriteRequest};
use evenkeel_server::http::MemoryPermit;
use evenkeel_server::traces::{Kind, Span, begin, within};
use evenkeel_transport::Role;
use foldhash::HashMap;
use futures::StreamExt;
use futures::future::{AbortHandle, AbortRegistration, Abortable};
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::outbox::Ended;
use super::partition_loads::Claim;
use crate::admission::calls::for_part_of_connection;
use crate::admission::stream_shares::STREAM_WRITES_MAX;
use crate::records::reads::batch::is_read;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;
use crate::rights::Rights;

/// A read that finds more is sent again as a call, so that it holds up no other response.
const FOUND_BYTES_MAX: usize = 64 << 10;
/// With so many in flight, the stream is full. By default that is below a connection's share of the calls, so a burst
/// without timeouts is slowed and not refused. It is above the calls that may wait for a leader, so those block nothing.
const CALLS_MAX: usize = STREAM_WRITES_MAX / 8 * 7;

/// A stream has no end, so each of its writes is a trace by itself.
pub(super) fn span_of_write() -> Span {
    begin(|| "evenkeel.v3.Requests/Stream write".to_owned(), Kind::Server, None)
}

/// A request that is to be served.
pub(super) struct Call {
    pub(super) request: StreamedRequest,
    pub(super) deadline: Instant,
    pub(super) claim: Claim,
    /// What its partition has in flight on the stream.
    pub(super) partition_load: usize,
}

/// The calls of one stream. Dropping it cancels them.
pub(super) struct StreamedCalls {
    unstarted: Vec<(Call, AbortRegistration)>,
    tasks: JoinSet<()>,
    /// By tag.
    withdrawals: HashMap<u64, AbortHandle>,
    /// Holds at most `in_flight`.
    ended: mpsc::UnboundedReceiver<Ended>,
    ended_tx: mpsc::UnboundedSender<Ended>,
    /// The writes and the gets, from [`Self::push`] until [`Self::poll_next`] returns them.
    pub(super) in_flight: [usize; 2],
}

impl StreamedCalls {
    pub(super) fn new() -> Self {
        let (ended_tx, ended) = mpsc::unbounded_channel();
        Self {
            unstarted: Vec::new(),
            tasks: JoinSet::new(),
            withdrawals: HashMap::default(),
            ended,
            ended_tx,
            in_flight: [0; 2],
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight.iter().sum::<usize>() >= CALLS_MAX
    }

    pub(super) fn push(&mut self, call: Call) {
        let (handle, withdrawal) = AbortHandle::new_pair();
        self.withdrawals.insert(call.request.tag, handle);
        self.in_flight[usize::from(call.request.get.is_some())] += 1;
        self.unstarted.push((call, withdrawal));
    }

    /// The call with this tag, if there is one, ends without a result.
    pub(super) fn withdraw(&mut self, tag: u64) {
        if let Some(handle) = self.withdrawals.remove(&tag) {
            handle.abort();
        }
    }

    /// Starts those that were pushed.
    pub(super) fn start(&mut self, service: &Arc<RecordsService>, rights: &Rights) {
        while self.tasks.try_join_next().is_some() {}
        if self.unstarted.is_empty() {
            return;
        }
        let service = Arc::clone(service);
        let rights = rights.clone();
        let ended = self.ended_tx.clone();
        let requests = std::mem::take(&mut self.unstarted);
        let began = Instant::now();
        self.tasks.spawn(async move {
            let service = &service;
            let rights = &rights;
            let ended = &ended;
            let run = |(call, withdrawal): (Call, AbortRegistration)| async move {
                let tag = call.request.tag;
                let is_get = call.request.get.is_some();
                let claim = call.claim;
                let result = Abortable::new(serve(service, rights, call), withdrawal).await.ok();
                // The stream may be gone.
                let _ = ended.send(Ended { tag, is_get, began, claim, result });
            };
            requests.into_iter().map(run).collect::<FuturesUnordered<_>>().collect::<()>().await;
        });
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Ended> {
        let Poll::Ready(Some(ended)) = self.ended.poll_recv(cx) else { return None };
        self.in_flight[usize::from(ended.is_get)] -= 1;
        if ended.result.is_some() {
            self.withdrawals.remove(&ended.tag);
        }
        Some(ended)
    }
}

async fn serve(
    service: &RecordsService,
    rights: &Rights,
    Call { request, deadline, partition_load, .. }: Call,
) -> Result<(Response, Option<MemoryPermit>), Refusal> {
    let StreamedRequest { operations, request_id, fence, get, any_size, .. } = request;
    let _permit = for_part_of_connection(service.admit()?, rights.connection.as_ref(), partition_load)?;
    let mut response = if let Some(get) = get {
        if !operations.is_empty() || fence.is_some() {
            let problem = "a get on a stream has no operations and no fence; send those under another tag";
            return Err(Refusal::invalid("BAD_GET", "get", problem));
        }
        rights.check(Role::Read, &get.key)?;
        // The broker then does not send a value that would only be dropped here.
        let value_bytes_max = if any_size { 0 } else { FOUND_BYTES_MAX as u32 };
        let Some(found) = service.find(rights, get, value_bytes_max, deadline).await? else {
            return Ok((Response::TooLarge(true), None));
        };
        Response::Found(found)
    } else {
        let is_read = is_read(&operations);
        if !is_read {
            rights.require(Role::Write)?;
        }
        let write = async {
            service.check_fence(rights, fence.as_ref()).await?;
            service.apply(rights, WriteRequest { operations, request_id, fence }, deadline).await
        };
        let record = |written: &Result<_, Refusal>, span: &mut Span| {
            if let Err(refusal) = written {
                span.fail(|| refusal.to_string());
            }
        };
        // Boxed because it is large, and would be part of every get.
        let written = Response::Written(Box::pin(within(span_of_write(), write, record)).await?);
        if !is_read {
            // A write that has been applied can no longer be refused.
            return Ok((written, None));
        }
        written
    };
    let bytes = response.encoded_len();
    if bytes > FOUND_BYTES_MAX && !any_size {
        return Ok((Response::TooLarge(true), None));
    }
    if let Response::Found(found) = &mut response
        && let Some(record) = &mut found.record
    {
        // Slices would keep the broker's whole frame in memory until the client reads this.
        record.key = Bytes::copy_from_slice(&record.key);
        record.value = Bytes::copy_from_slice(&record.value);
    }
    Ok((response, Some(service.responses.acquire(bytes, rights.connection.clone())?)))
}
