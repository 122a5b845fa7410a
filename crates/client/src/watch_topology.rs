//! Follows the topology as it changes, across gateways: if one goes away, the next one begins with a
//! snapshot.

use std::sync::Arc;

use evenkeel_protocol::v1::topology_event::Event;
use evenkeel_protocol::v1::{TopologyEvent, WatchTopologyRequest};

use crate::call::Core;
use crate::error::ClientError;
use crate::rpc::cluster;
use crate::state_stream::StateStream;

/// An open watch of the topology; see [`Client::watch_topology`](crate::Client::watch_topology).
#[derive(Debug)]
pub struct TopologyWatch(StateStream<WatchTopologyRequest, TopologyEvent>);

impl TopologyWatch {
    pub(crate) async fn open(core: Arc<Core>) -> Result<Self, ClientError> {
        let opened =
            StateStream::open(core, "watch_topology", WatchTopologyRequest {}, |channel, request| {
                Box::pin(async move { cluster(channel).watch_topology(request).await })
            });
        opened.await.map(Self)
    }

    /// The next event. If the stream breaks, it starts over with a snapshot.
    ///
    /// # Errors
    /// `DeadlineExceeded` when no gateway could be watched for [`crate::Options::watch_timeout`].
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        loop {
            // An event that this client does not know yet arrives without contents.
            if let Some(event) = self.0.next().await?.event {
                return Ok(event);
            }
        }
    }
}
