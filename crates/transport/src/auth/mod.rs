//! Authentication by bearer token or client certificate, and authorization by role.

mod caller;
mod connection;
mod grpc_guard;
mod guard;
mod history;
mod prefixes;
mod tokens;

pub use caller::{Caller, Denied};
pub use connection::{ANONYMOUS_REQUESTS_MAX, Connection};
pub use grpc_guard::{Admission, GrpcGuard};
pub use guard::{Guard, Need};
pub use history::TokenHistory;
pub use prefixes::Prefixes;
pub use tokens::{METRICS_ONLY, TOKEN_BYTES_MIN, Token, Tokens, TokensError, hashed};
