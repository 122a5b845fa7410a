//! The state store of a broker: every partition's records, request ids and changes, in one LSM tree.
//!
//! # What is durable when
//! `purged ≤ snapshot ≤ durable applied ≤ applied`. An apply batch is one commit that also carries the last
//! applied log id and the membership. It is visible at once, reaches the database up to a second later
//! ([`write_behind`](crate::state::write_behind)), and the disk once it is in a table: after a crash the
//! store is at some earlier commit and the WAL replays the rest. Building a snapshot waits for a table, or
//! has one written, and so does installing one. Whatever is found when the store is opened is durable:
//! openraft treats it as a snapshot.
//!
//! # Costs
//! For each operation, an apply looks up the version (in memory if the record was written recently or the
//! partition [began empty](crate::state::version_cache), otherwise with one point read in the database) and
//! leaves two rows in memory, the record and the change; for each batch, it leaves a row of responses to
//! requests and about 50 bytes for the partition. What was not overwritten meanwhile is inserted into the
//! database in key order, some megabytes at a time. A value is not copied between command and staging, then
//! once into the record and once into the change.
//!
//! lsm-tree makes everyone wait while it adds a table, every 32 MiB. Hence there is one tree rather than one
//! per kind (fewer tables), and memory in front of it, so that applies do not wait at all unless they look up
//! a record that was not written recently.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;

use super::applier::Applier;
use super::generation_cleaner::GenerationCleaner;
use super::layout::Scope;
use super::partition_reader::PartitionReader;
use super::snapshot_receiver::SnapshotReceiver;
use super::state_machine::PartitionStateMachine;
use super::store_inner::{OpenPartitionError, StoreInner, is_open};
use super::version_cache::MemoryBudget;
use super::write_behind::WriteBehind;
use crate::Backlog;
use crate::first_report::first_report;
use crate::lsm::database::StateDatabase;
use crate::lsm::failure::{Damage, FailureReporter};
use crate::offload::Offload;
use crate::store_options::StoreOptions;
use crate::type_config::GroupId;

/// What a table needs for a record besides its key and value.
const RECORD_OVERHEAD_BYTES: u64 = 12;

/// The state of all partitions of a broker. Cheap to clone; closes when the last clone, state machine, reader
/// and snapshot is gone.
#[derive(Clone)]
pub struct StateStore {
    pub(super) inner: Arc<StoreInner>,
}

impl StateStore {
    /// Starts the threads that serve the partitions in `database`.
    pub(super) fn new(
        database: WriteBehind,
        found: FoundPartitions,
        offload: Offload,
        options: StoreOptions,
        failure: Arc<FailureReporter>,
    ) -> io::Result<Self> {
        let database: Arc<dyn StateDatabase> = Arc::new(database);
        let cleaner = GenerationCleaner::start(database.clone(), offload)?;
        for scope in found.garbage {
            cleaner.drop_later(scope);
        }
        let applier = Applier::start(database.clone(), offload)?;
        let inner = Arc::new(StoreInner {
            cleaner,
            applier,
            database,
            offload,
            version_budget: MemoryBudget::new(options.version_cache_bytes_max),
            options,
            failure,
            persists_asked: AtomicU64::new(0),
            persists_done: tokio::sync::Mutex::default(),
            expedited: AtomicBool::new(false),
            generations: Mutex::new(found.generations),
            applied_at_open: Mutex::new(found.applied),
            incarnations: Mutex::default(),
            open_partitions: Mutex::default(),
        });
        Ok(Self { inner })
    }

    /// The state machine of a partition and a handle to read it. Created empty if it does not exist.
    pub fn partition(
        &self,
        partition: GroupId,
    ) -> Result<(PartitionStateMachine, PartitionReader), OpenPartitionError> {
        let token = self.inner.claim(partition)?;
        PartitionStateMachine::load(Arc::clone(&self.inner), partition, token)
            .map_err(|source| OpenPartitionError::Io { partition, source })
    }

