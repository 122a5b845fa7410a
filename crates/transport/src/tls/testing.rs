//! Certificates for tests.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    SanType,
};

use crate::options::TlsFiles;

pub(crate) type Ca = CertifiedIssuer<'static, KeyPair>;

pub(crate) struct Issued {
    pub(crate) der: Vec<u8>,
    pub(crate) pem: String,
    pub(crate) key: String,
}

pub(crate) fn ca() -> Ca {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "test authority");
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

pub(crate) fn params(name: &str, hosts: &[&str], roles: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let uris = roles.iter().map(|role| SanType::URI(crate::role_uri(role).try_into().unwrap()));
    params.subject_alt_names.extend(uris);
    params
}

pub(crate) fn sign(ca: &Ca, params: &CertificateParams) -> Issued {
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, ca).unwrap();
    Issued { der: certificate.der().to_vec(), pem: certificate.pem(), key: key.serialize_pem() }
}

pub(crate) fn issue(ca: &Ca, name: &str, hosts: &[&str], roles: &[&str]) -> Issued {
    sign(ca, &params(name, hosts, roles))
}

/// Writes the three TLS files.
pub(crate) fn write(dir: &Path, issued: &Issued, ca: &Ca) -> TlsFiles {
    let file = |name: &str, text: &str| -> PathBuf {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        path
    };
    TlsFiles {
        certificate: file("own.crt", &issued.pem),
        key: file("own.key", &issued.key),
        ca: file("ca.crt", &ca.pem()),
    }
}
