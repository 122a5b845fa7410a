//! The mark of an unfinished restore, which stops all grants.
//!
//! It is part of the pools, so no shard is granted after it. Key locks are records in the partitions: a gateway checks
//! them against a recent read of the mark, and whoever changes the mark waits until all older reads are out of use.

use std::time::{Duration, SystemTime};

use evenkeel_cluster::restore_source::{RESTORE_KEY, RestoreSource};
use tokio::time::{Instant, sleep, sleep_until};

use super::changes::Change;
use super::refused::Refused;
use super::service::Pools;
use super::state::Restore;
use crate::clock::timestamp;
use crate::system_store::{Batch, Expect, SystemStoreError};

/// Exists once the cluster has been marked as awaiting a restore, so that a late gateway does not mark it again.
const AWAITED_KEY: &str = "backup/awaited";

/// For how long after it began a read of the mark serves key locks.
const READ_SERVES: Duration = Duration::from_millis(400);
/// The same, and a margin for clocks that run at different rates.
const READS_OUTLIVED: Duration = Duration::from_millis(500);
/// The verdict reads the mark every 2 s, so a read gets this old only if the system group lacks more than an election.
const OUTAGE_AFTER: Duration = Duration::from_millis(4_500);

impl Pools {
    /// Sets the mark, and evicts all owners. Returns how many shards they still have. Safe to repeat.
    pub async fn begin_restore(&self, restore: Restore) -> Result<u32, Refused> {
        self.local_copy.commit(Change::BeginRestore(restore), None).await?;
        sleep(READS_OUTLIVED).await;
        Ok(self.local_copy.cached().pools.values().map(|pool| pool.head.shards - pool.unowned()).sum())
    }

    /// Marks a new cluster as awaiting a restore, unless one has begun, or it has had this mark before.
    pub async fn await_restore(&self) -> Result<(), Refused> {
        let source =
            serde_json::json!(RestoreSource { is_awaited: true, ..RestoreSource::default() }).to_string();
        let restore = Restore { id: u64::MAX, since: timestamp(SystemTime::now()), source };
        let mut once = Batch::default();
        once.put(AWAITED_KEY, &(), Expect::Absent)?;
        match self.local_copy.commit(Change::AwaitRestore(restore), Some(once)).await {
            Err(Refused::Store(SystemStoreError::Conflict { key, .. })) if key == AWAITED_KEY => Ok(()),
            committed => committed.map(drop),
        }
    }

    /// Removes the mark of this restore, or of any. Returns whether another one's mark stays.
    pub async fn end_restore(&self, id: Option<u64>) -> Result<bool, Refused> {
        let is_marked = self.local_copy.commit(Change::EndRestore(id), None).await?.restore.is_some();
        sleep(READS_OUTLIVED).await;
        Ok(is_marked)
    }

    /// Reads the mark.
    pub async fn unfinished_restore(&self) -> Result<Option<Restore>, SystemStoreError> {
        let began = Instant::now();
        let restore = self.store.get::<Restore>(RESTORE_KEY).await?.map(|stored| stored.value);
        let mut seen = self.restore.seen.lock();
        *seen = (*seen).max(Some((began, restore.is_some())));
        Ok(restore)
    }

    /// Whether key locks must wait. They outlast an outage of the system group: then the last read decides, however old
    /// it is. A gateway that has never read the mark fails instead.
    pub async fn is_restoring(&self) -> Result<bool, SystemStoreError> {
        let arrived = Instant::now();
        let seen = || *self.restore.seen.lock();
        let recent = || seen().filter(|(at, _)| *at + READ_SERVES >= arrived).map(|(_, is_marked)| is_marked);
        if let Some(is_marked) = recent() {
            return Ok(is_marked);
        }
        let read = async {
            let _reading = self.restore.reading.lock().await;
            match recent() {
                Some(is_marked) => Ok(is_marked),
                None => self.unfinished_restore().await.map(|restore| restore.is_some()),
            }
        };
        let without_leader = async {
            let _ = self.topology.clone().wait_for(|view| !view.has_system_leader()).await;
            sleep_until(seen()?.0 + OUTAGE_AFTER).await;
            seen().map(|(_, is_marked)| is_marked || self.local_copy.cached().restore.is_some())
        };
        tokio::select! {
            biased;
            Some(is_marked) = without_leader => Ok(is_marked),
            read = Box::pin(read) => read,
        }
    }
}
