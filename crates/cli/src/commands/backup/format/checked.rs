//! Reads a backup twice: to verify it and find its current lines, and then to yield those.

use std::collections::HashMap;
use std::io::BufRead;

use evenkeel_admin::import::item::{Item, Place};
use evenkeel_protocol::partition_under;
use xxhash_rust::xxh3::xxh3_128;

use super::entries::{Entries, Entry};
use super::{BackupError, Counts, Summary};

/// A verified backup, and which of its lines are current.
#[derive(Clone, Debug)]
pub struct Checked {
    pub summary: Summary,
    /// How many lines there are, without the first and the last.
    pub lines: u64,
    pub has_ttls: bool,
    /// The last lines of keys that changed after they were listed, by a hash that is too long to collide.
    last: HashMap<u128, u64>,
    /// For each partition that was started over, the line before which nothing counts.
    restarts: HashMap<u32, u64>,
}

impl Checked {
    /// Reads a backup to its end, and calls `on_line` for each line.
    ///
    /// # Errors
    /// If anything in it is not as it was written.
    pub fn read(input: impl BufRead, mut on_line: impl FnMut()) -> Result<Self, BackupError> {
        let (header, mut entries) = Entries::begin(input)?;
        let summary = Summary { header, counts: Counts::default() };
        let mut checked =
            Self { summary, lines: 0, has_ttls: false, last: HashMap::new(), restarts: HashMap::new() };
        while let Some((number, entry)) = entries.next_entry()? {
            checked.has_ttls |= matches!(entry, Entry::Record { ttl_ms: 1.., .. });
            match entry {
                Entry::Record { key, is_change: false, .. } => {
                    checked.summary.counts.listed += 1;
                    // Listed again, since its partition was started over.
                    if let Some(last) = checked.last.get_mut(&xxh3_128(&key)) {
                        *last = number;
                    }
                }
                Entry::Record { key, .. } | Entry::Deleted { key } => {
                    checked.summary.counts.changes += 1;
                    checked.last.insert(xxh3_128(&key), number);
                }
                Entry::Anew { partition } => {
                    checked.restarts.insert(partition, number);
                }
                Entry::End { .. } => {}
            }
            checked.lines += 1;
            on_line();
        }
        Ok(checked)
    }

    /// The records as they were at the moment of the backup, up to the first error. Reads the same input once
    /// more, which may have changed since, and calls `on_other` for each line that does not count.
    pub fn records(
        self,
        input: impl BufRead,
        mut on_other: impl FnMut(),
    ) -> impl Iterator<Item = Result<Item, BackupError>> {
        // A beginning that was valid in the first pass has been cut off.
        let mut state =
            Some(Entries::begin(input).map(|(_, entries)| entries).map_err(|error| match error {
                BackupError::Empty | BackupError::NoBackup => BackupError::CutShort { number: 1 },
                other => other,
            }));
        std::iter::from_fn(move || {
            loop {
                let next = match state.as_mut()? {
                    Ok(entries) => entries.next_entry(),
                    Err(_) => return state.take()?.err().map(Err),
                };
                match next {
                    Ok(Some((number, Entry::Record { key, value, ttl_ms, .. })))
                        if self.is_current(number, &key) =>
                    {
                        return Some(Ok(Item { place: Place::line(number), key, value, ttl_ms }));
                    }
                    Ok(Some(_)) => on_other(),
                    Ok(None) => state = None,
                    Err(error) => state = Some(Err(error)),
                }
            }
        })
    }

    fn is_current(&self, number: u64, key: &[u8]) -> bool {
        let is_last = || self.last.get(&xxh3_128(key)).is_none_or(|last| *last == number);
        let header = &self.summary.header;
        let began = || self.restarts.get(&partition_under(&header.colocations, key, header.partitions).0);
        (self.last.is_empty() || is_last())
            && (self.restarts.is_empty() || began().is_none_or(|at| number > *at))
    }
}
