//! What a command does to records: versions, preconditions, all or nothing. Pure: a function supplies the
//! stored state.
//!
//! Writes of one apply batch are staged by key, so that the database sees each key once per batch however
//! often the batch wrote it, and later operations see earlier ones.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::outcome::{Malformed, NotIncremented, Outcome, PreconditionFailed};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{BatchResult, Precondition};
use evenkeel_protocol::v2::{Record, WatchEvent};
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{OUTCOME_RECORDS_BYTES_MAX, has_bug};
use prost::Message;

use super::layout::{DEADLINE_MARGIN_MS, KEY_BYTES_MAX, Lock, RecordHead, StoredRecord};
use crate::GroupId;

/// Bytes of values that one command may write again by setting their TTLs, unless it is a single value.
const REWRITTEN_BYTES_MAX: usize = 4 << 20;

/// The records before the current apply batch.
pub(crate) trait Stored {
    fn head(&self, key: &[u8]) -> io::Result<RecordHead>;
    fn record(&self, key: &[u8]) -> io::Result<Option<StoredRecord>>;
}

/// Where and when a command is applied.
#[derive(Clone, Copy)]
pub(crate) struct Moment {
    pub partition: GroupId,
    pub position: u64,
    pub clock_ms: u64,
    /// The token that the command takes, if it takes one.
    pub token: u64,
}

impl Moment {
    fn deadline(self, ttl_ms: u64) -> u64 {
        if ttl_ms == 0 { 0 } else { self.clock_ms.saturating_add(ttl_ms).saturating_add(DEADLINE_MARGIN_MS) }
    }
}

/// A key as the apply batch leaves it.
pub(crate) struct Staged {
    pub change: Change,
    /// What it was before the batch.
    pub stored: RecordHead,
}

pub(crate) enum Change {
    Put(StoredRecord),
    /// The stored record has a new deadline. Its value was not read.
    Renewed(RecordHead),
    Deleted,
}

impl Change {
    pub(crate) fn head(&self) -> RecordHead {
        match self {
            Self::Put(record) => record.head(),
            Self::Renewed(head) => *head,
            Self::Deleted => RecordHead::default(),
        }
    }
}

/// What one operation does to its key.
enum Effect {
    Nothing,
    Put(StoredRecord),
    Renew { deadline: u64 },
    Delete { expired: bool },
}

/// What a command did.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Written {
    pub results: Vec<BatchResult>,
    /// The sums of its increments. For a tick, the TTL of each key.
    pub values: Vec<i64>,
    /// The records that the command's gets have found. `records_bytes` is their encoded size.
    pub records: Vec<Record>,
    records_bytes: usize,
    /// Bytes of the records whose TTL it has set, and of those that it has touched. The command carries neither.
    pub rewritten_bytes: usize,
    pub renewed_bytes: usize,
    pub events: Vec<WatchEvent>,
    /// How many more records there are than before.
    pub records_added: i64,
    /// How many more bytes they take.
    pub bytes_added: i64,
}

/// A precondition, checked for form.
#[derive(Clone, Copy)]
enum Expected {
    Anything,
    Absent,
    Present,
    Version(u64),
    /// The position in a revision. The gateway has checked its cluster.
    Position(u64),
}

/// Records that the current apply batch wrote .
#[derive(Default)]
pub(crate) struct StagedRecords {
    records: HashMap<Bytes, Staged, foldhash::fast::RandomState>,
}

