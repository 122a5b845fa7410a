//! What the followers of a new leader had when they voted for it, so that the leader need not search for
//! that.
//!
//! openraft's new leader knows nothing about its followers' logs, and finds out where they agree by binary
//! search from the beginning of the log: a dozen round trips before it commits its first entry, or 25 ms of
//! every change of leader in a busy cluster. But each voter has said in its answer where its log ends. If the
//! leader's log has that very entry, both logs are the same up to it, by Raft's log matching. So the search
//! is answered here, without asking, and the first request to the follower begins with what it lacks
//! ([`crate::replication::network`]).
//!
//! # Why that is safe
//! - *It is on the voter's disk*: a voter reports it only if it is ([`crate::service::raft`]).
//! - *It stays there*: a replica that has voted in a term takes no more entries from leaders of earlier
//!   terms, and if there is a later leader, the voter's next answer deposes this one.
//! - *It commits nothing*: the entries that a voter held are of earlier terms; a commit takes a majority that
//!   holds one of the leader's own, for which followers are asked.
//! - *It proves nothing about time*: an answer says only that the entry before the probe matches, or that the
//!   search is over, and openraft derives no lease from either.
//! - A follower that has lost its log after all contradicts the next request, and is searched from then on
//!   ([`VoterLogs::forget`]).

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::types::raft::{LogId, Vote};
use parking_lot::Mutex;

/// For one partition's newest candidacy on this broker, by voter. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct VoterLogs(Arc<Mutex<HashMap<NodeId, VoterLog>>>);

#[derive(Debug)]
struct VoterLog {
    /// What it voted for.
    vote: Vote,
    last: LogId,
}

impl VoterLogs {
    /// `voter` granted `vote`, and its log, all of it durable, ended with `last`.
    pub fn note(&self, voter: NodeId, vote: Vote, last: LogId) {
        self.0.lock().insert(voter, VoterLog { vote, last });
    }

    pub fn forget(&self, voter: NodeId) {
        self.0.lock().remove(&voter);
    }

    /// The last entry that `follower` had when it voted for the leadership of `vote`, if the leader has it
    /// too; `leader_log` returns the leader's entry at an index.
    pub fn last_held(
        &self,
        follower: NodeId,
        vote: &Vote,
        leader_log: impl FnOnce(u64) -> Option<LogId>,
    ) -> Option<LogId> {
        let logs = self.0.lock();
        let VoterLog { vote: voted, last } = logs.get(&follower)?;
        let is_shared = voted.leader_id == vote.leader_id && leader_log(last.index) == Some(*last);
        is_shared.then_some(*last)
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::types::raft::CommittedLeaderId;

    use super::*;

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
    }

    /// Entries 1 to 20 of term 3, then 21 to 30 of term 5.
    fn leader_log(index: u64) -> Option<LogId> {
        (1..=30).contains(&index).then(|| entry(if index <= 20 { 3 } else { 5 }, index))
    }

    #[test]
    fn a_voter_holds_everything_up_to_an_entry_that_both_have() {
        let (voter, vote) = (NodeId(2), Vote::new(6, 1));
        let logs = VoterLogs::default();
        let held = |vote: &Vote| logs.last_held(voter, vote, leader_log);
        assert_eq!(held(&vote), None, "nothing is known of who has not voted");
        logs.note(voter, vote, entry(5, 25));
        assert_eq!(held(&vote), Some(entry(5, 25)));
        assert_eq!(
            held(&Vote::new_committed(6, 1)),
            Some(entry(5, 25)),
            "the leadership that the vote was for"
        );
        assert_eq!(held(&Vote::new_committed(7, 1)), None, "another leadership");
        assert_eq!(logs.last_held(NodeId(3), &vote, leader_log), None, "another follower");
    }

    #[test]
    fn nothing_is_concluded_from_an_entry_that_the_leader_lacks() {
        let (voter, vote) = (NodeId(2), Vote::new(6, 1));
        let logs = VoterLogs::default();
        logs.note(voter, vote, entry(4, 25));
        assert_eq!(
            logs.last_held(voter, &vote, leader_log),
            None,
            "of another term: their logs parted before"
        );
        logs.note(voter, vote, entry(5, 25));
        assert_eq!(logs.last_held(voter, &vote, |_| None), None, "purged");
        logs.forget(voter);
        assert_eq!(logs.last_held(voter, &vote, leader_log), None);
    }
}
