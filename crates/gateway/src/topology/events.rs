//! The events that describe the difference between two views of the topology. Pure.

use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_protocol::v1::topology_event::Event;
use evenkeel_protocol::v1::{self};

use super::formats::{epoch_to_v1, to_v1};

/// The whole view.
pub(crate) fn snapshot(topology: &Topology) -> v1::TopologyEvent {
    v1::TopologyEvent { event: Some(Event::Snapshot(to_v1(topology))) }
}

/// The events that turn `before` into `after`. Brokers come first, so that a leader's broker is known before
/// the leader. If a change has no event of its own, there is one snapshot instead.
pub(crate) fn events(before: &Topology, after: &Topology) -> Vec<v1::TopologyEvent> {
    if !same_shape(before, after) {
        return vec![snapshot(after)];
    }
    let brokers = before.brokers.iter().zip(&after.brokers);
    let brokers = brokers.filter(|(before, after)| broker_changed(before) != broker_changed(after));
    let brokers = brokers.map(|(_, after)| Event::BrokerChanged(broker_changed(after)));
    let partitions = before.partitions.iter().zip(&after.partitions);
    let partitions = partitions.filter(|(before, after)| before.seen() != after.seen());
    let partitions = partitions.map(|(_, after)| Event::LeaderChanged(leader_changed(after)));
    brokers.chain(partitions).map(|event| v1::TopologyEvent { event: Some(event) }).collect()
}

/// Whether both have the same partitions and rules, and the same brokers apart from what events report about
/// them.
fn same_shape(before: &Topology, after: &Topology) -> bool {
    let rules = |view: &Topology| {
        (view.cluster_size, view.partitions_count, view.replication_factor, view.priority_election)
    };
    let facts = |BrokerView { node, facts, integrity, .. }: &BrokerView| {
        (*node, facts.disk_full, facts.disk_hangs, facts.state_damaged, integrity.clone())
    };
    let brokers = |view: &Topology| view.brokers.iter().map(facts).collect::<Vec<_>>();
    let placed = |(before, after): (&PartitionView, &PartitionView)| {
        before.preferred_leader == after.preferred_leader && before.replicas == after.replicas
    };
    rules(before) == rules(after)
        && (before.cluster_uuid, before.cluster_version) == (after.cluster_uuid, after.cluster_version)
        && before.disagreements == after.disagreements
        && brokers(before) == brokers(after)
        && before.partitions.len() == after.partitions.len()
        && before.partitions.iter().zip(&after.partitions).all(placed)
}

fn broker_changed(broker: &BrokerView) -> v1::BrokerChanged {
    v1::BrokerChanged {
        node_id: broker.node.0,
        host: broker.host.clone(),
        port: broker.port,
        version: broker.version.clone(),
        reachable: broker.reachable,
        draining: broker.stopping,
        drained: broker.drained,
    }
}

