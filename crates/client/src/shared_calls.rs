//! Gets and writes: the calls that go on a [shared stream](crate::shared_stream), and the ids of the writes.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::batch_operation::Operation as Kind;
use evenkeel_protocol::v3::streamed_response::Result as Streamed;
use evenkeel_protocol::v3::{BatchOperation, WriteRequest};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::call::{Call, Core, Failure};
use crate::connection::Link;
use crate::error::{ClientError, status_of_write};
use crate::expect::Expect;
use crate::operation::Operation;
use crate::request_ids::{Barrier, Loan};
use crate::request_stream::{Exit, Outcome, StreamFailure, StreamId};
use crate::streamable::{Streamable, takes_lock};

/// A larger batch is a single call. It may exceed the gateway's limit for a message, which would end a stream.
const STREAMED_BYTES_MAX: usize = 4 << 20;
const BACKLOG: &str = "earlier calls of this client took all the time; send fewer at once";
const SILENCE: &str = "the gateway is silent";

impl Core {
    /// Makes a call that changes nothing.
    pub(crate) async fn read<M: Streamable>(
        &self,
        name: &'static str,
        deadline: Instant,
        message: M,
    ) -> Result<M::Response, ClientError> {
        self.share(name, deadline, message, &AtomicBool::new(false)).await
    }

    /// Sends a write of one key, with a request id of its own.
    pub(crate) async fn write<M: Streamable>(
        &self,
        name: &'static str,
        key: Bytes,
        message: impl FnOnce(RequestId) -> M,
    ) -> Result<M::Response, ClientError> {
        let deadline = self.deadline();
        let loan = self.borrow_id(name, deadline, vec![key], false).await?;
        self.write_as(name, &loan, deadline, message(loan.id)).await
    }

    /// Sends a write that has the id of `loan`.
    pub(crate) async fn write_as<M: Streamable>(
        &self,
        name: &'static str,
        loan: &Loan,
        deadline: Instant,
        message: M,
    ) -> Result<M::Response, ClientError> {
        let result = self.share(name, deadline, message, &loan.is_in_doubt).await;
        loan.was_logged.fetch_or(was_logged(&result), Relaxed);
        loan.is_in_doubt.fetch_or(result.as_ref().is_err_and(ClientError::outcome_is_unknown), Relaxed);
        result
    }

    /// An id for this batch, with which no abandoned write of its keys can be applied after it.
    pub(crate) async fn borrow_id_for(
        &self,
        name: &'static str,
        deadline: Instant,
        operations: &[BatchOperation],
    ) -> Result<Loan, ClientError> {
        let keys = written_keys(operations);
        self.borrow_id(name, deadline, keys, takes_lock(operations)).await
    }

    async fn borrow_id(
        &self,
        name: &'static str,
        deadline: Instant,
        mut keys: Vec<Bytes>,
        is_fresh: bool,
    ) -> Result<Loan, ClientError> {
        let permit = self.write_permit(name, deadline).await?;
        loop {
            let barrier = match self.request_ids.borrow(&mut keys, is_fresh) {
                Ok(mut loan) => {
                    loan.permit = permit;
                    return Ok(loan);
                }
                Err(barrier) => barrier,
            };
            Box::pin(self.pass(name, deadline, barrier)).await?;
        }
    }

