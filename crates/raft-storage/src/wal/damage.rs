//! Finds out what a damaged WAL still holds, and which groups the damage affects. Pure except for reading the
//! segments.
//!
//! Strict recovery ([`super::recovery`]) stops at the first invalid frame. This module reads past it, to
//! separate the intact groups from those that may have lost something. Those are then wiped and recovered
//! from their peers.
//!
//! # The group of a damaged frame
//! Its own header says so, but that may be the very part that is damaged. It is believed only if the frame
//! spans exactly the gap between its neighbours and
//! - flipping one bit of the header, or naming another group, makes the checksum match: then that is what the
//!   header was (a batch's own frame belongs to no group); or
//! - it is an entry, and either the one that its group had to append next, or one that the group already had
//!   and that was moved forward.
//!
//! Otherwise any group may have lost a frame, perhaps a vote that nothing else records, so all groups are
//! affected. They also are if a segment is missing or its start is invalid. A group that appears intact must
//! agree with every checkpoint and miss no entry. When in doubt, more is wiped than was lost, never less.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use super::batches::{Batches, Span};
use super::entry_codec::log_id;
use super::error::OpenWalError;
use super::frame::{self, FrameHeader, Kind, MOVED, Salt};
use super::group_index::{GroupIndex, Inconsistency, Location};
use super::recovery::{Replay, first_gap, list_segments, read_file, read_header};
use super::segment;
use crate::disk::{Disk, DiskFile};
use crate::type_config::GroupId;

/// Groups that may have lost something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Affected {
    /// These, perhaps none. All others are intact.
    Groups(BTreeSet<GroupId>),
    /// The damage may concern any group.
    All,
}

impl Affected {
    /// Nothing is damaged.
    pub fn none() -> Self {
        Self::Groups(BTreeSet::new())
    }

    /// Whether this group may have lost something.
    pub fn contains(&self, group: GroupId) -> bool {
        match self {
            Self::Groups(groups) => groups.contains(&group),
            Self::All => true,
        }
    }

    /// The groups that are in either.
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Groups(mut groups), Self::Groups(more)) => {
                groups.extend(more);
                Self::Groups(groups)
            }
            _ => Self::All,
        }
    }
}

impl fmt::Display for Affected {
    /// As arguments of the command line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("--all"),
            Self::Groups(groups) => {
                for (i, group) in groups.iter().enumerate() {
                    let separator = if i == 0 { "" } else { " " };
                    write!(f, "{separator}--partition {group}")?;
                }
                Ok(())
            }
        }
    }
}

/// What a WAL is certain to hold.
pub(super) struct Salvaged {
    pub salt: Salt,
    pub groups: BTreeMap<GroupId, GroupIndex>,
    pub files: BTreeMap<u64, Arc<dyn DiskFile>>,
    pub affected: Affected,
    /// Whether everything is valid. If not, and no group is affected, the damaged bytes belong to no group.
    pub is_intact: bool,
}

impl Salvaged {
    fn nothing() -> Self {
        Self {
            salt: Salt(0),
            groups: Default::default(),
            files: Default::default(),
            affected: Affected::All,
            is_intact: false,
        }
    }
}

/// Which groups of the WAL in `directory` may have lost something. Changes nothing.
///
/// # Errors
/// When the disk cannot be read, or a newer version wrote the WAL.
pub fn affected_groups(disk: &dyn Disk, directory: &Path) -> Result<Affected, OpenWalError> {
    Ok(salvaged(disk, directory)?.affected)
}

/// Whether everything in the WAL of `directory` is valid. If it is not, and yet no group is affected, the WAL
/// only has to be rewritten. Changes nothing.
///
/// # Errors
/// When the disk cannot be read, or a newer version wrote the WAL.
pub fn is_intact(disk: &dyn Disk, directory: &Path) -> Result<bool, OpenWalError> {
    Ok(salvaged(disk, directory)?.is_intact)
}

