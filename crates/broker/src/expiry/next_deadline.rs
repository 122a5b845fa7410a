//! What a leader knows of its partition's next deadline, and how much time it may therefore leave unlogged. Pure.

use bytes::Bytes;
use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::{DEADLINE_MARGIN_MS, Deadline};

/// A crash loses the unlogged time and delays expiry by as much, so it is limited to the shortest TTL divided by
/// this.
const TTL_PARTS: u64 = 100;
const UNLOGGED_MS_MAX: u64 = 60_000;
/// A scan looks far ahead only if no deadline was set for this long. Each new one can make it start again, and pass
/// the same tombstones.
const QUIET_MS: u64 = 5_000;

/// Times are by the partition's clock, with unlogged time.
#[derive(Default)]
pub struct NextDeadline {
    /// All deadlines up to this one have been handled, so scans begin after it. Setting an earlier deadline moves
    /// it back.
    pub swept: Deadline,
    /// No deadline was set after this time.
    last_set_ms: u64,
    quiet_from_ms: u64,
}

impl NextDeadline {
    pub fn unknown(clock_ms: u64) -> Self {
        Self { last_set_ms: clock_ms, ..Self::default() }
    }

    pub fn note_set(&mut self, deadline: u64, clock_ms: u64) {
        (self.last_set_ms, self.quiet_from_ms) = (clock_ms, clock_ms + QUIET_MS);
        if deadline <= self.swept.0 {
            self.swept = (deadline, Bytes::new());
        }
    }

    pub fn may_be_due(&self, clock_ms: u64) -> bool {
        self.swept.0 <= clock_ms
    }

    /// How far to look if no deadline is near.
    pub fn far_horizon(&self, clock_ms: u64) -> Option<u64> {
        (clock_ms >= self.quiet_from_ms)
            .then_some(clock_ms + DEADLINE_MARGIN_MS + UNLOGGED_MS_MAX * TTL_PARTS)
    }

    /// The limit of the unlogged time. It varies by up to a quarter between partitions, so that they do not all
    /// tick in the same round.
    pub fn unlogged_ms_max(&self, partition: PartitionId) -> u64 {
        let ttl_ms_min = self.swept.0.saturating_sub(self.last_set_ms + DEADLINE_MARGIN_MS);
        (ttl_ms_min / TTL_PARTS).min(UNLOGGED_MS_MAX) * u64::from(256 - partition.0 % 64) / 256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlogged_time_is_at_most_a_hundredth_of_the_shortest_ttl() {
        let mut next = NextDeadline::unknown(0);
        let limits = |next: &NextDeadline| [64, 63].map(|id| next.unlogged_ms_max(PartitionId(id)));
        assert_eq!(limits(&next), [0, 0]);
        next.swept.0 = next.far_horizon(0).unwrap();
        assert_eq!(limits(&next), [60_000, 45_234]);
        for (clock_ms, ttl_ms, limit) in [(0, 3_600_000, 36_000), (9_000, 20_000, 200), (9_000, 90_000, 200)]
        {
            next.note_set(clock_ms + ttl_ms + DEADLINE_MARGIN_MS, clock_ms);
            assert_eq!((limits(&next)[0], next.far_horizon(clock_ms)), (limit, None));
        }
        assert_eq!([29_999, 30_000].map(|clock_ms| next.may_be_due(clock_ms)), [false, true]);
    }
}
