//! [`Budget`]: the bound on every resource for which requests do not queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limit::{Full, Limit};

/// A limit counts as reached for this long after a refusal, so that a scrape or an operator gets to see it.
const REACHED_FOR: Duration = Duration::from_secs(30);

/// A limit on bytes, requests or streams in use at once. It never waits, and only a refusal takes a lock.
/// Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Counts>);

#[derive(Debug)]
struct Counts {
    used: AtomicUsize,
    capacity: usize,
    limit: &'static Limit,
    refused_at: Arc<Mutex<Option<Instant>>>,
}

/// A part of a [`Budget`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Budget,
    amount: usize,
}

impl Budget {
    /// A budget that nothing shows, for what has a fallback. Others come from [`Usage`](super::usage::Usage).
    pub(crate) fn new(limit: &'static Limit, capacity: usize) -> Self {
        Self(Arc::new(Counts { used: AtomicUsize::new(0), capacity, limit, refused_at: Arc::default() }))
    }

    /// Another budget of the same size, whose refusals are shown as this one's.
    pub(crate) fn sibling(&self) -> Self {
        let refused_at = Arc::clone(&self.0.refused_at);
        Self(Arc::new(Counts { used: AtomicUsize::new(0), refused_at, ..*self.0 }))
    }

    pub(crate) fn limit(&self) -> &'static Limit {
        self.0.limit
    }

    pub(crate) fn used(&self) -> usize {
        self.0.used.load(Relaxed)
    }

    /// Whether it is full, or has refused something lately.
    pub(crate) fn is_reached(&self) -> bool {
        self.available() == 0 || self.0.refused_at.lock().is_some_and(|at| at.elapsed() < REACHED_FOR)
    }

    /// Records that a caller is refused at this limit, and returns the error for that caller.
    pub(crate) fn refuse(&self) -> Full {
        *self.0.refused_at.lock() = Some(Instant::now());
        Full { limit: self.0.limit, capacity: self.0.capacity }
    }

    /// A permit for `amount`, or else a refusal.
    pub(crate) fn acquire(&self, amount: usize) -> Result<Permit, Full> {
        self.try_acquire(amount).ok_or_else(|| self.refuse())
    }

    /// A permit for one, for a caller that can do without. Half of the budget is left to those that cannot.
    pub(crate) fn try_acquire_spare(&self) -> Option<Permit> {
        (self.available() > self.capacity() / 2).then(|| self.try_acquire(1))?
    }

    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity
    }

    pub(crate) fn available(&self) -> usize {
        self.0.capacity - self.used()
    }

    /// A permit for nothing yet, to [grow](Permit::try_grow).
    pub(crate) fn empty_permit(&self) -> Permit {
        Permit { budget: self.clone(), amount: 0 }
    }

    /// A permit for `amount`, if all of it is available.
    pub(crate) fn try_acquire(&self, amount: usize) -> Option<Permit> {
        let mut permit = self.empty_permit();
        permit.try_grow(amount).then_some(permit)
    }

    /// Charges these bytes to the budget until their last reference is dropped. `None` if they do not fit.
    pub(crate) fn try_charge(&self, bytes: Vec<u8>) -> Option<Bytes> {
        let permit = self.try_acquire(bytes.len())?;
        Some(holding(permit, bytes))
    }
}

impl Permit {
    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn amount(&self) -> usize {
        self.amount
    }

    /// Adds `more`, if all of it is available.
    #[must_use]
    pub(crate) fn try_grow(&mut self, more: usize) -> bool {
        let Counts { used, capacity, .. } = &*self.budget.0;
        let add = |used: usize| used.checked_add(more).filter(|total| total <= capacity);
        let fits = used.try_update(Relaxed, Relaxed, add).is_ok();
        if fits {
            self.amount += more;
        }
        fits
    }

    /// Adds `more`, or else refuses.
    pub(crate) fn grow(&mut self, more: usize) -> Result<(), Full> {
        self.try_grow(more).then_some(()).ok_or_else(|| self.budget.refuse())
    }

    /// Grows or shrinks to `amount`, or else refuses.
    pub(crate) fn resize(&mut self, amount: usize) -> Result<(), Full> {
        self.shrink_to(amount);
        self.grow(amount - self.amount)
    }

    /// Releases whatever exceeds `amount`. Returns whether there was any.
    pub(crate) fn shrink_to(&mut self, amount: usize) -> bool {
        let excess = self.amount.saturating_sub(amount);
        if excess > 0 {
            let used = self.budget.0.used.fetch_sub(excess, Relaxed);
            debug_assert!(used >= self.amount, "a budget counts all of its permits");
            self.amount = amount;
        }
        excess > 0
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Ties a permit to bytes: it is dropped with their last reference.
pub(crate) fn holding(permit: impl Send + 'static, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
    struct Owner<B, P>(B, P);
    impl<B: AsRef<[u8]>, P> AsRef<[u8]> for Owner<B, P> {
        fn as_ref(&self) -> &[u8] {
            self.0.as_ref()
        }
    }
    Bytes::from_owner(Owner(bytes, permit))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limit::REQUEST_BYTES;

    #[test]
    fn a_budget_is_never_exceeded() {
        let budget = Budget::new(REQUEST_BYTES, 10);
        let first = budget.try_acquire(6).unwrap();
        assert!(budget.try_acquire(5).is_none());
        let second = budget.try_acquire(4).unwrap();
        assert!(budget.try_acquire(1).is_none());
        drop(first);
        assert!(budget.try_acquire(6).is_some());
        drop(second);
        assert!(budget.try_acquire(10).is_some());
        assert!(budget.try_acquire(usize::MAX).is_none());
    }

    #[test]
    fn a_permit_grows_and_shrinks_within_its_budget() {
        let budget = Budget::new(REQUEST_BYTES, 10);
        let mut permit = budget.empty_permit();
        assert!(permit.try_grow(7) && !permit.try_grow(4));
        assert!(permit.shrink_to(2) && !permit.shrink_to(5));
        assert_eq!((permit.amount(), budget.available()), (2, 8));
        assert!(permit.resize(10).is_ok() && permit.resize(11).is_err() && permit.resize(1).is_ok());
        assert_eq!(budget.used(), 1);
        drop(permit);
        assert_eq!(budget.available(), 10);
    }
}
