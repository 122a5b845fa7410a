//! When a vote has to be on disk, and who waits for it.
//!
//! A vote that a replica gives is durable before anybody hears of it: a crash must not let the replica vote
//! twice. Waiting for each vote in turn would cost a planned change of leader four syncs, one after the
//! other, before the first write is accepted. So three kinds of votes are waited for earlier, later or never.
//!
//! *A promised vote* will be given soon: a leader that hands over knows its successor, and its vote goes to
//! the disk while it answers its last writes. A promise that nobody was told about binds nobody, and is
//! withdrawn if nothing came of it.
//!
//! *A replica's vote for itself* has to be durable once a majority has elected it, not while it is still
//! asking the others. A replica that forgets in a crash that it stood for election has not led in that term,
//! and left no entry of it: the first one comes after this wait.
//!
//! *A committed vote* says whom a majority has elected. It goes with the next batch, and nobody waits for it:
//!
//! - Entries of that leader follow it in the log, so they are never durable there without it, and an older
//!   leader can never take them away once they were acknowledged. The state database may hold some without
//!   it, though: it is synced separately. The next start then restores the vote ([`super::state_ahead`]).
//! - A replica that forgets it in a crash, and has no entries of that leader in its log or its state, may
//!   follow an older leader again. That leader finds no majority: every majority includes a replica of the
//!   one that elected its successor, whose votes were durable.
//! - The very first vote is waited for nevertheless. Without any vote, a replica passes for new after a
//!   crash, and for one that never answered a leader, although that leader may rely on the answer for a
//!   lease.
//!
//! As soon as a vote is saved, openraft also treats everything that was appended earlier as durable. So only
//! a group whose entries are all durable may skip the wait: a leader that was told of an entry which a crash
//! then took away would never send it again.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::group_index::vote_frame;
use super::log_core::{LogCore, Waiter};
use super::log_error::LogFailure;
use crate::types::GroupId;
use crate::types::raft::Vote;

/// Resolves when something is durable.
pub type Durable = oneshot::Receiver<Result<(), Arc<LogFailure>>>;

/// Votes on their way to the disk that nobody waits for yet.
#[derive(Default)]
pub struct Votes {
    candidacies: HashMap<GroupId, Durable>,
    promises: HashMap<GroupId, Promise>,
}

struct Promise {
    vote: Vote,
    durable: Durable,
    /// The group's vote before the promise.
    before: Option<Vote>,
}

impl LogCore {
    /// Saves a vote. Returns what has to be awaited, if anything, before it counts as saved. `node` is the
    /// node that keeps this log.
    pub fn save_vote(&mut self, group: GroupId, vote: Vote, node: Option<u64>) -> Option<Durable> {
        let promise = self.votes.promises.remove(&group);
        let candidacy = self.votes.candidacies.remove(&group);
        let is_first = self.groups.get(&group).is_none_or(|index| index.vote.is_none());
        if !self.is_durable(group) || (vote.committed && is_first) {
            return Some(self.queue_awaited_vote(group, vote));
        }
        if vote.committed {
            self.queue_vote(group, vote);
            return candidacy;
        }
        if let Some(promise) = promise.filter(|promise| promise.vote == vote) {
            return Some(promise.durable);
        }
        let durable = self.queue_awaited_vote(group, vote);
        if node == Some(vote.leader_id.node_id) {
            self.votes.candidacies.insert(group, durable);
            return None;
        }
        Some(durable)
    }

    /// Queues a vote that will be given soon.
    pub fn promise_vote(&mut self, group: GroupId, vote: Vote) {
        let before = self.groups.get(&group).and_then(|index| index.vote);
        // A newer vote may have been given since the caller looked: it must not be forgotten.
        if before.is_some_and(|before| vote.partial_cmp(&before) != Some(Ordering::Greater)) {
            return;
        }
        let durable = self.queue_awaited_vote(group, vote);
        self.votes.promises.insert(group, Promise { vote, durable, before });
    }

    /// Withdraws the promise, if there is one and the vote was not given.
    pub fn withdraw_vote(&mut self, group: GroupId) {
        if let Some(Promise { before: Some(before), .. }) = self.votes.promises.remove(&group) {
            self.queue_vote(group, before);
        }
    }

    /// The vote that the group has given: while a promise is open, the one before it.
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
