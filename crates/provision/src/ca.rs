//! A cluster's certificate authority (CA): a directory of files, created and used by `evenkeel tls`.
//!
//! Keys never leave the directory, and only their owner can read them. Each file is replaced by a rename, the
//! key first and the certificate last, so that a process that reloads in between keeps its old pair.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_admin::atomic_file::{self, Mode};
use evenkeel_input::{read_text, shell_word};
use evenkeel_transport::{Certificate, CertificateChain, role_uri};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};

use crate::error::Error;

const CA_CERTIFICATE: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const CA_VALID_FOR: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Tolerated clock skew: a new certificate is valid from this long ago.
const BACKDATED: Duration = Duration::from_secs(300);
/// Size limit of the CA's certificate and key.
const PEM_BYTES_MAX: u64 = 1 << 20;
/// Longer names do not fit into a common name.
const NAME_BYTES_MAX: usize = 64;

/// A certificate to issue.
#[derive(Clone, Debug)]
pub struct CertificateSpec<'a> {
    /// Also the name of its files.
    pub name: &'a str,
    /// Host names and addresses of the holder; empty for a client certificate.
    pub hosts: &'a [String],
    pub roles: &'a [&'static str],
    pub valid_for: Duration,
}

/// A CA in a directory.
#[derive(Clone, Debug)]
pub struct Ca<'a> {
    directory: &'a Path,
}

impl<'a> Ca<'a> {
    /// Creates a CA. Fails without changes if the directory already has one.
    pub fn create(directory: &'a Path, name: &str) -> Result<Self, Error> {
        let this = Self { directory };
        std::fs::create_dir_all(directory).map_err(|error| this.failed(directory, &error))?;
        for file in [CA_CERTIFICATE, CA_KEY] {
            if directory.join(file).exists() {
                let file = directory.join(file);
                let directory = shell_word(directory.as_os_str().as_encoded_bytes());
                return Err(Error::Invalid(format!(
                    "{}: there is a CA already; issue certificates from it with `evenkeel tls issue {directory}`, or \
                     name another directory",
                    file.display()
                )));
            }
        }
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = common_name(name);
        set_validity(&mut params, CA_VALID_FOR);
        let key = KeyPair::generate().map_err(|error| internal(&error))?;
        let pem = key.serialize_pem();
        let certificate = CertifiedIssuer::self_signed(params, key).map_err(|error| internal(&error))?.pem();
        // Of two commands that have found no CA, only one gets past this.
        let key_file = directory.join(CA_KEY);
        atomic_file::create(&key_file, pem.as_bytes(), Mode::PRIVATE)
            .map_err(|error| this.failed(&key_file, &error))?;
        this.write(CA_CERTIFICATE, &certificate, 0o644)?;
        Ok(this)
    }

    /// The CA in this directory.
    pub fn open(directory: &'a Path) -> Self {
        Self { directory }
    }

    /// The paths of a certificate and its key.
    pub fn files(&self, name: &str) -> [PathBuf; 2] {
        [self.directory.join(format!("{name}.crt")), self.directory.join(format!("{name}.key"))]
    }

    /// Names and addresses in the existing certificate; none if there is no readable one.
    pub fn hosts(&self, name: &str) -> Vec<String> {
        let [file, _] = self.files(name);
        first_certificate(&file).map_or_else(Vec::new, |certificate| certificate.hosts())
    }

