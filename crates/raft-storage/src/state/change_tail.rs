//! A partition's changes as they are applied, served from memory.
//!
//! Reading them from the state database forces a flush every few writes. With a single watcher, writes would
//! take half as long again.

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use evenkeel_protocol::Position;
use evenkeel_protocol::v2::WatchEvent;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::change_rows;
use super::changes_page::Changes;
use crate::lsm::database::UserValue;

/// Bytes that are buffered for a tail. One that lags more reads the rest from the database.
const BUFFERED_BYTES_MAX: usize = 512 << 10;

/// The buffer of a partition's tail, if there is one.
#[derive(Default)]
pub(crate) struct TailSlot(Mutex<Weak<Mutex<Buffered>>>);

struct Buffered {
    /// Rows with all changes after this position up to `up_to`.
    rows: Vec<UserValue>,
    after: u64,
    up_to: u64,
    bytes: usize,
}

impl Buffered {
    fn skip_to(&mut self, position: u64) {
        self.rows.clear();
        (self.after, self.up_to, self.bytes) = (position, position, 0);
    }
}

impl TailSlot {
    /// Whether the partition has a tail.
    pub(crate) fn is_wanted(&self) -> bool {
        self.0.lock().strong_count() > 0
    }

    /// Buffers the rows of what was applied up to a position, if they were kept, and publishes that position.
    /// The tail sees no position before it is published.
    pub(crate) fn applied(&self, rows: Option<Vec<UserValue>>, up_to: u64, publish: impl FnOnce()) {
        // Held until the position is published: a tail that began in between would miss these rows.
        let tail = self.0.lock();
        let tail = tail.upgrade();
        let mut buffered = tail.as_ref().map(|buffered| buffered.lock());
        if let Some(buffered) = &mut buffered {
            let bytes = rows.iter().flatten().map(|row| row.len()).sum::<usize>();
            match rows {
                Some(rows) if buffered.bytes + bytes <= BUFFERED_BYTES_MAX => {
                    buffered.rows.extend(rows);
                    (buffered.up_to, buffered.bytes) = (up_to, buffered.bytes + bytes);
                }
                _ => buffered.skip_to(up_to),
            }
        }
        publish();
    }
}

/// Receives a partition's changes as they are applied. A new tail replaces the previous one.
pub struct ChangeTail(Arc<Mutex<Buffered>>);

impl ChangeTail {
    pub(crate) fn new(subscription: &TailSlot, applied: &watch::Sender<u64>) -> Self {
        let mut tail = subscription.0.lock();
        let applied = *applied.borrow();
        let buffered = Buffered { rows: Vec::new(), after: applied, up_to: applied, bytes: 0 };
        let buffered = Arc::new(Mutex::new(buffered));
        *tail = Arc::downgrade(&buffered);
        Self(buffered)
    }

    /// Changes that were applied after a position, up to which the caller has everything. `None` if there are
    /// none, or if they have to be read from the database.
    pub fn next(&self, after: Position) -> Option<Changes> {
        let (rows, up_to) = {
            let mut buffered = self.0.lock();
            let (from, up_to) = (buffered.after, buffered.up_to);
            let rows = std::mem::take(&mut buffered.rows);
            buffered.skip_to(up_to);
            if after.0 < from || after.0 >= up_to {
                return None;
            }
            (rows, up_to)
        };
        let events = rows.into_iter().map(|row| events_after(after.0, row.into()));
        let events = events.collect::<io::Result<Vec<_>>>().ok()?;
        Some(Changes { events: events.into_iter().flatten().collect(), up_to: Position(up_to) })
    }
}

fn events_after(after: u64, row: Bytes) -> io::Result<Vec<WatchEvent>> {
    let is_new = |event: &WatchEvent| event.record.as_ref().is_some_and(|record| record.position > after);
    change_rows::decode(row)?.filter(|event| event.as_ref().map_or(true, is_new)).collect()
}
