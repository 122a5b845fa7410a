//! The running checksum of a partition's applied entries, which replicas compare to detect divergence.
//!
//! The checksum is the wrapping sum of [`entry_checksum`] over the applied entries. Subtracting entries from
//! the log therefore gives the checksum at an earlier index.
//!
//! Release 0.1.0 keeps no checksum, and drops the fields when it rewrites a partition's row. The value is
//! then unknown until a command with `restart_checksum` starts the sum again on all replicas.

use openraft::EntryPayload;
use xxhash_rust::xxh3::xxh3_64;

use super::layout::PartitionRow;
use crate::type_config::{decode_log_id, raft};

/// A replica's running checksum. Two checksums are comparable if their indexes and `since` are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The last applied entry.
    pub applied: Option<raft::LogId>,
    /// Index of the entry that restarted the sum, which is not itself summed. 0 if none did: the sum then
    /// covers the whole log, including index 0.
    pub since: u64,
    /// `None` if some entries were applied without a checksum.
    pub value: Option<u64>,
}

impl Checksum {
    pub(super) fn of_row(row: &PartitionRow) -> Self {
        let applied = row.applied.as_ref().map(decode_log_id);
        // The sum of no entries is known, whichever release wrote the row.
        let value = if applied.is_none() { Some(0) } else { row.checksum };
        Self { applied, since: row.checksum_since, value }
    }

    /// Accounts for the next entry. Only the first restart counts, so that it may be proposed repeatedly.
    pub(super) fn advance(&mut self, entry: &raft::Entry, restart: bool) {
        self.applied = Some(entry.log_id);
        if restart && self.since == 0 {
            (self.since, self.value) = (entry.log_id.index, Some(0));
        } else {
            self.value = self.value.map(|sum| sum.wrapping_add(entry_checksum(entry)));
        }
    }
}

/// What an entry adds to the running checksum. Replicas of different releases compare it: it must not change.
///
/// It is the XXH3-64 of little-endian u64s: index, term, node id and, for a command, the XXH3-64 of its
/// bytes. A membership has no stable encoding, so only its log id counts.
pub fn entry_checksum(entry: &raft::Entry) -> u64 {
    let raft::LogId { leader_id, index } = entry.log_id;
    let [index, term, node] = [index, leader_id.term, leader_id.node_id].map(u64::to_le_bytes);
    match &entry.payload {
        EntryPayload::Normal(command) => {
            xxh3_64([index, term, node, xxh3_64(&command.0).to_le_bytes()].as_flattened())
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => xxh3_64([index, term, node].as_flattened()),
    }
}
