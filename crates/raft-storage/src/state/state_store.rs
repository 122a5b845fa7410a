//! The state database of a broker: every partition's records, request ids and changes, in one tree of tables.
//!
//! # What is durable when
//! `purged ≤ snapshot ≤ durable applied ≤ applied`. An apply batch is one commit that also carries the last
//! applied log id and the membership. It is visible at once, reaches the database up to a second later
//! ([`write_behind`](crate::state::write_behind)), and the disk once it is in a table: after a crash the
//! store is at some earlier commit and the log replays the rest. Building a snapshot waits for a table, or
//! has one written, and so does installing one. Whatever is found when the store is opened is durable:
//! openraft treats it as a snapshot.
//!
//! # Costs
//! For each operation, an apply looks up the version (in memory if the record was written recently or the
//! partition [began empty](crate::state::known_versions), otherwise with one point read in the database) and
//! leaves two rows in memory, the record and the change; for each batch, it leaves a row of answers to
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
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_protocol::ClusterVersion;
use metrics::gauge;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

use super::applier::Applier;
use super::generation_cleaner::GenerationCleaner;
use super::known_versions::Room;
use super::partition_reader::PartitionReader;
use super::snapshot_receiver::SnapshotReceiver;
use super::state_layout::{
    FORMAT, FORMAT_KEY, Kind, Numbers, PartitionRow, Scope, decode_membership, membership_key, row_key,
};
use super::state_machine::PartitionStateMachine;
use super::write_behind::WriteBehind;
use crate::metric_definitions::STATE_UNCHECKED_BYTES;
use crate::offload::Offload;
use crate::tables::simulated_state::SimulatedState;
use crate::tables::state_check::{DamagedFile, find_damage};
use crate::tables::state_database::{Rows, StateDatabase, TreeDatabase};
use crate::tables::store_failure::{Damage, FirstFailure, is_suspect, set_suspect};
use crate::types::{GroupId, raft};

/// Sizes of the state database. The defaults suit several brokers on one small machine.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Cache of blocks read from tables.
    pub cache_bytes: u64,
    /// Memory for the latest writes, before they become a table; up to four times that while writing tables
    /// lags, and more if the disk has no space for them, or for merging them.
    pub memtable_bytes: u64,
    /// How long a caller that [makes the state durable](StateStore::persist) waits for a memtable to fill up,
    /// since it then becomes a table anyway. Under full load it takes a second or two to fill one.
    pub persist_patience: Duration,
    /// With less free space on its disk, the owner accepts nothing but deletes, and what they free is given
    /// back at once, whatever that costs.
    pub free_bytes_min: u64,
    /// Changes that a partition keeps for watchers; the oldest go first.
    pub changes_retained_max: u64,
    /// Bytes of changes that a partition keeps for watchers.
    pub changes_retained_bytes_max: u64,
    /// Memory for the versions of records, over all partitions.
    pub known_versions_bytes_max: usize,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 * 1024 * 1024,
            memtable_bytes: 32 * 1024 * 1024,
            persist_patience: Duration::from_secs(2),
            free_bytes_min: 0,
            changes_retained_max: 100_000,
            changes_retained_bytes_max: 64 * 1024 * 1024,
            known_versions_bytes_max: 16 * 1024 * 1024,
        }
    }
}

/// Why the state database could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenStoreError {
    #[error(
        "state database {path}: in use by another process; stop the broker that runs on this data folder"
    )]
    Locked { path: PathBuf },
    #[error(
        "state database {path}: format {found} is newer than {FORMAT}, the newest that this version reads; \
         run the version that wrote it or a later one"
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error("state database: file {path} is corrupt: {what}", path = .path.display())]
    Corrupt { path: PathBuf, what: &'static str },
    #[error("state database {path}: {source}; check the disk, its free space and the permissions", path = .path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("state database {path}: {what}", path = .path.display())]
    Damaged { path: PathBuf, what: String },
}

impl From<DamagedFile> for OpenStoreError {
    fn from(DamagedFile { path, what }: DamagedFile) -> Self {
        Self::Corrupt { path, what }
    }
}

