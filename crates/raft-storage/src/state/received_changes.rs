//! Checks the change history in a received snapshot, and stores as much of it as this broker retains.
//!
//! The changes go through the same code as applied ones, so row sizes and trimming follow the receiver's
//! limits rather than the sender's.

use std::io;

use bytes::Bytes;
use evenkeel_protocol::v1::watch_event::Kind as EventKind;
use evenkeel_protocol::v2::WatchEvent;

use super::change_rows::{self, ChangeRows, RetainedChanges};
use super::layout::{KEY_BYTES_MAX, Kind, PartitionRow, Scope};
use super::snapshot_frames::invalid;
use crate::lsm::database::{Rows, StateDatabase};
use crate::store_options::StoreOptions;

pub(super) struct ReceivedChanges {
    scope: Scope,
    kept: RetainedChanges,
    unwritten: ChangeRows,
    /// Position of the last change received, 0 if there was none.
    last: u64,
    /// The sender could not read all of its changes.
    is_incomplete: bool,
}

impl ReceivedChanges {
    /// Here and below, `row` is that of the generation being filled.
    pub(super) fn new(options: &StoreOptions, scope: Scope, row: &PartitionRow) -> Self {
        let kept = RetainedChanges::new(options, row);
        Self { scope, kept, unwritten: ChangeRows::default(), last: 0, is_incomplete: false }
    }

    /// Takes the sender's next row of changes.
    pub(super) fn push(&mut self, encoded: Bytes, row: &mut PartitionRow) -> io::Result<()> {
        let undecodable = |_| invalid("a row of changes cannot be decoded");
        let mut together = Vec::new();
        for event in change_rows::decode(encoded).map_err(undecodable)? {
            let event = event.map_err(undecodable)?;
            let position = self.check(&event, row)?;
            // The changes of one position never span rows.
            if position < self.last || (position == self.last && together.is_empty()) {
                return Err(invalid("changes are out of order"));
            }
            if position > self.last {
                self.stage(std::mem::take(&mut together), row);
            }
            self.last = position;
            together.push(event);
        }
        self.stage(together, row);
        Ok(())
    }

    /// Returns the event's position.
    fn check(&self, event: &WatchEvent, row: &PartitionRow) -> io::Result<u64> {
        let record = event.record.as_ref().filter(|record| {
            matches!(event.kind(), EventKind::Put | EventKind::Delete)
                && record.partition_id == self.scope.partition
                && (1..=KEY_BYTES_MAX).contains(&record.key.len())
                && record.version > 0
                && record.position <= row.changes_last.unwrap_or(row.position())
        });
        record.map(|record| record.position).ok_or_else(|| invalid("a change is none of this partition's"))
    }

    /// Stages the changes of position `last`. The sender's oldest row may begin before its history does.
    fn stage(&mut self, events: Vec<WatchEvent>, row: &mut PartitionRow) {
        if !events.is_empty() && self.last >= row.changes_first {
            self.kept.stage(&mut self.unwritten, row, self.last, events);
        }
    }

    /// Notes that the newest changes will not come. A history with a gap is of no use, so none is kept.
    pub(super) fn discard(&mut self) {
        self.is_incomplete = true;
    }

    /// Fails if the history stops before the partition's last change.
    pub(super) fn check_complete(&self, row: &PartitionRow) -> io::Result<()> {
        match row.changes_last {
            Some(last) if !self.is_incomplete && last >= row.changes_first && last != self.last => {
                Err(invalid(format!("its changes end at position {}, not {last}", self.last)))
            }
            _ => Ok(()),
        }
    }

    /// Writes what was pushed since the last call, whose rows must be committed by now, and trims the oldest.
    pub(super) fn write(
        &mut self,
        row: &mut PartitionRow,
        database: &dyn StateDatabase,
        write: &mut Rows,
    ) -> io::Result<()> {
        let mut new = std::mem::take(&mut self.unwritten);
        if self.is_incomplete {
            return self.kept.clear(row, self.scope, database, write);
        }
        self.kept.take(&mut new, row, self.scope, database, write)?;
        for changes in new {
            write.insert(self.scope.number_key(Kind::Change, changes.last), changes.encode());
        }
        Ok(())
    }
}
