//! Decides when a snapshot that openraft offers is sent.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::Snapshot;
use evenkeel_raft_storage::type_config::raft::Vote;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::type_config::alias::SnapshotOf;
use openraft::{OptionalSend, RPCTypes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use super::{C, Client};
use crate::clock;
use crate::replication::catch_up::CatchUpThrottle;
use crate::replication::peer::Peer;
use crate::replication::progress::Backoff;
use crate::replication::snapshot_sender;

/// A follower that needs another snapshot this soon has not kept up with the purges of the log.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);

impl NetSnapshot<C> for Box<Client> {
    type SnapshotData = Snapshot;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<C, Snapshot>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let peer = self.peer()?;
        let permits = self.snapshot_permits.clone();
        let permit = self.snapshot_permit.take().or_else(|| permits.clone().try_acquire_owned().ok());
        let Some(permit) = permit.filter(|_| peer.is_connected()) else {
            // While a snapshot exists, the log after it cannot be purged.
            drop(snapshot);
            let started = Instant::now();
            tokio::select! {
                closed = cancel => return Err(closed.into()),
                // Boxed, because openraft's task reserves the size of this future and rarely needs it.
                permit = Box::pin(wait_for_permit(&peer, permits, self.throttle())) => self.snapshot_permit = permit,
            }
            // After a timeout openraft retries at once, with a new snapshot.
            return Err(self.timed_out(RPCTypes::InstallSnapshot, started.elapsed()).into());
        };
        self.metrics.message_sent("InstallRequest");
        let previous = self.state.snapshot_sent_at.lock().get(&self.target).copied();
        let is_repeated = previous.is_some_and(|at| clock::now() - at < REPEATED_WITHIN);
        let throttle = if is_repeated { self.throttle().lifted() } else { self.throttle() };
        let last = snapshot.meta.last_log_id;
        let send = async {
            let sent = snapshot_sender::send(&peer, self.group, vote, snapshot, permit, throttle).await;
            if let Ok(response) = &sent {
                if let Some(last) = last.filter(|_| response.vote == vote) {
                    self.state.positions.lock().install(self.target, last.index);
                }
                self.state.snapshot_sent_at.lock().insert(self.target, clock::now());
            } else {
                let backoff = Backoff::after_refusal(self.backoff, clock::now());
                self.backoff = Some(backoff);
                sleep_until(backoff.until.into()).await;
            }
            sent
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = send => sent,
        }
    }
}

/// Waits for the connection and then for a permit. There is no deadline: openraft would take one snapshot
/// after another, and it applies nothing while it takes one.
async fn wait_for_permit(
    peer: &Peer,
    permits: Arc<Semaphore>,
    throttle: CatchUpThrottle,
) -> Option<OwnedSemaphorePermit> {
    let mut connected = peer.connected();
    tokio::select! {
        _ = connected.wait_for(|connected| *connected) => {}
        () = peer.retired() => return None,
    }
    tokio::select! {
        biased;
        permit = permits.acquire_owned() => permit.ok(),
        never = throttle.lift_limit_while_needed() => match never {},
    }
}
