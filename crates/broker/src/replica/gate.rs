//! What a leader transfer, or a cut, does to a replica.
//!
//! Every proposal and every lease read holds the *gate* open until it completes. A transfer closes the gate,
//! which waits for them, and only then sends TimeoutNow. So a planned leader change leaves no write of unknown
//! outcome, and no lease read overlaps the next leader's writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use evenkeel_protocol::Epoch;
use parking_lot::MutexGuard;
use tokio::sync::{Mutex, Notify, OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};

use super::Replica;
use super::batcher::BatchLimitGuard;
use super::penalties::Penalties;
use super::proposals::Writes;
use super::write_latency::WriteLatency;
use crate::clock;
use crate::replication::in_flight::InFlightGuard;

#[derive(Default)]
pub(super) struct Gate {
    open: Arc<RwLock<()>>,
    /// Held during a transfer, or a change of members.
    transfer: Mutex<()>,
    /// Ends a hold, which would use up the transfer's pause.
    transfer_began: Notify,
    /// The term in which a transfer was abandoned after TimeoutNow. Its target may still win, because voters
    /// ignore the lease for it, so this leadership serves no lease reads.
    lease_void_in_term: AtomicU64,
    /// How long proposals hold the gate open, and so how long closing it takes.
    pub(super) write_latency: parking_lot::Mutex<WriteLatency>,
}

impl Gate {
    /// Waits while the gate is closed, and holds it open.
    pub(super) async fn pass(&self) -> RwLockReadGuard<'_, ()> {
        self.open.read().await
    }

    /// Holds the gate open, unless it is closed or closing.
    pub(super) fn try_pass(&self) -> Option<RwLockReadGuard<'_, ()>> {
        self.open.try_read().ok()
    }

    pub(super) fn is_lease_void(&self, term: u64) -> bool {
        self.lease_void_in_term.load(Ordering::Acquire) == term
    }
}

/// Dropping it opens the gate.
pub type ClosedGate = OwnedRwLockWriteGuard<()>;

/// The one transfer of a replica's leadership. While it exists, batches are small and followers that lag are
/// sent entries without a rate limit.
pub struct TransferGuard<'a> {
    _unlimited: InFlightGuard,
    throttle: BatchLimitGuard<'a, Writes>,
    _exclusive: tokio::sync::MutexGuard<'a, ()>,
}

impl TransferGuard<'_> {
    /// Waits until few writes are in flight. Writes continue meanwhile.
    pub async fn await_few_writes(&self, timeout: Duration) {
        self.throttle.few(timeout).await;
    }
}

impl Replica {
    /// Excludes transfers until the guard is dropped: a target must stay a voter, and the entries that it needs
    /// must end when the gate closes. `None` while a transfer or another change runs.
    pub fn try_begin_member_change(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.gate.transfer.try_lock().ok()
    }

    /// `None` while another transfer, or a change of members, runs.
    pub fn try_begin_transfer(&self) -> Option<TransferGuard<'_>> {
        let _exclusive = self.gate.transfer.try_lock().ok()?;
        let throttle = self.batcher.throttle();
        let _unlimited = self.replication.transfers.one();
        self.gate.transfer_began.notify_waiters();
        Some(TransferGuard { _unlimited, throttle, _exclusive })
    }

    pub fn is_transferring(&self) -> bool {
        self.replication.transfers.any()
    }

    /// Whether this replica leads, and a transfer has closed its gate or is closing it.
    pub fn is_paused_for_transfer(&self) -> bool {
        self.is_transferring() && self.gate.try_pass().is_none() && self.leads().is_some()
    }

    /// Keeps the gate closed until the future is dropped, and returns at once if a transfer needs the gate. Drops
    /// `draining` when all earlier proposals have completed.
    pub async fn hold_writes(&self, draining: impl Send) {
        let transfer_began = self.gate.transfer_began.notified();
        if self.replication.transfers.any() {
            return;
        }
        let held = async move {
            let _closed = self.gate.open.write().await;
            drop(draining);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = transfer_began => {}
            () = held => {}
        }
    }

    /// Closes the gate once all earlier proposals have completed. On a timeout it stays open.
    pub async fn close_gate(&self, timeout: Duration) -> Option<ClosedGate> {
        tokio::time::timeout(timeout, self.gate.open.clone().write_owned()).await.ok()
    }

    /// Ends the leader scope of `epoch` before TimeoutNow is sent, so that it never overlaps the next leader's.
    pub fn suspend_leader_scope(&self, epoch: Epoch) {
        debug_assert!(self.gate.try_pass().is_none(), "TimeoutNow is about to be sent with the gate open");
        self.leadership.suspend(epoch);
    }

    /// Opens a new leader scope after an abandoned transfer, if this replica still leads in `epoch`.
    pub fn resume_leader_scope(&self, epoch: Epoch) {
        self.leadership.resume(epoch, || self.leads());
    }

    /// From now on, the leader of `term` confirms every linearizable read with a majority.
    pub fn void_lease(&self, term: u64) {
        if self.lease_reads && self.gate.lease_void_in_term.swap(term, Ordering::AcqRel) != term {
            tracing::info!(
                partition = %self.partition, term,
                "a transfer was abandoned and its target may still win: until the leader changes, reads ask a majority first"
            );
        }
    }

    /// Whether this replica leads without lease reads because a transfer was abandoned.
    pub fn has_void_lease(&self) -> bool {
        self.leads().is_some_and(|epoch| self.gate.is_lease_void(epoch.term))
    }

    /// Targets of earlier transfers that failed.
    pub fn penalties(&self) -> MutexGuard<'_, Penalties> {
        self.penalties.lock()
    }

    /// How long this leader's writes have recently taken; zero if there were none.
    pub fn write_latency(&self) -> Duration {
        self.gate.write_latency.lock().recent(clock::now()).unwrap_or_default()
    }

    /// How many writes have arrived since the start.
    pub fn writes_received(&self) -> u64 {
        self.batcher.received()
    }
}
