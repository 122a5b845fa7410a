//! Drops a response stream that its client has stopped reading.
//!
//! A connection polls a stream once it has sent what it had. If the client reads nothing, the stream is not
//! polled and would hold its permits forever. So the connection is woken periodically. If it still does not
//! poll, the stream is dropped, and a client that reads on later finds an error at the end.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::Status;

use crate::refusals::Refusal;

/// How many wake-ups may pass without a poll. One is not enough: a process that was paused does not poll
/// either.
const WAKES_MAX: u32 = 2;

pub(crate) struct DropIfUnread<S> {
    held: Arc<Mutex<Held<S>>>,
    final_error: Option<Refusal>,
}

struct Held<S> {
    /// `None` once it has been dropped.
    stream: Option<S>,
    connection: Waker,
    /// Since the last poll.
    wakes: u32,
}

impl<S: Send + 'static> DropIfUnread<S> {
    /// `timeout` is how long the client may go without reading.
    pub(crate) fn new(stream: S, timeout: Duration) -> Self {
        let held = Held { stream: Some(stream), connection: Waker::noop().clone(), wakes: 0 };
        let held = Arc::new(Mutex::new(held));
        tokio::spawn(monitor(Arc::downgrade(&held), timeout));
        Self { held, final_error: Some(Refusal::ResponsesUnread { timeout }) }
    }
}

async fn monitor<S>(held: Weak<Mutex<Held<S>>>, timeout: Duration) {
    loop {
        sleep(timeout / WAKES_MAX).await;
        let Some(held) = held.upgrade() else { return };
        let mut held = held.lock();
        if held.wakes == WAKES_MAX {
            let unread = held.stream.take();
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
    S: Stream<Item = Result<T, Status>> + Unpin,
{
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut held = self.held.lock();
        held.wakes = 0;
        held.connection.clone_from(cx.waker());
        if let Some(stream) = &mut held.stream {
            return stream.poll_next_unpin(cx);
        }
        drop(held);
        Poll::Ready(self.final_error.take().map(|refusal| Err(refusal.into())))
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
}
