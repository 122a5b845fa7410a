//! Sends the large messages of streams in pieces.
//!
//! A connection accepts whatever it is given, long before the other end has received it, and keeps it for as
//! long as the other end does not read. And the buffer in which a stream's messages are encoded stays as
//! large as the largest of them. So large messages are encoded here instead, each with its share of the room
//! for such messages, and the connection gets only a piece or two at a time. If nothing of a message is
//! taken, it can be thrown away.
//!
//! Other long messages are encoded and sent in the same way, but wait for their client. Pieces also
//! distinguish clients that read slowly from clients that do not read at all.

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

/// The largest piece that fits into an HTTP/2 frame.
const PIECE_BYTES_MAX: usize = 16 << 10;

/// The part of some room that a message takes. Free again when nobody holds it any more.
pub type Share = Arc<dyn Send + Sync>;

/// A message's share, until it is thrown away. Pieces that a connection still keeps hold it, too.
struct Held(Mutex<Option<Share>>);

/// A piece on its way.
struct Piece {
    bytes: Bytes,
    _held: Arc<Held>,
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// What is left to send of a stream's large message.
#[derive(Default)]
struct Rest {
    data: Bytes,
    share: Option<Arc<Held>>,
    /// The share, which can still be found here when all pieces are on their way.
    last: Weak<Held>,
    is_given_up: bool,
    /// How often the connection has asked for more, for any message.
    asked: u64,
}

impl Rest {
    /// How many bytes are still here, and how many pieces are on their way. The result changes whenever some
    /// of it is taken. `None` once everything has left.
    fn untaken(&self) -> Option<(usize, usize)> {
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

    /// Returns when the message has left. If none of it is taken for `patience`, the message is thrown away
    /// and its stream breaks off.
    pub async fn give_up_after(self, patience: Duration) {
        let mut before = None;
        while let Some(message) = self.0.upgrade() {
            {
                let mut rest = message.lock();
                let untaken = rest.untaken();
                let Some(held) = rest.last.upgrade() else { return };
                if untaken == before {
                    drop(held.0.lock().take());
                    // A message without a share may wait for the client.
                    if rest.share.is_some() {
                        *rest = Rest { is_given_up: true, ..Rest::default() };
                    }
                    return;
                }
                before = untaken;
            }
            drop(message);
            sleep(patience).await;
        }
    }
}

/// A stream's messages, the large ones with their shares.
pub struct Sharing<S> {
    messages: S,
    sent: Unsent,
    /// Used if nothing sends the messages in pieces: whoever asks for the next message has finished with this
    /// one.
    kept: Option<Share>,
}

/// Separates the answer's messages from their shares, which [`in_pieces`] then finds.
#[must_use]
pub fn sharing<S>(answer: Response<S>, message: LargeMessage) -> Response<Sharing<S>> {
    let mut answer = answer.map(|messages| Sharing { messages, sent: message.unsent(), kept: None });
    answer.extensions_mut().insert(message);
    answer
}

impl<T: Message, E, S: Stream<Item = Result<(T, Option<Share>), E>> + Unpin> Stream for Sharing<S> {
    type Item = Result<T, E>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.kept = None;
        let (message, share) = match ready!(self.messages.poll_next_unpin(cx)) {
            Some(Ok(next)) => next,
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };
        if let Some(sent) = self.sent.0.upgrade()
            && (share.is_some() || message.encoded_len() > PIECE_BYTES_MAX)
        {
            let data = encoded(&message);
            let mut rest = sent.lock();
            rest.data = data;
            if share.is_some() {
                let held = Arc::new(Held(Mutex::new(share)));
                (rest.last, rest.share) = (Arc::downgrade(&held), Some(held));
            }
            // The sender looks there next, once everything encoded earlier has left.
            return Poll::Pending;
        }
        self.kept = share;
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

/// Sends the answer in pieces, if it may contain large messages.
#[must_use]
pub fn in_pieces(mut answer: http::Response<Body>) -> http::Response<Body> {
    match answer.extensions_mut().remove::<LargeMessage>() {
        Some(message) => answer.map(|body| Body::new(InPieces { body, message })),
        None => answer,
    }
}

fn is_long(frame: &Frame<Bytes>) -> bool {
    frame.data_ref().is_some_and(|data| data.len() > PIECE_BYTES_MAX)
}

struct InPieces {
    body: Body,
    message: LargeMessage,
}

impl HttpBody for InPieces {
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
            return Poll::Ready(Some(Err(Status::cancelled(
                "nothing of a large message was taken for long",
            ))));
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
        let bytes = rest.data.len().min(PIECE_BYTES_MAX);
        let mut piece = rest.data.split_to(bytes);
        if let Some(held) = &rest.share {
            // A slice would keep the whole message in memory, even after it has been thrown away.
            let bytes = Bytes::copy_from_slice(&piece);
            piece = Bytes::from_owner(Piece { bytes, _held: Arc::clone(held) });
        }
        if rest.data.is_empty() {
            (rest.share, rest.data) = (None, Bytes::new());
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);

