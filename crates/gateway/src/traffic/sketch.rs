//! Finds the keys that have a fifth of a partition's requests, in fixed memory. Pure.
//!
//! It is the sketch of Misra and Gries, with 16 counters. A key that finds no counter takes 1 from each of them. So a count
//! is too low by at most a 17th of the requests, and that also holds after any number of merges (Agarwal et al.,
//! "Mergeable Summaries"). The sketch of Apache DataSketches needs four times the memory for that bound, and allocates
//! for each new key, which under an even load is each request.
//!
//! A summary has the text of a key only if the key may have a fifth of its requests. That loses no hot key: one that has a
//! fifth of the sum has a fifth of at least one part.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{KeyCount, PartitionRequests};
use xxhash_rust::xxh3::xxh3_64;

const COUNTERS: usize = 16;
/// A key is hot if it has one of so many requests.
const HOT_ONE_IN: u64 = 5;
/// Of a longer key, one more byte is kept, which shows that it is truncated.
pub(super) const KEY_BYTES_MAX: usize = 256;

/// The keys of one partition's requests.
#[derive(Default)]
pub(super) struct Sketch {
    requests: u64,
    /// How often 1 was taken from every counter.
    error: u64,
    /// A counter at 0 is free.
    counts: [u64; COUNTERS],
    hashes: [u64; COUNTERS],
    /// A counter's next key reuses the buffer.
    keys: [Vec<u8>; COUNTERS],
}

impl Sketch {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.requests += 1;
        let hash = xxh3_64(key);
        if let Some(own) = (0..COUNTERS).find(|&at| self.hashes[at] == hash && self.counts[at] > 0) {
            self.counts[own] += 1;
        } else if let Some(free) = self.counts.iter().position(|count| *count == 0) {
            self.counts[free] = 1;
            self.hashes[free] = hash;
            self.keys[free].clear();
            self.keys[free].extend_from_slice(&key[..key.len().min(KEY_BYTES_MAX + 1)]);
        } else {
            self.counts.iter_mut().for_each(|count| *count -= 1);
            self.error += 1;
        }
    }

    pub(super) fn summary(&self, partition_id: u32) -> PartitionRequests {
        let Self { requests, error, .. } = *self;
        let entry = |at: usize| {
            let is_hot = may_be_hot(self.counts[at], error, requests);
            let key = if is_hot { Bytes::copy_from_slice(&self.keys[at]) } else { Bytes::new() };
            KeyCount { hash: self.hashes[at], count: self.counts[at], key }
        };
        let keys = (0..COUNTERS).filter(|&at| self.counts[at] > 0).map(entry).collect();
        PartitionRequests { partition_id, requests, error, keys }
    }
}

/// Merges the summaries of each partition into one.
pub(super) fn merge<'a>(summaries: impl Iterator<Item = &'a PartitionRequests>) -> Vec<PartitionRequests> {
    let mut sums = BTreeMap::<u32, PartitionRequests>::new();
    for summary in summaries {
        let sum = sums.entry(summary.partition_id).or_default();
        sum.partition_id = summary.partition_id;
        sum.requests = sum.requests.saturating_add(summary.requests);
        sum.error = sum.error.saturating_add(summary.error);
        sum.keys.extend_from_slice(&summary.keys);
    }
    sums.into_values().map(reduce).collect()
}

/// Adds up the counts of each key, and then takes from all counts until they fit the counters.
fn reduce(
    PartitionRequests { partition_id, requests, error, mut keys }: PartitionRequests,
) -> PartitionRequests {
    // An entry with the key's text comes first, and so is the one that stays.
    keys.sort_unstable_by_key(|entry| (entry.hash, entry.key.is_empty()));
    keys.dedup_by(|later, first| {
        let is_same = later.hash == first.hash;
        if is_same {
            first.count = first.count.saturating_add(later.count);
        }
        is_same
    });
    keys.sort_by_key(|entry| Reverse(entry.count));
    let taken = keys.get(COUNTERS).map_or(0, |entry| entry.count);
    let error = error.saturating_add(taken);
    keys.retain(|entry| entry.count > taken);
    for entry in &mut keys {
        entry.count -= taken;
        if !may_be_hot(entry.count, error, requests) {
            entry.key = Bytes::new();
        }
    }
    PartitionRequests { partition_id, requests, error, keys }
}

fn may_be_hot(count: u64, error: u64, requests: u64) -> bool {
    count.saturating_add(error) >= requests.div_ceil(HOT_ONE_IN)
}

/// The most requests that the key with this hash may have had.
pub(super) fn requests_max(summary: &PartitionRequests, hash: u64) -> u64 {
    let count = summary.keys.iter().find(|entry| entry.hash == hash).map_or(0, |entry| entry.count);
    count.saturating_add(summary.error)
}
