//! Many watches on one stream to a broker. A call for each would take buffers and tasks at both ends.
//!
//! The stream is always read, into an inbox for each watch. Credit bounds an inbox, as a window bounds an HTTP/2
//! stream, so a slow watcher holds up no other. A watch's events and progress share its inbox, and keep their order.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use evenkeel_protocol::PrefixedChannel;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::tagged_watch::{Action, Close};
use evenkeel_protocol::internal::v1::{BrokerWatchRequest, BrokerWatchResponse, TaggedWatch};
use futures::stream::{self, Stream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tonic::Status;

/// An inbox holds this much, and one more message.
const WINDOW_BYTES: usize = 4 << 10;
/// Further watches get calls of their own.
const WATCHES_MAX: usize = 65_536;
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// Open until it breaks, or neither its link nor a watch holds it.
pub(crate) struct WatchStream {
    state: Arc<Mutex<State>>,
    receiving: AbortHandle,
}

/// One watch on a stream. Dropping it ends the watch at the broker.
pub(crate) struct SharedWatch {
    stream: Arc<WatchStream>,
    tag: u64,
}

#[derive(Default)]
struct State {
    /// Tags are never reused, so a late message for a closed watch cannot reach another watch.
    last_tag: u64,
    inboxes: BTreeMap<u64, Inbox>,
    /// Requests that wait to be sent. They are coalesced by tag, so there is at most one for each watch that is
    /// open here or at the broker.
    unsent: BTreeMap<u64, TaggedWatch>,
    sender: Option<Waker>,
    /// It is never cleared: the link starts a new stream instead.
    has_ended: bool,
}

#[derive(Default)]
struct Inbox {
    /// Encoded messages, each after its length. They are copies: a slice would keep the stream's buffer.
    messages: BytesMut,
    /// Bytes that have arrived, and whose credit has not been returned. The broker may send only while this is
    /// below `WINDOW_BYTES`.
    unacked_bytes: usize,
    /// The bytes of `unacked_bytes` that the watcher has read, so never more than that. Their credit is returned
    /// once they reach half a window.
    read_bytes: usize,
    reader: Option<Waker>,
}

fn wake(waiting: &mut Option<Waker>) {
    if let Some(waker) = waiting.take() {
        waker.wake();
    }
}

impl State {
    fn request(&mut self, tag: u64) -> &mut TaggedWatch {
        wake(&mut self.sender);
        self.unsent.entry(tag).or_insert(TaggedWatch { tag, credit_bytes: 0, action: None })
    }

    /// Returns the new watch's tag, unless the stream is full.
    fn open(&mut self, request: BrokerWatchRequest) -> Option<u64> {
        if self.inboxes.len() >= WATCHES_MAX {
            return None;
        }
        self.last_tag += 1;
        let tag = self.last_tag;
        self.inboxes.insert(tag, Inbox::default());
        *self.request(tag) =
            TaggedWatch { tag, credit_bytes: WINDOW_BYTES as u32, action: Some(Action::Open(request)) };
        Some(tag)
    }

    fn close(&mut self, tag: u64) {
        self.inboxes.remove(&tag);
        let unsent = self.unsent.remove(&tag).and_then(|request| request.action);
        if !matches!(unsent, Some(Action::Open(_))) {
            self.request(tag).action = Some(Action::Close(Close {}));
        }
    }

    fn receive(&mut self, tag: u64, message: &[u8]) -> Result<(), Status> {
        let Some(inbox) = self.inboxes.get_mut(&tag) else { return Ok(()) };
        if inbox.unacked_bytes >= WINDOW_BYTES {
            return Err(Status::internal("the broker sent changes without credit"));
        }
        inbox.unacked_bytes += message.len();
        inbox.messages.reserve(size_of::<u32>() + message.len());
        inbox.messages.put_u32(message.len() as u32);
        inbox.messages.put_slice(message);
        wake(&mut inbox.reader);
        Ok(())
    }

    /// A watch's next message, or `None` after the last one of a stream that has ended.
    fn poll_message(&mut self, tag: u64, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let Some(inbox) = self.inboxes.get_mut(&tag) else { return Poll::Ready(None) };
        if inbox.messages.is_empty() {
            inbox.reader = Some(cx.waker().clone());
            return if self.has_ended { Poll::Ready(None) } else { Poll::Pending };
        }
        let bytes = inbox.messages.get_u32() as usize;
        // An idle watch keeps no buffer.
        let is_last = bytes == inbox.messages.len();
        let message =
            if is_last { std::mem::take(&mut inbox.messages) } else { inbox.messages.split_to(bytes) };
        inbox.read_bytes += bytes;
        assert!(inbox.read_bytes <= inbox.unacked_bytes, "watch {tag} has read more than has arrived");
        if inbox.read_bytes >= WINDOW_BYTES / 2 {
            let credit = std::mem::take(&mut inbox.read_bytes);
            inbox.unacked_bytes -= credit;
            let request = self.request(tag);
            request.credit_bytes = request.credit_bytes.saturating_add(credit as u32);
        }
        Poll::Ready(Some(message.freeze()))
    }

    fn finish(&mut self) {
        self.has_ended = true;
        wake(&mut self.sender);
        self.inboxes.values_mut().for_each(|inbox| wake(&mut inbox.reader));
    }
}

fn requests(state: Arc<Mutex<State>>) -> impl Stream<Item = TaggedWatch> + Send + 'static {
    let batches = stream::poll_fn(move |cx| {
        let mut state = state.lock();
        if state.has_ended {
            return Poll::Ready(None);
        }
        if state.unsent.is_empty() {
            state.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(stream::iter(std::mem::take(&mut state.unsent).into_values())))
    });
    batches.flatten()
}

