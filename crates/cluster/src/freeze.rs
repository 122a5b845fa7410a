//! How long planned leader changes may hold back one partition's writes. Leaders keep to this within a
//! step-down, and gateways across all step-downs of a run, so that retrying a target that cannot lead costs
//! no extra pause.

use std::time::Duration;

/// Longest time that writes are held back while the old leader still leads, whatever its targets do. Clients
/// see it as 100 ms.
pub const FREEZE_MS_MAX: u64 = 90;
/// If less than this is left, there is no further attempt: a target that wins just after writes have resumed
/// has deposed a leader for nothing.
const ATTEMPT_MS_MIN: u64 = 30;

/// How much of `freeze` is left for another attempt after writes have been held back for `held_back`. `None`
/// if that is too little.
#[must_use]
pub fn freeze_left(freeze: Duration, held_back: Duration) -> Option<Duration> {
    let left = freeze.saturating_sub(held_back);
    (left >= Duration::from_millis(ATTEMPT_MS_MIN)).then_some(left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_held_back_is_gone_and_too_little_is_nothing() {
        let table = [(0, Some(90)), (45, Some(45)), (60, Some(30)), (61, None), (400, None)];
        for (held_back, left) in table {
            let [freeze, held_back] = [FREEZE_MS_MAX, held_back].map(Duration::from_millis);
            assert_eq!(freeze_left(freeze, held_back), left.map(Duration::from_millis), "{held_back:?}");
        }
    }
}
