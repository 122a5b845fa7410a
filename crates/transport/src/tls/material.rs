//! Loads certificates and keys into rustls configurations.
//!
//! A listener that takes client certificates resumes no session, so every connection proves its identity again. The others
//! issue tickets, because a proxy such as nginx needs a new connection for each cancelled call, and cannot keep up with full
//! handshakes. A ticket's key belongs to one [`Material`], so replaced files take effect with the next connection.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, ProducesTickets, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::certificate::Certificate;
use super::trust::Trust;
use crate::files::{read_public, read_secret};
use crate::options::{Checked, OptionsError, TlsFiles, refuse};
use crate::roles::ClusterRole;

pub(crate) const ALPN_HTTP2: &[u8] = b"h2";
pub(crate) const ALPN_HTTP1: &[u8] = b"http/1.1";

/// The cryptography for all connections: ring.
#[must_use]
#[allow(deprecated, reason = "the workspace's Cargo.toml says why we keep ring")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

#[allow(deprecated, reason = "the workspace's Cargo.toml says why we keep ring")]
fn ticketer() -> Result<Arc<dyn ProducesTickets>, rustls::Error> {
    rustls::crypto::ring::Ticketer::new()
}

/// Everything derived from the TLS files, all read at the same moment.
pub(crate) struct Material {
    /// For gRPC clients of a gateway.
    pub(crate) grpc: Arc<ServerConfig>,
    /// For HTTP clients.
    pub(crate) http: Arc<ServerConfig>,
    /// For processes of the cluster: connections without a certificate are refused.
    pub(crate) peers: Arc<ServerConfig>,
    /// For connections to brokers.
    pub(crate) dial: Arc<ClientConfig>,
    pub(crate) own: Certificate,
    pub(crate) trust: Trust,
    /// When the first of the CA's certificates expires.
    pub(crate) ca_not_after: SystemTime,
}

/// The last [`Material`] that was loaded successfully.
pub(crate) struct ReloadableMaterial(RwLock<Arc<Material>>);

impl ReloadableMaterial {
    pub(crate) fn new(material: Material) -> Self {
        Self(RwLock::new(Arc::new(material)))
    }

    pub(crate) fn material(&self) -> Arc<Material> {
        Arc::clone(&self.0.read())
    }

    pub(crate) fn replace(&self, material: Material) {
        *self.0.write() = Arc::new(material);
    }
}

/// A leaf certificate, followed by its intermediates.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

pub(crate) fn read_chain(key: &'static str, path: &Path) -> Result<Chain, OptionsError> {
    let remedy = "name a readable PEM file with certificates";
    let text = read_public(path).map_err(|error| refuse(key, path, error.problem, remedy))?;
    // Files that were joined may each have begun with a byte order mark.
    let text = text.replace('\u{feff}', "");
    let chain: Result<Chain, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(refuse(key, path, "holds no certificate", remedy)),
        Err(error) => Err(refuse(key, path, format!("is not PEM: {error}"), remedy)),
    }
}

pub(crate) fn read_key(key: &'static str, path: &Path) -> Result<PrivateKeyDer<'static>, OptionsError> {
    let remedy = "name a PEM file with one private key, readable by this process and not by everybody";
    let bytes = read_secret(path).map_err(|error| refuse(key, path, error.problem, remedy))?;
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|_| refuse(key, path, "holds no private key", remedy))
}

pub(crate) fn read_ca(key: &'static str, path: &Path) -> Result<(Arc<RootCertStore>, Chain), OptionsError> {
    let certificates = read_chain(key, path)?;
    let mut roots = RootCertStore::empty();
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| {
            refuse(key, path, format!("holds what cannot be trusted: {error}"), "name the CA's certificate")
        })?;
    }
    Ok((Arc::new(roots), certificates))
}

