//! Collects how requests to partitions end, for the verdict and the relay.

use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_cluster::health::outcomes::{Request, Timeouts};
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock;
use crate::refusals::Refusal;

pub(crate) struct Outcomes {
    topology: watch::Receiver<SharedTopology>,
    timeouts: Mutex<Timeouts>,
    /// Spares requests the lock while nothing fails.
    has_timeouts: AtomicBool,
}

impl Outcomes {
    pub(crate) fn new(topology: watch::Receiver<SharedTopology>) -> Self {
        Self { topology, timeouts: Mutex::default(), has_timeouts: AtomicBool::new(false) }
    }

    /// `bytes` is the size of a write, and 0 for a read. Other refusals than timeouts count for nothing.
    pub(crate) fn record<T>(
        &self,
        partition: PartitionId,
        bytes: usize,
        began: Instant,
        result: &Result<T, Refusal>,
    ) {
        let request = Request { partition, bytes, began: began.into_std() };
        match result {
            Ok(_) if self.has_timeouts.load(Ordering::Relaxed) => self.timeouts.lock().answered(request),
            Err(
                Refusal::Unavailable { .. } | Refusal::OutcomeUnknown { .. } | Refusal::ReadTimedOut { .. },
            ) if partition != SYSTEM_GROUP => {
                let topology = self.topology.borrow().clone();
                let mut timeouts = self.timeouts.lock();
                timeouts.timed_out(request, &topology, clock::now());
                self.has_timeouts.store(!timeouts.is_empty(), Ordering::Relaxed);
            }
            _ => {}
        }
    }

    /// Those that still count.
    pub(crate) fn timeouts(&self) -> MutexGuard<'_, Timeouts> {
        let topology = self.topology.borrow().clone();
        let mut timeouts = self.timeouts.lock();
        timeouts.expire(&topology, clock::now());
        self.has_timeouts.store(!timeouts.is_empty(), Ordering::Relaxed);
        timeouts
    }
}