/// Reads the WAL, past any damage. Changes nothing.
pub(super) fn salvaged(disk: &dyn Disk, directory: &Path) -> Result<Salvaged, OpenWalError> {
    let sequences = list_segments(disk, directory)?;
    if first_gap(&sequences).is_some() {
        return Ok(Salvaged::nothing());
    }
    let mut reader = Reader {
        replay: Replay::new(disk, directory, &sequences)?,
        affected: BTreeSet::new(),
        files: BTreeMap::new(),
        next_batch: None,
        is_intact: true,
    };
    let mut headers = Vec::with_capacity(sequences.len());
    for sequence in sequences {
        match read_header(disk, directory, sequence) {
            Ok(header) => headers.push(header),
            Err(OpenWalError::Corrupt { .. }) => return Ok(Salvaged::nothing()),
            Err(error) => return Err(error),
        }
    }
    for (at, header) in headers.iter().enumerate() {
        let until = headers.get(at + 1).map(|next| next.first_batch);
        if !reader.read_segment(disk, directory, header, until)? {
            return Ok(Salvaged::nothing());
        }
    }
    let Reader { replay, mut affected, files, is_intact, .. } = reader;
    let Replay { salt, mut groups, .. } = replay;
    affected.extend(groups.iter().filter(|(_, i)| i.first_missing().is_some()).map(|(group, _)| *group));
    groups.retain(|group, _| !affected.contains(group));
    let is_intact = is_intact && affected.is_empty();
    let affected = Affected::Groups(affected);
    Ok(Salvaged { salt: salt.unwrap_or(Salt(0)), groups, files, affected, is_intact })
}

struct Reader {
    replay: Replay,
    affected: BTreeSet<GroupId>,
    files: BTreeMap<u64, Arc<dyn DiskFile>>,
    /// Known once a segment has been read.
    next_batch: Option<u64>,
    is_intact: bool,
}

impl Reader {
    /// Returns `false` if the damage may concern any group.
    fn read_segment(
        &mut self,
        disk: &dyn Disk,
        directory: &Path,
        header: &segment::Header,
        until: Option<u64>,
    ) -> Result<bool, OpenWalError> {
        let segment::Header { sequence, salt, first_batch } = *header;
        let (file, bytes) = read_file(disk, &segment::path(directory, sequence))?;
        self.files.insert(sequence, file);
        let is_first = self.replay.salt.is_none();
        if *self.replay.salt.get_or_insert(salt) != salt
            || self.next_batch.is_some_and(|expected| expected != first_batch)
        {
            return Ok(false);
        }
        let Some(offset) = self.read_checkpoint(&bytes, salt, is_first) else { return Ok(false) };
        let mut batches = Batches::new(&bytes, salt, offset, first_batch, until);
        for span in batches.by_ref() {
            self.is_intact &= matches!(span, Span::Frames(_));
            // An empty span marks a place where whole batches are missing.
            if let Span::Damaged(missing) = &span
                && missing.is_empty()
            {
                return Ok(false);
            }
            let (Span::Frames(frames) | Span::Damaged(frames)) = span;
            if !self.read_frames(&bytes[..frames.end], frames.start, sequence, salt) {
                return Ok(false);
            }
        }
        self.next_batch = Some(batches.next);
        Ok(true)
    }