    /// Under lasting overload every write waits as long as it may, so it keeps half of its time for its attempts.
    /// Otherwise all would be sent too late, and end with an unknown outcome.
    async fn write_permit(
        &self,
        name: &'static str,
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>, ClientError> {
        let Some(permits) = &self.write_permits else { return Ok(None) };
        let too_late = deadline - (deadline - Instant::now()) / 2;
        // The semaphore is never closed.
        timeout_at(too_late, Arc::clone(permits).acquire_owned()).await.map(Result::ok).map_err(|_| {
            let why = format!(
                "{} other writes of this client were in flight, the limit; write less at once or raise \
                 concurrent_writes_max",
                self.options.concurrent_writes_max
            );
            ClientError::never_sent(name, self.options.call_timeout, &why)
        })
    }

    /// Sends a barrier. An error is that of the write behind it, which has not been sent.
    async fn pass(&self, name: &'static str, deadline: Instant, barrier: Barrier) -> Result<(), ClientError> {
        // Whether the condition holds does not matter.
        let operations = vec![Operation::check(barrier.key.clone(), Expect::Present).into()];
        let request = WriteRequest { operations, request_id: Some(barrier.id), fence: None };
        let result = self.read(name, deadline, request).await;
        if !was_logged(&result) {
            return result.map(drop).map_err(|error| error.before_sending(self.options.call_timeout));
        }
        self.request_ids.passed(&barrier);
        Ok(())
    }

    /// Sends `message` until it is answered, on a stream if it can be. Whenever the caller may drop this future, `doubt`
    /// says whether an attempt may be applied.
    async fn share<M: Streamable>(
        &self,
        name: &'static str,
        deadline: Instant,
        message: M,
        doubt: &AtomicBool,
    ) -> Result<M::Response, ClientError> {
        let bytes = message.encoded_len();
        // A call belongs to the caller's trace, and a backup's to its reserve. A shared stream belongs to neither.
        let may_share = self.options.share_streams
            && self.options.traceparent.is_none()
            && !self.is_backup.load(Relaxed)
            && bytes <= STREAMED_BYTES_MAX
            && message.may_share();
        let mut streamed = may_share.then(|| Arc::new(message.clone().into_streamed()));
        let route = &mut self.gateways.first();
        let mut call = Call::new(self, name, route, deadline, bytes, 0);
        loop {
            let mut attempt = call.begin();
            let lane = self.lanes.select(*call.route, call.failures(), bytes);
            let mut answer = Answer::NeedsCall;
            let mut stream = None;
            if let Some(request) = &streamed {
                let outcome = lane.exchange(Arc::clone(request), bytes, attempt.began, deadline, doubt).await;
                if let Some(why) = why_unsent(&outcome).filter(|_| call.failures() == 0) {
                    return Err(ClientError::never_sent(name, self.options.call_timeout, why));
                }
                call.carried(outcome.sends, outcome.was_lost);
                stream = follow(&outcome.exit, &mut call);
                answer = Answer::of::<M>(outcome.exit);
            }
            if matches!(answer, Answer::TooLarge) {
                streamed = None;
            }
            let result = match answer {
                Answer::Ended(result) => result,
                Answer::NeedsCall | Answer::TooLarge => {
                    let before = doubt.swap(true, Relaxed);
                    let send = |link: Link, request| M::call(link.channel, request);
                    // Boxed because it is large, and would be part of every request that waits.
                    let result = Box::pin(call.send_single(&mut attempt, message.clone(), send)).await;
                    doubt.store(before, Relaxed);
                    result
                }
            };
            let replace_stream = || {
                if let Some(stream) = stream {
                    lane.replace(stream);
                }
            };
            let wait = match result {
                Ok(response) => return Ok(call.succeeded(attempt, response)),
                Err(failure) => call.failed(attempt, failure, replace_stream),
            };
            doubt.fetch_or(call.in_doubt, Relaxed);
            let wait = wait?;
            Box::pin(sleep(wait)).await;
        }
    }
}

/// Why a request has spent all its time in the queue, if it has.
fn why_unsent(outcome: &Outcome) -> Option<&'static str> {
    match outcome {
        Outcome { exit: Exit::Backlog, sends: 0, .. } => Some(BACKLOG),
        Outcome { exit: Exit::Silence, sends: 0, .. } => Some(SILENCE),
        _ => None,
    }
}

