//! How changes are stored in the state database: those that were applied together share rows, since a row
//! costs the database more than its content. A row's key holds the position of its last change.
//!
//! Retention is limited, and the oldest changes are trimmed. Memory holds the sizes of the rows for that, so
//! they are read only if an earlier process wrote them: a read blocks the one applier thread on the disk, and
//! evicts cached blocks. A damaged row is trimmed like any other, so writes do not depend on it.
//!
//! The limits spare every change that an exporter has yet to export. The exporters' positions are replicated, so
//! followers and receivers of snapshots keep the same changes as the leader. Only a [`Trim`] can drop them.

use std::collections::VecDeque;
use std::io;

use bytes::{Buf, Bytes};
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::v2::WatchEvent;
use prost::Message;

use super::exporter_positions::exported_by_all;
use super::layout::{Cursor, Kind, PartitionRow, Scope, damaged, number_of_key};
use crate::lsm::database::{Rows, StateDatabase};
use crate::store_options::StoreOptions;

/// Bytes of the event count with which a row begins.
const HEAD_BYTES: usize = 4;
/// A row holds at most a 512th of what is kept.
const ROW_SHARE: u64 = 512;
/// Changes are trimmed a 128th of the limit at a time: most batches need not look for the oldest, and none
/// looks for long.
const TRIM_SHARE: u64 = 128;
/// Runs in memory. The limits need far fewer, but an exporter's backlog may fill the disk.
const RUNS_MAX: usize = 4_096;
/// Runs that one batch reads in order to trim them, so that a backlog does not hold up the applier when it goes.
const READS_MAX: u64 = ROW_SHARE;

/// The most that a row may hold. The events of one position stay together, however large they are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowLimits {
    pub events_max: u64,
    pub bytes_max: u64,
}

impl RowLimits {
    fn allow(self, events: u64, bytes: u64) -> bool {
        events <= self.events_max && bytes <= self.bytes_max
    }
}

/// Rows that are not yet written, oldest first.
#[derive(Default)]
pub(crate) struct ChangeRows(VecDeque<ChangeRow>);

pub(crate) struct ChangeRow {
    /// Position of the last event.
    pub last: u64,
    events: Vec<WatchEvent>,
    bytes: usize,
}

impl ChangeRows {
    /// Adds the events of the next position, at least one, and returns how many bytes they add.
    pub(crate) fn push(&mut self, position: u64, events: Vec<WatchEvent>, limits: RowLimits) -> usize {
        let delimited = |event: &WatchEvent| {
            let bytes = event.encoded_len();
            bytes + prost::length_delimiter_len(bytes)
        };
        let added: usize = events.iter().map(delimited).sum();
        let fits = |row: &&mut ChangeRow| {
            limits.allow((row.events.len() + events.len()) as u64, (row.bytes + added) as u64)
        };
        match self.0.back_mut().filter(fits) {
            Some(row) => {
                row.last = position;
                row.events.extend(events);
                row.bytes += added;
                added
            }
            None => {
                let bytes = HEAD_BYTES + added;
                self.0.push_back(ChangeRow { last: position, events, bytes });
                bytes
            }
        }
    }
}

impl IntoIterator for ChangeRows {
    type Item = ChangeRow;
    type IntoIter = std::collections::vec_deque::IntoIter<ChangeRow>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl ChangeRow {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(self.bytes);
        row.extend_from_slice(&(self.events.len() as u32).to_le_bytes());
        for event in &self.events {
            // Cannot fail: a Vec grows.
            let _ = event.encode_length_delimited(&mut row);
        }
        row
    }
}

/// Changes to give up although the partition's own limits allow them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim {
    /// The oldest go until at most this much is left.
    pub bytes_max: u64,
    /// Those up to this position go, too.
    pub through: u64,
    /// Whether changes go although an exporter has yet to export them.
    pub drops_unexported: bool,
}

