//! Bounds the calls in flight, and keeps the last of them for connections that have few.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use evenkeel_transport::Connection;

use super::budget::Permit;
use crate::refusals::Refusal;

/// One part in this many of the limit is reserved.
const RESERVED_SHARE: usize = 16;
/// A connection with this many calls in flight gets none of the reserve. The number falls as the reserve is used up,
/// so many busy connections together leave some to the lightest, and those to renewals.
const FEW_CALLS: usize = 16;

/// Counts one call until it is dropped.
pub(crate) struct CallPermit<'a> {
    permit: Permit,
    connection: Option<&'a Arc<Connection>>,
}

/// Counts a call towards its connection. One without a connection, such as a renewal, may always use the reserve.
pub(crate) fn for_connection(
    permit: Permit,
    connection: Option<&Arc<Connection>>,
) -> Result<CallPermit<'_>, Refusal> {
    for_part_of_connection(permit, connection, usize::MAX)
}

/// The same for a request of a stream, whose partition has `part` in flight there. Only those count for the reserve, so
/// that the requests of a slow partition do not keep the others from it.
pub(crate) fn for_part_of_connection(
    permit: Permit,
    connection: Option<&Arc<Connection>>,
    part: usize,
) -> Result<CallPermit<'_>, Refusal> {
    let budget = permit.budget();
    let (in_flight_max, available) = (budget.capacity(), budget.available());
    let own = connection.map_or(0, |connection| connection.calls.fetch_add(1, Relaxed) + 1);
    let permit = CallPermit { permit, connection };
    if available < in_flight_max / RESERVED_SHARE * own.min(part).min(FEW_CALLS) / FEW_CALLS {
        Err(Refusal::ShareOfCallsUsed(permit.permit.budget().refuse()))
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
    use crate::limit::CALLS;

    #[test]
    fn a_greedy_connection_leaves_calls_to_others_and_to_renewals() {
        let budget = Budget::new(CALLS, 1_024);
        let [greedy, light] = [(); 2].map(|()| Arc::new(Connection::new(None, None)));
        let all = |connection| -> Vec<_> {
            std::iter::from_fn(|| for_connection(budget.try_acquire(1)?, connection).ok()).collect()
        };
        let held = [all(Some(&greedy)), all(Some(&light)), all(None)];
        assert_eq!(held.each_ref().map(Vec::len), [960, 12, 52]);
        drop(held);
        let held = all(Some(&greedy));
        assert!(for_part_of_connection(budget.try_acquire(1).unwrap(), Some(&greedy), 1).is_ok());
        drop(held);
        assert_eq!((budget.available(), greedy.calls.load(Relaxed)), (1_024, 0));
    }

    #[test]
    fn many_busy_connections_leave_calls_to_a_lighter_one() {
        let budget = Budget::new(CALLS, 4_096);
        let connections: Vec<_> = (0..=400).map(|_| Arc::new(Connection::new(None, None))).collect();
        let call = |connection| for_connection(budget.try_acquire(1)?, Some(connection)).ok();
        let held: Vec<_> = connections[1..].iter().cycle().take(400 * 15).filter_map(call).collect();
        let light: Vec<_> = std::iter::from_fn(|| call(&connections[0])).collect();
        assert!(held.len() >= 3_840 && light.len() >= 8, "{} and {}", held.len(), light.len());
    }
}
