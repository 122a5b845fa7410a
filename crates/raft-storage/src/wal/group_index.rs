//! One group's hard state and positions, and where each of its entries is in the WAL. Pure.
//!
//! The same transitions serve a running WAL and its recovery, so that both agree on what a frame means.

use super::chunked::{Chunked, Removed};
use super::entry_codec;
use super::frame::{self, GRANTED, Kind, NO_LOG_ID};
use crate::type_config::GroupId;
use crate::type_config::raft::{CommittedLeaderId, LogId, Payload, Vote};

/// The largest index of an entry: the next index must not overflow.
pub const INDEX_MAX: u64 = u64::MAX - 2;

/// Where a frame is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Location {
    /// Sequence number of the segment; they begin at 1.
    pub segment: u64,
    pub offset: u64,
    /// Length of the whole frame.
    pub bytes: u32,
}

impl Location {
    /// The placeholder for an entry that a checkpoint announces and a later frame must deliver.
    const MISSING: Location = Location { segment: 0, offset: 0, bytes: frame::HEADER_BYTES as u32 };

    /// Bytes of the frame's payload.
    pub fn payload_bytes(&self) -> u64 {
        u64::from(self.bytes) - frame::HEADER_BYTES as u64
    }

    /// Whether no frame has delivered the entry.
    pub fn is_missing(&self) -> bool {
        *self == Self::MISSING
    }
}

/// One entry of a group.
#[derive(Debug, Clone)]
pub struct Slot {
    pub leader: CommittedLeaderId,
    pub location: Location,
    /// Payload bytes of the group up to and including this entry, counted from an arbitrary start.
    bytes_through: u64,
    /// The payload while it is in the cache.
    pub cached: Option<Payload>,
}

// There are millions of these: changing the size changes how much memory brokers are said to need, and how
// many entries they may keep.
const _: () = assert!(size_of::<Slot>() <= 96);

/// A frame or an append that contradicts the group's state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Inconsistency {
    #[error("entry {found} where {expected} must come next")]
    Gap { expected: u64, found: u64 },
    #[error("moved entry {0}, which the WAL does not hold")]
    MovedUnknown(LogId),
    #[error("a checkpoint that contradicts the frames before it")]
    Checkpoint,
    #[error("an entry index that is too large")]
    IndexTooLarge,
    #[error("a malformed checkpoint")]
    MalformedCheckpoint,
}

/// See the module.
#[derive(Debug, Default)]
pub struct GroupIndex {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    /// Whether `committed` has changed since a frame last recorded it.
    pub committed_unwritten: bool,
    /// Entries up to this index were durable before they were queued again behind others.
    pub moved_through: Option<u64>,
    /// Index of the first slot.
    first: u64,
    slots: Chunked<Slot>,
    /// Payload bytes up to the first slot, on the same count as the slots' own.
    bytes_before: u64,
}

impl GroupIndex {
    /// An index with placeholders for the entries in `range`, which moved frames have yet to deliver.
    pub fn with_missing(range: Option<(u64, u64)>) -> Self {
        let Some((first, last)) = range else { return Self::default() };
        let leader = entry_codec::leader_id(0, 0);
        let missing = |_| Slot { leader, location: Location::MISSING, bytes_through: 0, cached: None };
        Self { first, slots: (first..=last).map(missing).collect(), ..Self::default() }
    }

    /// Indexes of the first and the last entry, if there are any.
    pub fn range(&self) -> Option<(u64, u64)> {
        (!self.slots.is_empty()).then(|| (self.first, self.first + self.slots.len() as u64 - 1))
    }

    /// The last entry, or the last purged one.
    pub fn last_log_id(&self) -> Option<LogId> {
        match (self.range(), self.slots.last()) {
            (Some((_, last)), Some(slot)) => Some(LogId::new(slot.leader, last)),
            _ => self.purged,
        }
    }

    /// The last entry that is durable if all frames before this segment and offset are, or the last purged
    /// one.
    pub fn durable(&self, until: (u64, u64)) -> Option<LogId> {
        let is_durable = |index, slot: &Slot| {
            (slot.location.segment, slot.location.offset) < until || Some(index) <= self.moved_through
        };
        let indexes = self.first..self.first + self.slots.len() as u64;
        let mut entries = indexes.rev().zip(self.slots.iter().rev());
        let last = entries.find(|(index, slot)| is_durable(*index, slot));
        last.map(|(index, slot)| LogId::new(slot.leader, index)).or(self.purged)
    }

