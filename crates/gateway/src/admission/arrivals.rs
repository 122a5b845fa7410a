//! Bounds the calls whose header has arrived, and whose body has not.
//!
//! A client with a full socket sends the headers of new calls before the bodies of earlier ones. A gateway
//! that is short of CPU then has few calls in flight, and ever more that wait here, at about 10 KiB each.
//!
//! At the limit, only a connection that has its even share is refused. So a client that begins calls and
//! never completes them shuts nobody out. The shares of n connections add up to at most 2 + ln n limits,
//! and one call each.

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_transport::Connection;
use parking_lot::Mutex;

use super::budget::{Budget, Permit};
use super::usage::Usage;
use crate::limit;
use crate::refusals::Refusal;

/// However few calls may be in flight, a burst of so many may wait to be read.
const LIMIT_MIN: usize = 4_096;

pub(crate) struct Arrivals {
    budget: Budget,
    counts: Arc<Mutex<Counts>>,
}

/// How many such calls each connection has, by [`key`].
type Counts = HashMap<usize, usize>;

/// Counts one call until it is dropped.
pub(crate) struct Arrival {
    /// `None` for a call beyond the limit, within its connection's share.
    _permit: Option<Permit>,
    counts: Arc<Mutex<Counts>>,
    /// Keeps the allocation alive, so that no other connection can get the address that serves as its key.
    connection: Arc<Connection>,
}

fn key(connection: &Arc<Connection>) -> usize {
    Arc::as_ptr(connection).addr()
}

impl Arrivals {
    pub(crate) fn new(usage: &Usage, in_flight_max: usize) -> Self {
        Self {
            budget: usage.budget(limit::ARRIVING_CALLS, in_flight_max.max(LIMIT_MIN)),
            counts: Arc::default(),
        }
    }

    pub(crate) fn admit(&self, connection: &Arc<Connection>) -> Result<Arrival, Refusal> {
        let mut by_connection = self.counts.lock();
        let connections = by_connection.len();
        let own = by_connection.entry(key(connection)).or_default();
        let _permit = self.budget.try_acquire(1);
        if _permit.is_none() && *own * connections >= self.budget.capacity() {
            return Err(self.budget.refuse().into());
        }
        *own += 1;
        let counts = Arc::clone(&self.counts);
        Ok(Arrival { _permit, counts, connection: Arc::clone(connection) })
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        let mut by_connection = self.counts.lock();
        let own = by_connection.entry(key(&self.connection)).or_default();
        *own -= 1;
        if *own == 0 {
            by_connection.remove(&key(&self.connection));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Begins calls on a new connection until one is refused.
    fn flood(arrivals: &Arrivals) -> Vec<Arrival> {
        let connection = Arc::new(Connection::new(None, None));
        std::iter::from_fn(|| arrivals.admit(&connection).ok()).take(100_000).collect()
    }

    #[test]
    fn at_the_limit_each_connection_still_gets_its_share() {
        let arrivals = Arrivals::new(&Usage::default(), 6_000);
        let held = [(); 3].map(|()| flood(&arrivals));
        assert_eq!(held.each_ref().map(Vec::len), [6_000, 3_000, 2_000]);
        drop(held);
        assert_eq!(flood(&arrivals).len(), 6_000);
    }

    #[test]
    fn below_the_limit_a_connection_gets_what_others_leave() {
        let arrivals = Arrivals::new(&Usage::default(), 1);
        let mut other = flood(&arrivals);
        other.truncate(10);
        assert_eq!(flood(&arrivals).len(), LIMIT_MIN - other.len());
    }
}
