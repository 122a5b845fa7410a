//! Sends the large messages of gRPC streams in chunks.
//!
//! An HTTP/2 connection buffers whatever it is given for as long as the peer does not read, and a stream's
//! encoding buffer stays as large as its largest message. So large messages are encoded here instead. Each
//! holds a permit of a memory budget, and the connection gets only a chunk or two at a time. A message that
//! the client does not read can be discarded.
//!
//! Long messages without a permit are sent the same way, but wait for their client. Chunks also distinguish
//! clients that read slowly from clients that do not read at all.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Bytes, HttpBody};
use futures::{Stream, StreamExt};
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::{Response, Status};

/// The largest chunk that fits into an HTTP/2 frame.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// A message's part of a memory budget. Released when its last holder drops it.
pub type MemoryPermit = Arc<dyn Send + Sync>;

/// A message's permit, until the message is discarded. Chunks that a connection still buffers hold it too.
struct Held(Mutex<Option<MemoryPermit>>);

/// A chunk in flight.
struct Chunk {
    bytes: Bytes,
    _held: Arc<Held>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// What is left to send of a stream's large message.
#[derive(Default)]
struct Rest {
    data: Bytes,
    permit: Option<Arc<Held>>,
    /// The permit, still reachable here when all chunks are in flight.
    last: Weak<Held>,
    is_given_up: bool,
    /// How often the connection has asked for more, for any message.
    asked: u64,
}

impl Rest {
    /// How many bytes are left, and how many chunks are in flight. The result changes whenever the client
    /// reads. `None` once everything is sent.
    fn unsent_progress(&self) -> Option<(usize, usize)> {
        let held = self.last.upgrade()?;
        Some((self.data.len(), Arc::strong_count(&held)))
    }
}

/// The large message that a stream is currently sending.
#[derive(Clone, Default)]
pub struct LargeMessage(Arc<Mutex<Rest>>);

/// A handle to it for code that does not send it.
#[derive(Clone)]
pub struct Unsent(Weak<Mutex<Rest>>);

impl LargeMessage {
    /// A handle that does not keep the message alive.
    #[must_use]
    pub fn unsent(&self) -> Unsent {
        Unsent(Arc::downgrade(&self.0))
    }
}

impl Unsent {
    /// How often the connection has asked for more. It does so whenever it has sent what it had.
    #[must_use]
    pub fn asked(&self) -> Option<u64> {
        Some(self.0.upgrade()?.lock().asked)
    }

    /// Returns when the message is sent. If the client reads none of it for `stall_timeout`, the message is
    /// discarded and its stream fails.
    pub async fn give_up_after(self, stall_timeout: Duration) {
        let mut before = None;
        while let Some(message) = self.0.upgrade() {
            {
                let mut rest = message.lock();
                let unsent_progress = rest.unsent_progress();
                let Some(held) = rest.last.upgrade() else { return };
                if unsent_progress == before {
                    drop(held.0.lock().take());
                    // A message without a permit may wait for the client.
                    if rest.permit.is_some() {
                        *rest = Rest { is_given_up: true, ..Rest::default() };
                    }
                    return;
                }
                before = unsent_progress;
            }
            drop(message);
            sleep(stall_timeout).await;
        }
    }
}

/// A stream's messages, the large ones with their permits.
pub struct WithPermits<S> {
    messages: S,
    sent: Unsent,
    /// Used if nothing sends the messages in chunks: polling for the next message releases this one's permit.
    kept: Option<MemoryPermit>,
}

/// Separates the response's messages from their permits, which [`in_chunks`] then finds.
#[must_use]
pub fn with_permits<S>(response: Response<S>, message: LargeMessage) -> Response<WithPermits<S>> {
    let mut response = response.map(|messages| WithPermits { messages, sent: message.unsent(), kept: None });
    response.extensions_mut().insert(message);
    response
}

impl<T: Message, E, S: Stream<Item = Result<(T, Option<MemoryPermit>), E>> + Unpin> Stream
    for WithPermits<S>
{
    type Item = Result<T, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.kept = None;
        let (message, permit) = match ready!(self.messages.poll_next_unpin(cx)) {
            Some(Ok(next)) => next,
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };
        if let Some(sent) = self.sent.0.upgrade()
            && (permit.is_some() || message.encoded_len() > CHUNK_BYTES_MAX)
        {
            let data = encoded(&message);
            let mut rest = sent.lock();
            rest.data = data;
            if permit.is_some() {
                let held = Arc::new(Held(Mutex::new(permit)));
                (rest.last, rest.permit) = (Arc::downgrade(&held), Some(held));
            }
            // The sender looks there next, once everything encoded earlier has left.
            return Poll::Pending;
        }
        self.kept = permit;
        Poll::Ready(Some(Ok(message)))
    }
}

