//! How evenly writes were acknowledged. Pure.

use std::time::Duration;

const SHORT_SECONDS: usize = 5;
const LONG_SECONDS: usize = 60;

#[derive(Debug, Default)]
pub struct Steadiness {
    pub longest_wait: Duration,
    /// Acknowledgements in each second. The last is incomplete.
    counts: Vec<u64>,
}

impl Steadiness {
    /// Both times count from the start.
    pub fn record(&mut self, sent: Duration, acknowledged: Duration) {
        self.longest_wait = self.longest_wait.max(acknowledged.saturating_sub(sent));
        let second = acknowledged.as_secs() as usize;
        self.counts.resize(self.counts.len().max(second + 1), 0);
        self.counts[second] += 1;
    }

    /// The rate of the worst five seconds, as a share of that of the minute around them. `None` for a shorter run.
    pub fn worst_share(&self) -> Option<f64> {
        let (_, counts) = self.counts.split_last()?;
        let rate = |counts: &[u64]| counts.iter().sum::<u64>() as f64 / counts.len() as f64;
        let long = LONG_SECONDS.min(counts.len());
        let shares = counts.windows(SHORT_SECONDS).enumerate().map(|(at, short)| {
            let from = at.saturating_sub((long - SHORT_SECONDS) / 2).min(counts.len() - long);
            rate(short) / rate(&counts[from..from + long])
        });
        shares.reduce(f64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_shows_in_both_figures() {
        let mut seen = Steadiness::default();
        for second in (0..100).chain(103..200) {
            seen.record(
                Duration::from_secs(if second == 103 { 99 } else { second }),
                Duration::from_secs(second),
            );
        }
        assert_eq!((seen.longest_wait.as_secs(), seen.worst_share()), (4, Some(0.4 / 0.95)));
        assert_eq!(Steadiness::default().worst_share(), None);
    }
}
