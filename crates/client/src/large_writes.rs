//! Holds back large writes while the cluster is overloaded.
//!
//! A refused write has still sent its body. Retries of many large ones would fill the connection, so that later attempts
//! time out unread, with an unknown outcome. A write that waits here has certainly not been applied.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::shared_writes::WRITE_BYTES_MAX;

const SLOTS: usize = 32;
/// Large writes need a slot for this long after a request was shed. At other times, slow ones may be waiting for a
/// leader, and must not delay the writes to other partitions.
const OVERLOADED_FOR: Duration = Duration::from_secs(10);
/// A write that waits for a slot keeps half of its time for its attempts, but no more than this.
const ATTEMPT_RESERVE_MAX: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub(crate) struct LargeWrites {
    slots: Semaphore,
    shed_at: Mutex<Option<Instant>>,
}

impl LargeWrites {
    pub(crate) fn new() -> Self {
        Self { slots: Semaphore::new(SLOTS), shed_at: Mutex::new(None) }
    }

    pub(crate) fn note_shed(&self) {
        *self.shed_at.lock() = Some(Instant::now());
    }

    pub(crate) fn needs_slot(&self, request_bytes: usize) -> bool {
        request_bytes > WRITE_BYTES_MAX && self.shed_at.lock().is_some_and(|at| at.elapsed() < OVERLOADED_FOR)
    }

    /// Writes get slots in the order in which they ask. `None` if this one is too near its deadline by then.
    pub(crate) async fn slot(&self, deadline: Instant) -> Option<SemaphorePermit<'_>> {
        let left = deadline - Instant::now();
        timeout(left - ATTEMPT_RESERVE_MAX.min(left / 2), self.slots.acquire()).await.ok()?.ok()
    }
}
