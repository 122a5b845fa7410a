//! The longest time for which writes waited without any being acknowledged. Pure: the clock is an argument.
//!
//! The time between two acknowledgements means nothing while nobody is waiting for one, so it counts only
//! while at least one request is in flight. A request that fails leaves the clock running, since for its
//! sender the wait goes on.

/// Tracks one partition, or everything. Times are microseconds of any common clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct AckGap {
    in_flight: u32,
    waiting_since_us: Option<u64>,
    longest_us: Option<u64>,
}

impl AckGap {
    pub fn sent(&mut self, now_us: u64) {
        self.in_flight += 1;
        self.waiting_since_us.get_or_insert(now_us);
    }

    pub fn acknowledged(&mut self, now_us: u64) {
        self.note_wait(now_us);
        self.in_flight = self.in_flight.saturating_sub(1);
        self.waiting_since_us = (self.in_flight > 0).then_some(now_us);
    }

    pub fn failed(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    fn note_wait(&mut self, now_us: u64) {
        if let Some(since_us) = self.waiting_since_us {
            self.longest_us = self.longest_us.max(Some(now_us.saturating_sub(since_us)));
        }
    }

    /// The longest wait so far, including one that is still going on. Measuring starts over afterwards.
    /// `None` if nobody waited.
    pub fn take_longest(&mut self, now_us: u64) -> Option<u64> {
        self.note_wait(now_us);
        if let Some(since_us) = &mut self.waiting_since_us {
            *since_us = now_us;
        }
        self.longest_us.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_no_gap() {
        let mut gap = AckGap::default();
        gap.sent(0);
        gap.acknowledged(5);
        gap.sent(1000);
        gap.acknowledged(1008);
        assert_eq!(gap.take_longest(5000), Some(8));
    }

    #[test]
    fn gap_runs_between_acknowledgements() {
        let mut gap = AckGap::default();
        gap.sent(0);
        gap.sent(10);
        gap.acknowledged(12);
        gap.acknowledged(70);
        assert_eq!(gap.take_longest(70), Some(58));
    }

    #[test]
    fn a_failure_does_not_end_the_wait() {
        let mut gap = AckGap::default();
        gap.sent(0);
        gap.failed();
        gap.sent(100);
        gap.acknowledged(150);
        assert_eq!(gap.take_longest(150), Some(150));
    }

    #[test]
    fn ongoing_wait_counts_in_both_phases() {
        let mut gap = AckGap::default();
        gap.sent(0);
        assert_eq!(gap.take_longest(40), Some(40));
        gap.acknowledged(100);
        assert_eq!(gap.take_longest(100), Some(60));
        assert_eq!(gap.take_longest(200), None);
    }
}
