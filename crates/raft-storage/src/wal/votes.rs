//! When a vote has to be on disk, and who waits for it.
//!
//! A vote is durable before it is sent: a crash must not let the replica vote twice. Waiting for each vote in
//! turn would cost a leader transfer four consecutive syncs before the first write is accepted. So three
//! kinds of votes are waited for earlier, later or never.
//!
//! *A promised vote* will be cast soon. A leader that transfers leadership knows its successor, so its vote
//! is synced while its last writes complete. A promise is never sent, so it binds nothing, and it is
//! withdrawn if the vote is not cast.
//!
//! *A replica's vote for itself* has to be durable once a majority has elected it, not while it is still
//! campaigning. A replica that loses this vote in a crash has not led in that term, and left no entry of it:
//! the first one comes after this wait.
//!
//! *A committed vote* says whom a majority has elected. It goes with the next batch, and nobody waits for it:
//!
//! - Entries of that leader follow it in the log, so they are never durable there without it, and an older
//!   leader can never take them away once they were acknowledged. The state database may hold some without
//!   it, though: it is synced separately. The next start then restores the vote ([`super::state_ahead`]).
//! - A replica that loses it in a crash, and has no entries of that leader in its log or its state, may
//!   follow an older leader again. That leader finds no majority: every majority includes a replica of the
//!   one that elected its successor, whose votes were durable.
//! - The very first vote is waited for nevertheless. Without any vote, a replica passes for new after a
//!   crash, and for one that never responded to a leader, although that leader may rely on that for a
//!   lease.
//!
//! As soon as a vote is saved, openraft also treats everything that was appended earlier as durable. So only
//! a group whose entries are all durable may skip the wait: a leader never resends an entry that was
//! acknowledged, even if a crash then lost it.

use std::cmp::Ordering;

use tokio::sync::oneshot;

use super::group_index::vote_frame;
use super::vote_state::{Durable, Promise};
use super::wal_core::{Waiter, WalCore};
use crate::type_config::GroupId;
use crate::type_config::raft::Vote;

impl WalCore {
    /// Saves a vote. Returns what has to be awaited, if anything, before it counts as saved. `node` is the
    /// node that keeps this log.
    pub fn save_vote(&mut self, group: GroupId, vote: Vote, node: Option<u64>) -> Option<Durable> {
        let promise = self.votes.promises.remove(&group);
        let own_vote = self.votes.own_votes.remove(&group);
        let is_first = self.groups.get(&group).is_none_or(|index| index.vote.is_none());
        if !self.is_durable(group) || (vote.committed && is_first) {
            return Some(self.queue_awaited_vote(group, vote));
        }
        if vote.committed {
            self.queue_vote(group, vote);
            return own_vote;
        }
        if let Some(promise) = promise.filter(|promise| promise.vote == vote) {
            return Some(promise.durable);
        }
        let durable = self.queue_awaited_vote(group, vote);
        if node == Some(vote.leader_id.node_id) {
            self.votes.own_votes.insert(group, durable);
            return None;
        }
        Some(durable)
    }

    /// Queues a vote that will be cast soon.
    pub fn promise_vote(&mut self, group: GroupId, vote: Vote) {
        let before = self.groups.get(&group).and_then(|index| index.vote);
        // A newer vote may have been cast since the caller looked: it must not be overwritten.
        if before.is_some_and(|before| vote.partial_cmp(&before) != Some(Ordering::Greater)) {
            return;
        }
        let durable = self.queue_awaited_vote(group, vote);
        self.votes.promises.insert(group, Promise { vote, durable, before });
    }

    /// Withdraws the promise, if there is one and the vote was not cast.
    pub fn withdraw_vote(&mut self, group: GroupId) {
        if let Some(Promise { before: Some(before), .. }) = self.votes.promises.remove(&group) {
            self.queue_vote(group, before);
        }
    }

    /// The vote that the replica has cast: while a promise is open, the one before it.
    pub fn given_vote(&self, group: GroupId) -> Option<Vote> {
        match self.votes.promises.get(&group) {
            Some(promise) => promise.before,
            None => self.groups.get(&group).and_then(|index| index.vote),
        }
    }

    fn queue_awaited_vote(&mut self, group: GroupId, vote: Vote) -> Durable {
        let (sender, durable) = oneshot::channel();
        self.queue_vote(group, vote);
        self.wait(Waiter::Caller(sender));
        durable
    }

    fn queue_vote(&mut self, group: GroupId, vote: Vote) {
        self.queue_frame(&vote_frame(group, &vote));
        self.groups.entry(group).or_default().vote = Some(vote);
    }

    fn is_durable(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_none_or(|index| index.durable(self.durable_until) == index.last_log_id())
    }
}
