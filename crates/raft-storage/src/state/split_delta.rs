//! Tracks the changes that a parent applies while its leader copies it. The delta exists only in that leader's
//! memory, so a new leader starts the copy again.
//!
//! A key is added after its row is committed, and removed before its row is read for an import. A concurrent write
//! is therefore either seen by that read or adds the key again, and no change is missed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{Fence, Import, import};
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Colocation;
use prost::Message;

use super::response_rows::Response;

/// A delta that grows beyond this size overflows, which fails the attempt.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The estimated overhead of one key or item, in addition to its content.
pub(super) const ITEM_BYTES: usize = 64;

/// The keys that go to a child.
#[derive(Clone, Debug)]
pub struct MovingKeys {
    pub child: u32,
    /// The number of partitions after the split. A key moves if `hash % modulus + 1 == child`.
    pub modulus: u32,
    pub rules: Vec<Colocation>,
}

impl MovingKeys {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        partition_under(&self.rules, key, self.modulus).0 == self.child
    }
}

/// State other than records that the child needs: a fence, or the stored response to a request id.
pub(super) enum Item {
    Fence(import::Fence),
    Request(import::Request),
}

impl Item {
    pub(super) fn fence(Fence { pool, shard, token }: Fence) -> Self {
        Self::Fence(import::Fence { pool, shard, token })
    }

    pub(super) fn request((client_id, response): (u64, Response)) -> Self {
        let mut encoded = Vec::new();
        response.encode(&mut encoded);
        Self::Request(import::Request { client_id, response: encoded.into() })
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Fence(fence) => ITEM_BYTES + fence.encoded_len(),
            Self::Request(request) => ITEM_BYTES + request.encoded_len(),
        }
    }

    /// Appends the item to `import`, and returns its estimated size in bytes.
    pub(super) fn add_to(self, import: &mut Import) -> usize {
        let bytes = self.bytes();
        match self {
            Self::Fence(fence) => import.fences.push(fence),
            Self::Request(request) => import.requests.push(request),
        }
        bytes
    }
}

/// What one apply batch has changed.
#[derive(Default)]
pub(super) struct Changed {
    /// Each key with the size of its row.
    pub records: Vec<(Bytes, u32)>,
    pub items: Vec<Item>,
}

/// The changes that have yet to be sent to the child.
pub(crate) struct Delta {
    moving: MovingKeys,
    /// The moving keys that have changed, each with the size of its latest row. Values are read when they are sent,
    /// so repeated writes of a key need one entry.
    records: BTreeMap<Bytes, u32>,
    /// In log order, because the child skips a request id that is older than one it has imported.
    items: VecDeque<Item>,
    /// The estimated memory of `records` and `items`. It is 0 exactly if both are empty.
    memory_bytes: usize,
    /// The sum of the sizes in `records`.
    rows_bytes: usize,
    /// Once set, it stays set: changes were dropped, so this delta can never complete a copy.
    has_overflowed: bool,
}

impl Delta {
    pub(super) fn new(moving: MovingKeys) -> Self {
        Self {
            moving,
            records: Default::default(),
            items: Default::default(),
            memory_bytes: 0,
            rows_bytes: 0,
            has_overflowed: false,
        }
    }

    pub(super) fn add(&mut self, changed: Changed) {
        self.has_overflowed |= self.memory_bytes > MEMORY_BYTES_MAX;
        if self.has_overflowed {
            return;
        }
        for (key, bytes) in changed.records.into_iter().filter(|(key, _)| self.moving.contains(key)) {
            self.rows_bytes += bytes as usize;
            // Copy the key, because a slice would keep its whole network frame in memory.
            match self.records.insert(Bytes::copy_from_slice(&key), bytes) {
                Some(before) => self.rows_bytes -= before as usize,
                None => self.memory_bytes += ITEM_BYTES + key.len(),
            }
        }
        self.memory_bytes += changed.items.iter().map(Item::bytes).sum::<usize>();
        self.items.extend(changed.items);
        self.assert_sizes();
    }

    /// Whether changes were dropped.
    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// The estimated size of the imports that would drain the delta. It is 0 exactly if the delta is empty.
    pub(super) fn bytes(&self) -> usize {
        self.memory_bytes + self.rows_bytes
    }

    pub(super) fn pop_item(&mut self) -> Option<Item> {
        let item = self.items.pop_front()?;
        self.memory_bytes -= item.bytes();
        self.assert_sizes();
        Some(item)
    }

    pub(super) fn pop_key(&mut self) -> Option<Bytes> {
        let (key, bytes) = self.records.pop_first()?;
        self.deduct(&key, bytes);
        self.assert_sizes();
        Some(key)
    }

    /// Drops `first` and all later keys, because the scan has yet to read them.
    pub(super) fn drop_keys_from(&mut self, first: &[u8]) {
        self.records.split_off(first).into_iter().for_each(|(key, bytes)| self.deduct(&key, bytes));
        self.assert_sizes();
    }

    /// The child is activated when [`Self::bytes`] reaches 0, so a wrong count would lose writes or never end the seal.
    fn assert_sizes(&self) {
        let is_empty = self.records.is_empty() && self.items.is_empty();
        assert_eq!(self.bytes() == 0, is_empty, "the size of a delta is 0 exactly if it is empty");
    }

    fn deduct(&mut self, key: &[u8], bytes: u32) {
        self.memory_bytes -= ITEM_BYTES + key.len();
        self.rows_bytes -= bytes as usize;
    }
}
