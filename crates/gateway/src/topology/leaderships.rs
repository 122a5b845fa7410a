//! Recent leaders of each partition, as this gateway saw them. Kept in memory, so a restarted gateway begins
//! with none.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::SystemTime;

use evenkeel_api::partitions::Leadership;
use evenkeel_cluster::topology::{SeenLeader, SharedTopology, Topology};
use evenkeel_controller::clock::timestamp;
use evenkeel_protocol::{Epoch, PartitionId};
use parking_lot::Mutex;
use tokio::sync::watch;

/// How many are kept for each partition. Older ones are forgotten.
const LEADERSHIPS_KEPT_MAX: usize = 50;

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaderships(Arc<Mutex<Vec<Seen>>>);

/// What was seen of one partition. The first is partition 1's.
#[derive(Clone, Debug, Default)]
struct Seen {
    last: SeenLeader,
    /// Oldest first.
    kept: VecDeque<Leadership>,
}

impl Leaderships {
    /// Takes in every view that is published, until no more are.
    pub(crate) async fn follow(self, mut topology: watch::Receiver<SharedTopology>) {
        while topology.changed().await.is_ok() {
            let view = topology.borrow_and_update().clone();
            self.take(&view, SystemTime::now());
        }
    }

    fn take(&self, view: &Topology, now: SystemTime) {
        let mut all = self.0.lock();
        all.resize(view.partitions.len(), Seen::default());
        for (partition, seen) in view.partitions.iter().zip(all.iter_mut()) {
            if seen.last == partition.seen() {
                continue;
            }
            seen.last = partition.seen();
            if seen.kept.len() == LEADERSHIPS_KEPT_MAX {
                seen.kept.pop_front();
            }
            seen.kept.push_back(Leadership {
                at: timestamp(now),
                leader: partition.leader.map(|node| node.0),
                term: partition.epoch.map(|Epoch { term, .. }| term),
            });
        }
    }

    /// Those of a partition, newest first.
    pub(crate) fn of(&self, partition: PartitionId) -> Vec<Leadership> {
        let all = self.0.lock();
        let seen = (partition.0 as usize).checked_sub(1).and_then(|at| all.get(at));
        seen.map(|seen| seen.kept.iter().rev().cloned().collect()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::topology::PartitionView;

    use evenkeel_protocol::NodeId;

    use super::*;

    fn led(leader: Option<u64>, term: u64) -> Topology {
        let partition = PartitionView {
            id: PartitionId(1),
            leader: leader.map(NodeId),
            epoch: Some(Epoch { term, node: NodeId(0) }),
            preferred_leader: None,
            replicas: Vec::new(),
            records: 0,
            leader_caught_up: true,
            ..PartitionView::unknown(0)
        };
        Topology { partitions_count: 1, partitions: vec![partition], ..Topology::default() }
    }

    fn history(leaderships: &Leaderships) -> Vec<(Option<u64>, Option<u64>)> {
        leaderships.of(PartitionId(1)).iter().map(|l| (l.leader, l.term)).collect()
    }

    #[test]
    fn each_change_of_leadership_is_kept_once_and_the_newest_comes_first() {
        let leaderships = Leaderships::default();
        let now = SystemTime::now();
        for (leader, term) in
            [(Some(0), 1), (Some(0), 1), (None, 1), (Some(2), 3), (Some(2), 3), (Some(2), 4)]
        {
            leaderships.take(&led(leader, term), now);
        }
        let expected = [(Some(2), Some(4)), (Some(2), Some(3)), (None, Some(1)), (Some(0), Some(1))];
        assert_eq!(history(&leaderships), expected);
        assert!(leaderships.of(PartitionId(2)).is_empty());
    }

    #[test]
    fn the_oldest_are_forgotten() {
        let leaderships = Leaderships::default();
        for term in 1..=LEADERSHIPS_KEPT_MAX as u64 + 3 {
            leaderships.take(&led(Some(0), term), SystemTime::now());
        }
        let history = history(&leaderships);
        assert_eq!(history.len(), LEADERSHIPS_KEPT_MAX);
        assert_eq!(history.last(), Some(&(Some(0), Some(4))));
    }
}
