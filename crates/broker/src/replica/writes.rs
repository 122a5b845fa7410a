//! Proposes commands to openraft.

use bytes::Bytes;
use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::refused::Reason;
/// The outcome of a write, or why there is none.
pub use evenkeel_protocol::internal::v1::write_result::Result as WriteResponse;
use evenkeel_raft_storage::Command;
use futures::StreamExt;
use openraft::ReadPolicy;
use openraft::errors::ClientWriteError;
use openraft::raft::WriteOption;
use prost::Message;

use super::{Replica, refused};
use crate::clock;

impl Replica {
    /// Proposes commands in order, and responds to each in the same order once it is applied. Waits at the gate
    /// during a transfer.
    pub fn write(
        &self,
        commands: Vec<Command>,
        respond: impl FnMut(WriteResponse),
    ) -> impl Future<Output = ()> {
        self.propose(None, commands, respond)
    }

    /// Like [`Self::write`], for one command of the broker's own.
    pub async fn write_own(&self, command: &pb::Command) -> Option<WriteResponse> {
        let mut response = None;
        self.write(vec![Command(command.encode_to_vec().into())], |given| response = Some(given)).await;
        response
    }

    /// Proposes a tick with the unlogged time, which deletes those of `keys` that are due by then. Returns `None`
    /// if this replica is not running the partition's clock.
    pub async fn tick(&self, keys: Vec<Bytes>) -> Option<WriteResponse> {
        let mut response = None;
        self.propose(Some(keys), Vec::new(), |given| response = Some(given)).await;
        response
    }

    /// Proposes the commands, preceded by a tick if there is unlogged time or `due` is `Some`. The tick gets a
    /// response only if `due` is `Some`.
    async fn propose(
        &self,
        due: Option<Vec<Bytes>>,
        mut commands: Vec<Command>,
        mut respond: impl FnMut(WriteResponse),
    ) {
        let total = commands.len() + usize::from(due.is_some());
        if self.must_step_down() || self.waits_for_disks() {
            // Followers that received entries would keep following this leader.
            (0..total).for_each(|_| respond(WriteResponse::NotLeader(self.unknown_leader())));
            return;
        }
        let _active = self.quiescence.begin_write();
        if self.has_lapsed_lease() {
            // Boxed because the future takes kilobytes, and few writes need it.
            Box::pin(self.renew_lease()).await;
        }
        let _open = self.gate.pass().await;
        let (proposed_at, mut is_applied) = (clock::now(), false);
        let order = self.unlogged_time.order.lock().await;
        let pending = self.unlogged_time.take_tick(due);
        let mut option = WriteOption::default();
        if let Some(pending) = &pending {
            commands.insert(if has_bug!(TickAfterWrite) { commands.len() } else { 0 }, pending.tick.clone());
            option = WriteOption::expect_leader(pending.leader);
        }
        let Some(unasked) = commands.len().checked_sub(total) else { return };
        let proposed = self.raft.client_write_many(commands, option).await;
        drop(order);
        let mut results = match proposed {
            // A replica that stops ends the stream early, and openraft's stream must not be polled after its end.
            Ok(results) => results.skip(if has_bug!(TickAfterWrite) { 0 } else { unasked }).fuse(),
            Err(fatal) => {
                // openraft received nothing, so nothing was written.
                let stopped = refused(Reason::Stopped, fatal.to_string());
                (0..total).for_each(|_| respond(WriteResponse::Refused(stopped.clone())));
                return;
            }
        };
        for _ in 0..total {
            respond(match results.next().await {
                Some(Ok(Ok(response))) => {
                    is_applied = true;
                    WriteResponse::Outcome(response.response)
                }
                Some(Ok(Err(ClientWriteError::ForwardToLeader(to)))) => {
                    WriteResponse::NotLeader(self.not_leader(&to))
                }
                Some(Ok(Err(error))) => unknown_outcome(error.to_string()),
                Some(Err(fatal)) => unknown_outcome(fatal.to_string()),
                None => unknown_outcome("the replica stopped before it responded"),
            });
        }
        if is_applied {
            self.gate.write_latency.lock().record(proposed_at, clock::now());
        }
    }

    /// Whether no majority has responded within the lease. A leader that is cut off has been asking for long,
    /// and its requests should go elsewhere without another wait.
    fn has_lapsed_lease(&self) -> bool {
        !self.has_recent_quorum_ack() && self.needs_others() && !self.is_cut_off()
    }

    /// openraft accepts proposals only from a leader that a majority has acknowledged within the lease. A new or
    /// quiesced leader therefore asks first, which costs one round trip. The request goes to openraft because its
    /// metrics lag: a replica that does not lead learns that at once. The proposal reports any failure.
    pub(super) async fn renew_lease(&self) {
        self.await_election().await;
        let _awaited = self.replication.heartbeat_waiters.one();
        // Unlike a read, a proposal need not wait until earlier entries are applied.
        let confirmed = self.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        let _ = tokio::time::timeout(self.lease, confirmed).await;
    }
}

/// The write may or may not take effect.
pub(super) fn unknown_outcome(detail: impl Into<String>) -> WriteResponse {
    WriteResponse::Refused(refused(Reason::UnknownOutcome, detail))
}