/// The changes that a partition keeps.
pub(crate) struct RetainedChanges {
    count_max: u64,
    bytes_max: u64,
    exporters: Vec<String>,
    /// Changes are trimmed once there are more than this.
    untrimmed_max: u64,
    /// What the rows hold, oldest first, combined up to what a single row may hold: several hundred runs.
    runs: VecDeque<Run>,
    /// Carried out with the next batch, and with further ones if that is too much for one.
    pub(crate) trim: Option<Trim>,
}

/// Consecutive rows.
#[derive(Clone, Copy, Debug)]
struct Run {
    /// Position of the last event.
    last: u64,
    events: u64,
    bytes: u64,
    /// What each row holds is not known: an earlier process wrote them, or they are in the midst of a backlog.
    is_unread: bool,
}

impl Run {
    /// Its first rows, from this position on: an estimate of how many add up to a full one.
    fn share(self, first: u64, limits: RowLimits) -> Self {
        let (events_max, bytes_max) = (limits.events_max.max(1), limits.bytes_max.max(1));
        let shares = (self.events / events_max).max(self.bytes / bytes_max).max(1);
        Self {
            last: first + self.last.saturating_sub(first) / shares,
            events: self.events.div_ceil(shares),
            bytes: self.bytes.div_ceil(shares),
            is_unread: false,
        }
    }
}

impl RetainedChanges {
    /// The changes of the partition with this row.
    pub(crate) fn new(options: &StoreOptions, row: &PartitionRow) -> Self {
        let (count_max, bytes_max) = (options.changes_retained_max, options.changes_retained_bytes_max);
        let last = row.changes_last.unwrap_or(row.position());
        let all = Run { last, events: row.changes_count, bytes: row.changes_bytes, is_unread: true };
        let runs = (all.events > 0).then_some(all).into_iter().collect();
        let exporters = options.exporters.clone();
        Self { count_max, bytes_max, exporters, untrimmed_max: count_max, runs, trim: None }
    }

    /// The limits of a row, and of a run of rows.
    pub(crate) fn row_limits(&self) -> RowLimits {
        RowLimits { events_max: self.count_max / ROW_SHARE, bytes_max: self.bytes_max / ROW_SHARE }
    }

    /// Whether there will be more than may be kept once this many have been added.
    pub(crate) fn exceed_retention(&self, row: &PartitionRow, events: u64, bytes: u64) -> bool {
        self.trim.is_some()
            || row.changes_count + events > self.untrimmed_max
            || row.changes_bytes + bytes > self.bytes_max
    }

    /// Adds the events of the next position, at least one, to the new rows, and counts them in `row`.
    pub(crate) fn stage(
        &self,
        new: &mut ChangeRows,
        row: &mut PartitionRow,
        position: u64,
        events: Vec<WatchEvent>,
    ) {
        row.changes_count += events.len() as u64;
        row.changes_bytes += new.push(position, events, self.row_limits()) as u64;
    }

    /// Removes all changes.
    pub(crate) fn clear(
        &mut self,
        row: &mut PartitionRow,
        scope: Scope,
        database: &dyn StateDatabase,
        write: &mut Rows,
    ) -> io::Result<()> {
        let (first, end) = (row.changes_first, row.changes_last.unwrap_or(row.position()) + 1);
        (row.changes_first, row.changes_count, row.changes_bytes) = (first.max(end), 0, 0);
        self.runs.clear();
        if first < end { remove(first, end, scope, database, write) } else { Ok(()) }
    }

