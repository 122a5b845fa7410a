//! Takes a batch of entries through the applier: inline if it is small and finds everything in memory.

use std::collections::VecDeque;
use std::io;

use evenkeel_protocol::internal::v1::{self as internal, Outcome};
use openraft::EntryPayload;
use prost::Message;
use tokio::sync::oneshot;

use super::applier::Apply;
use super::partition_state::{Batch, PartitionState};
use crate::lsm::database::Rows;
use crate::type_config::raft;

/// Bytes of commands that are applied inline. This admits full batches of small commands, for which waking
/// another thread costs more than it gains. More would hold up the caller for too long.
const INLINE_BYTES_MAX: u64 = 128 * 1024;
/// Upper bound for the bytes of a change besides those in the command.
const CHANGE_BYTES: u64 = 64;

/// A batch ends early at this many [bytes](Batch::bytes), which small commands reach by renewing large records.
const STAGED_BYTES_MAX: usize = 4 << 20;

pub(super) type Entries<A> = Vec<(raft::Entry, Option<A>)>;

/// One batch of one partition, on its way through the applier.
pub(super) struct ApplyBatch<A, F> {
    pub(super) state: Box<PartitionState>,
    pub(super) entries: Entries<A>,
    /// The commands of the first entries, as far as they were examined.
    pub(super) decoded: VecDeque<Option<internal::Command>>,
    pub(super) responses: Vec<(A, Outcome)>,
    pub(super) respond: F,
    /// Gets the entries that are left for another batch.
    pub(super) done: oneshot::Sender<(Box<PartitionState>, io::Result<Entries<A>>)>,
}

impl<A: Send, F: Fn(A, Outcome) + Send> Apply for ApplyBatch<A, F> {
    fn can_apply_inline(&mut self) -> bool {
        let Self { state, entries, decoded, .. } = self;
        let (mut operations, mut bytes) = (0, 0);
        let are_small = entries.iter().all(|(entry, _)| {
            let EntryPayload::Normal(command) = &entry.payload else {
                decoded.push_back(None);
                return true;
            };
            bytes += command.0.len() as u64;
            if bytes > INLINE_BYTES_MAX {
                return false;
            }
            // A command that cannot be decoded is refused when its turn comes.
            let command = internal::Command::decode(command.0.clone()).ok();
            operations += command.as_ref().map_or(0, |command| command.operations.len() as u64);
            let is_cached = command.as_ref().is_none_or(|command| state.has_cached(command));
            decoded.push_back(command);
            is_cached
        });
        are_small
            && !state.changes.exceed_retention(&state.row, operations, bytes + operations * CHANGE_BYTES)
            && state.store.database.has_memory()
    }

    fn stage(&mut self, rows: &mut Rows) -> io::Result<usize> {
        self.state.usable = false;
        let mut batch = Batch::default();
        let commands = self.decoded.iter().flatten();
        self.state.requests.prefetch(commands.filter_map(|command| command.request_id.as_ref()));
        let mut entries = std::mem::take(&mut self.entries).into_iter();
        while batch.bytes < STAGED_BYTES_MAX
            && let Some((entry, responder)) = entries.next()
        {
            let decoded = self.decoded.pop_front().flatten();
            let outcome = self.state.stage(&mut batch, entry, decoded)?;
            self.responses.extend(responder.map(|responder| (responder, outcome)));
        }
        self.entries.extend(entries);
        // The record and the change each contain the value.
        let bytes = 2 * batch.bytes;
        self.state.write_rows(batch, rows)?;
        Ok(bytes)
    }

    fn finish(mut self: Box<Self>, result: io::Result<()>) {
        if result.is_ok() {
            self.state.usable = true;
            self.state.publish();
            for (responder, outcome) in self.responses {
                (self.respond)(responder, outcome);
            }
        }
        let Self { state, entries, done, .. } = *self;
        // Nobody waits any more if openraft was shut down meanwhile.
        let _ = done.send((state, result.map(|()| entries)));
    }
}
