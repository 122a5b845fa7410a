//! Latency histograms that can be read back, which those of the metrics recorder cannot.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Each power of two is split into 2³ buckets, so a bucket's bounds differ by at most an eighth.
const SPLIT_BITS: u32 = 3;
/// Enough for every `u32` of microseconds, which is more than an hour.
const BUCKETS: usize = ((u32::BITS - SPLIT_BITS + 1) << SPLIT_BITS) as usize;

/// This process's puts, deletes, batches and streamed writes.
pub(crate) static WRITES: Histogram = Histogram::new();
/// This process's gets.
pub(crate) static READS: Histogram = Histogram::new();

/// Counts that only grow.
pub(crate) struct Histogram([AtomicU64; BUCKETS]);

impl Histogram {
    const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKETS])
    }

    pub(crate) fn record(&self, took: Duration) {
        let micros = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        let shift = micros.max(1).ilog2().saturating_sub(SPLIT_BITS);
        self.0[((shift << SPLIT_BITS) + (micros >> shift)) as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn counts(&self) -> [u64; BUCKETS] {
        std::array::from_fn(|bucket| self.0[bucket].load(Ordering::Relaxed))
    }
}

/// The least latency that is too long for a bucket.
fn upper_bound(bucket: usize) -> Duration {
    let shift = (bucket >> SPLIT_BITS).saturating_sub(1);
    Duration::from_micros(((bucket - (shift << SPLIT_BITS) + 1) as u64) << shift)
}

/// Reads a histogram one interval at a time.
pub(crate) struct Intervals<'a> {
    histogram: &'a Histogram,
    before: [u64; BUCKETS],
}

impl<'a> Intervals<'a> {
    pub(crate) fn of(histogram: &'a Histogram) -> Self {
        Self { histogram, before: histogram.counts() }
    }

    /// The 99th percentile since the last call, rounded up. `None` if nothing was recorded.
    pub(crate) fn next_p99(&mut self) -> Option<Duration> {
        let before = std::mem::replace(&mut self.before, self.histogram.counts());
        let added = || self.before.iter().zip(before).map(|(now, before)| now - before);
        let rank = (added().sum::<u64>() * 99).div_ceil(100).max(1);
        let mut seen = 0;
        let bucket = added().position(|count| {
            seen += count;
            seen >= rank
        });
        bucket.map(upper_bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_rounded_up_by_at_most_an_eighth() {
        let histogram = Histogram::new();
        let mut intervals = Intervals::of(&histogram);
        for micros in (0..100).chain((7..32).flat_map(|power| [(1 << power) - 1, 1 << power])) {
            histogram.record(Duration::from_micros(micros));
            let shown = intervals.next_p99().unwrap().as_micros() as u64;
            assert!(micros < shown && shown <= micros + micros / 8 + 1, "{micros} µs is shown as {shown}");
        }
        histogram.record(Duration::MAX);
        assert_eq!(intervals.next_p99(), Some(Duration::from_micros(1 << 32)));
    }

    #[test]
    fn the_slowest_percent_is_left_out() {
        let histogram = Histogram::new();
        let mut intervals = Intervals::of(&histogram);
        for (slow, millis) in [(10, 1), (11, 524)] {
            for request in 0..1_000 {
                histogram.record(Duration::from_millis(if request < slow { 500 } else { 1 }));
            }
            assert_eq!(intervals.next_p99().map(|p99| p99.as_millis()), Some(millis), "{slow} slow ones");
        }
        assert_eq!(intervals.next_p99(), None);
    }
}
