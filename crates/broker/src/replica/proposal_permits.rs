//! How many batches of writes a broker has under way, in all its partitions together.
//!
//! A batch costs openraft, the log and the network about the same whether it holds one write or hundreds. If
//! thousands of writes are spread over hundreds of partitions, taking each as it comes makes as many batches
//! of one, which then wait for each other everywhere. So only some batches have their turn at once, and the
//! writes of the other partitions gather meanwhile.
//!
//! That helps only if everybody is waiting for processors. While a batch waits for disks and network, the
//! next one can go. How late tasks begin to run tells the two apart: by milliseconds if processors are short,
//! and by microseconds otherwise. So late tasks reduce the number of turns, and punctual ones raise it.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The least number of turns for each thread that serves; fewer would leave it idle now and then.
const AT_ONCE_MIN: usize = 16;
const AT_ONCE_MAX: usize = 4_096;
/// A task that begins later than this after it was created had to wait for a processor.
const LATE: Duration = Duration::from_millis(1);
/// The part of the turns that a late task leaves, and what a punctual one adds to them.
const FEWER: f64 = 0.98;
const MORE: f64 = 0.1;
/// A batch that takes longer is not working but waiting, say for a majority that is away.
const TURN_MAX: Duration = Duration::from_millis(20);

/// Hands out turns to batches.
pub struct ProposalPermits {
    turns: Semaphore,
    pace: Mutex<Pace>,
}

/// Permission to propose one batch.
pub struct ProposalPermit<'a> {
    all: &'a ProposalPermits,
    permit: Option<SemaphorePermit<'a>>,
}

struct Pace {
    at_once_min: f64,
    /// How many turns there should be.
    wanted: f64,
    /// How many there are.
    at_once: usize,
}

impl ProposalPermits {
    /// For a broker that serves with this many threads.
    pub fn new(threads: usize) -> Self {
        let at_once = threads * AT_ONCE_MIN;
        let pace = Pace { at_once_min: at_once as f64, wanted: at_once as f64, at_once };
        Self { turns: Semaphore::new(at_once), pace: Mutex::new(pace) }
    }

    /// A task has begun to run this long after it was created.
    pub fn began_after(&self, delay: Duration) {
        let mut pace = self.pace.lock();
        pace.wanted = match delay > LATE {
            true => (pace.wanted * FEWER).max(pace.at_once_min),
            false => (pace.wanted + MORE).min(AT_ONCE_MAX as f64),
        };
        let more = (pace.wanted as usize).saturating_sub(pace.at_once);
        pace.at_once += more;
        self.turns.add_permits(more);
    }

    /// Turns are given in the order in which they are asked for.
    pub async fn next(&self) -> ProposalPermit<'_> {
        // The semaphore is never closed.
        ProposalPermit { all: self, permit: self.turns.acquire().await.ok() }
    }
}

impl ProposalPermit<'_> {
    /// Runs a batch to its end.
    pub async fn take(mut self, batch: impl Future<Output = ()>) {
        let mut batch = pin!(batch);
        if timeout(TURN_MAX, &mut batch).await.is_err() {
            self.end();
            batch.await;
        }
    }

    /// Passes this turn on to the next batch, unless there are too many.
    fn end(&mut self) {
        let Some(permit) = self.permit.take() else { return };
        let mut pace = self.all.pace.lock();
        if pace.at_once > pace.wanted as usize {
            pace.at_once -= 1;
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

    /// How many turns there are if everybody wants one.
    fn at_once(turns: &ProposalPermits) -> usize {
        let taken: Vec<_> = std::iter::from_fn(|| turns.next().now_or_never()).collect();
        taken.len()
    }

    fn begin(turns: &ProposalPermits, tasks: usize, delay: Duration) {
        (0..tasks).for_each(|_| turns.began_after(delay));
    }

    #[test]
    fn turns_become_more_while_processors_have_time_and_fewer_when_tasks_wait_for_them() {
        let turns = ProposalPermits::new(2);
        assert_eq!(at_once(&turns), 2 * AT_ONCE_MIN);
        begin(&turns, 1_000, Duration::from_micros(50));
        let many = at_once(&turns);
        assert!((130..=133).contains(&many), "{many}");
        begin(&turns, 1_000, 5 * LATE);
        // The last ones that were taken are given up as they end.
        at_once(&turns);
        assert_eq!(at_once(&turns), 2 * AT_ONCE_MIN);
        begin(&turns, 100_000, Duration::ZERO);
        assert_eq!(at_once(&turns), AT_ONCE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_only_waits_lets_others_have_its_turn() {
        let turns = ProposalPermits::new(1);
        let stuck =
            std::iter::repeat_with(|| async { turns.next().await.take(std::future::pending()).await });
        let stuck = futures::future::join_all(stuck.take(AT_ONCE_MIN));
        let began = Instant::now();
        let other = async { turns.next().await.take(std::future::ready(())).await };
        tokio::select! {
            biased;
            _ = stuck => unreachable!("nothing ends it"),
            () = other => assert_eq!(began.elapsed(), TURN_MAX),
        }
    }
}
