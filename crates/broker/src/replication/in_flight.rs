//! A shared count of what is in flight, kept by guards.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Counts requests, bytes or waiters. Clones share the count.
#[derive(Clone, Default)]
pub struct InFlightCounter(Arc<AtomicUsize>);

/// A share of an [`InFlightCounter`], subtracted when it is dropped.
pub struct InFlightGuard {
    counter: InFlightCounter,
    share: usize,
}

impl InFlightCounter {
    /// Adds one until the guard is dropped.
    pub fn one(&self) -> InFlightGuard {
        self.many(1)
    }

    /// Adds `count` until the guard is dropped.
    pub fn many(&self, count: usize) -> InFlightGuard {
        let mut guard = InFlightGuard { counter: self.clone(), share: 0 };
        guard.set(count);
        guard
    }

    /// The sum of all shares.
    pub fn total(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }

    /// Whether anything is in flight.
    pub fn any(&self) -> bool {
        self.total() > 0
    }
}

impl InFlightGuard {
    /// Changes this guard's share.
    pub fn set(&mut self, share: usize) {
        let before = std::mem::replace(&mut self.share, share);
        if share > before {
            self.counter.0.fetch_add(share - before, Ordering::AcqRel);
        } else if share < before {
            self.counter.0.fetch_sub(before - share, Ordering::AcqRel);
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.set(0);
    }
}
