//! The layout of the state database.
//!
//! | key | value |
//! | --- | --- |
//! | `f` | format of this layout, u32 |
//! | `p` partition u32 | [`PartitionRow`]: what is applied, counts, and the running checksum |
//! | `m` partition u32 | JSON of openraft's stored membership; separate: it is large and rarely changes |
//! | `g` scope | empty; this generation is not (or no longer) live and is to be dropped |
//! | `r` scope, key | version u64, position u64, value. If the version's top bit is set, TTL u64 and deadline u64 precede the value. If the next bit is set too, a [`Lock`] follows them; only from cluster version 0.5 on |
//! | `d` scope, deadline u64, key | empty; one for each record with a TTL |
//! | `t` scope, key | position u64, deadline u64: the [renewal](super::renewals) of a large record |
//! | `o` scope | the rules of co-location, an encoded `Routing` |
//! | `a` scope, number u64 | responses to requests, each: client id u64, length u32, then sequence u64, position u64, encoded `Outcome` with the write's fingerprint as an extra field |
//! | `c` scope, position u64 of the last event | event count u32, then each `WatchEvent` length-delimited |
//! | `e` scope, shard u32, pool | a fence: token u64 |
//!
//! A *scope* is (partition u32, generation u32). Integers are big-endian in keys, so that they sort, and
//! little-endian in values.
//!
//! All of it is in one tree. One tree per partition would cost files, memory and tens of milliseconds each to
//! create; one per kind would write four small tables where this writes a large one, and every table written
//! holds up applies and reads while lsm-tree syncs.

use std::io;

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as internal;
use evenkeel_protocol::v2::Record;
use prost::Message;

use crate::lsm::database::{StateView, UserValue};
use crate::type_config::{GroupId, raft};

/// Version of everything described here.
pub(crate) const FORMAT: u32 = 3;
pub(crate) const FORMAT_KEY: &[u8] = b"f";

/// Bytes of a record's value before the user's part: version and position.
pub(crate) const RECORD_HEAD_BYTES: usize = 16;

/// Longest key of a record that the layout can hold; far above what gateways accept.
pub(crate) const KEY_BYTES_MAX: usize = 32 * 1024;

/// A deadline is this much later than the TTL. The next two ticks may count time from before the write.
pub const DEADLINE_MARGIN_MS: u64 = 1_000;

/// The kinds of keys that have a scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Garbage = b'g',
    Record = b'r',
    Responses = b'a',
    Change = b'c',
    Fence = b'e',
    Deadline = b'd',
    Routing = b'o',
    Renewal = b't',
}

/// Which of a partition's states a key belongs to: installing a snapshot begins a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Scope {
    pub partition: GroupId,
    pub generation: u32,
}

impl Scope {
    /// Bytes of a key before its own part.
    pub(crate) const PREFIX_BYTES: usize = 9;

    pub(crate) fn prefix(self, kind: Kind) -> [u8; Self::PREFIX_BYTES] {
        let mut prefix = [kind as u8; Self::PREFIX_BYTES];
        prefix[1..5].copy_from_slice(&self.partition.to_be_bytes());
        prefix[5..].copy_from_slice(&self.generation.to_be_bytes());
        prefix
    }

    /// First key after those of this kind: generations never reach `u32::MAX`.
    pub(crate) fn end(self, kind: Kind) -> [u8; Self::PREFIX_BYTES] {
        let generation = self.generation.saturating_add(1);
        Self { generation, ..self }.prefix(kind)
    }

    pub(crate) fn key(self, kind: Kind, suffix: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(Self::PREFIX_BYTES + suffix.len());
        key.extend_from_slice(&self.prefix(kind));
        key.extend_from_slice(suffix);
        key
    }

    pub(crate) fn number_key(self, kind: Kind, number: u64) -> [u8; Self::PREFIX_BYTES + 8] {
        let mut key = [0; Self::PREFIX_BYTES + 8];
        key[..Self::PREFIX_BYTES].copy_from_slice(&self.prefix(kind));
        key[Self::PREFIX_BYTES..].copy_from_slice(&number.to_be_bytes());
        key
    }

