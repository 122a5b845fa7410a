//! Self-healing: decommissions a broker that has stayed down, or whose disk has hung, for
//! `cluster.replace_after`, so that its replicas are rebuilt on the others.
//!
//! Every gateway keeps its own timer, and the first to start the change wins. A gateway that restarts begins
//! its timer again.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::NodeId;
use tokio::time::Instant;

use crate::audit::Audit;
use crate::changes::{ChangeError, Changes};
use crate::clock::ticker;
use crate::cluster::Cluster;
use crate::leader_poll::{Poll, poll_leaders};
use crate::system_store::SystemStore;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The wait after a refusal, as when too few brokers would remain.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The name in the audit log and the history.
const CALLER: &str = "self-healing";

/// The only broker that is down, and since when it has been the only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outage {
    node: NodeId,
    since: Instant,
}

/// The outage after a look at the topology. Several brokers that are down together point to a cause that
/// copying would make worse, such as a network partition. The last of them to return gets the whole wait.
fn outage_after(before: Option<Outage>, topology: &Topology, now: Instant) -> Option<Outage> {
    topology.map.as_ref()?;
    let mut down = topology.brokers.iter().filter(|broker| !broker.reachable || broker.facts.disk_hangs);
    let node = down.next().filter(|_| down.next().is_none())?.node;
    before.filter(|before| before.node == node).or(Some(Outage { node, since: now }))
}

/// The longest `cluster.replace_after` of the brokers that run. One that joined may have none.
fn replace_after(topology: &Topology) -> Option<Duration> {
    topology.brokers.iter().filter(|broker| broker.reachable).filter_map(|broker| broker.replace_after).max()
}

/// Whether the broker has been down for long enough, and holds something to rebuild.
fn is_due(outage: Outage, topology: &Topology, now: Instant) -> bool {
    replace_after(topology).is_some_and(|after| now.duration_since(outage.since) >= after)
        && topology.map.as_ref().is_some_and(|map| map.placed_on(outage.node).next().is_some())
}

pub(crate) struct Healing {
    cluster: Arc<dyn Cluster>,
    changes: Changes,
    audit: Audit,
    outage: Option<Outage>,
    not_before: Instant,
}

impl Healing {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, changes: Changes, audit: Audit) -> Self {
        Self { cluster, changes, audit, outage: None, not_before: Instant::now() }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self) {
        let mut poll = ticker(POLL_INTERVAL);
        loop {
            poll.tick().await;
            let topology = self.cluster.view();
            self.outage = outage_after(self.outage, &topology, Instant::now());
            let Some(outage) = self.outage.filter(|_| replace_after(&topology).is_some()) else { continue };
            match self.heal_if_due(outage, &topology).await {
                Ok(()) | Err(ChangeError::Active { .. }) => {}
                Err(ChangeError::Store(error)) => tracing::debug!("self-healing has to wait: {error}"),
                Err(because) => {
                    tracing::warn!(node = %outage.node, "self-healing cannot replace this broker: {because}");
                    self.not_before = Instant::now() + RETRY_INTERVAL;
                }
            }
        }
    }

    async fn heal_if_due(&mut self, outage: Outage, topology: &Topology) -> Result<(), ChangeError> {
        // An operator who cancels a change gets the whole wait before the next one.
        if let Some(id) = self.changes.active_id().await?
            && !self.changes.is_splitting(id).await?
        {
            self.outage = None;
            return Ok(());
        }
        let now = Instant::now();
        if now < self.not_before
            || !is_due(outage, topology, now)
            || SystemStore::new(Arc::clone(&self.cluster)).ownership().await?.paused
        {
            return Ok(());
        }
        // Only this gateway may be cut off from it.
        let hangs =
            topology.broker(outage.node).is_some_and(|broker| broker.reachable && broker.facts.disk_hangs);
        if !hangs && poll_leaders(&*self.cluster, Poll::LeadersWithProbes).await.is_reached(outage.node) {
            self.outage = None;
            return Ok(());
        }
        let request = ChangeRequest { remove: vec![outage.node.0], ..ChangeRequest::default() };
        let change = self.changes.start(&request, false, CALLER, None).await?;
        self.outage = None;
        if change.started_at.is_some() {
            self.audit.started_change(CALLER, &change).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::BrokerView;

    use super::*;
    use crate::fake_cluster::seed;

    #[test]
    fn one_broker_is_replaced_after_it_has_been_down_alone() {
        // The brokers that are down in each second, and the second in which one is due.
        let table: [(_, _, &[&[u64]], _); 6] = [
            ("stays down", Some(2), &[&[], &[1], &[1], &[1]], Some(3)),
            ("off by default", None, &[&[1], &[1], &[1], &[1]], None),
            ("returns in between", Some(2), &[&[1], &[1], &[], &[1], &[1]], None),
            ("several are down", Some(2), &[&[1], &[1, 2], &[1, 2], &[1, 2]], None),
            ("the last to return", Some(2), &[&[1, 2], &[1, 2], &[1], &[1], &[1]], Some(4)),
            ("holds nothing", Some(2), &[&[4], &[4], &[4], &[4]], None),
        ];
        let began = Instant::now();
        for (name, after, seconds, due_at) in table {
            let mut outage = None;
            let due = (0..).zip(seconds).find(|(second, down)| {
                let broker = |node| BrokerView {
                    reachable: !down.contains(&node),
                    replace_after: after.filter(|_| node == 0).map(Duration::from_secs),
                    ..BrokerView::reachable(node)
                };
                let map = Some(Arc::new(seed(4, 4, 3)));
                let topology = Topology { map, brokers: (0..5).map(broker).collect(), ..Topology::default() };
                let now = began + Duration::from_secs(*second);
                outage = outage_after(outage, &topology, now);
                outage.is_some_and(|outage| is_due(outage, &topology, now))
            });
            assert_eq!(due.map(|(second, _)| second), due_at, "{name}");
        }
    }
}
