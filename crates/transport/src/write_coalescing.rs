//! Write coalescing for HTTP/2 connections.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper_util::client::legacy::connect::{Connected as HyperConnected, Connection as HyperConnection};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Capacity of the buffer. A write to a full buffer sends it first.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// Capacity that a server keeps while the buffer is empty, since it may have thousands of connections. A
/// client has few, and keeps its whole buffer.
const SERVER_RETAINED_BYTES: usize = 16 << 10;

/// Merges the flushes of an HTTP/2 connection into one write to the socket.
///
/// h2 flushes after every message above a small size, and each flush would cost a system call and wake the
/// peer. Here a flush only reschedules the connection's task. When the task runs again, after the other ready
/// tasks, it sends everything written so far. No timer is involved, so a lone request is sent in the next
/// poll.
///
/// The next read triggers the send, so the owner must read whenever it is polled, as HTTP/2 does. A shutdown
/// sends the rest.
#[derive(Debug)]
pub struct WriteCoalescer<T> {
    io: T,
    buffer: Vec<u8>,
    /// Length of the buffer's prefix that `io` has accepted.
    sent: usize,
    /// Set by a flush until `io` is flushed. While it is set, the task is scheduled or `io` holds its waker.
    flush_pending: bool,
    retained_bytes: usize,
}

impl<T> WriteCoalescer<T> {
    /// Wraps an accepted connection.
    pub fn server(io: T) -> Self {
        Self { retained_bytes: SERVER_RETAINED_BYTES, ..Self::client(io) }
    }

    /// Wraps an outgoing connection.
    pub fn client(io: T) -> Self {
        Self { io, buffer: Vec::new(), sent: 0, flush_pending: false, retained_bytes: usize::MAX }
    }
}

impl<T: AsyncWrite + Unpin> WriteCoalescer<T> {
    /// Writes the buffer to `io` and flushes that.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            let sent = ready!(Pin::new(&mut self.io).poll_write(cx, &self.buffer[self.sent..]))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += sent;
        }
        self.buffer.clear();
        self.buffer.shrink_to(self.retained_bytes);
        self.sent = 0;
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        self.flush_pending = false;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for WriteCoalescer<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // A send that is blocked by the peer must not block reading.
        if self.flush_pending
            && let Poll::Ready(Err(error)) = self.poll_send(cx)
        {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for WriteCoalescer<T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.buffer.len() >= BUFFER_BYTES_MAX {
            ready!(self.poll_send(cx))?;
        }
        let before = self.buffer.len();
        for slice in slices {
            let free = BUFFER_BYTES_MAX - self.buffer.len();
            self.buffer.extend_from_slice(&slice[..slice.len().min(free)]);
        }
        Poll::Ready(Ok(self.buffer.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Waking again while a send is blocked would spin.
        if !self.buffer.is_empty() && !self.flush_pending {
            self.flush_pending = true;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<T: Connected> Connected for WriteCoalescer<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

impl<T: HyperConnection> HyperConnection for WriteCoalescer<T> {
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

    /// How many bytes the peer can read.
    fn arrived(other: &mut DuplexStream) -> usize {
        other.read(&mut [0; 2 * BUFFER_BYTES_MAX]).now_or_never().map_or(0, |read| read.unwrap())
    }

    /// Polls the connection while there is nothing to read.
    fn poll_once(link: &mut WriteCoalescer<impl AsyncRead + AsyncWrite + Unpin>) {
        assert!(link.read(&mut [0; 8]).now_or_never().is_none());
    }

    #[tokio::test]
    async fn flushes_are_sent_together_at_the_next_poll() {
        let (io, mut other) = duplex(4 * BUFFER_BYTES_MAX);
        let mut link = WriteCoalescer::server(io);
        for _ in 0..3 {
            link.write_all(b"message").await.unwrap();
            link.flush().await.unwrap();
        }
        assert_eq!(arrived(&mut other), 0);
        link.write_all(b"written since").await.unwrap();
        poll_once(&mut link);
        assert_eq!(arrived(&mut other), 34);
        link.write_all(b"not flushed").await.unwrap();
        poll_once(&mut link);
        assert_eq!(arrived(&mut other), 0);
        link.shutdown().await.unwrap();
        assert_eq!(arrived(&mut other), 11);
    }

    #[tokio::test]
    async fn a_blocked_flush_is_completed_by_later_polls() {
        let (io, mut other) = duplex(7);
        // Like TLS, this buffers what the peer does not read until it is flushed again.
        let mut link = WriteCoalescer::server(BufStream::new(io));
        link.write_all(b"messagemessage").await.unwrap();
        link.flush().await.unwrap();
        for expected in [7, 7, 0] {
            poll_once(&mut link);
            assert_eq!(arrived(&mut other), expected);
        }
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn a_blocked_send_does_not_spin() {
        let (io, mut other) = duplex(8);
        let mut link = WriteCoalescer::server(io);
        let wakes = Arc::new(Wakes::default());
        let waker = wakes.clone().into();
        let mut cx = Context::from_waker(&waker);
        let mut poll_once = |link: &mut WriteCoalescer<DuplexStream>| {
            let mut read = [0; 8];
            assert!(Pin::new(&mut *link).poll_read(&mut cx, &mut ReadBuf::new(&mut read)).is_pending());
            assert!(Pin::new(&mut *link).poll_write(&mut cx, b"message").is_ready());
            assert!(Pin::new(link).poll_flush(&mut cx).is_ready());
            wakes.0.swap(0, Ordering::Relaxed)
        };
        assert_eq!([poll_once(&mut link), poll_once(&mut link)], [1, 1]);
        assert_eq!([poll_once(&mut link), poll_once(&mut link)], [0, 0]);
        assert_eq!(arrived(&mut other), 8);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "the socket is writable again");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_everything_in_order() {
        let (io, mut other) = duplex(1_000);
        let mut link = WriteCoalescer::server(io);
        let sent: Vec<u8> = (0..5 * BUFFER_BYTES_MAX).map(|n| (n % 251) as u8).collect();
        let send = async {
            link.write_all(&sent).await.unwrap();
            link.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (_, read) = tokio::join!(send, other.read_to_end(&mut received));
        assert_eq!((read.unwrap(), received == sent), (sent.len(), true));
    }
}
