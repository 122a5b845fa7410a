//! Limits how many steps of a run are in flight, and how often one begins.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// The shortest time between two steps of a large run. It moves a thousand partitions within 10 s, and leaves
/// processors and disks to clients in between.
const STEP_INTERVAL: Duration = Duration::from_millis(9);
/// A run of at most this many steps is too short to need pacing.
const UNPACED_STEPS_MAX: usize = 16;

pub(super) struct Limiter {
    permits: Semaphore,
    interval: Duration,
    next_start: Mutex<Instant>,
}

/// Held for one attempt of a step.
pub(super) type Permit<'a> = SemaphorePermit<'a>;

impl Limiter {
    pub(super) fn new(steps: usize, concurrent_max: u32) -> Self {
        Self {
            permits: Semaphore::new(concurrent_max as usize),
            interval: if steps > UNPACED_STEPS_MAX { STEP_INTERVAL } else { Duration::ZERO },
            next_start: Mutex::new(Instant::now()),
        }
    }

    /// Grants permits in the order of the calls.
    pub(super) async fn acquire(&self) -> Permit<'_> {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let start = {
            let mut next_start = self.next_start.lock();
            let start = (*next_start).max(Instant::now());
            *next_start = start + self.interval;
            start
        };
        sleep_until(start).await;
        permit
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// How long a run takes if each of its steps takes `each`.
    async fn duration(steps: usize, concurrent_max: u32, each: Duration) -> Duration {
        let (limiter, began) = (Limiter::new(steps, concurrent_max), Instant::now());
        let step = |_| async {
            let _permit = limiter.acquire().await;
            sleep(each).await;
        };
        join_all((0..steps).map(step)).await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_runs_are_paced() {
        let quick = Duration::from_millis(4);
        assert_eq!(duration(12, 1, quick).await, 12 * quick);
        for concurrent_max in [1, 4] {
            let thousand = duration(1_000, concurrent_max, quick).await;
            assert!(thousand > Duration::from_secs(8) && thousand < Duration::from_secs(10), "{thousand:?}");
        }
        let slow = 2 * STEP_INTERVAL;
        assert_eq!(duration(100, 1, slow).await, 100 * slow, "slow steps are not delayed further");
    }

    #[tokio::test(start_paused = true)]
    async fn steps_run_as_concurrently_as_allowed() {
        let each = Duration::from_secs(1);
        for (concurrent_max, rounds) in [(1, 12), (4, 3), (64, 1)] {
            assert_eq!(duration(12, concurrent_max, each).await, rounds * each);
        }
    }
}
