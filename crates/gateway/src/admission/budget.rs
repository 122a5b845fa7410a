//! [`Budget`]: the bound on every resource for which requests do not queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;

/// A limit on bytes, requests or streams in use at once. It never waits and takes no lock. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Budget(Arc<Usage>);

#[derive(Debug)]
struct Usage {
    used: AtomicUsize,
    capacity: usize,
}

/// A part of a [`Budget`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    budget: Budget,
    amount: usize,
}

impl Budget {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Arc::new(Usage { used: AtomicUsize::new(0), capacity }))
    }

    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity
    }

    pub(crate) fn available(&self) -> usize {
        self.0.capacity - self.0.used.load(Relaxed)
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
        let Usage { used, capacity } = &*self.budget.0;
        let add = |used: usize| used.checked_add(more).filter(|total| total <= capacity);
        let fits = used.fetch_update(Relaxed, Relaxed, add).is_ok();
        if fits {
            self.amount += more;
        }
        fits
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

    #[test]
    fn a_budget_is_never_exceeded() {
        let budget = Budget::new(10);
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
        let budget = Budget::new(10);
        let mut permit = budget.empty_permit();
        assert!(permit.try_grow(7) && !permit.try_grow(4));
        assert!(permit.shrink_to(2) && !permit.shrink_to(5));
        assert_eq!((permit.amount(), budget.available()), (2, 8));
        drop(permit);
        assert_eq!(budget.available(), 10);
    }
}
