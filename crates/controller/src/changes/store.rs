//! Stores changes in the system group. They have the records of every job under `change/`, and these:
//!
//! ```text
//! change/plan/ID/CHUNK     what it does to each group
//! change/stalled/ID        why it makes no progress
//! ```

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use super::model::{ChangeHead, GroupSteps, Stalls};
use crate::jobs::Ledger;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

const PARTS: [&str; 2] = ["plan", "stalled"];
/// Groups in one record of a plan.
const PLAN_CHUNK_GROUPS: usize = 200;

/// A plan, with the id and start time of its change. Ids begin again if the system group is lost.
type CachedPlan = ((u64, Option<String>), Arc<[GroupSteps]>);

/// Access to the stored changes. Cheap to clone.
#[derive(Clone)]
pub(super) struct ChangeStore {
    pub(super) ledger: Ledger,
    /// The plan that was read last. Progress bars ask for the same one again and again.
    cached: Arc<Mutex<Option<CachedPlan>>>,
}

impl ChangeStore {
    pub(super) fn new(store: SystemStore) -> Self {
        Self { ledger: Ledger { store, kind: "change" }, cached: Arc::default() }
    }

    /// Adds the records of a change. `expected` is about its head.
    pub(super) fn put(
        &self,
        batch: &mut Batch,
        head: &ChangeHead,
        plan: &[GroupSteps],
        expected: Expect,
    ) -> Result<(), SystemStoreError> {
        batch.put(&self.ledger.head_key(head.id), head, expected)?;
        for (number, chunk) in plan.chunks(PLAN_CHUNK_GROUPS).enumerate() {
            batch.put(
                &format!("{}/{number:06}", self.ledger.key("plan", head.id)),
                &chunk,
                Expect::Anything,
            )?;
        }
        Ok(())
    }

    pub(super) async fn head(&self, id: u64) -> Result<Option<ChangeHead>, SystemStoreError> {
        Ok(self.ledger.store.get(&self.ledger.head_key(id)).await?.map(|head| head.value))
    }

    pub(super) async fn plan(&self, head: &ChangeHead) -> Result<Arc<[GroupSteps]>, SystemStoreError> {
        if head.is_deferred {
            return Ok(Arc::from([]));
        }
        let name = (head.id, head.started_at.clone());
        let cached = self.cached.lock().clone();
        if let Some((_, plan)) = cached.filter(|(of, _)| *of == name) {
            return Ok(plan);
        }
        let chunks: Vec<(String, Versioned<Vec<GroupSteps>>)> =
            self.ledger.store.list(&self.ledger.key("plan", head.id)).await?;
        let plan: Arc<[GroupSteps]> = chunks.into_iter().flat_map(|(_, chunk)| chunk.value).collect();
        *self.cached.lock() = Some((name, Arc::clone(&plan)));
        Ok(plan)
    }

    pub(super) async fn stalls(&self, id: u64) -> Result<Stalls, SystemStoreError> {
        let stored = self.ledger.store.get(&self.ledger.key("stalled", id)).await?;
        Ok(stored.map(|stored| stored.value).unwrap_or_default())
    }

    pub(super) async fn put_stalls(&self, id: u64, stalls: &Stalls) -> Result<(), SystemStoreError> {
        let mut batch = self.while_active(id);
        batch.put(&self.ledger.key("stalled", id), stalls, Expect::Anything)?;
        self.ledger.store.commit(batch).await.map(drop)
    }

    /// A batch that fails once the change has ended.
    pub(super) fn while_active(&self, id: u64) -> Batch {
        let mut batch = Batch::default();
        batch.require_absent(&self.ledger.ended_key(id));
        batch
    }

    /// Deletes old changes.
    pub(super) async fn prune(&self) -> Result<(), SystemStoreError> {
        self.ledger.prune(&PARTS, SystemTime::now()).await
    }

    /// Deletes a change, except for its end marker.
    pub(super) async fn delete(&self, id: u64) -> Result<(), SystemStoreError> {
        self.ledger.delete(&PARTS, id).await
    }
}
