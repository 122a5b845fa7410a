//! A connection that sends what was written to it in batches.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::{Connected as HyperConnected, Connection as HyperConnection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Most bytes that wait to be sent. Further writes wait until some have left.
const OUTBOX_BYTES_MAX: usize = 64 << 10;
/// If an answering end's outbox has grown beyond this, the excess memory is released once it is empty: there
/// may be thousands of connections. A calling end has few, and most data leaves through it.
const OUTBOX_BYTES_KEPT: usize = 16 << 10;
/// What precedes an HTTP/2 frame's content: its length in three bytes, its type, flags and stream.
const FRAME_HEADER_BYTES: usize = 9;
/// Position of the type in an HTTP/2 frame, and the type with which a message begins.
const FRAME_TYPE_AT: usize = 3;
const HEADERS: u8 = 1;
/// The flag of the frame with which a request or an answer ends.
const END_STREAM: u8 = 1;

/// For HTTP/2, whose implementation flushes after every message above a certain size. Each flush would be a
/// system call and would wake the other end for a single message. So flushed data waits here for the next
/// turn of the connection's task, which is requested immediately. It then leaves together with everything
/// written in the meantime, while other tasks on this thread had their turns.
///
/// A call waits for one more turn. In the first there are only its headers, because HTTP/2 asks for the
/// message once these have been written. Messages on open streams do not wait for the extra turn.
///
/// A connection with one call at a time has nothing to gather. So a single complete request or answer leaves
/// immediately if whatever left before it was one, too.
///
/// HTTP/2 reads in every turn, and that is when waiting data is sent.
#[derive(Debug)]
pub struct Gathered<T> {
    io: T,
    outbox: Vec<u8>,
    /// How much of it has been sent.
    sent: usize,
    /// Whether this is the end that makes calls.
    calls: bool,
    /// Turns with a flush since data last left.
    turns: u8,
    /// Whether there was a flush in this turn, and another turn has been requested.
    flushed: bool,
    /// Whether what left last was a single request or answer.
    alone: bool,
}

impl<T> Gathered<T> {
    /// The answering end of a connection that nobody has written to yet.
    pub fn answering(io: T) -> Self {
        Self { io, outbox: Vec::new(), sent: 0, calls: false, turns: 0, flushed: false, alone: false }
    }

    /// The calling end.
    pub fn calling(io: T) -> Self {
        Self { calls: true, ..Self::answering(io) }
    }
}

impl<T: AsyncWrite + Unpin> Gathered<T> {
    /// How many turns with a flush have to pass before the data leaves.
    fn turns_needed(&self) -> u8 {
        // If another kind of frame is mistaken for headers, it leaves slightly earlier or later. Nothing else
        // happens.
        if self.calls && self.outbox.get(FRAME_TYPE_AT) == Some(&HEADERS) { 2 } else { 1 }
    }

    /// Whether exactly one request or answer is waiting, from its headers to its end.
    fn is_single(&self) -> bool {
        let mut frames = &self.outbox[..];
        if frames.get(FRAME_TYPE_AT) != Some(&HEADERS) {
            return false;
        }
        while let [a, b, c, _, flags, ..] = *frames {
            let bytes = FRAME_HEADER_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
            let Some(further) = frames.get(bytes..) else { return false };
            if flags & END_STREAM != 0 {
                return further.is_empty();
            }
            frames = further;
        }
        false
    }

