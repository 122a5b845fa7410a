//! Timestamps as they are stored and shown, and the ticker of polling loops.

use std::time::{Duration, SystemTime};

use tokio::time::{Interval, MissedTickBehavior};

/// Ticks at once and then at this interval, without making up for missed ticks.
pub(crate) fn ticker(interval: Duration) -> Interval {
    let mut ticker = tokio::time::interval(interval);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticker
}

/// RFC 3339, the form in which every time is shown and stored.
pub fn timestamp(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

/// Whether a [`timestamp`] is no older than this. A clock that was ahead for a while may have dated it in the
/// future: it must not count as recent all the time until then.
pub fn is_within(past: Duration, at: &str, now: SystemTime) -> bool {
    let distance = |at| now.duration_since(at).unwrap_or_else(|ahead| ahead.duration());
    humantime::parse_rfc3339(at).is_ok_and(|at| distance(at) <= past)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn future_timestamps_expire_like_past_ones() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let hour = Duration::from_secs(3_600);
        let second = Duration::from_secs(1);
        let table = [
            ("just now", now, true),
            ("by a clock that is ahead by a little", now + second, true),
            ("within the hour", now - hour + second, true),
            ("before", now - hour - second, false),
            ("in a future far away", now + hour + second, false),
        ];
        for (name, at, within) in table {
            assert_eq!(is_within(hour, &timestamp(at), now), within, "{name}");
        }
    }
}
