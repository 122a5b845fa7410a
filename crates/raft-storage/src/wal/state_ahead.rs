//! Brings a group's log in line with a state that a crash left ahead of it.
//!
//! The state database is synced separately from the WAL. So it may hold entries, or a snapshot, of a leader
//! whose entries and committed vote the WAL has lost.
//!
//! A log that ends before the applied index may hold stale entries, and is purged. A log that reaches it has
//! none up to there: a truncation is durable before anything that replaces the truncated entries is applied.

use std::io;

use openraft::storage::RaftLogStorage;

use super::GroupLog;
use crate::type_config::raft::{LogId, Vote};

impl GroupLog {
    /// Makes the log continue after `applied`, the last entry in the state. Call it before openraft reads the
    /// log. It changes nothing unless the state is ahead.
    ///
    /// # Errors
    /// When the WAL has failed.
    pub async fn continue_after(&mut self, applied: LogId) -> io::Result<()> {
        // With an older vote the replica would follow a deposed leader, and append its entries after newer
        // ones. A majority elected the leader of an applied entry, so a committed vote for it is true.
        let leader = *applied.committed_leader_id();
        if self.vote().is_some_and(|vote| vote.leader_id < leader) {
            self.save_vote(&Vote::new_committed(leader.term, leader.node_id)).await?;
        }
        let state = self.state();
        let Some(last) = state.last_log_id else { return Ok(()) };
        if last.index < applied.index {
            // openraft purges too, unless the last entry is from a later leader than the applied one. Then it
            // would continue after the state, and the log would refuse the gap at every start.
            return self.purge(applied).await;
        }
        if last < applied && state.last_purged_log_id == Some(applied) {
            // Release 0.1.0 did follow deposed leaders. Such entries can never be committed, and openraft
            // refuses to start on them.
            return self.truncate_after(Some(applied)).await;
        }
        Ok(())
    }
}