    pub(crate) fn deadline_key(self, deadline: u64, key: &[u8]) -> Vec<u8> {
        [&self.number_key(Kind::Deadline, deadline), key].concat()
    }

    /// The scope in a key.
    pub(crate) fn of_key(key: &[u8]) -> io::Result<Self> {
        let mut numbers = Cursor(key.get(1..).unwrap_or_default());
        Ok(Self { partition: numbers.u32_be()?, generation: numbers.u32_be()? })
    }
}

pub(crate) fn row_key(partition: GroupId) -> [u8; 5] {
    let mut key = [b'p'; 5];
    key[1..].copy_from_slice(&partition.to_be_bytes());
    key
}

pub(crate) fn membership_key(partition: GroupId) -> [u8; 5] {
    let mut key = [b'm'; 5];
    key[1..].copy_from_slice(&partition.to_be_bytes());
    key
}

/// The number after the scope in a key of responses or changes.
pub(crate) fn number_of_key(key: &[u8]) -> io::Result<u64> {
    let tail = key.get(Scope::PREFIX_BYTES..).and_then(|tail| tail.try_into().ok());
    tail.map(u64::from_be_bytes).ok_or_else(|| damaged("key without its number"))
}

/// Set in the stored version of a record with a TTL.
const EXPIRES: u64 = 1 << 63;
/// Set in the stored version of a key lock, in addition to the bit for a TTL.
const LOCKED: u64 = 1 << 62;

/// How a key lock was taken: position u64, token u64. Both outlast changes of its value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Lock {
    pub position: u64,
    pub token: u64,
}

/// The value of a row `r`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct StoredRecord {
    pub version: u64,
    pub position: u64,
    /// Both are 0 if it is permanent.
    pub ttl_ms: u64,
    pub deadline: u64,
    /// Set if the record is a key lock, which always has a TTL.
    pub lock: Option<Lock>,
    pub value: Bytes,
}

impl StoredRecord {
    pub(crate) fn decode(stored: Bytes) -> io::Result<Self> {
        let mut numbers = Cursor(&stored);
        let (version, position) = (numbers.u64_le()?, numbers.u64_le()?);
        let (ttl_ms, deadline) =
            if version & EXPIRES == 0 { (0, 0) } else { (numbers.u64_le()?, numbers.u64_le()?) };
        let lock = if version & LOCKED == 0 || deadline == 0 {
            None
        } else {
            Some(Lock { position: numbers.u64_le()?, token: numbers.u64_le()? })
        };
        let value = stored.slice(stored.len() - numbers.0.len()..);
        Ok(Self { version: version & !(EXPIRES | LOCKED), position, ttl_ms, deadline, lock, value })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        debug_assert!(self.lock.is_none() || self.deadline > 0, "a key lock is never permanent");
        let numbers: &[u64] = match (self.deadline, self.lock) {
            (0, _) => &[self.version, self.position],
            (deadline, None) => &[self.version | EXPIRES, self.position, self.ttl_ms, deadline],
            (deadline, Some(lock)) => &[
                self.version | EXPIRES | LOCKED,
                self.position,
                self.ttl_ms,
                deadline,
                lock.position,
                lock.token,
            ],
        };
        let mut stored = Vec::with_capacity(self.head().bytes as usize);
        numbers.iter().for_each(|number| stored.extend_from_slice(&number.to_le_bytes()));
        stored.extend_from_slice(&self.value);
        stored
    }

    pub(crate) fn head(&self) -> RecordHead {
        let pairs = 1 + usize::from(self.deadline > 0) + usize::from(self.lock.is_some());
        let bytes = RECORD_HEAD_BYTES * pairs + self.value.len();
        RecordHead {
            version: self.version,
            position: self.position,
            bytes: bytes as u32,
            ttl_ms: self.ttl_ms,
            deadline: self.deadline,
            is_lock: self.lock.is_some(),
        }
    }

