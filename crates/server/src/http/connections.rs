//! Accepts a bounded number of connections, and drops those that stay silent.
//!
//! This bounds what a peer can hold before any protocol is spoken. Connections beyond the limit wait in the
//! listener's backlog. A connection that does not send its first bytes in time is dropped, and so is one
//! whose peer does not read: otherwise a peer that vanished would keep its slot for the
//! quarter of an hour that TCP keeps trying.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_transport::{AcceptError, Acceptor, Link, UNSENT_BYTES_MAX, WriteCoalescer};
use futures::future::ready;
use futures::{FutureExt, Stream, StreamExt};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Sleep;
use tonic::transport::server::Connected;

/// A peer that has not acknowledged sent data for this long is considered gone.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(20);
/// Pause after a failed accept. If file descriptors have run out, it would fail again immediately.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Length of the preface that begins every HTTP/2 connection, and that a gRPC client sends first.
const HTTP2_PREFACE_BYTES: usize = 24;
/// How long a client may take to begin speaking HTTP/2.
const HTTP2_PREFACE_WAIT_MAX: Duration = Duration::from_secs(10);
/// Most TLS handshakes in flight at once; further connections wait in the backlog. This matches the number of
/// connections that a broker accepts: if it were low, a client could keep everybody out by opening that many
/// connections and saying nothing. A handshake takes 64 KiB at most.
const HANDSHAKES_MAX: usize = 4_096;

/// Most connections that wait to be accepted. If this were lower, a thousand clients that connect at once
/// would overrun it, and the kernel would reset some of them. Linux limits it to `net.core.somaxconn`, 4,096
/// by default.
const BACKLOG_MAX: u32 = 4_096;

/// A bound port that does not accept connections yet.
#[derive(Debug)]
pub struct Bound(TcpSocket);

impl Bound {
    /// # Errors
    /// If another process that also held the port was faster.
    pub fn listen(self) -> io::Result<TcpListener> {
        self.0.listen(BACKLOG_MAX)
    }
}