impl StagedRecords {
    /// Executes a command's operations as one: each sees those before it, and all or none take effect. The inner
    /// error says why none did.
    pub(crate) fn execute(
        &mut self,
        at: Moment,
        operations: Vec<BatchOperation>,
        stored: &impl Stored,
    ) -> io::Result<Result<Written, Outcome>> {
        let operations = match operations.into_iter().map(check_form).collect::<Result<Vec<_>, _>>() {
            Ok(operations) => operations,
            Err(reason) => return Ok(Err(Outcome::Malformed(malformed(reason)))),
        };
        let count = operations.len();
        let mut written = Written {
            results: Vec::with_capacity(count),
            events: Vec::with_capacity(count),
            ..Written::default()
        };
        let mut undo = Vec::new();
        for (index, (key, operation, expected)) in (0..).zip(operations) {
            let current = self.head(&key, stored)?;
            let read = || self.record(&key, stored);
            let needs_record =
                matches!(operation, Operation::Touch(_) | Operation::Update(_) | Operation::SetTtl(_));
            let effect = if expected.matches(current, read)? && (current.version > 0 || !needs_record) {
                effect(at, (index, operation), current, read, &mut written)?
            } else {
                // Release 0.1.0 knows the other conditions, and must reach the same outcome for them.
                let current_position =
                    if matches!(expected, Expected::Position(_)) { current.position } else { 0 };
                Err(Outcome::PreconditionFailed(PreconditionFailed {
                    operation: index,
                    current_version: current.version,
                    current_position,
                }))
            };
            match effect {
                Err(rejection) => {
                    self.roll_back(undo);
                    return Ok(Err(rejection));
                }
                Ok(effect) if count == 1 || matches!(effect, Effect::Nothing) => {
                    drop(self.stage(at, key, current, effect, &mut written))
                }
                Ok(effect) => undo.push((key.clone(), self.stage(at, key, current, effect, &mut written))),
            }
        }
        Ok(Ok(written))
    }

    /// Deletes those of the keys that are due.
    pub(crate) fn expire(
        &mut self,
        at: Moment,
        keys: Vec<Bytes>,
        is_ours: impl Fn(&[u8]) -> bool,
        stored: &impl Stored,
    ) -> io::Result<Written> {
        let mut written = Written::default();
        for key in keys.into_iter().filter(|key| key.len() <= KEY_BYTES_MAX) {
            let current = self.head(&key, stored)?;
            written.values.push(current.ttl_ms.cast_signed());
            let is_due =
                current.deadline > 0 && (current.deadline <= at.clock_ms || has_bug!(ExpireWithoutRecheck));
            let effect =
                if is_due && is_ours(&key) { Effect::Delete { expired: true } } else { Effect::Nothing };
            self.stage(at, key, current, effect, &mut written);
        }
        if has_bug!(SilentExpiry) {
            written.events.clear();
        }
        Ok(written)
    }

    /// Stores records as they are, or deletes them, without events or results.
    pub(crate) fn replace(
        &mut self,
        records: impl IntoIterator<Item = (Bytes, Option<StoredRecord>)>,
        stored: &impl Stored,
    ) -> io::Result<Written> {
        let mut written = Written::default();
        for (key, record) in records {
            let current = self.head(&key, stored)?;
            self.insert(key, current, record.map_or(Change::Deleted, Change::Put), &mut written);
        }
        Ok(written)
    }

