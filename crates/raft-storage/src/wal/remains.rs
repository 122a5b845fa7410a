//! Reads every entry that a WAL still has, whatever is damaged or missing.
//!
//! A broker must not vote with a log that may have lost a frame, so [`super::damage`] gives such a group up. Saving its
//! records needs less: any run of entries that continues a state, and the truth about what may follow that run.
//!
//! A *break* is a place where frames are lost. It may hide a truncation, so two entries with a break between them are
//! neighbours only if one leader wrote both (Raft's log matching property).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::batches::{Batches, Span};
use super::checkpoint::GroupState;
use super::entry_codec::log_id;
use super::entry_source::{EntrySource, read_all};
use super::frame::{self, FrameHeader, Kind, MOVED, NO_LOG_ID, Salt};
use super::group_index::Location;
use super::recovery::{list_segments, read_header};
use super::segment;
use crate::disk::{Disk, DiskFile};
use crate::type_config::GroupId;
use crate::type_config::raft::{CommittedLeaderId, Entry, LogId};

/// More than a segment has with the default settings. Only the pages that are filled take memory.
const BUFFER_BYTES: usize = 96 << 20;

/// A batch that a broker has recorded as durable outside its WAL.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurableBatch {
    /// The id of the WAL, which is its salt.
    pub wal: u64,
    pub batch: u64,
}

/// How a group's log compares with a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rest {
    /// The state has every entry of the log.
    Nothing,
    /// The log went on to this index.
    Through(u64),
    /// The end of the log is lost.
    Unknown,
}

/// What is left of a WAL.
pub(crate) struct Remains {
    salt: Salt,
    groups: BTreeMap<GroupId, Group>,
    files: BTreeMap<u64, Arc<dyn DiskFile>>,
    /// How many there have been so far.
    breaks: u32,
    /// The cause of the last break.
    pub damage: Option<String>,
    /// Known once a segment has been read.
    next_batch: Option<u64>,
}

struct Group {
    /// Entries below this index are not kept in `entries`.
    wanted_from: u64,
    entries: BTreeMap<u64, Found>,
    /// The log has reached at least this.
    end: Option<LogId>,
    /// Whether a break has followed the last frame that shows the end.
    is_end_lost: bool,
}

#[derive(Clone, Copy)]
struct Found {
    leader: CommittedLeaderId,
    location: Location,
    /// How many breaks precede its frame.
    breaks: u32,
}

impl Remains {
    /// Reads the WAL in `directory`, and keeps the locations of each group's entries from the index `wanted_from` on.
    pub fn read(
        disk: &dyn Disk,
        directory: &Path,
        durable: Option<DurableBatch>,
        wanted_from: &dyn Fn(GroupId) -> u64,
    ) -> Self {
        let sequences = list_segments(disk, directory).unwrap_or_default();
        let headers: BTreeMap<u64, segment::Header> =
            sequences.iter().filter_map(|&at| Some((at, read_header(disk, directory, at).ok()?))).collect();
        let salt = headers.values().next_back().map(|header| header.salt);
        let mut remains = Self {
            salt: salt.or(durable.map(|durable| Salt(durable.wal))).unwrap_or(Salt(0)),
            groups: BTreeMap::new(),
            files: BTreeMap::new(),
            breaks: 0,
            damage: None,
            next_batch: None,
        };
        // One buffer for all, because the allocator may keep a freed one while it maps the next.
        let mut bytes = Vec::with_capacity(BUFFER_BYTES);
        for &sequence in &sequences {
            let Ok(file) = read_into(disk, &segment::path(directory, sequence), &mut bytes) else {
                remains.note_break(format!("WAL segment {sequence} is unreadable"));
                continue;
            };
            remains.files.insert(sequence, file);
            let first_batch = |sequence| {
                headers.get(&sequence).filter(|it| Some(it.salt) == salt).map(|header| header.first_batch)
            };
            let until = sequence.checked_add(1).and_then(first_batch);
            SegmentReader { remains: &mut remains, sequence, bytes: &bytes, wanted_from }
                .read(first_batch(sequence), until);
        }
        let is_cut = |it: DurableBatch| it.wal == remains.salt.0 && remains.next_batch <= Some(it.batch);
        if sequences.is_empty() {
            remains.note_break("the WAL is missing".into());
        } else if durable.is_some_and(is_cut) {
            remains.note_break("the WAL lacks its end, as after an incomplete copy".into());
        }
        remains
    }

    /// Records that frames of any group may be lost after those that were read so far.
    pub fn note_break(&mut self, cause: String) {
        self.breaks = self.breaks.saturating_add(1);
        self.damage = Some(cause);
        self.groups.values_mut().for_each(|group| group.is_end_lost = true);
    }

