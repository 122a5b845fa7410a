//! A Bloom filter of the keys in one memtable.
//!
//! Every write of a new key first looks for an earlier record. Searching a memtable's skip list in vain misses
//! the CPU cache at most of its steps, and the filter at most once: all bits of a key are in one word.
//! RocksDB calls this `memtable_whole_key_filtering`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lsm_tree::table::filter::standard_bloom::Builder;

/// Bytes of a memtable for each word of its filter. With rows of 300 bytes, one key in 200 passes falsely.
const BYTES_PER_WORD: u64 = 1024;
const BITS_PER_KEY: u32 = 4;

/// The hash of a key, which the filters of tables take too.
#[derive(Clone, Copy)]
pub(crate) struct KeyHash(pub(crate) u64);

impl KeyHash {
    pub(crate) fn of(key: &[u8]) -> Self {
        Self(Builder::get_hash(key))
    }

    fn bits(self) -> u64 {
        (0..BITS_PER_KEY).fold(0, |bits, number| bits | (1 << ((self.0 >> (6 * number)) & 63)))
    }
}

/// Orders nothing: a reader that must find a key has learnt of its commit through a lock.
pub(crate) struct KeyFilter(Box<[AtomicU64]>);

impl KeyFilter {
    /// For a memtable of this size. If it grows beyond that, more keys pass falsely.
    pub(crate) fn new(memtable_bytes: u64) -> Self {
        Self((0..=memtable_bytes / BYTES_PER_WORD).map(|_| AtomicU64::new(0)).collect())
    }

    pub(crate) fn insert(&self, hash: KeyHash) {
        self.word(hash).fetch_or(hash.bits(), Relaxed);
    }

    /// True for every key that was inserted, and for a few others.
    pub(crate) fn may_contain(&self, hash: KeyHash) -> bool {
        self.word(hash).load(Relaxed) & hash.bits() == hash.bits()
    }

    fn word(&self, hash: KeyHash) -> &AtomicU64 {
        &self.0[(hash.0 >> 32) as usize % self.0.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_all_inserted_keys_and_few_others() {
        const KEYS: u32 = 10_000;
        let filter = KeyFilter::new(300 * u64::from(KEYS));
        let hashes = |first: u32| (first..first + KEYS).map(|number| KeyHash::of(&number.to_be_bytes()));
        hashes(0).for_each(|hash| filter.insert(hash));
        assert!(hashes(0).all(|hash| filter.may_contain(hash)));
        let passed = hashes(KEYS).filter(|hash| filter.may_contain(*hash)).count();
        assert!(passed < 100, "{passed}");
    }
}
