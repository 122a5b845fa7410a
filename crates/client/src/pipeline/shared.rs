//! What a pipeline's handles, driver and connection share. Completes writes on results and deadlines.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::v1::{StreamedResult, StreamedResults, StreamedWrites, streamed_result};
use futures::Stream;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::state::{State, Write, WriteResult};
use crate::attempts::GivenUp;
use crate::error::{
    BROKER_MISBEHAVED, ClientError, ONLY_OPERATION, Retry, retry_advice_of_write, status_of_write,
};

pub(super) const CALL: &str = "write";
/// How often to check for passed deadlines, silence, and writes that are due to be sent again.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Wakes the connection when there is more to send.
    pub(super) sender: AtomicWaker,
    /// Wakes the driver when the first write is in flight, or no handle is left.
    pub(super) driver: Notify,
    /// One permit for each write that may be in flight. Closed when the driver ends.
    pub(super) permits: Semaphore,
    pub(super) call_timeout: Duration,
}

pub(super) fn timed_out(timeout: Duration, attempts: u32, in_doubt: bool, last: String) -> ClientError {
    ClientError::DeadlineExceeded { call: CALL, timeout, attempts, in_doubt, last }
}

impl Shared {
    pub(super) fn new(in_flight_max: usize, call_timeout: Duration) -> Self {
        let (state, sender, driver) = Default::default();
        Self { state, sender, driver, permits: Semaphore::new(in_flight_max), call_timeout }
    }

    /// Delivers these responses, without holding the lock.
    fn complete(&self, responses: Vec<(Write, WriteResult)>) {
        self.permits.add_permits(responses.len());
        for (write, response) in responses {
            // The caller may have stopped waiting for it.
            let _ = write.reply.send(response);
        }
    }

    /// Completes or reschedules the writes whose results a message carries.
    pub(super) fn apply_results(&self, message: StreamedResults) -> Retries {
        let mut settled = Retries::default();
        let mut responses = Vec::with_capacity(message.results.len());
        {
            let mut state = self.state.lock();
            for StreamedResult { tag, result } in message.results {
                let Some((index, write)) = state.tagged(tag) else { continue };
                let response = match result {
                    Some(streamed_result::Result::Written(written)) => Ok(written),
                    Some(streamed_result::Result::Error(error)) => {
                        if let Retry::After(asked) = retry_advice_of_write(&error) {
                            let wait = write.backoff.next_delay(rand::random(), asked);
                            let code = Code::from(error.code);
                            write.in_doubt |= code == Code::Aborted || error.reason == BROKER_MISBEHAVED;
                            write.last = Some(error);
                            write.is_sent = false;
                            state.delayed.push((Instant::now() + wait, index));
                            settled.count += 1;
                            settled.reached_no_leader |= code == Code::Unavailable;
                            continue;
                        }
                        Err(ClientError::refused_write(CALL, error))
                    }
                    None => Err(ClientError::refused(CALL, &Status::internal("a response without a result"))),
                };
                responses.extend(state.take(index).map(|write| (write, response)));
            }
        }
        self.complete(responses);
        settled
    }

    /// Fails writes whose deadline has passed, and requeues those whose backoff is over.
    pub(super) fn tick(&self) {
        let now = Instant::now();
        let mut responses = Vec::new();
        let due = {
            let mut state = self.state.lock();
            let late: Vec<usize> = state
                .in_flight()
                .filter(|(_, write)| write.deadline <= now)
                .map(|(index, _)| index)
                .collect();
            for index in late {
                if let Some(mut write) = state.take(index) {
                    // The write's own last error says more than how a stream ended.
                    let last = write
                        .last
                        .take()
                        .map(|error| status_of_write(error, ONLY_OPERATION))
                        .or_else(|| state.ended.clone());
                    let in_doubt = write.in_doubt || write.is_sent;
                    let (attempts, tls_failure) = (write.attempts, state.tls_failure.as_deref());
                    let error = GivenUp { attempts, in_doubt, tls_failure, last: last.as_ref() }
                        .error(CALL, self.call_timeout);
                    responses.push((write, Err(error)));
                }
            }
            if !responses.is_empty() {
                state.dequeue_ended();
            }
            let (due, later) = std::mem::take(&mut state.delayed).into_iter().partition(|(at, _)| *at <= now);
            state.delayed = later;
            let due: Vec<(Instant, usize)> = due;
            state.queue.extend(due.iter().map(|(_, index)| *index));
            !due.is_empty()
        };
        self.complete(responses);
        if due {
            self.sender.wake();
        }
    }

    /// Waits for `event`. Writes in flight still end at their deadlines meanwhile.
    pub(super) async fn tick_during<T>(&self, event: impl Future<Output = T>) -> T {
        let mut event = std::pin::pin!(event);
        loop {
            self.tick();
            if let Ok(event) = tokio::time::timeout(TICK_INTERVAL, &mut event).await {
                return event;
            }
        }
    }

    /// Fails the writes in flight with this error, except for those that may have been applied: these are
    /// sent again until their outcome is known.
    pub(super) fn refuse_all(&self, error: &ClientError) {
        let responses = {
            let mut state = self.state.lock();
            let certain: Vec<usize> =
                state.in_flight().filter(|(_, write)| !write.in_doubt).map(|(index, _)| index).collect();
            let certain = certain.into_iter().filter_map(|index| state.take(index));
            certain.map(|write| (write, Err(error.clone()))).collect()
        };
        self.complete(responses);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().in_flight == 0
    }

    pub(super) fn is_over(&self) -> bool {
        let state = self.state.lock();
        state.closed && state.in_flight == 0
    }
}

/// What one stream sends, for its connection to poll.
pub(super) struct Outgoing {
    pub(super) shared: Arc<Shared>,
    pub(super) stream: u64,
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
            None if state.closed && state.in_flight == 0 => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

/// What a message of results led to.
#[derive(Default)]
pub(super) struct Retries {
    /// How many writes are to be sent again.
    pub(super) count: u64,
    /// Whether one of them is sent again because the gateway reaches no leader of its partition. Another
    /// gateway may reach it.
    pub(super) reached_no_leader: bool,
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_write_on_a_reused_lane_is_sent_once() {
        let shared = Shared::new(0, Duration::ZERO);
        let submit = |time| {
            let (reply, response) = oneshot::channel();
            shared.state.lock().submit(Vec::new(), 0, reply, Instant::now() + time);
            response
        };
        let mut late = submit(Duration::ZERO);
        shared.tick();
        assert!(late.try_recv().unwrap().is_err());
        let _next = submit(Duration::from_secs(60));
        let message = shared.state.lock().next_message().unwrap();
        assert_eq!(message.writes.len(), 1);
    }
}
