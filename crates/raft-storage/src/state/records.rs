//! What a command does to records: versions, preconditions, all or nothing. Pure: a function supplies the
//! stored state.
//!
//! Writes of one apply batch are staged by key, so that the database sees each key once per batch however
//! often the batch wrote it, and later operations see earlier ones.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::outcome::{Malformed, PreconditionFailed};
use evenkeel_protocol::v1::{
    BatchOperation, BatchResult, Precondition, Record, WatchEvent, batch_operation::Operation,
    precondition::Condition, watch_event::Kind,
};

use super::layout::{KEY_BYTES_MAX, RECORD_HEAD_BYTES, RecordHead};
use crate::type_config::GroupId;

/// A record as the batch leaves it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StagedRecord {
    pub version: u64,
    pub position: u64,
    pub value: Bytes,
}

impl StagedRecord {
    pub(crate) fn head(&self) -> RecordHead {
        let bytes = (RECORD_HEAD_BYTES + self.value.len()) as u32;
        RecordHead { version: self.version, position: self.position, bytes }
    }
}

/// Why a command wrote nothing.
#[derive(Debug, PartialEq)]
pub(crate) enum Rejection {
    Malformed(Malformed),
    PreconditionFailed(PreconditionFailed),
}

/// What a command did.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Written {
    pub results: Vec<BatchResult>,
    pub events: Vec<WatchEvent>,
    /// How many more records there are than before.
    pub records_added: i64,
    /// How many more bytes they take.
    pub bytes_added: i64,
}

/// One operation, checked for form.
struct Op {
    key: Bytes,
    /// Absent for a delete.
    value: Option<Bytes>,
    expected: Expected,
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

/// Records that the current apply batch wrote (`None`: deleted).
#[derive(Default)]
pub(crate) struct StagedRecords {
    records: HashMap<Bytes, Option<StagedRecord>, foldhash::fast::RandomState>,
}

impl StagedRecords {
    /// Executes a command's operations as one: each sees those before it, and all or none take effect.
    ///
    /// `stored_head` is called for keys that are not staged.
    pub(crate) fn execute(
        &mut self,
        partition: GroupId,
        position: u64,
        operations: Vec<BatchOperation>,
        mut stored_head: impl FnMut(&[u8]) -> io::Result<RecordHead>,
    ) -> io::Result<Result<Written, Rejection>> {
        let operations = match operations.into_iter().map(check_form).collect::<Result<Vec<_>, _>>() {
            Ok(operations) => operations,
            Err(reason) => {
                return Ok(Err(Rejection::Malformed(Malformed {
                    reason: reason.into(),
                    request_id_reused: false,
                })));
            }
        };
        let operations_count = operations.len();
        let mut written = Written {
            results: Vec::with_capacity(operations_count),
            events: Vec::with_capacity(operations_count),
            records_added: 0,
            bytes_added: 0,
        };
        let mut undo = Vec::new();
        for (index, op) in operations.into_iter().enumerate() {
            let current = match self.records.get(&op.key) {
                Some(staged) => staged.as_ref().map(StagedRecord::head).unwrap_or_default(),
                None => stored_head(&op.key)?,
            };
            let before = current.version;
            if !op.expected.matches(current) {
                self.roll_back(undo);
                // Release 0.1.0 knows the other conditions, and must reach the same outcome for them.
                let is_revision = matches!(op.expected, Expected::Position(_));
                let failed = PreconditionFailed {
                    operation: index as u32,
                    current_version: before,
                    current_position: if is_revision { current.position } else { 0 },
                };
                return Ok(Err(Rejection::PreconditionFailed(failed)));
            }
            let existed = before > 0;
            let deletes = op.value.is_none();
            if deletes && !existed {
                written.results.push(BatchResult { version: 0, existed });
                continue;
            }
            let version = if deletes { before } else { before + 1 };
            written.results.push(BatchResult { version: if deletes { 0 } else { version }, existed });
            written.events.push(WatchEvent {
                kind: if deletes { Kind::Delete } else { Kind::Put }.into(),
                record: Some(Record {
                    key: op.key.clone(),
                    value: op.value.clone().unwrap_or_default(),
                    version,
                    position,
                    partition_id: partition,
                    revision: None,
                }),
            });
            written.records_added += i64::from(!deletes) - i64::from(existed);
            let staged = op.value.map(|value| StagedRecord { version, position, value });
            let size = staged.as_ref().map_or(0, |staged| staged.head().size(&op.key));
            written.bytes_added += size as i64 - current.size(&op.key) as i64;
            if operations_count == 1 {
                self.records.insert(op.key, staged);
            } else {
                let replaced = self.records.insert(op.key.clone(), staged);
                undo.push((op.key, replaced));
            }
        }
        Ok(Ok(written))
    }

    /// Restores what was staged for these keys, newest first. `None` if nothing was.
    fn roll_back(&mut self, undo: Vec<(Bytes, Option<Option<StagedRecord>>)>) {
        for (key, staged) in undo.into_iter().rev() {
            match staged {
                Some(staged) => self.records.insert(key, staged),
                None => self.records.remove(&key),
            };
        }
    }

    /// The final state of every key written since the last call.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (Bytes, Option<StagedRecord>)> + '_ {
        self.records.drain()
    }
}

fn check_form(operation: BatchOperation) -> Result<Op, &'static str> {
    let (key, value, precondition) = match operation.operation {
        Some(Operation::Put(put)) => (put.key, Some(put.value), put.precondition),
        Some(Operation::Delete(delete)) => (delete.key, None, delete.precondition),
        None => return Err("an operation is neither put nor delete"),
    };
    if key.is_empty() {
        return Err("a key is empty");
    }
    if key.len() > KEY_BYTES_MAX {
        return Err("a key is too long");
    }
    let expected = precondition.map_or(Ok(Expected::Anything), Expected::parse)?;
    Ok(Op { key, value, expected })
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

    fn matches(self, current: RecordHead) -> bool {
        let exists = current.version > 0;
        match self {
            Self::Anything => true,
            Self::Absent => !exists,
            Self::Present => exists,
            Self::Version(version) => current.version == version,
            Self::Position(position) => exists && current.position == position,
        }
    }
}
