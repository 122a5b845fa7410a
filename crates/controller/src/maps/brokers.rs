//! Decides how requests to join, and what brokers report, change their entries in the map. Pure.

use std::collections::BTreeMap;

use evenkeel_cluster::map::{BrokerEntry, ClusterMap, MemberState};
use evenkeel_cluster::topology::Topology;
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::JoinRequest;

/// Most brokers that may be waiting. Entries are never removed, and every broker caches them all.
const WAITING_MAX: usize = 1_000;

/// The entries that are missing or outdated, as they should be.
pub(crate) fn updated_brokers(map: &ClusterMap, topology: &Topology) -> BTreeMap<NodeId, BrokerEntry> {
    let mut updated = BTreeMap::new();
    let reachable = topology.brokers.iter().chain(&topology.standby).filter(|broker| broker.reachable);
    for broker in reachable.filter(|broker| !broker.uuid.is_empty()) {
        if let Some(entry) = map.brokers.get(&broker.node) {
            updated.insert(broker.node, reported(entry, &broker.uuid, &entry.address, &broker.zone));
        }
    }
    let waiting = map.brokers.values().filter(|entry| entry.state == MemberState::Waiting).count();
    let mut vacancies = WAITING_MAX.saturating_sub(waiting);
    let joiners = || topology.joiners.iter().filter(|joiner| may_join(joiner, map, topology));
    for joiner in joiners() {
        let (node, JoinRequest { broker_uuid, address, zone, .. }) = (NodeId(joiner.node_id), joiner);
        // Of two directories that claim one id, the one that the map knows keeps it.
        let entry = map.brokers.get(&node);
        let is_holder = |other: &JoinRequest| {
            other.node_id == node.0 && entry.is_some_and(|entry| entry.uuid == other.broker_uuid)
        };
        if !is_holder(joiner) && joiners().any(is_holder) {
            continue;
        }
        let entry = match entry {
            Some(entry) => reported(entry, broker_uuid, address, zone),
            None if vacancies == 0 => continue,
            None => {
                vacancies -= 1;
                let (uuid, address, zone) = (broker_uuid.clone(), address.clone(), zone.clone());
                BrokerEntry { uuid, address, zone, state: MemberState::Waiting }
            }
        };
        updated.insert(node, entry);
    }
    updated.retain(|node, entry| map.brokers.get(node) != Some(entry));
    updated
}

/// The broker that took the request has checked it too, but cannot know whom this gateway reaches.
fn may_join(joiner: &JoinRequest, map: &ClusterMap, topology: &Topology) -> bool {
    let is_ours = joiner.cluster_uuid.is_empty()
        || map.head.cluster_uuid.is_some_and(|uuid| uuid.to_string() == joiner.cluster_uuid);
    let holder = topology.any_broker(NodeId(joiner.node_id));
    let is_in_use = holder.is_some_and(|holder| holder.reachable && holder.uuid != joiner.broker_uuid);
    is_ours && !is_in_use
}

/// A removed broker stays removed while it keeps its data directory. With a new one, it is a new broker.
fn reported(entry: &BrokerEntry, uuid: &str, address: &str, zone: &str) -> BrokerEntry {
    let is_new = entry.state == MemberState::Left && entry.uuid != uuid;
    let state = if is_new { MemberState::Waiting } else { entry.state };
    BrokerEntry { uuid: uuid.to_owned(), address: address.to_owned(), zone: zone.to_owned(), state }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::BrokerView;

    use super::*;
    use crate::fake_cluster::seed;

    #[test]
    fn joins_and_statuses_update_the_map() {
        use MemberState::{Active, Left, Waiting};
        let mut map = seed(2, 1, 1);
        map.brokers.get_mut(&NodeId(1)).unwrap().state = Left;
        let join = |node_id, uuid: &str| JoinRequest {
            node_id,
            broker_uuid: uuid.into(),
            address: "new:1".into(),
            ..JoinRequest::default()
        };
        let up = |node, uuid: &str, zone: &str| {
            Some(BrokerView { uuid: uuid.into(), zone: zone.into(), ..BrokerView::reachable(node) })
        };
        let table = [
            ("nothing new", up(0, "u0", ""), vec![], None),
            ("a new broker", None, vec![join(2, "x")], Some((2, "x", "new:1", "", Waiting))),
            (
                "of another cluster",
                None,
                vec![JoinRequest { cluster_uuid: "c".into(), ..join(2, "x") }],
                None,
            ),
            ("an id in use", up(0, "u0", ""), vec![join(0, "x")], None),
            ("a new address", up(0, "u0", ""), vec![join(0, "u0")], Some((0, "u0", "new:1", "", Active))),
            ("a member on a new disk", None, vec![join(0, "x")], Some((0, "x", "new:1", "", Active))),
            ("two claims", None, vec![join(0, "u0"), join(0, "x")], Some((0, "u0", "new:1", "", Active))),
            ("a new zone", up(0, "u0", "b"), vec![], Some((0, "u0", "b0:1", "b", Active))),
            ("removed, old volume", None, vec![join(1, "u1")], Some((1, "u1", "new:1", "", Left))),
            ("removed, new volume", up(1, "x", ""), vec![], Some((1, "x", "b1:1", "", Waiting))),
        ];
        for (name, broker, joiners, expected) in table {
            let topology = Topology { brokers: broker.into_iter().collect(), joiners, ..Topology::default() };
            let updated = updated_brokers(&map, &topology);
            let updated = updated.iter().map(|(node, e)| (node.0, &*e.uuid, &*e.address, &*e.zone, e.state));
            assert_eq!(updated.collect::<Vec<_>>(), Vec::from_iter(expected), "{name}");
        }
    }
}
