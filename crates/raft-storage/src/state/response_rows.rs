//! How responses to requests are stored in the state database: one after the other, many to a row, since a
//! row costs the database more than its content.
//!
//! The newest row grows until it is full, and is written again with each batch. Little of that reaches the
//! database, because [`write_behind`](crate::state::write_behind) coalesces it. Nothing is removed from a
//! row. Once most responses are superseded by later ones to the same clients, the live ones are rewritten and
//! the earlier rows are deleted.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;

use evenkeel_protocol::internal::v1::Outcome;
use prost::Message;

use super::fingerprint::Fingerprint;
use super::layout::{Cursor, Kind, Scope, damaged};
use crate::lsm::database::Rows;

/// A row that has reached this many bytes takes no more.
const ROW_BYTES: usize = 2 * 1024;

/// A client's last response, and the request it belongs to.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Response {
    pub sequence: u64,
    pub position: u64,
    pub outcome: Outcome,
    /// `None` if release 0.1.0 stored the response.
    pub fingerprint: Option<Fingerprint>,
}

/// Fields that follow those of the encoded [`Outcome`], with numbers that it does not use. Release 0.1.0
/// skips them as unknown.
#[derive(Clone, PartialEq, prost::Message)]
struct OutcomeExtension {
    /// 0 for none.
    #[prost(fixed64, tag = "2047")]
    fingerprint: u64,
}

impl Response {
    /// Appends the response as it is stored in rows and snapshots.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.sequence.to_le_bytes());
        bytes.extend_from_slice(&self.position.to_le_bytes());
        let extension = OutcomeExtension { fingerprint: self.fingerprint.map_or(0, |known| known.0.get()) };
        // Cannot fail: a Vec grows.
        let _ = (self.outcome.encode(bytes), extension.encode(bytes));
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut numbers = Cursor(bytes);
        let (sequence, position) = (numbers.u64_le()?, numbers.u64_le()?);
        let undecodable = |error| damaged(format!("response: {error}"));
        let outcome = Outcome::decode(numbers.0).map_err(undecodable)?;
        let extension = OutcomeExtension::decode(numbers.0).map_err(undecodable)?;
        let fingerprint = NonZeroU64::new(extension.fingerprint).map(Fingerprint);
        Ok(Self { sequence, position, outcome, fingerprint })
    }
}

/// The rows of one partition, by number. Those before `number` are full and written.
#[derive(Default)]
pub(crate) struct ResponseRows {
    /// Written, and no longer needed.
    obsolete: Range<u64>,
    /// Written, and needed until their live responses have been pushed again.
    earlier: Range<u64>,
    earlier_responses: usize,
    first: u64,
    number: u64,
    /// Rows from `number` on that are not written or not full.
    growing: Vec<Vec<u8>>,
    changed: bool,
    responses: usize,
}

impl ResponseRows {
    /// The rows that the state database already has: the range of their numbers, and how many responses they
    /// hold.
    pub(crate) fn written(numbers: Range<u64>, responses: usize) -> Self {
        Self { first: numbers.start, number: numbers.end, responses, ..Self::default() }
    }

    /// Number of responses, live or superseded.
    pub(crate) fn responses(&self) -> usize {
        self.responses
    }

    /// Adds a response to the client.
    pub(crate) fn push(&mut self, client: u64, response: &Response) {
        if self.growing.last().is_none_or(|newest| newest.len() >= ROW_BYTES) {
            self.growing.push(Vec::new());
        }
        let Some(row) = self.growing.last_mut() else { return };
        row.extend_from_slice(&client.to_le_bytes());
        row.extend_from_slice(&[0; 4]);
        let start = row.len();
        response.encode(row);
        let length = (row.len() - start) as u32;
        row[start - 4..start].copy_from_slice(&length.to_le_bytes());
        self.responses += 1;
        self.changed = true;
    }

    /// Closes the existing rows, which must have been written. Their live responses are to be pushed again.
    pub(crate) fn start_rewrite(&mut self) {
        let next = self.number + self.growing.len() as u64;
        (self.earlier, self.earlier_responses) = (self.first..next, self.responses);
        (self.first, self.number) = (next, next);
        self.growing.clear();
    }

    /// Marks the earlier rows for deletion, once their live responses have been pushed again.
    pub(crate) fn finish_rewrite(&mut self) {
        self.obsolete = std::mem::take(&mut self.earlier);
        self.responses -= std::mem::take(&mut self.earlier_responses);
    }

