//! Renews large records without writing their values again.
//!
//! A touch of a large record writes a row `t` with the new deadline. That overrides the
//! deadline in row `r` until the record is written or deleted. Each replica decides this by itself: snapshots and hashes
//! see only whole records.

use std::io;

use super::layout::{Cursor, Kind, RecordHead, Scope, StoredRecord};
use crate::lsm::database::{RowIter, StateDatabase, StateView, UserValue};

/// Smaller records are written again, so that their reads need no second row. Part of the format: it must not rise.
const RECORD_BYTES_MIN: u32 = if cfg!(test) { 1 } else { 1024 };

/// Whether this record may have a row `t`.
pub(super) fn may_exist(head: RecordHead) -> bool {
    head.deadline > 0 && head.bytes >= RECORD_BYTES_MIN
}

pub(super) fn encode(head: RecordHead) -> Vec<u8> {
    debug_assert!(may_exist(head), "nobody would read this renewal");
    [head.position.to_le_bytes(), head.deadline.to_le_bytes()].concat()
}

/// Overrides the record's deadline, if the renewal names the record's position. A read without a consistent view
/// may find the renewal of a newer record with the same key.
fn apply(record: StoredRecord, renewal: &[u8]) -> io::Result<StoredRecord> {
    let mut numbers = Cursor(renewal);
    let (position, deadline) = (numbers.u64_le()?, numbers.u64_le()?);
    Ok(if position == record.position { StoredRecord { deadline, ..record } } else { record })
}

/// The record in a row `r`, with its current deadline. `get` reads a row of the same state.
pub(super) fn record(
    scope: Scope,
    key: &[u8],
    stored: UserValue,
    get: impl FnOnce(&[u8]) -> io::Result<Option<UserValue>>,
) -> io::Result<StoredRecord> {
    let record = StoredRecord::decode(stored.into())?;
    let renewal = if may_exist(record.head()) { get(&scope.key(Kind::Renewal, key))? } else { None };
    match renewal {
        Some(renewal) => apply(record, &renewal),
        None => Ok(record),
    }
}

/// Whether all rows that [`record`] needs are in memory. `has_ttls` is false if the partition has no record with one.
pub(super) fn is_cached(database: &dyn StateDatabase, scope: Scope, key: &[u8], has_ttls: bool) -> bool {
    let row_key = scope.key(Kind::Record, key);
    let is_whole = || {
        let Ok(Some(stored)) = database.get(&row_key) else { return true };
        StoredRecord::decode(stored.into()).is_ok_and(|record| !may_exist(record.head()))
            || database.is_cached(&scope.key(Kind::Renewal, key))
    };
    database.is_cached(&row_key) && (!has_ttls || is_whole())
}

/// All rows `r`, as they would be if every touch had written them again.
pub(super) fn whole_records(view: &dyn StateView, scope: Scope) -> RowIter {
    let all = |kind| view.range(&scope.prefix(kind), &scope.end(kind));
    let mut renewals = all(Kind::Renewal).fuse().peekable();
    Box::new(all(Kind::Record).map(move |row| {
        let (key, mut stored) = row?;
        // The keys differ only in their kind.
        while let Some(renewal) =
            renewals.next_if(|renewal| !renewal.as_ref().is_ok_and(|(of, _)| of[1..] > key[1..]))
        {
            let (of, renewal) = renewal?;
            if of[1..] == key[1..] {
                stored = apply(StoredRecord::decode(stored.into())?, &renewal)?.encode().into();
            }
        }
        Ok((key, stored))
    }))
}
