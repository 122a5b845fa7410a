//! Keeps many writes under way at once on one stream to a gateway. Whatever is waiting when the connection is
//! ready goes into one message.
//!
//! A write holds a lane, an id of its own with a running sequence, until it is answered. Its request id and
//! its tag on the stream come from the lane. If the stream breaks, or its gateway falls silent, every write
//! without an answer is sent to the next gateway, in the order of submission and with the same request id, so
//! each applies once.
//!
//! Writes under way at the same time are applied in any order. A caller that needs a particular order has to
//! wait for the answer to the first.

mod driver;

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::{
    BatchDelete, BatchOperation, BatchPut, BatchResponse, BatchResult, DeleteResponse, Precondition,
    PutResponse, RequestId, StreamedResult, StreamedResults, StreamedWrite, StreamedWrites, WriteError,
    batch_operation, streamed_result,
};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::{Code, Status};

use self::driver::Driver;
use crate::backoff::Backoff;
use crate::client::{Client, Condition};
use crate::error::{ClientError, Retry, is_full, retry_advice_of_write, status_of_write};
use crate::expect::Expect;
use crate::lanes::LANES_MAX;

/// Most writes in one message.
pub(crate) const MESSAGE_WRITES_MAX: usize = 512;
/// Most bytes of operations in one message; the last write may exceed this.
pub(crate) const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// A larger write is sent as a call of its own. Every gateway accepts messages of 12 MiB; one that is too
/// large for a gateway would break the stream, for all other writes too.
const STREAMED_BYTES_MAX: usize = 8 << 20;
/// Most bytes that an operation takes on the wire besides its key and value.
const OPERATION_BYTES: usize = 60;
/// How often to check for passed deadlines, silence, and writes that are due to be sent again.
const LOOK_THROUGH: Duration = Duration::from_millis(10);
/// A tag's lower bits are the lane's index, the upper ones its sequence, so an answer that comes too late
/// matches nothing.
const LANE_BITS: u32 = 16;
const _: () = assert!(LANES_MAX <= 1 << LANE_BITS);

const CALL: &str = "write";
const RUNTIME_ENDED: &str = "the runtime that sends the writes has ended";

type Answer = Result<BatchResponse, ClientError>;

/// A handle to write through. Clones share the stream and its limit on writes under way.
#[derive(Clone, Debug)]
pub struct Pipeline {
    client: Client,
    open: Arc<Open>,
}

/// Ends the stream when the last handle is dropped. Writes under way then are still answered.
#[derive(Debug)]
struct Open(Arc<Shared>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.state.lock().closed = true;
        self.0.driver.notify_one();
    }
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the connection when there is more to send.
    sender: AtomicWaker,
    /// Tells the driver that the first write is under way, or that no handle is left.
    driver: Notify,
    room: Semaphore,
    call_timeout: Duration,
}

#[derive(Debug, Default)]
struct State {
    lanes: Vec<Lane>,
    free: Vec<usize>,
    /// Lanes whose writes are to be sent.
    queue: VecDeque<usize>,
    /// Lanes whose writes are to be sent again, and when.
    delayed: Vec<(Instant, usize)>,
    under_way: usize,
    submitted: u64,
    /// Number of the current stream. Earlier ones send nothing more.
    stream: u64,
    closed: bool,
    /// Why a certificate was rejected at a gateway, until another one has answered.
    distrust: Option<String>,
    /// How the last stream ended, until there is an answer on another one.
    ended: Option<Status>,
}

#[derive(Debug)]
struct Lane {
    client_id: u64,
    sequence: u64,
    write: Option<Write>,
}

#[derive(Debug)]
struct Write {
    /// Increases over all lanes, in the order of submission.
    number: u64,
    operations: Vec<BatchOperation>,
    bytes: usize,
    reply: oneshot::Sender<Answer>,
    deadline: Instant,
    /// How many times it was sent.
    attempts: u32,
    /// Whether it was sent on the current stream and has no answer yet.
    is_sent: bool,
    /// Whether an earlier attempt may have applied it.
    in_doubt: bool,
    backoff: Backoff,
    /// Its last error.
    last: Option<WriteError>,
}

