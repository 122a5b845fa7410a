//! Reads what a parent hands to its child, one import at a time: first what it stores, then what changed meanwhile.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{Import, import};
use parking_lot::Mutex;

use super::layout::{Kind, PartitionRow, Scope, StoredRecord, row_key};
use super::partition_reader::PartitionReader;
use super::request_ids::RequestIds;
use super::split_delta::{Delta, ITEM_BYTES, Item, MovingKeys};
use super::{fences, renewals};

/// One call of [`PartitionReader::hidden_keys`] scans at most this many keys, and about this many bytes of keys.
const KEYS_MAX: usize = 4_096;
const KEYS_BYTES_MAX: usize = 256 << 10;

/// The progress of the scan of the stored state. It moves through the variants in order, and never back.
enum Section {
    Start,
    /// Reading the stored fences and request ids. The delta is held back meanwhile, because the child must receive
    /// request ids in log order.
    Items(Box<dyn Iterator<Item = io::Result<Item>> + Send>),
    /// Reading records in key order. All keys before `from` have been scanned.
    Records {
        from: Vec<u8>,
    },
    /// The scan is complete. Whatever the child still needs is in the delta.
    End,
}

/// Produces the imports of one attempt. The partition tracks its changes for as long as this value exists. Its
/// reads block on the disk.
pub struct SplitSource {
    reader: PartitionReader,
    /// The generation of the state when the copy began. If it changes, rows were replaced without passing through
    /// the delta, and reads fail.
    scope: Scope,
    moving: MovingKeys,
    delta: Arc<Mutex<Delta>>,
    section: Section,
}

impl PartitionReader {
    /// Starts tracking changes, and invalidates any earlier source.
    ///
    /// The delta may miss a batch that is being applied right now. Before the first read, the caller must therefore
    /// propose an entry and wait until it is applied.
    pub fn split_source(&self, moving: MovingKeys) -> SplitSource {
        let delta = Arc::new(Mutex::new(Delta::new(moving.clone())));
        *self.shared.delta.lock() = Arc::downgrade(&delta);
        SplitSource { reader: self.clone(), scope: self.live_scope(), moving, delta, section: Section::Start }
    }

    /// Returns a page of the keys after `after` that this partition stores but does not serve, because of a split.
    /// The second value is the `after` of the next page, or `None` at the end. Forces a flush, like [`Self::scan`].
    pub fn hidden_keys(&self, after: &[u8]) -> io::Result<(Vec<Bytes>, Option<Bytes>)> {
        let (view, scope, row) = self.view()?;
        let is_hidden = row.hidden_keys(scope.partition, &*view)?;
        let from = scope.key(Kind::Record, &[after, &[0]].concat());
        let (mut hidden, mut bytes) = (Vec::new(), 0);
        for (passed, key) in (1..).zip(view.keys(&from, &scope.end(Kind::Record))) {
            let key = Bytes::copy_from_slice(&key?[Scope::PREFIX_BYTES..]);
            hidden.extend(is_hidden(&key).then(|| key.clone()));
            bytes += key.len();
            if passed >= KEYS_MAX || bytes >= KEYS_BYTES_MAX {
                return Ok((hidden, Some(key)));
            }
        }
        Ok((hidden, None))
    }
}

impl SplitSource {
    /// Whether only changes are left.
    pub fn has_scanned(&self) -> bool {
        matches!(self.section, Section::End)
    }

    /// About how many bytes of changes [`Self::changes`] has to return. It stops growing at the seal.
    pub fn backlog_bytes(&self) -> usize {
        match self.section {
            Section::Start | Section::Items(_) => 0,
            Section::Records { .. } | Section::End => self.delta.lock().bytes(),
        }
    }

