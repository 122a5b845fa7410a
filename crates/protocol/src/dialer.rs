//! How a process reaches others: over the network, or in whatever way a simulation provides.

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;

use tonic::transport::{Channel, Endpoint};

/// Makes connections to endpoints. Cheap to clone.
#[derive(Clone)]
pub struct Dialer(Arc<dyn Fn(Endpoint) -> Channel + Send + Sync>);

impl Dialer {
    /// Over TCP.
    #[must_use]
    pub fn network() -> Self {
        Self::new(|endpoint| endpoint.connect_lazy())
    }

    /// Connects in any other way. The function must return the channel at once, without waiting for the
    /// connection.
    pub fn new(connect: impl Fn(Endpoint) -> Channel + Send + Sync + 'static) -> Self {
        Self(Arc::new(connect))
    }

    /// A channel that connects on first use, and again whenever the connection has broken.
    #[must_use]
    pub fn channel(&self, endpoint: Endpoint) -> Channel {
        (self.0)(endpoint)
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

/// Whether a call failed before anything was sent. If a connection broke later, nobody can tell whether the
/// other side got the request.
#[must_use]
pub fn could_not_connect(status: &tonic::Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
}

/// Whether the other machine has reported that its port is closed. A timeout, a reset or a failed lookup proves less.
#[must_use]
pub fn nobody_listens(status: &tonic::Status) -> bool {
    let mut errors = causes(status).filter_map(|error| error.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Whether the peer refused the call, rather than the network failing.
#[must_use]
pub fn is_refusal(status: &tonic::Status) -> bool {
    status.source().is_none()
}

fn causes(status: &tonic::Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let first: &(dyn Error + 'static) = status;
    std::iter::successors(Some(first), |error| (**error).source())
}
