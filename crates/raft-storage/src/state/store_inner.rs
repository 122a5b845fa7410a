//! What the state store shares with its partitions.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_protocol::has_bug;
use parking_lot::Mutex;
use prost::Message;

use super::applier::Applier;
use super::generation_cleaner::GenerationCleaner;
use super::incarnation::Incarnation;
use super::layout::{Kind, PartitionRow, Scope, decode_membership, membership_key, row_key};
use super::version_cache::MemoryBudget;
use crate::lsm::database::{Rows, StateDatabase};
use crate::lsm::failure::FailureReporter;
use crate::offload::Offload;
use crate::store_options::StoreOptions;
use crate::type_config::{GroupId, raft};

pub(crate) struct StoreInner {
    // Declared before the database: dropping them stops their threads.
    pub cleaner: GenerationCleaner,
    pub applier: Applier,
    /// See [`crate::state::layout`] for its contents.
    pub database: Arc<dyn StateDatabase>,
    pub offload: Offload,
    pub options: StoreOptions,
    /// Memory for the version caches of all partitions.
    pub version_budget: MemoryBudget,
    pub(super) failure: Arc<FailureReporter>,
    /// How many times somebody asked for everything to be made durable…
    pub(super) persists_asked: AtomicU64,
    /// …and how many of these requests have been served. Locked by the caller that serves them.
    pub(super) persists_done: tokio::sync::Mutex<u64>,
    pub(super) expedited: AtomicBool,
    /// Highest generation of each partition that was ever begun.
    pub(super) generations: Mutex<HashMap<GroupId, u32>>,
    /// Index of the last entry that each partition had applied when the store was opened.
    pub(super) applied_at_open: Mutex<HashMap<GroupId, u64>>,
    pub(super) open_partitions: Mutex<HashMap<GroupId, Weak<()>>>,
    pub(super) incarnations: Mutex<HashMap<GroupId, Arc<Incarnation>>>,
}

impl StoreInner {
    /// Marks a partition as in use for as long as the result lives.
    pub(super) fn claim(&self, partition: GroupId) -> Result<Arc<()>, OpenPartitionError> {
        let mut open = self.open_partitions.lock();
        if is_open(&open, partition) {
            return Err(OpenPartitionError::InUse { partition });
        }
        let token = Arc::new(());
        open.insert(partition, Arc::downgrade(&token));
        Ok(token)
    }

    pub(super) fn incarnation(&self, partition: GroupId) -> Arc<Incarnation> {
        Arc::clone(self.incarnations.lock().entry(partition).or_default())
    }

    /// Empties a partition that the caller has [claimed](Self::claim), not yet durably. Blocks.
    pub(super) fn forget(&self, partition: GroupId, _in_use: &Arc<()>) -> io::Result<()> {
        if let Some(incarnation) = self.incarnations.lock().remove(&partition) {
            incarnation.end();
        }
        self.applied_at_open.lock().remove(&partition);
        let old = self.switch_to_empty(partition)?;
        if has_bug!(ReuseGeneration) {
            self.generations.lock().remove(&partition);
            let mut rows = Rows::default();
            rows.remove(row_key(partition));
            self.database.commit(rows, false)?;
        }
        self.cleaner.drop_later(old);
        Ok(())
    }

    /// Makes a new, empty generation the live one, and returns the one before. The partition keeps its row:
    /// without it, it would start again at generation 0, which may still be being dropped.
    pub(super) fn switch_to_empty(&self, partition: GroupId) -> io::Result<Scope> {
        let old = Scope { partition, generation: self.read_row(partition)?.map_or(0, |row| row.generation) };
        let new = self.begin_generation(partition)?;
        let mut rows = Rows::default();
        rows.insert(row_key(partition), PartitionRow::empty(new.generation).encode_to_vec());
        rows.remove(membership_key(partition));
        rows.insert(old.prefix(Kind::Garbage), []);
        rows.remove(new.prefix(Kind::Garbage));
        self.database.commit(rows, false)?;
        Ok(old)
    }

    /// Begins a new generation of a partition: takes a number never used before and gives it its `g` row.
    pub(crate) fn begin_generation(&self, partition: GroupId) -> io::Result<Scope> {
        let mut generations = self.generations.lock();
        let highest = generations.entry(partition).or_default();
        *highest += 1;
        let scope = Scope { partition, generation: *highest };
        drop(generations);
        let mut rows = Rows::default();
        rows.insert(scope.prefix(Kind::Garbage), []);
        self.database.commit(rows, false)?;
        Ok(scope)
    }

    pub(crate) fn read_row(&self, partition: GroupId) -> io::Result<Option<PartitionRow>> {
        let row = self.database.get(&row_key(partition))?;
        row.map(|row| PartitionRow::parse(partition, &row)).transpose()
    }

    pub(crate) fn read_membership(&self, partition: GroupId) -> io::Result<raft::StoredMembership> {
        let json = self.database.get(&membership_key(partition))?;
        json.map_or_else(|| Ok(raft::StoredMembership::default()), |json| decode_membership(&json))
    }

    /// See [`super::StateStore::persist`].
    pub(crate) async fn persist(&self) -> io::Result<()> {
        let asked = self.persists_asked.fetch_add(1, Relaxed);
        let mut done = self.persists_done.lock().await;
        if *done <= asked {
            let together = self.persists_asked.load(Relaxed);
            let database = Arc::clone(&self.database);
            let delay_max =
                if self.expedited.load(Relaxed) { Duration::ZERO } else { self.options.persist_delay_max };
            self.blocking(move || database.persist_within(delay_max)).await?;
            *done = together;
        }
        Ok(())
    }

    /// The same without the delay, for callers that a peer waits for.
    pub(crate) async fn persist_now(&self) -> io::Result<()> {
        let database = Arc::clone(&self.database);
        self.blocking(move || database.persist()).await
    }

    /// Runs work that waits for the disk where it does not hold up other tasks.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.offload.run(work).await?
    }
}

pub(super) fn is_open(open: &HashMap<GroupId, Weak<()>>, partition: GroupId) -> bool {
    open.get(&partition).is_some_and(|token| token.strong_count() > 0)
}

/// Why a partition's state could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenPartitionError {
    #[error("state of partition {partition}: open already; stop its running replica first")]
    InUse { partition: GroupId },
    #[error("state of partition {partition}: {source}; check the disk, then start the broker again")]
    Io { partition: GroupId, source: io::Error },
}
