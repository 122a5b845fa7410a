//! Findings about the links between brokers.

use std::collections::BTreeSet;

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::NodeId;

use crate::topology::Topology;
use crate::words::{PARTITIONS_NAMED_MAX, shortened};

/// An election takes two round trips, and so may the renewal of a lease.
const ROUND_TRIPS_PER_LEASE: u32 = 2;
/// No distance explains a longer round trip.
const DISTANCE_MS_MAX: u32 = 1_000;

pub(super) fn cut(topology: &Topology) -> Option<Finding> {
    let of_partitions = topology
        .brokers
        .iter()
        .flat_map(|broker| broker.replicas.iter().map(|replica| (broker.node, replica)));
    let replicas =
        of_partitions.chain(topology.system_replicas.iter().map(|(node, replica)| (*node, replica)));
    let cut = replicas.filter(|(_, replica)| replica.cut_off && !replica.learner);
    let links: BTreeSet<(NodeId, NodeId)> = cut
        .filter_map(|(node, replica)| Some((topology.partition(replica.partition)?.leader?, node)))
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
