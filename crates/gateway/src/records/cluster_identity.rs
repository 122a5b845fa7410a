//! Ties revisions, watch cursors and page tokens to the cluster that issued them.

use std::time::Duration;

use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::v1::{self};
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{ClusterUuid, Position, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::refusals::Refusal;

/// A new cluster gets its UUID some 100 ms after its first leaders. Requests that need it wait
/// at most this long.
const IDENTITY_WAIT_MAX: Duration = Duration::from_secs(3);

/// The revision of a write. `None` while the cluster has no UUID.
pub(crate) fn revision(cluster: Option<ClusterUuid>, position: u64) -> Option<v1::Revision> {
    cluster.map(|cluster| Revision { cluster, position: Position(position) }.into())
}

/// Brokers leave the revision of a record out.
pub(crate) fn set_revision(record: &mut Record, cluster: Option<ClusterUuid>) {
    record.revision = revision(cluster, record.position);
}

/// Waits briefly until the cluster has a UUID. Fails with [`Refusal::UuidPending`] if it still has none.
pub(crate) async fn wait_for_uuid(
    topology: &watch::Receiver<SharedTopology>,
    deadline: Instant,
) -> Result<ClusterUuid, Refusal> {
    if topology.borrow().cluster_uuid.is_none() {
        let until = deadline.min(Instant::now() + IDENTITY_WAIT_MAX);
        let mut topology = topology.clone();
        // Boxed because it is large and rarely needed.
        let _ = Box::pin(timeout_at(until, topology.wait_for(|view| view.cluster_uuid.is_some()))).await;
    }
    topology.borrow().cluster_uuid.ok_or(Refusal::UuidPending)
}

/// Checks that positions or a page token of the cluster `theirs` are valid here.
pub(crate) async fn check_cluster(
    topology: &watch::Receiver<SharedTopology>,
    theirs: ClusterUuid,
    deadline: Instant,
) -> Result<(), Refusal> {
    match wait_for_uuid(topology, deadline).await.ok() {
        Some(ours) if ours == theirs => Ok(()),
        // The gateway does not know yet, and the caller must not discard its copy for that.
        None if !topology.borrow().is_reachable() => Err(Refusal::NoTopology),
        ours => Err(Refusal::ForeignCursor { theirs, ours }),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_cluster::topology::{BrokerView, Topology};

    use super::*;

    fn view(cluster_uuid: Option<ClusterUuid>) -> SharedTopology {
        let brokers = vec![BrokerView::reachable(0)];
        Arc::new(Topology { cluster_uuid, brokers, ..Topology::default() })
    }

    fn far() -> Instant {
        Instant::now() + 10 * IDENTITY_WAIT_MAX
    }

    #[tokio::test(start_paused = true)]
    async fn a_cursor_waits_for_the_uuid_and_must_match_it() {
        let (ours, theirs) = (ClusterUuid::random(), ClusterUuid::random());
        let (publish, topology) = watch::channel(SharedTopology::default());
        assert_eq!(check_cluster(&topology, ours, far()).await, Err(Refusal::NoTopology));
        publish.send_replace(view(None));
        let refusal = Refusal::ForeignCursor { theirs, ours: None };
        assert_eq!(check_cluster(&topology, theirs, far()).await, Err(refusal));

        let mut waiting = std::pin::pin!(check_cluster(&topology, ours, far()));
        assert!(futures::poll!(&mut waiting).is_pending());
        publish.send_replace(view(Some(ours)));
        assert_eq!(waiting.await, Ok(()));
        let refusal = Refusal::ForeignCursor { theirs, ours: Some(ours) };
        assert_eq!(check_cluster(&topology, theirs, far()).await, Err(refusal));
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_uuid_is_bounded() {
        let (_publish, topology) = watch::channel(view(None));
        for (allowed, expected) in
            [(10 * IDENTITY_WAIT_MAX, IDENTITY_WAIT_MAX), (IDENTITY_WAIT_MAX / 2, IDENTITY_WAIT_MAX / 2)]
        {
            let began = Instant::now();
            assert_eq!(wait_for_uuid(&topology, began + allowed).await, Err(Refusal::UuidPending));
            assert_eq!(began.elapsed(), expected);
        }
    }
}