    pub fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.keys().copied()
    }

    /// The longest run of entries that continues a state at `applied`. An empty state begins with index 1, because
    /// entry 0 has only the founders.
    pub fn entries_after(
        &self,
        group: GroupId,
        applied: Option<LogId>,
    ) -> impl Iterator<Item = io::Result<Entry>> {
        let run = self.groups.get(&group).into_iter().flat_map(move |log| log.run_after(applied));
        run.map(move |(log_id, location)| {
            let file = self.files.get(&location.segment).cloned();
            let file = file.ok_or_else(|| io::Error::other(format!("entry {log_id} is in no segment")))?;
            Ok(read_all(vec![EntrySource::Stored { log_id, location, file }], group, self.salt)?.remove(0))
        })
    }

    /// What the group's log had beyond a state at `reached`.
    pub fn rest(&self, group: GroupId, reached: Option<LogId>) -> Rest {
        let index = reached.map_or(0, |reached| reached.index);
        match self.groups.get(&group) {
            None | Some(Group { is_end_lost: true, .. }) => Rest::Unknown,
            Some(Group { end: Some(end), .. }) if end.index > index => Rest::Through(end.index),
            // The state has the tail of a deposed leader, whose replacement is lost.
            Some(Group { end: Some(end), .. }) if reached.is_some_and(|reached| reached < *end) => {
                Rest::Unknown
            }
            Some(_) => Rest::Nothing,
        }
    }
}

fn read_into(disk: &dyn Disk, path: &Path, bytes: &mut Vec<u8>) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.open(path)?;
    bytes.resize(file.length()? as usize, 0);
    file.read_exact_at(bytes, 0)?;
    Ok(file)
}

impl Group {
    fn run_after(&self, applied: Option<LogId>) -> impl Iterator<Item = (LogId, Location)> {
        let mut index = applied.map_or(0, |applied| applied.index);
        let mut leader = applied.map(|applied| applied.leader_id);
        let is_other_log = self.entries.get(&index).zip(leader).is_some_and(|(found, it)| found.leader != it);
        // The first entry follows the state, and not another frame.
        let mut breaks = None;
        std::iter::from_fn(move || {
            let next = self.entries.get(&index.checked_add(1)?).filter(|_| !is_other_log)?;
            let is_unbroken = breaks.is_none_or(|breaks| breaks == next.breaks);
            let follows = Some(next.leader) == leader || Some(next.leader) > leader && is_unbroken;
            if !follows {
                return None;
            }
            index += 1;
            leader = Some(next.leader);
            breaks = Some(next.breaks);
            Some((LogId::new(next.leader, index), next.location))
        })
    }

    /// Records that the log ends exactly at `last`.
    fn end_at(&mut self, last: Option<LogId>) {
        self.drop_from(last.map_or(0, |last| last.index.saturating_add(1)));
        self.end = last;
        self.is_end_lost = false;
    }

    fn drop_from(&mut self, index: u64) {
        if self.entries.last_key_value().is_some_and(|(last, _)| *last >= index) {
            self.entries.split_off(&index);
        }
    }

    fn keep(&mut self, index: u64, found: Found) {
        if index >= self.wanted_from && self.entries.get(&index).is_none_or(|it| it.leader != found.leader) {
            self.entries.insert(index, found);
        }
    }

    fn append(&mut self, index: u64, found: Found) {
        // Damaged bytes may include what a torn write has left behind the last batch.
        if self.end.is_some_and(|end| index <= end.index && found.leader <= end.leader_id) {
            return;
        }
        self.end_at(Some(LogId::new(found.leader, index)));
        self.keep(index, found);
    }

    /// Purged entries stay, because a state that is behind them needs them.
    fn purge(&mut self, upto: LogId) {
        // A snapshot has replaced the log, so later entries do not follow these.
        if self.entries.get(&upto.index).is_some_and(|found| found.leader != upto.leader_id) {
            self.entries.remove(&upto.index);
        }
        if self.end.is_none_or(|end| end.index <= upto.index) {
            self.end = Some(upto);
        }
    }

    fn adopt(&mut self, state: &GroupState) {
        let (end, is_exact) = state.end();
        if self.end.is_none() && state.purged().is_some_and(|purged| purged.index > self.wanted_from) {
            // No entry continues the state, so none needs memory.
            self.wanted_from = u64::MAX;
        }
        if is_exact {
            self.end_at(end);
        } else if self.end.is_none() || self.is_end_lost {
            self.end = end;
        }
    }
}

/// Adds the frames of one segment.
struct SegmentReader<'a> {
    remains: &'a mut Remains,
    sequence: u64,
    bytes: &'a [u8],
    wanted_from: &'a dyn Fn(GroupId) -> u64,
}

