//! The lifetime of services that only a leader runs: watches and exporters.
//!
//! ```text
//!          leads in an epoch                before TimeoutNow
//! Closed ────────────────────► Open(epoch) ───────────────────► Suspended(epoch)
//!   ▲                           │      ▲                          │        │
//!   ├───────────────────────────┘      └──────────────────────────┘        │
//!   │      no longer leads              the transfer was abandoned         │
//!   └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A service holds a [`LeaderScope`] and ends with it at once, whatever it is waiting for. A transfer suspends
//! the scope before the target campaigns, so two leaders' services never overlap. A service still confirms
//! leadership first, as a read does, because openraft reports a vote for another replica only once it is durable.
//!
//! Closing a scope cancels one token and waits for nothing. Logs and metrics call opening "loaded" and closing
//! "unloaded", as Cisco ESC does.

use std::time::Instant;

use evenkeel_protocol::{Epoch, PartitionId};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

use crate::clock;
use crate::metric_definitions as metric;

/// One uninterrupted leadership. Clones end together.
#[derive(Clone, Debug)]
pub struct LeaderScope {
    epoch: Epoch,
    since: Instant,
    ended: CancellationToken,
}

impl LeaderScope {
    /// Resolves when leader-only services must end.
    pub fn ended(&self) -> WaitForCancellationFuture<'_> {
        self.ended.cancelled()
    }
}

#[derive(Debug)]
enum State {
    Closed,
    Open(LeaderScope),
    /// Closed ahead of a transfer; openraft may still report that this replica leads.
    Suspended(Epoch),
}

impl State {
    fn scope(&self) -> Option<&LeaderScope> {
        match self {
            Self::Open(scope) => Some(scope),
            Self::Closed | Self::Suspended(_) => None,
        }
    }
}

/// Opens and closes one replica's leader scopes.
#[derive(Debug)]
pub(super) struct Leadership {
    partition: PartitionId,
    state: Mutex<State>,
}

impl Leadership {
    pub fn new(partition: PartitionId) -> Self {
        Self { partition, state: Mutex::new(State::Closed) }
    }

    /// Whether the replica led when last observed.
    pub fn has_begun(&self) -> bool {
        !matches!(*self.state.lock(), State::Closed)
    }

    /// When the current scope was opened.
    pub fn since(&self) -> Option<Instant> {
        self.state.lock().scope().map(|scope| scope.since)
    }

    /// Matches the scope to `leads`, the epoch in which the replica leads now. `leads` is called under the lock,
    /// so that the later of two callers has the newer result.
    pub fn observe(&self, leads: impl FnOnce() -> Option<Epoch>) -> Option<LeaderScope> {
        let mut state = self.state.lock();
        let now = leads();
        let before = match &*state {
            State::Closed => None,
            State::Open(scope) => Some(scope.epoch),
            State::Suspended(epoch) => Some(*epoch),
        };
        if before != now {
            self.close(&mut state, State::Closed);
            if let Some(epoch) = now {
                self.open(&mut state, epoch);
            }
        }
        state.scope().cloned()
    }

    /// Closes the scope of `epoch`, and opens none in that epoch until [`Self::resume`].
    pub fn suspend(&self, epoch: Epoch) {
        let mut state = self.state.lock();
        if state.scope().is_some_and(|scope| scope.epoch == epoch) {
            self.close(&mut state, State::Suspended(epoch));
        }
    }

    /// Opens a new scope if the replica still leads in `epoch`.
    pub fn resume(&self, epoch: Epoch, leads: impl FnOnce() -> Option<Epoch>) {
        let mut state = self.state.lock();
        if matches!(*state, State::Suspended(suspended) if suspended == epoch) {
            *state = State::Closed;
            if leads() == Some(epoch) {
                self.open(&mut state, epoch);
            }
        }
    }

    fn open(&self, state: &mut State, epoch: Epoch) {
        assert!(state.scope().is_none(), "partition {} would have two leader scopes", self.partition);
        *state = State::Open(LeaderScope { epoch, since: clock::now(), ended: CancellationToken::new() });
        metric::leader_scope_opened(self.partition.0);
        tracing::info!(partition = %self.partition, %epoch, "loaded");
    }

    fn close(&self, state: &mut State, next: State) {
        if let State::Open(LeaderScope { epoch, ended, .. }) = std::mem::replace(state, next) {
            ended.cancel();
            metric::leader_scope_closed(self.partition.0);
            tracing::info!(partition = %self.partition, %epoch, "unloaded");
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::NodeId;

    use super::*;

    const FIRST: Epoch = Epoch { term: 4, node: NodeId(1) };
    const LATER: Epoch = Epoch { term: 6, node: NodeId(1) };

    fn has_ended(scope: &LeaderScope) -> bool {
        scope.ended.is_cancelled()
    }

    #[test]
    fn a_scope_ends_with_its_epoch() {
        let leadership = Leadership::new(PartitionId(1));
        assert!(leadership.observe(|| None).is_none());
        let first = leadership.observe(|| Some(FIRST)).unwrap();
        assert_eq!(first.epoch, FIRST);
        leadership.observe(|| Some(FIRST)).unwrap();
        assert!(!has_ended(&first));
        // Lost and won again between two observations.
        let later = leadership.observe(|| Some(LATER)).unwrap();
        assert!(has_ended(&first) && !has_ended(&later));
        assert!(leadership.observe(|| None).is_none() && has_ended(&later));
    }

    #[test]
    fn a_suspended_scope_stays_closed_until_resumed() {
        let leadership = Leadership::new(PartitionId(1));
        let before = leadership.observe(|| Some(FIRST)).unwrap();
        leadership.suspend(FIRST);
        assert!(has_ended(&before));
        assert!(leadership.observe(|| Some(FIRST)).is_none(), "the target is campaigning");
        leadership.resume(FIRST, || Some(FIRST));
        assert!(!has_ended(&leadership.observe(|| Some(FIRST)).unwrap()));
    }

    #[test]
    fn an_old_transfer_does_not_affect_a_later_epoch() {
        let leadership = Leadership::new(PartitionId(1));
        leadership.observe(|| Some(FIRST));
        leadership.suspend(FIRST);
        leadership.resume(FIRST, || None);
        assert!(leadership.observe(|| None).is_none());
        // A transfer in an epoch that is over does not affect a later one.
        let later = leadership.observe(|| Some(LATER)).unwrap();
        leadership.suspend(FIRST);
        leadership.resume(FIRST, || Some(LATER));
        assert!(!has_ended(&later));
        // A leadership that directly follows a transfer gets a scope.
        leadership.suspend(LATER);
        let next = Epoch { term: 8, ..LATER };
        assert_eq!(leadership.observe(|| Some(next)).unwrap().epoch, next);
    }
}
