//! A connection's byte stream, plaintext or TLS.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::{Connected as HyperConnected, Connection as HyperConnection};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

use crate::auth::Connection;
use crate::tls::{Certificate, TlsProblem, tls_problem};

/// How a TLS-only server begins its response to plaintext: the alert record type and the major version. HTTP
/// never begins like this.
const TLS_ALERT: &[u8] = &[21, 3];

/// A connection to read from and write to.
pub struct Link {
    /// Without TLS on the left, with it on the right.
    io: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    connection: Arc<Connection>,
    /// Records whether the server rejects this client. With plaintext or TLS 1.3, only the first read shows
    /// it.
    first_read: Option<Arc<Refusal>>,
    /// The last field, so that the permit is released only after the socket is closed.
    _permit: Option<Box<dyn Any + Send + Sync>>,
}

/// Why the peer refused a client, if a certificate was at fault or TLS was missing.
pub(crate) type Refusal = Mutex<Option<TlsProblem>>;

impl Link {
    pub(crate) fn plain(stream: TcpStream, source: Option<SocketAddr>) -> Self {
        let connection = Arc::new(Connection::new(source, None));
        Self { io: Either::Left(stream), connection, first_read: None, _permit: None }
    }

    /// Also reads the certificate that the peer has presented, if any.
    pub(crate) fn tls(stream: TlsStream<TcpStream>, source: Option<SocketAddr>) -> Self {
        let shown = stream.get_ref().1.peer_certificates();
        let certificate = shown.and_then(|chain| Certificate::parse(chain.first()?).ok());
        let connection = Arc::new(Connection::new(source, certificate));
        Self { io: Either::Right(Box::new(stream)), connection, first_read: None, _permit: None }
    }

    /// What is known about the peer.
    #[must_use]
    pub fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Holds a permit of the listener's connection limit until the link is dropped.
    #[must_use]
    pub fn holding(self, permit: impl Any + Send + Sync) -> Self {
        Self { _permit: Some(Box::new(permit)), ..self }
    }

    /// Records in `refusal` how the first read ends.
    pub(crate) fn recording_refusal(mut self, refusal: Arc<Refusal>) -> Self {
        self.first_read = Some(refusal);
        self
    }
}

impl AsyncRead for Link {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buffer);
        if let (Poll::Ready(read), Some(refusal)) = (&read, &self.first_read) {
            *refusal.lock() = match read {
                Ok(()) if buffer.filled()[before..].starts_with(TLS_ALERT) => Some(TlsProblem {
                    sentence: "this port accepts only TLS; name its CA with --ca, and write https:// in URLs"
                        .to_owned(),
                    is_about_trust: true,
                }),
                Ok(()) => None,
                Err(error) => tls_problem(error).filter(|problem| problem.is_about_trust),
            };
            self.first_read = None;
        }
        read
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // Not checked on reads: HTTP/2 may defer those until it can write.
        self.connection.check_errors()?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.check_errors()?;
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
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

/// Every gRPC request carries its connection among its extensions.
impl Connected for Link {
    type ConnectInfo = Arc<Connection>;

    fn connect_info(&self) -> Self::ConnectInfo {
        Arc::clone(&self.connection)
    }
}

impl HyperConnection for Link {
    fn connected(&self) -> HyperConnected {
        HyperConnected::new()
    }
}
