//! Polls leaders for their followers' lag, for callers that need fresher data than the topology has.

use std::time::Duration;

use evenkeel_protocol::internal::v1::WatchStatusRequest;
use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::leader_reports::LeaderReports;

/// Allows for a round trip of 300 ms.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);
/// Brokers report at least once a second. One that has not for this long most likely hangs, so a poll of all
/// brokers gives it only [`OVERDUE_RESPONSE_TIMEOUT`].
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
const OVERDUE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(20);
/// The longest that a broker may probe its followers. It waits no longer than before a transfer, usually far
/// less.
const PROBE_MS_MAX: u32 = 5_000;
/// A broker sends a new watcher the status that it published last, and then the current one.
const STATUSES_PER_POLL: usize = 2;

/// Which brokers to poll, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Poll {
    /// Leaders report what they know. A follower that hangs is found later, by the transfer's probe.
    Leaders,
    /// Brokers that lead nothing are polled too, so that one that hangs is not planned as a target.
    AllBrokers,
    /// Leaders probe their followers first, so that a plan that operators see matches what a run would find.
    LeadersWithProbes,
}

/// Asks brokers how far their followers lag, and which they reach. A broker whose response does not begin in
/// time is reported as unresponsive.
pub(crate) async fn poll_leaders(cluster: &dyn Cluster, poll: Poll) -> LeaderReports {
    let topology = cluster.view();
    let leads = |node| topology.partitions.iter().any(|partition| partition.leader == Some(node));
    let polled = topology
        .brokers
        .iter()
        .filter(|broker| broker.reachable && (poll == Poll::AllBrokers || leads(broker.node)));
    let reports = Mutex::new(LeaderReports::default());
    let probe_ms = if poll == Poll::LeadersWithProbes { PROBE_MS_MAX } else { 0 };
    let polls = polled.map(|broker| async {
        let node = broker.node;
        reports.lock().polled(node);
        let is_overdue = poll == Poll::AllBrokers && cluster.status_age(node) >= OVERDUE_AFTER;
        let limit = if is_overdue { OVERDUE_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
        // The response begins before the broker probes.
        let request = WatchStatusRequest { probe_ms, ..Default::default() };
        let Ok(Ok(statuses)) = timeout(limit, cluster.watch_status(node, request)).await else { return };
        reports.lock().responded(node);
        let mut statuses = statuses.take(STATUSES_PER_POLL);
        while let Some(Ok(status)) = statuses.next().await {
            reports.lock().add(&status);
        }
    });
    // Whatever arrives before the timeout counts.
    let _ = timeout(RESPONSE_TIMEOUT + Duration::from_millis(probe_ms.into()), join_all(polls)).await;
    reports.into_inner()
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{BrokerView, SharedTopology, Topology};
    use tokio::sync::watch;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::cluster::tests::Hanging;

    #[tokio::test(start_paused = true)]
    async fn an_overdue_broker_gets_a_shorter_timeout() {
        let view = Topology { brokers: vec![BrokerView::reachable(0)], ..Topology::default() };
        let (_publish, topology) = watch::channel(SharedTopology::new(view));
        let cluster = Hanging::cluster(topology);
        let waited = async || {
            let began = Instant::now();
            assert!(poll_leaders(&*cluster, Poll::AllBrokers).await.has_unresponsive());
            began.elapsed()
        };
        assert!(waited().await >= RESPONSE_TIMEOUT);
        sleep(OVERDUE_AFTER).await;
        assert!(waited().await < RESPONSE_TIMEOUT);
    }
}
