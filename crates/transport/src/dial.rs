//! The dialling side: plain or TLS connections, and explanations for failed handshakes.

use std::error::Error;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use evenkeel_protocol::NotServed;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError as Rejected, ClientConfig, InvalidMessage};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::Service;

use crate::files::Stamp;
use crate::gathered::Gathered;
use crate::link::{Link, Refusal};
use crate::options::{OptionsError, refuse};
use crate::roles::ClusterRole;
use crate::security::Current;
use crate::tls::{ALPN_HTTP1, ALPN_HTTP2, client_config, read_authority, read_chain, read_key};

/// A host that exists accepts connections sooner than this, however long the network path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long looking up a name may take. For each lookup, the resolver waits 5 s for a dead name server before
/// it asks the next one.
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
    /// With the cluster's files as they are now. Connects only to brokers.
    Cluster(Arc<Current>),
    /// With a client's files as they are now, for one protocol.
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

    pub(crate) fn to_brokers(current: Arc<Current>) -> Self {
        Self(Tls::Cluster(current))
    }

    /// `https` or `http`.
    #[must_use]
    pub fn scheme(&self) -> &'static str {
        if matches!(self.0, Tls::Off(_)) { "http" } else { "https" }
    }

    /// A channel that connects when it is first used. The endpoint's time-out applies to the host at the
    /// address; looking up its name may take longer.
    #[must_use]
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (endpoint, dialer) = GrpcDialer::new(self, endpoint, reach);
        endpoint.connect_with_connector_lazy(dialer)
    }

    /// A channel that is already connected.
    ///
    /// # Errors
    /// If nobody answers, or the TLS handshake fails. [`tls_problem`] tells the two apart.
    pub async fn connected(&self, endpoint: &Endpoint) -> Result<Channel, tonic::transport::Error> {
        let (endpoint, dialer) = GrpcDialer::new(self, endpoint, reach);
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
        let (config, refusal) = match self.0 {
            Tls::Off(refusal) => return Ok(Link::plain(stream, source).witnessed_by(refusal)),
            Tls::Client(.., refusal) if uri.scheme_str() == Some("http") => {
                return Ok(Link::plain(stream, source).witnessed_by(refusal));
            }
            Tls::Client(tls, alpn, refusal) => (tls.config(alpn), Some(refusal)),
            Tls::Cluster(current) => (Arc::clone(&current.material().dial), None),
        };
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config).connect(name, stream).await?;
        let link = Link::tls(TlsStream::Client(stream), source);
        if let Some(refusal) = refusal {
            return Ok(link.witnessed_by(refusal));
        }
        let certificate = link.connection().certificate.as_ref();
        if certificate.and_then(|shown| shown.cluster_role()) != Some(ClusterRole::Broker) {
            return Err(io::Error::other(NotABroker(uri.authority().map_or(host, ToString::to_string))));
        }
        Ok(link)
    }
}

/// Connects to the address. Its host has `patience` to accept the connection.
async fn reach(uri: Uri, patience: Duration) -> io::Result<TcpStream> {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(patience));
    let stream = connector.call(uri).await.map_err(io::Error::other)?.into_inner();
    // Clients run on other systems, too.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(stream)
}

/// A server that the cluster's authority has certified, but that must not be mistaken for a broker.
#[derive(Debug, thiserror::Error)]
#[error(
    "the certificate of {0} does not name the role broker; issue it with `evenkeel tls issue --role broker`"
)]
struct NotABroker(String);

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
            let stream = reach(uri.clone(), CONNECT_TIMEOUT).await?;
            dialer.secure(uri, stream).await.map(TokioIo::new)
        })
    }
}

/// Dials for HTTP/2. The host at the address has `patience` to accept the connection, and as long again for
/// the TLS handshake.
struct GrpcDialer<R> {
    dialer: Dialer,
    patience: Duration,
    reach: R,
}

