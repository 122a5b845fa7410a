//! Stores runs in the system group, and prunes the oldest.
//!
//! ```text
//! rebalance/active               the active run and its owner
//! rebalance/cancel/ID            cancel marker
//! rebalance/last-id              the last id assigned
//! rebalance/head/ID              a run's summary
//! rebalance/plan/ID/CHUNK        its plan, never changed
//! rebalance/left-alone/ID        the partitions that were balanced already
//! rebalance/journal/ID/BEAT      what happened to its partitions
//! rebalance/ended/ID             end marker
//! rebalance/request/HASH         the run that an Idempotency-Key started
//! ```

use super::model::{Run, RunHead, Transition};
use crate::jobs::{ActiveJob, Ledger, UnusedKey};
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

/// How often to retry if another gateway takes the same id.
const ID_ATTEMPTS_MAX: u32 = 10;

fn unchanged_key(id: u64) -> String {
    format!("rebalance/left-alone/{id:020}")
}

/// A suffix of a run's journal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct JournalPart {
    pub(crate) transitions: Vec<Transition>,
    /// The beat from which to read on.
    pub(crate) next: u64,
}

/// Access to the stored runs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RunStore {
    pub(crate) ledger: Ledger,
}

impl RunStore {
    pub(crate) fn new(store: SystemStore) -> Self {
        Self { ledger: Ledger { store, kind: "rebalance", parts: &["plan", "journal", "left-alone"] } }
    }

    /// Takes an id that no run has had yet.
    async fn new_id(&self) -> Result<u64, SystemStoreError> {
        let mut attempt = 1;
        loop {
            let (id, take) = self.ledger.next_id().await?;
            match self.ledger.store.commit(take).await {
                Ok(_) => return Ok(id),
                Err(error) if error.is_conflict() && attempt < ID_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Assigns the run an id and stores it as active, in one write. Fails with [`SystemStoreError::Conflict`]
    /// if another run is active, if `preconditions` no longer hold, or if the key has been used meanwhile.
    pub(crate) async fn create(
        &self,
        run: &mut Run,
        owner: &str,
        preconditions: Batch,
        key: Option<UnusedKey>,
    ) -> Result<Versioned<ActiveJob>, SystemStoreError> {
        let id = self.new_id().await?;
        run.head.id = id;
        let (active, mut batch) = self.ledger.begin(id, owner)?;
        batch.append(preconditions);
        self.put_run(&mut batch, run, key)?;
        Ok(Versioned { value: active, version: self.ledger.store.commit(batch).await? })
    }

    /// Like [`create`](Self::create), for a run that had nothing to do and is never active.
    pub(crate) async fn create_ended(
        &self,
        run: &mut Run,
        key: Option<UnusedKey>,
    ) -> Result<(), SystemStoreError> {
        assert!(run.head.finished_at.is_some(), "only the active run is unfinished");
        run.head.id = self.new_id().await?;
        let mut batch = Batch::default();
        batch.require_absent(&self.ledger.active_key());
        self.put_run(&mut batch, run, key)?;
        self.ledger.store.commit(batch).await.map(drop)
    }

    /// Corrects a run that [`create_ended`](Self::create_ended) stored.
    pub(crate) async fn correct_ended(
        &self,
        head: &RunHead,
        corrections: &[Transition],
    ) -> Result<(), SystemStoreError> {
        let mut batch = Batch::default();
        batch.put(&self.ledger.head_key(head.id), head, Expect::Anything)?;
        batch.put(&self.ledger.journal_key(head.id, 0), &corrections, Expect::Absent)?;
        self.ledger.store.commit(batch).await.map(drop)
    }

    /// A run, with its whole journal applied.
    pub(crate) async fn load(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        Ok(self.load_with_journal(id).await?.map(|(run, _)| run))
    }

    /// A run that has ended. `None` if only a newer version can read it, as with [`heads`](Self::heads).
    pub(crate) async fn load_ended(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        match self.load(id).await {
            Err(error @ SystemStoreError::Unreadable { .. }) => {
                tracing::debug!(run = id, "skipping an unreadable rebalance: {error}");
                Ok(None)
            }
            loaded => loaded,
        }
    }

    /// A run, and the beat from which its journal continues.
    pub(crate) async fn load_with_journal(&self, id: u64) -> Result<Option<(Run, u64)>, SystemStoreError> {
        let Some(head) = self.head(id).await? else { return Ok(None) };
        let plan = self.ledger.plan(id).await?;
        let unchanged = self.ledger.store.get(&unchanged_key(id)).await?;
        let journal = self.journal(id, 0).await?;
        let mut run = Run::assemble(head, plan, journal.transitions);
        // A run that is being pruned may have lost this record already.
        run.unchanged = unchanged.map_or_else(Vec::new, |stored| stored.value);
        Ok(Some((run, journal.next)))
    }

    /// Shows what a run is waiting for, unless it has ended.
    pub(crate) async fn set_waiting(&self, id: u64, waiting: Option<String>) -> Result<(), SystemStoreError> {
        let changed = |head: Option<&RunHead>| {
            let head = head.filter(|head| head.finished_at.is_none())?;
            Some(RunHead { waiting: waiting.clone(), ..head.clone() })
        };
        self.ledger.store.change(&self.ledger.head_key(id), changed).await.map(drop)
    }

    /// The head of a run.
    pub(crate) async fn head(&self, id: u64) -> Result<Option<RunHead>, SystemStoreError> {
        self.ledger.head(id).await
    }

    /// A run's journal from this beat on.
    pub(crate) async fn journal(&self, id: u64, from: u64) -> Result<JournalPart, SystemStoreError> {
        let prefix = self.ledger.journal_prefix(id);
        let after = from.checked_sub(1).map_or_else(String::new, |last| self.ledger.journal_key(id, last));
        let entries: Vec<(String, Versioned<Vec<Transition>>)> =
            self.ledger.store.list_after(&prefix, &after).await?;
        let last = entries.last().and_then(|(key, _)| key[prefix.len()..].parse::<u64>().ok());
        let transitions = entries.into_iter().flat_map(|(_, entry)| entry.value).collect();
        Ok(JournalPart { transitions, next: last.map_or(from, |last| last + 1) })
    }

    /// The heads of all stored runs, newest first.
    pub(crate) async fn heads(&self) -> Result<Vec<RunHead>, SystemStoreError> {
        self.ledger.heads().await
    }

    /// Adds the records of a new run, and claims its key.
    fn put_run(&self, batch: &mut Batch, run: &Run, key: Option<UnusedKey>) -> Result<(), SystemStoreError> {
        let id = run.head.id;
        batch.put(&self.ledger.head_key(id), &run.head, Expect::Absent)?;
        batch.put(&unchanged_key(id), &run.unchanged, Expect::Absent)?;
        self.ledger.put_plan(batch, id, &run.plan)?;
        key.map_or(Ok(()), |key| self.ledger.claim_key(batch, key, id))
    }
}
