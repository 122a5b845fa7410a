//! A histogram of latencies. Pure.

use hdrhistogram::Histogram;

/// Longest latency that the histogram distinguishes, in microseconds.
const LATENCY_US_MAX: u64 = 120_000_000;

/// In microseconds. All have the same bounds, so they can be added to each other.
#[derive(Debug)]
pub struct Latencies(pub Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("the bounds are constants"))
    }
}

impl Latencies {
    pub fn ms_at(&self, quantile: f64) -> f64 {
        millis(self.0.value_at_quantile(quantile))
    }

    /// The median, the 99th and 99.9th percentile, and the maximum.
    pub fn percentiles_ms(&self) -> [f64; 4] {
        [self.ms_at(0.5), self.ms_at(0.99), self.ms_at(0.999), millis(self.0.max())]
    }
}

/// Converts microseconds to milliseconds.
pub fn millis(us: u64) -> f64 {
    us as f64 / 1e3
}