    /// Accounts for rows that are about to be written, and removes the oldest if there are too many: from the
    /// database, and from the new rows themselves.
    pub(crate) fn take(
        &mut self,
        new: &mut ChangeRows,
        row: &mut PartitionRow,
        scope: Scope,
        database: &dyn StateDatabase,
        write: &mut Rows,
    ) -> io::Result<()> {
        new.0.iter().for_each(|row| self.remember(row));
        if !self.exceed_retention(row, 0, 0) {
            return Ok(());
        }
        let count_goal = self.count_max - self.count_max / TRIM_SHARE;
        let trim = self.trim.take();
        let Trim { bytes_max, through, drops_unexported } =
            trim.unwrap_or(Trim { bytes_max: u64::MAX, through: 0, drops_unexported: false });
        let exported = if scope.partition == SYSTEM_GROUP.0 {
            u64::MAX
        } else {
            exported_by_all(&row.exported, &self.exporters)
        };
        let bytes_goal = bytes_max.min(self.bytes_max - self.bytes_max / TRIM_SHARE);
        // A single write may have as many changes as are kept. They are removed together, and not before
        // there are enough without them: nobody could have read them in time.
        let count_least = count_goal - self.row_limits().events_max;
        let first = row.changes_first;
        self.untrimmed_max = self.count_max;
        let is_expired = |run: &Run| run.last <= through;
        let mut reads = 0;
        while (row.changes_count > count_goal
            || row.changes_bytes > bytes_goal
            || self.runs.front().is_some_and(is_expired))
            && let Some(oldest) = self.runs.pop_front()
        {
            if oldest.is_unread && reads == READS_MAX {
                self.runs.push_front(oldest);
                self.trim = trim;
                break;
            }
            if oldest.is_unread {
                reads += 1;
                self.read(oldest, row.changes_first, scope, database)?;
                continue;
            }
            // The partition's own limits never drop what is unexported, not even along with such a trim.
            let must_go = drops_unexported && (row.changes_bytes > bytes_max || is_expired(&oldest));
            if oldest.last > exported && !must_go {
                self.runs.push_front(oldest);
                break;
            }
            if !is_expired(&oldest)
                && row.changes_bytes <= bytes_goal
                && row.changes_count < count_least + oldest.events
            {
                self.runs.push_front(oldest);
                // Until then there is no need to look for them again.
                self.untrimmed_max = self.count_max.max(count_least + oldest.events - 1);
                break;
            }
            row.changes_count = row.changes_count.saturating_sub(oldest.events);
            row.changes_bytes = row.changes_bytes.saturating_sub(oldest.bytes);
            row.changes_first = oldest.last + 1;
        }
        self.bound_runs();
        if row.changes_first == first {
            return Ok(());
        }
        new.0.retain(|new| new.last >= row.changes_first);
        remove(first, row.changes_first, scope, database, write)
    }

    fn remember(&mut self, row: &ChangeRow) {
        let limits = self.row_limits();
        let (last, events, bytes) = (row.last, row.events.len() as u64, row.bytes as u64);
        let fits = |run: &&mut Run| !run.is_unread && limits.allow(run.events + events, run.bytes + bytes);
        match self.runs.back_mut().filter(fits) {
            Some(run) => {
                *run = Run { last, events: run.events + events, bytes: run.bytes + bytes, is_unread: false }
            }
            None => self.runs.push_back(Run { last, events, bytes, is_unread: false }),
        }
    }

    /// Forgets the sizes of rows in the middle. Those at the front are trimmed next, and those at the back are what
    /// watchers keep once the backlog has gone.
    fn bound_runs(&mut self) {
        let middle = RUNS_MAX / 2;
        while self.runs.len() > RUNS_MAX
            && let Some(Run { last, events, bytes, .. }) = self.runs.remove(middle + 1)
        {
            let run = &mut self.runs[middle];
            *run = Run { last, events: run.events + events, bytes: run.bytes + bytes, is_unread: true };
        }
    }

