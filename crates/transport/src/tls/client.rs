//! A client's TLS files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use super::material::{ALPN_HTTP2, client_config, read_ca, read_chain, read_key};
use crate::files::Fingerprint;
use crate::options::{OptionsError, refuse};

/// Why a client's TLS files cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct ClientTlsError(#[from] OptionsError);

/// A client's TLS configuration: the CAs that it trusts, and optionally its own certificate. The files may be
/// replaced; later connections use the new contents.
#[derive(Clone)]
pub struct ClientTls {
    files: Arc<ClientFiles>,
    /// What servers' certificates must be valid for, instead of the host connected to.
    pub(crate) server_name: Option<ServerName<'static>>,
}

struct ClientFiles {
    /// The flag or setting that names the CA's file.
    key: &'static str,
    ca: PathBuf,
    /// The files with its certificate and key.
    own: Option<(PathBuf, PathBuf)>,
    /// The files' state when they were last read successfully, and the configuration that resulted.
    read: Mutex<(Fingerprint, ClientConfig)>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientTls")
    }
}

impl ClientTls {
    /// Reads PEM files: the CAs to trust, and optionally a certificate with its key.
    ///
    /// # Errors
    /// If a file cannot be read, or the key does not fit the certificate.
    pub fn load(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Self, ClientTlsError> {
        Self::read("--ca", ca, own)
    }

    /// The same without a certificate of its own, for a file that a setting names.
    ///
    /// # Errors
    /// If the file contains no certificates. `key` is the name of the setting.
    pub fn trusting(key: &'static str, ca: &Path) -> Result<Self, ClientTlsError> {
        Self::read(key, ca, None)
    }

    fn read(key: &'static str, ca: &Path, own: Option<(&Path, &Path)>) -> Result<Self, ClientTlsError> {
        let read = Mutex::new(read_files(key, ca, own)?);
        let own = own.map(|(certificate, key)| (certificate.to_owned(), key.to_owned()));
        Ok(Self { files: Arc::new(ClientFiles { key, ca: ca.to_owned(), own, read }), server_name: None })
    }

    /// Expects this name in servers' certificates instead of the host connected to, as through a tunnel.
    ///
    /// # Errors
    /// If `name` is neither a host name nor an IP address.
    pub fn with_server_name(self, name: &str) -> Result<Self, ClientTlsError> {
        let parsed = ServerName::try_from(name.to_owned()).map_err(|_| {
            let remedy = "give a name from the gateway's certificate, without a port";
            refuse("--tls-server-name", name, "is neither a host name nor an IP address", remedy)
        })?;
        Ok(Self { server_name: Some(parsed), ..self })
    }

    /// The configuration for a new connection. Reloads changed files; if they are invalid, the previous
    /// configuration stays.
    pub(crate) fn config(&self, alpn: &[u8]) -> Arc<ClientConfig> {
        let ClientFiles { key, ca, own, read } = &*self.files;
        let own = own.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        let mut read = read.lock();
        if fingerprint(ca, own) != read.0 {
            match read_files(key, ca, own) {
                Ok(now) => *read = now,
                Err(error) => {
                    tracing::warn!("a changed file is ignored, its previous contents stay in use: {error}")
                }
            }
        }
        let mut config = read.1.clone();
        config.alpn_protocols = vec![alpn.to_vec()];
        Arc::new(config)
    }
}

fn fingerprint(ca: &Path, own: Option<(&Path, &Path)>) -> Fingerprint {
    let own = own.into_iter().flat_map(|(certificate, key)| [certificate, key]);
    Fingerprint::of(own.chain([ca]))
}

fn read_files(
    key: &'static str,
    ca: &Path,
    own: Option<(&Path, &Path)>,
) -> Result<(Fingerprint, ClientConfig), OptionsError> {
    // Taken before the files are read, so that a change made in the meantime is noticed and read later.
    let fingerprint = fingerprint(ca, own);
    let (roots, _) = read_ca(key, ca)?;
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
        None => refuse(key, ca, format!("cannot be used ({error})"), "name a PEM file with CA certificates"),
    })?;
    Ok((fingerprint, config))
}
