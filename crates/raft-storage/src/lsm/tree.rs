//! The LSM tree (lsm-tree), its sequence numbers, and the views that pin them.
//!
//! Every commit has a sequence number, and so has every change of the manifest. A view sees the commits below
//! its number, in the tables and memtables of that time. So nothing that the oldest view needs may be
//! removed.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lsm_tree::config::{
    BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PinningPolicy, RestartIntervalPolicy,
};
use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, KvSeparationOptions, SeqNo, SequenceNumberCounter,
    TableId, UserValue, ValueType,
};
use parking_lot::Mutex;

use super::key_filter::KeyHash;
use super::manifest;
use super::throttle::{Throttle, ThrottleFilters};

pub(super) const TREE_DIR: &str = "tree";
/// The same in all releases.
const LOCK_FILE: &str = "lock";
const LOCK_WAITS: usize = 30;
const LOCK_WAIT: Duration = Duration::from_millis(10);
/// Values of at least this size are stored in blob files, where compactions do not rewrite them. With values
/// of 64 KiB, three brokers took 839 writes/s instead of 613, and stalled for 0.1 s instead of 0.7 s.
pub(crate) const BLOB_BYTES_MIN: u32 = 2 * 1024;
/// Files that stay open for reading.
const OPEN_FILES_MAX: usize = 900;
/// For the Bloom filters of L0 tables, which every read looks through.
const L0_FALSE_POSITIVE_RATE: f32 = 0.0001;
/// For the Bloom filters of all other tables.
const FILTER_BITS_PER_KEY: f32 = 10.0;

pub(crate) struct StateTree {
    tree: AnyTree,
    /// Held for as long as the tree is open.
    _lock: File,
    seqnos: SequenceNumberCounter,
    views: Arc<Mutex<Views>>,
    /// The time that scans have spent on slow steps from one row to the next, since the compactor last reclaimed.
    /// lsm-tree does not report how many tombstones a scan skips, so this stands for what they have cost.
    pub(crate) skip_time: Arc<Mutex<Duration>>,
}

struct Views {
    /// All commits below this sequence number are complete.
    visible_below: SeqNo,
    /// Number of open views at each number.
    open: BTreeMap<SeqNo, usize>,
}

