//! Batches: what the committer writes and syncs at once, and how recovery tells a torn one from damage. Pure.
//!
//! A batch is a frame of its own kind, which holds the batch's number, length and checksum, followed by the
//! frames that were queued. Numbers increase by one across all segments; a segment's header holds the number
//! of its first batch. The next batch is written only after the previous one is durable. So:
//! - an invalid batch with a later one after it was durable and is damaged;
//! - so is one that must have existed according to the first number of a later segment;
//! - any other is the end of the WAL: nothing in it was acknowledged, whatever part of it the disk kept, in
//!   whatever order.
//!
//! Bytes after the last batch are ignored: segments are preallocated.

use std::ops::Range;

use super::frame::{self, FrameHeader, HEADER_BYTES, Kind, Salt};
use super::segment;

/// Contents of a batch's own frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    pub number: u64,
    /// Total length of the frames in it.
    pub bytes: u64,
    /// CRC32C of these frames.
    pub checksum: u32,
}

impl BatchHeader {
    fn of(header: &FrameHeader) -> Option<Self> {
        let checksum = u32::try_from(header.node).ok()?;
        (header.kind == Kind::Batch).then_some(Self { number: header.index, bytes: header.term, checksum })
    }

    fn frame(&self) -> FrameHeader {
        let (term, node) = (self.bytes, u64::from(self.checksum));
        FrameHeader { kind: Kind::Batch, flags: 0, group: 0, term, node, index: self.number }
    }
}

/// Completes a batch that began with space for its header.
pub fn seal(batch: &mut [u8], number: u64, salt: Salt) {
    let Some((header, frames)) = batch.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let sealed = BatchHeader { number, bytes: frames.len() as u64, checksum: crc32c::crc32c(frames) };
    *header = sealed.frame().encode(salt, &[]);
}

/// A byte range of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Span {
    /// The frames of a valid batch.
    Frames(Range<usize>),
    /// Bytes that were durable and are no longer valid, batch headers included.
    Damaged(Range<usize>),
}

/// Iterates over a segment's batches.
#[derive(Debug)]
pub struct Batches<'a> {
    bytes: &'a [u8],
    salt: Salt,
    /// Where the next batch begins; at the end, where the WAL continues.
    pub offset: usize,
    /// Number of the next batch.
    pub next: u64,
    /// Number of the next segment's first batch; `None` for the last segment.
    until: Option<u64>,
    /// Whether the segment ends in a batch that is incomplete.
    pub torn: bool,
}

impl<'a> Batches<'a> {
    /// `offset` is the end of the segment's checkpoint.
    pub fn new(bytes: &'a [u8], salt: Salt, offset: usize, first: u64, until: Option<u64>) -> Self {
        Self { bytes, salt, offset, next: first, until, torn: false }
    }

    fn header_at(&self, offset: usize) -> Option<BatchHeader> {
        let head = self.bytes.get(offset..)?.first_chunk::<HEADER_BYTES>()?;
        BatchHeader::of(&frame::decode_parts(head, &[], self.salt)?)
    }

    /// The frames of the batch at `offset`, as far as they are present, if it is the next one expected.
    fn expected_at(&self, offset: usize) -> Option<(BatchHeader, Range<usize>)> {
        let header = self.header_at(offset).filter(|header| header.number == self.next)?;
        let from = offset + HEADER_BYTES;
        let end = usize::try_from(header.bytes).ok().and_then(|bytes| from.checked_add(bytes));
        Some((header, from..end.map_or(self.bytes.len(), |end| end.min(self.bytes.len()))))
    }

    /// The first batch at or after `offset` that proves that the next one was durable.
    fn later(&self, offset: usize) -> Option<(usize, u64)> {
        let last = self.bytes.len().checked_sub(HEADER_BYTES)?;
        (offset..=last).filter(|at| frame::could_be(Kind::Batch, &self.bytes[*at..])).find_map(|at| {
            let number = self.header_at(at)?.number;
            (number > self.next && self.until.is_none_or(|until| number < until)).then_some((at, number))
        })
    }
}

impl Iterator for Batches<'_> {
    type Item = Span;

    fn next(&mut self) -> Option<Span> {
        if self.until.is_some_and(|until| self.next >= until) {
            return None;
        }
        let expected = self.expected_at(self.offset);
        if let Some((header, frames)) = &expected
            && frames.len() as u64 == header.bytes
            && crc32c::crc32c(&self.bytes[frames.clone()]) == header.checksum
        {
            (self.offset, self.next) = (frames.end, header.number + 1);
            return Some(Span::Frames(frames.clone()));
        }
        let from = self.offset;
        if let Some((at, number)) = self.later(from) {
            (self.offset, self.next) = (at, number);
            return Some(Span::Damaged(from..at));
        }
        let Some(until) = self.until else {
            self.torn = expected.is_some();
            return None;
        };
        // These are the last batches of a finished segment: where they ended is known only if a single one is
        // damaged.
        let end = match expected {
            Some((_, frames)) if until == self.next + 1 => frames.end,
            _ => self.bytes.len(),
        };
        (self.offset, self.next) = (end, until);
        Some(Span::Damaged(from..end))
    }
}

