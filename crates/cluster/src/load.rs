//! The load of a partition, from the requests that its leaders have counted.

use std::iter::Sum;
use std::time::Duration;

use evenkeel_api::load as api;
use evenkeel_protocol::internal::v1::ServedRequests;
use serde::{Deserialize, Serialize};

/// Leaders count the requests of this long a time.
pub const LOAD_WINDOW: Duration = Duration::from_secs(30);

/// A leader replicates a write, but only answers a read.
const WORK_PER_WRITE: u64 = 2;
const BYTES_PER_WORK: u64 = 4096;

/// Rates in thousandths per second. Integers keep sums independent of their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    reads: u64,
    writes: u64,
    bytes: u64,
}

impl Load {
    /// From whole rates per second.
    pub fn per_second(reads: u64, writes: u64, bytes: u64) -> Self {
        let [reads, writes, bytes] = [reads, writes, bytes].map(|rate| rate.saturating_mul(1000));
        Self { reads, writes, bytes }
    }

    /// What the replicas of one partition served, divided by the time for which they led. A new leader thus
    /// continues its predecessor's average, and starts one of its own if that is gone. `None` without reports.
    pub fn of<'a>(reports: impl Iterator<Item = &'a ServedRequests> + Clone) -> Option<Self> {
        let total = |count: fn(&ServedRequests) -> u64| -> u128 {
            reports.clone().map(|served| u128::from(count(served))).sum()
        };
        // A few requests in a leader's first milliseconds are no rate yet.
        let led_ms = total(|served| served.led_ms).max(1000);
        let rate = |count| u64::try_from(total(count) * 1_000_000 / led_ms).unwrap_or(u64::MAX);
        reports.clone().next().map(|_| Self {
            reads: rate(|served| served.reads),
            writes: rate(|served| served.writes),
            bytes: rate(|served| served.bytes),
        })
    }

    /// The rates as one number, in thousandths of a read per second.
    pub fn work(self) -> u64 {
        let requests = self.reads.saturating_add(self.writes.saturating_mul(WORK_PER_WRITE));
        requests.saturating_add(self.bytes / BYTES_PER_WORK)
    }

    /// How many writes and bytes arrive in this time.
    pub fn during(self, time: Duration) -> (u64, u64) {
        let count =
            |rate: u64| u64::try_from(u128::from(rate) * time.as_millis() / 1_000_000).unwrap_or(u64::MAX);
        (count(self.writes), count(self.bytes))
    }

    /// The load of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            reads: self.reads.saturating_add(other.reads),
            writes: self.writes.saturating_add(other.writes),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::default(), Self::plus)
    }
}

impl From<Load> for api::Load {
    fn from(load: Load) -> Self {
        let whole = |thousandths: u64| thousandths as f64 / 1000.0;
        Self {
            reads_per_second: whole(load.reads),
            writes_per_second: whole(load.writes),
            bytes_per_second: whole(load.bytes),
            work: whole(load.work()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served(seconds: u64) -> ServedRequests {
        let (reads, writes, bytes) = (100 * seconds, 10 * seconds, 8192 * seconds);
        ServedRequests { reads, writes, bytes, led_ms: 1000 * seconds }
    }

    #[test]
    fn a_change_of_leader_keeps_the_rates() {
        let steady = Some(Load::per_second(100, 10, 8192));
        for (old, new) in [(30, 0), (29, 1), (12, 18), (0, 2)] {
            assert_eq!(Load::of([served(old), served(new)].iter()), steady, "{old} s and {new} s");
        }
        assert_eq!(steady.map(|load| api::Load::from(load).work), Some(122.0));
    }

    #[test]
    fn idle_differs_from_unreported() {
        assert_eq!(Load::of([served(0)].iter()), Some(Load::default()));
        assert_eq!(Load::of([].iter()), None);
    }

    #[test]
    fn absurd_reports_saturate() {
        let absurd = ServedRequests { reads: u64::MAX, writes: u64::MAX, bytes: u64::MAX, led_ms: 0 };
        assert_eq!(Load::of([absurd, absurd].iter()).map(Load::work), Some(u64::MAX));
    }
}
