//! Bookkeeping of the entries kept in memory: first in, first out, within a byte budget over all groups.
//!
//! The payloads themselves sit in the groups' indexes. An entry is never evicted before it is durable: until
//! then memory is the only place to read it from.
//!
//! Most entries are read within milliseconds, to be sent and applied, and never again. Keeping them longer
//! only moves new entries to memory that is not in the CPU cache. So the budget is small until a reader
//! misses. It then jumps to the limit, and decays slowly.

use std::collections::VecDeque;

use super::group_index::Location;
use crate::type_config::GroupId;

/// Memory charged for an entry besides its payload, whether that is still cached or not: this bounds the
/// queue.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// The budget while no reader misses anything, if as much is allowed.
const BUDGET_BYTES_BASE: u64 = 4 << 20;
/// The budget shrinks by one byte for this many that are added.
const DECAY_DIVISOR: u64 = 8;

/// An entry that was put in the cache and may have left it since.
#[derive(Debug)]
pub struct CachedEntry {
    pub group: GroupId,
    pub index: u64,
    pub location: Location,
    /// Number of the batch that makes the entry durable.
    pub batch: u64,
}

/// See the module.
#[derive(Debug)]
pub struct EntryCache {
    queue: VecDeque<CachedEntry>,
    /// Old entries that were written again. They stay only until that is durable.
    moved: VecDeque<CachedEntry>,
    payload_bytes: u64,
    budget_bytes: u64,
    bytes_max: u64,
}

impl EntryCache {
    /// An empty cache whose budget never exceeds `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            queue: Default::default(),
            moved: Default::default(),
            payload_bytes: 0,
            budget_bytes: BUDGET_BYTES_BASE.min(bytes_max),
            bytes_max,
        }
    }

    /// Notes that a new entry's payload is now kept.
    pub fn added(&mut self, entry: CachedEntry) {
        let bytes = entry.location.payload_bytes();
        let less = self.budget_bytes.saturating_sub((bytes + ENTRY_OVERHEAD_BYTES) / DECAY_DIVISOR);
        self.budget_bytes = less.max(BUDGET_BYTES_BASE.min(self.bytes_max));
        self.payload_bytes += bytes;
        self.queue.push_back(entry);
    }

    /// Notes that a rewritten entry's payload is kept until its new location is durable.
    pub fn moved(&mut self, entry: CachedEntry) {
        self.payload_bytes += entry.location.payload_bytes();
        self.moved.push_back(entry);
    }

    /// Notes that the payload at this location is no longer kept.
    pub fn removed(&mut self, location: &Location) {
        self.payload_bytes = self.payload_bytes.saturating_sub(location.payload_bytes());
    }

    /// Notes that a reader had to go to a segment.
    pub fn missed(&mut self) {
        self.budget_bytes = self.bytes_max;
    }

    /// The next durable entry to evict: one that was moved, or the oldest while the cache is over its budget.
    pub fn next_to_evict(&mut self, durable_batch: u64) -> Option<CachedEntry> {
        let charged = self.payload_bytes + self.queue.len() as u64 * ENTRY_OVERHEAD_BYTES;
        let is_due = |queue: &VecDeque<CachedEntry>| queue.front().is_some_and(|e| e.batch <= durable_batch);
        if is_due(&self.moved) {
            self.moved.pop_front()
        } else if charged > self.budget_bytes && is_due(&self.queue) {
            self.queue.pop_front()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::frame::HEADER_BYTES;

    const MIB: u64 = 1 << 20;

    /// An entry that is charged one MiB.
    fn entry(batch: u64) -> CachedEntry {
        let bytes = (MIB - ENTRY_OVERHEAD_BYTES) as u32 + HEADER_BYTES as u32;
        CachedEntry { group: 1, index: batch, location: Location { segment: 1, offset: 0, bytes }, batch }
    }

    /// Adds this many durable entries, and returns how many are kept then.
    fn kept_after(cache: &mut EntryCache, entries: u64) -> usize {
        for _ in 0..entries {
            cache.added(entry(0));
            while let Some(evicted) = cache.next_to_evict(0) {
                cache.removed(&evicted.location);
            }
        }
        cache.queue.len()
    }

    #[test]
    fn budget_grows_after_a_miss_and_decays() {
        let mut cache = EntryCache::new(64 * MIB);
        assert_eq!(kept_after(&mut cache, 100), 4);
        cache.missed();
        assert_eq!(kept_after(&mut cache, 64), 56);
        assert_eq!(kept_after(&mut cache, 500), 4);
    }

    #[test]
    fn never_exceeds_its_limit() {
        let mut cache = EntryCache::new(2 * MIB);
        assert_eq!(kept_after(&mut cache, 10), 2);
        cache.missed();
        assert_eq!(kept_after(&mut cache, 10), 2);
    }

    #[test]
    fn moved_entries_are_evicted_first_once_durable() {
        let mut cache = EntryCache::new(64 * MIB);
        cache.added(entry(1));
        cache.moved(entry(2));
        assert!(cache.next_to_evict(1).is_none());
        assert_eq!(cache.next_to_evict(2).map(|evicted| evicted.index), Some(2));
        assert!(cache.next_to_evict(2).is_none());
    }
}