fn leader_changed(partition: &PartitionView) -> v1::LeaderChanged {
    v1::LeaderChanged {
        partition_id: partition.id.0,
        leader: partition.leader.map(|node| node.0),
        epoch: partition.epoch.map(epoch_to_v1),
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{Epoch, NodeId, PartitionId};
    use proptest::prelude::*;

    use super::*;

    fn partition(id: u32, leader: Option<u64>, term: u64, node: u64) -> PartitionView {
        PartitionView {
            id: PartitionId(id),
            leader: leader.map(NodeId),
            epoch: (term > 0).then_some(Epoch { term, node: NodeId(node) }),
            preferred_leader: Some(NodeId(0)),
            replicas: vec![NodeId(0), NodeId(1)],
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        }
    }

    fn view(partitions: Vec<PartitionView>) -> Topology {
        Topology {
            cluster_size: 2,
            partitions_count: partitions.len() as u32,
            replication_factor: 2,
            priority_election: true,
            brokers: vec![BrokerView::reachable(0), BrokerView::reachable(1)],
            partitions,
            ..Topology::default()
        }
    }

    fn diff(before: &Topology, after: &Topology) -> Vec<Event> {
        events(before, after).into_iter().map(|event| event.event.unwrap()).collect()
    }

    fn leader_event(partition_id: u32, leader: Option<u64>, term: u64, node_id: u64) -> Event {
        let epoch = Some(v1::Epoch { term, node_id });
        Event::LeaderChanged(v1::LeaderChanged { partition_id, leader, epoch })
    }

    #[test]
    fn leader_changes_carry_the_fencing_token() {
        let before = view(vec![partition(1, Some(0), 3, 0), partition(2, Some(1), 3, 1)]);
        let moved = view(vec![partition(1, Some(1), 4, 1), partition(2, Some(1), 3, 1)]);
        assert_eq!(diff(&before, &moved), [leader_event(1, Some(1), 4, 1)]);
        // The same broker once more: anybody who fences by epoch must know.
        let again = view(vec![partition(1, Some(0), 5, 0), partition(2, Some(1), 3, 1)]);
        assert_eq!(diff(&before, &again), [leader_event(1, Some(0), 5, 0)]);
        let lost = view(vec![partition(1, None, 3, 0), partition(2, None, 3, 1)]);
        let expected = [leader_event(1, None, 3, 0), leader_event(2, None, 3, 1)];
        assert_eq!(diff(&before, &lost), expected);
    }

    #[test]
    fn broker_events_precede_leader_events() {
        let before = view(vec![partition(1, Some(0), 3, 0)]);
        let mut after = view(vec![partition(1, Some(1), 4, 1)]);
        after.brokers[0].reachable = false;
        after.brokers[1].stopping = true;
        let changed = [broker_changed(&after.brokers[0]), broker_changed(&after.brokers[1])];
        assert!(!changed[0].reachable && changed[1].draining);
        let [gone, draining] = changed.map(Event::BrokerChanged);
        assert_eq!(diff(&before, &after), [gone, draining, leader_event(1, Some(1), 4, 1)]);
    }

    #[test]
    fn only_structural_changes_send_a_snapshot() {
        let before = view(vec![partition(1, Some(0), 3, 0)]);
        let mut busy = before.clone();
        busy.partitions[0].records = 9;
        assert_eq!(diff(&before, &busy), []);
        let mut grown = before.clone();
        grown.brokers.push(BrokerView::reachable(2));
        let mut switched = before.clone();
        switched.priority_election = false;
        let mut placed = before.clone();
        placed.partitions[0].preferred_leader = Some(NodeId(1));
        let mut damaged = before.clone();
        damaged.brokers[0].facts.state_damaged = true;
        let mut hanging = before.clone();
        hanging.brokers[0].facts.disk_hangs = true;
        let doubled = view(vec![partition(1, Some(0), 3, 0), partition(2, None, 0, 0)]);
        for after in [doubled, grown, switched, placed, damaged, hanging] {
            assert_eq!(diff(&before, &after), [Event::Snapshot(to_v1(&after))]);
        }
    }

    fn views() -> impl Strategy<Value = Topology> {
        let one = (proptest::option::of(0..2u64), 1..4u64, 0..2u64, any::<bool>());
        (proptest::collection::vec(one, 1..4), any::<bool>(), any::<bool>()).prop_map(
            |(partitions, up, rule)| {
                let partitions = partitions.into_iter().zip(1..);
                let partitions =
                    partitions.map(|((leader, term, node, _), id)| partition(id, leader, term, node));
                let mut view = view(partitions.collect());
                view.brokers[1].reachable = up;
                view.priority_election = rule;
                view
            },
        )
    }

    proptest! {
        #[test]
        fn events_applied_in_order_give_the_last_view(views in proptest::collection::vec(views(), 1..8)) {
            let mut copy = to_v1(&views[0]);
            for pair in views.windows(2) {
                for event in diff(&pair[0], &pair[1]) {
                    match event {
                        Event::Snapshot(snapshot) => copy = snapshot,
                        Event::LeaderChanged(changed) => {
                            let partition = &mut copy.partitions[changed.partition_id as usize - 1];
                            partition.leader = changed.leader;
                            partition.epoch = changed.epoch;
                            partition.term = changed.epoch.map_or(0, |epoch| epoch.term);
                        }
                        Event::BrokerChanged(changed) => {
                            let broker = copy.brokers.iter_mut().find(|b| b.node_id == changed.node_id);
                            broker.unwrap().reachable = changed.reachable;
                        }
                    }
                }
            }
            prop_assert_eq!(copy, to_v1(views.last().unwrap()));
        }
    }
}
