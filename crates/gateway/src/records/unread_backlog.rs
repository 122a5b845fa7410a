//! Decides when a full write stream refuses its excess instead of leaving it unread. Pure.
//!
//! A write's timeout counts from when the gateway reads it. Under lasting backpressure every write would therefore be
//! applied after its caller has given up. Writes without a timeout can wait, and only get backpressure.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Default)]
pub(super) struct UnreadBacklog {
    /// The timeout of the latest write, which stands for those of the unread ones. Zero for none.
    timeout: Duration,
    /// Since when the stream has not been read to its end, although writes kept completing.
    behind_since: Option<Instant>,
    completed_at: Option<Instant>,
}

impl UnreadBacklog {
    pub(super) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    pub(super) fn fell_behind(&mut self, now: Instant) {
        self.behind_since.get_or_insert(now);
    }

    pub(super) fn caught_up(&mut self) {
        self.behind_since = None;
    }

    pub(super) fn completed(&mut self, now: Instant) {
        if self.is_stalled(now) {
            self.behind_since = None;
        }
        self.completed_at = Some(now);
    }

    /// A stall, such as an election, is no overload.
    fn is_stalled(&self, now: Instant) -> bool {
        self.completed_at.is_none_or(|at| now >= at + self.timeout / 3)
    }

    /// Whether unread writes may have used up a quarter of their time. The limiter may take another half.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        !self.timeout.is_zero()
            && !self.is_stalled(now)
            && self.behind_since.is_some_and(|since| now >= since + self.timeout / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_backpressure_on_writes_with_timeouts_sheds() {
        let start = Instant::now();
        for (timeout_ms, completions, is_overdue) in [
            (1_000, &[0, 200][..], false),
            (1_000, &[0, 200, 400], true),
            (0, &[0, 200, 400, 600], false),
            (1_000, &[0, 600], false),
        ] {
            let (mut backlog, mut now) = (UnreadBacklog::default(), start);
            backlog.set_timeout(Duration::from_millis(timeout_ms));
            for ms in completions {
                now = start + Duration::from_millis(*ms);
                backlog.completed(now);
                backlog.fell_behind(now);
            }
            assert_eq!(backlog.is_overdue(now), is_overdue, "{timeout_ms} {completions:?}");
            backlog.caught_up();
            assert!(!backlog.is_overdue(now));
        }
    }
}