    /// How much of its TTL is left at this time of the partition's clock.
    pub(crate) fn expires_in_ms(&self, clock_ms: u64) -> u64 {
        self.deadline.saturating_sub(DEADLINE_MARGIN_MS).saturating_sub(clock_ms)
    }

    pub(crate) fn into_record(self, partition_id: GroupId, key: Bytes) -> Record {
        let Self { version, position, ttl_ms, value, .. } = self;
        Record { key, value, version, position, partition_id, revision: None, ttl_ms, expires_in_ms: 0 }
    }
}

/// What a precondition can compare, and the record's size. All are 0 for a record that does not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordHead {
    pub version: u64,
    pub position: u64,
    /// Of the stored value, with version and position.
    pub bytes: u32,
    pub ttl_ms: u64,
    /// By the partition's clock; 0 if it is permanent.
    pub deadline: u64,
    pub is_lock: bool,
}

impl RecordHead {
    /// What the record adds to [`PartitionRow::records_bytes`].
    pub(crate) fn size(self, key: &[u8]) -> u64 {
        if self.version == 0 { 0 } else { key.len() as u64 + u64::from(self.bytes) }
    }
}

/// Reads numbers off the front of bytes from disk or network.
pub(crate) struct Cursor<'a>(pub(crate) &'a [u8]);

impl Cursor<'_> {
    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or_else(|| damaged("value is truncated"))?;
        self.0 = rest;
        Ok(*head)
    }

    pub(crate) fn u32_be(&mut self) -> io::Result<u32> {
        self.take().map(u32::from_be_bytes)
    }

    pub(crate) fn u32_le(&mut self) -> io::Result<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(crate) fn u64_le(&mut self) -> io::Result<u64> {
        self.take().map(u64::from_le_bytes)
    }
}

/// Row `p`: a partition's state apart from its records. Written in every apply batch.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PartitionRow {
    #[prost(uint32, tag = "1")]
    pub generation: u32,
    #[prost(message, optional, tag = "2")]
    pub applied: Option<internal::LogId>,
    #[prost(uint64, tag = "3")]
    pub records_count: u64,
    /// Changes at this position and later are kept.
    #[prost(uint64, tag = "4")]
    pub changes_first: u64,
    #[prost(uint64, tag = "5")]
    pub changes_count: u64,
    #[prost(uint64, tag = "6")]
    pub changes_bytes: u64,
    #[prost(message, repeated, tag = "7")]
    pub exported: Vec<internal::ExportedPosition>,
    /// Position of the last change, kept or not. `None` if that change is older than this field.
    #[prost(uint64, optional, tag = "8")]
    pub changes_last: Option<u64>,
    /// With `checksum`, the [running checksum](super::checksum). Release 0.1.0 drops both whenever it writes
    /// the row, so a value that is present belongs to `applied`.
    #[prost(uint64, tag = "9")]
    pub checksum_since: u64,
    #[prost(fixed64, optional, tag = "10")]
    pub checksum: Option<u64>,
    /// Bytes of the records' keys and stored values. Releases before 0.3.0 drop it; it is then estimated.
    #[prost(uint64, optional, tag = "11")]
    pub records_bytes: Option<u64>,
    /// Milliseconds that ticks have counted.
    #[prost(uint64, tag = "12")]
    pub clock_ms: u64,
    /// How many records have a TTL.
    #[prost(uint64, tag = "13")]
    pub expiring: u64,
    #[prost(uint64, tag = "14")]
    pub last_token: u64,
    /// Whether there is a row `o`, which is separate because it is large and rarely changes.
    #[prost(bool, tag = "15")]
    pub has_routing: bool,
    /// Absent until it takes part in a split.
    #[prost(message, optional, tag = "16")]
    pub split: Option<internal::SplitState>,
    /// Only a warning depends on it, so replicas may differ: releases before 0.5.0 drop it.
    #[prost(message, optional, tag = "17")]
    pub torn_batch: Option<internal::TornBatch>,
    /// The last recoveries, oldest first. They tell a restore whether a backup has writes that the partition lost.
    /// Replicas may differ: releases before 0.6.0 drop them.
    #[prost(message, repeated, tag = "21")]
    pub recoveries: Vec<internal::Recovery>,
    /// When a gateway received the last write, or 0 if that is unknown. Only a recovery reads it, so replicas may
    /// differ: releases before 0.6.0 drop it.
    #[prost(uint64, tag = "22")]
    pub last_write_unix_ms: u64,
    /// See [`timelines`](super::timelines). A replica may lack the first ones: releases before 0.7.0 drop them.
    #[prost(fixed32, repeated, tag = "23")]
    pub timelines: Vec<u32>,
}

