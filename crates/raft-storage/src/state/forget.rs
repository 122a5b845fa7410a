//! Removes a replica from a running broker: its log and its state.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::store::StateStore;
use super::store_inner::StoreInner;
use crate::type_config::GroupId;
use crate::wal::Wal;

/// How long a stopped replica's tasks may take to drop its state machine.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RELEASE_POLL: Duration = Duration::from_millis(5);

/// Durably removes a group's log, vote and state, and frees their disk space in the background. The group
/// can then be opened again, empty. Its earlier handles stay dead: they can neither write nor read records.
///
/// Call it after the replica's Raft has stopped.
/// A crash may remove only the log or only the state. So record the intent first, and call it again at the
/// next start before the group is opened. Repeating it is harmless.
///
/// # Errors
/// [`io::ErrorKind::ResourceBusy`] if the state machine stays in use; then nothing has changed. Any other
/// error means that the WAL or the state database has failed or is closing.
pub async fn forget_replica(wal: &Wal, store: &StateStore, group: GroupId) -> io::Result<()> {
    let inner = &store.inner;
    let in_use = wait_for_release(inner, group).await?;
    // Neither waits for the other: on a full disk, either may free the space that the other needs.
    let state = async {
        let (store, in_use) = (Arc::clone(inner), Arc::clone(&in_use));
        // The work continues if this future is dropped, and nobody may open the partition meanwhile.
        inner.blocking(move || store.forget(group, &in_use)).await?;
        inner.persist_now().await
    };
    let (state, log) = futures::join!(state, wal.forget(group));
    state.and(log)
}

impl StateStore {
    /// Returns once a stopped replica's partition can be opened again.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if its state machine stays in use.
    pub async fn released(&self, partition: GroupId) -> io::Result<()> {
        wait_for_release(&self.inner, partition).await.map(drop)
    }
}

/// Claims the partition once its state machine is gone.
async fn wait_for_release(store: &StoreInner, partition: GroupId) -> io::Result<Arc<()>> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match store.claim(partition) {
            Ok(in_use) => return Ok(in_use),
            Err(busy) if Instant::now() >= deadline => {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, busy));
            }
            Err(_) => sleep(RELEASE_POLL).await,
        }
    }
}