    /// Finds out what the first rows of the oldest run hold, until they add up to a full row.
    fn read(
        &mut self,
        mut rest: Run,
        first: u64,
        scope: Scope,
        database: &dyn StateDatabase,
    ) -> io::Result<()> {
        let limits = self.row_limits();
        let mut read = Vec::new();
        let (mut events, mut bytes) = (0, 0);
        // Whatever is left after the last row is removed as one.
        rest.is_unread = false;
        let keys = |from, to| {
            let (from, to) = (scope.number_key(Kind::Change, from), scope.number_key(Kind::Change, to));
            database.earlier_view().map(|view| view.keys(&from, &to))
        };
        for key in keys(first, rest.last + 1)? {
            let Ok(key) = key else {
                // If the first key cannot be read, it is removed with a few next to it: those after them may
                // well be readable.
                if read.is_empty() {
                    let lost = rest.share(first, limits);
                    (events, bytes) = (lost.events, lost.bytes);
                    read.push(lost);
                }
                rest.is_unread = read.last().is_some_and(|run| run.last < rest.last);
                break;
            };
            // A row that cannot be read counts as one change; the others in it stay counted in the rest.
            let row = database.get(&key).ok().flatten().unwrap_or_default();
            let run = Run {
                last: number_of_key(&key)?,
                events: events_count(&row).unwrap_or(1),
                bytes: row.len() as u64,
                is_unread: false,
            };
            (events, bytes) = (events + run.events, bytes + run.bytes);
            read.push(run);
            if run.last < rest.last && (events >= limits.events_max || bytes >= limits.bytes_max) {
                rest.is_unread = true;
                break;
            }
        }
        rest.events = rest.events.saturating_sub(events);
        rest.bytes = rest.bytes.saturating_sub(bytes);
        self.runs.push_front(rest);
        read.into_iter().rev().for_each(|run| self.runs.push_front(run));
        Ok(())
    }
}

/// Removes the rows from one position up to another. If not even their keys can be read, they stay until the
/// generation is dropped: nobody looks for them.
fn remove(
    from: u64,
    to: u64,
    scope: Scope,
    database: &dyn StateDatabase,
    write: &mut Rows,
) -> io::Result<()> {
    let [from, newest, to] = [from, to - 1, to].map(|position| scope.number_key(Kind::Change, position));
    let others = write.0.len();
    // The oldest were written long ago, unless very few are kept.
    for view in [<dyn StateDatabase>::earlier_view, <dyn StateDatabase>::view] {
        write.0.truncate(others);
        for key in view(database)?.keys(&from, &to) {
            let Ok(key) = key else { return Ok(()) };
            write.remove(key);
        }
        if write.0.last().is_some_and(|(key, _)| **key == newest) {
            break;
        }
    }
    Ok(())
}

/// Number of events in an encoded row.
pub(crate) fn events_count(row: &[u8]) -> io::Result<u64> {
    Cursor(row).u32_le().map(u64::from)
}

