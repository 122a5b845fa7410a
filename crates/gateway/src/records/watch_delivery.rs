//! Passes a watcher's changes on to its connection. One message waits here, but not for ever.
//!
//! A connection takes the next message once it has sent the previous one. If a watcher does not read, its
//! flow-control window fills up, and nothing more is taken. A watcher that takes nothing for too long while
//! something is waiting is cut off: it gets an error as the last word, and what waited is thrown away. It may
//! resume after the last position that it has. If nothing more of a large message is taken after that, the
//! rest of it is thrown away as well.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_server::http::Unsent;
use futures::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::refusals::Refusal;

/// Messages that wait for one watcher. Another one is held by the task that queues it.
const QUEUE_MAX: usize = 1;

/// What is waiting, until it is taken or thrown away: a connection that is not read may never ask for it.
type Waiting<T> = Arc<Mutex<Option<Result<T, Refusal>>>>;

/// Delivers `changes` for as long as the watcher takes one within `patience`, or some of it, which `unsent`
/// shows.
pub(crate) fn deliver<T: Send + 'static>(
    changes: impl Stream<Item = Result<T, Refusal>> + Send + Unpin + 'static,
    unsent: Unsent,
    patience: Duration,
) -> impl Stream<Item = Result<T, Refusal>> + Send + 'static {
    let (queue, waiting) = mpsc::channel(QUEUE_MAX);
    let (cut, was_cut) = oneshot::channel();
    tokio::spawn(async move {
        feed(changes, queue, cut, &unsent, patience).await;
        unsent.give_up_after(patience).await;
    });
    stream::unfold(Some((waiting, was_cut)), |delivery| async move {
        let (mut waiting, mut was_cut) = delivery?;
        tokio::select! {
            biased;
            Ok(last_word) = &mut was_cut => Some((Err(last_word), None)),
            next = waiting.recv() => {
                let next = next?.lock().take();
                match next {
                    Some(next) => Some((next, Some((waiting, was_cut)))),
                    // It has just been thrown away.
                    None => was_cut.await.ok().map(|last_word| (Err(last_word), None)),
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
    patience: Duration,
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
            match timeout(patience, queue.reserve()).await {
                // It does read, but needs longer for what it is being sent.
                Err(_) if unsent.asked() != asked => {}
                reserved => break reserved,
            }
        };
        match reserved {
            Ok(Ok(place)) => {
                waiting = Arc::new(Mutex::new(Some(next)));
                place.send(Arc::clone(&waiting));
            }
            Ok(Err(_)) => return,
            Err(_) => {
                tracing::info!("a watcher that took nothing for {patience:?} is cut");
                // A watcher that has gone in the meantime needs no last word.
                let _ = cut.send(Refusal::SlowWatcher { patience });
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
    use evenkeel_protocol::v1::{Record, WatchEvent, WatchResponse};
    use evenkeel_server::http::{LargeMessage, Share, in_pieces, sharing};
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::Frame;
    use prost::Message;
    use tonic::body::Body;
    use tonic::{Response, Status};

    use super::*;

    type Changes = Result<WatchResponse, Refusal>;

    const PATIENCE: Duration = Duration::from_millis(100);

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
    async fn who_reads_gets_everything_in_order_however_long_nothing_changes() {
        let changes = stream::unfold(0, |position| async move {
            tokio::time::sleep(PATIENCE * 3).await;
            Some((Ok(WatchResponse { position, ..Default::default() }), position + 1))
        });
        let delivered = deliver(Box::pin(changes), LargeMessage::default().unsent(), PATIENCE);
        let got: Vec<u64> = delivered.take(4).map(|item| item.unwrap().position).collect().await;
        assert_eq!(got, [0, 1, 2, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_does_not_read_is_cut_and_nothing_piles_up() {
        let (changes, made) = endless();
        let mut delivered = std::pin::pin!(deliver(changes, LargeMessage::default().unsent(), PATIENCE));
        assert_eq!(delivered.next().await.unwrap().unwrap().position, 0);
        tokio::time::sleep(PATIENCE * 2).await;
        assert!(made.load(Ordering::Relaxed) <= 3, "{made:?} changes were made");
        assert_eq!(delivered.next().await, Some(Err(Refusal::SlowWatcher { patience: PATIENCE })));
        assert_eq!(delivered.next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_slow_but_reads_is_not_cut() {
        let (changes, _) = endless();
        let mut delivered = std::pin::pin!(deliver(changes, LargeMessage::default().unsent(), PATIENCE));
        for position in 0..10 {
            assert_eq!(delivered.next().await.unwrap().unwrap().position, position);
            tokio::time::sleep(PATIENCE / 4).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_a_large_change_slowly_is_not_cut_although_others_wait_behind_it() {
        // The largest have a share of the room for them.
        for share in [Some(Arc::new(()) as Share), None] {
            let record = Record { value: vec![0; 128 << 10].into(), ..Record::default() };
            let event = WatchEvent { record: Some(record), ..WatchEvent::default() };
            let large = WatchResponse { events: vec![event], ..WatchResponse::default() };
            let (others, _) = endless();
            let others = others.map(|change| change.map(|change| (change, None)));
            let changes = stream::iter([Ok((large, share))]).chain(others);

            let message = LargeMessage::default();
            let delivered = deliver(changes, message.unsent(), PATIENCE);
            let delivered = Box::pin(delivered.map(|item| item.map_err(Status::from)));
            let (_, messages, extensions) = sharing(Response::new(delivered), message).into_parts();
            let frame = |change: WatchResponse| Frame::data(Bytes::from(change.encode_to_vec()));
            let body = StreamBody::new(messages.map(move |change| change.map(frame)));
            let mut answer = http::Response::new(Body::new(body));
            *answer.extensions_mut() = extensions;
            let mut body = in_pieces(answer).into_body();
            // The pieces of the large one, and then some of the others.
            for _ in 0..20 {
                let taken = body.frame().await.unwrap().unwrap().into_data().unwrap();
                // Longer ones take it longer.
                let pieces = taken.len().div_ceil(16 << 10) as u32;
                tokio::time::sleep(pieces * PATIENCE * 3 / 4).await;
            }
        }
    }
}
