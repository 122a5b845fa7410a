//! The commits that are held in memory. Pure.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};

use super::overlay::Above;
use super::read_cache::ReadCache;
use crate::lsm::database::{Rows, UserKey, UserValue};

/// Bytes that accumulate before a flush. As much again may accumulate during the flush; then commits wait.
pub const FLUSH_BYTES: usize = 8 << 20;
/// The most rows that are moved for a view while everybody waits: a fraction of a millisecond.
const MOVED_ROWS_MAX: usize = 4_096;
/// Approximate memory of a row besides its bytes.
pub const ROW_BYTES: usize = 96;

pub type Map = HashMap<UserKey, Option<UserValue>, foldhash::fast::RandomState>;

pub struct Pending {
    pub active: Map,
    /// Bytes of everything that is to be flushed.
    pub active_bytes: usize,
    /// To be flushed as well, and shared with views. The newest is last.
    pub frozen: Vec<Arc<Map>>,
    /// The newest is last.
    pub flushing: Vec<Arc<Map>>,
    /// Already in the database; kept because what was written last is what is read next. Covers several
    /// flushes as long as they are small.
    pub flushed: Option<Arc<Map>>,
    flushed_bytes: usize,
    /// As the database has them. A commit removes its keys.
    read: ReadCache,
    /// Rises whenever the database may have changed without a trace in the maps above.
    epoch: u64,
    /// What views lay over the database, for as long as one of them exists and nothing else is committed.
    pub above: Weak<Above>,
    /// Set after a failed flush, when nothing can be relied on any more: (kind, text), since `io::Error`
    /// cannot be cloned.
    pub failure: Option<(io::ErrorKind, String)>,
    pub closing: bool,
}

/// When a key was missing from memory.
pub struct Miss {
    epoch: u64,
}

impl Pending {
    pub fn new(read: ReadCache) -> Self {
        Self {
            active: Map::default(),
            active_bytes: 0,
            frozen: Vec::new(),
            flushing: Vec::new(),
            flushed: None,
            flushed_bytes: 0,
            read,
            epoch: 0,
            above: Weak::new(),
            failure: None,
            closing: false,
        }
    }

    /// Whether commits have to wait. While nothing is being flushed, the limit is higher: the flusher may
    /// take a moment to begin.
    pub fn is_full(&self) -> bool {
        self.active_bytes >= self.bytes_max()
    }

    /// Whether bulk commits have to wait. They still fill enough to begin a flush.
    pub fn is_full_for_bulk(&self) -> bool {
        self.active_bytes >= self.bytes_max() - FLUSH_BYTES / 2
    }

    fn bytes_max(&self) -> usize {
        FLUSH_BYTES + if self.flushing.is_empty() { FLUSH_BYTES / 2 } else { 0 }
    }

    pub fn check(&self) -> io::Result<()> {
        match &self.failure {
            None => Ok(()),
            Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
        }
    }

    pub fn insert(&mut self, rows: Rows) {
        self.above = Weak::new();
        for (key, value) in rows.0 {
            self.read.remove(&key);
            self.active_bytes += key.len() + bytes_beside_key(&value);
            if let Some(replaced) = self.active.insert(key, value) {
                self.active_bytes = self.active_bytes.saturating_sub(bytes_beside_key(&replaced));
            }
        }
    }

    /// The row, or `None` for a key that has none. Fails if only the database knows.
    pub fn get(&self, key: &[u8]) -> Result<Option<UserValue>, Miss> {
        self.read.get(key).or_else(|| self.committed(key)).ok_or(Miss { epoch: self.epoch })
    }

    /// Caches what the database has returned after a miss, unless the key may have been committed since.
    pub fn cache(&mut self, miss: &Miss, key: &[u8], value: Option<&[u8]>) {
        if miss.epoch == self.epoch && self.committed(key).is_none() {
            self.read.insert(key, value);
        }
    }

    /// For a change of the database that is no commit. Returns the old cache, to be freed outside the lock.
    pub fn replace_cache(&mut self, empty: ReadCache) -> ReadCache {
        self.epoch += 1;
        std::mem::replace(&mut self.read, empty)
    }

    fn committed(&self, key: &[u8]) -> Option<Option<UserValue>> {
        let held = self.flushed.iter().chain(&self.flushing).chain(&self.frozen).rev();
        std::iter::once(&self.active).chain(held.map(|map| &**map)).find_map(|map| map.get(key).cloned())
    }

    pub fn is_flushed(&self) -> bool {
        self.active.is_empty() && self.frozen.is_empty()
    }

    /// Shields what is there from later commits. Small maps are joined into one, since a get looks through
    /// all.
    pub fn freeze(&mut self) {
        if self.active.is_empty() {
            return;
        }
        let mut newest = Arc::new(std::mem::take(&mut self.active));
        if let Some(older) = self.frozen.pop_if(|older| older.len() + newest.len() <= MOVED_ROWS_MAX) {
            let replaced: usize = newest.keys().filter_map(|key| older.get(key)).map(bytes_beside_key).sum();
            self.active_bytes = self.active_bytes.saturating_sub(replaced);
            newest = joined(older, &newest);
        }
        self.frozen.push(newest);
    }

    /// Takes out what was flushed before these additional bytes, and returns whether it may stay in memory
    /// next to them.
    pub fn take_flushed(&mut self, more_bytes: usize) -> (Option<Arc<Map>>, bool) {
        self.epoch += 1;
        let bytes = self.flushed_bytes + more_bytes;
        let may_stay = bytes <= FLUSH_BYTES;
        self.flushed_bytes = if may_stay { bytes } else { more_bytes };
        (self.flushed.take(), may_stay)
    }
}

fn bytes_beside_key(value: &Option<UserValue>) -> usize {
    ROW_BYTES + value.as_ref().map_or(0, |value| value.len())
}

pub fn joined(older: Arc<Map>, newer: &Map) -> Arc<Map> {
    let mut all = Arc::unwrap_or_clone(older);
    all.extend(newer.iter().map(|(key, value)| (key.clone(), value.clone())));
    Arc::new(all)
}
