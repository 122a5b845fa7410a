//! Shows certificates without trusting them, from a file or as presented by a server.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::material::{Chain, provider, read_ca, read_chain};
use super::problem::explain;
use crate::options::OptionsError;

/// Covers connecting and the handshake together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// An unverified certificate chain, leaf first.
#[derive(Clone, Debug)]
pub struct CertificateChain {
    chain: Chain,
    /// The host that was asked for, if a server presented them.
    host: Option<String>,
}

/// Accepts any certificate. The connection carries no data.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

impl CertificateChain {
    /// The certificates in a PEM file.
    ///
    /// # Errors
    /// If it contains none.
    pub fn from_file(path: &Path) -> Result<Self, OptionsError> {
        Ok(Self { chain: read_chain("FILE", path)?, host: None })
    }

    /// The certificates that a server presents.
    ///
    /// # Errors
    /// If nobody responds in time, or the server does not speak TLS.
    pub async fn from_server(host: &str, port: u16) -> io::Result<Self> {
        Self::from_server_named(host, port, host).await
    }

    /// The same, for a server whose certificate has `server_name` instead of `host`.
    ///
    /// # Errors
    /// As [`Self::from_server`].
    pub async fn from_server_named(host: &str, port: u16, server_name: &str) -> io::Result<Self> {
        let provider = provider();
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)))
            .with_no_client_auth();
        let name = ServerName::try_from(server_name.to_owned()).map_err(io::Error::other)?;
        let fetch = async {
            let stream = TcpStream::connect((host, port)).await?;
            let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            Ok::<Chain, io::Error>(chain.iter().map(|shown| shown.clone().into_owned()).collect())
        };
        let fetched = timeout(FETCH_TIMEOUT, fetch).await;
        let chain = fetched.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
        Ok(Self { chain, host: Some(server_name.to_owned()) })
    }

    /// Each certificate in DER, leaf first.
    pub fn certificates(&self) -> impl Iterator<Item = &[u8]> {
        self.chain.iter().map(AsRef::as_ref)
    }

    /// Whether a server presented them as its own.
    #[must_use]
    pub fn is_from_server(&self) -> bool {
        self.host.is_some()
    }

    /// Why the chain fails verification against this CA now. `None` if it passes.
    ///
    /// # Errors
    /// If the CA's file cannot be used.
    pub fn verification_error(&self, ca: &Path) -> Result<Option<String>, OptionsError> {
        let (roots, _) = read_ca("--ca", ca)?;
        let Some((own, intermediates)) = self.chain.split_first() else {
            return Ok(Some("no certificate".into()));
        };
        let invalid = |error: &dyn std::fmt::Display| {
            crate::options::refuse("--ca", ca, error.to_string(), "name the CA's certificate")
        };
        let now = UnixTime::now();
        let verified = match self.host.as_ref().and_then(|host| ServerName::try_from(host.as_str()).ok()) {
            Some(name) => WebPkiServerVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(|error| invalid(&error))?
                .verify_server_cert(own, intermediates, &name, &[], now)
                .map(drop),
            None => WebPkiClientVerifier::builder_with_provider(roots, provider())
                .build()
                .map_err(|error| invalid(&error))?
                .verify_client_cert(own, intermediates, now)
                .map(drop),
        };
        Ok(verified.err().map(|error| explain(&error).sentence))
    }
}
