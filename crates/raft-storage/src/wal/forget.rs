//! Removes a group from a running WAL.
//!
//! One `Forget` frame drops the group's vote, positions and entries, so a crash leaves all of them or none.
//! Later checkpoints omit the group, and its entries no longer hold any segment back.
//!
//! A group that is opened again is a new *incarnation*. Handles of an earlier one read an empty log and cannot
//! write, so a task that outlives its replica neither revives the group nor touches its successor.

use std::io;

use tokio::sync::oneshot;

use super::chunked::Removed;
use super::frame::Kind;
use super::group_index::{Slot, position_frame};
use super::group_log::durable;
use super::handle::Wal;
use super::wal_core::{Waiter, WalCore};
use crate::type_config::GroupId;

impl Wal {
    /// Returns once the group is durably gone.
    pub(crate) async fn forget(&self, group: GroupId) -> io::Result<()> {
        let (wal, (sender, receiver)) = (&self.handle.wal, oneshot::channel());
        let removed = {
            let mut core = wal.core.lock();
            core.check_usable()?;
            core.forget(group, Waiter::Caller(sender))
        };
        drop(removed);
        wal.wake_committer();
        durable(receiver).await
    }
}

impl WalCore {
    /// The number that handles of this group must have.
    pub fn incarnation(&self, group: GroupId) -> u64 {
        self.incarnations.get(&group).copied().unwrap_or_default()
    }

    /// Returns the removed entries, to be dropped outside the lock.
    fn forget(&mut self, group: GroupId, waiter: Waiter) -> Removed<Slot> {
        *self.incarnations.entry(group).or_default() += 1;
        self.votes.forget(group);
        // Also without a new frame: that of an earlier call may not be durable yet.
        self.wait(waiter);
        let Some(mut index) = self.groups.remove(&group) else { return Removed::new() };
        self.queue_frame(&position_frame(Kind::Forget, group, None));
        let removed = index.truncate_after(None);
        self.release(group, &removed);
        removed
    }
}
