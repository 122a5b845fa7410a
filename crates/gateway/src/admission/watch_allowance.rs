//! How large the messages of one partition's watch may be.
//!
//! A watcher may stop reading at any time, and a few of its messages then stay in memory. So the gateway
//! reserves memory for them, and tells the leader how large they may be. Every watch may have small messages,
//! whatever others do. Its allowance grows when it needs more, and shrinks when it no longer does. Without
//! memory it still gets everything: in more messages, and [large changes](super::large_changes) one by one.
//!
//! A new allowance reopens the watch at the leader, which also frees its buffer. Watches with the smallest allowance
//! share a stream.

use std::time::Duration;

use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use prost::Message;
use tokio::time::Instant;

use super::budget::{Budget, Permit};

/// Every watch may have messages of this size.
pub(crate) const BYTES_MIN: usize = 8 << 10;
/// Enough for one write of the largest value that is allowed by default.
const BYTES_MAX: usize = 2 << 20;
/// Messages of one watch in memory: one arrives, two wait, one is on its way.
const MESSAGES_MAX: usize = 4;
/// Of the available budget, a watch may take this part for a change that does not fit…
const PART_FOR_ONE_CHANGE: usize = 4;
/// …and this part to get more changes at once, which only saves time.
const PART_FOR_MANY_CHANGES: usize = 64;
/// An allowance is in use while some messages take more than this part of it.
const PART_IN_USE: usize = 16;
const UNUSED_MAX: Duration = Duration::from_secs(5);
/// Changes that follow each other this closely might as well share a message.
const IN_A_ROW: Duration = Duration::from_millis(10);

/// The bytes that a decoded message takes.
pub(crate) fn size(message: &WatchResponse) -> usize {
    message.encoded_len() + message.events.len() * size_of::<WatchEvent>()
}

/// The message size that one partition's watch has reserved memory for.
pub(crate) struct WatchAllowance {
    /// Covers what exceeds [`BYTES_MIN`], for each message in memory.
    permit: Permit,
    bytes: usize,
    used_at: Instant,
    /// Messages since then.
    unused: usize,
}

impl WatchAllowance {
    pub(crate) fn new(budget: &Budget, now: Instant) -> Self {
        Self { permit: budget.empty_permit(), bytes: BYTES_MIN, used_at: now, unused: 0 }
    }

    /// The size of the largest message that the leader may send.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Grows for a change that was announced, if that helps and the budget allows. Returns whether it did.
    pub(crate) fn grow_for(&mut self, change_bytes: u64, now: Instant) -> bool {
        if change_bytes > BYTES_MAX as u64 || change_bytes <= self.bytes() {
            return false;
        }
        let wanted = (change_bytes as usize).next_power_of_two();
        wanted <= self.affordable(PART_FOR_ONE_CHANGE) && self.grow_to(wanted, now)
    }

    /// Adapts to a message that has arrived. Returns whether the allowance changed.
    pub(crate) fn adapt_to(&mut self, message: &WatchResponse, now: Instant) -> bool {
        let bytes = size(message);
        if bytes > self.bytes / PART_IN_USE {
            let are_many = message.events.len() > 1 || now < self.used_at + IN_A_ROW;
            (self.used_at, self.unused) = (now, 0);
            // Leaders stop at about half of what is allowed, so more changes may be waiting.
            let was_full = are_many && bytes > self.bytes / 4;
            return was_full && self.grow_to(self.affordable(PART_FOR_MANY_CHANGES).min(8 * self.bytes), now);
        }
        self.unused += 1;
        // By then the watcher has read the last message that needed the memory.
        let is_over = self.unused >= MESSAGES_MAX && now >= self.used_at + UNUSED_MAX;
        is_over && self.release()
    }

    /// The largest allowance that takes no more than this part of the available budget.
    fn affordable(&self, part: usize) -> usize {
        let bytes = (self.permit.budget().available() / part / MESSAGES_MAX).clamp(BYTES_MIN, BYTES_MAX);
        1 << bytes.ilog2()
    }

    fn grow_to(&mut self, bytes: usize, now: Instant) -> bool {
        let grows = bytes > self.bytes && self.permit.try_grow((bytes - self.bytes) * MESSAGES_MAX);
        if grows {
            (self.bytes, self.used_at, self.unused) = (bytes, now, 0);
        }
        grows
    }