/// Encodes a message with gRPC's header: not compressed, and its length.
fn encoded(message: &impl Message) -> Bytes {
    let bytes = message.encoded_len();
    let mut data = Vec::with_capacity(1 + size_of::<u32>() + bytes);
    data.push(0);
    data.extend((bytes as u32).to_be_bytes());
    message.encode_raw(&mut data);
    data.into()
}

/// Sends the response in chunks, if it may contain large messages.
#[must_use]
pub fn in_chunks(mut response: http::Response<Body>) -> http::Response<Body> {
    match response.extensions_mut().remove::<LargeMessage>() {
        Some(message) => response.map(|body| Body::new(InChunks { body, message })),
        None => response,
    }
}

fn is_long(frame: &Frame<Bytes>) -> bool {
    frame.data_ref().is_some_and(|data| data.len() > CHUNK_BYTES_MAX)
}

struct InChunks {
    body: Body,
    message: LargeMessage,
}

impl HttpBody for InChunks {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, message } = &mut *self;
        let mut rest = message.0.lock();
        rest.asked += 1;
        if rest.is_given_up {
            return Poll::Ready(Some(Err(Status::cancelled("the client stopped reading a large message"))));
        }
        if rest.data.is_empty() {
            drop(rest);
            let frame = Pin::new(body).poll_frame(cx);
            rest = message.0.lock();
            match frame {
                Poll::Ready(Some(Ok(frame))) if rest.data.is_empty() && is_long(&frame) => {
                    rest.data = frame.into_data().unwrap_or_default();
                }
                frame if frame.is_ready() || rest.data.is_empty() => return frame,
                _ => {}
            }
        }
        let bytes = rest.data.len().min(CHUNK_BYTES_MAX);
        let mut chunk = rest.data.split_to(bytes);
        if let Some(held) = &rest.permit {
            // A slice would keep the whole message in memory, even after it is discarded.
            let bytes = Bytes::copy_from_slice(&chunk);
            chunk = Bytes::from_owner(Chunk { bytes, _held: Arc::clone(held) });
        }
        if rest.data.is_empty() {
            (rest.permit, rest.data) = (None, Bytes::new());
        }
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn permit() -> (Option<MemoryPermit>, Weak<()>) {
        let permit = Arc::new(());
        let held = Arc::downgrade(&permit);
        (Some(permit), held)
    }

    /// Builds a stream as a server would send it: a small message, and then one of `large` bytes with a
    /// permit.
    fn sent(large: usize) -> (Body, Unsent, Weak<()>) {
        let (permit, held) = permit();
        let messages = stream::iter([Ok::<_, Status>((vec![1], None)), Ok((vec![7; large], permit))]);
        let (message, body) = (LargeMessage::default(), |message| Frame::data(encoded(&message)));
        let unsent = message.unsent();
        let (_, messages, extensions) = with_permits(Response::new(messages), message).into_parts();
        let body = StreamBody::new(messages.map(move |message| message.map(body)));
        let mut response = http::Response::new(Body::new(body));
        *response.extensions_mut() = extensions;
        (in_chunks(response).into_body(), unsent, held)
    }

    #[tokio::test]
    async fn a_large_message_holds_its_permit_until_sent() {
        let (mut body, _, held) = sent(2 * CHUNK_BYTES_MAX);
        let mut chunks = Vec::new();
        while let Some(chunk) = body.frame().await {
            chunks.push(chunk.unwrap().into_data().unwrap());
        }
        assert!(chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
        assert_eq!(chunks.concat(), [encoded(&vec![1]), encoded(&vec![7; 2 * CHUNK_BYTES_MAX])].concat());
        chunks.truncate(2);
        assert_eq!(held.strong_count(), 1);
        chunks.truncate(1);
        assert_eq!(held.strong_count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_stalled_messages_are_discarded() {
        let (mut body, unsent, held) = sent(8 * CHUNK_BYTES_MAX);
        assert!(body.frame().await.unwrap().is_ok(), "the small one");
        let mut unsent_progress = vec![body.frame().await.unwrap().unwrap()];
        let giving_up = tokio::spawn(unsent.give_up_after(TIMEOUT));
        for _ in 0..3 {
            sleep(TIMEOUT * 3 / 4).await;
            unsent_progress.push(body.frame().await.unwrap().unwrap());
        }
        assert_eq!(held.strong_count(), 1);
        giving_up.await.unwrap();
        assert_eq!(held.strong_count(), 0);
        assert!(body.frame().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn unchunked_messages_hold_their_permit_until_the_next_poll() {
        let (permit, held) = permit();
        let messages = stream::iter([Ok::<_, Status>((1u32, permit))]).chain(stream::pending());
        let mut messages = with_permits(Response::new(messages), LargeMessage::default()).into_inner();
        assert_eq!(messages.next().await.unwrap().unwrap(), 1);
        assert_eq!(held.strong_count(), 1);
        assert!(futures::poll!(messages.next()).is_pending());
        assert_eq!(held.strong_count(), 0);
    }
}
