//! What a parent has changed since its leader began to copy it. Only in that leader's memory.
//!
//! A key enters after its row is committed, and leaves before its row is read. So no change is missed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use evenkeel_protocol::internal::v1::{Fence, Import, import};
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Colocation;
use prost::Message;

use super::response_rows::Response;

/// Beyond this the delta is given up, and the copy with it.
const MEMORY_BYTES_MAX: usize = 64 << 20;
/// What an item takes besides its content.
pub(super) const ITEM_BYTES: usize = 64;

/// The keys that go to a child.
#[derive(Clone, Debug)]
pub struct MovingKeys {
    pub child: u32,
    /// The child's.
    pub modulus: u32,
    pub rules: Vec<Colocation>,
}

impl MovingKeys {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        partition_under(&self.rules, key, self.modulus).0 == self.child
    }
}

/// A change of something else than a record.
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

    /// Returns its size.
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

pub(crate) struct Delta {
    moving: MovingKeys,
    records: BTreeMap<Bytes, u32>,
    /// Oldest first.
    items: VecDeque<Item>,
    memory_bytes: usize,
    rows_bytes: usize,
    has_overflowed: bool,
}

impl Delta {
    pub(super) fn new(moving: MovingKeys) -> Self {
        let (records, items) = Default::default();
        Self { moving, records, items, memory_bytes: 0, rows_bytes: 0, has_overflowed: false }
    }

    pub(super) fn add(&mut self, changed: Changed) {
        self.has_overflowed |= self.memory_bytes > MEMORY_BYTES_MAX;
        if self.has_overflowed {
            return;
        }
        for (key, bytes) in changed.records.into_iter().filter(|(key, _)| self.moving.contains(key)) {
            self.rows_bytes += bytes as usize;
            // Copied: a slice would keep the whole frame that it came in.
            match self.records.insert(Bytes::copy_from_slice(&key), bytes) {
                Some(before) => self.rows_bytes -= before as usize,
                None => self.memory_bytes += ITEM_BYTES + key.len(),
            }
        }
        self.memory_bytes += changed.items.iter().map(Item::bytes).sum::<usize>();
        self.items.extend(changed.items);
    }

    /// Whether changes were dropped.
    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// About what its imports will take. 0 exactly if it is empty.
    pub(super) fn bytes(&self) -> usize {
        self.memory_bytes + self.rows_bytes
    }

    pub(super) fn pop_item(&mut self) -> Option<Item> {
        self.items.pop_front().inspect(|item| self.memory_bytes -= item.bytes())
    }

    pub(super) fn pop_key(&mut self) -> Option<Bytes> {
        let (key, bytes) = self.records.pop_first()?;
        self.deduct(&key, bytes);
        Some(key)
    }

    /// Drops the keys that a scan from here on will read anyway.
    pub(super) fn drop_keys_from(&mut self, first: &[u8]) {
        self.records.split_off(first).into_iter().for_each(|(key, bytes)| self.deduct(&key, bytes));
    }

    fn deduct(&mut self, key: &[u8], bytes: u32) {
        self.memory_bytes -= ITEM_BYTES + key.len();
        self.rows_bytes -= bytes as usize;
    }
}
