//! The clock of leases. Unlike that of [`std::time::Instant`] and of timers, it runs while the machine is suspended.

use std::time::Duration;

/// Timers stop during a suspend, so a sleeper reads the clock this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time since a fixed moment.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
pub(crate) fn now() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    #[cfg(not(target_vendor = "apple"))]
    const CLOCK: ClockId = ClockId::Boottime;
    #[cfg(target_vendor = "apple")]
    const CLOCK: ClockId = ClockId::Monotonic;
    Duration::try_from(clock_gettime(CLOCK)).unwrap_or_default()
}

/// The time since a fixed moment.
#[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
pub(crate) fn now() -> Duration {
    static ORIGIN: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    ORIGIN.elapsed()
}

/// Returns once [`now`] has reached `end`.
pub(crate) async fn sleep_until(end: Duration) {
    sleep_on(now, end).await;
}

async fn sleep_on(clock: impl Fn() -> Duration, end: Duration) {
    while let left = end.saturating_sub(clock())
        && !left.is_zero()
    {
        tokio::time::sleep(left.min(POLL_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sleeper_wakes_soon_after_a_suspend() {
        let (began, hour) = (Instant::now(), Duration::from_secs(3600));
        let suspended_at = Duration::from_millis(2_500);
        let clock = || began.elapsed() + if began.elapsed() < suspended_at { Duration::ZERO } else { hour };
        sleep_on(clock, Duration::from_secs(60)).await;
        assert!((suspended_at..=suspended_at + POLL_INTERVAL).contains(&began.elapsed()));
    }
}