    /// Returns to the minimum. Returns whether the allowance was larger.
    fn release(&mut self) -> bool {
        self.bytes = BYTES_MIN;
        self.permit.shrink_to(0)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v2::Record;

    use super::*;
    use crate::limit::RESPONSE_BYTES;

    const KIB: u64 = 1 << 10;
    const BUDGET_BYTES: usize = 96 << 20;

    fn message(events: usize, value_bytes: u64) -> WatchResponse {
        let record = Record { value: vec![0; value_bytes as usize].into(), ..Record::default() };
        let event = WatchEvent { record: Some(record), ..WatchEvent::default() };
        WatchResponse { events: vec![event; events], ..WatchResponse::default() }
    }

    /// Gives it full messages for as long as that changes anything.
    fn far_behind(budget: &Budget, now: Instant) -> WatchAllowance {
        let mut allowance = WatchAllowance::new(budget, now);
        while allowance.adapt_to(&message(2, allowance.bytes() / 4), now) {}
        allowance
    }

    #[test]
    fn later_watchers_get_smaller_allowances() {
        let (budget, now) = (Budget::new(RESPONSE_BYTES, BUDGET_BYTES), Instant::now());
        let all: Vec<_> = (0..1_000).map(|_| far_behind(&budget, now)).collect();
        assert_eq!((all[0].bytes(), all[999].bytes()), (256 * KIB, 8 * KIB));
        let beyond_least: usize = all.iter().map(|one| (one.bytes - BYTES_MIN) * MESSAGES_MAX).sum();
        assert_eq!(beyond_least, BUDGET_BYTES - budget.available());
        drop(all);
        assert_eq!(budget.available(), BUDGET_BYTES);
    }

    #[test]
    fn an_allowance_grows_only_if_useful_and_affordable() {
        let table = [
            (BUDGET_BYTES, 100 * KIB, 128 * KIB),
            (BUDGET_BYTES, 2_048 * KIB, 2_048 * KIB),
            (BUDGET_BYTES, 2_049 * KIB, 8 * KIB),
            (BUDGET_BYTES, u64::MAX, 8 * KIB),
            (BUDGET_BYTES, 5 * KIB, 8 * KIB),
            (1 << 20, 100 * KIB, 8 * KIB),
            (0, 9 * KIB, 8 * KIB),
        ];
        for (budget, change, allowed) in table {
            let mut allowance = WatchAllowance::new(&Budget::new(RESPONSE_BYTES, budget), Instant::now());
            assert_eq!(allowance.grow_for(change, Instant::now()), allowed > 8 * KIB, "{change} in {budget}");
            assert_eq!(allowance.bytes(), allowed, "{change} in {budget}");
        }
    }

    #[test]
    fn only_bursts_of_full_messages_grow_an_allowance() {
        let (budget, now) = (Budget::new(RESPONSE_BYTES, BUDGET_BYTES), Instant::now());
        let (mut allowance, change) = (WatchAllowance::new(&budget, now), message(1, 4 * KIB));
        assert!(!allowance.adapt_to(&change, now + 2 * IN_A_ROW));
        assert!(!allowance.adapt_to(&change, now + 4 * IN_A_ROW));
        assert!(allowance.adapt_to(&change, now + 4 * IN_A_ROW + IN_A_ROW / 2));
        assert_eq!(allowance.bytes(), 64 * KIB);
    }

    #[test]
    fn an_unused_allowance_shrinks() {
        let (budget, now) = (Budget::new(RESPONSE_BYTES, BUDGET_BYTES), Instant::now());
        let (mut allowance, small, large) = (far_behind(&budget, now), message(1, 10), message(1, 100 * KIB));
        assert!((0..100).all(|_| !allowance.adapt_to(&small, now + UNUSED_MAX / 2)));
        assert!(!allowance.adapt_to(&large, now + UNUSED_MAX));
        let changes = [(); MESSAGES_MAX + 1].map(|()| allowance.adapt_to(&small, now + 2 * UNUSED_MAX));
        assert_eq!(changes, [false, false, false, true, false]);
        assert_eq!((allowance.bytes(), budget.available()), (8 * KIB, BUDGET_BYTES));
    }
}
