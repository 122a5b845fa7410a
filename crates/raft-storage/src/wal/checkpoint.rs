//! The checkpoint at the start of a segment: each group's hard state and range of entries.

use super::entry_codec;
use super::frame::{self, Kind, Salt, read_u64};
use super::group_index::{GroupIndex, INDEX_MAX, Inconsistency};
use crate::type_config::GroupId;
use crate::type_config::raft::{LogId, Vote};

const STATE_BYTES: usize = 96;
const HAS_VOTE: u64 = 1;
const VOTE_GRANTED: u64 = 2;
const HAS_COMMITTED: u64 = 4;
const HAS_PURGED: u64 = 8;
const HAS_ENTRIES: u64 = 16;

/// How many entries a checkpoint may announce beyond those that the WAL can hold: they were purged since, and
/// the segments that held them were deleted. This is more than any broker ever had memory for, since it kept
/// the location of each entry.
const PURGED_SINCE_MAX: u64 = 1 << 26;

/// A group's state as a checkpoint carries it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupState {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    range: Option<(u64, u64)>,
}

impl GroupState {
    /// The state of the group now.
    pub fn of(index: &GroupIndex) -> Self {
        let GroupIndex { vote, committed, purged, .. } = *index;
        Self { vote, committed, purged, range: index.range() }
    }

    /// Appends the state's frame to a checkpoint.
    pub fn encode_to(&self, buffer: &mut Vec<u8>, group: GroupId, salt: Salt) {
        let mut flags = 0;
        let mut numbers = [0_u64; STATE_BYTES / 8];
        if let Some(vote) = &self.vote {
            flags |= HAS_VOTE | if vote.committed { VOTE_GRANTED } else { 0 };
            numbers[1..3].copy_from_slice(&[vote.leader_id.term, vote.leader_id.node_id]);
        }
        for (log_id, flag, at) in [(&self.committed, HAS_COMMITTED, 3), (&self.purged, HAS_PURGED, 6)] {
            if let Some(log_id) = log_id {
                flags |= flag;
                let leader = log_id.committed_leader_id();
                numbers[at..at + 3].copy_from_slice(&[leader.term, leader.node_id, log_id.index]);
            }
        }
        if let Some((first, last)) = self.range {
            flags |= HAS_ENTRIES;
            numbers[9..11].copy_from_slice(&[first, last]);
        }
        numbers[0] = flags;
        let mut payload = [0; STATE_BYTES];
        for (bytes, number) in payload.as_chunks_mut().0.iter_mut().zip(numbers) {
            *bytes = number.to_le_bytes();
        }
        frame::FrameHeader { kind: Kind::GroupState, flags: 0, group, term: 0, node: 0, index: 0 }
            .encode_to(buffer, salt, &payload);
    }

    /// Reads the payload of a checkpoint's frame.
    pub fn decode(payload: &[u8]) -> Result<Self, Inconsistency> {
        if payload.len() != STATE_BYTES {
            return Err(Inconsistency::MalformedCheckpoint);
        }
        let number = |at: usize| read_u64(payload, at * 8);
        let flags = number(0);
        let log_id = |flag, at| {
            (flags & flag != 0).then(|| entry_codec::log_id(number(at), number(at + 1), number(at + 2)))
        };
        let range = (flags & HAS_ENTRIES != 0).then(|| (number(9), number(10)));
        if range.is_some_and(|(first, last)| first > last || last > INDEX_MAX) {
            return Err(Inconsistency::MalformedCheckpoint);
        }
        let (committed, purged) = (log_id(HAS_COMMITTED, 3), log_id(HAS_PURGED, 6));
        if [committed, purged].into_iter().flatten().any(|position| position.index > INDEX_MAX) {
            return Err(Inconsistency::MalformedCheckpoint);
        }
        Ok(Self {
            vote: (flags & HAS_VOTE != 0).then(|| Vote {
                leader_id: entry_codec::leader_id(number(1), number(2)),
                committed: flags & VOTE_GRANTED != 0,
            }),
            committed,
            purged,
            range,
        })
    }

    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The end of the log, and whether that is exact. A checkpoint has the leader of the last entry only if that is
    /// committed. Otherwise the result has an earlier leader.
    pub fn end(&self) -> (Option<LogId>, bool) {
        let Some((_, last)) = self.range else { return (self.purged, true) };
        let known = self.committed.or(self.purged);
        let leader = known.map_or_else(|| entry_codec::leader_id(0, 0), |known| known.leader_id);
        (Some(LogId::new(leader, last)), known.is_some_and(|known| known.index == last))
    }

    /// Whether a WAL that can hold this many frames now may once have held all the announced entries.
    fn is_plausible(&self, frames_max: u64) -> bool {
        self.range.is_none_or(|(first, last)| last - first < frames_max.saturating_add(PURGED_SINCE_MAX))
    }

    /// The index of a group known only from a checkpoint: moved frames have yet to deliver its entries. Fails
    /// if it announces more of them than is plausible for a WAL of at most `frames_max` frames.
    pub fn into_index(self, frames_max: u64) -> Result<GroupIndex, Inconsistency> {
        if !self.is_plausible(frames_max) {
            return Err(Inconsistency::MalformedCheckpoint);
        }
        let mut index = GroupIndex::with_missing(self.range);
        (index.vote, index.committed, index.purged) = (self.vote, self.committed, self.purged);
        Ok(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_may_announce_millions_of_purged_entries() {
        let announces =
            |last| GroupState { vote: None, committed: None, purged: None, range: Some((1, last)) };
        assert!(announces(40_000_000).is_plausible(0));
        assert!(!announces(1 << 32).is_plausible(1_000));
    }
}
