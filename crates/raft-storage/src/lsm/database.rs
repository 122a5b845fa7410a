//! What the state store needs from its database: an ordered map of bytes.
//!
//! The store works through [`StateDatabase`], so the same code runs on disk
//! ([`TreeDatabase`](super::tree_database::TreeDatabase)) and in a simulation (`testing::SimulatedState`).
//! One suite of tests runs against both.
//!
//! Both guarantee that a view has everything that was committed when it was made and nothing later, and that
//! a crash leaves a prefix of the commits that includes all persisted ones.

use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

pub(crate) use lsm_tree::{UserKey, UserValue};

/// Rows in key order.
pub(crate) type RowIter = Box<dyn Iterator<Item = io::Result<(UserKey, UserValue)>> + Send>;
/// Keys in order.
pub(crate) type KeyIter = Box<dyn Iterator<Item = io::Result<UserKey>> + Send>;

/// Rows to write (`Some`) or to remove (`None`), in order.
#[derive(Default)]
pub(crate) struct Rows(pub Vec<(UserKey, Option<UserValue>)>);

impl Rows {
    pub(crate) fn insert(&mut self, key: impl Into<UserKey>, value: impl Into<UserValue>) {
        self.0.push((key.into(), Some(value.into())));
    }

    pub(crate) fn remove(&mut self, key: impl Into<UserKey>) {
        self.0.push((key.into(), None));
    }
}

/// The database as it was when the view was made.
///
/// Iterators over rows stay readable when the view is dropped, and hold less of the database than the view
/// does: nothing that is written later.
pub(crate) trait StateView: Send + Sync {
    fn range(&self, from: &[u8], to: &[u8]) -> RowIter;
    /// One row.
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.range(key, &[key, &[0]].concat()).next().map(|row| row.map(|(_, value)| value)).transpose()
    }
    /// The keys of these rows, for callers that remove them: blobs are not read, so this costs little and
    /// finds no damage in them.
    fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
        Box::new(self.range(from, to).map(|row| row.map(|(key, _)| key)))
    }
}

/// What the state database holds on disk, and how far its compaction lags.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Backlog {
    pub l0_tables: usize,
    /// Bytes of the tables above the last level, all of which compactions will rewrite.
    pub uncompacted_bytes: u64,
    /// Bytes of all tables and blob files.
    pub disk_bytes: u64,
    /// From 0, while compaction keeps up, to 1, at which commits stall.
    pub pressure: f32,
    /// The same for flushes: 0 up to one memtable beside the active one.
    pub flush_pressure: f32,
}

/// Every method may block, and may be called from several threads at once.
pub(crate) trait StateDatabase: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>>;
    /// Like [`get`](Self::get), for a row that is likely to be read again before it is written.
    fn get_and_cache(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
        self.get(key)
    }
    /// Whether [`get`](Self::get) returns at once, from recent commits or reads.
    fn is_cached(&self, _key: &[u8]) -> bool {
        false
    }
    /// Whether there is memory for a small commit.
    fn has_memory(&self) -> bool {
        false
    }
    /// Like [`commit`](Self::commit), for a small commit when there [was memory](Self::has_memory): waits for
    /// nothing.
    fn commit_without_waiting(&self, rows: Rows) -> io::Result<()> {
        self.commit(rows, false)
    }
    /// Like [`commit`](Self::commit), for bulk work that no client waits for. It waits sooner, and so leaves
    /// memory to the others.
    fn commit_bulk(&self, rows: Rows) -> io::Result<()> {
        self.commit(rows, false)
    }
    /// Whether a commit would have to wait for the database to catch up.
    fn would_stall(&self) -> bool {
        false
    }
    /// Everything that was committed, and nothing of what is being committed.
    fn view(&self) -> io::Result<Box<dyn StateView>>;
    /// Everything that was committed up to some time ago, for callers that do not need the latest.
    fn earlier_view(&self) -> io::Result<Box<dyn StateView>> {
        self.view()
    }
    /// Writes all rows or none; with `sync`, durably, together with everything written before.
    fn commit(&self, rows: Rows, sync: bool) -> io::Result<()>;
    /// Makes everything that was written durable.
    fn persist(&self) -> io::Result<()> {
        self.persist_within(Duration::ZERO)
    }
    /// Like [`persist`](Self::persist), but may wait up to `delay_max` to share a table with later commits,
    /// and longer while compaction lags.
    fn persist_within(&self, delay_max: Duration) -> io::Result<()>;
    /// Fails if every commit would fail, now and later.
    fn check(&self) -> io::Result<()> {
        Ok(())
    }
    /// Fails if compaction has stopped, so that only a few more tables can be added.
    fn check_compactor(&self) -> io::Result<()> {
        Ok(())
    }
    /// Bytes of commits that a crash would lose.
    fn unsaved_bytes(&self) -> u64 {
        0
    }
    /// Disk space that compactions hold temporarily, and that counts as free.
    fn borrowed_bytes(&self) -> u64 {
        0
    }
    fn backlog(&self) -> Backlog {
        Backlog::default()
    }

    /// Says how many bytes the rows take that are still needed, so that the rest can be reclaimed. `None` while
    /// a replica is received or dropped, which counts as load.
    fn set_live_bytes(&self, _bytes: Option<u64>) {}

    /// Whether [`drop_tables`](Self::drop_tables) would drop any.
    fn can_drop_tables(&self, _keys: &Range<UserKey>) -> bool {
        false
    }
    /// Drops the tables that have only these keys, if it can. Other rows in the range stay, and older ones may
    /// reappear. This is no commit: a crash may keep it and lose earlier commits.
    ///
    /// Waits for the running compaction, or until `stop` is set.
    fn drop_tables(&self, _keys: Range<UserKey>, _stop: &AtomicBool) {}

    /// How long a simulation takes to drop a generation, which on a real disk may be minutes.
    fn cleanup_delay(&self) -> Duration {
        Duration::ZERO
    }
    /// From now on nothing waits. Whatever there is no space for fails.
    fn stop_waiting(&self) {}
}
