//! Drops a response stream that its client has stopped reading.
//!
//! A connection polls a stream once it has sent what it had. If the client reads nothing, the stream is not
//! polled and would hold its permits forever. So the connection is woken periodically. If it still does not
//! poll, the stream is dropped, and a client that reads on later finds an error at the end.
//!
//! Meanwhile its requests wait unread too, and take memory. A stream that was admitted without a permit for that memory
//! [takes one](DropIfUnread::charged_to) for as long as a message waits to be sent.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::Status;

use super::budget::{Budget, Permit};
use crate::refusals::Refusal;

/// How many wake-ups may pass without a poll. One is not enough: a process that was paused does not poll
/// either.
const WAKES_MAX: u32 = 2;
/// How long a message may wait for its client without a permit. So streams that nobody reads keep no others out.
const UNCHARGED_WAIT_MAX: Duration = Duration::from_secs(1);

pub(crate) struct DropIfUnread<S> {
    held: Arc<Mutex<Held<S>>>,
    final_error: Option<Refusal>,
    /// Until it first has no permit for this stream. A stricter monitor then takes its place.
    budget: Option<Budget>,
}

struct Held<S> {
    /// `None` once it has been dropped.
    stream: Option<S>,
    connection: Waker,
    /// Since the last poll.
    wakes: u32,
    /// Held from when a message is passed to the connection until that asks for the next.
    unsent: Option<Permit>,
}

impl<S: Send + 'static> DropIfUnread<S> {
    /// `timeout` is how long the client may go without reading.
    pub(crate) fn new(stream: S, timeout: Duration) -> Self {
        let held = Held { stream: Some(stream), connection: Waker::noop().clone(), wakes: 0, unsent: None };
        let held = Arc::new(Mutex::new(held));
        tokio::spawn(monitor(Arc::downgrade(&held), timeout));
        Self { held, final_error: Some(Refusal::ResponsesUnread { timeout }), budget: None }
    }

    /// Counts the stream against `budget` only while its client lags in reading.
    pub(crate) fn charged_to(self, budget: Budget) -> Self {
        Self { budget: Some(budget), ..self }
    }
}

async fn monitor<S>(held: Weak<Mutex<Held<S>>>, timeout: Duration) {
    loop {
        sleep(timeout / WAKES_MAX).await;
        let Some(held) = held.upgrade() else { return };
        let mut held = held.lock();
        if held.stream.is_none() {
            return;
        }
        if held.wakes >= WAKES_MAX {
            let unread = (held.stream.take(), held.unsent.take());
            drop(held);
            drop(unread);
            tracing::info!("dropping a stream whose client read no responses for {timeout:?}");
            return;
        }
        held.wakes += 1;
        held.connection.wake_by_ref();
    }
}

impl<S, T> Stream for DropIfUnread<S>
where
    S: Stream<Item = Result<T, Status>> + Unpin + Send + 'static,
{
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut held = this.held.lock();
        held.wakes = 0;
        held.unsent = None;
        held.connection.clone_from(cx.waker());
        let Some(stream) = &mut held.stream else {
            return Poll::Ready(this.final_error.take().map(|refusal| Err(refusal.into())));
        };
        let next = stream.poll_next_unpin(cx);
        if let (Poll::Ready(Some(Ok(_))), Some(budget)) = (&next, &this.budget) {
            held.unsent = budget.try_acquire(1);
            if held.unsent.is_none() {
                this.budget = None;
                this.final_error = Some(Refusal::ResponsesUnread { timeout: UNCHARGED_WAIT_MAX });
                tokio::spawn(monitor(Arc::downgrade(&this.held), UNCHARGED_WAIT_MAX));
            }
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tonic::Code;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A stream that sends nothing, and a handle that shows whether it still exists.
    fn silent() -> (DropIfUnread<impl Stream<Item = Result<(), Status>> + Unpin>, Weak<()>) {
        let here = Arc::new(());
        let is_here = Arc::downgrade(&here);
        let stream = futures::stream::pending().map(move |item| {
            let _ = &here;
            item
        });
        (DropIfUnread::new(stream, TIMEOUT), is_here)
    }

    #[tokio::test(start_paused = true)]
    async fn a_polled_stream_is_kept() {
        let (mut stream, is_here) = silent();
        let reading = tokio::spawn(async move { stream.next().await });
        sleep(TIMEOUT * 10).await;
        assert!(is_here.upgrade().is_some());
        reading.abort();
        assert!(reading.await.is_err());
        assert!(is_here.upgrade().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_stream_is_dropped_with_an_error() {
        let (mut stream, is_here) = silent();
        assert!(stream.next().now_or_never().is_none());
        sleep(TIMEOUT - Duration::from_secs(1)).await;
        assert!(is_here.upgrade().is_some());
        sleep(TIMEOUT).await;
        assert!(is_here.upgrade().is_none());
        let final_error = stream.next().await.unwrap().unwrap_err();
        assert_eq!(final_error.code(), Code::ResourceExhausted);
        assert!(stream.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_holds_a_permit_only_while_a_message_is_unsent() {
        let budget = Budget::new(crate::limit::WRITE_STREAMS, 1);
        let stream = || {
            let messages = futures::stream::iter([Ok(())]).chain(futures::stream::pending());
            DropIfUnread::new(messages, 10 * UNCHARGED_WAIT_MAX).charged_to(budget.clone())
        };
        let (mut charged, mut uncharged) = (stream(), stream());
        assert_eq!(budget.used(), 0);
        assert!(charged.next().await.unwrap().is_ok() && uncharged.next().await.unwrap().is_ok());
        assert_eq!(budget.used(), 1);
        sleep(2 * UNCHARGED_WAIT_MAX).await;
        assert!(uncharged.next().await.unwrap().is_err());
        assert!(futures::poll!(charged.next()).is_pending());
        assert_eq!(budget.used(), 0);
    }
}
