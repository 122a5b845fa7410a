//! Where each voter's log ended when it voted for a new leader, so that the leader need not search for that.
//!
//! openraft's new leader finds each follower's last matching entry by binary search from the start of the
//! log. That takes a dozen round trips before its first commit: 25 ms of every leader change in a busy
//! cluster. But a vote response names the voter's last entry. If the leader has that entry too, both logs
//! match up to it, by the Log Matching property. So `answered_by_vote` in `network/vote.rs` resolves the
//! search locally, and the first request to the follower starts with the entries that it needs.
//!
//! **Delete this module and `answered_by_vote` with any upgrade of openraft.** From 0.10.2 on, they would
//! extend the lease for a follower that received nothing, and allow stale reads.
//!
//! # Safety with 0.10.0-alpha.37
//! - *The entry is durable*: a voter reports it only then.
//! - *It stays*: a replica that has voted in a term accepts no entries from earlier terms. If there is a
//!   later leader, the voter's next response deposes this one.
//! - *It commits nothing*: the voter's entries are of earlier terms, and a commit needs a quorum that has
//!   acknowledged an entry of the leader's own term.
//! - *It extends no lease*: the result says only that the entry before the probe matches, or that the search
//!   is over, and openraft derives a lease from neither.
//! - A follower that has lost its log after all rejects the next request, and is searched from then on
//!   ([`VoterLogs::forget`]).

use std::collections::HashMap;
use std::sync::Arc;

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::type_config::raft::{LogId, Vote};
use parking_lot::Mutex;

/// The voters' last entries in one partition's latest campaign on this broker. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct VoterLogs(Arc<Mutex<HashMap<NodeId, VoterLog>>>);

#[derive(Debug)]
struct VoterLog {
    /// The vote that it granted.
    vote: Vote,
    last: LogId,
}

impl VoterLogs {
    /// Records that `voter` granted `vote` with a durable log that ended at `last`.
    pub fn record(&self, voter: NodeId, vote: Vote, last: LogId) {
        self.0.lock().insert(voter, VoterLog { vote, last });
    }

    /// Drops what `voter` reported.
    pub fn forget(&self, voter: NodeId) {
        self.0.lock().remove(&voter);
    }

    /// The last entry that `follower` had when it granted `vote`, if the leader has it too.
    /// `leader_log` returns the leader's entry at an index.
    pub fn last_shared(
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
    use evenkeel_raft_storage::type_config::raft::CommittedLeaderId;

    use super::*;

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId { term, node_id: 1 }, index)
    }

    /// Entries 1 to 20 of term 3, then 21 to 30 of term 5.
    fn leader_log(index: u64) -> Option<LogId> {
        (1..=30).contains(&index).then(|| entry(if index <= 20 { 3 } else { 5 }, index))
    }

    #[test]
    fn a_voter_matches_up_to_a_shared_entry() {
        let (voter, vote) = (NodeId(2), Vote::new(6, 1));
        let logs = VoterLogs::default();
        let shared = |vote: &Vote| logs.last_shared(voter, vote, leader_log);
        assert_eq!(shared(&vote), None, "it has not voted");
        logs.record(voter, vote, entry(5, 25));
        assert_eq!(shared(&vote), Some(entry(5, 25)));
        assert_eq!(shared(&Vote::new_committed(6, 1)), Some(entry(5, 25)), "the same term, once elected");
        assert_eq!(shared(&Vote::new_committed(7, 1)), None, "another term");
        assert_eq!(logs.last_shared(NodeId(3), &vote, leader_log), None, "another follower");
    }

    #[test]
    fn an_entry_missing_on_the_leader_proves_nothing() {
        let (voter, vote) = (NodeId(2), Vote::new(6, 1));
        let logs = VoterLogs::default();
        logs.record(voter, vote, entry(4, 25));
        assert_eq!(logs.last_shared(voter, &vote, leader_log), None, "the logs diverge earlier");
        logs.record(voter, vote, entry(5, 25));
        assert_eq!(logs.last_shared(voter, &vote, |_| None), None, "purged");
        logs.forget(voter);
        assert_eq!(logs.last_shared(voter, &vote, leader_log), None);
    }
}
