//! Certificates, the rustls configurations of servers and clients, and explanations of failed handshakes.

mod certificate;
mod client;
mod inspect;
mod material;
mod problem;
#[cfg(test)]
pub(crate) mod testing;
mod trust;

pub use certificate::{Certificate, CertificateError, role_uri};
pub use client::{ClientTls, ClientTlsError};
pub use inspect::CertificateChain;
pub use material::provider;
pub(crate) use material::{ALPN_HTTP1, ALPN_HTTP2, Material, ReloadableMaterial};
pub(crate) use problem::NotABroker;
pub use problem::{TlsProblem, tls_problem};
