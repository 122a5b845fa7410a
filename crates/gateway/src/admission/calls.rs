//! Bounds the calls in flight, and keeps the last of them for connections that have few.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use evenkeel_transport::Connection;

use super::budget::Permit;
use crate::refusals::Refusal;

/// One part in this many of the limit is reserved.
const RESERVED_SHARE: usize = 16;
/// A connection with this many calls in flight gets none of the reserve.
const FEW_CALLS: usize = 16;

/// Counts one call until it is dropped.
pub(crate) struct CallPermit<'a> {
    _permit: Permit,
    connection: Option<&'a Arc<Connection>>,
}

/// Counts a call towards its connection. One without a connection, such as a renewal, may always use the reserve.
pub(crate) fn for_connection(
    permit: Permit,
    connection: Option<&Arc<Connection>>,
) -> Result<CallPermit<'_>, Refusal> {
    let budget = permit.budget();
    let (in_flight_max, is_reserved) =
        (budget.capacity(), budget.available() < budget.capacity() / RESERVED_SHARE);
    let others = connection.map_or(0, |connection| connection.calls.fetch_add(1, Relaxed));
    let permit = CallPermit { _permit: permit, connection };
    if is_reserved && others >= FEW_CALLS {
        Err(Refusal::ShareOfCallsUsed { in_flight_max })
    } else {
        Ok(permit)
    }
}

impl Drop for CallPermit<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection {
            connection.calls.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::budget::Budget;

    #[test]
    fn a_greedy_connection_leaves_calls_to_others_and_to_renewals() {
        let budget = Budget::new(1_024);
        let [greedy, light] = [(); 2].map(|()| Arc::new(Connection::new(None, None)));
        let all = |connection| -> Vec<_> {
            std::iter::from_fn(|| for_connection(budget.try_acquire(1)?, connection).ok()).collect()
        };
        let held = [all(Some(&greedy)), all(Some(&light)), all(None)];
        assert_eq!(held.each_ref().map(Vec::len), [960, 16, 48]);
        drop(held);
        assert_eq!((budget.available(), greedy.calls.load(Relaxed)), (1_024, 0));
    }
}