/// A write under way. Dropping this does not take the write back.
#[derive(Debug)]
pub struct Submitted {
    answer: oneshot::Receiver<Answer>,
    timeout: Duration,
}

impl Future for Submitted {
    type Output = Answer;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answer> {
        let timeout = self.timeout;
        Pin::new(&mut self.answer).poll(cx).map(|answer| {
            // By now nobody knows how often it was sent.
            let ended = || timed_out(timeout, 1, true, RUNTIME_ENDED.into());
            answer.unwrap_or_else(|_| Err(ended()))
        })
    }
}

fn timed_out(timeout: Duration, attempts: u32, in_doubt: bool, last: String) -> ClientError {
    ClientError::DeadlineExceeded { call: CALL, timeout, attempts, in_doubt, last }
}

impl Pipeline {
    /// Opens no stream before the first write.
    pub(crate) fn open(client: &Client, under_way_max: usize) -> Self {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            sender: AtomicWaker::new(),
            driver: Notify::new(),
            room: Semaphore::new(under_way_max.clamp(1, LANES_MAX)),
            call_timeout: client.inner().options.call_timeout,
        });
        let driver = Driver { client: client.clone(), shared: Arc::clone(&shared) };
        tokio::spawn(driver.run());
        Self { client: client.clone(), open: Arc::new(Open(shared)) }
    }

    /// Writes a record.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<PutResponse, ClientError> {
        self.send_put(key.into(), value.into(), condition.map(Into::into)).await
    }

    /// Writes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<PutResponse, ClientError> {
        self.send_put(key.into(), value.into(), Some(expect.into().into())).await
    }

    async fn send_put(
        &self,
        key: Bytes,
        value: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<PutResponse, ClientError> {
        let put = BatchPut { key, value, precondition };
        let (written, result) = self.one(batch_operation::Operation::Put(put)).await?;
        let BatchResponse { partition_id, position, revision, .. } = written;
        Ok(PutResponse { partition_id, position, version: result.version, revision })
    }

    /// Deletes a record. Deleting one that does not exist succeeds, and the response says so.
    ///
    /// # Errors
    /// As [`Client::put`].
    pub async fn delete(
        &self,
        key: impl Into<Bytes>,
        condition: Option<Condition>,
    ) -> Result<DeleteResponse, ClientError> {
        self.send_delete(key.into(), condition.map(Into::into)).await
    }

    /// Deletes a record if it is as expected.
    ///
    /// # Errors
    /// As [`Client::put_if`].
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        expect: impl Into<Expect>,
    ) -> Result<DeleteResponse, ClientError> {
        self.send_delete(key.into(), Some(expect.into().into())).await
    }

    async fn send_delete(
        &self,
        key: Bytes,
        precondition: Option<Precondition>,
    ) -> Result<DeleteResponse, ClientError> {
        let delete = BatchDelete { key, precondition };
        let (written, result) = self.one(batch_operation::Operation::Delete(delete)).await?;
        let BatchResponse { partition_id, position, .. } = written;
        Ok(DeleteResponse { partition_id, position, existed: result.existed })
    }

    async fn one(
        &self,
        operation: batch_operation::Operation,
    ) -> Result<(BatchResponse, BatchResult), ClientError> {
        let written = self.submit(vec![BatchOperation { operation: Some(operation) }]).await.await?;
        match written.results.first() {
            Some(result) => Ok((written.clone(), *result)),
            None => Err(ClientError::refused(CALL, &Status::internal("a written write without a result"))),
        }
    }

    /// Applies several writes to one partition, all or none.
    ///
    /// # Errors
    /// As [`Client::batch`].
    pub async fn batch(&self, operations: Vec<BatchOperation>) -> Answer {
        self.submit(operations).await.await
    }

    /// Waits for room, then sends. The returned future waits for the answer.
    pub async fn submit(&self, operations: Vec<BatchOperation>) -> Submitted {
        let shared = &self.open.0;
        if let Ok(room) = shared.room.acquire().await {
            // Given back when the write has its answer.
            room.forget();
        }
        let (reply, answer) = oneshot::channel();
        let submitted = Submitted { answer, timeout: shared.call_timeout };
        let bytes = operations.iter().map(bytes_of).sum();
        if bytes > STREAMED_BYTES_MAX {
            let (client, shared) = (self.client.clone(), Arc::clone(shared));
            tokio::spawn(async move {
                let answer = client.batch(operations).await;
                shared.room.add_permits(1);
                // The caller may have stopped waiting for it.
                let _ = reply.send(answer);
            });
            return submitted;
        }
        let deadline = Instant::now() + shared.call_timeout;
        let first = {
            let mut state = shared.state.lock();
            // Checked with the lock held: the driver closes it before it abandons the writes under way.
            if shared.room.is_closed() {
                let never_sent = timed_out(shared.call_timeout, 0, false, RUNTIME_ENDED.into());
                // Its receiver is in `submitted`.
                let _ = reply.send(Err(never_sent));
                return submitted;
            }
            state.submit(operations, bytes, reply, deadline)
        };
        shared.sender.wake();
        if first {
            shared.driver.notify_one();
        }
        submitted
    }
}

