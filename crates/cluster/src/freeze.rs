//! How long leader transfers may pause one partition's writes. A leader applies the limit within a step-down,
//! and the controller across all step-downs of a run, so that retrying a target adds no pause.

use std::time::Duration;

/// Longest write freeze while the old leader still leads, whatever its targets do. Clients see it as 100 ms.
pub const FREEZE_MS_MAX: u64 = 90;
/// If less than this is left, there is no further attempt: a target that wins just after writes have resumed
/// has deposed a leader for nothing.
const ATTEMPT_MS_MIN: u64 = 30;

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
    fn earlier_freezes_use_up_the_limit() {
        let table = [(0, Some(90)), (45, Some(45)), (60, Some(30)), (61, None), (400, None)];
        for (frozen, left) in table {
            let [freeze, frozen] = [FREEZE_MS_MAX, frozen].map(Duration::from_millis);
            assert_eq!(freeze_left(freeze, frozen), left.map(Duration::from_millis), "{frozen:?}");
        }
    }
}
