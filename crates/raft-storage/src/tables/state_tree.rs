//! The tree of tables (lsm-tree) that is the state database, and the numbers that distinguish old from new.
//!
//! Every commit has a number, and so has every change of the tree's tables. A reader at some number sees the
//! commits below it, in the tables of that time and the memory beside them. So nothing that the oldest view
//! needs may be removed.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lsm_tree::config::{BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, RestartIntervalPolicy};
use lsm_tree::file::TABLES_FOLDER;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Config, DescriptorTable, KvSeparationOptions, SeqNo, SequenceNumberCounter,
    TableId,
};
use parking_lot::Mutex;

use super::compaction_pace::{CompactionPace, PacedFilters};
use super::table_list;
use crate::state::state_layout::io_error;

const TREE_FOLDER: &str = "tree";
/// The name that it has had in all versions.
const LOCK_FILE: &str = "lock";
const LOCK_WAITS: usize = 30;
const LOCK_WAIT: Duration = Duration::from_millis(10);
/// Values of at least this size are stored outside the tables, where merges do not rewrite them: with values
/// of 64 KiB, three brokers took 839 writes/s instead of 613, and fell silent for 0.1 s instead of 0.7 s.
pub(crate) const BLOB_BYTES_MIN: u32 = 2 * 1024;
/// Files that stay open for reading.
const OPEN_FILES_MAX: usize = 900;
/// For the newest tables, which every read looks through: the share of lookups in which their filters report
/// a key that is not there.
const NEW_TABLES_ERRORS: f32 = 0.0001;
/// For all other tables: bits per key in their filters.
const OLD_TABLES_BITS: f32 = 10.0;

pub(crate) struct StateTree {
    tree: AnyTree,
    /// Held for as long as somebody has the tree.
    _lock: File,
    numbers: SequenceNumberCounter,
    views: Arc<Mutex<Views>>,
}

struct Views {
    /// All commits below this number are there, complete.
    whole_below: SeqNo,
    /// Number of open views at each number.
    open: BTreeMap<SeqNo, usize>,
}

impl StateTree {
    /// Opens or creates the tree in `directory`. Files of large values have `file_bytes`.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if somebody else has it open.
    pub(crate) fn open(
        directory: &Path,
        cache_bytes: u64,
        file_bytes: u64,
        pace: CompactionPace,
    ) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let lock = lock(directory)?;
        let numbers = SequenceNumberCounter::default();
        // lsm-tree would decide what is visible whenever it changes its tables, even in the middle of a
        // commit.
        let unused = SequenceNumberCounter::default();
        let large_values =
            KvSeparationOptions::default().separation_threshold(BLOB_BYTES_MIN).file_target_size(file_bytes);
        let filter = |policy| FilterPolicyEntry::Bloom(policy);
        let path = directory.join(TREE_FOLDER);
        let config = Config::new(&path, numbers.clone(), unused)
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes)))
            .use_descriptor_table(Some(Arc::new(DescriptorTable::new(OPEN_FILES_MAX))))
            .data_block_restart_interval_policy(RestartIntervalPolicy::new([10, 16]))
            .filter_policy(FilterPolicy::new([
                filter(BloomConstructionPolicy::FalsePositiveRate(NEW_TABLES_ERRORS)),
                filter(BloomConstructionPolicy::BitsPerKey(OLD_TABLES_BITS)),
            ]))
            .with_kv_separation(Some(large_values))
            .with_compaction_filter_factory(Some(Arc::new(PacedFilters { pace, tree: path.clone() })));
        table_list::make_durable(&path)?;
        table_list::check(&path)?;
        let tree = config.open().map_err(io_error)?;
        numbers.fetch_max(tree.get_highest_seqno().map_or(1, |highest| highest + 1));
        let views = Views { whole_below: numbers.get(), open: BTreeMap::new() };
        Ok(Self { tree, _lock: lock, numbers, views: Arc::new(Mutex::new(views)) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.tree_config().path
    }

    /// Number for the next commit.
    pub(crate) fn next_number(&self) -> SeqNo {
        self.numbers.next()
    }

    /// Must be called while nothing is being committed: from then on views see everything that was.
    pub(crate) fn show_all(&self) {
        self.views.lock().whole_below = self.numbers.get();
    }

    pub(crate) fn view(&self) -> ViewNumber {
        let mut views = self.views.lock();
        let number = views.whole_below;
        *views.open.entry(number).or_default() += 1;
        ViewNumber { number, views: self.views.clone() }
    }

    /// Nobody can see what was replaced before this number.
    pub(crate) fn keeps_from(&self) -> SeqNo {
        let views = self.views.lock();
        views.open.first_key_value().map_or(views.whole_below, |(oldest, _)| *oldest)
    }

    /// Lets go of replaced tables and memtables that no view needs. lsm-tree does so only when it changes
    /// others.
    pub(crate) fn forget_replaced(&self) {
        let keeps_from = self.keeps_from();
        if let Err(error) = self.get_version_history_lock().maintenance(self.path(), keeps_from) {
            tracing::warn!(%error, "the state database cannot delete a list of tables that it had; the next start will");
        }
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

/// Waits a moment in case another holder is about to let go.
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

/// The number of a view: whatever is visible at it is kept.
pub(crate) struct ViewNumber {
    number: SeqNo,
    views: Arc<Mutex<Views>>,
}

impl ViewNumber {
    pub(crate) fn get(&self) -> SeqNo {
        self.number
    }
}

impl Drop for ViewNumber {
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
