//! What to ask of the cluster so that its members are the pods of a StatefulSet. Pure.

use evenkeel_admin::changes::follow::has_joined;
use evenkeel_admin::changes::partition_count;
use evenkeel_api::changes::{ChangeRequest, Map, MapBroker, MapBrokerState};

/// A broker that joins tries this many others.
const SEEDS_MAX: usize = 5;

/// The cluster that the chart's values ask for. Its brokers are numbered from 0.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    pub brokers: u64,
    pub replication_factor: u32,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    Done,
    /// Wait until this broker has joined.
    Await(u64),
    Change(ChangeRequest),
}

/// The brokers that have no pod at this size, and have not left.
pub fn surplus(map: &Map, size: Size) -> Vec<u64> {
    let stays = |broker: &&MapBroker| broker.node_id >= size.brokers && broker.state != MapBrokerState::Left;
    map.brokers.iter().filter(stays).map(|broker| broker.node_id).collect()
}

/// New brokers are added together, so that no replica moves twice. Surplus ones do not wait for them.
pub fn next(map: &Map, size: Size) -> Next {
    let is_active = |node: u64| active(map).any(|broker| broker.node_id == node);
    let (add, absent): (Vec<u64>, Vec<u64>) =
        (0..size.brokers).filter(|node| !is_active(*node)).partition(|node| has_joined(map, *node));
    let remove = surplus(map, size);
    if let Some(node) = absent.first().filter(|_| remove.is_empty()) {
        return Next::Await(*node);
    }
    let replication_factor = Some(size.replication_factor).filter(|factor| *factor != map.replication_factor);
    let request = ChangeRequest { add, remove, replication_factor, ..ChangeRequest::default() };
    if request == ChangeRequest::default() { Next::Done } else { Next::Change(request) }
}

/// The doubling that leads to `wanted` partitions. Fewer than there are, as after a rollback, change nothing.
pub fn doubling(map: &Map, wanted: u32) -> Option<ChangeRequest> {
    let present = partition_count(map);
    let continues = wanted >= present && !map.unfinished_splits.is_empty();
    let partitions = Some(if continues { present } else { wanted });
    (continues || wanted > present).then(|| ChangeRequest { partitions, ..ChangeRequest::default() })
}

/// Whether a running change leads away from this size. Replacing a broker that is down does not.
pub fn contradicts(running: &ChangeRequest, map: &Map, size: Size) -> bool {
    running.add.iter().any(|node| *node >= size.brokers)
        || running.remove.iter().any(|node| *node < size.brokers && has_joined(map, *node))
}

/// Whether the broker holds replicas, or is about to.
pub fn is_member(map: &Map, node: u64) -> bool {
    let is_idle =
        |broker: &MapBroker| broker.state == MapBrokerState::Left || broker.state == MapBrokerState::Waiting;
    map.brokers.iter().any(|broker| broker.node_id == node && !is_idle(broker))
}

fn active(map: &Map) -> impl Iterator<Item = &MapBroker> {
    map.brokers.iter().filter(|broker| broker.state == MapBrokerState::Active)
}

/// The value of `cluster.join`.
pub fn seeds(map: &Map) -> String {
    active(map).take(SEEDS_MAX).map(|broker| broker.address.as_str()).collect::<Vec<_>>().join(",")
}

/// Each member's zone as `NODE_ID=ZONE`; empty if none has one.
pub fn zones(map: &Map) -> String {
    let zoned = active(map).filter(|broker| !broker.zone.is_empty());
    zoned.map(|broker| format!("{}={}", broker.node_id, broker.zone)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A map with one letter for each broker: Active, Waiting, leavinG or Left. Lower case is down.
    pub fn map(brokers: &str) -> Map {
        let broker = |(node_id, letter): (u64, char)| MapBroker {
            node_id,
            address: format!("b{node_id}:1"),
            zone: String::new(),
            state: match letter.to_ascii_uppercase() {
                'A' => MapBrokerState::Active,
                'W' => MapBrokerState::Waiting,
                'G' => MapBrokerState::Leaving,
                _ => MapBrokerState::Left,
            }
            .into(),
            reachable: letter.is_ascii_uppercase(),
            replicas: 0,
            leaders: 0,
            bytes: 0,
        };
        let brokers = (0..).zip(brokers.chars()).map(broker).collect();
        Map { version: 1, replication_factor: 3, brokers, ..Map::default() }
    }

    fn request(add: &[u64], remove: &[u64], replication_factor: Option<u32>) -> ChangeRequest {
        ChangeRequest { add: add.to_vec(), remove: remove.to_vec(), replication_factor, ..Default::default() }
    }

    #[test]
    fn members_follow_the_pods() {
        let change = |add: &[u64], remove: &[u64], factor| Next::Change(request(add, remove, factor));
        let table = [
            ("AAA", 3, 3, Next::Done),
            ("AaAll", 3, 3, Next::Done),
            ("AAA", 5, 3, Next::Await(3)),
            ("AAAWl", 5, 3, Next::Await(4)),
            ("AAAWW", 5, 5, change(&[3, 4], &[], Some(5))),
            ("AAALL", 5, 3, change(&[3, 4], &[], None)),
            ("AAAGG", 5, 3, change(&[3, 4], &[], None)),
            ("AAAAa", 3, 3, change(&[], &[3, 4], None)),
            ("AAAW", 3, 3, change(&[], &[3], None)),
            ("ALAAA", 3, 3, change(&[1], &[3, 4], None)),
            ("AlAAA", 4, 3, change(&[], &[4], None)),
            ("AAA", 1, 1, change(&[], &[1, 2], Some(1))),
        ];
        for (state, brokers, replication_factor, expected) in table {
            assert_eq!(
                next(&map(state), Size { brokers, replication_factor }),
                expected,
                "{state} to {brokers}"
            );
        }
    }

    #[test]
    fn only_a_change_in_the_other_direction_is_cancelled() {
        let table = [
            ("AAAAA", request(&[3, 4], &[], None), 3, true),
            ("AAAAA", request(&[3, 4], &[], None), 6, false),
            ("AAAGG", request(&[], &[3, 4], None), 5, true),
            ("AAAGG", request(&[], &[3, 4], None), 3, false),
            ("AgAAA", request(&[], &[1], None), 5, false),
        ];
        for (state, running, brokers, expected) in table {
            let size = Size { brokers, replication_factor: 3 };
            assert_eq!(contradicts(&running, &map(state), size), expected, "{running:?} to {brokers}");
        }
    }

    #[test]
    fn partitions_only_grow() {
        let mut map = Map { partitions: vec![Default::default(); 1 + 6], ..map("AAA") };
        let asked = |map: &Map| [3, 6, 12].map(|wanted| doubling(map, wanted)?.partitions);
        assert_eq!(asked(&map), [None, None, Some(12)]);
        map.unfinished_splits = vec![5];
        assert_eq!(asked(&map), [None, Some(6), Some(6)]);
    }

    #[test]
    fn seeds_are_members() {
        assert_eq!(seeds(&map("ALaWAAAA")), "b0:1,b2:1,b4:1,b5:1,b6:1");
    }
}