    /// Sends what is waiting.
    fn poll_leave(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.outbox.len() {
            let sent = ready!(Pin::new(&mut self.io).poll_write(cx, &self.outbox[self.sent..]))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += sent;
        }
        self.alone = self.is_single();
        self.outbox.clear();
        if !self.calls {
            self.outbox.shrink_to(OUTBOX_BYTES_KEPT);
        }
        self.sent = 0;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        (self.turns, self.flushed) = (0, false);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for Gathered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.turns < self.turns_needed() {
            self.flushed = false;
        } else if let Poll::Ready(left) = self.poll_leave(cx) {
            // Data that the other end does not take yet must not hold up reading.
            left?;
        }
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gathered<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.outbox.len() >= OUTBOX_BYTES_MAX {
            ready!(self.poll_leave(cx))?;
        }
        let before = self.outbox.len();
        for slice in slices {
            let room = OUTBOX_BYTES_MAX - self.outbox.len();
            self.outbox.extend_from_slice(&slice[..slice.len().min(room)]);
        }
        Poll::Ready(Ok(self.outbox.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.alone && self.is_single() {
            // Due in any case, so that the next turns go on with whatever the other end does not take yet.
            self.turns = 2;
            let left = self.poll_leave(cx);
            return if left.is_pending() { Poll::Ready(Ok(())) } else { left };
        }
        // Only once per turn: while the other end takes nothing, the underlying connection wakes the task.
        if !self.outbox.is_empty() && !self.flushed {
            self.flushed = true;
            self.turns += 1;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_leave(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<T: Connected> Connected for Gathered<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

impl<T: HyperConnection> HyperConnection for Gathered<T> {
    fn connected(&self) -> HyperConnected {
        self.io.connected()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream, DuplexStream, duplex};

    use super::*;

    /// Headers, a message of two bytes, and the status with which an answer ends.
    const ANSWER: &[u8] = b"\0\0\0\x01\x04\0\0\0\x01\0\0\x02\0\0\0\0\0\x01ok\0\0\0\x01\x05\0\0\0\x01";

    /// How many bytes have arrived at the other end.
    fn arrived(other: &mut DuplexStream) -> usize {
        other.read(&mut [0; 2 * OUTBOX_BYTES_MAX]).now_or_never().map_or(0, |read| read.unwrap())
    }

    /// Gives the connection a turn in which there is nothing to read.
    fn turn(link: &mut Gathered<impl AsyncRead + AsyncWrite + Unpin>) {
        assert!(link.read(&mut [0; 8]).now_or_never().is_none());
    }

    #[tokio::test]
    async fn what_was_flushed_leaves_together_at_the_next_turn() {
        let (io, mut other) = duplex(4 * OUTBOX_BYTES_MAX);
        let mut link = Gathered::answering(io);
        for _ in 0..3 {
            link.write_all(b"message").await.unwrap();
            link.flush().await.unwrap();
        }
        assert_eq!(arrived(&mut other), 0);
        link.write_all(b"written since").await.unwrap();
        turn(&mut link);
        assert_eq!(arrived(&mut other), 34);
        link.write_all(b"not flushed").await.unwrap();
        turn(&mut link);
        assert_eq!(arrived(&mut other), 0);
        link.shutdown().await.unwrap();
        assert_eq!(arrived(&mut other), 11);
    }

    #[tokio::test]
    async fn a_call_leaves_with_its_headers() {
        let (io, mut other) = duplex(OUTBOX_BYTES_MAX);
        let mut link = Gathered::calling(io);
        let headers = "\0\0\0\u{1}...";
        for (written, left) in
            [(headers, 0), ("message", 0), ("", 14), (headers, 0), ("", 0), ("", 7), ("streamed", 0), ("", 8)]
        {
            turn(&mut link);
            assert_eq!(arrived(&mut other), left);
            link.write_all(written.as_bytes()).await.unwrap();
            link.flush().await.unwrap();
        }
    }

    #[tokio::test]
    async fn an_answer_leaves_at_once_if_the_one_before_it_left_alone() {
        let (io, mut other) = duplex(OUTBOX_BYTES_MAX);
        let mut link = Gathered::answering(io);
        let two = ANSWER.repeat(2);
        for (written, at_once, later) in [
            (ANSWER, 0, 29),
            (ANSWER, 29, 0),
            (&two[..], 0, 58),
            (ANSWER, 0, 29),
            (ANSWER, 29, 0),
            (&ANSWER[..20], 0, 20),
            (ANSWER, 0, 29),
        ] {
            link.write_all(written).await.unwrap();
            link.flush().await.unwrap();
            let left = arrived(&mut other);
            turn(&mut link);
            assert_eq!((left, arrived(&mut other)), (at_once, later));
        }
    }

    #[tokio::test]
    async fn an_answer_that_is_not_taken_at_once_follows_in_the_next_turn() {
        let (io, mut other) = duplex(ANSWER.len());
        // Like TLS, this keeps what the other end does not take, and sends it when it is flushed again.
        let mut link = Gathered::answering(BufStream::new(io));
        link.write_all(ANSWER).await.unwrap();
        link.flush().await.unwrap();
        turn(&mut link);
        link.write_all(ANSWER).await.unwrap();
        link.flush().await.unwrap();
        assert_eq!(arrived(&mut other), 29);
        turn(&mut link);
        assert_eq!(arrived(&mut other), 29);
    }

    #[derive(Default)]
    struct Turns(AtomicUsize);

    impl Wake for Turns {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn turns_are_not_asked_for_while_the_other_end_takes_nothing() {
        let (io, mut other) = duplex(8);
        let mut link = Gathered::answering(io);
        let turns = Arc::new(Turns::default());
        let waker = turns.clone().into();
        let mut cx = Context::from_waker(&waker);
        let mut turn = |link: &mut Gathered<DuplexStream>| {
            let mut read = [0; 8];
            assert!(Pin::new(&mut *link).poll_read(&mut cx, &mut ReadBuf::new(&mut read)).is_pending());
            assert!(Pin::new(&mut *link).poll_write(&mut cx, b"message").is_ready());
            assert!(Pin::new(link).poll_flush(&mut cx).is_ready());
            turns.0.swap(0, Ordering::Relaxed)
        };
        assert_eq!([turn(&mut link), turn(&mut link)], [1, 1]);
        assert_eq!([turn(&mut link), turn(&mut link)], [0, 0]);
        assert_eq!(arrived(&mut other), 8);
        assert_eq!(turns.0.load(Ordering::Relaxed), 1, "there is room again");
    }

    #[tokio::test]
    async fn everything_arrives_in_order_however_slowly_it_is_taken() {
        let (io, mut other) = duplex(1_000);
        let mut link = Gathered::answering(io);
        let sent: Vec<u8> = (0..5 * OUTBOX_BYTES_MAX).map(|n| (n % 251) as u8).collect();
        let send = async {
            link.write_all(&sent).await.unwrap();
            link.shutdown().await.unwrap();
        };
        let mut taken = Vec::new();
        let (_, read) = tokio::join!(send, other.read_to_end(&mut taken));
        assert_eq!((read.unwrap(), taken == sent), (sent.len(), true));
    }
}
