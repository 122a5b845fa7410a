//! Finds the last line of each key in a chain of files. Memory grows by one bit a line.
//!
//! The lines of keys that have changed are sorted on disk, by a hash of their key and their partition. A new rule of
//! co-location moves keys, and a watch does not order two partitions, so each partition's history stands alone.

use std::io;
use std::sync::Arc;

use evenkeel_admin::import::external_sort::Sorter;
use evenkeel_admin::import::item::{Item, Place};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::error::Error;
use crate::format::Line;

/// A line's index takes the low bits of a sorted number. That leaves 88 bits for the hash, so the odds that any
/// two of a billion keys collide are 2 in a billion.
const INDEX_MASK: u128 = (1 << 40) - 1;
/// 2 MiB.
const FILTER_BITS: u64 = 1 << 24;

#[derive(Default)]
struct Bits(Vec<u64>);

impl Bits {
    fn set(&mut self, index: u64) {
        let word = (index / 64) as usize;
        if word >= self.0.len() {
            self.0.resize(word + 1, 0);
        }
        self.0[word] |= 1 << (index % 64);
    }

    fn has(&self, index: u64) -> bool {
        self.0.get((index / 64) as usize).is_some_and(|word| word & (1 << (index % 64)) != 0)
    }
}

/// A Bloom filter of the keys that have changes. Other keys have one line, so a backup with few changes needs no
/// temporary file.
#[derive(Default)]
pub struct ChangedKeys(Bits);

impl ChangedKeys {
    fn may_have(&self, key: &[u8]) -> bool {
        self.0.has(xxh3_64(key) % FILTER_BITS)
    }
}

impl<'a> Extend<&'a [u8]> for ChangedKeys {
    fn extend<T: IntoIterator<Item = &'a [u8]>>(&mut self, keys: T) {
        keys.into_iter().for_each(|key| self.0.set(xxh3_64(key) % FILTER_BITS));
    }
}

/// Which of a sequence of lines are records at its end.
pub struct Latest {
    /// Deletes, and lines that a later one replaces.
    obsolete: Arc<Bits>,
    count: u64,
}

impl Latest {
    /// Reads all of `lines`.
    ///
    /// # Errors
    /// The first of `lines`, or if the temporary folder is full.
    pub fn find(
        lines: impl Iterator<Item = Result<Line, Error>>,
        changed: &ChangedKeys,
    ) -> Result<Self, Error> {
        let (mut obsolete, mut keys, mut total) = (Bits::default(), Sorter::default(), 0_u64);
        for line in lines {
            let line = line?;
            if line.value.is_none() {
                obsolete.set(total);
            }
            if changed.may_have(&line.key) {
                // Not as a seed: short keys that differ as their seeds do would collide.
                let hash = xxh3_128(&[&line.partition.to_le_bytes()[..], &line.key].concat());
                keys.push((hash & !INDEX_MASK) | u128::from(total)).map_err(no_space)?;
            }
            total += 1;
        }
        let mut keys = keys.finish().map_err(no_space)?;
        while let Some(entry) = keys.pop().map_err(no_space)? {
            if keys.peek().is_some_and(|next| next | INDEX_MASK == entry | INDEX_MASK) {
                obsolete.set((entry & INDEX_MASK) as u64);
            }
        }
        let count = total - obsolete.0.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
        Ok(Self { obsolete: Arc::new(obsolete), count })
    }

    /// How many records there are.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The records, from the same lines once more.
    pub fn records<I: Iterator<Item = Result<Line, Error>>>(
        &self,
        lines: I,
    ) -> impl Iterator<Item = Result<Item, Error>> + use<I> {
        let obsolete = Arc::clone(&self.obsolete);
        (0..).zip(lines).filter_map(move |(index, line)| match line {
            Ok(_) if obsolete.has(index) => None,
            Ok(Line { number, key, value, ttl_ms, .. }) => {
                Some(Ok(Item { place: Place::line(number), key, value: value?, ttl_ms }))
            }
            Err(error) => Some(Err(error)),
        })
    }
}

pub(crate) fn no_space(error: io::Error) -> Error {
    let folder = std::env::temp_dir();
    Error::Directory(format!(
        "cannot sort keys in {}: {error}; set TMPDIR to another folder",
        folder.display()
    ))
}
