//! What is known about a connection's peer, and the limits that apply per connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::caller::Caller;
use super::tokens::Tokens;
use crate::tls::Certificate;

/// Limit on anonymous requests in flight on one connection. Each counts until the client has read its
/// response. No probe comes near it.
pub const ANONYMOUS_REQUESTS_MAX: usize = 128;
/// Limit on error responses to unauthenticated callers on one connection; the next one closes it. Each holds
/// about 2 KB until the peer reads it.
pub(crate) const ERRORS_MAX: usize = 1_024;

/// What is known about the peer of a connection.
#[derive(Debug)]
pub struct Connection {
    /// Unique within the process.
    pub id: u64,
    /// Its address. `None` only in tests.
    pub source: Option<SocketAddr>,
    /// Its verified certificate.
    pub certificate: Option<Certificate>,
    /// Permits for anonymous requests, [`ANONYMOUS_REQUESTS_MAX`] of them.
    pub anonymous_requests: Arc<Semaphore>,
    /// Calls in flight, as counted by the services.
    pub calls: AtomicUsize,
    /// Held by the one list of this connection that is queued for memory, so that connections take turns.
    pub list_turn: tokio::sync::Mutex<()>,
    /// Bytes of responses that the peer has not read yet, as counted by the services.
    pub unsent_bytes: AtomicUsize,
    /// The same for large watch events, including those that wait for memory.
    pub changes_bytes: AtomicUsize,
    /// Error responses since an authenticated caller was last admitted.
    errors: AtomicUsize,
    /// The last token that arrived on it, so that a client's many requests need only one lookup.
    pub(crate) known: Mutex<Option<CachedToken>>,
}

pub(crate) struct CachedToken {
    pub(crate) header: HeaderValue,
    /// The tokens among which it was found. They are replaced when their file changes.
    pub(crate) among: Arc<Tokens>,
    /// The digest of the revoked tokens at that time.
    pub(crate) revoked: u64,
    /// Whether its use has been noted.
    pub(crate) is_noted: bool,
    pub(crate) caller: Arc<Caller>,
}

impl std::fmt::Debug for CachedToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KnownToken").field("caller", &self.caller).finish_non_exhaustive()
    }
}

impl Connection {
    /// A connection on which nothing has arrived yet.
    #[must_use]
    pub fn new(source: Option<SocketAddr>, certificate: Option<Certificate>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let anonymous_requests = Arc::new(Semaphore::new(ANONYMOUS_REQUESTS_MAX));
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            source,
            certificate,
            anonymous_requests,
            calls: AtomicUsize::new(0),
            list_turn: tokio::sync::Mutex::default(),
            unsent_bytes: AtomicUsize::new(0),
            changes_bytes: AtomicUsize::new(0),
            errors: AtomicUsize::new(0),
            known: Mutex::new(None),
        }
    }

    /// Counts an error response to a caller who may be unauthenticated. Nothing else bounds their memory.
    pub fn count_error(&self) {
        self.errors.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.errors.load(Ordering::Relaxed) > 0
    }

    /// Called when an authenticated caller has been admitted.
    pub(crate) fn reset_errors(&self) {
        // Load first: there are rarely errors, and a store would make the connection's calls contend.
        if self.has_errors() {
            self.errors.store(0, Ordering::Relaxed);
        }
    }

    /// Fails once there have been too many errors.
    pub(crate) fn check_errors(&self) -> io::Result<()> {
        if self.errors.load(Ordering::Relaxed) > ERRORS_MAX {
            return Err(io::Error::other("too many errors for unauthenticated callers"));
        }
        Ok(())
    }
}
