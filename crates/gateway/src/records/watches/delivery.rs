//! Passes a watcher's changes to its connection, and cuts off slow watchers.
//!
//! A connection polls for the next message once it has sent the previous one. If a watcher does not read, its
//! flow-control window fills up and the polls stop. After a timeout with a message waiting, the message is
//! discarded and the stream ends with an error. The watcher may resume after the last position that it has.
//! If it reads no more of a large message after that, the rest of that is discarded as well.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_server::http::Unsent;
use futures::FutureExt;
use futures::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::refusals::Refusal;

/// Messages that wait for one watcher. Another one is held by the task that queues it.
const QUEUE_MAX: usize = 1;

/// A queued message. It can be discarded from outside, since an unread connection may never poll for it.
type Waiting<T> = Arc<Mutex<Option<Result<T, Refusal>>>>;

/// Delivers `changes` for as long as the watcher reads one within `stall_timeout`, or part of one, which
/// `unsent` shows.
pub(crate) fn deliver<T: Send + 'static>(
    changes: impl Stream<Item = Result<T, Refusal>> + Send + Unpin + 'static,
    unsent: Unsent,
    stall_timeout: Duration,
) -> impl Stream<Item = Result<T, Refusal>> + Send + 'static {
    let (queue, waiting) = mpsc::channel(QUEUE_MAX);
    let (cut, was_cut) = oneshot::channel();
    tokio::spawn(async move {
        feed(changes, queue, cut, &unsent, stall_timeout).await;
        unsent.give_up_after(stall_timeout).await;
    });
    // Fused, because the feed may end while its last message still waits.
    stream::unfold(Some((waiting, was_cut.fuse())), |delivery| async move {
        let (mut waiting, mut was_cut) = delivery?;
        tokio::select! {
            biased;
            Ok(final_error) = &mut was_cut => Some((Err(final_error), None)),
            next = waiting.recv() => {
                let next = next?.lock().take();
                match next {
                    Some(next) => Some((next, Some((waiting, was_cut)))),
                    // It has just been discarded.
                    None => was_cut.await.ok().map(|final_error| (Err(final_error), None)),
                }
            }
        }
    })
}

/// Ends when the changes end, when the watcher has gone, or by cutting the watcher off.
async fn feed<T>(
    mut changes: impl Stream<Item = Result<T, Refusal>> + Send + Unpin,
    queue: mpsc::Sender<Waiting<T>>,
    cut: oneshot::Sender<Refusal>,
    unsent: &Unsent,
    stall_timeout: Duration,
) {
    let mut waiting = Waiting::default();
    loop {
        let next = tokio::select! {
            next = changes.next() => next,
            () = queue.closed() => return,
        };
        let Some(next) = next else { return };
        let reserved = loop {
            let asked = unsent.asked();
            match timeout(stall_timeout, queue.reserve()).await {
                // It does read, but needs longer for what it is being sent.
                Err(_) if unsent.asked() != asked => {}
                reserved => break reserved,
            }
        };
        match reserved {
            Ok(Ok(permit)) => {
                waiting = Arc::new(Mutex::new(Some(next)));
                permit.send(Arc::clone(&waiting));
            }
            Ok(Err(_)) => return,
            Err(_) => {
                tracing::info!("cutting off a watcher that read nothing for {stall_timeout:?}");
                // The watcher may have gone in the meantime.
                let _ = cut.send(Refusal::SlowWatcher { timeout: stall_timeout });
                waiting.lock().take();
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use evenkeel_protocol::v2::{Record, WatchEvent, WatchResponse};
    use evenkeel_server::http::{LargeMessage, MemoryPermit, in_chunks, with_permits};
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::Frame;
    use prost::Message;
    use tonic::body::Body;
    use tonic::{Response, Status};

    use super::*;

    type Changes = Result<WatchResponse, Refusal>;

    const TIMEOUT: Duration = Duration::from_millis(100);

    /// Endless changes, and a count of how many were made.
    fn endless() -> (impl Stream<Item = Changes> + Send + Unpin + 'static, Arc<AtomicU64>) {
        let made = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&made);
        let changes = stream::repeat_with(move || {
            let position = count.fetch_add(1, Ordering::Relaxed);
            Ok(WatchResponse { position, ..Default::default() })
        });
        (changes, made)
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_periods_do_not_cut_a_watcher_off() {
        let changes = stream::unfold(0, |position| async move {
            tokio::time::sleep(TIMEOUT * 3).await;
            Some((Ok(WatchResponse { position, ..Default::default() }), position + 1))
        });
        let delivered = deliver(Box::pin(changes), LargeMessage::default().unsent(), TIMEOUT);
        let got: Vec<u64> = delivered.take(4).map(|item| item.unwrap().position).collect().await;
        assert_eq!(got, [0, 1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_watcher_is_cut_off() {
        let (changes, made) = endless();
        let mut delivered = std::pin::pin!(deliver(changes, LargeMessage::default().unsent(), TIMEOUT));
        assert_eq!(delivered.next().await.unwrap().unwrap().position, 0);
        tokio::time::sleep(TIMEOUT * 2).await;
        assert!(made.load(Ordering::Relaxed) <= 3, "{made:?} changes were made");
        assert_eq!(delivered.next().await, Some(Err(Refusal::SlowWatcher { timeout: TIMEOUT })));
        assert_eq!(delivered.next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_watcher_is_not_cut_off() {
        let (changes, _) = endless();
        let mut delivered = std::pin::pin!(deliver(changes, LargeMessage::default().unsent(), TIMEOUT));
        for position in 0..10 {
            assert_eq!(delivered.next().await.unwrap().unwrap().position, position);
            tokio::time::sleep(TIMEOUT / 4).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reading_chunks_counts_as_progress() {
        // The largest hold a permit.
        for permit in [Some(Arc::new(()) as MemoryPermit), None] {
            let record = Record { value: vec![0; 128 << 10].into(), ..Record::default() };
            let event = WatchEvent { record: Some(record), ..WatchEvent::default() };
            let large = WatchResponse { events: vec![event], ..WatchResponse::default() };
            let (others, _) = endless();
            let others = others.map(|change| change.map(|change| (change, None)));
            let changes = stream::iter([Ok((large, permit))]).chain(others);

            let message = LargeMessage::default();
            let delivered = deliver(changes, message.unsent(), TIMEOUT);
            let delivered = Box::pin(delivered.map(|item| item.map_err(Status::from)));
            let (_, messages, extensions) = with_permits(Response::new(delivered), message).into_parts();
            let frame = |change: WatchResponse| Frame::data(Bytes::from(change.encode_to_vec()));
            let body = StreamBody::new(messages.map(move |change| change.map(frame)));
            let mut response = http::Response::new(Body::new(body));
            *response.extensions_mut() = extensions;
            let mut body = in_chunks(response).into_body();
            // The chunks of the large one, and then some of the others.
            for _ in 0..20 {
                let taken = body.frame().await.unwrap().unwrap().into_data().unwrap();
                // Longer ones take it longer.
                let pieces = taken.len().div_ceil(16 << 10) as u32;
                tokio::time::sleep(pieces * TIMEOUT * 3 / 4).await;
            }
        }
    }
}