impl OpenStoreError {
    /// Whether something that used to be there is missing or invalid.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Damaged { .. })
    }
}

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
    /// See [`crate::state::state_layout`] for its contents.
    pub database: Arc<dyn StateDatabase>,
    pub offload: Offload,
    pub options: StoreOptions,
    /// Memory for what partitions know of their records.
    pub known_versions_room: Room,
    failure: Arc<FirstFailure>,
    /// How many times somebody asked for everything to be made durable…
    persists_asked: AtomicU64,
    /// …and how many of these requests have been served. Locked by the caller that serves them.
    persists_done: tokio::sync::Mutex<u64>,
    hurried: AtomicBool,
    cluster_version: AtomicU32,
    /// Highest generation of each partition that was ever begun.
    generations: Mutex<HashMap<GroupId, u32>>,
    /// Index of the last entry that each partition had applied when the store was opened.
    applied_at_open: HashMap<GroupId, u64>,
    open_partitions: Mutex<HashMap<GroupId, Weak<()>>>,
}

/// The state of all partitions of a broker. Cheap to clone; closes when the last clone, state machine, reader
/// and snapshot is gone.
#[derive(Clone)]
pub struct StateStore {
    inner: Arc<StoreInner>,
}

impl StateStore {
    /// Opens or creates the database in `directory`. Blocks for disk reads and an fsync.
    ///
    /// What is already there is checked for damage from now on, and [`damage`](Self::damage) reports it. If
    /// something was wrong before, everything is read first, as by [`Self::open_checked`].
    pub fn open(directory: impl AsRef<Path>, options: StoreOptions) -> Result<Self, OpenStoreError> {
        let path = directory.as_ref();
        let suspect = is_suspect(path).map_err(|source| OpenStoreError::Io { path: path.into(), source })?;
        Self::open_files(path, options, suspect)
    }

    /// The same, but only after everything has been read, which takes minutes if there is much.
    pub fn open_checked(directory: impl AsRef<Path>, options: StoreOptions) -> Result<Self, OpenStoreError> {
        Self::open_files(directory.as_ref(), options, true)
    }

