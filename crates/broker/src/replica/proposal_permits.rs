//! An adaptive limit on the batches that a broker has in flight, over all partitions.
//!
//! A batch costs openraft, the WAL and the network about the same for one write as for hundreds. If writes
//! are spread over hundreds of partitions, proposing each on arrival makes many batches of one, which queue
//! behind each other. So a batch needs a permit, and the other partitions' writes accumulate meanwhile.
//!
//! That helps only while the CPU is the bottleneck, not the disks or the network. Scheduling delay
//! distinguishes the two: it is milliseconds when the CPU is saturated, and microseconds otherwise. So late
//! tasks lower the limit, and punctual ones raise it.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The minimum number of permits per worker thread. Fewer would leave it idle at times.
const PERMITS_PER_THREAD_MIN: usize = 16;
const PERMITS_MAX: usize = 4_096;
/// A task that begins later than this after it was created had to wait for a processor.
const LATE: Duration = Duration::from_millis(1);
/// A late task multiplies the limit by the first, and a punctual one adds the second.
const DECREASE: f64 = 0.98;
const INCREASE: f64 = 0.1;
/// A batch that takes longer is blocked, for example on an unreachable majority, and loses its permit.
const HOLD_TIME_MAX: Duration = Duration::from_millis(20);

/// Issues permits to batches.
pub struct ProposalPermits {
    permits: Semaphore,
    limit: Mutex<Limit>,
}

/// Permission to propose one batch.
pub struct ProposalPermit<'a> {
    all: &'a ProposalPermits,
    permit: Option<SemaphorePermit<'a>>,
}

struct Limit {
    min: f64,
    /// The desired number of permits.
    wanted: f64,
    /// How many there are.
    issued: usize,
}

impl ProposalPermits {
    /// For a broker that serves with this many threads.
    pub fn new(threads: usize) -> Self {
        let issued = threads * PERMITS_PER_THREAD_MIN;
        let limit = Limit { min: issued as f64, wanted: issued as f64, issued };
        Self { permits: Semaphore::new(issued), limit: Mutex::new(limit) }
    }

    /// Records a task's scheduling delay.
    pub fn began_after(&self, delay: Duration) {
        let mut limit = self.limit.lock();
        limit.wanted = if delay > LATE {
            (limit.wanted * DECREASE).max(limit.min)
        } else {
            (limit.wanted + INCREASE).min(PERMITS_MAX as f64)
        };
        let more = (limit.wanted as usize).saturating_sub(limit.issued);
        limit.issued += more;
        self.permits.add_permits(more);
    }

    /// Permits are issued in request order.
    pub async fn next(&self) -> ProposalPermit<'_> {
        // The semaphore is never closed.
        ProposalPermit { all: self, permit: self.permits.acquire().await.ok() }
    }
}

impl ProposalPermit<'_> {
    /// Runs a batch to its end.
    pub async fn take(mut self, batch: impl Future<Output = ()>) {
        let mut batch = pin!(batch);
        if timeout(HOLD_TIME_MAX, &mut batch).await.is_err() {
            self.end();
            batch.await;
        }
    }

    /// Releases the permit, or discards it if there are too many.
    fn end(&mut self) {
        let Some(permit) = self.permit.take() else { return };
        let mut limit = self.all.limit.lock();
        if limit.issued > limit.wanted as usize {
            limit.issued -= 1;
            permit.forget();
        }
    }
}

impl Drop for ProposalPermit<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    /// How many permits can be acquired.
    fn issued(permits: &ProposalPermits) -> usize {
        let taken: Vec<_> = std::iter::from_fn(|| permits.next().now_or_never()).collect();
        taken.len()
    }

    fn begin(permits: &ProposalPermits, tasks: usize, delay: Duration) {
        (0..tasks).for_each(|_| permits.began_after(delay));
    }

    #[test]
    fn the_limit_follows_the_scheduling_delay() {
        let permits = ProposalPermits::new(2);
        assert_eq!(issued(&permits), 2 * PERMITS_PER_THREAD_MIN);
        begin(&permits, 1_000, Duration::from_micros(50));
        let many = issued(&permits);
        assert!((130..=133).contains(&many), "{many}");
        begin(&permits, 1_000, 5 * LATE);
        // Surplus permits are discarded as they are released.
        issued(&permits);
        assert_eq!(issued(&permits), 2 * PERMITS_PER_THREAD_MIN);
        begin(&permits, 100_000, Duration::ZERO);
        assert_eq!(issued(&permits), PERMITS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_batch_releases_its_permit() {
        let permits = ProposalPermits::new(1);
        let stuck =
            std::iter::repeat_with(|| async { permits.next().await.take(std::future::pending()).await });
        let stuck = futures::future::join_all(stuck.take(PERMITS_PER_THREAD_MIN));
        let began = Instant::now();
        let other = async { permits.next().await.take(std::future::ready(())).await };
        tokio::select! {
            biased;
            _ = stuck => unreachable!("nothing ends it"),
            () = other => assert_eq!(began.elapsed(), HOLD_TIME_MAX),
        }
    }
}
