//! Cuts a partition's changes into pages for watches and exporters. Pure.

use std::borrow::Cow;

use evenkeel_protocol::Position;
use evenkeel_protocol::v2::WatchEvent;

/// Changes that one page examines, however few of them it returns.
const CHANGES_SCANNED_MAX: usize = 10_000;

/// A page of a partition's changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Changes {
    pub events: Vec<WatchEvent>,
    /// Everything up to here has been examined: continue after it.
    pub up_to: Position,
}

/// Accumulates the next page of changes after a position, for keys that begin with `prefix`: about `limit`
/// events or `bytes_max` bytes, but never only a part of a position.
#[derive(Debug)]
pub struct ChangesPage<'a> {
    changes: Changes,
    after: u64,
    prefix: &'a [u8],
    limit: usize,
    bytes_max: usize,
    /// Position of the last event examined.
    position: u64,
    scanned: usize,
    bytes: usize,
    /// Number of events before those of `position`.
    before: usize,
}

impl<'a> ChangesPage<'a> {
    /// The page ends with `up_to`, beyond which no change may be added, unless it is full earlier.
    pub fn new(after: Position, up_to: Position, prefix: &'a [u8], limit: usize, bytes_max: usize) -> Self {
        let changes = Changes { events: Vec::new(), up_to: up_to.max(after) };
        let (after, position) = (after.0, after.0);
        Self { changes, after, prefix, limit, bytes_max, position, scanned: 0, bytes: 0, before: 0 }
    }

    /// Examines the next change, in order. Returns `false` if the page is full without it.
    pub fn add(&mut self, event: Cow<'_, WatchEvent>) -> bool {
        let Some(record) = &event.record else { return true };
        let position = record.position;
        // A row may begin before the requested position.
        if position <= self.after {
            return true;
        }
        if position > self.position {
            let events = self.changes.events.len();
            if self.scanned >= CHANGES_SCANNED_MAX || events >= self.limit || self.bytes >= self.bytes_max {
                return self.end_before(position);
            }
            (self.position, self.before) = (position, events);
        }
        self.scanned += 1;
        if record.key.starts_with(self.prefix) {
            self.bytes += record.key.len() + record.value.len();
            self.changes.events.push(event.into_owned());
            // The changes of a write stay together: those that do not fit beside others get a page of their
            // own.
            if self.bytes > self.bytes_max && self.before > 0 {
                self.changes.events.truncate(self.before);
                return self.end_before(position);
            }
        }
        true
    }

    fn end_before(&mut self, position: u64) -> bool {
        self.changes.up_to = Position(position - 1);
        false
    }

    /// Returns the page.
    pub fn end(self) -> Changes {
        self.changes
    }
}
