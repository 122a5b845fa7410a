//! Whether a gateway keeps refusing requests because there are too many.

use std::time::{Duration, Instant};

use evenkeel_api::health::{Finding, FindingKind};

/// Refusals for less than this are a burst, which retries absorb.
const LASTING: Duration = Duration::from_secs(1);
/// The overload is over after this long without a refusal.
const GAP_MAX: Duration = Duration::from_secs(3);

/// The first and the last of the latest run of refusals.
#[derive(Debug, Default)]
pub struct Shedding(Option<(Instant, Instant)>);

impl Shedding {
    fn current(&self, now: Instant) -> Option<(Instant, Instant)> {
        self.0.filter(|(_, last)| now < *last + GAP_MAX)
    }

    /// Records a refusal for overload.
    pub fn refused(&mut self, now: Instant) {
        self.0 = Some((self.current(now).map_or(now, |(first, _)| first), now));
    }

    /// Whether the refusals are more than a burst, and go on.
    pub fn is_lasting(&self, now: Instant) -> bool {
        self.current(now).is_some_and(|(first, last)| last >= first + LASTING)
    }
}

/// Only a warning, because its remedies wait for a healthy cluster.
pub(super) fn finding() -> Finding {
    Finding::warning(
        FindingKind::Overloaded,
        "the cluster is overloaded, and this gateway refuses some requests of its busiest clients",
        "slow those clients down, rebalance, or add CPU or brokers; see docs/runbooks/EvenkeelOverloaded.md",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_that_go_on_are_overload() {
        let (start, mut shedding) = (Instant::now(), Shedding::default());
        let at = |ms| start + Duration::from_millis(ms);
        for (ms, is_lasting) in [(0, false), (900, false), (4_000, false), (5_000, true)] {
            shedding.refused(at(ms));
            assert_eq!(shedding.is_lasting(at(ms)), is_lasting, "{ms}");
        }
        assert!(shedding.is_lasting(at(7_999)) && !shedding.is_lasting(at(8_000)));
    }
}
