//! A set of keys of any size in bounded memory: their sorted 128-bit hashes, in a temporary file if they are many.

use std::cmp::Ordering;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};

use evenkeel_admin::import::external_sort::Sorter;
use tempfile::SpooledTempFile;
use xxhash_rust::xxh3::xxh3_128;

use crate::error::Error;
use crate::latest::no_space;

const HASH_BYTES: usize = size_of::<u128>();
const MEMORY_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct KeySetBuilder(Sorter);

impl KeySetBuilder {
    pub fn insert(&mut self, key: &[u8]) -> Result<(), Error> {
        self.0.push(xxh3_128(key)).map_err(no_space)
    }

    pub fn finish(self) -> Result<KeySet, Error> {
        let write = || -> io::Result<KeySet> {
            let (mut sorted, mut count) = (self.0.finish()?, 0);
            let mut hashes = BufWriter::new(SpooledTempFile::new(MEMORY_BYTES_MAX));
            while let Some(hash) = sorted.pop()? {
                hashes.write_all(&hash.to_ne_bytes())?;
                count += 1;
            }
            Ok(KeySet { hashes: hashes.into_inner()?, count })
        };
        write().map_err(no_space)
    }
}

pub struct KeySet {
    /// `count` of them, ascending.
    hashes: SpooledTempFile,
    count: u64,
}

impl KeySet {
    pub fn contains(&mut self, key: &[u8]) -> io::Result<bool> {
        let (wanted, mut low, mut high) = (xxh3_128(key), 0_u64, self.count);
        while low < high {
            let (middle, mut hash) = (low.midpoint(high), [0; HASH_BYTES]);
            self.hashes.seek(SeekFrom::Start(middle * HASH_BYTES as u64))?;
            self.hashes.read_exact(&mut hash)?;
            match u128::from_ne_bytes(hash).cmp(&wanted) {
                Ordering::Equal => return Ok(true),
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_in_memory_and_on_disk() {
        for count in [0_u32, 1, 70_000] {
            let mut even = KeySetBuilder::default();
            (0..count).for_each(|number| even.insert(&(2 * number).to_be_bytes()).unwrap());
            let mut even = even.finish().unwrap();
            assert_eq!(even.hashes.is_rolled(), count > 1);
            for number in 0..1_000_u32 {
                assert_eq!(
                    even.contains(&number.to_be_bytes()).unwrap(),
                    number % 2 == 0 && number < 2 * count
                );
            }
        }
    }
}