    /// Resolves with the reason once the database takes no more writes, and never as long as it does. The
    /// broker must then stop: the WAL has what could not be applied.
    pub fn failure(&self) -> impl Future<Output = String> + Send + 'static {
        first_report(self.inner.failure.known.subscribe())
    }

    /// Resolves when damage was found, and never if there is none. The next start will be refused because of
    /// it. Until then the broker can continue: only reads of what is damaged fail.
    pub fn damage(&self) -> impl Future<Output = Damage> + Send + 'static {
        first_report(self.inner.failure.damage.subscribe())
    }

    /// Whether it still accepts what is applied. If not, [`failure`](Self::failure) resolves now, not only
    /// when something is applied.
    pub async fn takes_writes(&self) -> bool {
        let database = Arc::clone(&self.inner.database);
        self.inner.blocking(move || database.check()).await.is_ok()
    }

    /// Disk space that compactions hold temporarily, as far as it counts as free: a part of `free_bytes_min`
    /// stays reserved for other writers. Reads file metadata. Call it after reading the free space.
    pub fn borrowed_bytes(&self) -> u64 {
        self.inner.database.borrowed_bytes()
    }

    /// What the database holds on disk, and how far its compaction lags.
    pub async fn backlog(&self) -> Backlog {
        let database = Arc::clone(&self.inner.database);
        self.inner.offload.run(move || database.backlog()).await.unwrap_or_default()
    }

    /// Lets the database reclaim the space that these partitions, which must be all, do not need.
    pub async fn reclaim_beyond(&self, partitions: impl Iterator<Item = &PartitionReader>) -> io::Result<()> {
        let live = partitions
            .map(|reader| reader.size_bytes() + reader.records_count() * RECORD_OVERHEAD_BYTES)
            .sum();
        let store = self.clone();
        self.inner
            .blocking(move || {
                // Generations that are being filled or dropped belong to no partition's size.
                store.inner.database.set_live_bytes((store.unfinished_generations()? == 0).then_some(live));
                Ok(())
            })
            .await
    }

    /// Makes everything that waits for disk space fail, now and later, so that the broker can stop on a full
    /// disk: the WAL has everything.
    pub fn stop_waiting(&self) {
        self.inner.database.stop_waiting();
    }

    /// Begins to receive a snapshot of a partition. What was received is dropped unless it is installed.
    pub async fn snapshot_receiver(&self, partition: GroupId) -> io::Result<SnapshotReceiver> {
        SnapshotReceiver::begin(Arc::clone(&self.inner), partition).await
    }

    /// Makes durable everything that any partition has applied, so that the WAL may purge it. Takes a moment
    /// ([`StoreOptions::persist_delay_max`]): partitions that ask at the same time are served together.
    pub async fn persist(&self) -> io::Result<()> {
        self.inner.persist().await
    }

    /// Index of the last entry that a partition had applied when the store was opened: everything up to there
    /// is durable. 0 once the partition was forgotten.
    pub fn applied_at_open(&self, partition: GroupId) -> u64 {
        self.inner.applied_at_open.lock().get(&partition).copied().unwrap_or_default()
    }

    /// The partitions for which [`Self::applied_at_open`] is above 0.
    pub(crate) fn partitions_at_open(&self) -> Vec<GroupId> {
        let applied = self.inner.applied_at_open.lock();
        applied.iter().filter(|(_, index)| **index > 0).map(|(partition, _)| *partition).collect()
    }

    /// With `true`, later calls to [persist](Self::persist) do not wait for a full memtable, because the WAL
    /// has to be purged. With `false` they wait again.
    pub fn hurry(&self, expedited: bool) {
        self.inner.expedited.store(expedited, Relaxed);
    }

    /// Durably wipes these partitions. Blocks.
    ///
    /// # Panics
    /// If one of them is open.
    pub fn wipe(&self, partitions: impl IntoIterator<Item = GroupId>) -> io::Result<()> {
        let inner = &self.inner;
        for partition in partitions {
            assert!(!is_open(&inner.open_partitions.lock(), partition), "partition {partition} is in use");
            inner.switch_to_empty(partition)?;
        }
        inner.database.persist()
    }

    /// Number of generations, over all partitions, that are being filled or dropped.
    pub fn unfinished_generations(&self) -> io::Result<usize> {
        let mut rows = self.inner.database.view()?.range(b"g", b"h");
        rows.try_fold(0, |count, row| row.map(|_| count + 1))
    }
}

#[cfg(test)]
impl StateStore {
    /// Keys of all records, renewals, request ids, changes and fences, live or not.
    pub(crate) fn keys_count(&self) -> io::Result<usize> {
        let kinds: [(&[u8], &[u8]); 4] = [(b"r", b"u"), (b"a", b"b"), (b"c", b"d"), (b"e", b"f")];
        let counts = kinds.map(|(from, to)| {
            self.inner.database.view()?.range(from, to).try_fold(0, |count, row| row.map(|_| count + 1))
        });
        counts.into_iter().sum()
    }
}

/// What a database holds about partitions when it is opened.
#[derive(Default)]
pub(super) struct FoundPartitions {
    /// The highest generation of each partition.
    pub generations: HashMap<GroupId, u32>,
    /// Generations to drop.
    pub garbage: Vec<Scope>,
    /// Index of each partition's last applied entry.
    pub applied: HashMap<GroupId, u64>,
}
