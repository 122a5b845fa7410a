//! Asks leaders how far their followers lag, for callers that need newer answers than leaders push by
//! themselves.

use std::time::Duration;

use evenkeel_protocol::internal::v1::WatchStatusRequest;
use futures::StreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::leader_reports::LeadersNow;

/// How long brokers may take to report their followers' lag. They may be 300 ms away, there and back.
const ANSWERS_TIMEOUT: Duration = Duration::from_millis(400);
/// Brokers speak at least once a second. One that has been silent for this long most likely hangs, and does
/// not keep those waiting who ask everybody.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
const OVERDUE_ANSWER_TIMEOUT: Duration = Duration::from_millis(20);
/// With probes: how long each broker may wait for the others before it answers. It waits no longer than
/// before a transfer, which is usually far less.
const PROBE_MS_MAX: u32 = 5_000;
/// How many statuses a broker sends to a new watcher: the one that it published last, and then the current
/// one.
const STATUSES_ASKED: usize = 2;

/// How leaders are asked about their followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thoroughly {
    /// They say what they know. A process that hangs is found by the transfer's own probe.
    No,
    /// The same, and brokers that lead nothing are asked, too: any that hangs is known before others plan to
    /// hand over to it.
    Everybody,
    /// They probe their followers first, so that a plan that is or was shown says what the run would find.
    WithProbes,
}

/// Asks every broker that leads anything how far its followers lag now, and which of them it reaches. A
/// broker that does not begin to answer in time is assumed to hang.
pub async fn ask_leaders(cluster: &dyn Cluster, thoroughly: Thoroughly) -> LeadersNow {
    let topology = cluster.topology().borrow().clone();
    let leads = |node| topology.partitions.iter().any(|partition| partition.leader == Some(node));
    let is_asked = |node| thoroughly == Thoroughly::Everybody || leads(node);
    let asked = topology.brokers.iter().filter(|broker| broker.reachable && is_asked(broker.node));
    let latest = Mutex::new(LeadersNow::default());
    let probe_ms = match thoroughly {
        Thoroughly::No | Thoroughly::Everybody => 0,
        Thoroughly::WithProbes => PROBE_MS_MAX,
    };
    let patience = ANSWERS_TIMEOUT + Duration::from_millis(probe_ms.into());
    let ask = asked.map(|broker| async {
        let node = broker.node;
        latest.lock().asked(node);
        let asked = cluster.watch_status(node, WatchStatusRequest { probe_ms, partial: false });
        let is_overdue = thoroughly == Thoroughly::Everybody && cluster.status_age(node) >= OVERDUE_AFTER;
        let begins_within = if is_overdue { OVERDUE_ANSWER_TIMEOUT } else { ANSWERS_TIMEOUT };
        // A broker begins to answer before it probes.
        let Ok(Ok(statuses)) = timeout(begins_within, asked).await else { return };
        latest.lock().answers(node);
        let mut statuses = statuses.take(STATUSES_ASKED);
        while let Some(Ok(status)) = statuses.next().await {
            latest.lock().take(&status);
        }
    });
    // Whatever arrived before the timeout counts.
    let _ = timeout(patience, join_all(ask)).await;
    latest.into_inner()
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::{BrokerView, SharedTopology, Topology};
    use tokio::sync::watch;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::cluster::tests::Hanging;

    #[tokio::test(start_paused = true)]
    async fn a_broker_is_given_less_time_to_answer_once_its_statuses_are_overdue() {
        let shown = Topology { brokers: vec![BrokerView::reachable(0)], ..Topology::default() };
        let (_publish, topology) = watch::channel(SharedTopology::new(shown));
        let cluster = Hanging::cluster(topology);
        let given = async || {
            let began = Instant::now();
            let now = ask_leaders(&*cluster, Thoroughly::Everybody).await;
            assert!(now.misses_somebody());
            began.elapsed()
        };
        assert!(given().await >= ANSWERS_TIMEOUT);
        sleep(OVERDUE_AFTER).await;
        assert!(given().await < ANSWERS_TIMEOUT);
    }
}
