//! Reads a file several times: first to verify it, and then for its lines.

use std::collections::HashMap;
use std::io::BufRead;

use bytes::Bytes;

use super::entries::{Entries, Entry};
use super::{Counts, FormatError, PartitionCounts, Summary};

/// A verified backup or segment.
#[derive(Clone, Debug)]
pub struct Checked {
    pub summary: Summary,
    /// How many lines there are, without the first and the last.
    pub lines: u64,
    /// For each partition that was started over, the line before which nothing counts.
    restarts: HashMap<u32, u64>,
}

/// The state of a key in a partition, unless a later line replaces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub number: u64,
    pub partition: u32,
    pub key: Bytes,
    /// `None` for a delete.
    pub value: Option<Bytes>,
    pub ttl_ms: u64,
}

impl Checked {
    /// Reads a file to its end. Calls `on_line` for each line, with its key if it is a change.
    ///
    /// # Errors
    /// If anything in it is not as it was written.
    pub fn read(input: impl BufRead, mut on_line: impl FnMut(Option<&[u8]>)) -> Result<Self, FormatError> {
        let (header, mut entries) = Entries::begin(input)?;
        let mut counts = PartitionCounts::default();
        let mut lines = 0;
        let mut restarts = HashMap::new();
        loop {
            match entries.next_entry()? {
                (_, Entry::Record { key, is_change, partition, .. }) => {
                    let partition = partition.unwrap_or_else(|| header.partition_of(&key));
                    let counts = counts.entry(partition).or_default();
                    counts.changes += u64::from(is_change);
                    counts.listed += u64::from(!is_change);
                    on_line(is_change.then_some(&key[..]));
                }
                (number, Entry::Anew { partition }) => {
                    restarts.insert(partition, number);
                    counts.remove(&partition);
                    on_line(None);
                }
                (_, Entry::End { ending, checksum }) => {
                    let summary = Summary {
                        header,
                        counts: Counts::total(&counts),
                        ending: ending.map(|ending| *ending),
                        checksum,
                    };
                    return Ok(Self { summary, lines, restarts });
                }
            }
            lines += 1;
        }
    }

    /// Reads the same input once more, up to the first error; it may have changed since. Leaves out the lines from
    /// before a partition was started over.
    pub fn lines<R: BufRead>(&self, input: R) -> impl Iterator<Item = Result<Line, FormatError>> + use<R> {
        let Self { summary: Summary { header, checksum: expected, .. }, restarts, .. } = self.clone();
        // A beginning that was valid in the first pass has been cut off.
        let mut state =
            Some(Entries::begin(input).map(|(_, entries)| entries).map_err(|error| match error {
                FormatError::Empty | FormatError::NoBackup => FormatError::CutShort { number: 1 },
                other => other,
            }));
        std::iter::from_fn(move || {
            loop {
                let next = match state.as_mut()? {
                    Ok(entries) => entries.next_entry(),
                    Err(_) => return state.take()?.err().map(Err),
                };
                match next {
                    Ok((number, Entry::Record { key, value, ttl_ms, partition, .. })) => {
                        let partition = partition.unwrap_or_else(|| header.partition_of(&key));
                        if restarts.get(&partition).is_none_or(|at| number > *at) {
                            return Some(Ok(Line { number, partition, key, value, ttl_ms }));
                        }
                    }
                    Ok((_, Entry::Anew { .. })) => {}
                    Ok((_, Entry::End { checksum, .. })) => {
                        state = (checksum != expected).then_some(Err(FormatError::Replaced));
                    }
                    Err(error) => state = Some(Err(error)),
                }
            }
        })
    }
}
