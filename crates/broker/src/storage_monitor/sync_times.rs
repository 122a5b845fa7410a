//! Whether a broker's storage is slow, and whether it is slower than the others'. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use evenkeel_protocol::internal::v1::StorageLoad;
use evenkeel_raft_storage::{SLOW_SYNC, Syncs};

/// The window of the alert `EvenkeelSlowFsync`.
const SECONDS_KEPT: usize = 300;
/// The typical time is the median of this many seconds that had syncs, within the last minute.
const TYPICAL_SAMPLES: usize = 7;
const TYPICAL_SECONDS: usize = 60;
/// A disk lags if it is slow, and most others are this much faster.
const LAG_FACTOR: u32 = 4;
/// Compaction lags if its pressure is above the first, and that of most others below the second.
const LAG_PRESSURES: (f32, f32) = (0.85, 0.4);

/// The syncs of each second, newest first.
#[derive(Debug, Default)]
pub(super) struct SyncTimes(VecDeque<Syncs>);

impl SyncTimes {
    pub(super) fn record(&mut self, second: Syncs) {
        self.0.truncate(SECONDS_KEPT - 1);
        self.0.push_front(second);
    }

    fn means(&self) -> impl Iterator<Item = Duration> {
        self.0.iter().take(TYPICAL_SECONDS).filter_map(|second| second.time.checked_div(second.count))
    }

    /// Zero without enough syncs, so that one stall counts for nothing.
    pub(super) fn typical(&self) -> Duration {
        let mut means: Vec<Duration> = self.means().take(TYPICAL_SAMPLES).collect();
        means.sort_unstable();
        means.into_iter().nth_back(TYPICAL_SAMPLES / 2).unwrap_or_default()
    }

    /// For other brokers. It rises at once, so that none takes itself for the only slow one.
    pub(super) fn reported(&self) -> Option<Duration> {
        Some(self.means().next()?.max(self.typical()))
    }

    /// The time of the slow syncs, if they are typical or more than one in a hundred for minutes.
    pub(super) fn slow(&self) -> Option<Duration> {
        let total =
            |part: fn(&Syncs) -> u32| self.0.iter().map(|second| u64::from(part(second))).sum::<u64>();
        let (slow, count) = (total(|second| second.slow), total(|second| second.count));
        let is_often_slow =
            self.0.len() == SECONDS_KEPT && slow >= TYPICAL_SAMPLES as u64 && 100 * slow > count;
        (is_often_slow || self.typical() > SLOW_SYNC).then(|| self.typical().max(SLOW_SYNC))
    }
}

/// Whether other brokers would serve clients better. Never if most of them fare alike.
pub(super) fn lags(sync_time: Duration, pressure: f32, others: &[StorageLoad]) -> bool {
    // A broker without recent syncs holds none of the busy partitions, and proves nothing.
    let busy =
        || others.iter().filter_map(|other| Some((Duration::from_micros(other.sync_us?), other.pressure)));
    let fares_better = |&(their_time, their_pressure): &(Duration, f32)| {
        sync_time > SLOW_SYNC && their_time < sync_time / LAG_FACTOR
            || pressure > LAG_PRESSURES.0 && their_pressure < LAG_PRESSURES.1
    };
    2 * busy().filter(fares_better).count() > busy().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(seconds: impl IntoIterator<Item = u64>) -> Option<u128> {
        let mut times = SyncTimes::default();
        for ms in seconds {
            let mut second = Syncs::default();
            if ms > 0 {
                second.add(Duration::from_millis(ms));
            }
            times.record(second);
        }
        times.slow().map(|time| time.as_millis())
    }

    #[test]
    fn only_lasting_slowness_counts() {
        assert_eq!(after([2, 2, 1500, 1500, 1500]), None);
        assert_eq!(after([2, 2, 1500, 0, 1500, 1500, 0, 1500]), Some(1500));
        assert_eq!(after([1500; 9].into_iter().chain([2; 4])), None);
        assert_eq!(after((0..300).map(|second| if second % 20 == 0 { 300 } else { 2 })), Some(100));
    }

    #[test]
    fn storage_lags_only_behind_most_others() {
        let table = [
            (300, 0.0, [(Some(2), 0.0), (Some(2), 0.0)], true),
            (300, 0.0, [(Some(200), 0.0), (Some(200), 0.0)], false),
            (300, 0.0, [(Some(2), 0.0), (Some(200), 0.0)], false),
            (300, 0.0, [(None, 0.0), (None, 0.0)], false),
            (50, 0.0, [(Some(2), 0.0), (Some(2), 0.0)], false),
            (2, 0.9, [(Some(2), 0.1), (Some(2), 0.2)], true),
            (2, 0.9, [(Some(2), 0.7), (Some(2), 0.8)], false),
        ];
        for (ms, pressure, others, expected) in table {
            let others =
                others.map(|(ms, pressure)| StorageLoad { pressure, sync_us: ms.map(|ms: u64| ms * 1000) });
            assert_eq!(
                lags(Duration::from_millis(ms), pressure, &others),
                expected,
                "{ms} {pressure} {others:?}"
            );
        }
    }
}