impl<R> GrpcDialer<R> {
    /// Also returns the endpoint, with its own time-out extended so that it never ends an attempt before this
    /// does: that time-out covers everything together.
    fn new(dialer: &Dialer, endpoint: &Endpoint, reach: R) -> (Endpoint, Self) {
        let patience = endpoint.get_connect_timeout().unwrap_or(CONNECT_TIMEOUT);
        let endpoint = endpoint.clone().connect_timeout(2 * (LOOKUP_TIMEOUT + patience));
        (endpoint, Self { dialer: dialer.clone(), patience, reach })
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

impl<R, F> Service<Uri> for GrpcDialer<R>
where
    R: Fn(Uri, Duration) -> F,
    F: Future<Output = io::Result<TcpStream>> + Send + 'static,
{
    type Response = TokioIo<Gathered<Link>>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (dialer, patience) = (self.dialer.clone(), self.patience);
        let reached = timeout(LOOKUP_TIMEOUT + patience, (self.reach)(uri.clone(), patience));
        Box::pin(async move {
            let stream = reached.await.map_err(io::Error::from)??;
            let secured = timeout(patience, dialer.secure(uri, stream)).await;
            let link = secured.map_err(io::Error::from).and_then(|link| link).map_err(NotServed)?;
            Ok(TokioIo::new(Gathered::calling(link)))
        })
    }
}

/// Why a client's TLS files cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct ClientTlsError(#[from] OptionsError);

/// A client's TLS: whom it trusts, and its own certificate if it has one. The files may be replaced;
/// connections opened later use the new contents.
#[derive(Clone)]
pub struct ClientTls(Arc<ClientFiles>);

struct ClientFiles {
    /// The flag or setting that names the authority's file.
    key: &'static str,
    authority: PathBuf,
    /// The files with its certificate and key.
    own: Option<(PathBuf, PathBuf)>,
    /// The files' state when they were last read successfully, and the configuration that resulted.
    read: Mutex<(Stamp, ClientConfig)>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

impl ClientTls {
    /// Reads PEM files: the authorities to trust, and optionally a certificate with its key.
    ///
    /// # Errors
    /// If a file cannot be read, or the key does not fit the certificate.
    pub fn load(authority: &Path, own: Option<(&Path, &Path)>) -> Result<Self, ClientTlsError> {
        Self::read("--ca", authority, own)
    }

    /// The same without a certificate of its own, for a file that a setting names.
    ///
    /// # Errors
    /// If the file contains no certificates. `key` is the name of the setting.
    pub fn trusting(key: &'static str, authority: &Path) -> Result<Self, ClientTlsError> {
        Self::read(key, authority, None)
    }

    fn read(
        key: &'static str,
        authority: &Path,
        own: Option<(&Path, &Path)>,
    ) -> Result<Self, ClientTlsError> {
        let read = Mutex::new(read_files(key, authority, own)?);
        let own = own.map(|(certificate, key)| (certificate.to_owned(), key.to_owned()));
        Ok(Self(Arc::new(ClientFiles { key, authority: authority.to_owned(), own, read })))
    }