    /// Issues a certificate with a new key. An existing one is replaced only on request, and only if all its
    /// host names are kept: processes reload it at once, and clients that use a dropped name could no longer
    /// connect.
    pub fn issue(&self, spec: &CertificateSpec<'_>, replace: bool) -> Result<PathBuf, Error> {
        let CertificateSpec { name, hosts, roles, valid_for } = spec;
        check_name(name)?;
        // Two commands at once could leave the key of one beside the certificate of the other.
        let ca_certificate = self.directory.join(CA_CERTIFICATE);
        let _lock =
            atomic_file::lock(&ca_certificate).map_err(|error| self.failed(&ca_certificate, &error))?;
        let [certificate_file, key_file] = self.files(name);
        if !replace && (certificate_file.exists() || key_file.exists()) {
            return Err(Error::Invalid(format!(
                "{}: already exists; renew it with --replace, or give another name",
                certificate_file.display()
            )));
        }
        let issuer = self.issuer()?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        for host in *hosts {
            params.subject_alt_names.push(host_name(host)?);
        }
        let is_left_out =
            |host: &String| host_name(host).is_ok_and(|name| !params.subject_alt_names.contains(&name));
        let left_out: Vec<String> = self.hosts(name).into_iter().filter(is_left_out).collect();
        if !left_out.is_empty() {
            return Err(Error::Invalid(format!(
                "{}: is for {} too; omit --host to keep all names, or remove that file first to drop some",
                certificate_file.display(),
                left_out.join(", ")
            )));
        }
        for role in *roles {
            let uri = role_uri(role).try_into().map_err(|error| internal(&error))?;
            params.subject_alt_names.push(SanType::URI(uri));
        }
        set_validity(&mut params, *valid_for);
        let key = KeyPair::generate().map_err(|error| internal(&error))?;
        let certificate = params.signed_by(&key, &issuer).map_err(|error| internal(&error))?;
        self.write(&format!("{name}.key"), &key.serialize_pem(), 0o600)?;
        self.write(&format!("{name}.crt"), &certificate.pem(), 0o644)?;
        Ok(certificate_file)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Error> {
        let read = |file: &str| {
            let path = self.directory.join(file);
            read_text(&path, PEM_BYTES_MAX).map_err(|error| {
                let directory = shell_word(self.directory.as_os_str().as_encoded_bytes());
                Error::Invalid(format!(
                    "{}: {error}; name the directory of a CA, `evenkeel tls init {directory}` creates one",
                    path.display()
                ))
            })
        };
        let certificate = read(CA_CERTIFICATE)?;
        let key = read(CA_KEY)?;
        let unusable = |file: &str, error: &dyn std::fmt::Display| {
            Error::Invalid(format!(
                "{}: {error}; restore it from a copy",
                self.directory.join(file).display()
            ))
        };
        if is_foreign_key(&key, &self.directory.join(CA_CERTIFICATE)) {
            return Err(Error::Invalid(format!(
                "{}: is not the key of ca.crt, so one of the two is from before a new CA; fetch the current key, or undo the revert of ca.crt",
                self.directory.join(CA_KEY).display()
            )));
        }
        let key = KeyPair::from_pem(&key).map_err(|error| unusable(CA_KEY, &error))?;
        Issuer::from_ca_cert_pem(&certificate, key).map_err(|error| unusable(CA_CERTIFICATE, &error))
    }

    /// Writes a file atomically.
    fn write(&self, name: &str, text: &str, mode: u32) -> Result<(), Error> {
        let path = self.directory.join(name);
        atomic_file::replace(&path, text.as_bytes(), Mode::Masked(mode))
            .map_err(|error| self.failed(&path, &error))
    }

    fn failed(&self, path: &Path, error: &std::io::Error) -> Error {
        Error::Invalid(format!("{}: {error}; name a directory that can be written", path.display()))
    }
}

/// The first certificate of a file, which is its holder's own. `None` if it cannot be read.
pub(crate) fn first_certificate(file: &Path) -> Option<Certificate> {
    Certificate::parse(CertificateChain::from_file(file).ok()?.certificates().next()?).ok()
}

/// Whether a key, in PEM, is known to belong to no certificate in the file. That happens when keys and certificates are
/// kept in different places.
pub(crate) fn is_foreign_key(key: &str, certificates: &Path) -> bool {
    let (Ok(key), Ok(chain)) = (KeyPair::from_pem(key), CertificateChain::from_file(certificates)) else {
        return false;
    };
    let public = key.public_key_raw();
    !chain.certificates().any(|der| der.windows(public.len()).any(|part| part == public))
}

/// Parses how long a certificate is to be valid.
pub fn parse_validity(text: &str) -> Result<Duration, String> {
    let given = evenkeel_input::parse_duration(text).map_err(|error| error.to_string())?;
    match (Duration::from_secs(1)..=CA_VALID_FOR).contains(&given) {
        true => Ok(given),
        false => Err("give a second to ten years, such as 90d".into()),
    }
}

fn check_name(name: &str) -> Result<(), Error> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_file_name = !name.is_empty() && !name.starts_with('.') && name.chars().all(allowed);
    if !is_file_name || name.len() > NAME_BYTES_MAX || name == "ca" {
        return Err(Error::Invalid(format!(
            "{name:?}: not a name for a certificate; use 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.', and not ca"
        )));
    }
    Ok(())
}

