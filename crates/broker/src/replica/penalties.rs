//! Remembers transfer targets that failed, so that a leader that must leave tries the others first. Pure.
//!
//! One slow target can use up the whole pause budget of a step-down. If the next step-down kept the same order,
//! no other target would ever be tried. A rebalance ignores penalties, because only its own target gives balance.

use std::iter::repeat_n;
use std::time::{Duration, Instant};

use evenkeel_protocol::NodeId;

/// How often a run tries a target of an idle partition before the next one: a stall may be brief. Writes wait
/// for a target only once.
pub const TRIES_WHILE_IDLE: usize = 2;
/// How long a penalty lasts. A gateway retries a drain within it.
pub const PENALTY_DURATION: Duration = Duration::from_secs(3_600);

/// One entry for each failed try.
#[derive(Debug, Default)]
pub struct Penalties(Vec<(NodeId, Instant)>);

impl Penalties {
    /// Counts a failure of `target` as so many tries.
    pub fn add(&mut self, target: NodeId, tries: usize, now: Instant) {
        self.0.retain(|(_, at)| now.saturating_duration_since(*at) < PENALTY_DURATION);
        self.0.extend(repeat_n((target, now), tries));
    }

    /// Clears the penalties of a target that became leader.
    pub fn clear(&mut self, target: NodeId) {
        self.0.retain(|(failed, _)| *failed != target);
    }

    /// One level for every `tries` failures of `target` within `window`.
    pub fn level(&self, target: NodeId, tries: usize, window: Duration, now: Instant) -> usize {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < window;
        self.0.iter().filter(|(failed, at)| *failed == target && is_recent(*at)).count() / tries
    }

    /// Sorts targets by level, and keeps their order within a level.
    pub fn reorder(&self, targets: &mut [NodeId], tries: usize, window: Duration, now: Instant) {
        targets.sort_by_key(|target| self.level(*target, tries, window, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_that_failed_recently_come_last() {
        let now = Instant::now();
        let mut penalties = Penalties::default();
        let window = Duration::from_secs(60);
        let mut order = |failed: Option<u64>, tries, now| {
            penalties.0.extend(failed.map(|node| (NodeId(node), now)));
            let mut targets = [3, 1, 2].map(NodeId);
            penalties.reorder(&mut targets, tries, window, now);
            targets.map(|node| node.0)
        };
        assert_eq!(order(None, 1, now), [3, 1, 2]);
        assert_eq!(order(Some(3), 1, now), [1, 2, 3]);
        assert_eq!(order(None, 2, now), [3, 1, 2], "it may try again");
        assert_eq!(order(Some(1), 1, now), [2, 3, 1]);
        assert_eq!(order(Some(3), 2, now), [1, 2, 3], "it has tried twice");
        assert_eq!(order(None, 1, now + window), [3, 1, 2], "expired");
        penalties.clear(NodeId(3));
        let mut targets = [3, 1].map(NodeId);
        penalties.reorder(&mut targets, 1, window, now);
        assert_eq!(targets, [3, 1].map(NodeId), "it has led since");
    }
}