    /// The entry's slot, if the log holds the entry.
    pub fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Like [`GroupIndex::slot`], but mutable.
    pub fn slot_mut(&mut self, index: u64) -> Option<&mut Slot> {
        self.slots.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// All entries with their indexes, ascending.
    pub fn entries(&self) -> impl Iterator<Item = (u64, &Slot)> {
        (self.first..).zip(self.slots.iter())
    }

    /// Whether an entry with this index may be appended now. An empty log that was never purged accepts any.
    pub fn check_append(&self, index: u64) -> Result<(), Inconsistency> {
        let expected = match (self.range(), &self.purged) {
            (Some((_, last)), _) => last + 1,
            (None, Some(purged)) => purged.index + 1,
            (None, None) => return Ok(()),
        };
        if index == expected { Ok(()) } else { Err(Inconsistency::Gap { expected, found: index }) }
    }

    /// Adds an entry that [`GroupIndex::check_append`] has accepted.
    pub fn push(&mut self, log_id: &LogId, location: Location, cached: Option<Payload>) {
        assert_eq!(self.check_append(log_id.index), Ok(()), "a group's entries have no gaps");
        if self.slots.is_empty() {
            self.first = log_id.index;
        }
        let bytes_through = self.bytes_through_last() + location.payload_bytes();
        self.slots.push(Slot { leader: *log_id.committed_leader_id(), location, bytes_through, cached });
    }

    /// Removes the entries after `last`, or all if `None`, and returns them.
    pub fn truncate_after(&mut self, last: Option<u64>) -> Removed<Slot> {
        self.moved_through = self.moved_through.min(last);
        let keep = last.map_or(0, |last| (last + 1).saturating_sub(self.first));
        self.slots.take_after(usize::try_from(keep).unwrap_or(usize::MAX))
    }

    /// Removes the entries up to `upto` and returns them.
    pub fn purge(&mut self, upto: LogId) -> Removed<Slot> {
        if self.purged.as_ref().is_some_and(|purged| purged.index >= upto.index) {
            return Removed::new();
        }
        let gone = (upto.index + 1).saturating_sub(self.first);
        let gone = usize::try_from(gone).unwrap_or(usize::MAX).min(self.slots.len());
        let removed = self.slots.take_first(gone);
        if let Some(last) = removed.iter().flatten().next_back() {
            self.bytes_before = last.bytes_through;
        }
        self.first += gone as u64;
        self.purged = Some(upto);
        removed
    }

    /// Whether the group has this entry, or one at the same index about which nothing more is known yet.
    pub fn may_have(&self, log_id: &LogId) -> bool {
        let slot = self.slot(log_id.index);
        slot.is_some_and(|slot| slot.location.is_missing() || slot.leader == *log_id.committed_leader_id())
    }

    /// Notes that the entry is now at `location`; returns where it was.
    pub fn relocate(&mut self, log_id: &LogId, location: Location) -> Result<Location, Inconsistency> {
        let leader = *log_id.committed_leader_id();
        let known = self.may_have(log_id);
        let slot =
            self.slot_mut(log_id.index).filter(|_| known).ok_or(Inconsistency::MovedUnknown(*log_id))?;
        slot.leader = leader;
        Ok(std::mem::replace(&mut slot.location, location))
    }

    /// Payload bytes of the entries after `index`, or of all if `None`. Constant time.
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        let all = self.bytes_through_last();
        match index.filter(|index| *index >= self.first) {
            Some(index) => self.slot(index).map_or(0, |slot| all - slot.bytes_through),
            None => all - self.bytes_before,
        }
    }

    /// See [`GroupLog::last_beyond`](super::GroupLog::last_beyond).
    pub fn last_beyond(&self, bytes: u64) -> Option<u64> {
        let through = self.bytes_through_last().saturating_sub(bytes);
        let before = self.slots.partition_point(|slot| slot.bytes_through < through);
        (through > self.bytes_before).then_some(self.first + before as u64)
    }

    /// See [`GroupLog::last_before`](super::GroupLog::last_before).
    pub fn last_before(&self, leader: CommittedLeaderId) -> Option<LogId> {
        let earlier = self.slots.partition_point(|slot| slot.leader < leader);
        match earlier.checked_sub(1) {
            Some(at) => Some(LogId::new(self.slots.get(at)?.leader, self.first + at as u64)),
            None => self.purged.filter(|purged| purged.leader_id < leader),
        }
    }

    fn bytes_through_last(&self) -> u64 {
        self.slots.last().map_or(self.bytes_before, |slot| slot.bytes_through)
    }

    /// Recounts payload bytes after moved entries have filled in what a checkpoint announced.
    pub fn recount_bytes(&mut self) {
        let mut through = self.bytes_before;
        for slot in self.slots.iter_mut() {
            through += slot.location.payload_bytes();
            slot.bytes_through = through;
        }
    }

    /// Index of the first entry that no frame has delivered.
    pub fn first_missing(&self) -> Option<u64> {
        self.entries().find(|(_, slot)| slot.location.is_missing()).map(|(index, _)| index)
    }
}

/// Header of the frame that records a position.
pub fn position_frame(kind: Kind, group: GroupId, position: Option<&LogId>) -> frame::FrameHeader {
    match position {
        Some(log_id) => {
            let leader = log_id.committed_leader_id();
            let (term, node) = (leader.term, leader.node_id);
            frame::FrameHeader { kind, flags: 0, group, term, node, index: log_id.index }
        }
        None => frame::FrameHeader { kind, flags: NO_LOG_ID, group, term: 0, node: 0, index: 0 },
    }
}

/// Header of the frame that records a vote.
pub fn vote_frame(group: GroupId, vote: &Vote) -> frame::FrameHeader {
    let flags = if vote.committed { GRANTED } else { 0 };
    let (term, node) = (vote.leader_id.term, vote.leader_id.node_id);
    frame::FrameHeader { kind: Kind::Vote, flags, group, term, node, index: 0 }
}