    /// The configuration for a new connection, from the files as they are now. If they are unusable, what was
    /// read before stays in force.
    fn config(&self, alpn: &[u8]) -> Arc<ClientConfig> {
        let ClientFiles { key, authority, own, read } = &*self.0;
        let own = own.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let mut read = read.lock();
        if stamp(authority, own) != read.0 {
            match read_files(key, authority, own) {
                Ok(now) => *read = now,
                Err(error) => {
                    tracing::warn!("a changed file is not used, what was read before stays in force: {error}")
                }
            }
        }
        let mut config = read.1.clone();
        config.alpn_protocols = vec![alpn.to_vec()];
        Arc::new(config)
    }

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

fn stamp(authority: &Path, own: Option<(&Path, &Path)>) -> Stamp {
    let own = own.into_iter().flat_map(|(certificate, key)| [certificate, key]);
    Stamp::of(own.chain([authority]))
}

fn read_files(
    key: &'static str,
    authority: &Path,
    own: Option<(&Path, &Path)>,
) -> Result<(Stamp, ClientConfig), OptionsError> {
    // Taken before the files are read, so that a change made in the meantime is noticed and read later.
    let stamp = stamp(authority, own);
    let (roots, _) = read_authority(key, authority)?;
    let shown = match own {
        Some((certificate, key)) => Some((read_chain("--cert", certificate)?, read_key("--cert-key", key)?)),
        None => None,
    };
    let config = client_config(roots, shown, ALPN_HTTP2).map_err(|error| match own {
        Some((_, key)) => refuse(
            "--cert-key",
            key,
            format!("does not fit the certificate ({error})"),
            "give --cert and --cert-key files that belong together",
        ),
        None => refuse(
            key,
            authority,
            format!("cannot be used ({error})"),
            "name a PEM file with certificates of authorities",
        ),
    })?;
    Ok((stamp, config))
}

/// An explanation of a TLS error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsProblem {
    /// What is wrong, with the remedy.
    pub sentence: String,
    /// Whether a certificate is at fault or TLS is missing, rather than the way to the other end.
    pub is_about_trust: bool,
}

/// Explains a TLS failure, if the error or one of its causes is one.
#[must_use]
pub fn tls_problem(error: &(dyn Error + 'static)) -> Option<TlsProblem> {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<rustls::Error>() {
            return Some(in_words(found));
        }
        if let Some(found) = cause.downcast_ref::<NotABroker>() {
            return Some(TlsProblem { sentence: found.to_string(), is_about_trust: true });
        }
        // An io::Error does not list the error that it wraps among its sources.
        let wrapped = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = match wrapped {
            Some(wrapped) => Some(wrapped),
            None => cause.source(),
        };
    }
    None
}

pub(crate) fn classify(error: &io::Error) -> Option<TlsProblem> {
    tls_problem(error)
}

pub(crate) fn in_words(error: &rustls::Error) -> TlsProblem {
    use rustls::Error as E;
    let trust = |sentence: &str| TlsProblem { sentence: sentence.to_owned(), is_about_trust: true };
    match error {
        E::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => trust(
                "the other end says that the certificate shown to it has expired; issue a new one (`evenkeel tls issue`)",
            ),
            AlertDescription::UnknownCA => trust(
                "the other end does not trust the authority of the certificate shown to it; check whose it is",
            ),
            AlertDescription::CertificateRequired => {
                trust("the other end asks for a certificate; give one, commands take --cert and --cert-key")
            }
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRevoked
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied => trust(
                "the other end does not accept the certificate shown to it; look at it with `evenkeel tls inspect`",
            ),
            other => TlsProblem {
                sentence: format!("the other end ended the TLS handshake ({other:?})"),
                is_about_trust: false,
            },
        },
        E::InvalidCertificate(rejected) => match rejected {
            Rejected::Expired | Rejected::ExpiredContext { .. } => trust(
                "the certificate of the other end has expired; issue a new one for it (`evenkeel tls issue`)",
            ),
            Rejected::NotValidYet | Rejected::NotValidYetContext { .. } => {
                trust("the certificate of the other end is not valid yet; check the clocks")
            }
            Rejected::UnknownIssuer | Rejected::BadSignature => trust(
                "the certificate of the other end is not of an authority that is trusted here; check the authority's \
                 file (--ca, tls.ca_file)",
            ),
            Rejected::NotValidForName | Rejected::NotValidForNameContext { .. } => trust(
                "the certificate of the other end is for other names than the one that was dialled; dial one of its \
                 names or issue it for this one",
            ),
            other => trust(&format!("the certificate of the other end is not accepted ({other})")),
        },
        E::NoCertificatesPresented => trust("no certificate was presented, and this port asks for one"),
        E::InvalidMessage(InvalidMessage::InvalidContentType) => TlsProblem {
            sentence:
                "the other end does not speak TLS on this port; use http:// or no --ca, or enable TLS there"
                    .into(),
            is_about_trust: false,
        },
        other => TlsProblem { sentence: other.to_string(), is_about_trust: false },
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::tls::tests::{authority, issue, write};

    /// An endpoint whose port accepts connections and serves nobody.
    async fn endpoint(scheme: &str) -> (TcpListener, Endpoint) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        (listener, Endpoint::from_shared(url).unwrap().connect_timeout(Duration::from_secs(1)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_is_looked_up_slowly_is_waited_for_and_who_is_there_is_not() {
        let (_listener, endpoint) = endpoint("http").await;
        let reach_late = |uri, patience| async move {
            // As if a dead name server had been asked first.
            tokio::time::sleep(Duration::from_secs(5)).await;
            reach(uri, patience).await
        };
        let (endpoint, dialer) = GrpcDialer::new(&Dialer::plain(), &endpoint, reach_late);
        endpoint.connect_with_connector(dialer).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn little_waits_to_be_sent_on_a_connection_that_was_dialled() {
        let (_listener, endpoint) = endpoint("http").await;
        let stream = reach(endpoint.uri().clone(), CONNECT_TIMEOUT).await.unwrap();
        assert_eq!(socket2::SockRef::from(&stream).tcp_notsent_lowat().unwrap(), UNSENT_BYTES_MAX);
    }

    #[tokio::test]
    async fn a_server_that_speaks_only_tls_is_told_from_others() {
        let (listener, endpoint) = endpoint("http").await;
        let mut dialer = Dialer::plain();
        for (answer, speaks_only_tls) in
            [(&b"\x15\x03\x03\0\x02\x02\x32"[..], true), (b"HTTP/1.1 200", false)]
        {
            let mut link = dialer.call(endpoint.uri().clone()).await.unwrap().into_inner();
            let (mut server, _) = listener.accept().await.unwrap();
            server.write_all(answer).await.unwrap();
            link.read_exact(&mut [0; 2]).await.unwrap();
            assert_eq!(dialer.refusal().is_some(), speaks_only_tls, "{answer:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_a_connection_and_says_nothing_is_given_up_and_told_from_nobody() {
        let (_listener, endpoint) = endpoint("https").await;
        let (folder, authority) = (tempfile::tempdir().unwrap(), authority());
        let files = write(folder.path(), &issue(&authority, "a", &["localhost"], &[]), &authority);
        let dialer = ClientTls::load(&files.authority, None).unwrap().grpc();
        let began = tokio::time::Instant::now();
        let failed = dialer.connected(&endpoint).await.unwrap_err();
        assert!(began.elapsed() < LOOKUP_TIMEOUT);
        let status = tonic::Status::from_error(failed.into());
        assert!(evenkeel_protocol::could_not_connect(&status), "{status:?}");
        assert!(!evenkeel_protocol::nobody_is_there(&status), "{status:?}");
    }
}
