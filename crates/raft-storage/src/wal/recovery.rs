//! Reads the WAL back at startup: every segment, every frame, every checksum.
//!
//! A torn batch at the end of the last segment is dropped: the WAL continues in its place. Anything else that
//! is invalid stops the start with the file, the offset and the remedy, since going on could drop
//! acknowledged records:
//! - an invalid batch with a later one after it, or in any but the last segment;
//! - an invalid segment header or checkpoint (they are durable before the segment gets its name);
//! - a segment or entry that is missing between others; a frame that does not fit what came before it.
//!
//! So nothing is assumed about the order in which a disk writes unsynced data ([`super::batches`]). A torn
//! last batch cannot be distinguished from one that the disk damaged later.
//!
//! The last segment is synced before the WAL is used: what a dead process wrote may be readable but not
//! durable yet.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::batches::{Batches, Span};
use super::checkpoint::GroupState;
use super::entry_codec::log_id;
use super::error::OpenWalError;
use super::frame::{self, FrameHeader, GRANTED, Kind, MOVED, NO_LOG_ID, Salt};
use super::group_index::{GroupIndex, INDEX_MAX, Inconsistency, Location};
use super::segment::{self, BadHeader};
use crate::disk::{Disk, DiskFile, is_full};
use crate::type_config::GroupId;
use crate::type_config::raft::Vote;

/// A segment as found.
#[derive(Debug)]
pub struct RecoveredSegment {
    pub sequence: u64,
    pub file: Arc<dyn DiskFile>,
    /// Bytes in use: header, checkpoint and batches.
    pub bytes: u64,
    /// Bytes of its header and checkpoint.
    pub start_bytes: u64,
}

/// What the directory held. Always has at least one segment.
#[derive(Debug)]
pub struct Recovered {
    pub salt: Salt,
    pub segments: Vec<RecoveredSegment>,
    pub groups: BTreeMap<GroupId, GroupIndex>,
    /// Number of the batch that comes next.
    pub next_batch: u64,
}

/// Number of a WAL's first batch.
const FIRST_BATCH: u64 = 1;

/// Reads the WAL in `directory` up to a torn end, and ensures that what it returns is durable. An empty
/// directory becomes an empty WAL with the salt `fresh_salt`.
pub fn recover(disk: &dyn Disk, directory: &Path, fresh_salt: Salt) -> Result<Recovered, OpenWalError> {
    disk.create_directory(directory).map_err(io_error("create the directory", directory))?;
    let names = disk.list(directory).map_err(io_error("list the directory", directory))?;
    for name in names.iter().filter(|name| segment::is_unfinished(name)) {
        let path = directory.join(name);
        disk.remove(&path).map_err(io_error("remove the unfinished segment", &path))?;
    }
    let sequences = list_segments(disk, directory)?;
    if let Some(missing) = first_gap(&sequences) {
        return Err(OpenWalError::MissingSegment { path: segment::path(directory, missing) });
    }
    if sequences.is_empty() {
        return create_first(disk, directory, fresh_salt);
    }

    let mut replay = Replay::new(disk, directory, &sequences)?;
    let mut segments = Vec::with_capacity(sequences.len());
    let mut next_batch = None;
    for (at, sequence) in sequences.iter().enumerate() {
        // A finished segment ends with the batch before the first one of the next segment.
        let until = match sequences.get(at + 1) {
            Some(next) => Some(read_header(disk, directory, *next)?.first_batch),
            None => None,
        };
        segments.push(read_segment(disk, directory, *sequence, until, &mut next_batch, &mut replay)?);
    }
    disk.sync_directory(directory).map_err(io_error("sync the directory", directory))?;

    let Replay { salt, mut groups, .. } = replay;
    for (group, index) in &mut groups {
        if let Some(missing) = index.first_missing() {
            return Err(OpenWalError::MissingEntry {
                path: directory.to_owned(),
                group: *group,
                index: missing,
            });
        }
        index.recount_bytes();
    }
    let next_batch = next_batch.unwrap_or(FIRST_BATCH);
    Ok(Recovered { salt: salt.unwrap_or(fresh_salt), segments, groups, next_batch })
}

