//! Decides when a gateway that is cut off from the cluster sends its clients away, and ends their streams then.
//!
//! It cannot tell whether it is cut off or the cluster is down, so it does the same in both cases.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_transport::Connection;
use futures::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::refusals::Refusal;
use crate::stale_readers::StaleReaders;

/// A gateway that was paused finds all brokers silent, until it has read what they have sent meanwhile.
const GRACE: Duration = Duration::from_secs(1);
/// The same for one that has only just started, and whose requests wait for the first broker.
const GRACE_AT_START: Duration = Duration::from_secs(15);
/// A new stream waits this long before it is refused, which also slows a client that retries without a pause.
const ADMISSION_WAIT: Duration = Duration::from_millis(250);

/// Whether the gateway has been isolated for longer than the grace period. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Isolation {
    /// When the grace period ended.
    since: watch::Sender<Option<Instant>>,
    topology: watch::Receiver<SharedTopology>,
    pub(crate) stale_readers: Arc<StaleReaders>,
}

impl Isolation {
    pub(crate) fn new(topology: watch::Receiver<SharedTopology>) -> Self {
        Self { since: watch::Sender::new(None), topology, stale_readers: Arc::default() }
    }

    /// Runs for as long as the topology is published.
    pub(crate) async fn follow(self) {
        let mut topology = self.topology;
        let mut grace = GRACE_AT_START;
        loop {
            if timeout(grace, becomes(&mut topology, false)).await.is_err() {
                tracing::warn!(
                    "this gateway reaches no majority and no leader: it asks its clients to reconnect"
                );
                self.since.send_replace(Some(Instant::now()));
                if !becomes(&mut topology, false).await {
                    return;
                }
                tracing::info!("this gateway reaches the cluster again");
                self.since.send_replace(None);
            }
            if topology.has_changed().is_err() || !becomes(&mut topology, true).await {
                return;
            }
            grace = GRACE;
        }
    }

    pub(crate) fn since(&self) -> Option<Instant> {
        *self.since.borrow()
    }

    /// Whether to close a connection on which a request has failed. If the majority is lost, its client may get no
    /// other, because a load balancer has no ready gateway then. So one that still gets stale reads stays open.
    pub(crate) fn sends_away(&self, connection: &Arc<Connection>) -> bool {
        self.since().is_some()
            && !(self.stale_readers.contains(connection) && self.topology.borrow().is_reachable())
    }

    /// Returns once the gateway is isolated, which may be at once.
    pub(crate) async fn begun(self) {
        // This holds a sender, so the channel stays open.
        let _ = self.since.subscribe().wait_for(Option::is_some).await;
    }

    /// Refuses a new stream while the gateway is isolated.
    pub(crate) async fn admit(&self) -> Result<(), Refusal> {
        let mut state = self.since.subscribe();
        let ended = timeout(ADMISSION_WAIT, state.wait_for(Option::is_none)).await;
        ended.map(drop).map_err(|_| Refusal::Isolated)
    }

    /// Ends a stream with an error once the gateway is isolated.
    pub(crate) fn ending<T, E, S>(&self, items: S) -> impl Stream<Item = Result<T, E>> + use<T, E, S>
    where
        S: Stream<Item = Result<T, E>> + Unpin,
        E: From<Refusal>,
    {
        let mut items = items.take_until(Box::pin(self.clone().begun()));
        stream::poll_fn(move |cx| {
            let next = items.poll_next_unpin(cx);
            next.map(|item| item.or_else(|| items.take_result().map(|()| Err(Refusal::Isolated.into()))))
        })
    }
}

/// Returns `false` if the topology is no longer published.
async fn becomes(topology: &mut watch::Receiver<SharedTopology>, is_isolated: bool) -> bool {
    topology.wait_for(|view| view.is_isolated() == is_isolated).await.is_ok()
}
