//! Stores changes in the system group. They have the records of every job under `change/`, and these:
//!
//! ```text
//! change/plan/ID/CHUNK     what it does to each group
//! change/stalled/ID        why it makes no progress
//! ```

use std::sync::Arc;

use parking_lot::Mutex;

use super::model::{ChangeHead, GroupSteps, Stalls};
use crate::jobs::Ledger;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError};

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
        Self { ledger: Ledger { store, kind: "change", parts: &["plan", "stalled"] }, cached: Arc::default() }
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
        self.ledger.put_plan(batch, head.id, plan)
    }

    pub(super) async fn head(&self, id: u64) -> Result<Option<ChangeHead>, SystemStoreError> {
        self.ledger.head(id).await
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
        let plan: Arc<[GroupSteps]> = self.ledger.plan(head.id).await?.into();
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
}
