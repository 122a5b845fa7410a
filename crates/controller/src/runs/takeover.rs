//! When the owner of a run is considered dead. Pure.
//!
//! While it lives, it changes the active run's record every 200 ms. It cannot do so while the system group
//! has no leader, but does as soon as there is one again.

use std::time::Duration;

use tokio::time::Instant;

/// How often a gateway checks the record of another gateway's run.
pub const LOOK_CLOSELY_INTERVAL: Duration = Duration::from_millis(100);
/// An owner that gives no sign of life for this long is replaced. That is three beats; with the look before
/// it, it takes less than a second.
pub const SILENT_MAX: Duration = Duration::from_millis(700);
/// No more of that time than this may pass without an answered look: the system group may have had no leader,
/// or may be far away.
const UNHEARD_MAX: Duration = Duration::from_millis(400);

/// How long the record has been the same.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    run: u64,
    version: u64,
    seen_at: Instant,
    lasts: Duration,
}

impl Silence {
    /// The silence after a look that has just found this run at this version of the record. Each run begins
    /// with version 1.
    pub fn after(before: Option<Self>, run: u64, version: u64, now: Instant) -> Self {
        let lasts = match before.filter(|before| (before.run, before.version) == (run, version)) {
            None => Duration::ZERO,
            Some(Self { seen_at, lasts, .. }) => {
                let most = UNHEARD_MAX.max(lasts + LOOK_CLOSELY_INTERVAL);
                most.min(lasts + now.saturating_duration_since(seen_at))
            }
        };
        Self { run, version, seen_at: now, lasts }
    }

    /// Whether the owner has to be replaced.
    pub fn is_too_long(&self) -> bool {
        self.lasts >= SILENT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_is_replaced_after_700_ms_or_soon_after_a_time_in_which_nobody_could_write() {
        let every_100_ms: Vec<(u64, u64)> = (0..10).map(|look| (look * 100, 1)).collect();
        let beats: Vec<(u64, u64)> = (0..20).map(|look| (look * 100, look / 3)).collect();
        // When each look is answered, in milliseconds, and which version it finds.
        let table = [
            ("dead", every_100_ms, Some(700)),
            ("alive", beats, None),
            (
                "dead, as the system group's leader",
                vec![(0, 1), (100, 1), (700, 1), (800, 1), (900, 1), (1_000, 1)],
                Some(1_000),
            ),
            (
                "alive, and that leader dead",
                vec![(0, 1), (100, 1), (700, 1), (800, 2), (900, 2), (1_000, 2)],
                None,
            ),
            (
                "dead, seen from far away",
                vec![(0, 1), (400, 1), (800, 1), (1_200, 1), (1_600, 1)],
                Some(1_600),
            ),
        ];
        let began = Instant::now();
        for (name, looks, replaced_at) in table {
            let mut silence = None;
            let too_long = looks.into_iter().find(|(ms, version)| {
                let now = began + Duration::from_millis(*ms);
                let after = Silence::after(silence, 1, *version, now);
                silence = Some(after);
                after.is_too_long()
            });
            assert_eq!(too_long.map(|(ms, _)| ms), replaced_at, "{name}");
        }
    }

    #[test]
    fn an_owner_is_not_replaced_because_of_short_runs_before_its_own() {
        let mut now = Instant::now();
        let mut silence = None;
        for run in 0..20 {
            let after = Silence::after(silence, run, 1, now);
            assert!(!after.is_too_long(), "run {run}");
            silence = Some(after);
            now += LOOK_CLOSELY_INTERVAL;
        }
    }
}