/// Sequence numbers of the segments in `directory`, ascending.
pub(super) fn list_segments(disk: &dyn Disk, directory: &Path) -> Result<Vec<u64>, OpenWalError> {
    let names = disk.list(directory).map_err(io_error("list the directory", directory))?;
    let mut sequences: Vec<u64> = names.iter().filter_map(|name| segment::sequence_of(name)).collect();
    sequences.sort_unstable();
    Ok(sequences)
}

/// The first sequence number that is missing between others.
pub(super) fn first_gap(sequences: &[u64]) -> Option<u64> {
    sequences.windows(2).find(|pair| pair[1] != pair[0] + 1).map(|pair| pair[0] + 1)
}

fn create_first(disk: &dyn Disk, directory: &Path, salt: Salt) -> Result<Recovered, OpenWalError> {
    let start = segment::encode_start(1, salt, FIRST_BATCH, std::iter::empty());
    let file = segment::prepare(disk, directory, 1, &start);
    let file = file.and_then(|file| segment::publish(disk, directory, 1).map(|()| file));
    let file = file.map_err(io_error("create the first segment", directory))?;
    let bytes = start.len() as u64;
    let first = RecoveredSegment { sequence: 1, file, bytes, start_bytes: bytes };
    let groups = BTreeMap::new();
    Ok(Recovered { salt, segments: vec![first], groups, next_batch: FIRST_BATCH })
}

fn io_error<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(std::io::Error) -> OpenWalError + 'a {
    move |source| OpenWalError::Io { action, path: path.to_owned(), source }
}

/// The groups according to the frames read so far.
pub(super) struct Replay {
    pub salt: Option<Salt>,
    pub groups: BTreeMap<GroupId, GroupIndex>,
    /// The most frames that the WAL's files have space for.
    pub frames_max: u64,
}

/// A segment's bytes while they are being read.
struct Reading<'a> {
    path: PathBuf,
    sequence: u64,
    bytes: &'a [u8],
    salt: Salt,
    offset: usize,
}

impl<'a> Reading<'a> {
    fn corrupt(&self, what: impl ToString) -> OpenWalError {
        OpenWalError::Corrupt { path: self.path.clone(), offset: self.offset as u64, what: what.to_string() }
    }

    /// Reports the first invalid frame in a damaged span.
    fn damaged(&mut self, span: Range<usize>, is_finished: bool) -> OpenWalError {
        let end = span.end;
        self.offset = span.start;
        loop {
            match self.peek() {
                Ok((.., location)) if self.offset < end => self.offset += location.bytes as usize,
                Ok(_) => return self.corrupt("a batch is missing here"),
                Err(bad) if is_finished => {
                    return self.corrupt(format!("{bad}, in a segment that was finished"));
                }
                Err(bad) => return self.corrupt(format!("{bad}, but a later write follows at byte {end}")),
            }
        }
    }

    fn peek(&self) -> Result<(FrameHeader, &'a [u8], Location), frame::BadFrame> {
        let (header, payload) = frame::decode(&self.bytes[self.offset..], self.salt)?;
        let bytes = (frame::HEADER_BYTES + payload.len()) as u32;
        Ok((header, payload, Location { segment: self.sequence, offset: self.offset as u64, bytes }))
    }
}

/// Checks a segment's header, which must have this format and the sequence number in the file's name.
fn check_header(path: &Path, bytes: &[u8], sequence: u64) -> Result<segment::Header, OpenWalError> {
    let corrupt = |what: String| OpenWalError::Corrupt { path: path.to_owned(), offset: 0, what };
    let header = segment::decode_header(bytes).map_err(|bad| match bad {
        BadHeader::Newer(found) => {
            OpenWalError::NewerFormat { path: path.to_owned(), found, supported: segment::FORMAT_VERSION }
        }
        BadHeader::Other(what) => corrupt(what),
    })?;
    let stored = header.sequence;
    if stored != sequence {
        return Err(corrupt(format!("the header says segment {stored}, the file name {sequence}")));
    }
    Ok(header)
}