/// A client configuration that trusts these roots, with or without a certificate of its own.
pub(crate) fn client_config(
    roots: Arc<RootCertStore>,
    own: Option<(Chain, PrivateKeyDer<'static>)>,
    alpn: &[u8],
) -> Result<ClientConfig, rustls::Error> {
    let trusting = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match own {
        Some((chain, key)) => trusting.with_client_auth_cert(chain, key)?,
        None => trusting.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

fn server_config(
    verifier: Option<Arc<dyn ClientCertVerifier>>,
    chain: &Chain,
    key: &PrivateKeyDer<'static>,
    alpn: &[u8],
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let may_resume = verifier.is_none();
    let versions = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    let verified =
        versions.with_client_cert_verifier(verifier.unwrap_or_else(WebPkiClientVerifier::no_client_auth));
    let mut config = verified.with_single_cert(chain.clone(), key.clone_key())?;
    config.alpn_protocols = vec![alpn.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    if may_resume {
        config.ticketer = ticketer()?;
    } else {
        config.send_tls13_tickets = 0;
    }
    Ok(Arc::new(config))
}

/// Whether the certificate is valid for this host name.
fn is_for_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(parsed), Ok(name)) = (ParsedCertificate::try_from(certificate), ServerName::try_from(host))
    else {
        return false;
    };
    rustls::client::verify_server_name(&parsed, &name).is_ok()
}

impl Material {
    /// Reads all files and checks that they fit together and that peers will accept the certificate.
    pub(crate) fn load(files: &TlsFiles, role: ClusterRole, options: &Checked) -> Result<Self, OptionsError> {
        let chain = read_chain("tls.certificate_file", &files.certificate)?;
        let key = read_key("tls.key_file", &files.key)?;
        let (roots, ca) = read_ca("tls.ca_file", &files.ca)?;

        let bad_certificate = |problem: String, remedy: String| {
            refuse("tls.certificate_file", &files.certificate, problem, remedy)
        };
        let own = Certificate::parse(&chain[0])
            .map_err(|error| bad_certificate(error.to_string(), "issue it again".into()))?;
        let verifier = |optional: bool| {
            let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
            let builder = if optional { builder.allow_unauthenticated() } else { builder };
            builder.build().map_err(|error| {
                let remedy = "name the CA's certificate";
                refuse("tls.ca_file", &files.ca, error.to_string(), remedy)
            })
        };
        let peers_verifier = verifier(false)?;
        peers_verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now()).map_err(|error| {
            let remedy = format!(
                "issue one from the CA of tls.ca_file, valid now, for servers and clients: `evenkeel tls issue`; \
                 `evenkeel tls inspect {}` shows this one",
                files.certificate.display()
            );
            bad_certificate(format!("no peer would accept it ({error})"), remedy)
        })?;
        let fits = own.cluster_role().is_some_and(|named| named == role || named == ClusterRole::Broker);
        if !fits {
            let (name, uri) = (role.name(), crate::role_uri(role.name()));
            let problem = format!("does not say that it is for a {name}");
            let remedy = format!(
                "issue one with `evenkeel tls issue --role {name}`, that is with the alternative name {uri}"
            );
            return Err(bad_certificate(problem, remedy));
        }
        // Open connections would go on, but no new one could be made.
        if let Some(host) = options.advertised_host.as_ref().filter(|host| !is_for_host(&chain[0], host)) {
            let problem =
                format!("is not for {host}, the address of this {} in cluster.brokers", role.name());
            let remedy = format!("issue one for all its names: `evenkeel tls issue --host {host}`");
            return Err(bad_certificate(problem, remedy));
        }

        let clients_verifier = options.client_certificates.then(|| verifier(true)).transpose()?;
        let invalid = |error: rustls::Error| {
            let remedy = "set tls.certificate_file and tls.key_file to files that belong together";
            refuse("tls.key_file", &files.key, format!("does not fit the certificate ({error})"), remedy)
        };
        let expiries = ca.iter().filter_map(|der| Some(Certificate::parse(der).ok()?.not_after));
        Ok(Self {
            trust: Trust::of(&chain, &ca, &provider()),
            grpc: server_config(clients_verifier.clone(), &chain, &key, ALPN_HTTP2).map_err(invalid)?,
            http: server_config(clients_verifier, &chain, &key, ALPN_HTTP1).map_err(invalid)?,
            peers: server_config(Some(peers_verifier), &chain, &key, ALPN_HTTP2).map_err(invalid)?,
            dial: Arc::new(client_config(roots, Some((chain, key)), ALPN_HTTP2).map_err(invalid)?),
            ca_not_after: expiries.min().unwrap_or(own.not_after),
            own,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustls::{ClientConnection, Connection, HandshakeKind, ServerConnection};

    use super::*;
    use crate::tls::testing::{Ca, Issued, ca, issue, params, sign, write};

    fn load(files: &TlsFiles, role: ClusterRole) -> Result<Material, OptionsError> {
        Material::load(files, role, &Checked { client_certificates: true, ..Checked::default() })
    }

    fn problem(files: &TlsFiles, role: ClusterRole) -> String {
        load(files, role).map(|_| ()).unwrap_err().to_string()
    }

    /// Connects in memory, and reads what the server sends after the handshake.
    fn handshake(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> HandshakeKind {
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut sender = Connection::from(ClientConnection::new(Arc::clone(client), name).unwrap());
        let mut receiver = Connection::from(ServerConnection::new(Arc::clone(server)).unwrap());
        while sender.wants_write() {
            let mut bytes = Vec::new();
            while sender.wants_write() {
                sender.write_tls(&mut bytes).unwrap();
            }
            let mut unread = bytes.as_slice();
            while !unread.is_empty() {
                receiver.read_tls(&mut unread).unwrap();
                receiver.process_new_packets().unwrap();
            }
            std::mem::swap(&mut sender, &mut receiver);
        }
        sender.handshake_kind().unwrap()
    }

    #[test]
    fn sessions_resume_only_without_client_certificates_and_until_a_reload() {
        let dir = tempfile::tempdir().unwrap();
        let ours = ca();
        let files = write(dir.path(), &issue(&ours, "b", &["127.0.0.1"], &["broker"]), &ours);
        let with_tokens = || Material::load(&files, ClusterRole::Broker, &Checked::default()).unwrap();
        let first = with_tokens();
        let mut client = ClientConfig::clone(&first.dial);
        client.resumption = rustls::client::Resumption::default();
        let client = Arc::new(client);
        let resumes = |server: &Arc<ServerConfig>| handshake(&client, server) == HandshakeKind::Resumed;

        assert_eq!([resumes(&first.grpc), resumes(&first.grpc)], [false, true]);
        assert!(!resumes(&with_tokens().grpc));
        for server in [&first.peers, &load(&files, ClusterRole::Broker).unwrap().grpc] {
            assert_eq!([resumes(server), resumes(server)], [false, false]);
        }
    }

    #[test]
    fn mismatched_files_are_named_with_the_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, theirs) = (ca(), ca());
        let broker = issue(&ours, "broker-0", &["127.0.0.1"], &["broker"]);
        let files = write(dir.path(), &broker, &ours);
        let material = load(&files, ClusterRole::Broker).map_err(|e| e.to_string()).unwrap();
        assert_eq!(material.own.name, "broker-0");
        assert!(material.ca_not_after > SystemTime::now());
        // A gateway may use a broker's certificate, but not the other way round.
        assert!(load(&files, ClusterRole::Gateway).is_ok());

        let write = |issued: &Issued, ca: &Ca| write(dir.path(), issued, ca);
        let gateway = issue(&ours, "gateway", &["127.0.0.1"], &["gateway"]);
        let message = problem(&write(&gateway, &ours), ClusterRole::Broker);
        assert!(
            message.contains("not say that it is for a broker")
                && message.contains("tls issue --role broker"),
            "{message}"
        );

        let message = problem(&write(&broker, &theirs), ClusterRole::Broker);
        assert!(
            message.starts_with("tls.certificate_file = ") && message.contains("no peer would accept it"),
            "{message}"
        );

        let mut expired = params("broker-0", &["127.0.0.1"], &["broker"]);
        expired.not_before = rcgen::date_time_ymd(2000, 1, 1);
        expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let message = problem(&write(&sign(&ours, &expired), &ours), ClusterRole::Broker);
        assert!(message.contains("xpired") && message.contains("evenkeel tls issue"), "{message}");

        let other_key = Issued { key: gateway.key, ..issue(&ours, "broker-0", &[], &["broker"]) };
        let message = problem(&write(&other_key, &ours), ClusterRole::Broker);
        assert!(message.starts_with("tls.key_file = ") && message.contains("does not fit"), "{message}");

        let files = write(&broker, &ours);
        std::fs::write(&files.key, "nonsense that is secret").unwrap();
        let message = problem(&files, ClusterRole::Broker);
        assert!(message.contains("holds no private key") && !message.contains("nonsense"), "{message}");
        std::fs::write(&files.ca, "").unwrap();
        let files = write(&broker, &ours);
        std::fs::set_permissions(&files.key, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(problem(&files, ClusterRole::Broker).contains("chmod 600"));
        std::fs::remove_file(&files.certificate).unwrap();
        assert!(problem(&files, ClusterRole::Broker).contains("No such file"));
    }

    #[test]
    fn the_certificate_must_cover_the_advertised_host() {
        let dir = tempfile::tempdir().unwrap();
        let ca = ca();
        let names = ["broker-0.example.net", "10.0.0.1", "::1", "*.pods.example.net"];
        let files = write(dir.path(), &issue(&ca, "broker-0", &names, &["broker"]), &ca);
        let load = |host| {
            Material::load(&files, ClusterRole::Broker, &Checked::default().with_advertised_host(host))
        };
        for host in
            ["broker-0.example.net", "Broker-0.example.net", "10.0.0.1", "[::1]", "a.pods.example.net"]
        {
            assert!(load(host).is_ok(), "{host}");
        }
        for host in ["broker-1.example.net", "broker-0", "10.0.0.2", "a b"] {
            let message = load(host).map(|_| ()).unwrap_err().to_string();
            assert!(message.contains(&format!("is not for {host}, the address of this broker")), "{message}");
            assert!(message.contains(&format!("tls issue --host {host}")), "{message}");
        }
    }
}