impl StateTree {
    /// Opens or creates the tree in `directory`. Blob files have `file_bytes`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if somebody else has it open.
    pub(crate) fn open(
        directory: &Path,
        cache_bytes: u64,
        file_bytes: u64,
        throttle: Throttle,
    ) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let lock = lock(directory)?;
        let seqnos = SequenceNumberCounter::default();
        // lsm-tree would decide what is visible whenever it changes its tables, even in the middle of a
        // commit.
        let unused = SequenceNumberCounter::default();
        // See `blob_relocation` for the cutoff.
        let large_values = KvSeparationOptions::default()
            .separation_threshold(BLOB_BYTES_MIN)
            .file_target_size(file_bytes)
            .age_cutoff(0.0);
        let filter = |policy| FilterPolicyEntry::Bloom(policy);
        let path = directory.join(TREE_DIR);
        let config = Config::new(&path, seqnos.clone(), unused)
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_FILES_MAX))))
            .data_block_restart_interval_policy(RestartIntervalPolicy::new([10, 16]))
            .filter_policy(FilterPolicy::new([
                filter(BloomConstructionPolicy::FalsePositiveRate(L0_FALSE_POSITIVE_RATE)),
                filter(BloomConstructionPolicy::BitsPerKey(FILTER_BITS_PER_KEY)),
            ]))
            // The cache has more shards the more processors there are, and refuses a block that nearly fills one. So
            // indexes and filters are partitioned into small blocks. Whole ones, of L0 and of earlier releases, bypass it.
            .index_block_partitioning_policy(PinningPolicy::new([false, true]))
            .filter_block_partitioning_policy(PinningPolicy::new([false, true]))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .with_kv_separation(Some(large_values))
            .with_compaction_filter_factory(Some(Arc::new(ThrottleFilters { throttle, tree: path.clone() })));
        manifest::make_durable(&path)?;
        manifest::check(&path)?;
        // Without this folder lsm-tree overlooks that its blob files are missing, and panics when it reads one.
        std::fs::create_dir_all(path.join(BLOBS_FOLDER))?;
        let tree = config.open().map_err(io_error)?;
        seqnos.fetch_max(tree.get_highest_seqno().map_or(1, |highest| highest + 1));
        let views = Views { visible_below: seqnos.get(), open: BTreeMap::new() };
        Ok(Self { tree, _lock: lock, seqnos, views: Arc::new(Mutex::new(views)), skip_time: Arc::default() })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.tree_config().path
    }

    /// The sequence number for the next commit.
    pub(crate) fn next_seqno(&self) -> SeqNo {
        self.seqnos.next()
    }

    /// Must be called while nothing is being committed: from then on views see everything that was.
    pub(crate) fn publish(&self) {
        let mut views = self.views.lock();
        debug_assert!(views.visible_below <= self.seqnos.get(), "visible commits must stay visible");
        views.visible_below = self.seqnos.get();
    }

    pub(crate) fn view(&self) -> PinnedSeqNo {
        let mut views = self.views.lock();
        let number = views.visible_below;
        *views.open.entry(number).or_default() += 1;
        PinnedSeqNo { number, views: self.views.clone() }
    }

    /// No view can see what was replaced before this sequence number.
    pub(crate) fn gc_watermark(&self) -> SeqNo {
        let views = self.views.lock();
        views.open.first_key_value().map_or(views.visible_below, |(oldest, _)| *oldest)
    }

    /// Drops replaced tables and memtables that no view needs. lsm-tree does so only when it changes the
    /// manifest.
    pub(crate) fn release_old_versions(&self) {
        let gc_watermark = self.gc_watermark();
        if let Err(error) = self.get_version_history_lock().maintenance(self.path(), gc_watermark) {
            tracing::warn!(%error, "the state database cannot delete an old manifest; the next start will");
        }
    }

    /// The latest value of a key that is in no memtable.
    pub(crate) fn get_from_tables(&self, key: &[u8], hash: KeyHash) -> lsm_tree::Result<Option<UserValue>> {
        let version = self.current_version();
        // Newest first.
        let runs = version.iter_levels().flat_map(|level| level.iter());
        for table in runs.filter_map(|run| run.get_for_key(key)) {
            let Some(row) = table.get(key, SeqNo::MAX, hash.0)? else { continue };
            return match row.key.value_type {
                ValueType::Value => Ok(Some(row.value)),
                ValueType::Tombstone => Ok(None),
                // Only lsm-tree can read a blob.
                _ => self.tree.get(key, SeqNo::MAX),
            };
        }
        Ok(None)
    }

    pub(crate) fn file_of_table(&self, table: TableId) -> PathBuf {
        self.path().join(TABLES_FOLDER).join(table.to_string())
    }

    /// The files that the tree consists of now.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let version = self.current_version();
        let tables = version.iter_tables().map(|table| self.file_of_table(table.id()));
        tables.chain(version.blob_files.iter().map(|values| values.path().to_owned())).collect()
    }
}

impl Deref for StateTree {
    type Target = AnyTree;

    fn deref(&self) -> &AnyTree {
        &self.tree
    }
}

/// Converts an error of lsm-tree, keeping the kind of an I/O error.
pub(crate) fn io_error(error: lsm_tree::Error) -> io::Error {
    match error {
        lsm_tree::Error::Io(error) => error,
        error => io::Error::other(error),
    }
}

/// Waits a moment in case another holder is about to release the lock.
fn lock(directory: &Path) -> io::Result<File> {
    let file = File::create(directory.join(LOCK_FILE))?;
    let mut waits = 0..LOCK_WAITS;
    loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if waits.next().is_some() => std::thread::sleep(LOCK_WAIT),
            locked => return Ok(locked.map(|()| file)?),
        }
    }
}

/// The sequence number of a view. Whatever is visible at it is kept.
pub(crate) struct PinnedSeqNo {
    number: SeqNo,
    views: Arc<Mutex<Views>>,
}

impl PinnedSeqNo {
    pub(crate) fn get(&self) -> SeqNo {
        self.number
    }
}

impl Drop for PinnedSeqNo {
    fn drop(&mut self) {
        let mut views = self.views.lock();
        if let Some(count) = views.open.get_mut(&self.number) {
            *count -= 1;
            if *count == 0 {
                views.open.remove(&self.number);
            }
        }
    }
}
