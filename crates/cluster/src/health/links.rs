//! Findings about the links between brokers.

use std::collections::BTreeSet;

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::{NodeId, PartitionId};

use crate::topology::Topology;
use crate::words::{PARTITIONS_NAMED_MAX, shortened};

/// An election takes two round trips, and so may the renewal of a lease.
const ROUND_TRIPS_PER_LEASE: u32 = 2;
/// Geographic distance cannot explain a longer round trip.
const DISTANCE_MS_MAX: u32 = 1_000;

/// From one broker to another.
pub type Link = (NodeId, NodeId);

/// The links that an election or a transfer could need, and that do not work although both brokers run.
pub(super) fn missing(topology: &Topology) -> Vec<Link> {
    let running = || topology.brokers.iter().filter(|broker| broker.is_healthy());
    let share_a_group = |(from, to): &Link| {
        let mut groups = topology.system.iter().chain(&topology.partitions);
        groups.any(|group| group.replicas.contains(from) && group.replicas.contains(to))
    };
    let mut links = Vec::new();
    // A broker that has reported no vitals has no lease, and its links are unknown.
    for from in running().filter(|broker| broker.vitals.lease_ms > 0) {
        let is_silent =
            |to: &NodeId| *to != from.node && from.vitals.peers.iter().all(|peer| peer.node_id != to.0);
        links.extend(
            running().map(|to| to.node).filter(is_silent).map(|to| (from.node, to)).filter(share_a_group),
        );
    }
    links
}

/// The voters whose brokers run, and to which their leaders have no connection.
pub(super) fn cut_off(topology: &Topology) -> impl Iterator<Item = (PartitionId, NodeId)> {
    let of_partitions = topology
        .brokers
        .iter()
        .flat_map(|broker| broker.replicas.iter().map(|replica| (broker.node, replica)));
    let replicas =
        of_partitions.chain(topology.system_replicas.iter().map(|(node, replica)| (*node, replica)));
    let cut = replicas.filter(|(_, replica)| replica.cut_off && !replica.learner);
    cut.map(|(node, replica)| (replica.partition, node))
}

/// The links that leaders lack now, and those that have been missing for a while.
pub(super) fn cut(topology: &Topology, lasting: &BTreeSet<Link>) -> Option<Finding> {
    let links: BTreeSet<Link> = cut_off(topology)
        .filter_map(|(id, node)| Some((topology.partition(id)?.leader?, node)))
        .chain(lasting.iter().copied())
        .collect();
    let what = shortened(
        links.iter().map(|(from, to)| format!("broker {from} cannot reach broker {to}")),
        PARTITIONS_NAMED_MAX,
    );
    (!links.is_empty()).then(|| {
        Finding::new(
            FindingKind::LinkCut,
            State::Degraded,
            what,
            "both are running, so check the network between them, and their logs",
        )
    })
}

pub(super) fn slow(topology: &Topology) -> Option<Finding> {
    let links =
        topology.brokers.iter().flat_map(|broker| broker.vitals.peers.iter().map(move |peer| (broker, peer)));
    let (broker, peer) = links
        .filter(|(broker, peer)| peer.round_trip_ms > broker.vitals.lease_ms / ROUND_TRIPS_PER_LEASE)
        .max_by_key(|(_, peer)| peer.round_trip_ms)?;
    let what = format!(
        "the round trip of {} ms from broker {} to broker {} is too long for the lease",
        peer.round_trip_ms, broker.node, peer.node_id
    );
    let floor_ms = peer.round_trip_floor_ms.unwrap_or(peer.round_trip_ms);
    if floor_ms <= peer.round_trip_ms / 2 || peer.round_trip_ms > DISTANCE_MS_MAX {
        let fix = format!(
            "it has been as short as {floor_ms} ms; check the link's bandwidth, packet loss and route, and both brokers' CPU"
        );
        return Some(Finding::warning(FindingKind::Congestion, what, fix));
    }
    let lease_ms = (3 * u64::from(peer.round_trip_ms)).next_multiple_of(500);
    Some(Finding::warning(
        FindingKind::Distance,
        what,
        format!("set raft.lease to {lease_ms}ms on every broker"),
    ))
}