    /// The next part of the stored state. It ends with the row that reaches `bytes_max`, or earlier.
    pub fn scan(&mut self, bytes_max: usize) -> io::Result<Import> {
        let (mut import, mut bytes) = (Import::default(), 0);
        if let Section::Start = self.section {
            let (view, scope, _) = self.reader.view()?;
            let fences = view.range(&scope.prefix(Kind::Fence), &scope.end(Kind::Fence));
            let fences =
                fences.map(|row| row.and_then(|(key, token)| fences::of_row(&key, &token)).map(Item::fence));
            let requests = RequestIds::of_view(&*view, scope)?.into_iter().map(Item::request).map(Ok);
            self.section = Section::Items(Box::new(fences.chain(requests)));
        }
        while let Section::Items(items) = &mut self.section
            && bytes < bytes_max
        {
            match items.next() {
                Some(item) => bytes += item?.add_to(&mut import),
                None => self.section = Section::Records { from: Vec::new() },
            }
        }
        if let Section::Records { from } = &self.section {
            self.section = self.scan_records(from, bytes_max.saturating_sub(bytes), &mut import)?;
        }
        self.finish(import)
    }

    /// Reads one page of records. Each page takes a new view, so that it cannot overwrite a change that was already
    /// sent with an older row.
    fn scan_records(&self, from: &[u8], bytes_max: usize, import: &mut Import) -> io::Result<Section> {
        self.delta.lock().drop_keys_from(from);
        let (view, scope, _) = self.reader.view()?;
        let (mut taken, mut passed) = (0, 0);
        for row in view.range(&scope.key(Kind::Record, from), &scope.end(Kind::Record)) {
            let (key, stored) = row?;
            let key = &key[Scope::PREFIX_BYTES..];
            if self.moving.contains(key) {
                let record = renewals::record(scope, key, stored, |row| view.get(row))?;
                taken += add_record(import, Bytes::copy_from_slice(key), Some(record));
            } else {
                passed += ITEM_BYTES + key.len() + stored.len();
            }
            if taken >= bytes_max || passed >= 4 * bytes_max {
                return Ok(Section::Records { from: [key, &[0]].concat() });
            }
        }
        Ok(Section::End)
    }

    /// Removes changes from the backlog, and returns them as an import. `bytes_max` is as for [`Self::scan`].
    pub fn changes(&mut self, bytes_max: usize) -> io::Result<Import> {
        assert!(
            matches!(self.section, Section::Records { .. } | Section::End),
            "request ids go oldest first"
        );
        let (mut import, mut bytes) = (Import::default(), 0);
        let get = |row: &[u8]| self.reader.store.database.get(row);
        while bytes < bytes_max {
            let (item, key) = {
                let mut delta = self.delta.lock();
                (delta.pop_item(), delta.pop_key())
            };
            if item.is_none() && key.is_none() {
                break;
            }
            bytes += item.map_or(0, |item| item.add_to(&mut import));
            // Leave keys ahead of the scan to the scan. If one were sent now and then deleted, the child would keep it.
            let is_ahead =
                |key: &Bytes| matches!(&self.section, Section::Records { from } if key[..] >= from[..]);
            if let Some(key) = key.filter(|key| !is_ahead(key)) {
                let stored = get(&self.scope.key(Kind::Record, &key))?;
                let record =
                    stored.map(|stored| renewals::record(self.scope, &key, stored, get)).transpose()?;
                bytes += add_record(&mut import, key, record);
            }
        }
        self.finish(import)
    }

    /// Adds the clock and the last token, and checks that no change was missed.
    fn finish(&self, import: Import) -> io::Result<Import> {
        let (shared, partition) = (&self.reader.shared, self.scope.partition);
        let row = self.reader.store.database.get(&row_key(partition))?;
        let row = row.map_or(Ok(PartitionRow::empty(0)), |row| PartitionRow::parse(partition, &row))?;
        shared.incarnation.check(partition)?;
        if row.generation != self.scope.generation
            || !shared.delta.lock().ptr_eq(&Arc::downgrade(&self.delta))
        {
            return Err(io::Error::other("another leader has changed the partition during the copy"));
        }
        if self.delta.lock().has_overflowed() {
            return Err(io::Error::other("the partition changes faster than it can be copied"));
        }
        Ok(Import { clock_ms: row.clock_ms, last_token: row.last_token, ..import })
    }
}

/// Appends a record to `import`, or a delete if `record` is `None`. Returns its estimated size in bytes.
fn add_record(import: &mut Import, key: Bytes, record: Option<StoredRecord>) -> usize {
    let stored: Bytes = record.map(|record| record.encode().into()).unwrap_or_default();
    let bytes = ITEM_BYTES + key.len() + stored.len();
    import.records.push(import::Record { key, stored });
    bytes
}
