//! What the planner has to know beyond the map.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_protocol::{NodeId, PartitionId};

/// The observed state of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// A broker without an entry is unreachable.
    pub brokers: BTreeMap<NodeId, BrokerFacts>,
    /// The estimated size of one replica of each group. 0 without an entry.
    pub group_bytes: BTreeMap<PartitionId, u64>,
    /// How much of all those bytes is retained changes, which a split does not copy.
    pub changes_percent: u64,
    /// Replicas on reachable brokers that do not vote, because they are recovering or quarantined.
    pub inactive: BTreeSet<(PartitionId, NodeId)>,
    /// Whether a broker has `partitioning.scheme = "fixed"`. It matters only if the map does not record the hand-made rankings.
    pub has_fixed_layout: bool,
}

/// The observed state of a broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BrokerFacts {
    /// Whether it responds, as a broker of this cluster.
    pub reachable: bool,
    /// Free space on its disk. `None` if unknown, which sets no limit.
    pub free_bytes: Option<u64>,
    /// At least its `data.free_bytes_min`. Writes or compactions stop once less is free, so no copy may use this space.
    pub free_bytes_min: u64,
    /// Whether it refuses writes for lack of space.
    pub disk_full: bool,
}

/// Copies leave this part of a disk's usable space to the WAL and to compactions.
const HEADROOM_DIVISOR: u64 = 5;

impl Facts {
    /// These brokers are reachable, and nothing is known about sizes.
    pub fn reachable(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let up = BrokerFacts { reachable: true, ..BrokerFacts::default() };
        Self { brokers: nodes.into_iter().map(|node| (node, up)).collect(), ..Self::default() }
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.brokers.get(&node).is_some_and(|broker| broker.reachable)
    }

    pub(super) fn votes(&self, group: PartitionId, node: NodeId) -> bool {
        self.is_up(node) && !self.inactive.contains(&(group, node))
    }

    pub(super) fn bytes(&self, group: PartitionId) -> u64 {
        self.group_bytes.get(&group).copied().unwrap_or(0)
    }

    /// How many bytes may be copied to the broker. `None` if it can take no replica, however small.
    pub(super) fn capacity(&self, node: NodeId) -> Option<u64> {
        let broker = self.brokers.get(&node).filter(|broker| broker.reachable && !broker.disk_full)?;
        let usable = broker.free_bytes.map(|free| free.saturating_sub(broker.free_bytes_min));
        Some(usable.map_or(u64::MAX, |usable| usable - usable / HEADROOM_DIVISOR))
    }

    /// The disk space that the broker needs to receive so many bytes as log entries, and not as a snapshot.
    ///
    /// They are also in its WAL. A broker that is short of space truncates that to a quarter of `data.free_bytes_min`,
    /// and it may reach twice its limit first.
    pub(super) fn space_for_entries(&self, node: NodeId, bytes: u64) -> u64 {
        let wal_bytes_max = self.brokers.get(&node).map_or(0, |broker| broker.free_bytes_min / 2);
        bytes.saturating_add(bytes.min(wal_bytes_max))
    }
}
