//! How the controller reaches the cluster. The gateway implements [`Brokers`] and [`SystemGroup`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{
    BrokerListRequest, BrokerStatus, ChangeMembersRequest, ChangeMembersResponse, EncodedMap, GetMapRequest,
    Page, PutMapResponse, StepDownRequest, StepDownResponse, WatchStatusRequest,
};
use evenkeel_protocol::v2::{BatchOperation, Record};
use futures::stream::BoxStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Status, Streaming};

/// Everything that the controller needs of the cluster.
pub trait Cluster: Brokers + SystemGroup {}

impl<T: Brokers + SystemGroup> Cluster for T {}

/// The topology, and calls to single brokers. Calls are not retried and have no timeout: the caller sets one.
#[tonic::async_trait]
pub trait Brokers: Send + Sync {
    /// The published topology. The channel closes when the gateway stops.
    fn topology(&self) -> &watch::Receiver<SharedTopology>;

    /// The topology as it is now.
    fn view(&self) -> SharedTopology {
        self.topology().borrow().clone()
    }

    /// Makes the topology show exactly these brokers as drained, whatever they report.
    async fn publish_drained(&self, drained: BTreeSet<NodeId>);

    /// Time since the broker last reported its status.
    fn status_age(&self, node: NodeId) -> Duration;

    /// Opens a new stream of the broker's statuses.
    async fn watch_status(
        &self,
        node: NodeId,
        request: WatchStatusRequest,
    ) -> Result<Streaming<BrokerStatus>, Status>;

    /// Asks a leader to transfer its leadership.
    async fn step_down(&self, node: NodeId, request: StepDownRequest) -> Result<StepDownResponse, Status>;

    /// Sets the broker's own drained flag.
    async fn set_drained(&self, node: NodeId, drained: bool) -> Result<(), Status>;

    /// Makes the topology follow this committed map, unless it has a newer one.
    async fn publish_map(&self, map: Arc<ClusterMap>);

    /// Reads the broker's cached map.
    async fn get_map(&self, node: NodeId, request: GetMapRequest) -> Result<EncodedMap, Status>;

    /// Gives the broker a committed map.
    async fn put_map(&self, node: NodeId, map: EncodedMap) -> Result<PutMapResponse, Status>;

    /// Asks a leader to append one membership entry.
    async fn change_members(
        &self,
        node: NodeId,
        request: ChangeMembersRequest,
    ) -> Result<ChangeMembersResponse, Status>;
}

/// Waits at most `limit` for a call to a broker. The error says what went wrong, for a message.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, String> {
    let response = timeout(limit, call).await.map_err(|_| "no response")?;
    response.map_err(|status| status.message().to_owned())
}

/// Linearizable access to the system group. Each call is retried across leader changes until `deadline`.
#[tonic::async_trait]
pub trait SystemGroup: Send + Sync {
    /// Reads one record.
    async fn get(&self, key: Bytes, deadline: Instant) -> Result<Option<Record>, Unavailable>;

    /// Reads one page of records.
    async fn list(&self, request: BrokerListRequest, deadline: Instant) -> Result<Page, Unavailable>;

    /// Applies the operations atomically and at most once.
    async fn write(&self, operations: Vec<BatchOperation>, deadline: Instant)
    -> Result<Written, Unavailable>;

    /// Yields when it has begun to watch, and soon after a record with this prefix has changed. It may yield at
    /// other times, and may end.
    fn changes(&self, prefix: Bytes) -> BoxStream<'static, ()>;
}

/// The known outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Written {
    /// The new version of each operation's record; 0 for a deleted one.
    Applied(Vec<u64>),
    /// A precondition failed, and nothing was written.
    Conflict {
        /// Index of the operation.
        operation: usize,
        /// Version of its record; 0 if there is none.
        current_version: u64,
    },
}

/// Why the system group did not serve a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    /// No leader accepted it in time.
    #[error("{0}")]
    NoLeader(String),
    /// A read got no response in time.
    #[error("{0}")]
    TimedOut(String),
    /// A write may or may not have been applied.
    #[error("it did not respond in time, but may have done it: see `evenkeel status`, or ask again")]
    OutcomeUnknown,
    /// A broker's response was invalid.
    #[error("{0}")]
    BadResponse(String),
    /// Anything else, such as a full disk.
    #[error("{0}")]
    Refused(String),
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::pending;

    use tokio::time::sleep_until;

    use super::*;

    /// A cluster whose brokers accept calls and never respond.
    pub(crate) struct Hanging {
        topology: watch::Receiver<SharedTopology>,
        since: Instant,
    }

    impl Hanging {
        pub(crate) fn cluster(topology: watch::Receiver<SharedTopology>) -> Arc<dyn Cluster> {
            Arc::new(Self { topology, since: Instant::now() })
        }
    }

    #[tonic::async_trait]
    impl Brokers for Hanging {
        fn topology(&self) -> &watch::Receiver<SharedTopology> {
            &self.topology
        }

        async fn publish_drained(&self, _: BTreeSet<NodeId>) {}

        fn status_age(&self, _: NodeId) -> Duration {
            self.since.elapsed()
        }

        async fn watch_status(
            &self,
            _: NodeId,
            _: WatchStatusRequest,
        ) -> Result<Streaming<BrokerStatus>, Status> {
            pending().await
        }

        async fn step_down(&self, _: NodeId, _: StepDownRequest) -> Result<StepDownResponse, Status> {
            pending().await
        }

        async fn set_drained(&self, _: NodeId, _: bool) -> Result<(), Status> {
            pending().await
        }

        async fn publish_map(&self, _: Arc<ClusterMap>) {}

        async fn get_map(&self, _: NodeId, _: GetMapRequest) -> Result<EncodedMap, Status> {
            pending().await
        }

        async fn put_map(&self, _: NodeId, _: EncodedMap) -> Result<PutMapResponse, Status> {
            pending().await
        }

        async fn change_members(
            &self,
            _: NodeId,
            _: ChangeMembersRequest,
        ) -> Result<ChangeMembersResponse, Status> {
            pending().await
        }
    }

    #[tonic::async_trait]
    impl SystemGroup for Hanging {
        async fn get(&self, _: Bytes, deadline: Instant) -> Result<Option<Record>, Unavailable> {
            sleep_until(deadline).await;
            Err(Unavailable::TimedOut(String::new()))
        }

        async fn list(&self, _: BrokerListRequest, deadline: Instant) -> Result<Page, Unavailable> {
            sleep_until(deadline).await;
            Err(Unavailable::TimedOut(String::new()))
        }

        async fn write(&self, _: Vec<BatchOperation>, deadline: Instant) -> Result<Written, Unavailable> {
            sleep_until(deadline).await;
            Err(Unavailable::OutcomeUnknown)
        }

        fn changes(&self, _: Bytes) -> BoxStream<'static, ()> {
            Box::pin(futures::stream::pending())
        }
    }
}
