//! Options of the state machines and of the database below them.

use std::time::Duration;

/// Sizes of the state database. The defaults suit several brokers on one small machine.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// For the blocks of tables, and for the rows that clients have read.
    pub cache_bytes: u64,
    /// Memory for the latest writes, before they become a table; up to four times that while writing tables
    /// lags, and more if the disk has no space for them, or for compacting them.
    pub memtable_bytes: u64,
    /// How long a caller that [makes the state durable](crate::StateStore::persist) waits for a memtable to
    /// fill up, since it then becomes a table anyway. Under full load it takes a second or two to fill one.
    /// The wait is longer while compaction lags.
    pub persist_delay_max: Duration,
    /// With less free disk space, the broker accepts only deletes, and their space is reclaimed at once,
    /// whatever that costs.
    pub free_bytes_min: u64,
    /// Changes that a partition keeps for watchers; the oldest go first.
    pub changes_retained_max: u64,
    /// Bytes of changes that a partition keeps for watchers.
    pub changes_retained_bytes_max: u64,
    /// The names of this broker's exporters. The two limits above spare what any of them has yet to export.
    pub exporters: Vec<String>,
    /// Memory for the versions of records, over all partitions.
    pub version_cache_bytes_max: usize,
}

impl StoreOptions {
    pub(crate) fn row_cache_bytes(&self) -> u64 {
        self.cache_bytes / 4
    }

    pub(crate) fn block_cache_bytes(&self) -> u64 {
        self.cache_bytes - self.row_cache_bytes()
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 * 1024 * 1024,
            memtable_bytes: 32 * 1024 * 1024,
            persist_delay_max: Duration::from_secs(2),
            free_bytes_min: 0,
            changes_retained_max: 100_000,
            changes_retained_bytes_max: 64 * 1024 * 1024,
            exporters: Vec::new(),
            version_cache_bytes_max: 16 * 1024 * 1024,
        }
    }
}