impl State {
    /// Queues a write on a free lane. Returns whether it is the only one under way.
    fn submit(
        &mut self,
        operations: Vec<BatchOperation>,
        bytes: usize,
        reply: oneshot::Sender<Answer>,
        deadline: Instant,
    ) -> bool {
        let index = self.free.pop().unwrap_or_else(|| {
            self.lanes.push(Lane { client_id: rand::random(), sequence: 0, write: None });
            self.lanes.len() - 1
        });
        let number = self.submitted;
        self.submitted += 1;
        let lane = &mut self.lanes[index];
        lane.sequence += 1;
        lane.write = Some(Write {
            number,
            operations,
            bytes,
            reply,
            deadline,
            attempts: 0,
            is_sent: false,
            in_doubt: false,
            backoff: Backoff::default(),
            last: None,
        });
        self.queue.push_back(index);
        self.under_way += 1;
        self.under_way == 1
    }

    /// Takes a lane's write out, which frees the lane for another.
    fn take(&mut self, index: usize) -> Option<Write> {
        let write = self.lanes.get_mut(index)?.write.take()?;
        self.free.push(index);
        self.under_way -= 1;
        Some(write)
    }

    /// Forgets to send writes that have ended: otherwise the next writes on their lanes would be sent twice.
    fn forget_ended(&mut self) {
        let Self { lanes, queue, delayed, .. } = self;
        queue.retain(|index| lanes[*index].write.is_some());
        delayed.retain(|(_, index)| lanes[*index].write.is_some());
    }

    fn under_way(&self) -> impl Iterator<Item = (usize, &Write)> {
        self.lanes.iter().enumerate().filter_map(|(index, lane)| Some((index, lane.write.as_ref()?)))
    }

    /// Whether every write under way is waiting to be sent again, so that the gateway owes no answer.
    fn is_pausing(&self) -> bool {
        self.delayed.len() == self.under_way
    }

    /// Size of the largest write under way.
    fn largest_bytes(&self) -> usize {
        self.under_way().map(|(_, write)| write.bytes).max().unwrap_or(0)
    }

    /// The next message; `None` if nothing is waiting to be sent.
    fn next_message(&mut self) -> Option<StreamedWrites> {
        let mut writes = Vec::with_capacity(self.queue.len().min(MESSAGE_WRITES_MAX));
        let mut bytes = 0;
        while writes.len() < MESSAGE_WRITES_MAX && bytes < MESSAGE_BYTES_MAX {
            let Some(index) = self.queue.pop_front() else { break };
            let Some(Lane { client_id, sequence, write: Some(write) }) = self.lanes.get_mut(index) else {
                continue;
            };
            write.attempts += 1;
            write.is_sent = true;
            bytes += write.bytes;
            writes.push(StreamedWrite {
                tag: *sequence << LANE_BITS | index as u64,
                operations: write.operations.clone(),
                request_id: Some(RequestId { client_id: *client_id, sequence: *sequence }),
                timeout_ms: 0,
            });
        }
        (!writes.is_empty()).then_some(StreamedWrites { writes })
    }

