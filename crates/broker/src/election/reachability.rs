//! Whether other brokers can connect to this one. Pure.

use std::time::{Duration, Instant};

use crate::replica::CUT_OFF_LEASES;

/// How long peers may take to connect after a start or an outage. They normally do within a second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The evidence about inbound connections during the last lease period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inbound {
    /// A node heartbeat has arrived.
    Heard,
    /// No node heartbeat has arrived, although most peers respond to this broker's own.
    Silent,
    /// Most peers do not respond, or they have no reason to connect.
    Unknown,
}

#[derive(Debug, Default)]
pub struct Reachability {
    /// Whether the last observation other than `Silent` was `Heard`.
    was_heard: bool,
    /// When the current run of `Silent` observations began. Any other observation clears it.
    silent_since: Option<Instant>,
}

impl Reachability {
    /// Returns whether the broker counts as unreachable. Connections that worked get as long as check-quorum allows.
    pub fn observe(&mut self, inbound: Inbound, lease: Duration, now: Instant) -> bool {
        if inbound != Inbound::Silent {
            *self = Self { was_heard: inbound == Inbound::Heard, silent_since: None };
            return false;
        }
        let timeout =
            if self.was_heard { CONNECT_TIMEOUT.min(lease * (CUT_OFF_LEASES - 1)) } else { CONNECT_TIMEOUT };
        now - *self.silent_since.get_or_insert(now) > timeout
    }
}

#[cfg(test)]
mod tests {
    use super::Inbound::{Heard, Silent, Unknown};
    use super::*;

    #[test]
    fn lost_connections_count_sooner_than_missing_ones() {
        let (mut state, began) = (Reachability::default(), Instant::now());
        for (ms, inbound, is_unreachable) in [
            (0, Silent, false),
            (9_000, Silent, false),
            (10_001, Silent, true),
            (11_000, Heard, false),
            // The process was paused.
            (30_000, Silent, false),
            (31_501, Silent, true),
            (32_000, Unknown, false),
            (33_000, Silent, false),
            (42_000, Silent, false),
        ] {
            let now = began + Duration::from_millis(ms);
            assert_eq!(state.observe(inbound, Duration::from_millis(500), now), is_unreachable, "{ms}");
        }
    }
}
