//! One connection: its bytes, encrypted or not, and what is known about its other end.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use http::HeaderValue;
use hyper_util::client::legacy::connect::{Connected as HyperConnected, Connection as HyperConnection};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsStream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

use crate::caller::Caller;
use crate::certificate::Certificate;
use crate::dial::{TlsProblem, tls_problem};
use crate::tokens::Tokens;

/// Most requests that need no credentials and may be open on one connection. Each is open until the client
/// has taken its answer. No probe has that many under way.
pub const QUESTIONS_MAX: usize = 128;
/// How many errors one connection may get while its callers are strangers. The next one ends it. Each error
/// takes some 2 KB until the other end has taken it.
pub(crate) const ERRORS_MAX: usize = 1_024;
/// How a server that speaks only TLS begins its answer to anything else: the type of an alert, and the first
/// half of its version. HTTP never begins like this.
const TLS_ALERT: &[u8] = &[21, 3];

/// What is known about the other end of a connection.
#[derive(Debug)]
pub struct Connection {
    /// Its address. `None` only in tests.
    pub source: Option<SocketAddr>,
    /// The certificate that it has proved to hold.
    pub certificate: Option<Certificate>,
    /// Permits for requests that anybody may send, [`QUESTIONS_MAX`] of them.
    pub questions: Arc<Semaphore>,
    /// Bytes of answers that it has not taken yet, as counted by the code that answers.
    pub untaken_bytes: AtomicUsize,
    /// The same for the large changes that it watches, including those that wait for room.
    pub changes_bytes: AtomicUsize,
    /// Errors answered since a known caller was last admitted.
    errors: AtomicUsize,
    /// The last token that arrived on it, so that a client's many requests need only one lookup.
    pub(crate) known: Mutex<Option<KnownToken>>,
}

pub(crate) struct KnownToken {
    pub(crate) header: HeaderValue,
    /// The tokens among which it was found. They are replaced when their file changes.
    pub(crate) among: Arc<Tokens>,
    pub(crate) caller: Arc<Caller>,
}

impl std::fmt::Debug for KnownToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KnownToken").field("caller", &self.caller).finish_non_exhaustive()
    }
}

impl Connection {
    /// A connection on which nothing has arrived yet.
    #[must_use]
    pub fn new(source: Option<SocketAddr>, certificate: Option<Certificate>) -> Self {
        let questions = Arc::new(Semaphore::new(QUESTIONS_MAX));
        Self {
            source,
            certificate,
            questions,
            untaken_bytes: AtomicUsize::new(0),
            changes_bytes: AtomicUsize::new(0),
            errors: AtomicUsize::new(0),
            known: Mutex::new(None),
        }
    }

    /// Counts an error that may have gone to a stranger. Until it is taken, nothing else limits such errors.
    pub fn count_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.errors.load(Ordering::Relaxed) > 0
    }

    /// Called when a known caller has been admitted.
    pub(crate) fn forget_errors(&self) {
        // There are hardly ever any, and calls on one connection do not contend for something that they only
        // read.
        if self.has_errors() {
            self.errors.store(0, Ordering::Relaxed);
        }
    }

    /// Fails once there have been too many errors.
    pub(crate) fn check_errors(&self) -> io::Result<()> {
        if self.errors.load(Ordering::Relaxed) > ERRORS_MAX {
            return Err(io::Error::other("too many errors were answered to strangers"));
        }
        Ok(())
    }
}

/// A connection to read from and write to.
pub struct Link {
    /// Without TLS on the left, with it on the right.
    io: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    connection: Arc<Connection>,
    /// Learns whether the other end lets us in. Without TLS and with TLS 1.3, only the first read shows that.
    witness: Option<Arc<Refusal>>,
    /// The last field, so that the place is freed only after the socket has been closed.
    _place: Option<Box<dyn Any + Send + Sync>>,
}

/// Why the other end refused a client, if a certificate was at fault or TLS was missing.
pub(crate) type Refusal = Mutex<Option<TlsProblem>>;

impl Link {
    pub(crate) fn plain(stream: TcpStream, source: Option<SocketAddr>) -> Self {
        let connection = Arc::new(Connection::new(source, None));
        Self { io: Either::Left(stream), connection, witness: None, _place: None }
    }

    /// Also reads the certificate that the other end has presented, if any.
    pub(crate) fn tls(stream: TlsStream<TcpStream>, source: Option<SocketAddr>) -> Self {
        let shown = match &stream {
            TlsStream::Client(stream) => stream.get_ref().1.peer_certificates(),
            TlsStream::Server(stream) => stream.get_ref().1.peer_certificates(),
        };
        let certificate = shown.and_then(|chain| Certificate::parse(chain.first()?).ok());
        let connection = Arc::new(Connection::new(source, certificate));
        Self { io: Either::Right(Box::new(stream)), connection, witness: None, _place: None }
    }

    /// What is known about the other end.
    #[must_use]
    pub fn connection(&self) -> &Arc<Connection> {
        &self.connection
    }

    /// Holds its place among the connections for as long as it is open.
    #[must_use]
    pub fn holding(self, place: impl Any + Send + Sync) -> Self {
        Self { _place: Some(Box::new(place)), ..self }
    }

    /// Records in `refusal` how the first read ends.
    pub(crate) fn witnessed_by(mut self, refusal: Arc<Refusal>) -> Self {
        self.witness = Some(refusal);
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
        if let (Poll::Ready(read), Some(refusal)) = (&read, &self.witness) {
            *refusal.lock() = match read {
                Ok(()) if buffer.filled()[before..].starts_with(TLS_ALERT) => Some(TlsProblem {
                    sentence: "only TLS is spoken on this port; name the authority of its certificate with --ca, and write \
                               https:// in URLs"
                        .to_owned(),
                    is_about_trust: true,
                }),
                Ok(()) => None,
                Err(error) => tls_problem(error).filter(|problem| problem.is_about_trust),
            };
            self.witness = None;
        }
        read
    }
}

impl AsyncWrite for Link {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // Not checked in reads: HTTP/2 may put those off until it can write.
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