/// The events of an encoded row, in order.
pub(crate) fn decode(mut row: Bytes) -> io::Result<impl Iterator<Item = io::Result<WatchEvent>>> {
    let count = events_count(&row)?;
    row.advance(HEAD_BYTES);
    let next =
        move |_| WatchEvent::decode_length_delimited(&mut row).map_err(|e| damaged(format!("change: {e}")));
    Ok((0..count).map(next))
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::ExportedPosition;
    use evenkeel_protocol::v2::Record;

    use super::*;
    use crate::lsm::database::{KeyIter, RowIter, StateView, UserValue};
    use crate::testing::simulated_state::{SimulatedDatabase, SimulatedState};

    fn events(position: u64, count: usize) -> Vec<WatchEvent> {
        let record = Record { position, value: "x".repeat(100).into(), ..Record::default() };
        vec![WatchEvent { record: Some(record), ..WatchEvent::default() }; count]
    }

    #[test]
    fn positions_share_rows_and_are_never_split() {
        let limits = RowLimits { events_max: 4, bytes_max: 1_000 };
        let mut rows = ChangeRows::default();
        let pushed = [(1, 1), (2, 3), (3, 1), (7, 9), (8, 1)];
        let bytes: usize = pushed.iter().map(|(at, count)| rows.push(*at, events(*at, *count), limits)).sum();
        let rows: Vec<ChangeRow> = rows.into_iter().collect();
        let reported: Vec<_> = rows.iter().map(|row| (row.last, row.events.len())).collect();
        assert_eq!(reported, [(2, 4), (3, 1), (7, 9), (8, 1)]);
        assert_eq!(rows.iter().map(|row| row.bytes).sum::<usize>(), bytes);
        for row in rows {
            let encoded = Bytes::from(row.encode());
            assert_eq!(
                (encoded.len(), events_count(&encoded).unwrap()),
                (row.bytes, row.events.len() as u64)
            );
            assert_eq!(decode(encoded).unwrap().collect::<io::Result<Vec<_>>>().unwrap(), row.events);
        }
        let small = RowLimits { events_max: 99, bytes_max: 150 };
        let mut rows = ChangeRows::default();
        let _: usize = (1..=3).map(|at| rows.push(at, events(at, 1), small)).sum();
        assert_eq!(rows.into_iter().count(), 3);
    }

    #[test]
    fn truncated_row_is_damage() {
        assert!(decode(Bytes::from_static(b"abc")).is_err());
        let mut cut = decode(Bytes::from_static(&[1, 0, 0, 0, 5, 1])).unwrap();
        assert!(cut.next().unwrap().is_err());
    }

    const SCOPE: Scope = Scope { partition: 1, generation: 0 };

    struct Damaged<T> {
        rows: T,
        /// Keys from the first position up to the second cannot be read.
        keys: [u64; 2],
        /// If false, no value can be read.
        has_values: bool,
    }

    impl StateDatabase for Damaged<SimulatedDatabase> {
        fn get(&self, key: &[u8]) -> io::Result<Option<UserValue>> {
            if self.has_values { self.rows.get(key) } else { Err(damaged("value")) }
        }

        fn view(&self) -> io::Result<Box<dyn StateView>> {
            Ok(Box::new(Damaged { rows: self.rows.view()?, keys: self.keys, has_values: self.has_values }))
        }

        fn commit(&self, rows: Rows, sync: bool) -> io::Result<()> {
            self.rows.commit(rows, sync)
        }

        fn persist_within(&self, _: std::time::Duration) -> io::Result<()> {
            Ok(())
        }
    }

    impl StateView for Damaged<Box<dyn StateView>> {
        fn range(&self, _: &[u8], _: &[u8]) -> RowIter {
            Box::new(std::iter::once(Err(damaged("value"))))
        }

        fn keys(&self, from: &[u8], to: &[u8]) -> KeyIter {
            let [first, end] = self.keys;
            Box::new(self.rows.keys(from, to).map(move |key| match number_of_key(key.as_ref().unwrap())? {
                position if (first..end).contains(&position) => Err(damaged("key")),
                _ => key,
            }))
        }
    }

    /// Writes a change at each position, as a process that knows nothing of what earlier ones have written.
    /// Returns the bytes of the last one.
    fn write(
        database: &dyn StateDatabase,
        options: &StoreOptions,
        row: &mut PartitionRow,
        positions: impl Iterator<Item = u64>,
    ) -> u64 {
        let mut kept = RetainedChanges::new(options, row);
        let mut bytes = 0;
        for position in positions {
            let mut new = ChangeRows::default();
            bytes = new.push(position, events(position, 1), kept.row_limits()) as u64;
            row.changes_last = Some(position);
            row.changes_count += 1;
            row.changes_bytes += bytes;
            let mut rows = Rows::default();
            kept.take(&mut new, row, SCOPE, database, &mut rows).unwrap();
            for row in new {
                rows.insert(SCOPE.number_key(Kind::Change, row.last), row.encode());
            }
            database.commit(rows, false).unwrap();
        }
        bytes
    }

    #[test]
    fn unreadable_changes_are_trimmed() {
        let options = StoreOptions { changes_retained_max: 4, ..StoreOptions::default() };
        for damaged_keys in [[0, 0], [6, 7]] {
            let disk = SimulatedState::new();
            let mut row = PartitionRow::empty(0);
            for (positions, keys) in [(1..=7, [0, 0]), (8..=20, damaged_keys)] {
                let database = Damaged { rows: disk.open(), keys, has_values: false };
                let bytes = write(&database, &options, &mut row, positions);
                assert_eq!((row.changes_count, row.changes_bytes), (4, 4 * bytes));
            }
            assert_eq!(row.changes_first, 17);
            let keys = disk.open().view().unwrap().keys(&[], &[0xff]);
            let left: Vec<u64> = keys.map(|key| number_of_key(&key.unwrap()).unwrap()).collect();
            let unseen: &[u64] = if damaged_keys == [0, 0] { &[] } else { &[6] };
            assert_eq!(left, [unseen, &[17, 18, 19, 20]].concat());
        }
    }

    #[test]
    fn unreadable_keys_trim_few_extra_changes() {
        let disk = SimulatedState::new();
        let mut row = PartitionRow::empty(0);
        write(&disk.open(), &StoreOptions::default(), &mut row, 1..=1_000);
        let options =
            StoreOptions { changes_retained_bytes_max: row.changes_bytes, ..StoreOptions::default() };
        let database = Damaged { rows: disk.open(), keys: [1, 3], has_values: true };
        write(&database, &options, &mut row, 1_001..=1_010);
        assert!((3..100).contains(&row.changes_first), "{}", row.changes_first);
    }

    #[test]
    fn a_backlog_takes_bounded_memory_and_goes_in_steps() {
        let exporters = vec!["index".to_owned()];
        let options = StoreOptions { changes_retained_max: 4, exporters, ..StoreOptions::default() };
        let (disk, mut row) = (SimulatedState::new(), PartitionRow::empty(0));
        let (database, last) = (disk.open(), RUNS_MAX as u64 + 3 * READS_MAX);
        let mut kept = RetainedChanges::new(&options, &row);
        let mut apply = |row: &mut PartitionRow, position: Option<u64>| {
            let (mut new, mut rows) = (ChangeRows::default(), Rows::default());
            if let Some(position) = position {
                kept.stage(&mut new, row, position, events(position, 1));
            }
            kept.take(&mut new, row, SCOPE, &database, &mut rows).unwrap();
            for row in new {
                rows.insert(SCOPE.number_key(Kind::Change, row.last), row.encode());
            }
            database.commit(rows, false).unwrap();
            assert!(kept.runs.len() <= RUNS_MAX);
        };
        (1..=last).for_each(|position| apply(&mut row, Some(position)));
        assert_eq!(row.changes_count, last);
        row.exported =
            vec![ExportedPosition { exporter: "index".into(), position: last, parent_done: false }];
        apply(&mut row, None);
        assert!(row.changes_count > READS_MAX);
        (0..4).for_each(|_| apply(&mut row, None));
        assert_eq!((row.changes_count, row.changes_first), (4, last - 3));
    }

    #[test]
    fn trimming_is_infrequent_and_uses_little_memory() {
        let options = StoreOptions::default();
        let disk = SimulatedState::new();
        let database = disk.open();
        let mut row = PartitionRow::empty(0);
        let mut kept = RetainedChanges::new(&options, &row);
        let mut trimmed = 0;
        for position in 1..=2 * options.changes_retained_max {
            let mut new = ChangeRows::default();
            let first = row.changes_first;
            row.changes_count += 1;
            row.changes_bytes += new.push(position, events(position, 1), kept.row_limits()) as u64;
            kept.take(&mut new, &mut row, SCOPE, &database, &mut Rows::default()).unwrap();
            trimmed += u64::from(row.changes_first > first);
            assert!(
                row.changes_count <= options.changes_retained_max && kept.runs.len() as u64 <= ROW_SHARE + 2
            );
        }
        assert!((1..=TRIM_SHARE).contains(&trimmed), "{trimmed} times");
        assert!(row.changes_count > options.changes_retained_max * 99 / 100);
    }
}