    /// Each staged key, with the size of its row.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = (Bytes, u32)> {
        let is_skipped = |change: &Change| match change {
            Change::Deleted => has_bug!(DeltaSkipsDeletes),
            Change::Renewed(_) => has_bug!(DeltaSkipsTouches),
            Change::Put(_) => false,
        };
        let all = self.records.iter().filter(move |(_, staged)| !is_skipped(&staged.change));
        all.map(|(key, staged)| (key.clone(), staged.change.head().bytes))
    }

    pub(crate) fn head(&self, key: &[u8], stored: &impl Stored) -> io::Result<RecordHead> {
        match self.records.get(key) {
            Some(staged) => Ok(staged.change.head()),
            None => stored.head(key),
        }
    }

    fn record(&self, key: &[u8], stored: &impl Stored) -> io::Result<Option<StoredRecord>> {
        Ok(match self.records.get(key).map(|staged| &staged.change) {
            None => stored.record(key)?,
            Some(Change::Put(record)) => Some(record.clone()),
            Some(Change::Renewed(head)) => {
                stored.record(key)?.map(|record| StoredRecord { deadline: head.deadline, ..record })
            }
            Some(Change::Deleted) => None,
        })
    }

    /// Returns what it has replaced.
    fn stage(
        &mut self,
        at: Moment,
        key: Bytes,
        current: RecordHead,
        effect: Effect,
        written: &mut Written,
    ) -> Option<Staged> {
        let existed = current.version > 0;
        let mut emit = |kind: Kind, record: StoredRecord, expired| {
            // 0 stands for the whole TTL, as in the events of earlier releases.
            let left = record.expires_in_ms(at.clock_ms);
            let expires_in_ms = if left < record.ttl_ms { left.max(1) } else { 0 };
            written.events.push(WatchEvent {
                kind: kind.into(),
                record: Some(Record { expires_in_ms, ..record.into_record(at.partition, key.clone()) }),
                expired,
            })
        };
        let change = match effect {
            Effect::Nothing => {
                written.results.push(BatchResult { version: current.version, existed });
                return None;
            }
            Effect::Renew { deadline } => match self.records.get(&key).map(|staged| &staged.change) {
                Some(Change::Put(record)) => Change::Put(StoredRecord { deadline, ..record.clone() }),
                _ => Change::Renewed(RecordHead { deadline, ..current }),
            },
            Effect::Put(record) => {
                emit(Kind::Put, record.clone(), false);
                Change::Put(record)
            }
            Effect::Delete { expired } => {
                emit(
                    Kind::Delete,
                    StoredRecord {
                        version: current.version,
                        position: at.position,
                        ..StoredRecord::default()
                    },
                    expired,
                );
                Change::Deleted
            }
        };
        written.results.push(BatchResult { version: change.head().version, existed });
        self.insert(key, current, change, written)
    }

    fn insert(
        &mut self,
        key: Bytes,
        current: RecordHead,
        change: Change,
        written: &mut Written,
    ) -> Option<Staged> {
        let head = change.head();
        written.records_added += i64::from(head.version > 0) - i64::from(current.version > 0);
        written.bytes_added += head.size(&key) as i64 - current.size(&key) as i64;
        match self.records.entry(key) {
            Entry::Occupied(mut earlier) => {
                Some(earlier.insert(Staged { change, stored: earlier.get().stored }))
            }
            Entry::Vacant(first) => {
                first.insert(Staged { change, stored: current });
                None
            }
        }
    }

    /// Restores what was staged for these keys, newest first. `None` if nothing was.
    fn roll_back(&mut self, undo: Vec<(Bytes, Option<Staged>)>) {
        for (key, staged) in undo.into_iter().rev() {
            match staged {
                Some(staged) => self.records.insert(key, staged),
                None => self.records.remove(&key),
            };
        }
    }

    /// The final state of every key written since the last call.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (Bytes, Staged)> + '_ {
        self.records.drain()
    }
}

/// Of an operation whose condition holds. Increments and gets add what they return to `written`.
fn effect(
    at: Moment,
    (index, operation): (u32, Operation),
    current: RecordHead,
    read: impl FnOnce() -> io::Result<Option<StoredRecord>>,
    written: &mut Written,
) -> io::Result<Result<Effect, Outcome>> {
    let next = |value, ttl_ms: u64| StoredRecord {
        version: current.version + 1,
        position: at.position,
        ttl_ms,
        deadline: at.deadline(ttl_ms),
        lock: None,
        value,
    };
    let updated =
        |value, before| StoredRecord { version: current.version + 1, position: at.position, value, ..before };
    Ok(Ok(match operation {
        Operation::Put(_) | Operation::Increment(_) | Operation::SetTtl(_) if current.is_lock => {
            let refusal = malformed("the record is a key lock, and nothing was written");
            return Ok(Err(Outcome::Malformed(Malformed { locked_operation: Some(index), ..refusal })));
        }
        Operation::Put(put) => Effect::Put(next(put.value, put.ttl_ms.unwrap_or(0))),
        Operation::Lock(lock) => Effect::Put(StoredRecord {
            lock: Some(Lock { position: at.position, token: at.token }),
            ..next(lock.value, lock.ttl_ms)
        }),
        Operation::Update(update) => Effect::Put(updated(update.value, read()?.unwrap_or_default())),
        Operation::SetTtl(set) => {
            let earlier = written.rewritten_bytes;
            written.rewritten_bytes += current.bytes as usize;
            if earlier > 0 && written.rewritten_bytes > REWRITTEN_BYTES_MAX {
                let refusal = malformed(format!(
                    "setting a TTL writes the value again, and these exceed {REWRITTEN_BYTES_MAX} bytes together; nothing \
                     was written, so split the batch"
                ));
                return Ok(Err(Outcome::Malformed(Malformed { rewrites_too_large: true, ..refusal })));
            }
            Effect::Put(next(read()?.unwrap_or_default().value, set.ttl_ms.unwrap_or(0)))
        }
        Operation::Delete(_) if current.version > 0 => Effect::Delete { expired: false },
        Operation::Touch(_) if current.deadline > 0 => {
            written.renewed_bytes += current.bytes as usize;
            Effect::Renew { deadline: at.deadline(current.ttl_ms) }
        }
        Operation::Delete(_) | Operation::Touch(_) | Operation::Check(_) => Effect::Nothing,
        Operation::Get(get) => {
            return Ok(read()?
                .map_or(Ok(()), |record| written.add_found(at, &get.key, record))
                .map(|()| Effect::Nothing));
        }
        Operation::Increment(increment) => {
            let before =
                read()?.unwrap_or_else(|| next(Bytes::from_static(b"0"), increment.ttl_ms.unwrap_or(0)));
            let number = std::str::from_utf8(&before.value).ok().and_then(|text| text.parse::<i64>().ok());
            let Some(sum) = number.and_then(|number| number.checked_add(increment.by.unwrap_or(1))) else {
                return Ok(Err(Outcome::NotIncremented(NotIncremented {
                    operation: index,
                    overflows: number.is_some(),
                })));
            };
            written.values.push(sum);
            Effect::Put(updated(sum.to_string().into(), before))
        }
    }))
}