/// Where the last batch of an undamaged segment begins: everything before it was durable. `None` if nothing
/// was written after its checkpoint, or if it is not a segment. For tools and tests that inspect the disk of
/// a stopped broker.
pub fn last_write(segment: &[u8]) -> Option<usize> {
    let segment::Header { salt, first_batch, .. } = segment::decode_header(segment).ok()?;
    let mut offset = segment::HEADER_BYTES;
    loop {
        let (header, payload) = frame::decode(segment.get(offset..)?, salt).ok()?;
        offset += HEADER_BYTES + payload.len();
        if header.kind == Kind::CheckpointEnd {
            break;
        }
    }
    Batches::new(segment, salt, offset, first_batch, None)
        .filter_map(|span| match span {
            Span::Frames(frames) => Some(frames.start - HEADER_BYTES),
            Span::Damaged(_) => None,
        })
        .last()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: Salt = Salt(3);

    /// Batches with these numbers, each with one frame, and where each begins.
    fn batches(numbers: Range<u64>) -> (Vec<u8>, Vec<usize>) {
        let (mut bytes, mut starts) = (Vec::new(), Vec::new());
        for number in numbers {
            starts.push(bytes.len());
            let mut batch = vec![0; HEADER_BYTES];
            let header =
                FrameHeader { kind: Kind::Blank, flags: 0, group: 1, term: 1, node: 1, index: number };
            header.encode_to(&mut batch, SALT, b"");
            seal(&mut batch, number, SALT);
            bytes.extend(batch);
        }
        (bytes, starts)
    }

    fn walk(bytes: &[u8], first: u64, until: Option<u64>) -> (Vec<Span>, usize, u64, bool) {
        let mut walk = Batches::new(bytes, SALT, 0, first, until);
        let spans = walk.by_ref().collect();
        (spans, walk.offset, walk.next, walk.torn)
    }

    const ONE: usize = 2 * HEADER_BYTES;

    #[test]
    fn ignores_zeros_and_older_batches_after_the_end() {
        let (mut bytes, _) = batches(7..10);
        let end = bytes.len();
        let whole: Vec<_> = (0..3).map(|n| Span::Frames(n * ONE + HEADER_BYTES..(n + 1) * ONE)).collect();
        bytes.extend([0; 500]);
        bytes.extend(batches(3..6).0);
        assert_eq!(walk(&bytes, 7, None), (whole.clone(), end, 10, false));
        assert_eq!(walk(&bytes, 7, Some(10)), (whole, end, 10, false));
    }

    #[test]
    fn torn_last_batch_ends_the_wal() {
        let (bytes, starts) = batches(7..10);
        for at in starts[2]..bytes.len() {
            let mut torn = bytes.clone();
            torn[at] ^= 1;
            let (spans, end, next, _) = walk(&torn, 7, None);
            assert_eq!((spans.len(), end, next), (2, starts[2], 9), "byte {at}");
        }
        let (.., torn) = walk(&bytes[..bytes.len() - 1], 7, None);
        assert!(torn);
    }

    #[test]
    fn invalid_batch_before_a_later_one_is_damage() {
        let (bytes, starts) = batches(7..10);
        for at in starts[0]..starts[2] {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let (spans, end, next, _) = walk(&damaged, 7, None);
            let affected = at / ONE;
            assert_eq!(spans[affected], Span::Damaged(starts[affected]..starts[affected + 1]), "byte {at}");
            assert_eq!((spans.len(), end, next), (3, bytes.len(), 10), "byte {at}");
        }
    }

    #[test]
    fn finished_segment_ends_where_the_next_begins() {
        let (bytes, starts) = batches(7..10);
        let mut damaged = bytes.clone();
        damaged[starts[2] + HEADER_BYTES] ^= 1;
        let (spans, ..) = walk(&damaged, 7, Some(10));
        assert_eq!(spans[2], Span::Damaged(starts[2]..bytes.len()));
        let (spans, .., next, _) = walk(&bytes, 7, Some(12));
        assert_eq!((&spans[3], next), (&Span::Damaged(bytes.len()..bytes.len()), 12));
    }

    #[test]
    fn missing_batch_before_a_later_one_is_damage() {
        let bytes = [batches(7..8).0, batches(9..10).0].concat();
        let (spans, end, next, torn) = walk(&bytes, 7, None);
        assert_eq!(spans[1], Span::Damaged(ONE..ONE));
        assert_eq!((spans.len(), end, next, torn), (3, bytes.len(), 10, false));
    }
}
