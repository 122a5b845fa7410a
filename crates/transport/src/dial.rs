//! Opens plaintext or TLS connections.

use std::error::Error;
use std::future::Future;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiAddrs, GaiResolver};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::{Service, ServiceExt};

use crate::link::{Link, Refusal};
use crate::roles::ClusterRole;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP2, ClientTls, NotABroker, ReloadableMaterial, TlsProblem};
use crate::write_coalescing::WriteCoalescer;

/// A reachable host accepts a connection sooner than this, however long the network path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a DNS lookup. The resolver waits 5 s for each dead name server before it asks the next one.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How many unsent bytes the kernel accepts for a connection: enough to keep a fast link busy. By default it
/// would accept megabytes. Over a slow link, HTTP/2's keepalive pings would wait behind them and not be
/// answered in time.
pub const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Opens connections. Cheap to clone.
#[derive(Clone)]
pub struct Dialer(Tls);

#[derive(Clone)]
enum Tls {
    Off(Arc<Refusal>),
    /// With the process's current certificate. Connects only to brokers.
    Cluster(Arc<ReloadableMaterial>),
    /// With a client's current files, for one ALPN protocol.
    Client(ClientTls, &'static [u8], Arc<Refusal>),
}

impl Default for Dialer {
    fn default() -> Self {
        Self::plain()
    }
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Dialer").field(&self.scheme()).finish()
    }
}

impl Dialer {
    /// Without TLS.
    #[must_use]
    pub fn plain() -> Self {
        Self(Tls::Off(Arc::default()))
    }

    pub(crate) fn to_brokers(current: Arc<ReloadableMaterial>) -> Self {
        Self(Tls::Cluster(current))
    }

    /// `https` or `http`.
    #[must_use]
    pub fn scheme(&self) -> &'static str {
        if matches!(self.0, Tls::Off(_)) { "http" } else { "https" }
    }

    /// A channel that connects when it is first used. The endpoint's timeout applies to the host at the
    /// address; looking up its name may take longer.
    #[must_use]
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (endpoint, dialer) = GrpcDialer::new(self, endpoint, connect_tcp);
        endpoint.connect_with_connector_lazy(dialer)
    }

    /// Like [`Self::channel`], but tries the addresses of a name in a random order. It is for a client that leaves a
    /// server, to which the resolver's order would lead it back.
    #[must_use]
    pub fn channel_to_any_address(&self, endpoint: &Endpoint) -> Channel {
        let connect = |uri, connect_timeout| connect_in_order(uri, connect_timeout, Some(RandomState::new()));
        let (endpoint, dialer) = GrpcDialer::new(self, endpoint, connect);
        endpoint.connect_with_connector_lazy(dialer)
    }

    /// A channel that is already connected.
    ///
    /// # Errors
    /// If the connection or the TLS handshake fails. [`tls_problem`](crate::tls_problem) distinguishes the
    /// two.
    pub async fn connected(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        let (endpoint, dialer) = GrpcDialer::new(self, endpoint, connect_tcp);
        endpoint.connect_with_connector(dialer).await
    }

    /// Why a client's last connection was refused, if a certificate was at fault or TLS was missing. A call
    /// over it only sees that the connection ended.
    #[must_use]
    pub fn refusal(&self) -> Option<TlsProblem> {
        match &self.0 {
            Tls::Off(refusal) | Tls::Client(.., refusal) => refusal.lock().clone(),
            Tls::Cluster(_) => None,
        }
    }

    /// Performs the TLS handshake on a new connection, if TLS is wanted.
    async fn secure(self, uri: Uri, stream: TcpStream) -> io::Result<Link> {
        let source = stream.peer_addr().ok();
        let (config, name, refusal) = match self.0 {
            Tls::Off(refusal) => return Ok(Link::plain(stream, source).recording_refusal(refusal)),
            Tls::Client(.., refusal) if uri.scheme_str() == Some("http") => {
                return Ok(Link::plain(stream, source).recording_refusal(refusal));
            }
            Tls::Client(tls, alpn, refusal) => (tls.config(alpn), tls.server_name, Some(refusal)),
            Tls::Cluster(current) => (Arc::clone(&current.material().dial), None, None),
        };
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = name.map_or_else(|| ServerName::try_from(host.clone()), Ok).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        let link = Link::tls(TlsStream::Client(stream), source);
        if let Some(refusal) = refusal {
            return Ok(link.recording_refusal(refusal));
        }
        let certificate = link.connection().certificate.as_ref();
        if certificate.and_then(|shown| shown.cluster_role()) != Some(ClusterRole::Broker) {
            return Err(io::Error::other(NotABroker(uri.authority().map_or(host, ToString::to_string))));
        }
        Ok(link)
    }
}

/// Opens a TCP connection. `connect_timeout` does not cover the DNS lookup.
async fn connect_tcp(uri: Uri, connect_timeout: Duration) -> io::Result<TcpStream> {
    connect_in_order(uri, connect_timeout, None).await
}

