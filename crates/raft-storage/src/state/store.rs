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
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_protocol::ClusterVersion;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::applier::Applier;
use super::generation_cleaner::GenerationCleaner;
use super::incarnation::Incarnation;
use super::layout::{Kind, PartitionRow, Scope, decode_membership, membership_key, row_key};
use super::partition_reader::PartitionReader;
use super::snapshot_receiver::SnapshotReceiver;
use super::state_machine::PartitionStateMachine;
use super::version_cache::MemoryBudget;
use super::write_behind::WriteBehind;
use crate::lsm::database::{Rows, StateDatabase};
use crate::lsm::failure::{Damage, FailureReporter};
use crate::offload::Offload;
use crate::store_options::StoreOptions;
use crate::type_config::{GroupId, raft};

/// Why a partition's state could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenPartitionError {
    #[error("state of partition {partition}: open already; stop its running replica first")]
    InUse { partition: GroupId },
    #[error("state of partition {partition}: {source}; check the disk, then start the broker again")]
    Io { partition: GroupId, source: io::Error },
}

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
    failure: Arc<FailureReporter>,
    /// How many times somebody asked for everything to be made durable…
    persists_asked: AtomicU64,
    /// …and how many of these requests have been served. Locked by the caller that serves them.
    persists_done: tokio::sync::Mutex<u64>,
    expedited: AtomicBool,
    cluster_version: AtomicU32,
    /// Highest generation of each partition that was ever begun.
    generations: Mutex<HashMap<GroupId, u32>>,
    /// Index of the last entry that each partition had applied when the store was opened.
    applied_at_open: Mutex<HashMap<GroupId, u64>>,
    open_partitions: Mutex<HashMap<GroupId, Weak<()>>>,
    incarnations: Mutex<HashMap<GroupId, Arc<Incarnation>>>,
}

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
            cluster_version: AtomicU32::new(ClusterVersion::V0_1.to_wire()),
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
        wait_for_some(self.inner.failure.known.subscribe())
    }

    /// Resolves when damage was found, and never if there is none. The next start will be refused because of
    /// it. Until then the broker can continue: only reads of what is damaged fail.
    pub fn damage(&self) -> impl Future<Output = Damage> + Send + 'static {
        wait_for_some(self.inner.failure.damage.subscribe())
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

    /// With `true`, later calls to [persist](Self::persist) do not wait for a full memtable, because the WAL
    /// has to be purged. With `false` they wait again.
    pub fn hurry(&self, expedited: bool) {
        self.inner.expedited.store(expedited, Relaxed);
    }

    /// Allows snapshots taken from now on to use the formats of this cluster version. The store starts at 0.1
    /// each time it is opened, and never goes back to a lower version.
    pub fn set_cluster_version(&self, version: ClusterVersion) {
        self.inner.cluster_version.fetch_max(version.to_wire(), Relaxed);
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
    /// Keys of all records, request ids, changes and fences, live or not.
    pub(crate) fn keys_count(&self) -> io::Result<usize> {
        let kinds: [(&[u8], &[u8]); 4] = [(b"r", b"s"), (b"a", b"b"), (b"c", b"d"), (b"e", b"f")];
        let counts = kinds.map(|(from, to)| {
            self.inner.database.view()?.range(from, to).try_fold(0, |count, row| row.map(|_| count + 1))
        });
        counts.into_iter().sum()
    }
}

impl StoreInner {
    pub(crate) fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::from_wire(self.cluster_version.load(Relaxed))
    }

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
        #[cfg(feature = "known-bugs")]
        if crate::known_bugs::KnownBug::ReuseGeneration.is_awake() {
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
    fn switch_to_empty(&self, partition: GroupId) -> io::Result<Scope> {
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

    /// See [`StateStore::persist`].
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

fn is_open(open: &HashMap<GroupId, Weak<()>>, partition: GroupId) -> bool {
    open.get(&partition).is_some_and(|token| token.strong_count() > 0)
}

async fn wait_for_some<T: Clone>(mut reported: watch::Receiver<Option<T>>) -> T {
    match reported.wait_for(Option::is_some).await.ok().and_then(|known| known.clone()) {
        Some(known) => known,
        None => std::future::pending().await,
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
