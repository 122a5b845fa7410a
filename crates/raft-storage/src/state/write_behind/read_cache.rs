//! Rows that clients have read from the database. lsm-tree cannot tell whether a read would wait for a disk or a lock,
//! so without this cache each of them would have to change threads.

use foldhash::fast::RandomState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use crate::lsm::database::{UserKey, UserValue};

/// A larger value takes longer to send than to fetch from another thread.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Approximate memory of a row besides its bytes: its slot, its index and its trace after an eviction.
const ROW_BYTES: u64 = 256;
/// The index of a shard grows in one step, for which all readers and writers wait.
const SHARDS: usize = 32;

#[derive(Clone)]
struct ByBytes;

impl Weighter<UserKey, Option<UserValue>> for ByBytes {
    fn weight(&self, key: &UserKey, value: &Option<UserValue>) -> u64 {
        ROW_BYTES + (key.len() + value.as_ref().map_or(0, |value| value.len())) as u64
    }
}

/// `None` stands for a key that the database lacks.
pub struct ReadCache {
    rows: Cache<UserKey, Option<UserValue>, ByBytes, RandomState>,
    /// Spares commits the lookups while nothing is read.
    is_used: bool,
}

impl ReadCache {
    pub fn new(bytes_max: u64) -> Self {
        let rows_max = (bytes_max / (2 * ROW_BYTES)) as usize;
        let mut options = OptionsBuilder::new();
        options.shards(SHARDS).estimated_items_capacity(rows_max).weight_capacity(bytes_max);
        let options = options.build().expect("both capacities are set");
        let rows = Cache::with_options(options, ByBytes, RandomState::default(), DefaultLifecycle::default());
        Self { rows, is_used: false }
    }

    pub fn get(&self, key: &[u8]) -> Option<Option<UserValue>> {
        self.is_used.then(|| self.rows.get(key))?
    }

    pub fn insert(&mut self, key: &[u8], value: Option<&[u8]>) {
        if value.is_none_or(|value| value.len() <= VALUE_BYTES_MAX) {
            self.is_used = true;
            // Copied, because a value from a table shares the memory of its whole block.
            self.rows.insert(key.into(), value.map(UserValue::from));
        }
    }

    pub fn remove(&self, key: &[u8]) {
        if self.is_used {
            self.rows.remove(key);
        }
    }
}
