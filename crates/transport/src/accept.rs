//! Accepts connections: the TLS handshake, its timeout, and the certificate check on peer ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustls::ServerConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::link::Link;
use crate::metric_definitions;
use crate::tls::{Material, ReloadableMaterial, tls_problem};

/// A client that has not finished the handshake after this long is dropped.
const HANDSHAKE_MS_MAX: u64 = 5_000;
/// How much a refused connection may still send, and for how long.
const LINGER_BYTES_MAX: u64 = 64 << 10;
const LINGER_MS_MAX: u64 = 500;
/// Refused connections are logged at most this often. A metric counts them all.
const LOG_INTERVAL_S: u64 = 10;

/// What a listener is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Audience {
    GrpcClients,
    HttpClients,
    /// Brokers and gateways only.
    Peers,
}

impl Audience {
    fn config(self, material: &Material) -> &Arc<ServerConfig> {
        match self {
            Self::GrpcClients => &material.grpc,
            Self::HttpClients => &material.http,
            Self::Peers => &material.peers,
        }
    }
}

/// Why a connection was refused.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The TLS handshake failed, or the certificate is not accepted.
    #[error("TLS handshake: {0}")]
    Handshake(String),
    /// The handshake timed out.
    #[error("TLS handshake: not finished within {HANDSHAKE_MS_MAX} ms")]
    TimedOut,
    /// The cluster's CA issued the certificate, but not to a broker or gateway.
    #[error(
        "the certificate of {0} names neither a broker nor a gateway; only these may use this port: issue one with \
         `evenkeel tls issue --role broker|gateway`"
    )]
    NotAPeer(String),
}

impl AcceptError {
    fn reason(&self) -> &'static str {
        match self {
            Self::Handshake(_) => "handshake",
            Self::TimedOut => "too_slow",
            Self::NotAPeer(_) => "not_a_peer",
        }
    }
}

/// Accepts the connections of one listener. Cheap to clone.
#[derive(Clone)]
pub struct Acceptor {
    tls: Option<(Arc<ReloadableMaterial>, Audience)>,
    /// When a refusal was last logged, as seconds since `started` plus one.
    logged: Arc<AtomicU64>,
    started: Instant,
}

impl Acceptor {
    pub(crate) fn new(tls: Option<(Arc<ReloadableMaterial>, Audience)>) -> Self {
        Self { tls, logged: Arc::new(AtomicU64::new(0)), started: Instant::now() }
    }

    /// Without TLS.
    #[must_use]
    pub fn plain() -> Self {
        Self::new(None)
    }

    /// Whether connections are accepted without TLS.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.tls.is_none()
    }

    /// Performs the TLS handshake, if TLS is on, within the handshake timeout.
    ///
    /// # Errors
    /// If the peer is refused. Every refusal is counted; the log of them is rate-limited.
    pub async fn accept(&self, stream: TcpStream, source: SocketAddr) -> Result<Link, AcceptError> {
        let Some((current, audience)) = &self.tls else { return Ok(Link::plain(stream, Some(source))) };
        let accepted = handshake(&current.material(), *audience, stream, source).await;
        if let Err(error) = &accepted {
            metric_definitions::connections_refused(error.reason()).increment(1);
            self.log_refusal(source, error);
        }
        accepted
    }

    fn log_refusal(&self, source: SocketAddr, error: &AcceptError) {
        let now = self.started.elapsed().as_secs() + 1;
        let last = self.logged.load(Ordering::Relaxed);
        let due = last == 0 || now >= last + LOG_INTERVAL_S;
        if due && self.logged.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            tracing::warn!(%source, "connection refused: {error}");
        } else {
            tracing::debug!(%source, "connection refused: {error}");
        }
    }
}

/// Reads what still arrives before closing. A connection that is closed with unread bytes is reset, and the
/// peer would lose the alert that says why.
async fn linger(mut stream: TcpStream) {
    let read_on = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut (&mut stream).take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    // Whatever the outcome, the connection is closed afterwards.
    let _ = timeout(Duration::from_millis(LINGER_MS_MAX), read_on).await;
}

async fn handshake(
    material: &Material,
    audience: Audience,
    stream: TcpStream,
    source: SocketAddr,
) -> Result<Link, AcceptError> {
    let acceptor = TlsAcceptor::from(Arc::clone(audience.config(material)));
    let accepting = acceptor.accept(stream).into_fallible();
    let stream = match timeout(Duration::from_millis(HANDSHAKE_MS_MAX), accepting).await {
        Ok(Ok(stream)) => stream,
        Ok(Err((error, stream))) => {
            linger(stream).await;
            let problem = tls_problem(&error).map_or_else(|| error.to_string(), |problem| problem.sentence);
            return Err(AcceptError::Handshake(problem));
        }
        Err(_) => return Err(AcceptError::TimedOut),
    };
    let link = Link::tls(TlsStream::Server(stream), Some(source));
    if let Audience::Peers = audience {
        let certificate = link.connection().certificate.as_ref();
        if certificate.and_then(|certificate| certificate.cluster_role()).is_none() {
            let name = certificate.map(|certificate| certificate.name.clone()).unwrap_or_default();
            return Err(AcceptError::NotAPeer(name));
        }
    }
    Ok(link)
}