    /// Reads frames from `offset` on, skipping invalid ones; returns `false` if it is not known which group
    /// those belonged to.
    fn read_frames(&mut self, bytes: &[u8], mut offset: usize, sequence: u64, salt: Salt) -> bool {
        while offset < bytes.len() {
            match frame::decode(&bytes[offset..], salt) {
                Ok((FrameHeader { kind: Kind::Batch, .. }, _)) => offset += frame::HEADER_BYTES,
                Ok((header, payload)) => {
                    let length = frame::HEADER_BYTES + payload.len();
                    let location =
                        Location { segment: sequence, offset: offset as u64, bytes: length as u32 };
                    if header.kind == Kind::Forget {
                        // Whatever the group lost before no longer matters.
                        self.affected.remove(&header.group);
                    }
                    if !self.affected.contains(&header.group) && self.replay.apply(&header, location).is_err()
                    {
                        self.affected.insert(header.group);
                    }
                    offset += length;
                }
                Err(_) => {
                    let end = frame::find_valid(bytes, offset + 1, salt).unwrap_or(bytes.len());
                    match owner(&bytes[offset..end], salt, &self.replay.groups) {
                        Some(Owner::Nobody) => {}
                        Some(Owner::Group(group)) => {
                            self.affected.insert(group);
                        }
                        None => return false,
                    }
                    offset = end;
                }
            }
        }
        true
    }

    /// Returns the offset after the checkpoint; `None` if it is damaged.
    fn read_checkpoint(&mut self, bytes: &[u8], salt: Salt, is_first: bool) -> Option<usize> {
        let mut offset = segment::HEADER_BYTES;
        let mut named = BTreeSet::new();
        loop {
            let (header, payload) = frame::decode(bytes.get(offset..)?, salt).ok()?;
            offset += frame::HEADER_BYTES + payload.len();
            match header.kind {
                Kind::GroupState => {
                    named.insert(header.group);
                    match self.replay.apply_state(header.group, payload, is_first) {
                        Err(Inconsistency::Checkpoint) => drop(self.affected.insert(header.group)),
                        applied => applied.ok()?,
                    }
                }
                Kind::CheckpointEnd if header.index == named.len() as u64 => {
                    // A group that lost every frame is found only in the checkpoint; one that the checkpoint
                    // does not list came from nowhere.
                    self.affected.extend(self.replay.groups.keys().filter(|group| !named.contains(group)));
                    return Some(offset);
                }
                _ => return None,
            }
        }
    }
}

/// The group of a damaged frame.
enum Owner {
    /// It was the batch's own frame.
    Nobody,
    Group(GroupId),
}

/// The owner of the damaged bytes between two valid frames, if they are one frame and there is no doubt.
fn owner(bytes: &[u8], salt: Salt, groups: &BTreeMap<GroupId, GroupIndex>) -> Option<Owner> {
    if bytes.len() < frame::HEADER_BYTES || bytes.len() > frame::HEADER_BYTES + frame::PAYLOAD_BYTES_MAX {
        return None;
    }
    let (head, payload) = bytes.split_at(frame::HEADER_BYTES);
    let mut tried = [0; frame::HEADER_BYTES];
    tried.copy_from_slice(head);
    for bit in 0..frame::HEADER_BYTES * 8 {
        tried[bit / 8] ^= 1 << (bit % 8);
        if let Some(header) = frame::decode_parts(&tried, payload, salt) {
            return Some(match header.kind {
                Kind::Batch => Owner::Nobody,
                _ => Owner::Group(header.group),
            });
        }
        tried[bit / 8] ^= 1 << (bit % 8);
    }
    let claimed = FrameHeader::unchecked(&tried, payload.len())?;
    for group in groups.keys() {
        tried[12..16].copy_from_slice(&group.to_le_bytes());
        if frame::decode_parts(&tried, payload, salt).is_some() {
            return Some(Owner::Group(*group));
        }
    }
    let index = groups.get(&claimed.group)?;
    let term_before = index.last_log_id().map_or(0, |last| last.committed_leader_id().term);
    let comes_next = claimed.index == index.last_log_id().map_or(0, |last| last.index + 1);
    let is = |flags| claimed.kind.is_entry() && claimed.flags == flags;
    let appended = is(0) && comes_next && claimed.term >= term_before;
    let moved = is(MOVED) && index.may_have(&log_id(claimed.term, claimed.node, claimed.index));
    (appended || moved).then_some(Owner::Group(claimed.group))
}
