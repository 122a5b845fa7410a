//! Reads every entry that a WAL still has, whatever is damaged or missing.
//!
//! A broker must not vote with a log that may have lost a frame, so [`super::damage`] gives such a group up. Saving its
//! records needs less: any run of entries that continues a state, and the truth about what may follow that run.
//!
//! A *break* is a place where frames are lost. It may hide a truncation, so two entries with a break between them are
//! neighbours only if one leader wrote both (Raft's log matching property).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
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

/// How much of a segment is in memory while its batches are intact. The tests' segments are tiny.
const WINDOW_BYTES: usize = if cfg!(test) { 512 } else { 8 << 20 };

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
        for &sequence in &sequences {
            let first_batch = |sequence| {
                headers.get(&sequence).filter(|it| Some(it.salt) == salt).map(|header| header.first_batch)
            };
            let until = sequence.checked_add(1).and_then(first_batch);
            let read = disk.open(&segment::path(directory, sequence)).and_then(|file| {
                remains.files.insert(sequence, Arc::clone(&file));
                SegmentReader { remains: &mut remains, sequence, wanted_from }.read(
                    &mut Window { file, start: 0, bytes: Vec::new() },
                    first_batch(sequence),
                    until,
                )
            });
            if read.is_err() {
                remains.note_break(format!("WAL segment {sequence} is unreadable"));
            }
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

/// A part of a segment in memory.
struct Window {
    file: Arc<dyn DiskFile>,
    /// The offset of `bytes` in the file.
    start: usize,
    bytes: Vec<u8>,
}

impl Window {
    fn load(&mut self, start: usize, bytes_max: usize) -> io::Result<()> {
        let left = (self.file.length()? as usize).saturating_sub(start);
        self.start = start;
        self.bytes.resize(left.min(bytes_max), 0);
        self.file.read_exact_at(&mut self.bytes, start as u64)
    }
}

/// Where a batch begins in its segment, and its number.
#[derive(Clone, Copy)]
struct BatchStart {
    offset: usize,
    number: u64,
}

/// Adds the frames of one segment.
struct SegmentReader<'a> {
    remains: &'a mut Remains,
    sequence: u64,
    wanted_from: &'a dyn Fn(GroupId) -> u64,
}

impl SegmentReader<'_> {
    /// `first_batch` and `until` are from the headers of this segment and the next, if those are valid.
    fn read(&mut self, window: &mut Window, first_batch: Option<u64>, until: Option<u64>) -> io::Result<()> {
        if first_batch.zip(self.remains.next_batch).is_some_and(|(first, expected)| first != expected) {
            self.remains.note_break(format!("the WAL lacks writes before segment {}", self.sequence));
        }
        window.load(0, WINDOW_BYTES)?;
        let mut first = first_batch
            .and_then(|number| Some(BatchStart { offset: self.read_checkpoint(&window.bytes)?, number }));
        if first.is_none() {
            self.note_damage(0);
            window.load(0, usize::MAX)?;
            first = find_batch(&window.bytes, self.remains.salt);
        }
        let Some(first) = first else { return Ok(()) };
        let rest = self.read_intact(window, first, until)?;
        // Only the whole rest shows whether an invalid batch is damage or the end.
        window.load(rest.offset, usize::MAX)?;
        self.read_rest(window, rest.number, until);
        Ok(())
    }

    /// Reads batches, a window at a time, and returns the first one that is invalid or exceeds a window.
    fn read_intact(
        &mut self,
        window: &mut Window,
        mut next: BatchStart,
        until: Option<u64>,
    ) -> io::Result<BatchStart> {
        loop {
            window.load(next.offset, WINDOW_BYTES)?;
            let mut batches = Batches::new(&window.bytes, self.remains.salt, 0, next.number, until);
            while let Some(Span::Frames(frames)) = batches.next() {
                self.read_frames(window, frames);
                next = BatchStart { offset: window.start + batches.offset, number: batches.next };
            }
            if next.offset == window.start {
                return Ok(next);
            }
        }
    }

    fn read_rest(&mut self, window: &Window, number: u64, until: Option<u64>) {
        let mut batches = Batches::new(&window.bytes, self.remains.salt, 0, number, until);
        for span in batches.by_ref() {
            match span {
                Span::Frames(frames) => self.read_frames(window, frames),
                Span::Damaged(damaged) => {
                    // Whole batches may be missing on either side of the valid frames.
                    let offset = window.start + damaged.start;
                    self.note_damage(offset);
                    self.read_frames(window, damaged);
                    self.note_damage(offset);
                }
            }
        }
        self.remains.next_batch = Some(batches.next);
        let tail = window.bytes.get(batches.offset..).unwrap_or_default();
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
    fn read_checkpoint(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut offset = segment::HEADER_BYTES;
        loop {
            let (header, payload) = frame::decode(bytes.get(offset..)?, self.remains.salt).ok()?;
            offset += frame::HEADER_BYTES + payload.len();
            match header.kind {
                Kind::GroupState => self.group(header.group).adopt(&GroupState::decode(payload).ok()?),
                Kind::CheckpointEnd => return Some(offset),
                _ => return None,
            }
        }
    }

    fn read_frames(&mut self, window: &Window, frames: Range<usize>) {
        let (bytes, salt) = (&window.bytes[..frames.end], self.remains.salt);
        let mut at = frames.start;
        while at < frames.end {
            let offset = window.start + at;
            let Ok((header, payload)) = frame::decode(&bytes[at..], salt) else {
                self.note_damage(offset);
                at = frame::find_valid(bytes, at + 1, salt).unwrap_or(frames.end);
                continue;
            };
            let length = frame::HEADER_BYTES + payload.len();
            self.apply(
                &header,
                Location { segment: self.sequence, offset: offset as u64, bytes: length as u32 },
            );
            at += length;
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

/// The first batch of a segment whose own frame is valid.
fn find_batch(bytes: &[u8], salt: Salt) -> Option<BatchStart> {
    let mut valid =
        std::iter::successors(frame::find_valid(bytes, 0, salt), |at| frame::find_valid(bytes, at + 1, salt));
    valid.find_map(|offset| {
        let (header, _) = frame::decode(&bytes[offset..], salt).ok()?;
        (header.kind == Kind::Batch).then_some(BatchStart { offset, number: header.index })
    })
}
