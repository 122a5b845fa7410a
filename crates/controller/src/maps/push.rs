//! Sends the map to brokers whose status shows an older one. Every gateway does, so none has to survive its
//! own write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, within};

const PUT_MAP_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait before a broker is sent the same version again.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// The last push to a broker.
enum Push {
    InFlight,
    Ended { version: u64, at: Instant },
}

/// Runs until the topology closes. At most one push per broker is in flight.
pub(crate) async fn push_to_brokers(cluster: Arc<dyn Cluster>) {
    let mut updates = cluster.topology().clone();
    let mut pushes: BTreeMap<NodeId, Push> = BTreeMap::new();
    let mut calls = JoinSet::new();
    loop {
        let topology = updates.borrow_and_update().clone();
        let mut is_any_behind = false;
        if let Some(map) = &topology.map {
            let version = map.head.version;
            let mut encoded = None;
            let brokers = topology.brokers.iter().chain(&topology.standby);
            for node in brokers.filter(|b| b.reachable && b.map_version < version).map(|b| b.node) {
                is_any_behind = true;
                match pushes.get(&node) {
                    Some(Push::InFlight) => continue,
                    Some(Push::Ended { version: sent, at })
                        if *sent == version && at.elapsed() < RESEND_AFTER =>
                    {
                        continue;
                    }
                    _ => pushes.insert(node, Push::InFlight),
                };
                let (cluster, encoded) =
                    (Arc::clone(&cluster), encoded.get_or_insert_with(|| map.encode()).clone());
                calls.spawn(async move {
                    if let Err(problem) = within(PUT_MAP_TIMEOUT, cluster.put_map(node, encoded)).await {
                        tracing::debug!(%node, version, "could not send the map: {problem}");
                    }
                    (node, version)
                });
            }
        }
        tokio::select! {
            changed = updates.changed() => if changed.is_err() { return },
            Some(Ok((node, version))) = calls.join_next() => {
                pushes.insert(node, Push::Ended { version, at: Instant::now() });
            }
            () = sleep(RESEND_AFTER), if is_any_behind => {}
        }
    }
}