    /// Writes the rows that changed since the last call.
    pub(crate) fn write(&mut self, scope: Scope, rows: &mut Rows) {
        let key = |number| scope.number_key(Kind::Responses, number);
        std::mem::take(&mut self.obsolete).for_each(|number| rows.remove(key(number)));
        if !std::mem::take(&mut self.changed) {
            return;
        }
        for (number, row) in (self.number..).zip(&self.growing) {
            rows.insert(key(number), row.as_slice());
        }
        let newest = self.growing.pop_if(|newest| newest.len() < ROW_BYTES);
        self.number += self.growing.len() as u64;
        self.growing.clear();
        self.growing.extend(newest);
    }
}

/// The content of a row: clients with their responses, oldest first.
pub(crate) fn decode(row: &[u8]) -> impl Iterator<Item = io::Result<(u64, Response)>> + '_ {
    let mut left = row;
    std::iter::from_fn(move || {
        // Taken, so that nothing follows an error.
        let mut next = Cursor(std::mem::take(&mut left));
        (!next.0.is_empty()).then(|| {
            let client = next.u64_le()?;
            let bytes = next.u32_le()? as usize;
            let (response, rest) =
                next.0.split_at_checked(bytes).ok_or_else(|| damaged("a response is truncated"))?;
            let response = Response::decode(response)?;
            left = rest;
            Ok((client, response))
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use evenkeel_protocol::internal::v1::outcome;

    use super::*;

    const SCOPE: Scope = Scope { partition: 1, generation: 0 };

    fn push(rows: &mut ResponseRows, client: u64, position: u64) {
        rows.push(
            client,
            &Response { sequence: 1, position, outcome: Outcome::default(), fingerprint: None },
        );
    }

    /// Writes the changes over what is there.
    fn write(rows: &mut ResponseRows, there: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> usize {
        let mut changed = Rows::default();
        rows.write(SCOPE, &mut changed);
        let count = changed.0.len();
        for (key, row) in changed.0 {
            match row {
                Some(row) => drop(there.insert(key.to_vec(), row.to_vec())),
                None => assert!(there.remove(&*key).is_some(), "a row is removed that was never there"),
            }
        }
        count
    }

    fn positions(there: &BTreeMap<Vec<u8>, Vec<u8>>) -> Vec<u64> {
        there.values().flat_map(|row| decode(row)).map(|item| item.unwrap().1.position).collect()
    }

    #[test]
    fn newest_row_grows_until_full() {
        let (mut rows, mut there) = (ResponseRows::default(), BTreeMap::new());
        for position in 0..500 {
            push(&mut rows, position % 3, position);
            assert_eq!(write(&mut rows, &mut there), 1);
        }
        assert_eq!(write(&mut rows, &mut there), 0, "nothing changed");
        assert_eq!((positions(&there), rows.responses()), ((0..500).collect(), 500));
        assert_eq!(there.len(), 500usize.div_ceil(ROW_BYTES.div_ceil(28)));
        (500..1_000).for_each(|position| push(&mut rows, 9, position));
        assert!(write(&mut rows, &mut there) < 10);
        assert_eq!(positions(&there), (0..1_000).collect::<Vec<_>>());
    }

    #[test]
    fn obsolete_rows_are_deleted_with_the_next_write() {
        let (mut rows, mut there) = (ResponseRows::default(), BTreeMap::new());
        (0..200).for_each(|position| push(&mut rows, 0, position));
        write(&mut rows, &mut there);
        rows.start_rewrite();
        for position in [198, 199] {
            push(&mut rows, position, position);
            write(&mut rows, &mut there);
        }
        assert_eq!((positions(&there).len(), rows.responses()), (202, 202));
        rows.finish_rewrite();
        assert_eq!(positions(&there).len(), 202);
        write(&mut rows, &mut there);
        assert_eq!((positions(&there), rows.responses()), (vec![198, 199], 2));
    }

    #[test]
    fn a_response_is_read_with_and_without_its_fingerprint() {
        let outcome = Outcome { outcome: Some(outcome::Outcome::Superseded(Default::default())) };
        for fingerprint in [Some(Fingerprint::of(&[])), None] {
            let response = Response { sequence: 1, position: 2, outcome: outcome.clone(), fingerprint };
            let mut bytes = Vec::new();
            response.encode(&mut bytes);
            assert_eq!(bytes[16..] == outcome.encode_to_vec(), fingerprint.is_none());
            assert_eq!(Response::decode(&bytes).unwrap(), response);
        }
    }

    #[test]
    fn truncated_row_is_damage() {
        let (mut rows, mut there) = (ResponseRows::default(), BTreeMap::new());
        push(&mut rows, 7, 1);
        write(&mut rows, &mut there);
        let row = there.into_values().next().unwrap();
        for bytes in 1..row.len() {
            let items: Vec<_> = decode(&row[..bytes]).collect();
            assert!(matches!(items.as_slice(), [Err(_)]), "{bytes}");
        }
        assert_eq!(decode(&[]).count(), 0);
    }
}
