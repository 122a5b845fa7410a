//! Ties revisions, watch cursors and page tokens to the cluster that issued them.

use std::time::Duration;

use evenkeel_cluster::topology::{SharedTopology, Topology};
use evenkeel_protocol::v1::{self};
use evenkeel_protocol::v2::Record;
use evenkeel_protocol::{ClusterUuid, ClusterVersion, Position, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::refusals::Refusal;

/// A new cluster gets its UUID and version some 100 ms after its first leaders. Requests that need them wait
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

/// The UUID to put into a page token or an event id. `None` at cluster version 0.1: gateways of release 0.1.0
/// cannot read those that have one.
pub(crate) fn uuid_to_issue(cluster: Option<ClusterUuid>, topology: &Topology) -> Option<ClusterUuid> {
    cluster.filter(|_| topology.cluster_version >= ClusterVersion::V0_2)
}

/// Waits briefly until `is_ready`, unless a broker of release 0.1 rules out a UUID and a higher version.
pub(crate) async fn wait_for_new_cluster(
    topology: &watch::Receiver<SharedTopology>,
    deadline: Instant,
    is_ready: impl Fn(&Topology) -> bool,
) {
    let has_old_broker = |view: &Topology| {
        view.brokers.iter().any(|broker| broker.version.parse() == Ok(ClusterVersion::V0_1))
    };
    wait_briefly(topology, deadline, |view| is_ready(view) || has_old_broker(view)).await;
}

/// The cluster version, once it is `needed` or is known to stay below.
pub(crate) async fn settled_version(
    topology: &watch::Receiver<SharedTopology>,
    needed: ClusterVersion,
    deadline: Instant,
) -> Result<ClusterVersion, Refusal> {
    if topology.borrow().is_version_pending(needed) {
        // Boxed because it is large and rarely needed.
        Box::pin(wait_briefly(topology, deadline, |view| !view.is_version_pending(needed))).await;
    }
    let view = topology.borrow();
    if view.is_version_pending(needed) { Err(Refusal::VersionPending) } else { Ok(view.cluster_version) }
}

/// Checks that positions or a page token of the cluster `theirs` are valid here.
pub(crate) async fn check_cluster(
    topology: &watch::Receiver<SharedTopology>,
    theirs: ClusterUuid,
    deadline: Instant,
) -> Result<(), Refusal> {
    if topology.borrow().cluster_uuid.is_none() {
        // Boxed because it is large and rarely needed.
        Box::pin(wait_briefly(topology, deadline, |view| view.cluster_uuid.is_some())).await;
    }
    let view = topology.borrow();
    match view.cluster_uuid {
        Some(ours) if ours == theirs => Ok(()),
        // The gateway does not know yet, and the caller must not discard its copy for that.
        None if !view.is_reachable() => Err(Refusal::NoTopology),
        ours => Err(Refusal::ForeignCursor { theirs, ours }),
    }
}

async fn wait_briefly(
    topology: &watch::Receiver<SharedTopology>,
    deadline: Instant,
    is_over: impl Fn(&Topology) -> bool,
) {
    let until = deadline.min(Instant::now() + IDENTITY_WAIT_MAX);
    let mut topology = topology.clone();
    // The caller checks the topology afterwards, however the wait ended.
    let _ = timeout_at(until, topology.wait_for(|view| is_over(view))).await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use evenkeel_cluster::topology::BrokerView;

    use super::*;

    fn view(cluster_uuid: Option<ClusterUuid>, release: &str) -> SharedTopology {
        let brokers = vec![BrokerView { version: release.into(), ..BrokerView::reachable(0) }];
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
        publish.send_replace(view(None, "0.2.0"));
        let refusal = Refusal::ForeignCursor { theirs, ours: None };
        assert_eq!(check_cluster(&topology, theirs, far()).await, Err(refusal));

        let mut waiting = std::pin::pin!(check_cluster(&topology, ours, far()));
        assert!(futures::poll!(&mut waiting).is_pending());
        publish.send_replace(view(Some(ours), "0.2.0"));
        assert_eq!(waiting.await, Ok(()));
        let refusal = Refusal::ForeignCursor { theirs, ours: Some(ours) };
        assert_eq!(check_cluster(&topology, theirs, far()).await, Err(refusal));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_version_that_stays_low_is_too_low() {
        // The cluster's version, the highest of each broker unless it is down, and whether 0.5 is pending.
        let table: [(u32, &[Option<u32>], bool); 7] = [
            (1, &[None, None], true),
            (1, &[Some(5), None], true),
            (1, &[Some(5), Some(1)], false),
            (4, &[Some(5), Some(5)], true),
            (4, &[Some(5), Some(4)], false),
            (4, &[Some(5), None], false),
            (5, &[Some(5), None], false),
        ];
        for (version, highest, is_pending) in table {
            let broker = |max: &Option<u32>| {
                let mut broker = BrokerView { reachable: max.is_some(), ..BrokerView::reachable(0) };
                broker.integrity.version_max = max.map(ClusterVersion::from_wire);
                broker
            };
            let (cluster_version, brokers) =
                (ClusterVersion::from_wire(version), highest.iter().map(broker).collect());
            let (_publish, topology) =
                watch::channel(Arc::new(Topology { cluster_version, brokers, ..Topology::default() }));
            let expected = if is_pending { Err(Refusal::VersionPending) } else { Ok(cluster_version) };
            assert_eq!(
                settled_version(&topology, ClusterVersion::V0_5, far()).await,
                expected,
                "{version} {highest:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_for_a_uuid_beside_a_broker_of_0_1() {
        for (release, expected) in [("0.1.0", Duration::ZERO), ("0.2.0", IDENTITY_WAIT_MAX)] {
            let (_publish, topology) = watch::channel(view(None, release));
            let began = Instant::now();
            wait_for_new_cluster(&topology, far(), |view| view.cluster_uuid.is_some()).await;
            assert_eq!(began.elapsed(), expected, "{release}");
        }
    }
}
