//! Explains failed TLS handshakes, with the remedy.

use std::error::Error;
use std::io;

use rustls::{AlertDescription, CertificateError as Rejected, InvalidMessage};

/// A server with a certificate from the cluster's CA, but without the broker role.
#[derive(Debug, thiserror::Error)]
#[error(
    "the certificate of {0} does not name the role broker; issue it with `evenkeel tls issue --role broker`"
)]
pub(crate) struct NotABroker(pub(crate) String);

/// An explanation of a TLS error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsProblem {
    /// What is wrong, with the remedy.
    pub sentence: String,
    /// Whether a certificate is at fault or TLS is missing, rather than the network.
    pub is_about_trust: bool,
}

/// Explains a TLS failure, if the error or one of its causes is one.
#[must_use]
pub fn tls_problem(error: &(dyn Error + 'static)) -> Option<TlsProblem> {
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(found) = cause.downcast_ref::<rustls::Error>() {
            return Some(explain(found));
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

pub(crate) fn explain(error: &rustls::Error) -> TlsProblem {
    use rustls::Error as E;
    let trust = |sentence: &str| TlsProblem { sentence: sentence.to_owned(), is_about_trust: true };
    let protocol = |sentence: String| TlsProblem { sentence, is_about_trust: false };
    match error {
        E::AlertReceived(alert) => match alert {
            AlertDescription::CertificateExpired => trust(
                "the peer reports that the certificate presented to it has expired; issue a new one (`evenkeel tls issue`)",
            ),
            AlertDescription::UnknownCA => {
                trust("the peer does not trust the CA of the certificate presented to it; check its issuer")
            }
            AlertDescription::CertificateRequired => {
                trust("the peer asks for a certificate; pass one with --cert and --cert-key")
            }
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRevoked
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::DecryptError
            | AlertDescription::AccessDenied => trust(
                "the peer does not accept the certificate presented to it; check it with `evenkeel tls inspect`",
            ),
            other => protocol(format!("the peer ended the TLS handshake ({other:?})")),
        },
        E::InvalidCertificate(rejected) => match rejected {
            Rejected::Expired | Rejected::ExpiredContext { .. } => {
                trust("the peer's certificate has expired; issue a new one for it (`evenkeel tls issue`)")
            }
            Rejected::NotValidYet | Rejected::NotValidYetContext { .. } => {
                trust("the peer's certificate is not valid yet; check the clocks")
            }
            Rejected::UnknownIssuer | Rejected::BadSignature => trust(
                "the peer's certificate is not from a trusted CA; check the CA file (--ca, tls.ca_file)",
            ),
            Rejected::NotValidForName | Rejected::NotValidForNameContext { .. } => trust(
                "the peer's certificate is not valid for the host name that was connected to; connect to one of \
                 its names or issue it for this one; a client may also expect one of them with --tls-server-name",
            ),
            other => trust(&format!("the peer's certificate is not accepted ({other})")),
        },
        E::NoCertificatesPresented => trust("no certificate was presented, and this port asks for one"),
        E::InvalidMessage(InvalidMessage::InvalidContentType) => protocol(
            "the peer does not speak TLS on this port; use http:// or no --ca, or enable TLS there".into(),
        ),
        other => protocol(other.to_string()),
    }
}