/// Reads only a segment's header.
pub(super) fn read_header(
    disk: &dyn Disk,
    directory: &Path,
    sequence: u64,
) -> Result<segment::Header, OpenWalError> {
    let path = segment::path(directory, sequence);
    let file = disk.open(&path).map_err(io_error("open the segment", &path))?;
    let length = file.length().map_err(io_error("measure the segment", &path))?;
    let mut bytes = vec![0; length.min(segment::HEADER_BYTES as u64) as usize];
    file.read_exact_at(&mut bytes, 0).map_err(io_error("read the segment", &path))?;
    check_header(&path, &bytes, sequence)
}

/// `until` is the number of the next segment's first batch, if there is a next segment; `next_batch` is the
/// number of the batch expected next, once a segment has been read.
fn read_segment(
    disk: &dyn Disk,
    directory: &Path,
    sequence: u64,
    until: Option<u64>,
    next_batch: &mut Option<u64>,
    replay: &mut Replay,
) -> Result<RecoveredSegment, OpenWalError> {
    let path = segment::path(directory, sequence);
    let (file, bytes) = read_file(disk, &path)?;
    let segment::Header { salt, first_batch, .. } = check_header(&path, &bytes, sequence)?;
    let offset = segment::HEADER_BYTES;
    let mut reading = Reading { path, sequence, bytes: &bytes, salt, offset };
    let is_first = replay.salt.is_none();
    if *replay.salt.get_or_insert(salt) != salt {
        reading.offset = 0;
        return Err(reading.corrupt("the segment belongs to another WAL (its salt differs)"));
    }
    if let Some(expected) = next_batch.filter(|expected| *expected != first_batch) {
        reading.offset = 0;
        return Err(
            reading.corrupt(format!("it begins with batch {first_batch}, where {expected} comes next"))
        );
    }
    read_checkpoint(&mut reading, is_first, replay)?;
    let start_bytes = reading.offset as u64;
    let mut batches = Batches::new(&bytes, salt, reading.offset, first_batch, until);
    let mut last_batch = batches.offset..batches.offset;
    for span in batches.by_ref() {
        match span {
            Span::Frames(frames) => {
                last_batch = last_batch.end..frames.end;
                read_frames(&mut reading, frames, replay)?;
            }
            Span::Damaged(damaged) => return Err(reading.damaged(damaged, until.is_some())),
        }
    }

    let Batches { offset, next, torn, .. } = batches;
    *next_batch = Some(next);
    let path = reading.path;
    if torn {
        tracing::warn!(segment = %path.display(), offset, batch = next, "dropped a torn write at the end of the WAL");
    }
    if until.is_none() {
        sync_tail(&*file, &path, &bytes[last_batch.clone()], last_batch.start as u64)?;
    }
    Ok(RecoveredSegment { sequence, file, bytes: offset as u64, start_bytes })
}

/// Makes the last batch durable. It is written again first: after a failed sync, the kernel may regard its
/// pages as clean and sync nothing.
fn sync_tail(file: &dyn DiskFile, path: &Path, batch: &[u8], offset: u64) -> Result<(), OpenWalError> {
    match file.write_all_at(batch, offset) {
        // Most file systems need no space to overwrite what is already there.
        Err(error) if !is_full(&error) => {
            Err(io_error("write the last batch again to the segment", path)(error))
        }
        _ => file.sync().map_err(io_error("sync the segment", path)),
    }
}

/// Applies the frames of a batch that is valid as a whole.
fn read_frames(
    reading: &mut Reading<'_>,
    frames: Range<usize>,
    replay: &mut Replay,
) -> Result<(), OpenWalError> {
    reading.offset = frames.start;
    while reading.offset < frames.end {
        let (header, _, location) = reading.peek().map_err(|bad| reading.corrupt(bad))?;
        replay.apply(&header, location).map_err(|inconsistency| {
            reading.corrupt(format!("group {}: {:?} frame says: {inconsistency}", header.group, header.kind))
        })?;
        reading.offset += location.bytes as usize;
    }
    Ok(())
}

