//! Hashes a partition's stored records as of one log index, a bounded amount at a time.
//!
//! The hash is the XXH3-64 of the records in key order. Each contributes the length of its key and the length
//! of the rest (little-endian u64s), then key, version, position and value. The generation is left out,
//! because it differs between replicas. Replicas of different releases compare the hash: it must not change.

use std::io;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::layout::{PartitionRow, Scope};
use super::renewals;
use super::store_inner::StoreInner;
use crate::lsm::database::{RowIter, StateView};
use crate::type_config::GroupId;

/// A step ends with the record that reaches this many bytes.
const STEP_BYTES: usize = 2 << 20;
/// Each record counts as this many more bytes, which bounds the number of small records in a step.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// Hashes one view of a partition. Until it is dropped, the files that it reads are not deleted.
pub struct RecordsHasher {
    /// `None` after a step that failed or was cancelled.
    scan: Option<Box<Scan>>,
    position: u64,
    records_total: u64,
    records_hashed: u64,
    store: Arc<StoreInner>,
}

struct Scan {
    records: std::iter::Fuse<RowIter>,
    hash: Xxh3,
    records_hashed: u64,
}

impl RecordsHasher {
    /// Does not keep the view, which would pin every memtable that is written while it hashes.
    pub(super) fn new(store: Arc<StoreInner>, view: &dyn StateView, partition: GroupId) -> io::Result<Self> {
        let row = PartitionRow::of_view(view, partition)?;
        let scope = Scope { partition, generation: row.generation };
        let records = renewals::whole_records(view, scope).fuse();
        let scan = Some(Box::new(Scan { records, hash: Xxh3::new(), records_hashed: 0 }));
        Ok(Self {
            scan,
            position: row.position(),
            records_total: row.records_count,
            records_hashed: 0,
            store,
        })
    }

    /// The log index as of which the records are hashed.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The number of records that the partition counted at that index.
    pub fn records_total(&self) -> u64 {
        self.records_total
    }

    /// The number of records hashed so far.
    pub fn records_hashed(&self) -> u64 {
        self.records_hashed
    }

    /// Hashes the next few MiB off the runtime. Returns the hash once all records are in it.
    ///
    /// # Errors
    /// If a record cannot be read, or an earlier step failed or was cancelled.
    pub async fn step(&mut self) -> io::Result<Option<u64>> {
        let interrupted = || io::Error::other("hashing the records was interrupted; start it again");
        let mut scan = self.scan.take().ok_or_else(interrupted)?;
        let (hash, scan) = self.store.blocking(move || Ok((scan.step()?, scan))).await?;
        self.records_hashed = scan.records_hashed;
        self.scan = Some(scan);
        Ok(hash)
    }
}

impl Scan {
    fn step(&mut self) -> io::Result<Option<u64>> {
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some((key, stored)) = self.records.next().transpose()? else {
                return Ok(Some(self.hash.digest()));
            };
            let key = &key[Scope::PREFIX_BYTES..];
            let lengths = [key.len(), stored.len()].map(|length| (length as u64).to_le_bytes());
            for part in [lengths.as_flattened(), key, &stored] {
                self.hash.update(part);
            }
            self.records_hashed += 1;
            bytes += RECORD_OVERHEAD_BYTES + key.len() + stored.len();
        }
        Ok(None)
    }
}
