//! How long a leader's writes have recently taken, from proposal to outcome. Pure.

use std::time::{Duration, Instant};

/// Longer than the longest pause of a transfer, during which no batch completes.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3);
/// A slower batch counts as this, so that one outage is soon forgotten.
const SAMPLE_MAX: Duration = Duration::from_millis(500);
/// The newest batch is one part in this many of the average.
const SMOOTHING: u32 = 8;

/// A moving average over batches, and when the last one completed.
#[derive(Debug, Default)]
pub(super) struct WriteLatency(Option<(Duration, Instant)>);

impl WriteLatency {
    pub(super) fn record(&mut self, proposed_at: Instant, now: Instant) {
        let took = now.saturating_duration_since(proposed_at).min(SAMPLE_MAX);
        let before = self.recent(now).unwrap_or(took);
        self.0 = Some(((before * (SMOOTHING - 1) + took) / SMOOTHING, now));
    }

    /// `None` if nothing was written recently.
    pub(super) fn recent(&self, now: Instant) -> Option<Duration> {
        let (average, at) = self.0?;
        (now.saturating_duration_since(at) < FORGOTTEN_AFTER).then_some(average)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outlier_is_damped_and_an_idle_partition_forgets() {
        let (mut latency, mut now) = (WriteLatency::default(), Instant::now());
        let mut after = |idle_ms, took_ms| {
            let proposed_at = now + Duration::from_millis(idle_ms);
            now = proposed_at + Duration::from_millis(took_ms);
            latency.record(proposed_at, now);
            latency.recent(now).unwrap().as_millis()
        };
        assert_eq!([after(0, 4), after(0, 4), after(0, 2_000), after(0, 2)], [4, 4, 66, 58]);
        assert_eq!(after(3_000, 2), 2);
        assert_eq!(latency.recent(now + FORGOTTEN_AFTER), None);
    }
}
