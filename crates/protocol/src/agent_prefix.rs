//! The part of a caller's user agent that changes while it runs.

use std::sync::{Arc, PoisonError, RwLock};

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// A channel whose calls carry an [`AgentPrefix`].
pub type PrefixedChannel = InterceptedService<Channel, AgentPrefix>;

/// Products that go in front of a channel's own user agent, and so override products of the same name there
/// (see [`crate::wire_version`]). Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct AgentPrefix(Arc<RwLock<Option<AsciiMetadataValue>>>);

impl AgentPrefix {
    /// Applies to all calls that begin from now on.
    pub fn set(&self, products: &str) {
        let value = products.parse().ok().filter(|_| !products.is_empty());
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = value;
    }

    /// Makes the channel's calls carry this prefix.
    #[must_use]
    pub fn on(&self, channel: Channel) -> PrefixedChannel {
        InterceptedService::new(channel, self.clone())
    }
}

impl Interceptor for AgentPrefix {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(prefix) = self.0.read().unwrap_or_else(PoisonError::into_inner).clone() {
            request.metadata_mut().insert("user-agent", prefix);
        }
        Ok(request)
    }
}
