//! Finds the brokers that `cluster.brokers` does not name, by fetching the cluster map from those that it does.
//!
//! Every broker caches the map, so this needs no quorum. Until the cluster has stored one, a broker's
//! configuration stands in for it.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_cluster::topology::{Event, SharedTopology, Topology};
use evenkeel_protocol::internal::v1::GetMapRequest;
use evenkeel_protocol::{Backoff, NodeId};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::links::broker_links::BrokerLinks;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for the topology to show a map that was fetched. It doubles while fetching does not help.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What to ask for, and which brokers have it.
#[derive(Debug, PartialEq)]
struct Fetch {
    request: GetMapRequest,
    from: Vec<NodeId>,
}

/// `None` if no reachable broker knows more than the topology shows. Pure.
fn next_fetch(topology: &Topology) -> Option<Fetch> {
    let known_version = topology.map.as_ref().map_or(0, |map| map.head.version);
    let reachable = || topology.brokers.iter().chain(&topology.standby).filter(|broker| broker.reachable);
    let newest = reachable().map(|broker| broker.map_version).max()?;
    let or_seed = topology.map.is_none() && topology.brokers.len() < topology.cluster_size as usize;
    (newest > known_version || or_seed).then(|| Fetch {
        request: GetMapRequest { known_version, or_seed },
        from: reachable().filter(|broker| broker.map_version == newest).map(|broker| broker.node).collect(),
    })
}

/// Whether the topology lists all brokers that the reachable ones know.
pub(crate) fn is_complete(topology: &Topology) -> bool {
    next_fetch(topology).is_none()
}

/// Sends every map that it fetches to `events`, until the gateway stops.
pub(crate) async fn run(
    mut topology: watch::Receiver<SharedTopology>,
    links: BrokerLinks,
    events: mpsc::Sender<Event>,
) {
    let (mut last_request, mut repeats, mut reported) = (None, 0u32, String::new());
    for attempt in 0usize.. {
        let found = topology.wait_for(|view| next_fetch(view).is_some()).await.map(|view| next_fetch(&view));
        let Ok(Some(Fetch { request, from })) = found else { return };
        repeats = if last_request.replace(request) == Some(request) { repeats.saturating_add(1) } else { 0 };
        let node = from[attempt % from.len()];
        match fetch(&links, node, request).await {
            Ok(Some(map)) => drop(events.send(Event::Map(Arc::new(map))).await),
            Ok(None) => {}
            // Log once per kind of problem, not once per attempt.
            Err(problem) if problem == reported => {}
            Err(problem) => {
                tracing::warn!(broker = %node, "{problem}");
                reported = problem;
            }
        }
        sleep(Backoff::new(PAUSE_MIN, PAUSE_MAX).delay_after(repeats, rand::random())).await;
    }
}

async fn fetch(
    links: &BrokerLinks,
    node: NodeId,
    request: GetMapRequest,
) -> Result<Option<ClusterMap>, String> {
    let Some(link) = links.get(node) else { return Ok(None) };
    let problem = match timeout(CALL_TIMEOUT, link.membership_client().get_map(request)).await {
        Ok(Ok(response)) => return ClusterMap::decode(response.get_ref()).map_err(|error| error.to_string()),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("no response in {}", humantime::format_duration(CALL_TIMEOUT)),
    };
    Err(format!("cannot fetch the cluster map: {problem}; trying again"))
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::BrokerView;

    use super::*;

    fn broker(node: u64, map_version: u64, reachable: bool) -> BrokerView {
        BrokerView { map_version, reachable, ..BrokerView::reachable(node) }
    }

    #[test]
    fn a_seed_is_fetched_only_while_brokers_are_missing() {
        let view = |cluster_size, brokers| Topology { cluster_size, brokers, ..Topology::default() };
        assert_eq!(next_fetch(&view(1, vec![broker(0, 0, true)])), None);
        assert_eq!(next_fetch(&view(3, vec![broker(0, 0, false)])), None);
        let seed =
            Fetch { request: GetMapRequest { known_version: 0, or_seed: true }, from: vec![NodeId(0)] };
        assert_eq!(next_fetch(&view(3, vec![broker(0, 0, true)])), Some(seed));
    }

    #[test]
    fn the_newest_map_of_any_reachable_broker_is_fetched() {
        let brokers = vec![broker(0, 4, true), broker(1, 9, false), broker(2, 5, true)];
        let view = Topology { brokers, standby: vec![broker(3, 5, true)], ..Topology::default() };
        assert_eq!(next_fetch(&view).unwrap().from, [NodeId(2), NodeId(3)]);
    }
}
