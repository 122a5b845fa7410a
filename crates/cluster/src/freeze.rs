//! How long leader transfers may pause one partition's writes. A leader applies the limit within a step-down,
//! and the controller across all step-downs of a run, so that retrying a target adds no pause.
//!
//! A transfer takes about three round trips behind the closed gate. On a saturated machine, or with distant
//! brokers, those outlast any fixed limit. So the limit grows with the time that writes take anyway, and with
//! the round trip to the target.

use std::time::Duration;

/// Longest write freeze while the old leader still leads, whatever its targets do, at a [`freeze_scale`] of 1.
/// Clients see it as 100 ms.
pub const FREEZE_MS_MAX: u64 = 90;
/// If less than this is left, there is no further attempt: a target that wins just after writes have resumed
/// has deposed a leader for nothing.
pub const ATTEMPT_MS_MIN: u64 = 30;

/// Writes may take this long for each [`FREEZE_MS_MAX`] of the limit.
const WRITE_LATENCY_STEP: Duration = Duration::from_millis(10);
/// One for the last entries, one for the votes, and half each for TimeoutNow and the winner's first entry.
const PAUSE_ROUND_TRIPS: u32 = 3;
/// The largest [`freeze_scale`].
pub const FREEZE_SCALE_MAX: u32 = 20;

/// The factor on [`FREEZE_MS_MAX`] for a partition whose writes take `write_latency` from proposal to
/// outcome. A slow target does not raise it, as long as the others are a majority.
#[must_use]
pub fn freeze_scale(write_latency: Duration) -> u32 {
    let steps = write_latency.as_micros().div_ceil(WRITE_LATENCY_STEP.as_micros());
    u32::try_from(steps).unwrap_or(u32::MAX).clamp(1, FREEZE_SCALE_MAX)
}

/// The part of a round trip that timeouts must allow for. Within one site, their fixed parts cover it.
#[must_use]
pub fn distance(round_trip: Duration) -> Duration {
    if round_trip > WRITE_LATENCY_STEP { round_trip } else { Duration::ZERO }
}

/// The factor on [`FREEZE_MS_MAX`] for a target at this [`distance`]. It leaves one round trip to spare.
#[must_use]
pub fn distance_scale(distance: Duration) -> u32 {
    let steps = (distance * (PAUSE_ROUND_TRIPS + 1)).as_millis().div_ceil(FREEZE_MS_MAX.into());
    u32::try_from(1 + steps).unwrap_or(u32::MAX).min(FREEZE_SCALE_MAX)
}

/// How long a transfer over this round trip pauses writes, unless disks are slow or machines saturated.
#[must_use]
pub fn expected_pause(round_trip: Duration) -> Duration {
    WRITE_LATENCY_STEP + round_trip * PAUSE_ROUND_TRIPS
}

/// How much of `freeze` is left for another attempt after writes were frozen for `frozen`. `None` if that
/// is too little.
#[must_use]
pub fn freeze_left(freeze: Duration, frozen: Duration) -> Option<Duration> {
    let left = freeze.saturating_sub(frozen);
    (left >= Duration::from_millis(ATTEMPT_MS_MIN)).then_some(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_grows_with_the_write_latency() {
        for (ms, scale) in [(0, 1), (10, 1), (11, 2), (60, 6), (200, 20), (u64::MAX, 20)] {
            assert_eq!(freeze_scale(Duration::from_millis(ms)), scale, "{ms} ms");
        }
    }

    #[test]
    fn earlier_freezes_use_up_the_limit() {
        let table = [(0, Some(90)), (45, Some(45)), (60, Some(30)), (61, None), (400, None)];
        for (frozen, left) in table {
            let [freeze, frozen] = [FREEZE_MS_MAX, frozen].map(Duration::from_millis);
            assert_eq!(freeze_left(freeze, frozen), left.map(Duration::from_millis), "{frozen:?}");
        }
    }

    #[test]
    fn only_a_distant_target_raises_the_limit() {
        let scale = |ms| distance_scale(distance(Duration::from_millis(ms)));
        assert_eq!([0, 10, 11, 70, 200, 60_000].map(scale), [1, 1, 2, 5, 10, FREEZE_SCALE_MAX]);
    }
}
