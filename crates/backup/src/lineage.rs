//! Whether a later state of a cluster descends from an earlier one. Pure.
//!
//! Positions alone cannot say. A partition that recovers from an old copy abandons every recovery since that copy, and
//! may continue below or beside their positions. So a state also names the recoveries that have led to it.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_cluster::chain::Positions;
use evenkeel_cluster::history::{has_skipped, losses};
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::Recovery;

/// The last recoveries of each partition that has had any, oldest first.
pub type Recoveries = BTreeMap<u32, Vec<Recovery>>;

/// Where a backup ends, or where a running cluster is.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    pub positions: Positions,
    pub recoveries: Recoveries,
}

impl Lineage {
    pub fn recoveries_of(&self, partition: u32) -> &[Recovery] {
        self.recoveries.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// The first recovery of this partition that did not lead to the `earlier` state.
    pub fn first_recovery_since(&self, earlier: &Self, partition: u32) -> Option<Recovery> {
        // An empty partition, or a child that still waited for its keys, had nothing to lose.
        let then =
            *earlier.positions.get(&partition).filter(|at| !at.is_multiple_of(Refounding::INDEX_STEP))?;
        let led_to_earlier = |recovery: &Recovery| match earlier.recoveries_of(partition) {
            // Releases before 0.6.0 name none.
            [] => (then - then % Refounding::INDEX_STEP..=then).contains(&recovery.position),
            named => named.contains(recovery),
        };
        let ours = self.recoveries_of(partition).iter().copied();
        ours.rev().take_while(|recovery| !led_to_earlier(recovery)).last()
    }

    /// The partitions that may lack writes which they had in the `earlier` state.
    pub fn losses_since(&self, earlier: &Self) -> BTreeSet<u32> {
        let mut lost = losses(&earlier.positions, &self.positions);
        lost.extend(self.recovered_since(earlier));
        lost
    }

    /// The partitions that have a [`Self::first_recovery_since`].
    pub fn recovered_since(&self, earlier: &Self) -> impl Iterator<Item = u32> {
        self.positions.keys().copied().filter(|id| self.first_recovery_since(earlier, *id).is_some())
    }
}

/// The partitions at these positions that have ever had a loss, in a cluster that began with `first_count`.
pub fn ever_lost(positions: &Positions, first_count: u32) -> BTreeSet<u32> {
    let mut lost = losses(&(1..=first_count).map(|id| (id, 1)).collect(), positions);
    let skipped = positions.iter().filter(|(_, at)| has_skipped(0, *at % Refounding::INDEX_STEP));
    lost.extend(skipped.map(|(id, _)| id));
    lost
}

#[cfg(test)]
mod tests {
    use evenkeel_cluster::history::SKIP_STEP;

    use super::*;

    const ERA: u64 = Refounding::INDEX_STEP;

    #[test]
    fn recoveries_from_one_copy_are_told_apart_at_any_position() {
        let recovery = |id, position| Recovery { id, position, ..Recovery::default() };
        let state = |recoveries: &[Recovery]| Lineage {
            positions: [(1, recoveries.last().map_or(0, |last| last.position) + 50)].into(),
            recoveries: [(1, recoveries.to_vec())].into(),
        };
        let (first, twin) = (recovery(1, 2 * SKIP_STEP + 7), recovery(2, 2 * SKIP_STEP + 7));
        let (next, era, twin_era) = (recovery(3, 4 * SKIP_STEP), recovery(4, ERA), recovery(5, ERA));
        let unnamed = |of| Lineage { recoveries: Recoveries::new(), ..state(&[of]) };
        for (earlier, later, expected) in [
            (state(&[first]), state(&[first]), None),
            (state(&[]), state(&[first, next]), Some(first)),
            (state(&[first]), state(&[first, next]), Some(next)),
            (state(&[first]), state(&[twin]), Some(twin)),
            (state(&[first, next]), state(&[twin]), Some(twin)),
            (state(&[era]), state(&[twin_era]), Some(twin_era)),
            (unnamed(first), state(&[first]), None),
            (unnamed(era), state(&[first]), Some(first)),
        ] {
            assert_eq!(later.first_recovery_since(&earlier, 1), expected, "{earlier:?} to {later:?}");
            assert_eq!(later.losses_since(&earlier).len(), usize::from(expected.is_some()));
        }
    }

    #[test]
    fn a_split_is_no_loss() {
        let positions =
            (1..).zip([9, 2 * SKIP_STEP, ERA + 9, ERA + 9, ERA + 2 * SKIP_STEP, 2 * ERA + 9]).collect();
        assert_eq!(ever_lost(&positions, 3), [2, 3, 5, 6].into());
    }
}