impl PartitionRow {
    /// The row of a partition to which nothing has been applied.
    pub(crate) fn empty(generation: u32) -> Self {
        Self { generation, changes_first: 1, changes_last: Some(0), ..Self::default() }
    }

    pub(crate) fn parse(partition: GroupId, row: &[u8]) -> io::Result<Self> {
        Self::decode(row).map_err(|e| damaged(format!("row of partition {partition}: {e}")))
    }

    /// The row that describes the partition's other rows in this view. The generation that it names is
    /// complete there, because a generation is dropped only after the row names another.
    pub(crate) fn of_view(view: &dyn StateView, partition: GroupId) -> io::Result<Self> {
        view.get(&row_key(partition))?.map_or(Ok(Self::empty(0)), |row| Self::parse(partition, &row))
    }

    /// `get` reads a row of the state that this one describes.
    pub(crate) fn routing(
        &self,
        partition: GroupId,
        get: impl FnOnce(&[u8]) -> io::Result<Option<UserValue>>,
    ) -> io::Result<Option<internal::Routing>> {
        if !self.has_routing {
            return Ok(None);
        }
        let stored = get(&Scope { partition, generation: self.generation }.prefix(Kind::Routing))?;
        let routing = stored.and_then(|stored| internal::Routing::decode(&*stored).ok());
        routing.map(Some).ok_or_else(|| damaged("the rules of co-location cannot be decoded"))
    }

    /// Returns a predicate for the keys that a split hides. The view must be the one that this row was read from.
    pub(crate) fn hidden_keys(
        &self,
        partition: GroupId,
        view: &dyn StateView,
    ) -> io::Result<impl Fn(&[u8]) -> bool> {
        let split = self.split.as_ref().filter(|split| !split.is_settled());
        let routing = if split.is_some() { self.routing(partition, |key| view.get(key))? } else { None };
        Ok(move |key: &[u8]| split.is_some_and(|split| split.hides(partition, routing.as_ref(), key)))
    }

    /// How many records it serves.
    pub(crate) fn records_shown(&self) -> u64 {
        match &self.split {
            Some(split) if split.is_waiting() => 0,
            Some(split) => self.records_count.saturating_sub(split.unswept()),
            None => self.records_count,
        }
    }

    /// Approximate bytes of a snapshot.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.records_bytes.unwrap_or_default().saturating_add(self.changes_bytes)
    }

    /// Index of the last applied entry, 0 if there is none.
    pub(crate) fn position(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }
}

pub(crate) fn encode_membership(membership: &raft::StoredMembership) -> io::Result<Vec<u8>> {
    serde_json::to_vec(membership).map_err(io::Error::other)
}

pub(crate) fn decode_membership(json: &[u8]) -> io::Result<raft::StoredMembership> {
    serde_json::from_slice(json).map_err(|e| damaged(format!("membership: {e}")))
}

pub(crate) fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("state database: {}", what.into()))
}

/// The first key after all that begin with this one, whose first byte is a [`Kind`].
pub(super) fn successor(mut key: Vec<u8>) -> Vec<u8> {
    while key.pop_if(|last| *last == u8::MAX).is_some() {}
    if let Some(last) = key.last_mut() {
        *last += 1;
    }
    key
}
