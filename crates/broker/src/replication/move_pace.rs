//! Makes the copies of planned moves yield the CPU to clients.
//!
//! No fixed rate suits both a spare server and a busy one. So while a broker sends such a copy and serves
//! clients, it measures how late a timer fires, which is how long its tasks wait for a processor. A late timer
//! halves the rate, and a punctual one raises it a little. The rate settles where about 3 % are late.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::clock;

const SAMPLE: Duration = Duration::from_millis(10);
/// Even on an idle machine, tokio's timers are up to 2 ms late.
const LATE: Duration = Duration::from_millis(3);
/// A punctual timer adds one part in this many.
const INCREASE_PARTS: u64 = 50;
/// Without a request for this long, there is nobody to yield to.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// The rate of all planned copies that a broker sends. The default has no limit.
#[derive(Default)]
pub struct MovePace {
    min: u64,
    max: u64,
    /// In bytes per second, like its bounds; zero for no limit.
    rate: AtomicU64,
    /// Whether a client was served since the last sample.
    has_served: AtomicBool,
    is_copying: Notify,
}

impl MovePace {
    /// Begins at `min`. There is no limit if `max` is zero.
    pub fn new(min: u64, max: u64) -> Self {
        let min = min.min(max);
        Self { min, max, rate: min.into(), ..Self::default() }
    }

    /// Records that a client reads or writes.
    pub fn note_client(&self) {
        // Mostly a load, so that threads do not fight over the cache line.
        if !self.has_served.load(Relaxed) {
            self.has_served.store(true, Relaxed);
        }
    }

    /// The rate for bytes that are about to be sent. Causes a sample.
    pub(super) fn rate_to_send(&self) -> u64 {
        self.is_copying.notify_one();
        self.rate.load(Relaxed)
    }

    /// Adjusts the rate while copies are sent. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut served_at: Option<Instant> = None;
        loop {
            self.is_copying.notified().await;
            let due = clock::now() + SAMPLE;
            tokio::time::sleep_until(due.into()).await;
            let now = clock::now();
            if self.has_served.swap(false, Relaxed) {
                served_at = Some(now);
            }
            let has_clients = served_at.is_some_and(|at| now - at < IDLE_AFTER);
            let rate =
                self.next_rate(self.rate.load(Relaxed), has_clients, now.saturating_duration_since(due));
            self.rate.store(rate, Relaxed);
        }
    }

    fn next_rate(&self, rate: u64, has_clients: bool, delay: Duration) -> u64 {
        if !has_clients {
            self.max
        } else if delay > LATE {
            (rate / 2).max(self.min)
        } else {
            rate.saturating_add(rate.div_ceil(INCREASE_PARTS)).min(self.max)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: u64 = 2 << 20;
    const MAX: u64 = 64 << 20;

    /// The rate after a thousand samples, of which every `late_every`th is late.
    async fn settled(pace: MovePace, has_clients: bool, late_every: u32) -> u64 {
        let pace = Arc::new(pace);
        let copy = async {
            for sample in 1..=1_000 {
                if has_clients {
                    pace.note_client();
                }
                pace.rate_to_send();
                tokio::time::sleep(SAMPLE / 2).await;
                if sample % late_every == 0 {
                    tokio::time::advance(SAMPLE + LATE).await;
                }
                tokio::time::sleep(SAMPLE).await;
            }
        };
        tokio::select! {
            () = copy => pace.rate_to_send(),
            () = pace.clone().run() => unreachable!("it never returns"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_slows_down_only_while_clients_wait_for_a_processor() {
        for (max, has_clients, late_every, expected) in [
            (MAX, true, 10, MIN),
            (MAX, true, 300, MAX),
            (MAX, false, 1, MAX),
            (MIN / 2, true, 1, MIN / 2),
            (0, true, 1, 0),
        ] {
            let rate = settled(MovePace::new(MIN, max), has_clients, late_every).await;
            assert_eq!(rate, expected, "max {max}, clients {has_clients}, late every {late_every}");
        }
    }
}
