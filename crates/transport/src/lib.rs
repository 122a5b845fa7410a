//! Who may talk to whom: TLS for every listener, mutual TLS inside the cluster, and the identity of callers.
//!
//! [`Security`] is created once from the options of a process and shared by its listeners and connections. It
//! reads its files again when they change, so that certificates and tokens can be replaced without a restart.
//! If a changed file cannot be used, what was read before stays in force.
//!
//! ```text
//! listener ──► Acceptor ──► Link (bytes + Connection: source address, certificate)
//!                             │
//!                    request ─► Guard ──► Caller (name, roles) or Denied
//! Dialer ──► Link, to a server whose certificate is of the cluster's authority
//! ```
//!
//! Without TLS and authentication, links are plain sockets and there is no guard. In either case, what gRPC
//! writes to a link is sent in batches ([`Gathered`]).

mod accept;
mod caller;
mod certificate;
mod dial;
mod files;
mod gathered;
mod grpc_guard;
mod guard;
mod inspect;
mod link;
mod metric_definitions;
mod options;
mod roles;
mod security;
mod tls;
mod tokens;

pub use accept::{AcceptError, Acceptor};
pub use caller::{Caller, Denied};
pub use certificate::{Certificate, CertificateError, role_uri};
pub use dial::{ClientTls, ClientTlsError, Dialer, TlsProblem, UNSENT_BYTES_MAX, tls_problem};
pub use files::{UnreadableFile, read_secret};
pub use gathered::Gathered;
pub use grpc_guard::{Admission, GrpcGuard};
pub use guard::{Guard, Need};
pub use inspect::Shown;
pub use link::{Connection, Link, QUESTIONS_MAX};
pub use options::{AuthOptions, Checked, OptionsError, TlsOptions, check, is_loopback, may_be_replaced};
pub use roles::{ClusterRole, Role, Roles};
pub use security::Security;
pub use tls::provider;
pub use tokens::{TOKEN_BYTES_MIN, Token, Tokens, TokensError, hashed};
