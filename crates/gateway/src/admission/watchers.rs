//! Bounds on watches, of records and of the topology together, and on the partitions that they follow: for
//! each watch, each partition takes memory here and at its leader.

use super::budget::{Budget, Permit};
use crate::refusals::Refusal;

/// Clones share the budgets.
#[derive(Clone, Debug)]
pub(crate) struct Watchers {
    watches: Budget,
    partitions: Budget,
}

impl Watchers {
    pub(crate) fn new(watchers_max: usize, partitions_max: usize) -> Self {
        Self { watches: Budget::new(watchers_max), partitions: Budget::new(partitions_max) }
    }

    /// A permit for one watch.
    pub(crate) fn admit(&self) -> Result<Permit, Refusal> {
        self.watches.try_acquire(1).ok_or(Refusal::TooManyWatchers { watchers_max: self.watches.capacity() })
    }

    /// A permit for the partitions of one watch. A watch that exceeds the whole budget runs alone.
    pub(crate) fn admit_partitions(&self, count: usize) -> Result<Permit, Refusal> {
        let mut permit = self.partitions.empty_permit();
        Self::resize_partitions(&mut permit, count).map(|()| permit)
    }

    /// Adapts such a permit when a split changes the watch's partitions.
    pub(crate) fn resize_partitions(permit: &mut Permit, count: usize) -> Result<(), Refusal> {
        let partitions_max = permit.budget().capacity();
        let needed = count.min(partitions_max);
        permit.shrink_to(needed);
        let more = needed - permit.amount();
        permit.try_grow(more).then_some(()).ok_or(Refusal::TooManyWatchedPartitions { partitions_max })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_count_against_the_budget() {
        let watchers = Watchers::new(2, 10);
        let [mut one, mut other] = [3, 3].map(|count| watchers.admit_partitions(count).unwrap());
        assert!(Watchers::resize_partitions(&mut one, 6).is_ok());
        assert!(Watchers::resize_partitions(&mut other, 6).is_err());
    }

    #[test]
    fn an_oversized_watch_runs_alone() {
        let watchers = Watchers::new(1, 10);
        let one = watchers.admit_partitions(1).unwrap();
        assert!(watchers.admit_partitions(100).is_err());
        drop(one);
        let _all = watchers.admit_partitions(100).unwrap();
        assert!(watchers.admit_partitions(1).is_err());
    }
}