impl Written {
    fn add_found(&mut self, at: Moment, key: &[u8], stored: StoredRecord) -> Result<(), Outcome> {
        // Copied: the outcome is remembered, and slices would keep whole frames and blocks in memory.
        let (key, expires_in_ms) = (Bytes::copy_from_slice(key), stored.expires_in_ms(at.clock_ms));
        let record = Record { expires_in_ms, ..stored.into_record(at.partition, key) };
        self.records_bytes += record.encoded_len();
        if self.records_bytes > OUTCOME_RECORDS_BYTES_MAX {
            let refusal = malformed("the gets have found too much, and nothing was written");
            return Err(Outcome::Malformed(Malformed { gets_too_large: true, ..refusal }));
        }
        self.records.push(Record { value: Bytes::copy_from_slice(&record.value), ..record });
        Ok(())
    }
}

fn malformed(reason: impl Into<String>) -> Malformed {
    Malformed { reason: reason.into(), ..Malformed::default() }
}

fn check_form(operation: BatchOperation) -> Result<(Bytes, Operation, Expected), &'static str> {
    let precondition = operation.precondition().copied();
    let (key, operation) =
        operation.key().cloned().zip(operation.operation).ok_or("an operation is neither put nor delete")?;
    if key.is_empty() {
        return Err("a key is empty");
    }
    if key.len() > KEY_BYTES_MAX {
        return Err("a key is too long");
    }
    if matches!(&operation, Operation::Lock(lock) if lock.ttl_ms == 0) {
        return Err("a lock has no TTL");
    }
    let precondition =
        precondition.filter(|_| !(has_bug!(TouchAnyRevision) && matches!(operation, Operation::Touch(_))));
    Ok((key, operation, precondition.map_or(Ok(Expected::Anything), Expected::parse)?))
}

impl Expected {
    fn parse(precondition: Precondition) -> Result<Self, &'static str> {
        match precondition.condition.ok_or("a precondition has no condition")? {
            Condition::MustNotExist(true) => Ok(Self::Absent),
            Condition::MustNotExist(false) => Err("must_not_exist is false"),
            Condition::MustExist(true) => Ok(Self::Present),
            Condition::MustExist(false) => Err("must_exist is false"),
            Condition::VersionEquals(0) => Err("version_equals is 0"),
            Condition::VersionEquals(version) => Ok(Self::Version(version)),
            Condition::RevisionEquals(revision) => Ok(Self::Position(revision.position)),
        }
    }

    fn matches(
        self,
        current: RecordHead,
        read: impl FnOnce() -> io::Result<Option<StoredRecord>>,
    ) -> io::Result<bool> {
        let exists = current.version > 0;
        Ok(match self {
            Self::Anything => true,
            Self::Absent => !exists,
            Self::Present => exists,
            Self::Version(version) => current.version == version,
            // The revision with which a lock was taken holds as long as the lock.
            Self::Position(position) if current.is_lock && current.position != position => {
                read()?.and_then(|record| record.lock).is_some_and(|lock| lock.position == position)
            }
            Self::Position(position) => exists && current.position == position,
        })
    }
}