async fn receive_all(
    mut client: BrokerClient<PrefixedChannel>,
    state: &Arc<Mutex<State>>,
) -> Result<(), Status> {
    let opened = timeout(OPEN_TIMEOUT, client.watches(requests(Arc::clone(state)))).await;
    let mut responses = opened.map_err(|_| Status::unavailable("no response"))??.into_inner();
    while let Some(tagged) = responses.message().await? {
        state.lock().receive(tagged.tag, &tagged.response)?;
    }
    Ok(())
}

impl WatchStream {
    /// Starts to connect. Watches can be opened at once.
    pub(super) fn start(client: BrokerClient<PrefixedChannel>, runtime: &Handle) -> Arc<Self> {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let receiving = runtime.spawn(async move {
            let failure = receive_all(client, &shared).await.err();
            tracing::debug!(?failure, "a stream of watches ended");
            shared.lock().finish();
        });
        Arc::new(Self { state, receiving: receiving.abort_handle() })
    }

    /// Whether the next watch should start another stream.
    pub(super) fn needs_replacing(&self) -> bool {
        self.state.lock().has_ended
    }

    /// Waits until the broker has accepted a watch. `None` if the watch needs a call of its own, because the stream
    /// is full.
    pub(super) async fn open(
        self: Arc<Self>,
        request: BrokerWatchRequest,
    ) -> Result<Option<SharedWatch>, Status> {
        let Some(tag) = self.state.lock().open(request) else { return Ok(None) };
        let watch = SharedWatch { stream: self, tag };
        if watch.message().await?.is_some() {
            return Ok(Some(watch));
        }
        Err(Status::unavailable("the connection to the broker broke"))
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.receiving.abort();
        self.state.lock().finish();
    }
}

impl SharedWatch {
    /// The next message. It is empty if the watch has ended, and `None` if the stream has.
    pub(super) async fn message(&self) -> Result<Option<BrokerWatchResponse>, Status> {
        let message = poll_fn(|cx| self.stream.state.lock().poll_message(self.tag, cx)).await;
        message
            .map(BrokerWatchResponse::decode)
            .transpose()
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl Drop for SharedWatch {
    fn drop(&mut self) {
        self.stream.state.lock().close(self.tag);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With watches 1 and 2, which the broker knows.
    fn two_watches() -> State {
        let mut state = State::default();
        assert_eq!([(); 2].map(|()| state.open(BrokerWatchRequest::default())), [Some(1), Some(2)]);
        state.unsent.clear();
        state
    }

    fn read(state: &mut State, tag: u64) -> Poll<Option<Bytes>> {
        state.poll_message(tag, &Context::from_waker(Waker::noop()))
    }

    #[test]
    fn only_a_watcher_that_reads_gets_credit() {
        let (mut state, message) = (two_watches(), [0; WINDOW_BYTES / 4]);
        (0..4).for_each(|_| state.receive(1, &message).unwrap());
        for _ in 0..9 {
            state.receive(2, &message).unwrap();
            assert!(read(&mut state, 2).is_ready());
        }
        let credit = TaggedWatch { tag: 2, credit_bytes: 2 * WINDOW_BYTES as u32, action: None };
        assert_eq!(state.unsent.values().collect::<Vec<_>>(), [&credit]);
        assert_eq!(state.inboxes[&2].messages.capacity(), 0);
        assert!(state.receive(1, &message).is_err());
    }

    #[test]
    fn messages_keep_their_order_and_precede_the_end() {
        let (mut state, messages) = (two_watches(), ["", "events", "progress", ""]);
        for message in messages {
            state.receive(1, message.as_bytes()).unwrap();
        }
        assert!(read(&mut state, 2).is_pending());
        state.finish();
        for message in messages {
            assert_eq!(read(&mut state, 1), Poll::Ready(Some(message.into())));
        }
        assert!([1, 2].into_iter().all(|tag| read(&mut state, tag) == Poll::Ready(None)));
    }

    #[test]
    fn retries_on_a_stalled_stream_queue_nothing() {
        let mut state = two_watches();
        state.close(1);
        for _ in 0..100 {
            let tag = state.open(BrokerWatchRequest::default()).unwrap();
            state.close(tag);
        }
        state.receive(1, b"late").unwrap();
        let close = TaggedWatch { tag: 1, credit_bytes: 0, action: Some(Action::Close(Close {})) };
        assert_eq!((state.unsent.values().collect::<Vec<_>>(), state.inboxes.len()), (vec![&close], 1));
    }
}
