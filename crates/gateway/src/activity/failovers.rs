//! Tells failovers from planned leader transfers, by the topology alone. Pure.
//!
//! A leader that transfers a partition soon reports its successor's term. One that has failed is down, hung or
//! cut off before it does.

use std::time::{Duration, SystemTime};

use evenkeel_cluster::topology::{BrokerView, PartitionView, Topology};
use evenkeel_protocol::{Epoch, NodeId};

/// A reachable broker that does not know its successor after this long is cut off from its peers.
const UNAWARE_MAX: Duration = Duration::from_secs(10);

/// A partition that its leader has lost by a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) node: NodeId,
    pub(super) at: SystemTime,
}

/// The last leader of each partition. The first is partition 1's.
#[derive(Debug, Default)]
pub(super) struct FailoverDetector(Vec<Option<LastLeader>>);

#[derive(Clone, Copy, Debug)]
struct LastLeader {
    node: NodeId,
    lost_at: Option<SystemTime>,
    /// Its broker was down, or its disk failing, at some time since `lost_at`.
    has_failed: bool,
}

impl FailoverDetector {
    /// The failovers that this view confirms.
    pub(super) fn observe(&mut self, view: &Topology, now: SystemTime) -> Vec<Loss> {
        self.0.resize(view.partitions.len(), None);
        let mut losses = Vec::new();
        for (partition, last) in view.partitions.iter().zip(&mut self.0) {
            if let Some(former) = last.as_mut().filter(|last| Some(last.node) != partition.leader) {
                let at = *former.lost_at.get_or_insert(now);
                let broker = view.broker(former.node);
                former.has_failed |= broker.is_some_and(is_failing);
                if partition.leader.is_none() {
                    continue;
                }
                let is_unaware = broker.is_some_and(|broker| is_unaware(broker, partition));
                let is_overdue = now.duration_since(at).is_ok_and(|waited| waited >= UNAWARE_MAX);
                if former.has_failed || (is_unaware && is_overdue) {
                    losses.push(Loss { node: former.node, at });
                } else if is_unaware {
                    continue;
                }
            }
            *last = partition.leader.map(|node| LastLeader { node, lost_at: None, has_failed: false });
        }
        losses
    }
}

fn is_failing(broker: &BrokerView) -> bool {
    !broker.reachable || broker.facts.disk_hangs || broker.facts.disk_full
}

/// Whether a broker should report the partition's new term, and has not. One that is stopping may exit first.
fn is_unaware(broker: &BrokerView, partition: &PartitionView) -> bool {
    let term = partition.epoch.map_or(0, |Epoch { term, .. }| term);
    let held = broker.replicas.binary_search_by_key(&partition.id, |replica| replica.partition);
    !broker.stopping && held.is_ok_and(|at| broker.replicas[at].term < term)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use evenkeel_cluster::topology::ReplicaView;

    use super::*;

    /// The leader of the only partition, and the state of broker 0, which led it in term 1.
    type Step = (Option<u64>, &'static str);

    fn view((leader, state): Step) -> Topology {
        let term = 1 + leader.unwrap_or(0);
        let partition = PartitionView {
            leader: leader.map(NodeId),
            epoch: Some(Epoch { term, node: NodeId(leader.unwrap_or(0)) }),
            ..PartitionView::unknown(1)
        };
        let known = if state == "aware" { term } else { 1 };
        let broker = BrokerView {
            reachable: state != "down",
            stopping: state == "stopping",
            replicas: vec![ReplicaView { term: known, ..ReplicaView::following(1) }],
            ..BrokerView::reachable(0)
        };
        Topology { brokers: vec![broker], partitions: vec![partition], ..Topology::default() }
    }

    #[test]
    fn only_unplanned_changes_are_failovers() {
        let table: [(&str, &[Step], bool); 8] = [
            ("killed", &[(None, "down"), (Some(1), "down"), (Some(1), "down")], true),
            ("back before the election ends", &[(None, "down"), (Some(1), "aware")], true),
            ("hung", &[(Some(1), "up"), (Some(1), "down")], true),
            ("cut off from its peers", &[(Some(1), "up"); 3], true),
            ("transferred", &[(None, "up"), (Some(1), "up"), (Some(1), "aware"), (Some(1), "down")], false),
            ("stopped", &[(Some(1), "stopping"), (Some(1), "down")], false),
            ("elected again", &[(None, "down"), (Some(0), "up"), (Some(1), "aware")], false),
            ("without a successor", &[(None, "down"); 3], false),
        ];
        let time = |step: u32| UNIX_EPOCH + step * UNAWARE_MAX / 2;
        for (name, steps, is_failover) in table {
            let mut detector = FailoverDetector::default();
            let all = [(Some(0), "up")].into_iter().chain(steps.iter().copied()).zip(0..);
            let losses: Vec<Loss> =
                all.flat_map(|(step, at)| detector.observe(&view(step), time(at))).collect();
            let expected = is_failover.then_some(Loss { node: NodeId(0), at: time(1) });
            assert_eq!(losses, Vec::from_iter(expected), "{name}");
        }
    }
}
