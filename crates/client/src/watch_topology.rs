//! Follows the topology as it changes, across gateways: if one goes away, the next one begins with a
//! snapshot.

use std::sync::Arc;

use evenkeel_protocol::v1::topology_event::Event;
use evenkeel_protocol::v1::{TopologyEvent, WatchTopologyRequest};
use tonic::Streaming;

use crate::call::Core;
use crate::error::ClientError;
use crate::gateways::Route;
use crate::resumption::Resumption;
use crate::rpc::{cluster, without_deadline};
use crate::silence::{Silence, with_progress};

/// An open watch of the topology; see [`Client::watch_topology`](crate::Client::watch_topology).
#[derive(Debug)]
pub struct TopologyWatch {
    core: Arc<Core>,
    route: Route,
    silence: Silence,
    stream: Option<Streaming<TopologyEvent>>,
}

impl TopologyWatch {
    pub(crate) async fn open(core: Arc<Core>) -> Result<Self, ClientError> {
        let mut route = core.gateways.first();
        let stream = open_stream(&core, &mut route).await?;
        Ok(Self { core, route, silence: Silence::default(), stream: Some(stream) })
    }

    /// The next event. If the stream breaks, it starts over with a snapshot.
    ///
    /// # Errors
    /// `DeadlineExceeded` when no gateway could be watched for [`crate::Options::watch_timeout`].
    pub async fn next(&mut self) -> Result<Event, ClientError> {
        let timeout = self.core.options.watch_timeout;
        let mut resumption = Resumption::new("watch_topology", timeout);
        loop {
            let status = match &mut self.stream {
                None => match open_stream(&self.core, &mut self.route).await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(error) => resumption.not_opened(error)?,
                },
                Some(stream) => match self.silence.next_or_progress(stream.message()).await {
                    // An event that this client does not know yet arrives without contents.
                    Ok(None | Some(TopologyEvent { event: None })) => continue,
                    Ok(Some(TopologyEvent { event: Some(event) })) => return Ok(event),
                    Err(status) => status,
                },
            };
            if self.stream.take().is_some() {
                self.route = self.core.gateways.after_stream(self.route, &status);
            }
            resumption.pause_after(&status).await?;
        }
    }
}

async fn open_stream(core: &Core, route: &mut Route) -> Result<Streaming<TopologyEvent>, ClientError> {
    core.call_until(route, core.deadline(), 0, "watch_topology", WatchTopologyRequest {}, |link, request| {
        let request = with_progress(without_deadline(request));
        async move { cluster(link.channel).watch_topology(request).await }
    })
    .await
}