/// Binds the port on the first of the host's addresses that is available.
///
/// # Errors
/// The error of the last address: in use, not on this machine, or not permitted.
pub async fn bind(host: &str, port: u16) -> io::Result<Bound> {
    let mut failed = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for address in tokio::net::lookup_host((host, port)).await? {
        let bound =
            if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.and_then(|socket| {
                // Lets a restarted process take its port back while old connections linger.
                socket.set_reuseaddr(true)?;
                socket.bind(address)?;
                Ok(Bound(socket))
            });
        match bound {
            Ok(bound) => return Ok(bound),
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Binds a port like [`bind`] and accepts connections immediately.
///
/// # Errors
/// The same as [`bind`].
pub async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    bind(host, port).await?.listen()
}

/// A listener with a limited number of connection slots.
#[derive(Debug)]
pub struct Connections {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    /// For a [shared](Self::shared) listener: the tasks that serve each source's connections, oldest first.
    tasks: Option<HashMap<IpAddr, VecDeque<AbortHandle>>>,
}

/// A client that has connected and has not been asked for anything yet.
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    pub(super) source: SocketAddr,
    slot: OwnedSemaphorePermit,
}

impl Socket {
    /// Turns the socket into a link that holds its slot, after the TLS handshake if TLS is on.
    ///
    /// # Errors
    /// If the acceptor refuses the client.
    pub async fn admit(self, acceptor: &Acceptor) -> Result<Link, AcceptError> {
        Ok(acceptor.accept(self.stream, self.source).await?.holding(self.slot))
    }
}

impl Connections {
    /// Accepts at most `connections_max` at once.
    #[must_use]
    pub fn new(listener: TcpListener, connections_max: usize) -> Self {
        let permits = Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS)));
        Self { listener, permits, tasks: None }
    }

    /// Never keeps a client waiting. The last slot is freed again by closing the oldest connection of the source that has
    /// the most. So a program that opens as many as it can keeps out no probe or operator, even from its own machine.
    pub(super) fn shared(self) -> Self {
        Self { tasks: Some(HashMap::new()), ..self }
    }

    /// Notes the task that serves the latest connection, and that holds its slot.
    pub(super) fn served_by(&mut self, source: IpAddr, task: AbortHandle) {
        let Some(by_source) = &mut self.tasks else { return };
        by_source.entry(source).or_default().push_back(task);
        by_source.values_mut().for_each(|tasks| tasks.retain(|task| !task.is_finished()));
        by_source.retain(|_, tasks| !tasks.is_empty());
        if self.permits.available_permits() == 0
            && let Some(oldest) =
                by_source.values_mut().max_by_key(|tasks| tasks.len()).and_then(VecDeque::pop_front)
        {
            oldest.abort();
        }
    }

    /// The next connection, once a slot is free. If accepting fails, this logs the error, waits and
    /// tries again.
    pub async fn accept(&self) -> Socket {
        loop {
            match self.try_accept().await {
                Ok(socket) => return socket,
                Err(error) => {
                    tracing::warn!("accepting a connection: {error}");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn try_accept(&self) -> io::Result<Socket> {
        let slot = Arc::clone(&self.permits).acquire_owned().await.map_err(io::Error::other)?;
        let (stream, source) = self.listener.accept().await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        Ok(Socket { stream, source, slot })
    }

    /// For a gRPC server: every connection that the acceptor admits. Each has to begin speaking HTTP/2 in
    /// time. At `stopping` the listener closes, but handshakes finish: their clients may have sent a request already.
    pub fn http2(
        self,
        acceptor: Acceptor,
        stopping: impl Future<Output = ()> + Send + 'static,
    ) -> impl Stream<Item = io::Result<WriteCoalescer<PrefaceInTime<Link>>>> {
        let sockets =
            futures::stream::unfold((self, stopping.boxed()), |(connections, mut stopping)| async move {
                let socket = tokio::select! {
                    biased;
                    () = &mut stopping => return None,
                    socket = connections.accept() => socket,
                };
                Some((socket, (connections, stopping)))
            });
        let is_plain = acceptor.is_plain();
        let admitted = sockets.map(move |socket| {
            let acceptor = acceptor.clone();
            async move { socket.admit(&acceptor).await }
        });
        let admitted = match is_plain {
            true => admitted.then(|admitted| admitted).boxed(),
            // A client with a slow handshake holds nobody else up.
            false => admitted.buffer_unordered(HANDSHAKES_MAX).boxed(),
        };
        let begin = |link| Ok(WriteCoalescer::server(PrefaceInTime::new(link)));
        admitted.filter_map(move |admitted| ready(admitted.ok().map(begin)))
    }
}

/// Fails the first read of an HTTP/2 connection if the client does not send its preface in time: the server's
/// own keepalive only starts after that.
#[derive(Debug)]
pub struct PrefaceInTime<IO> {
    io: IO,
    /// `None` once the client has sent the preface.
    until: Option<Pin<Box<Sleep>>>,
    bytes_to_come: usize,
}

impl<IO> PrefaceInTime<IO> {
    /// Starts the client's time limit.
    pub fn new(io: IO) -> Self {
        Self::within(io, HTTP2_PREFACE_WAIT_MAX)
    }

    fn within(io: IO, wait_max: Duration) -> Self {
        let until = Some(Box::pin(tokio::time::sleep(wait_max)));
        Self { io, until, bytes_to_come: HTTP2_PREFACE_BYTES }
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for PrefaceInTime<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(until) = &mut self.until
            && until.as_mut().poll(cx).is_ready()
        {
            tracing::debug!("a client that did not begin to speak HTTP/2 is dropped");
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buf.filled().len();
        std::task::ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        if self.until.is_some() {
            self.bytes_to_come = self.bytes_to_come.saturating_sub(buf.filled().len() - before);
            if self.bytes_to_come == 0 {
                self.until = None;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for PrefaceInTime<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

impl<IO: Connected> Connected for PrefaceInTime<IO> {
    type ConnectInfo = IO::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.io.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_incomplete_preface_times_out() {
        const WAIT_MAX: Duration = Duration::from_millis(50);
        for (sent, kept) in [(0, false), (HTTP2_PREFACE_BYTES - 1, false), (HTTP2_PREFACE_BYTES, true)] {
            let (mut client, server) = tokio::io::duplex(64);
            let mut server = PrefaceInTime::within(server, WAIT_MAX);
            client.write_all(&vec![b'x'; sent]).await.unwrap();
            let mut read = [0; 64];
            if sent > 0 {
                assert_eq!(server.read(&mut read).await.unwrap(), sent);
            }
            let silent = tokio::time::timeout(WAIT_MAX * 4, server.read(&mut read)).await;
            match silent {
                Err(_) => assert!(kept, "{sent} bytes"),
                Ok(ended) => {
                    assert!(!kept, "{sent} bytes");
                    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
                }
            }
        }
    }

    #[tokio::test]
    async fn accepted_connections_limit_unsent_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = Connections::new(listener, 1).accept().await;
        assert_eq!(SockRef::from(&accepted.stream).tcp_notsent_lowat().unwrap(), UNSENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_connection_beyond_the_bound_waits_until_another_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let connections = Connections::new(listener, 1);
        let (_first, _second) =
            (TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap());
        let held = connections.accept().await.admit(&Acceptor::plain()).await.unwrap();
        assert!(connections.accept().now_or_never().is_none());
        drop(held);
        connections.accept().await;
    }

    #[tokio::test]
    async fn a_shared_listener_closes_the_oldest_connection_of_the_busiest_source() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (mut connections, mut open) = (Connections::new(listener, 4).shared(), Vec::new());
        for from in ["127.0.0.2:0"].into_iter().chain(["127.0.0.1:0"; 6]) {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(from.parse().unwrap()).unwrap();
            open.push(socket.connect(address).await.unwrap());
            let mut socket = connections.accept().await;
            let source = socket.source.ip();
            let echo = tokio::spawn(async move {
                let byte = socket.stream.read_u8().await.unwrap();
                socket.stream.write_u8(byte).await.unwrap();
                drop(socket);
            });
            connections.served_by(source, echo.abort_handle());
        }
        let mut served = Vec::new();
        for client in &mut open {
            served.push(client.write_u8(7).await.is_ok() && client.read_u8().await.is_ok());
        }
        assert_eq!(served, [true, false, false, false, false, true, true]);
    }
}