/// Tells a call where its lane has taken it. Returns the stream that has responded, if one has.
fn follow(exit: &Exit, call: &mut Call<'_>) -> Option<StreamId> {
    if let Exit::Response { gateway, .. } | Exit::NoStream(StreamFailure { gateway, .. }) = exit {
        call.went_to(*gateway);
    }
    if let Exit::Response { stream, .. } = exit { Some(*stream) } else { None }
}

/// What a lane has made of an attempt.
enum Answer<T> {
    Ended(Result<T, Failure>),
    /// This attempt must be a single call.
    NeedsCall,
    /// So must all further ones.
    TooLarge,
}

impl<T> Answer<T> {
    fn of<M: Streamable<Response = T>>(exit: Exit) -> Self {
        let response = |status| Failure { status, tls_problem: None, is_of_lane: false };
        let late =
            |why| Failure { status: Status::deadline_exceeded(why), tls_problem: None, is_of_lane: true };
        Self::Ended(match exit {
            Exit::NeedsCall => return Self::NeedsCall,
            Exit::Response { result: Some(Streamed::TooLarge(_)), .. } => return Self::TooLarge,
            Exit::Response { result: Some(Streamed::Error(error)), .. } => {
                Err(response(status_of_write(error, M::FIELD_PREFIX)))
            }
            Exit::Response { result, .. } => result
                .and_then(M::response)
                .ok_or_else(|| response(Status::internal("a response on the stream lacks its result"))),
            Exit::NoStream(StreamFailure { status, tls_problem, .. }) => {
                Err(Failure { status, tls_problem, is_of_lane: true })
            }
            Exit::Unanswered => Err(late("no response has come")),
            Exit::Silence => Err(late(SILENCE)),
            Exit::Backlog => Err(late(BACKLOG)),
        })
    }
}

fn written_keys(operations: &[BatchOperation]) -> Vec<Bytes> {
    let writes = |given: &&BatchOperation| !matches!(given.operation, Some(Kind::Get(_) | Kind::Check(_)));
    operations.iter().filter(writes).filter_map(BatchOperation::key).cloned().collect()
}

/// Whether a write with this result has reached its partition's log.
fn was_logged<T>(result: &Result<T, ClientError>) -> bool {
    let reasons = ["PRECONDITION_FAILED", "SUPERSEDED", "REQUEST_ID_REUSED"];
    result.as_ref().err().is_none_or(|error| reasons.iter().any(|reason| error.has_reason(reason)))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Client, Options};

    #[tokio::test(start_paused = true)]
    async fn a_write_beyond_the_limit_keeps_time_for_its_attempt() {
        for (timeout_ms, queued_ms, is_sent) in
            [(1_000, 400, true), (1_000, 600, false), (15_000, 7_400, true), (15_000, 7_600, false)]
        {
            let call_timeout = Duration::from_millis(timeout_ms);
            let options = Options { concurrent_writes_max: 1, call_timeout, ..Options::new(["127.0.0.1:1"]) };
            let core = Core::new(options).unwrap();
            let other = core.borrow_id_for("put", core.deadline(), &[]).await.unwrap();
            let (loan, ()) = tokio::join!(core.borrow_id_for("put", core.deadline(), &[]), async {
                sleep(Duration::from_millis(queued_ms)).await;
                drop(other);
            });
            assert_eq!(loan.is_ok(), is_sent, "after {queued_ms} of {timeout_ms} ms");
        }
    }

    #[tokio::test]
    async fn a_write_beyond_the_limit_times_out_unsent() {
        let mut options = Options::new(["127.0.0.1:1"]);
        options.concurrent_writes_max = 1;
        options.call_timeout = Duration::from_millis(20);
        let client = Client::new(options).unwrap();
        let _other = client.core.borrow_id_for("put", client.core.deadline(), &[]).await.unwrap();
        let error = client.put("k", "v", None).await.unwrap_err();
        assert!(matches!(error, ClientError::DeadlineExceeded { attempts: 0, .. }), "{error}");
        assert!(!error.outcome_is_unknown());
    }
}