    /// Begins a new stream, on which every write without an answer is to be sent. Returns its number.
    fn begin_stream(&mut self) -> u64 {
        self.delayed.clear();
        let mut lanes: Vec<(u64, usize)> =
            self.under_way().map(|(index, write)| (write.number, index)).collect();
        lanes.sort_unstable();
        self.queue = lanes.into_iter().map(|(_, index)| index).collect();
        self.stream
    }

    /// Ends the current stream for good. The callers are told once the writes under way are dropped.
    fn abandon(&mut self) -> Vec<Lane> {
        self.stream += 1;
        std::mem::take(&mut self.lanes)
    }

    /// Ends the current stream, which sends nothing more. Writes that were sent on it and have no answer may
    /// have been applied, unless `nothing_done`.
    fn end_stream(&mut self, status: &Status, nothing_done: bool) {
        self.stream += 1;
        self.ended = Some(status.clone());
        for write in self.lanes.iter_mut().filter_map(|lane| lane.write.as_mut()) {
            write.in_doubt |= std::mem::take(&mut write.is_sent) && !nothing_done;
        }
    }
}

pub(crate) fn bytes_of(operation: &BatchOperation) -> usize {
    let own = match &operation.operation {
        Some(batch_operation::Operation::Put(put)) => put.key.len() + put.value.len(),
        Some(batch_operation::Operation::Delete(delete)) => delete.key.len(),
        None => 0,
    };
    own + OPERATION_BYTES
}

impl Shared {
    /// Delivers these answers, without holding the lock.
    fn tell(&self, answers: Vec<(Write, Answer)>) {
        self.room.add_permits(answers.len());
        for (write, answer) in answers {
            // The caller may have stopped waiting for it.
            let _ = write.reply.send(answer);
        }
    }

    /// Answers the writes whose results a message carries.
    fn settle(&self, message: StreamedResults) -> Settled {
        let mut settled = Settled::default();
        let mut answers = Vec::with_capacity(message.results.len());
        {
            let mut state = self.state.lock();
            for StreamedResult { tag, result } in message.results {
                let (index, sequence) = ((tag & ((1 << LANE_BITS) - 1)) as usize, tag >> LANE_BITS);
                let lane = state.lanes.get_mut(index).filter(|lane| lane.sequence == sequence);
                let Some(write) = lane.and_then(|lane| lane.write.as_mut()) else { continue };
                let answer = match result {
                    Some(streamed_result::Result::Written(written)) => Ok(written),
                    Some(streamed_result::Result::Error(error)) => {
                        if let Retry::After(asked) = retry_advice_of_write(&error) {
                            let wait = write.backoff.next_delay(rand::random(), asked);
                            let code = Code::from(error.code);
                            write.last = Some(error);
                            write.is_sent = false;
                            write.in_doubt |= code == Code::Aborted;
                            state.delayed.push((Instant::now() + wait, index));
                            settled.again += 1;
                            settled.reached_no_leader |= code == Code::Unavailable;
                            continue;
                        }
                        Err(ClientError::refused_write(CALL, error))
                    }
                    None => Err(ClientError::refused(CALL, &Status::internal("an answer without a result"))),
                };
                answers.extend(state.take(index).map(|write| (write, answer)));
            }
        }
        self.tell(answers);
        settled
    }