/// A segment's file and all of its bytes.
pub(super) fn read_file(disk: &dyn Disk, path: &Path) -> Result<(Arc<dyn DiskFile>, Vec<u8>), OpenWalError> {
    let file = disk.open(path).map_err(io_error("open the segment", path))?;
    let length = file.length().map_err(io_error("measure the segment", path))?;
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, 0).map_err(io_error("read the segment", path))?;
    Ok((file, bytes))
}

/// Adopts the groups of the first checkpoint read; checks any later checkpoint against the groups known by
/// then.
fn read_checkpoint(
    reading: &mut Reading<'_>,
    is_first: bool,
    replay: &mut Replay,
) -> Result<(), OpenWalError> {
    let mut count = 0;
    loop {
        let (header, payload, location) = reading.peek().map_err(|bad| reading.corrupt(bad))?;
        let applied = match header.kind {
            Kind::GroupState => replay.apply_state(header.group, payload, is_first),
            Kind::CheckpointEnd if header.index == count && count == replay.groups.len() as u64 => {
                reading.offset += location.bytes as usize;
                return Ok(());
            }
            _ => Err(Inconsistency::MalformedCheckpoint),
        };
        applied
            .map_err(|inconsistency| reading.corrupt(format!("group {}: {inconsistency}", header.group)))?;
        count += 1;
        reading.offset += location.bytes as usize;
    }
}

impl Replay {
    /// Nothing has been read yet of the WAL, which consists of these segments.
    pub(super) fn new(disk: &dyn Disk, directory: &Path, sequences: &[u64]) -> Result<Self, OpenWalError> {
        let mut bytes: u64 = 0;
        for sequence in sequences {
            let path = segment::path(directory, *sequence);
            let length = disk.open(&path).and_then(|file| file.length());
            bytes = bytes.saturating_add(length.map_err(io_error("measure the segment", &path))?);
        }
        Ok(Self { salt: None, groups: BTreeMap::new(), frames_max: bytes / frame::HEADER_BYTES as u64 })
    }

    /// Adopts a group's state from the first checkpoint. Fails with [`Inconsistency::Checkpoint`] if that of a
    /// later one is well formed, but differs from what the frames before it say.
    pub(super) fn apply_state(
        &mut self,
        group: GroupId,
        payload: &[u8],
        is_first: bool,
    ) -> Result<(), Inconsistency> {
        let state = GroupState::decode(payload)?;
        if is_first {
            self.groups.insert(group, state.into_index(self.frames_max)?);
        } else if self.groups.get(&group).map(GroupState::of) != Some(state) {
            return Err(Inconsistency::Checkpoint);
        }
        Ok(())
    }

    /// Applies one frame.
    pub(super) fn apply(&mut self, header: &FrameHeader, location: Location) -> Result<(), Inconsistency> {
        if header.index > INDEX_MAX {
            return Err(Inconsistency::IndexTooLarge);
        }
        let group = self.groups.entry(header.group).or_default();
        let position = log_id(header.term, header.node, header.index);
        let named = (header.flags & NO_LOG_ID == 0).then_some(position);
        match header.kind {
            Kind::Blank | Kind::Command | Kind::Membership if header.flags & MOVED != 0 => {
                group.relocate(&position, location)?;
            }
            Kind::Blank | Kind::Command | Kind::Membership => {
                group.check_append(header.index)?;
                group.push(&position, location, None);
            }
            Kind::Vote => {
                let leader_id = *position.committed_leader_id();
                group.vote = Some(Vote { leader_id, committed: header.flags & GRANTED != 0 });
            }
            Kind::TruncateAfter => {
                group.truncate_after(named.map(|log_id| log_id.index));
            }
            Kind::Purge => {
                group.purge(position);
            }
            Kind::Committed => group.committed = named,
            Kind::Forget => {
                self.groups.remove(&header.group);
            }
            Kind::GroupState | Kind::CheckpointEnd | Kind::Batch => {
                return Err(Inconsistency::MalformedCheckpoint);
            }
        }
        Ok(())
    }
}
