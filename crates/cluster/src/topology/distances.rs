//! What follows from the round trips that brokers measure.

use std::time::Duration;

use evenkeel_protocol::{NodeId, PartitionId};

use super::view::{PartitionView, Topology};
use crate::freeze::distance;

impl Topology {
    /// Zero if `from` reports none.
    pub fn round_trip(&self, from: NodeId, to: NodeId) -> Duration {
        let link =
            self.broker(from).and_then(|broker| broker.vitals.peers.iter().find(|peer| peer.node_id == to.0));
        Duration::from_millis(link.map_or(0, |link| link.round_trip_ms.into()))
    }

    /// The longest round trip that a transfer to `target` waits for: from the leader, or to a majority.
    pub fn transfer_round_trip(&self, partition: &PartitionView, target: NodeId) -> Duration {
        let mut to_voters: Vec<Duration> =
            partition.replicas.iter().map(|node| self.round_trip(target, *node)).collect();
        to_voters.sort_unstable();
        let from_leader = partition.leader.map(|leader| self.round_trip(leader, target));
        from_leader.max(to_voters.get(to_voters.len() / 2).copied()).unwrap_or_default()
    }

    /// How many entries and bytes a follower may lag by only because they are in flight. It is twice the
    /// average, since writes come in bursts.
    pub fn in_flight(&self, partition: PartitionId, follower: NodeId) -> (u64, u64) {
        let led = self.partition(partition).and_then(|view| view.leader.zip(view.load));
        led.map_or((0, 0), |(leader, load)| load.during(2 * distance(self.round_trip(leader, follower))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_follower_has_entries_in_flight() {
        let mut leader = crate::topology::BrokerView::reachable(0);
        leader.vitals.peers = [(1, 1), (2, 150)]
            .map(|(node_id, round_trip_ms)| evenkeel_protocol::internal::v1::PeerLink {
                node_id,
                round_trip_ms,
                round_trip_floor_ms: None,
            })
            .into();
        let partition = PartitionView {
            leader: Some(NodeId(0)),
            load: Some(crate::load::Load::per_second(0, 100, 10_000)),
            ..PartitionView::unknown(1)
        };
        let topology = Topology { brokers: vec![leader], partitions: vec![partition], ..Topology::default() };
        assert_eq!(
            [1, 2].map(|node| topology.in_flight(PartitionId(1), NodeId(node))),
            [(0, 0), (30, 3_000)]
        );
    }
}
