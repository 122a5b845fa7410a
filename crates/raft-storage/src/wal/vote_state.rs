//! The votes of one group, as the WAL holds them in memory.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::error::WalFailure;
use crate::type_config::GroupId;
use crate::type_config::raft::Vote;

/// Votes awaiting fsync that nobody waits for yet.
#[derive(Default)]
pub struct Votes {
    pub(super) own_votes: HashMap<GroupId, Durable>,
    pub(super) promises: HashMap<GroupId, Promise>,
}

impl Votes {
    /// Drops what a forgotten group had in flight.
    pub fn forget(&mut self, group: GroupId) {
        self.own_votes.remove(&group);
        self.promises.remove(&group);
    }
}

pub(super) struct Promise {
    pub(super) vote: Vote,
    pub(super) durable: Durable,
    /// The group's vote before the promise.
    pub(super) before: Option<Vote>,
}

/// Resolves when something is durable.
pub type Durable = oneshot::Receiver<Result<(), Arc<WalFailure>>>;