    /// Answers writes whose time is up, and sends again those whose pause is over.
    fn look_through(&self) {
        let now = Instant::now();
        let mut answers = Vec::new();
        let due = {
            let mut state = self.state.lock();
            let late: Vec<usize> = state
                .under_way()
                .filter(|(_, write)| write.deadline <= now)
                .map(|(index, _)| index)
                .collect();
            for index in late {
                if let Some(mut write) = state.take(index) {
                    // The write's own last error says more than how a stream ended.
                    let last = write.last.take().map(status_of_write).or_else(|| state.ended.clone());
                    let in_doubt = write.in_doubt || write.is_sent;
                    let error = match (&state.distrust, last) {
                        (Some(problem), _) if !in_doubt => {
                            ClientError::NotTrusted { call: CALL, detail: problem.clone() }
                        }
                        (_, Some(last)) if !in_doubt && is_full(&last) => ClientError::refused(CALL, &last),
                        (_, last) => {
                            let told = |last: Status| format!("{:?}: {}", last.code(), last.message());
                            let last = last.map_or_else(|| "no answer".into(), told);
                            timed_out(self.call_timeout, write.attempts, in_doubt, last)
                        }
                    };
                    answers.push((write, Err(error)));
                }
            }
            if !answers.is_empty() {
                state.forget_ended();
            }
            let (due, later) = std::mem::take(&mut state.delayed).into_iter().partition(|(at, _)| *at <= now);
            state.delayed = later;
            let due: Vec<(Instant, usize)> = due;
            state.queue.extend(due.iter().map(|(_, index)| *index));
            !due.is_empty()
        };
        self.tell(answers);
        if due {
            self.sender.wake();
        }
    }

    /// Waits for `event`. Writes under way still end at their deadlines meanwhile.
    async fn look_through_during<T>(&self, event: impl Future<Output = T>) -> T {
        let mut event = std::pin::pin!(event);
        loop {
            self.look_through();
            if let Ok(event) = tokio::time::timeout(LOOK_THROUGH, &mut event).await {
                return event;
            }
        }
    }

    /// Answers the writes under way with this error, except for those that may have been applied: these are
    /// sent again until their outcome is known.
    fn refuse_all(&self, error: &ClientError) {
        let answers = {
            let mut state = self.state.lock();
            let certain: Vec<usize> =
                state.under_way().filter(|(_, write)| !write.in_doubt).map(|(index, _)| index).collect();
            let certain = certain.into_iter().filter_map(|index| state.take(index));
            certain.map(|write| (write, Err(error.clone()))).collect()
        };
        self.tell(answers);
    }

    fn is_idle(&self) -> bool {
        self.state.lock().under_way == 0
    }

    fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.closed && state.under_way == 0
    }
}

/// What one stream sends, for its connection to poll.
struct Outgoing {
    shared: Arc<Shared>,
    stream: u64,
}

impl Stream for Outgoing {
    type Item = StreamedWrites;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamedWrites>> {
        let mut state = self.shared.state.lock();
        if state.stream != self.stream {
            return Poll::Ready(None);
        }
        // Registered with the lock held, so that one stream's waker never replaces its successor's.
        self.shared.sender.register(cx.waker());
        match state.next_message() {
            Some(message) => Poll::Ready(Some(message)),
            None if state.closed && state.under_way == 0 => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

/// What a message of results led to.
#[derive(Default)]
struct Settled {
    /// How many writes are to be sent again.
    again: u64,
    /// Whether one of them is sent again because the gateway reaches no leader of its partition. Another
    /// gateway may reach it.
    reached_no_leader: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_on_the_lane_of_one_that_ran_out_of_time_is_sent_once() {
        let shared = Shared {
            state: Mutex::default(),
            sender: AtomicWaker::new(),
            driver: Notify::new(),
            room: Semaphore::new(0),
            call_timeout: Duration::ZERO,
        };
        let submit = |time| {
            let (reply, answer) = oneshot::channel();
            shared.state.lock().submit(Vec::new(), 0, reply, Instant::now() + time);
            answer
        };
        let mut late = submit(Duration::ZERO);
        shared.look_through();
        assert!(late.try_recv().unwrap().is_err());
        let _next = submit(Duration::from_secs(60));
        let message = shared.state.lock().next_message().unwrap();
        assert_eq!(message.writes.len(), 1);
    }
}