/// Tries the addresses in the order of their hashes by `shuffle`, or else in the resolver's.
async fn connect_in_order(
    uri: Uri,
    connect_timeout: Duration,
    shuffle: Option<RandomState>,
) -> io::Result<TcpStream> {
    let resolver = GaiResolver::new().map_response(move |addresses: GaiAddrs| {
        let mut addresses: Vec<_> = addresses.collect();
        addresses.sort_by_key(|address| shuffle.as_ref().map(|shuffle| shuffle.hash_one(address)));
        addresses.into_iter()
    });
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(connect_timeout));
    let stream = connector.call(uri).await.map_err(io::Error::other)?.into_inner();
    // Clients run on other systems, too.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(stream)
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Link>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move {
            let stream = connect_tcp(uri.clone(), CONNECT_TIMEOUT).await?;
            dialer.secure(uri, stream).await.map(TokioIo::new)
        })
    }
}

/// Connects for HTTP/2. The TCP connection and the TLS handshake each get `connect_timeout`.
struct GrpcDialer<R> {
    dialer: Dialer,
    connect_timeout: Duration,
    connect_tcp: R,
}

impl<R> GrpcDialer<R> {
    /// Also returns the endpoint, with its own timeout extended so that it never ends an attempt before this
    /// does: that timeout covers everything together.
    fn new(dialer: &Dialer, endpoint: &Endpoint, connect_tcp: R) -> (Endpoint, Self) {
        let connect_timeout = endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT);
        let endpoint = endpoint.clone().connect_timeout(2 * (LOOKUP_TIMEOUT + connect_timeout));
        (endpoint, Self { dialer: dialer.clone(), connect_timeout, connect_tcp })
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl<R, F> Service<Uri> for GrpcDialer<R>
where
    R: Fn(Uri, Duration) -> F,
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    type Response = TokioIo<WriteCoalescer<Link>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (dialer, connect_timeout) = (self.dialer.clone(), self.connect_timeout);
        let connected =
            timeout(LOOKUP_TIMEOUT + connect_timeout, (self.connect_tcp)(uri.clone(), connect_timeout));
        Box::pin(async move {
            let stream = connected.await.map_err(io::Error::from)??;
            let secured = timeout(connect_timeout, dialer.secure(uri, stream)).await;
            let link = secured.map_err(io::Error::from).and_then(|link| link)?;
            Ok(TokioIo::new(WriteCoalescer::client(link)))
        })
    }
}

impl ClientTls {
    /// For gRPC.
    #[must_use]
    pub fn grpc(&self) -> Dialer {
        Dialer(Tls::Client(self.clone(), ALPN_HTTP2, Arc::default()))
    }

    /// For HTTP/1.
    #[must_use]
    pub fn http(&self) -> Dialer {
        Dialer(Tls::Client(self.clone(), ALPN_HTTP1, Arc::default()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::tls::testing::{ca, issue, write};

    /// An endpoint whose port accepts connections and serves nobody.
    async fn endpoint(scheme: &str) -> (TcpListener, Endpoint) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        (listener, Endpoint::from_shared(url).unwrap().connect_timeout(Duration::from_secs(1)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_outlasts_the_connect_timeout() {
        let (_listener, endpoint) = endpoint("http").await;
        let connect_late = |uri, connect_timeout| async move {
            // As if a dead name server had been asked first.
            tokio::time::sleep(Duration::from_secs(5)).await;
            connect_tcp(uri, connect_timeout).await
        };
        let (endpoint, dialer) = GrpcDialer::new(&Dialer::plain(), &endpoint, connect_late);
        endpoint.connect_with_connector(dialer).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn outgoing_connections_limit_unsent_bytes() {
        let (_listener, endpoint) = endpoint("http").await;
        let stream = connect_tcp(endpoint.uri().clone(), CONNECT_TIMEOUT).await.unwrap();
        assert_eq!(socket2::SockRef::from(&stream).tcp_notsent_lowat().unwrap(), UNSENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_tls_only_server_is_detected() {
        let (listener, endpoint) = endpoint("http").await;
        let mut dialer = Dialer::plain();
        for (response, speaks_only_tls) in
            [(&b"\x15\x03\x03\0\x02\x02\x32"[..], true), (b"HTTP/1.1 200", false)]
        {
            let mut link = dialer.call(endpoint.uri().clone()).await.unwrap().into_inner();
            let (mut server, _) = listener.accept().await.unwrap();
            server.write_all(response).await.unwrap();
            link.read_exact(&mut [0; 2]).await.unwrap();
            assert_eq!(dialer.refusal().is_some(), speaks_only_tls, "{response:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_server_times_out() {
        let (_listener, endpoint) = endpoint("https").await;
        let (dir, ca) = (tempfile::tempdir().unwrap(), ca());
        let files = write(dir.path(), &issue(&ca, "a", &["localhost"], &[]), &ca);
        let dialer = ClientTls::load(&files.ca, None).unwrap().grpc();
        let began = tokio::time::Instant::now();
        let failed = dialer.connected(&endpoint).await.unwrap_err();
        assert!(began.elapsed() < LOOKUP_TIMEOUT);
        let status = tonic::Status::from_error(failed.into());
        assert!(evenkeel_protocol::could_not_connect(&status), "{status:?}");
    }
}
