//! What a replica knows of splits, beside its stored state.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use evenkeel_protocol::internal::v1::SplitProgress;
use parking_lot::Mutex;

use super::{Replica, lost_positions};

/// What the driver of a split leaves with the parent's replica.
#[derive(Default)]
pub struct Splitting {
    /// For the status.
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
