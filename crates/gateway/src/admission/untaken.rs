//! Large answers that clients have not taken yet. Each holds a share of one room until it has been sent.
//!
//! A request's own room is free again once its answer is ready. From then on the answer waits in the client's
//! connection until the client makes room for it: many clients on slow links could fill the memory with what
//! they asked for. Small answers hold nothing here and cost nothing; they are bounded by the number of
//! requests that a connection may have open.
//!
//! An HTTP/2 connection that is alive, but whose client takes no answers, can wait for ever. So no connection
//! holds more than it leaves to the others: a client that fills the room is refused, and the others go on.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
pub(crate) use evenkeel_server::http::Share;
use evenkeel_transport::Connection;
use http_body_util::BodyExt;
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::{Request, Response};

use crate::refusals::Refusal;

/// Answers up to this size are small: they take no more than the buffer that even the smallest is encoded in.
const SMALL_BYTES_MAX: usize = 4 << 10;
/// Roughly what any other answer takes besides its own bytes, together with its request.
const REQUEST_BYTES: usize = 8 << 10;

/// The room for large answers; clones share it.
#[derive(Clone)]
pub(crate) struct Untaken {
    room: Arc<Semaphore>,
    bytes_max: usize,
}

impl Untaken {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { room: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// What an answer of so many bytes has to hold: nothing if it is small. An HTTP/1 connection has only one
    /// answer at a time and need not be named.
    pub(crate) fn share(
        &self,
        bytes: usize,
        connection: Option<Arc<Connection>>,
    ) -> Result<Option<Share>, Refusal> {
        if bytes <= SMALL_BYTES_MAX {
            return Ok(None);
        }
        let takes = u32::try_from(bytes + REQUEST_BYTES).unwrap_or(u32::MAX);
        let full = Refusal::AnswerBytesFull { bytes_max: self.bytes_max };
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(takes) else { return Err(full) };
        let bytes = room.num_permits();
        let add = |connection: &Arc<Connection>| connection.untaken_bytes.fetch_add(bytes, Ordering::Relaxed);
        let held_before = connection.as_ref().map_or(0, add);
        let part = Part { room, connection };
        if held_before + bytes > self.room.available_permits() {
            return Err(full);
        }
        Ok(Some(Arc::new(part)))
    }
}

/// An answer's part of the room.
struct Part {
    room: OwnedSemaphorePermit,
    connection: Option<Arc<Connection>>,
}

impl Drop for Part {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            connection.untaken_bytes.fetch_sub(self.room.num_permits(), Ordering::Relaxed);
        }
    }
}

struct Holder {
    bytes: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Holder {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// These bytes, which hold the share, if any, for as long as anybody has them.
pub(crate) fn holding(share: Option<Share>, bytes: Bytes) -> Bytes {
    match share {
        Some(share) => Bytes::from_owner(Holder { bytes, _share: share }),
        None => bytes,
    }
}

/// The answer with its share among its extensions, where the code that sends it finds it.
pub(crate) fn with_share<T>(mut answer: Response<T>, share: Option<Share>) -> Response<T> {
    if let Some(share) = share {
        answer.extensions_mut().insert(share);
    }
    answer
}

/// The answer with its share moved into its data, which holds it until it is sent: a connection is done with a
/// body long before its client has received it.
pub(crate) fn held_until_taken(mut answer: http::Response<Body>) -> http::Response<Body> {
    let Some(share) = answer.extensions_mut().remove::<Share>() else { return answer };
    let held = move |frame: Frame<Bytes>| frame.map_data(|data| holding(Some(Arc::clone(&share)), data));
    answer.map(|body| Body::new(body.map_frame(held)))
}

/// The connection over which a gRPC request came.
pub(crate) fn connection_of<T>(request: &Request<T>) -> Option<Arc<Connection>> {
    request.extensions().get().cloned()
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;

    const UNTAKEN_BYTES_MAX: usize = 256 << 20;
    /// As much as a connection may hold and still leave the same to others.
    const LARGEST: usize = UNTAKEN_BYTES_MAX / 2 - REQUEST_BYTES;

    fn connection() -> Option<Arc<Connection>> {
        Some(Arc::new(Connection::new(None, None)))
    }

    #[test]
    fn a_connection_holds_no_more_than_it_leaves_to_others_however_large_its_answers_are() {
        for bytes in [SMALL_BYTES_MAX + 1, 64 << 10] {
            let untaken = Untaken::new(UNTAKEN_BYTES_MAX);
            let most = [2, 4, 8].map(|part| UNTAKEN_BYTES_MAX / part / (bytes + REQUEST_BYTES));
            let mut held = Vec::new();
            for most in most {
                let (connection, before) = (connection(), held.len());
                held.extend(std::iter::from_fn(|| untaken.share(bytes, connection.clone()).ok()));
                assert!((most..=most + 2).contains(&(held.len() - before)));
            }
        }
    }

    #[tokio::test]
    async fn a_large_answer_has_its_share_until_its_data_are_gone() {
        let (untaken, connection) = (Untaken::new(UNTAKEN_BYTES_MAX), connection());
        let share = |bytes| untaken.share(bytes, connection.clone());
        let full = Some(Refusal::AnswerBytesFull { bytes_max: UNTAKEN_BYTES_MAX });
        let held = share(LARGEST).unwrap();
        let (_, (), extensions) = with_share(Response::new(()), held).into_parts();
        let mut answer = http::Response::new(Body::new(Full::from("large")));
        *answer.extensions_mut() = extensions;
        let mut body = held_until_taken(answer).into_body();
        let data = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert!(body.frame().await.is_none());
        drop(body);
        let rest = data.slice(3..);
        assert_eq!(data, "large");
        drop(data);
        assert_eq!(share(SMALL_BYTES_MAX + 1).err(), full);
        assert!(share(SMALL_BYTES_MAX).unwrap().is_none(), "small answers need none");
        drop(rest);
        assert!(share(LARGEST).unwrap().is_some());
    }
}
