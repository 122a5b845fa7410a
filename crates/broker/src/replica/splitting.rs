//! A replica's in-memory state of a running split.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use evenkeel_protocol::internal::v1::SplitProgress;
use parking_lot::Mutex;

use super::{Replica, lost_positions};

/// Set by the task that drives a split, and read by the parent's write path and status.
#[derive(Default)]
pub struct Splitting {
    /// The progress that the broker's status reports.
    pub progress: Mutex<Option<SplitProgress>>,
    delay_ms: AtomicU64,
}

impl Splitting {
    /// How long each batch of writes waits, so that the copy can catch up.
    pub fn delay(&self) -> Duration {
        Duration::from_millis(self.delay_ms.load(Relaxed))
    }

    pub fn set_delay(&self, delay: Duration) {
        self.delay_ms.store(delay.as_millis() as u64, Relaxed);
    }
}

impl Replica {
    /// See [`lost_positions::resume_after`].
    pub fn resume_after(&self, after: u64) -> u64 {
        let reader = self.reader();
        lost_positions::resume_after(after, reader.first_available_position().0, reader.split().activated_at)
    }
}