impl SegmentReader<'_> {
    /// `first_batch` and `until` are from the headers of this segment and the next, if those are valid.
    fn read(&mut self, first_batch: Option<u64>, until: Option<u64>) {
        if first_batch.zip(self.remains.next_batch).is_some_and(|(first, expected)| first != expected) {
            self.remains.note_break(format!("the WAL lacks writes before segment {}", self.sequence));
        }
        let start = first_batch.and_then(|first| Some((self.read_checkpoint()?, first)));
        let start = start.or_else(|| {
            self.note_damage(0);
            self.find_batch()
        });
        let Some((offset, first)) = start else { return };
        let mut batches = Batches::new(self.bytes, self.remains.salt, offset, first, until);
        for span in batches.by_ref() {
            match span {
                Span::Frames(frames) => self.read_frames(frames.start, frames.end),
                Span::Damaged(damaged) => {
                    // Whole batches may be missing on either side of the valid frames.
                    self.note_damage(damaged.start);
                    self.read_frames(damaged.start, damaged.end);
                    self.note_damage(damaged.start);
                }
            }
        }
        self.remains.next_batch = Some(batches.next);
        let tail = self.bytes.get(batches.offset..).unwrap_or_default();
        let ends_in_header = tail.len() < frame::HEADER_BYTES && tail.iter().any(|byte| *byte != 0);
        if until.is_none() && (batches.torn || ends_in_header) {
            self.remains.note_break(
                "the WAL ends within a write, which is harmless after a crash, but not after an incomplete copy"
                    .into(),
            );
        }
    }

    fn note_damage(&mut self, offset: usize) {
        self.remains.note_break(format!("WAL segment {} is damaged at byte {offset}", self.sequence));
    }

    /// Returns the offset after the checkpoint, or `None` if it is damaged.
    fn read_checkpoint(&mut self) -> Option<usize> {
        let mut offset = segment::HEADER_BYTES;
        loop {
            let (header, payload) = frame::decode(self.bytes.get(offset..)?, self.remains.salt).ok()?;
            offset += frame::HEADER_BYTES + payload.len();
            match header.kind {
                Kind::GroupState => self.group(header.group).adopt(&GroupState::decode(payload).ok()?),
                Kind::CheckpointEnd => return Some(offset),
                _ => return None,
            }
        }
    }

    /// The offset and the number of the first batch whose own frame is valid.
    fn find_batch(&self) -> Option<(usize, u64)> {
        let (bytes, salt) = (self.bytes, self.remains.salt);
        let mut valid = std::iter::successors(frame::find_valid(bytes, 0, salt), |at| {
            frame::find_valid(bytes, at + 1, salt)
        });
        valid.find_map(|at| {
            let (header, _) = frame::decode(&bytes[at..], salt).ok()?;
            (header.kind == Kind::Batch).then_some((at, header.index))
        })
    }

    fn read_frames(&mut self, mut offset: usize, end: usize) {
        let (bytes, salt) = (&self.bytes[..end], self.remains.salt);
        while offset < end {
            let Ok((header, payload)) = frame::decode(&bytes[offset..], salt) else {
                self.note_damage(offset);
                offset = frame::find_valid(bytes, offset + 1, salt).unwrap_or(end);
                continue;
            };
            let length = frame::HEADER_BYTES + payload.len();
            self.apply(
                &header,
                Location { segment: self.sequence, offset: offset as u64, bytes: length as u32 },
            );
            offset += length;
        }
    }

    fn apply(&mut self, header: &FrameHeader, location: Location) {
        let id = log_id(header.term, header.node, header.index);
        let found = Found { leader: id.leader_id, location, breaks: self.remains.breaks };
        match header.kind {
            Kind::Blank | Kind::Command | Kind::Membership if header.flags & MOVED != 0 => {
                self.group(header.group).keep(id.index, found);
            }
            Kind::Blank | Kind::Command | Kind::Membership => {
                self.group(header.group).append(id.index, found)
            }
            Kind::TruncateAfter => {
                self.group(header.group).end_at((header.flags & NO_LOG_ID == 0).then_some(id));
            }
            Kind::Purge => self.group(header.group).purge(id),
            Kind::Forget => {
                self.remains.groups.remove(&header.group);
            }
            Kind::Vote | Kind::Committed => {
                self.group(header.group);
            }
            Kind::GroupState | Kind::CheckpointEnd | Kind::Batch => {}
        }
    }

    fn group(&mut self, group: GroupId) -> &mut Group {
        let is_end_lost = self.remains.breaks > 0;
        self.remains.groups.entry(group).or_insert_with(|| Group {
            wanted_from: (self.wanted_from)(group),
            entries: BTreeMap::new(),
            end: None,
            is_end_lost,
        })
    }
}
