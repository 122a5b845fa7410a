//! What two positions of a partition say about its history between them.
//!
//! After the loss of a majority, the survivor's log skips far ahead, so that no lost position is used again. After the
//! loss of all replicas, the partition begins a new era, which is a much larger step.

use std::collections::BTreeSet;

use evenkeel_protocol::internal::v1::Recovery;

use crate::chain::{Positions, was_lost};
use crate::map::Refounding;

/// A log skips into the second step of this size after its end. It is a month of entries at 100,000 a second, and fits
/// 256 times into an era.
pub const SKIP_STEP: u64 = 1 << 38;

/// Whether a log has skipped, or begun an era, between these positions.
pub fn has_skipped(earlier: u64, later: u64) -> bool {
    later / SKIP_STEP >= earlier / SKIP_STEP + 2
}

/// Where a log that has reached `position` continued after its `last` recovery. Release 0.5.0 records none, and
/// continues at the start of a step.
pub fn continued_at(position: u64, last: Option<Recovery>) -> u64 {
    last.map_or(0, |last| last.position).clamp(position - position % SKIP_STEP, position)
}

/// The partitions that may lack writes at the `later` positions which they had at the `earlier` ones: they have lost a
/// majority or all replicas in between.
pub fn losses(earlier: &Positions, later: &Positions) -> BTreeSet<u32> {
    let has_lost = |(id, now): &(&u32, &u64)| match earlier.get(id) {
        // An empty partition, or a child that still waited for its keys, had nothing to lose.
        Some(then) => {
            !then.is_multiple_of(Refounding::INDEX_STEP) && has_skipped(*then, **now)
                || was_lost(**id, earlier, later)
        }
        None => was_lost(**id, earlier, later),
    };
    later.iter().filter(has_lost).map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERA: u64 = Refounding::INDEX_STEP;

    #[test]
    fn skips_and_eras_are_losses_but_splits_are_not() {
        let earlier = Positions::from([(1, SKIP_STEP - 1), (2, 7), (3, 7)]);
        let later =
            (1..).zip([SKIP_STEP + 1, 2 * SKIP_STEP, ERA + 1, ERA + 5, ERA + 5, 2 * ERA + 5]).collect();
        assert_eq!(losses(&earlier, &later), [2, 3, 6].into());
    }
}
