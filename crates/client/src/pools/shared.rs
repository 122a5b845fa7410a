//! What a member's driver shares with the application's handles.

use std::time::Duration;

use evenkeel_protocol::v1::Grant;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::membership::Membership;
use crate::lease_clock;
use crate::scope::Lease;

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Wakes the driver after the handle has changed the state.
    pub(super) changed: Notify,
    /// Tells the driver that the application has given up its handle.
    pub(super) given_up: Notify,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) member_id: String,
    pub(super) membership: Membership,
    pub(super) rejoins: u64,
    pub(super) is_leaving: bool,
    /// Failures that the driver has yet to report.
    pub(super) failures: Vec<(Grant, String)>,
}

impl Shared {
    pub(super) fn has_lease(&self) -> bool {
        self.state.lock().membership.has_lease(lease_clock::now())
    }

    /// Zero unless the grant is held.
    pub(super) fn lease_left(&self, grant: Grant) -> Duration {
        self.state.lock().membership.lease_left(grant, lease_clock::now())
    }

    pub(super) fn fail(&self, grant: Grant, error: String) {
        self.state.lock().failures.push((grant, error));
        self.changed.notify_one();
    }

    pub(super) fn leave(&self) {
        let mut state = self.state.lock();
        state.is_leaving = true;
        state.membership.leave();
        self.changed.notify_one();
    }
}

impl Lease for Shared {
    fn has_ended(&self, grant: Grant) -> bool {
        self.lease_left(grant).is_zero() || self.state.lock().is_leaving
    }
}