fn host_name(host: &str) -> Result<SanType, Error> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.*".contains(c);
    let name = host.to_owned().try_into().ok().filter(|_| !host.is_empty() && host.chars().all(allowed));
    name.map(SanType::DnsName).ok_or_else(|| {
        Error::Invalid(format!("{host:?}: not a host; write a name or an address, without a port"))
    })
}

fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

fn set_validity(params: &mut CertificateParams, valid_for: Duration) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(BACKDATED);
    params.not_after = epoch + now + valid_for;
}

fn internal(error: &dyn std::fmt::Display) -> Error {
    Error::Crypto(format!("making a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn spec<'a>(name: &'a str, hosts: &'a [String]) -> CertificateSpec<'a> {
        CertificateSpec { name, hosts, roles: &["broker"], valid_for: Duration::from_secs(3600) }
    }

    #[test]
    fn issued_certificate_is_trusted_and_its_key_private() {
        let directory = tempfile::tempdir().unwrap();
        let ca = Ca::create(directory.path(), "ours").unwrap();
        let hosts = ["127.0.0.1".to_owned(), "a.example.net".to_owned()];
        let file = ca.issue(&spec("broker-0", &hosts), false).unwrap();
        let shown = CertificateChain::from_file(&file).unwrap();
        assert_eq!(shown.verification_error(&directory.path().join("ca.crt")).unwrap(), None);
        let certificate = Certificate::parse(shown.certificates().next().unwrap()).unwrap();
        assert_eq!((certificate.name.as_str(), certificate.issuer.as_str()), ("broker-0", "CN=ours"));
        assert_eq!(certificate.dns_names, ["a.example.net"]);
        for key in ["ca.key", "broker-0.key"] {
            let mode = std::fs::metadata(directory.path().join(key)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{key}");
        }
        assert!(!ca.issue(&spec("broker-0", &hosts), false).unwrap_err().to_string().is_empty());
        let before = std::fs::read(&file).unwrap();
        ca.issue(&spec("broker-0", &hosts), true).unwrap();
        let renewed = std::fs::read(&file).unwrap();
        assert_ne!(before, renewed);

        // With a name missing, some client could no longer connect.
        for (left, gone) in [(&hosts[..1], "a.example.net"), (&hosts[1..], "127.0.0.1")] {
            let error = ca.issue(&spec("broker-0", left), true).unwrap_err();
            assert!(
                matches!(error, Error::Invalid(_))
                    && error.to_string().contains(&format!("is for {gone} too")),
                "{error}"
            );
        }
        assert_eq!(renewed, std::fs::read(&file).unwrap());
        assert_eq!(ca.hosts("broker-0"), ["a.example.net", "127.0.0.1"]);
        std::fs::write(&file, "half a certificate").unwrap();
        ca.issue(&spec("broker-0", &hosts[..1]), true).unwrap();
        assert_eq!(ca.hosts("broker-0"), ["127.0.0.1"]);
        let again = Ca::create(directory.path(), "ours").unwrap_err();
        assert!(matches!(again, Error::Invalid(_)) && again.to_string().contains("tls issue"), "{again}");
    }

    #[test]
    fn invalid_names_and_hosts_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let ca = Ca::create(directory.path(), "ours").unwrap();
        for name in ["", "ca", ".hidden", "a/b", "..", "ü", &"x".repeat(65)] {
            assert!(matches!(ca.issue(&spec(name, &[]), true), Err(Error::Invalid(_))), "{name}");
        }
        for host in ["", "a b", "host:1", "ü"] {
            let error = ca.issue(&spec("b", &[host.to_owned()]), true).unwrap_err();
            assert!(error.to_string().contains("not a host"), "{error}");
        }
        let nowhere = directory.path().join("nowhere");
        let error = Ca::open(&nowhere).issue(&spec("b", &[]), true).unwrap_err();
        assert!(error.to_string().contains("evenkeel tls init"), "{error}");
    }
}
