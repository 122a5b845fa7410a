//! Spreads a new cluster over its zones. Founders compute their layout before they know each other's zones.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_cluster::topology::Topology;

use crate::audit::Audit;
use crate::changes::{ChangeError, Changes};
use crate::clock::ticker;
use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The name in the audit log and the history.
const CALLER: &str = "spreading over zones";

fn is_due(topology: &Topology) -> bool {
    let Some(map) = topology.map.as_ref().filter(|map| map.head.growth.is_none()) else { return false };
    let has_zone = |node| map.brokers.get(node).is_some_and(|entry| !entry.zone.is_empty());
    topology.brokers.iter().all(|broker| broker.vitals.accepts_any_layout && has_zone(&broker.node))
        && !evenkeel_cluster::placement::zone_risks(map).is_empty()
}

/// Runs until it is dropped, or until the cluster has had its first change.
pub(crate) async fn spread_over_zones(cluster: Arc<dyn Cluster>, changes: Changes, audit: Audit) {
    let mut poll = ticker(POLL_INTERVAL);
    loop {
        poll.tick().await;
        if !is_due(&cluster.topology().borrow()) {
            continue;
        }
        match spread(&changes, &audit).await {
            Ok(()) => return,
            Err(because) => tracing::debug!("spreading over zones has to wait: {because}"),
        }
    }
}

async fn spread(changes: &Changes, audit: &Audit) -> Result<(), ChangeError> {
    let request = ChangeRequest { even_out: true, ..ChangeRequest::default() };
    let planned = changes.start(&request, true, CALLER, None).await?;
    // After any change, even a cancelled one, the layout is the operator's.
    if planned.id == 1 && planned.copies > 0 {
        let change = changes.start(&request, false, CALLER, None).await?;
        audit.started_change(CALLER, &change).await;
    }
    Ok(())
}
