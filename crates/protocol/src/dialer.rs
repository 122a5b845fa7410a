//! How a process reaches others: over the network, or in whatever way a simulation provides.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;

use tonic::transport::{Channel, Endpoint};

use crate::internal::v1::PiggybackedVotes;

/// Reads a broker's present votes in these groups from its memory. `None` while that broker does not run.
pub type ReadVotes = Arc<dyn Fn(&BTreeSet<u32>) -> Option<PiggybackedVotes> + Send + Sync>;

/// Makes connections to endpoints. Cheap to clone.
#[derive(Clone)]
pub struct Dialer {
    connect: Arc<dyn Fn(Endpoint) -> Channel + Send + Sync>,
    /// Reaches the broker in this process, if there is one.
    pub own_votes: Option<ReadVotes>,
}

impl Dialer {
    /// Over TCP.
    #[must_use]
    pub fn network() -> Self {
        Self::new(|endpoint| endpoint.connect_lazy())
    }

    /// Connects in any other way. The function must return the channel at once, without waiting for the
    /// connection.
    pub fn new(connect: impl Fn(Endpoint) -> Channel + Send + Sync + 'static) -> Self {
        Self { connect: Arc::new(connect), own_votes: None }
    }

    /// For a gateway that shares its process with a broker.
    #[must_use]
    pub fn beside(self, own_votes: Option<ReadVotes>) -> Self {
        Self { own_votes, ..self }
    }

    /// A channel that connects on first use, and again whenever the connection has broken.
    #[must_use]
    pub fn channel(&self, endpoint: Endpoint) -> Channel {
        (self.connect)(endpoint)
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
