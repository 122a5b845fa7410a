//! Reads one range of keys in several partitions of a store, from one view, and merges the records.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::SplitState;
use evenkeel_protocol::v2::Record;

use super::layout::{Kind, PartitionRow, Scope, successor};
use super::partition_reader::{ListPage, PartitionReader};
use super::renewals;
use crate::lsm::database::{StateView, UserValue};
use crate::type_config::GroupId;

/// How many bytes the next rows of all partitions may hold together. A row above its share is dropped, and read
/// again if it gets into the page.
const LOOKAHEAD_BYTES_MAX: usize = 4 << 20;

/// Which records a page has. Each of the keys may be empty, for no bound.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scan<'a> {
    pub prefix: &'a [u8],
    /// This key and greater ones.
    pub first_key: &'a [u8],
    /// Only greater keys.
    pub after_key: &'a [u8],
    /// Only smaller keys.
    pub before_key: &'a [u8],
    /// Leaves the values out.
    pub keys_only: bool,
}

/// The first records of several partitions, in key order.
#[derive(Debug, Default)]
pub struct MergedPage {
    pub records: Vec<Record>,
    /// Whether more records match.
    pub more: bool,
    /// For each reader, an empty page with the state that was read. `None` if the partition was left out.
    pub parts: Vec<Option<ListPage>>,
}

/// All partitions of a store at one instant. Scans that share it flush once, and read each partition's row once.
pub struct ScanView {
    view: Box<dyn StateView>,
    rows: BTreeMap<GroupId, (Scope, PartitionRow)>,
}

impl Scan<'_> {
    /// Stops at `limit` records or about `bytes_max` bytes of keys and values, but returns at least one.
    ///
    /// `includes` gets a reader's index and its split state in the view, and decides whether that partition is read.
    /// All readers must belong to the view's store.
    pub fn merged(
        self,
        ScanView { view, rows }: &mut ScanView,
        readers: &[&PartitionReader],
        includes: impl Fn(usize, &SplitState) -> bool,
        limit: usize,
        bytes_max: usize,
    ) -> io::Result<MergedPage> {
        let mut page = MergedPage::default();
        let view = &**view;
        for reader in readers {
            if let Entry::Vacant(unread) = rows.entry(reader.shared.partition) {
                unread.insert(reader.row_in(view)?);
            }
        }
        let mut included = Vec::with_capacity(readers.len());
        for (at, reader) in readers.iter().enumerate() {
            let (scope, row) = &rows[&reader.shared.partition];
            let part = Some(ListPage::at(row)).filter(|part| includes(at, &part.split));
            if part.as_ref().is_some_and(|part| !part.split.is_waiting()) {
                included.push((reader, *scope, row));
            }
            page.parts.push(part);
        }
        let rows = included.iter().map(|(_, scope, row)| self.rows(view, *scope, row));
        let mut rows = rows.collect::<io::Result<Vec<_>>>()?;
        let kept_bytes_max = LOOKAHEAD_BYTES_MAX / readers.len().max(1);
        let mut next_of = |at: usize| -> io::Result<_> {
            let kept = |stored: UserValue| (stored.len() <= kept_bytes_max).then_some(stored);
            Ok(rows[at].next().transpose()?.map(|(key, stored)| Reverse((key, at, kept(stored)))))
        };
        // The next row of each partition, with the smallest key on top.
        let mut next_rows = BinaryHeap::new();
        for at in 0..included.len() {
            next_rows.extend(next_of(at)?);
        }
        let mut bytes = 0;
        while let Some(Reverse((key, at, stored))) = next_rows.pop() {
            if page.records.len() >= limit || (bytes >= bytes_max && !page.records.is_empty()) {
                page.more = true;
                break;
            }
            let (reader, scope, _) = included[at];
            let stored = match stored {
                Some(stored) => stored,
                None => (view.get(&scope.key(Kind::Record, &key))?)
                    .ok_or_else(|| io::Error::other("a row has vanished from a view"))?,
            };
            let mut stored = renewals::record(scope, &key, stored, |row| view.get(row))?;
            if self.keys_only {
                stored.value = Bytes::new();
            }
            bytes += key.len() + stored.head().bytes as usize;
            page.records.push(reader.record(key, stored));
            next_rows.extend(next_of(at)?);
        }
        Ok(page)
    }

    /// The keys and rows of the matching records that one partition serves.
    fn rows(
        self,
        view: &dyn StateView,
        scope: Scope,
        row: &PartitionRow,
    ) -> io::Result<impl Iterator<Item = io::Result<(Bytes, UserValue)>>> {
        let mut from = scope.key(Kind::Record, self.prefix.max(self.first_key));
        if !self.after_key.is_empty() {
            from = from.max([&scope.key(Kind::Record, self.after_key)[..], &[0]].concat());
        }
        // The range ends with the prefix: finding the first record beyond it may pass any number of tombstones.
        let mut end = successor(scope.key(Kind::Record, self.prefix));
        if !self.before_key.is_empty() {
            end = end.min(scope.key(Kind::Record, self.before_key));
        }
        let is_hidden = row.hidden_keys(scope.partition, view)?;
        let rows = (from < end).then(|| view.range(&from, &end)).into_iter().flatten();
        Ok(rows
            .map(|row| row.map(|(key, stored)| (Bytes::from(key).slice(Scope::PREFIX_BYTES..), stored)))
            .filter(move |row| !row.as_ref().is_ok_and(|(key, _)| is_hidden(key))))
    }
}

impl PartitionReader {
    /// Everything that was committed to this reader's store.
    pub fn scan_view(&self) -> io::Result<ScanView> {
        Ok(ScanView { view: self.store.database.view()?, rows: BTreeMap::new() })
    }

    /// [`Self::scan`] for the most common bounds.
    pub fn list_page(
        &self,
        prefix: &[u8],
        after_key: &[u8],
        before_key: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> io::Result<ListPage> {
        self.scan(Scan { prefix, after_key, before_key, ..Scan::default() }, limit, bytes_max)
    }

    /// [`Scan::merged`] for this partition alone.
    pub fn scan(&self, scan: Scan<'_>, limit: usize, bytes_max: usize) -> io::Result<ListPage> {
        let MergedPage { records, more, mut parts } =
            scan.merged(&mut self.scan_view()?, &[self], |_, _| true, limit, bytes_max)?;
        let part = parts.pop().flatten().ok_or_else(|| io::Error::other("the partition was not read"))?;
        Ok(ListPage { records, more, ..part })
    }
}
