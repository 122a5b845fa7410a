//! Notifies of changes of a replica's role, leader, vote or members.
//!
//! openraft's server metrics also change with each request of the leader. And they are published a moment before the
//! full metrics, so a task that they wake could read the old role and not be woken again.

use evenkeel_raft_storage::{PartitionStateMachine, TypeConfig};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

/// The fields that count, of the server metrics or the full ones.
macro_rules! role {
    ($receiver:expr) => {{
        let metrics = $receiver.borrow_watched();
        let members = (*metrics.membership_config.log_id(), *metrics.committed_membership_config.log_id());
        (metrics.state, metrics.current_leader, metrics.vote, members)
    }};
}

/// The full metrics show a change by the time that it is notified. The channel closes when the replica stops.
pub(super) fn watch(raft: &openraft::Raft<TypeConfig, PartitionStateMachine>) -> watch::Receiver<()> {
    let (mut server, mut full) = (raft.server_metrics(), raft.metrics());
    let (notify, changes) = watch::channel(());
    tokio::spawn(async move {
        let mut notified = None;
        loop {
            let role = role!(server);
            if notified != Some(role) {
                if role!(full) != role {
                    if full.changed().await.is_err() {
                        return;
                    }
                    continue;
                }
                notified = Some(role);
                notify.send_replace(());
            }
            if server.changed().await.is_err() {
                return;
            }
        }
    });
    changes
}