    fn open_files(path: &Path, options: StoreOptions, check_first: bool) -> Result<Self, OpenStoreError> {
        let io = |source| not_opened(path, source);
        let mut database = match TreeDatabase::open(path, &options) {
            Ok(database) => database,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(OpenStoreError::Locked { path: path.to_path_buf() });
            }
            Err(error) => return Err(io(error)),
        };
        if check_first {
            if let Some(damage) = find_damage(database.tree()).map_err(io)? {
                database.failure.damaged(damage.clone());
                return Err(damage.into());
            }
            set_suspect(path, false).map_err(io)?;
            gauge!(STATE_UNCHECKED_BYTES).set(0.0);
        } else {
            database.check_in_background().map_err(io)?;
        }
        let failure = database.failure.clone();
        match Self::start(Arc::new(database), Offload::Threads, path, options.clone(), failure) {
            // Everything is read now, to find out which file the damage is in.
            Err(error) if error.is_damage() && !check_first => Self::open_files(path, options, true),
            started => started,
        }
    }

    /// Opens a simulated database: no threads, everything runs on the runtime on which this must be called.
    pub fn open_simulated(state: &SimulatedState, options: StoreOptions) -> Result<Self, OpenStoreError> {
        Self::start(Arc::new(state.open()), Offload::InPlace, Path::new("simulated"), options, Arc::default())
    }

    pub(super) fn start(
        database: Arc<dyn StateDatabase>,
        offload: Offload,
        path: &Path,
        options: StoreOptions,
        failure: Arc<FirstFailure>,
    ) -> Result<Self, OpenStoreError> {
        let path = path.to_path_buf();
        let damaged = |source| not_opened(&path, source);
        // Before anything could wait for space on a full disk: nobody would end that wait yet.
        if let Some(found) = check_format(&*database).map_err(damaged)? {
            return Err(OpenStoreError::NewerFormat { path, found });
        }
        let database: Arc<dyn StateDatabase> =
            Arc::new(WriteBehind::start(database, offload, failure.clone()).map_err(damaged)?);
        let found = FoundPartitions::scan(&*database).map_err(damaged)?;
        let cleaner = GenerationCleaner::start(database.clone(), offload).map_err(damaged)?;
        for scope in found.garbage {
            cleaner.drop_later(scope);
        }
        let applier = Applier::start(database.clone(), offload).map_err(damaged)?;
        let inner = Arc::new(StoreInner {
            cleaner,
            applier,
            database,
            offload,
            known_versions_room: Room::new(options.known_versions_bytes_max),
            options,
            failure,
            persists_asked: AtomicU64::new(0),
            persists_done: tokio::sync::Mutex::default(),
            hurried: AtomicBool::new(false),
            cluster_version: AtomicU32::new(ClusterVersion::V0_1.to_wire()),
            generations: Mutex::new(found.generations),
            applied_at_open: found.applied,
            open_partitions: Mutex::default(),
        });
        Ok(Self { inner })
    }

    /// The state machine of a partition and a handle to read it. Created empty if it does not exist.
    pub fn partition(
        &self,
        partition: GroupId,
    ) -> Result<(PartitionStateMachine, PartitionReader), OpenPartitionError> {
        let mut open = self.inner.open_partitions.lock();
        if open.get(&partition).is_some_and(|token| token.strong_count() > 0) {
            return Err(OpenPartitionError::InUse { partition });
        }
        let token = Arc::new(());
        open.insert(partition, Arc::downgrade(&token));
        drop(open);
        PartitionStateMachine::load(Arc::clone(&self.inner), partition, token)
            .map_err(|source| OpenPartitionError::Io { partition, source })
    }

    /// Resolves with the reason once the database takes no more writes, and never as long as it does. The
    /// broker must then stop: the log has what could not be applied.
    pub fn failure(&self) -> impl Future<Output = String> + Send + 'static {
        once_known(self.inner.failure.known.subscribe())
    }

    /// Resolves when damage was found, and never if there is none. The next start will be refused because of
    /// it. Until then the broker can continue: only reads of what is damaged fail.
    pub fn damage(&self) -> impl Future<Output = Damage> + Send + 'static {
        once_known(self.inner.failure.damage.subscribe())
    }

    /// Whether it still accepts what is applied. If not, [`failure`](Self::failure) resolves now, not only
    /// when something is applied.
    pub async fn takes_writes(&self) -> bool {
        let database = Arc::clone(&self.inner.database);
        self.inner.blocking(move || database.check()).await.is_ok()
    }

    /// Disk space that merges of its tables have taken and will give back, as far as it counts as free: a
    /// part of `free_bytes_min` is left to others meanwhile. Looks at files; call this after reading the free
    /// space.
    pub fn lent_bytes(&self) -> u64 {
        self.inner.database.lent_bytes()
    }

    /// Makes everything that waits for disk space fail, now and later, so that the broker can stop on a full
    /// disk: the log has everything.
    pub fn stop_waiting(&self) {
        self.inner.database.stop_waiting();
    }

    /// Begins to receive a snapshot of a partition. What was received is dropped unless it is installed.
    pub async fn snapshot_receiver(&self, partition: GroupId) -> io::Result<SnapshotReceiver> {
        SnapshotReceiver::begin(Arc::clone(&self.inner), partition).await
    }

    /// Makes durable everything that any partition has applied, so that the log may purge it. Takes a moment
    /// ([`StoreOptions::persist_patience`]): partitions that ask at the same time are served together.
    pub async fn persist(&self) -> io::Result<()> {
        self.inner.persist().await
    }

    /// Index of the last entry that a partition had applied when the store was opened: everything up to there
    /// is durable.
    pub fn applied_at_open(&self, partition: GroupId) -> u64 {
        self.inner.applied_at_open.get(&partition).copied().unwrap_or_default()
    }

    /// With `true`, calls to [persist](Self::persist) that begin from now on do not wait for a full memtable,
    /// because the log has to give way; with `false` they wait again.
    pub fn hurry(&self, hurried: bool) {
        self.inner.hurried.store(hurried, Relaxed);
    }

    /// Allows snapshots taken from now on to use the formats of this cluster version. The store starts at 0.1
    /// each time it is opened, and never goes back to a lower version.
    pub fn set_cluster_version(&self, version: ClusterVersion) {
        self.inner.cluster_version.fetch_max(version.to_wire(), Relaxed);
    }

    /// Forgets everything of these partitions, durably. None of them may be open. Blocks.
    pub fn forget(&self, partitions: impl IntoIterator<Item = GroupId>) -> io::Result<()> {
        let inner = &self.inner;
        for partition in partitions {
            let old = inner.read_row(partition)?.map_or(0, |row| row.generation);
            let garbage = Scope { partition, generation: old };
            let Scope { generation, .. } = inner.begin_generation(partition)?;
            let row = PartitionRow::empty(generation);
            let mut rows = Rows::default();
            rows.insert(row_key(partition), row.encode_to_vec());
            rows.remove(membership_key(partition));
            rows.insert(garbage.prefix(Kind::Garbage), []);
            rows.remove(Scope { partition, generation }.prefix(Kind::Garbage));
            inner.database.commit(rows, false)?;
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
    /// Keys of all records, request ids and changes, live or not.
    pub(crate) fn keys_count(&self) -> io::Result<usize> {
        let kinds: [(&[u8], &[u8]); 3] = [(b"r", b"s"), (b"a", b"b"), (b"c", b"d")];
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
            let patience =
                if self.hurried.load(Relaxed) { Duration::ZERO } else { self.options.persist_patience };
            self.blocking(move || database.persist_within(patience)).await?;
            *done = together;
        }
        Ok(())
    }

    /// The same, but at once, for callers that somebody else waits for.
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

async fn once_known<T: Clone>(mut told: watch::Receiver<Option<T>>) -> T {
    match told.wait_for(Option::is_some).await.ok().and_then(|known| known.clone()) {
        Some(known) => known,
        None => std::future::pending().await,
    }
}

fn not_opened(path: &Path, source: io::Error) -> OpenStoreError {
    let path = path.to_path_buf();
    match source.raw_os_error() {
        // An error of the operating system, which truncated or altered files do not cause.
        Some(_) => OpenStoreError::Io { path, source },
        None => OpenStoreError::Damaged { path, what: source.to_string() },
    }
}

/// Writes the format into a new database; returns `Some` if the database has a newer one.
fn check_format(database: &dyn StateDatabase) -> io::Result<Option<u32>> {
    let Some(stored) = database.get(FORMAT_KEY)? else {
        let mut rows = Rows::default();
        rows.insert(FORMAT_KEY, FORMAT.to_le_bytes());
        database.commit(rows, false)?;
        return Ok(None);
    };
    let found = Numbers(&stored).u32_le()?;
    if found < FORMAT {
        return Err(io::Error::other(format!("format {found} is older than {FORMAT} and no longer read")));
    }
    Ok((found > FORMAT).then_some(found))
}

/// What a database holds about partitions.
#[derive(Default)]
struct FoundPartitions {
    /// The highest one of each partition.
    generations: HashMap<GroupId, u32>,
    /// Generations to drop.
    garbage: Vec<Scope>,
    /// Index of each partition's last applied entry.
    applied: HashMap<GroupId, u64>,
}

impl FoundPartitions {
    fn scan(database: &dyn StateDatabase) -> io::Result<Self> {
        let mut found = Self::default();
        let view = database.view()?;
        for item in view.range(b"p", b"q") {
            let (key, row) = item?;
            let partition = Numbers(key.get(1..).unwrap_or_default()).u32_be()?;
            let row = PartitionRow::parse(partition, &row)?;
            found.generations.insert(partition, row.generation);
            found.applied.insert(partition, row.position());
        }
        for item in view.range(b"g", b"h") {
            let scope = Scope::of_key(&item?.0)?;
            let highest = found.generations.entry(scope.partition).or_default();
            *highest = scope.generation.max(*highest);
            found.garbage.push(scope);
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_format_is_refused_and_only_an_older_one_is_to_be_rebuilt() {
        for (format, is_damage) in [(FORMAT - 1, true), (FORMAT + 1, false)] {
            let state = SimulatedState::new();
            let mut rows = Rows::default();
            rows.insert(FORMAT_KEY, format.to_le_bytes());
            state.open().commit(rows, true).unwrap();
            let refused = StateStore::open_simulated(&state, StoreOptions::default()).err().unwrap();
            assert!(refused.to_string().contains(&format!("format {format} is ")), "{refused}");
            assert_eq!(refused.is_damage(), is_damage, "{refused}");
        }
    }
}
