//! Describes a certificate and a file of CAs so that anybody can tell whether two processes accept each other.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::short_hash::short_hash;

/// Short hashes of CAs, in order. A process accepts another if it trusts one of its issuers.
///
/// A CA is its name and its key, since it may be renewed, and its successor may have the same name. It is also
/// trusted by name alone, for a process that knows only the name of the CA above its intermediate.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust {
    pub(crate) issuers: Vec<u64>,
    pub(crate) trusted: Vec<u64>,
}

impl Trust {
    /// `chain` begins with the process's own certificate.
    pub(crate) fn of(
        chain: &[CertificateDer<'static>],
        cas: &[CertificateDer<'static>],
        provider: &Arc<CryptoProvider>,
    ) -> Self {
        let by_key = |ca: &X509Certificate<'_>| short_hash([ca.subject().as_raw(), ca.public_key().raw]);
        let by_name = |ca: &X509Certificate<'_>| short_hash([ca.subject().as_raw()]);
        let mut trusted: Vec<u64> =
            cas.iter().filter_map(parse).flat_map(|ca| [by_key(&ca), by_name(&ca)]).collect();
        let verifying = cas.iter().filter(|ca| verifies(ca, chain, provider));
        let mut issuers: Vec<u64> =
            verifying.chain(chain.iter().skip(1)).filter_map(parse).map(|ca| by_key(&ca)).collect();
        let top = chain.last().and_then(parse).map(|top| short_hash([top.issuer().as_raw()]));
        issuers.extend(top.filter(|name| !trusted.contains(name)));
        for hashes in [&mut issuers, &mut trusted] {
            hashes.sort_unstable();
            hashes.dedup();
        }
        Self { issuers, trusted }
    }
}

fn parse<'a>(der: &'a CertificateDer<'static>) -> Option<X509Certificate<'a>> {
    X509Certificate::from_der(der).ok().map(|(_, parsed)| parsed)
}

/// Whether trusting this CA alone is enough to accept the chain.
fn verifies(
    ca: &CertificateDer<'static>,
    chain: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates([ca.clone()]);
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider)).build();
    verifier.ok().zip(chain.split_first()).is_some_and(|(verifier, (own, intermediates))| {
        verifier.verify_client_cert(own, intermediates, UnixTime::now()).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;
    use crate::tls::provider;
    use crate::tls::testing::{Ca, ca, issue};

    /// A process with a certificate from the first of `issuers`, which sends all but the last of them.
    fn process(issuers: &[&Ca], cas: &[&Ca]) -> Trust {
        let own = CertificateDer::from(issue(issuers[0], "b", &["127.0.0.1"], &["broker"]).der);
        let ders = |cas: &[&Ca]| cas.iter().map(|ca| ca.der().clone()).collect::<Vec<_>>();
        Trust::of(&[vec![own], ders(&issuers[..issuers.len() - 1])].concat(), &ders(cas), &provider())
    }

    fn accepts(one: &Trust, other: &Trust) -> bool {
        other.issuers.iter().any(|issuer| one.trusted.contains(issuer))
    }

    #[test]
    fn cas_of_one_name_are_told_apart() {
        let (old, new) = (ca(), ca());
        let (before, both) = (process(&[&old], &[&old]), process(&[&old], &[&old, &new]));
        let renewed = process(&[&new], &[&new, &old]);
        assert!(accepts(&before, &both) && accepts(&both, &renewed) && accepts(&renewed, &before));
        assert!(!accepts(&before, &renewed));
        assert_eq!(both.trusted, renewed.trusted);
    }

    #[test]
    fn a_root_and_its_intermediate_are_interchangeable() {
        let (root, mut params) = (ca(), CertificateParams::default());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let middle = CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root).unwrap();
        let [one, other] = [&root, &middle].map(|trusted| process(&[&middle, &root], &[trusted]));
        assert!(accepts(&one, &other) && accepts(&other, &one));
    }
}
