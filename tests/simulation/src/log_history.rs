//! Where one replica's log has ended lately: the truth with which its exported lag is compared.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use evenkeel_broker::Observed;
use evenkeel_protocol::Epoch;

use crate::memberships::EntryId;

/// How old the position behind an exported lag may be. A follower whose responses are lost goes on receiving entries
/// until its leader's response timeout of 3 s.
pub const LAG_DELAY: Duration = Duration::from_secs(5);
/// A longer pause between two flushes counts as this long. The leader may never hear of what a follower flushed just before it
/// crashed or was cut off, however long ago that is.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The log from one flush to the next.
#[derive(Debug)]
struct Span {
    /// When it began, on a clock that skips long pauses.
    at: Duration,
    flushed: EntryId,
    /// This much was durable and committed, so every later leader has it too.
    least: u64,
    /// The furthest that the log reached, durable or not.
    most: u64,
}

/// The last [`LAG_DELAY`] in which a replica's log changed.
#[derive(Debug, Default)]
pub struct LogHistory {
    /// Oldest first. The first one may have begun earlier.
    spans: VecDeque<Span>,
    changed_at: Duration,
}

impl LogHistory {
    pub fn record(&mut self, seen: &Observed, now: Duration) {
        self.advance(seen.flushed, seen.committed, seen.logged, now);
    }

    fn advance(&mut self, flushed: EntryId, committed: u64, logged: u64, now: Duration) {
        if let Some(last) = self.spans.back_mut().filter(|last| last.flushed == flushed) {
            last.most = last.most.max(logged);
            return;
        }
        let pause = now - std::mem::replace(&mut self.changed_at, now);
        let at = self.spans.back().map_or(Duration::ZERO, |last| last.at + pause.min(PAUSE_MAX));
        let least = committed.min(flushed.map_or(0, |(_, index)| index));
        self.spans.push_back(Span { at, flushed, least, most: logged });
        while self.spans.get(1).is_some_and(|second| second.at + LAG_DELAY <= at) {
            self.spans.pop_front();
        }
    }

    /// The positions that a leader may know of the replica.
    pub fn positions(&self) -> RangeInclusive<u64> {
        let least = self.spans.iter().map(|span| span.least).min().unwrap_or(0);
        least..=self.spans.iter().map(|span| span.most).max().unwrap_or(0)
    }

    /// Whether the replica has been flushing this leader's entries for the whole delay.
    pub fn follows(&self, leader: Epoch) -> bool {
        let (Some(first), Some(last)) = (self.spans.front(), self.spans.back()) else { return false };
        first.at + LAG_DELAY <= last.at
            && self.spans.iter().all(|span| span.flushed.is_some_and(|(epoch, _)| epoch == leader))
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::NodeId;

    use super::*;

    #[test]
    fn only_time_in_which_the_log_changes_counts() {
        let (mut history, leader) = (LogHistory::default(), Epoch { term: 1, node: NodeId(0) });
        let mut flush = |index: u64, ms: u64| {
            history.advance(Some((leader, index)), index, index + 1, Duration::from_millis(ms));
            (history.positions(), history.follows(leader))
        };
        for index in 0..99 {
            assert_eq!(flush(index, 100 * index).1, index >= 50);
        }
        assert_eq!(flush(99, 9_900), (49..=100, true));
        assert_eq!(flush(99, 60_000), (49..=100, true));
        assert_eq!(flush(100, 60_001), (54..=101, true));
        assert_eq!(flush(0, 60_002).0, 0..=101, "its disk was emptied");
    }
}
