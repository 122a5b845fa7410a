//! A gateway's view of which partition serves which keys. A stale view is safe, because a partition refuses keys
//! that it does not serve.

use std::collections::BTreeSet;
use std::sync::Arc;

use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::{PartitionId, parent_of, partition_under};

/// Gives every key exactly one partition, also during a doubling. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Owners {
    first_count: u32,
    count: u32,
    /// The children whose keys still go to their parents. All are in `count / 2 + 1..=count`. The set is never
    /// empty, so that equal views compare equal.
    waiting: Option<Arc<BTreeSet<PartitionId>>>,
}

impl Owners {
    /// For a cluster that has grown from `first_count` partitions to `count`. Only children of the last doubling can be
    /// `waiting`.
    pub fn new(first_count: u32, count: u32, waiting: impl IntoIterator<Item = PartitionId>) -> Self {
        let is_new = |child: &PartitionId| count > first_count && (count / 2 + 1..=count).contains(&child.0);
        let waiting: BTreeSet<_> = waiting.into_iter().filter(is_new).collect();
        Self { first_count, count, waiting: (!waiting.is_empty()).then(|| Arc::new(waiting)) }
    }

    /// For a cluster that has never doubled.
    pub fn fixed(count: u32) -> Self {
        Self::new(count, count, [])
    }

    /// How many partitions there are, with waiting children.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// How many partitions the cluster began with.
    pub fn first_count(&self) -> u32 {
        self.first_count
    }

    /// Whether a doubling has ever begun.
    pub fn has_grown(&self) -> bool {
        self.count > self.first_count
    }

    /// The partition that this one was, or is being, split from.
    pub fn parent_of(&self, child: PartitionId) -> Option<PartitionId> {
        parent_of(child, self.first_count)
    }

    /// Whether this is a child that owns nothing yet.
    pub fn is_waiting(&self, id: PartitionId) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.contains(&id))
    }

    /// The children that own nothing yet.
    pub fn waiting(&self) -> impl Iterator<Item = PartitionId> {
        self.waiting.iter().flat_map(|waiting| waiting.iter().copied())
    }

    /// The partitions that are not waiting, by ascending id.
    pub fn serving(&self) -> impl Iterator<Item = PartitionId> {
        (1..=self.count).map(PartitionId).filter(|id| !self.is_waiting(*id))
    }

    /// How many doublings this partition's keys reflect, which is one less for a parent whose child is waiting. A
    /// request about all its keys must carry this number. It is 0 for the system group.
    pub fn doublings(&self, id: PartitionId) -> u32 {
        let all = self.count.checked_div(self.first_count).and_then(u32::checked_ilog2).unwrap_or(0);
        let is_behind = self.is_waiting(PartitionId(id.0.saturating_add(self.count / 2)));
        if id.0 == 0 { 0 } else { all.saturating_sub(u32::from(is_behind)) }
    }

    /// The partition that serves a key.
    pub fn of_key(&self, rules: &[Colocation], key: &[u8]) -> PartitionId {
        let id = partition_under(rules, key, self.count.max(1));
        if self.is_waiting(id) { PartitionId(id.0 - self.count / 2) } else { id }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;

    use super::*;

    #[test]
    fn the_serving_partitions_cover_every_key_once() {
        let owners = Owners::new(3, 12, [2, 7, 12].map(PartitionId));
        assert_eq!(owners.waiting().collect::<Vec<_>>(), [7, 12].map(PartitionId));
        for key in (0..200u32).map(u32::to_be_bytes) {
            let covers = |id: &PartitionId| partition_of(&key, 3 << owners.doublings(*id)) == *id;
            assert_eq!(owners.serving().filter(covers).collect::<Vec<_>>(), [owners.of_key(&[], &key)]);
        }
    }
}
