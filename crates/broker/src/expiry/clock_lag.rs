//! How much time a partition's clock has lost against its leader's, and when. Pure.

/// Smaller losses are noted once they add up to this.
const STEP_MS: u64 = 100;
const STEPS_MAX: usize = 64;

/// Pairs of the partition's clock and the total time that it had lost by then, in milliseconds. Both ascend.
#[derive(Default)]
pub struct ClockLag(Vec<(u64, u64)>);

impl ClockLag {
    pub fn record(&mut self, clock_ms: u64, lost_ms: u64) {
        if lost_ms < self.lost_by(u64::MAX) + STEP_MS {
            return;
        }
        self.0.push((clock_ms, lost_ms));
        if self.0.len() > STEPS_MAX {
            // The step that is smallest for its age joins the next, so the error is small against any TTL.
            let size = |at: usize| (self.0[at + 1].1 - self.0[at - 1].1) as f64;
            let weight = |at: usize| size(at) / (clock_ms - self.0[at].0 + 1) as f64;
            let smallest = (1..STEPS_MAX).min_by(|one, other| weight(*one).total_cmp(&weight(*other)));
            self.0.remove(smallest.unwrap_or_default());
        }
    }

    /// The time lost since the partition's clock showed this.
    pub fn lost_since(&self, clock_ms: u64) -> u64 {
        self.lost_by(u64::MAX) - self.lost_by(clock_ms)
    }

    fn lost_by(&self, clock_ms: u64) -> u64 {
        self.0[..self.0.partition_point(|(at, _)| *at <= clock_ms)].last().map_or(0, |(_, lost)| *lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_late_by_what_was_lost_in_its_time() {
        let mut lag = ClockLag::default();
        [(1_000, 40), (2_000, 5_000), (3_000, 4_900)].into_iter().for_each(|(at, lost)| lag.record(at, lost));
        assert_eq!([0, 1_500, 2_000].map(|written| lag.lost_since(written)), [5_000, 5_000, 0]);

        // A clock at half speed, for an hour.
        let mut lag = ClockLag::default();
        (1..=7_200).for_each(|tick| lag.record(500 * tick, 500 * tick));
        assert_eq!(lag.0.len(), STEPS_MAX);
        for ttl in [2_000, 20_000, 1_000_000] {
            let lost = lag.lost_since(3_600_000 - ttl);
            assert!((ttl..ttl * 3 / 2).contains(&lost), "{lost} of {ttl}");
        }
    }
}