    fn share() -> (Option<Share>, Weak<()>) {
        let share = Arc::new(());
        let held = Arc::downgrade(&share);
        (Some(share), held)
    }

    /// Builds a stream as a server would send it: a small message, and then one of `large` bytes with a
    /// share.
    fn sent(large: usize) -> (Body, Unsent, Weak<()>) {
        let (share, held) = share();
        let messages = stream::iter([Ok::<_, Status>((vec![1], None)), Ok((vec![7; large], share))]);
        let (message, body) = (LargeMessage::default(), |message| Frame::data(encoded(&message)));
        let unsent = message.unsent();
        let (_, messages, extensions) = sharing(Response::new(messages), message).into_parts();
        let body = StreamBody::new(messages.map(move |message| message.map(body)));
        let mut answer = http::Response::new(Body::new(body));
        *answer.extensions_mut() = extensions;
        (in_pieces(answer).into_body(), unsent, held)
    }

    #[tokio::test]
    async fn a_large_message_leaves_in_pieces_and_has_its_share_until_all_have_left() {
        let (mut body, _, held) = sent(2 * PIECE_BYTES_MAX);
        let mut pieces = Vec::new();
        while let Some(piece) = body.frame().await {
            pieces.push(piece.unwrap().into_data().unwrap());
        }
        assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES_MAX));
        assert_eq!(pieces.concat(), [encoded(&vec![1]), encoded(&vec![7; 2 * PIECE_BYTES_MAX])].concat());
        pieces.truncate(2);
        assert_eq!(held.strong_count(), 1);
        pieces.truncate(1);
        assert_eq!(held.strong_count(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_takes_is_thrown_away_and_what_leaves_slowly_is_not() {
        let (mut body, unsent, held) = sent(8 * PIECE_BYTES_MAX);
        assert!(body.frame().await.unwrap().is_ok(), "the small one");
        let mut untaken = vec![body.frame().await.unwrap().unwrap()];
        let giving_up = tokio::spawn(unsent.give_up_after(PATIENCE));
        for _ in 0..3 {
            sleep(PATIENCE * 3 / 4).await;
            untaken.push(body.frame().await.unwrap().unwrap());
        }
        assert_eq!(held.strong_count(), 1);
        giving_up.await.unwrap();
        assert_eq!(held.strong_count(), 0);
        assert!(body.frame().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn messages_that_nobody_sends_have_their_share_until_the_next_one_is_asked_for() {
        let (share, held) = share();
        let messages = stream::iter([Ok::<_, Status>((1u32, share))]).chain(stream::pending());
        let mut messages = sharing(Response::new(messages), LargeMessage::default()).into_inner();
        assert_eq!(messages.next().await.unwrap().unwrap(), 1);
        assert_eq!(held.strong_count(), 1);
        assert!(futures::poll!(messages.next()).is_pending());
        assert_eq!(held.strong_count(), 0);
    }
}
