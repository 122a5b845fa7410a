//! TLS for every listener, mutual TLS inside the cluster, and authentication of callers.
//!
//! [`Security`] is created once from a process's options and shared by its listeners and connections. It
//! reloads certificates and tokens when their files change, and ignores a changed file that is invalid.
//!
//! ```text
//! listener ──► Acceptor ──► Link (bytes + Connection: source address, certificate)
//!                             │
//!                    request ─► Guard ──► Caller (name, roles) or Denied
//! Dialer ──► Link, to a server with a certificate from the cluster's CA
//! ```
//!
//! The layers, top down: `security`; `accept` and `dial`; `link`; `auth`; `tls`; `options`, `files`, `roles` and
//! `short_hash`. Without TLS and authentication, links are plain sockets and there is no guard. In either case a
//! [`WriteCoalescer`] batches what gRPC writes to a link.

mod accept;
mod auth;
mod dial;
mod files;
mod link;
mod metric_definitions;
mod options;
mod roles;
mod security;
mod short_hash;
mod tls;
mod write_coalescing;

pub use accept::{AcceptError, Acceptor};
pub use auth::{
    ANONYMOUS_REQUESTS_MAX, Admission, Caller, Connection, Denied, GrpcGuard, Guard, METRICS_ONLY, Need,
    Prefixes, TOKEN_BYTES_MIN, Token, TokenHistory, Tokens, TokensError, hashed,
};
pub use dial::{Dialer, UNSENT_BYTES_MAX};
pub use files::{UnreadableFile, read_secret};
pub use link::Link;
pub use options::{AuthOptions, Checked, OptionsError, TlsOptions, check, is_loopback, may_be_replaced};
pub use roles::{ClusterRole, Role, Roles};
pub use security::Security;
pub use tls::{
    Certificate, CertificateChain, CertificateError, ClientTls, ClientTlsError, TlsProblem, provider,
    role_uri, tls_problem,
};
pub use write_coalescing::WriteCoalescer;
