//! The WAL's state in memory, under one lock: the groups, the segments, and the open batch.
//!
//! No I/O happens here. Callers queue frames; the committer takes the batch, writes it and reports back. A
//! frame's location is known as soon as it is queued, because frames reach the disk in exactly that order.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::chunked::Removed;
use super::entry_cache::{CachedEntry, EntryCache};
use super::entry_codec::EncodedEntry;
use super::error::{WalFailure, WalUnavailable};
use super::frame::{self, FrameHeader, Kind, Salt};
use super::group_index::{GroupIndex, Inconsistency, Location, Slot, position_frame};
use super::recovery::{Recovered, RecoveredSegment};
use super::segment;
use super::vote_state::Votes;
use crate::disk::DiskFile;
use crate::type_config::raft::LogId;
use crate::type_config::{GroupId, TypeConfig};

/// A caller that waits until what was queued is durable.
pub enum Waiter {
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<Result<(), Arc<WalFailure>>>),
}

impl Waiter {
    /// Reports the outcome.
    pub fn complete(self, outcome: &Result<(), Arc<WalFailure>>) {
        match self {
            Self::Raft(callback) => {
                callback
                    .io_completed(outcome.clone().map_err(|failure| WalUnavailable::Failed(failure).into()));
            }
            // The caller may have stopped waiting.
            Self::Caller(sender) => drop(sender.send(outcome.clone())),
        }
    }
}

/// A segment file, and what in it is still needed.
#[derive(Debug, Default)]
pub struct Segment {
    /// `None` until the committer has created it.
    pub file: Option<Arc<dyn DiskFile>>,
    /// Bytes queued for it so far.
    pub bytes: u64,
    /// Bytes of its header and checkpoint.
    pub start_bytes: u64,
    pub live_bytes: u64,
    /// How many live entries each group has here.
    live: BTreeMap<GroupId, u64>,
}

impl Segment {
    fn add(&mut self, group: GroupId, frames: u64, bytes: u64) {
        *self.live.entry(group).or_default() += frames;
        self.live_bytes += bytes;
    }

    fn release(&mut self, group: GroupId, frames: u64, bytes: u64) {
        let Some(live) = self.live.get_mut(&group) else { return };
        *live = live.saturating_sub(frames);
        self.live_bytes = self.live_bytes.saturating_sub(bytes);
        if *live == 0 {
            self.live.remove(&group);
        }
    }

    /// Bytes of frames after the checkpoint.
    pub fn frame_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.start_bytes)
    }

    /// Groups with live entries here, and how many.
    pub fn live_groups(&self) -> impl Iterator<Item = (GroupId, u64)> {
        self.live.iter().map(|(group, live)| (*group, *live))
    }
}

/// A new segment to be created after a batch.
pub struct Rotation {
    pub sequence: u64,
    pub start: Vec<u8>,
}

/// A segment in which nothing is needed any more.
pub struct Deletable {
    pub sequence: u64,
    pub file: Arc<dyn DiskFile>,
}

/// What the committer takes in one round.
pub struct Batch {
    pub number: u64,
    pub bytes: Vec<u8>,
    pub frames: u64,
    pub waiters: Vec<Waiter>,
    /// Where the bytes go.
    pub segment: u64,
    pub offset: u64,
    pub file: Option<Arc<dyn DiskFile>>,
    /// The next segment, to be created once the batch is durable.
    pub rotation: Option<Rotation>,
    /// The oldest segment if nothing in it is needed any more, to be deleted once the batch is durable.
    pub deletable: Option<Deletable>,
}

/// See the module.
pub struct WalCore {
    pub salt: Salt,
    pub groups: BTreeMap<GroupId, GroupIndex>,
    /// How often each group was forgotten since the WAL was opened.
    pub incarnations: BTreeMap<GroupId, u64>,
    pub segments: BTreeMap<u64, Segment>,
    /// The segment and offset of the next frame to be queued.
    open_segment: u64,
    open_offset: u64,
    segment_bytes_max: u64,
    /// The open batch. It begins with space for its own frame.
    number: u64,
    bytes: Vec<u8>,
    frames: u64,
    waiters: Vec<Waiter>,
    flush_wanted: bool,
    /// Where the open batch begins.
    batch_start: (u64, u64),
    /// The other buffer, while no batch is being written.
    spare: Vec<u8>,
    committed_unwritten: Vec<GroupId>,
    /// Since when callers have been waiting for the committer to take the open batch, because it is too
    /// large.
    pub queue_full_since: Option<Instant>,
    pub votes: Votes,
    pub cache: EntryCache,
    pub durable_batch: u64,
    /// Frames before this segment and offset are durable.
    pub durable_until: (u64, u64),
    pub failure: Option<Arc<WalFailure>>,
    pub closing: bool,
}

/// From this size on, a segment that is mostly purged is finished early, so that it can be deleted.
const DEAD_SEGMENT_BYTES_MIN: u64 = 16 << 20;
/// A buffer that grew beyond this is freed after its batch.
const SPARE_BYTES_MAX: usize = 8 << 20;

impl WalCore {
    /// The state after recovery.
    pub fn new(recovered: Recovered, segment_bytes_max: u64, cache_bytes_max: u64) -> Self {
        let Recovered { salt, segments, groups, next_batch } = recovered;
        let mut segments: BTreeMap<u64, Segment> = (segments.into_iter())
            .map(|found| {
                let RecoveredSegment { sequence, file, bytes, start_bytes } = found;
                (sequence, Segment { file: Some(file), bytes, start_bytes, ..Segment::default() })
            })
            .collect();
        for (group, index) in &groups {
            for (_, slot) in index.entries() {
                if let Some(segment) = segments.get_mut(&slot.location.segment) {
                    segment.add(*group, 1, u64::from(slot.location.bytes));
                }
            }
        }
        let (open_segment, open_offset) =
            segments.last_key_value().map_or((1, 0), |(sequence, segment)| (*sequence, segment.bytes));
        Self {
            salt,
            groups,
            incarnations: BTreeMap::new(),
            segments,
            open_segment,
            open_offset,
            segment_bytes_max,
            number: next_batch,
            bytes: Vec::new(),
            frames: 0,
            waiters: Vec::new(),
            flush_wanted: false,
            batch_start: (open_segment, open_offset),
            spare: Vec::new(),
            committed_unwritten: Vec::new(),
            queue_full_since: None,
            votes: Votes::default(),
            cache: EntryCache::new(cache_bytes_max),
            durable_batch: next_batch.saturating_sub(1),
            durable_until: (open_segment, open_offset),
            failure: None,
            closing: false,
        }
    }

    /// Fails once the WAL has failed or is closing.
    pub fn check_usable(&self) -> Result<(), WalUnavailable> {
        match &self.failure {
            Some(failure) => Err(WalUnavailable::Failed(failure.clone())),
            None if self.closing => Err(WalUnavailable::Closed),
            None => Ok(()),
        }
    }

    /// Whether the committer has nothing more to do, because the WAL has failed or is closed and flushed.
    pub fn is_finished(&self) -> bool {
        self.failure.is_some() || (self.closing && !self.has_batch())
    }

    /// Bytes of the open batch.
    pub fn queued_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The segment that the next batch is written to.
    pub fn written_segment(&self) -> u64 {
        self.batch_start.0
    }

    /// Whether anybody waits, or anything is queued besides committed positions that go with the next batch.
    pub fn has_batch(&self) -> bool {
        !self.bytes.is_empty() || !self.waiters.is_empty() || self.flush_wanted
    }

    fn queue(&mut self, header: &[u8; frame::HEADER_BYTES], body: &[u8]) -> Location {
        if self.bytes.is_empty() {
            self.bytes.resize(frame::HEADER_BYTES, 0);
            self.open_offset += frame::HEADER_BYTES as u64;
        }
        let bytes = (frame::HEADER_BYTES + body.len()) as u32;
        let location = Location { segment: self.open_segment, offset: self.open_offset, bytes };
        self.bytes.extend_from_slice(header);
        self.bytes.extend_from_slice(body);
        self.frames += 1;
        self.open_offset += u64::from(bytes);
        location
    }

    pub fn queue_frame(&mut self, header: &FrameHeader) {
        let header = header.encode(self.salt, &[]);
        self.queue(&header, &[]);
    }

    /// Fails unless the entries continue the group's log without a gap.
    pub fn check_append(&self, group: GroupId, entries: &[EncodedEntry]) -> Result<(), Inconsistency> {
        let Some(first) = entries.first().map(|encoded| encoded.entry.log_id.index) else { return Ok(()) };
        // Does not create the group: without a frame, recovery would not know about it.
        self.groups.get(&group).map_or(Ok(()), |index| index.check_append(first))?;
        let found = entries.iter().map(|encoded| encoded.entry.log_id.index);
        match found.zip(first..).find(|(found, expected)| found != expected) {
            Some((found, expected)) => Err(Inconsistency::Gap { expected, found }),
            None => Ok(()),
        }
    }

    /// Queues entries that [`Self::check_append`] has accepted. `waiter` is notified when they are durable.
    pub fn append(&mut self, group: GroupId, entries: Vec<EncodedEntry>, waiter: Waiter) {
        let (frames, mut bytes) = (entries.len() as u64, 0);
        for encoded in entries {
            let location = self.queue(&encoded.header, &encoded.body);
            let log_id = encoded.entry.log_id;
            let index = self.groups.entry(group).or_default();
            index.push(&log_id, location, Some(encoded.entry.payload));
            self.cache.added(CachedEntry { group, index: log_id.index, location, batch: self.number });
            bytes += u64::from(location.bytes);
        }
        if frames > 0 {
            self.segments.entry(self.open_segment).or_default().add(group, frames, bytes);
        }
        self.waiters.push(waiter);
        self.evict();
    }

    /// Queues an entry again if it is still where it was read; returns the number of bytes queued.
    pub fn move_forward(&mut self, group: GroupId, encoded: EncodedEntry, from: Location) -> u64 {
        let log_id = encoded.entry.log_id;
        let slot = self.groups.get(&group).and_then(|index| index.slot(log_id.index));
        if slot.is_none_or(|slot| slot.location != from) {
            return 0;
        }
        let location = self.queue(&encoded.header, &encoded.body);
        let bytes = u64::from(location.bytes);
        let Some(index) = self.groups.get_mut(&group) else { return 0 };
        // It was durable in its old place, and remains so until the new one is.
        index.moved_through = index.moved_through.max(Some(log_id.index));
        let Some(slot) = index.slot_mut(log_id.index) else { return 0 };
        slot.location = location;
        if slot.cached.replace(encoded.entry.payload).is_some() {
            self.cache.removed(&from);
        }
        if let Some(segment) = self.segments.get_mut(&from.segment) {
            segment.release(group, 1, u64::from(from.bytes));
        }
        self.segments.entry(location.segment).or_default().add(group, 1, bytes);
        self.cache.moved(CachedEntry { group, index: log_id.index, location, batch: self.number });
        bytes
    }

    /// Notes a committed position; its frame goes with the next batch.
    pub fn save_committed(&mut self, group: GroupId, committed: Option<LogId>) {
        let index = self.groups.entry(group).or_default();
        index.committed = committed;
        if !std::mem::replace(&mut index.committed_unwritten, true) {
            self.committed_unwritten.push(group);
        }
    }

    /// Queues one group's committed position again. That changes nothing, but makes a batch due.
    pub fn repeat_committed(&mut self) {
        let known = self.groups.iter().find_map(|(group, index)| Some((*group, index.committed?)));
        if let Some((group, committed)) = known {
            self.save_committed(group, Some(committed));
            self.flush_wanted = true;
        }
    }

    fn queue_committed(&mut self, group: GroupId) {
        let Some(index) = self.groups.get_mut(&group) else { return };
        if std::mem::take(&mut index.committed_unwritten) {
            let committed = index.committed;
            self.queue_frame(&position_frame(Kind::Committed, group, committed.as_ref()));
        }
    }

    /// Queues a truncation. Returns the removed entries, to be dropped outside the lock.
    pub fn truncate_after(&mut self, group: GroupId, last: Option<&LogId>, waiter: Waiter) -> Removed<Slot> {
        self.queue_frame(&position_frame(Kind::TruncateAfter, group, last));
        let removed = self.groups.entry(group).or_default().truncate_after(last.map(|log_id| log_id.index));
        self.release(group, &removed);
        self.waiters.push(waiter);
        removed
    }

    /// Queues a purge. Returns the removed entries, to be dropped outside the lock.
    pub fn purge(&mut self, group: GroupId, upto: LogId) -> Removed<Slot> {
        // First, so that no crash leaves more purged than committed.
        self.queue_committed(group);
        self.queue_frame(&position_frame(Kind::Purge, group, Some(&upto)));
        let index = self.groups.entry(group).or_default();
        let removed = index.purge(upto);
        debug_assert!(index.purged.is_some_and(|purged| purged.index >= upto.index), "a purge went back");
        self.release(group, &removed);
        removed
    }

    /// A purge removes tens of thousands of entries while all groups wait for the lock, so neighbours in the
    /// same segment share one lookup of it.
    pub fn release(&mut self, group: GroupId, removed: &Removed<Slot>) {
        let together = |one: &Slot, next: &Slot| one.location.segment == next.location.segment;
        for neighbours in removed.iter().flat_map(|slots| slots.chunk_by(together)) {
            if let Some(segment) = self.segments.get_mut(&neighbours[0].location.segment) {
                let bytes = neighbours.iter().map(|slot| u64::from(slot.location.bytes)).sum();
                segment.release(group, neighbours.len() as u64, bytes);
            }
            for slot in neighbours.iter().filter(|slot| slot.cached.is_some()) {
                self.cache.removed(&slot.location);
            }
        }
    }

    fn evict(&mut self) {
        while let Some(victim) = self.cache.next_to_evict(self.durable_batch) {
            let slot = self.groups.get_mut(&victim.group).and_then(|index| index.slot_mut(victim.index));
            if let Some(slot) = slot.filter(|slot| slot.location == victim.location)
                && slot.cached.take().is_some()
            {
                self.cache.removed(&victim.location);
            }
        }
    }

    /// Takes what has accumulated, committed positions included, and starts the next batch. If this fills the
    /// segment, the batch carries the start of the next one: the state of the groups at exactly this point.
    pub fn take_batch(&mut self) -> Batch {
        for group in std::mem::take(&mut self.committed_unwritten) {
            self.queue_committed(group);
        }
        self.flush_wanted = false;
        self.queue_full_since = None;
        // A batch without frames is not written, and takes no number.
        let next = self.number + u64::from(!self.bytes.is_empty());
        let (segment, offset) = self.batch_start;
        assert_eq!(
            (segment, offset + self.bytes.len() as u64),
            (self.open_segment, self.open_offset),
            "frames must be written where the groups' indexes locate them"
        );
        let written_to = self.segments.entry(segment).or_default();
        written_to.bytes = self.open_offset;
        let file = written_to.file.clone();
        let is_mostly_dead = self.open_offset >= DEAD_SEGMENT_BYTES_MIN.max(4 * written_to.live_bytes);
        let rotation = (self.open_offset >= self.segment_bytes_max || is_mostly_dead).then(|| {
            let sequence = segment + 1;
            let groups = self.groups.iter().map(|(group, index)| (*group, index));
            let start = segment::encode_start(sequence, self.salt, next, groups);
            (self.open_segment, self.open_offset) = (sequence, start.len() as u64);
            let start_bytes = start.len() as u64;
            self.segments.insert(sequence, Segment { bytes: start_bytes, start_bytes, ..Segment::default() });
            Rotation { sequence, start }
        });
        self.batch_start = (self.open_segment, self.open_offset);
        let deletable = self.take_deletable();
        let batch = Batch {
            number: next - 1,
            bytes: std::mem::replace(&mut self.bytes, std::mem::take(&mut self.spare)),
            frames: std::mem::take(&mut self.frames),
            waiters: std::mem::take(&mut self.waiters),
            segment,
            offset,
            file,
            rotation,
            deletable,
        };
        self.number = next;
        batch
    }

    /// Removes and returns the oldest segment, if nothing in it is needed as of the end of the queue.
    pub fn take_deletable(&mut self) -> Option<Deletable> {
        let (sequence, oldest) = self.segments.first_key_value()?;
        let sequence = *sequence;
        if sequence >= self.batch_start.0 || oldest.live_bytes > 0 || oldest.file.is_none() {
            return None;
        }
        debug_assert!(oldest.live.is_empty(), "segment {sequence} still holds live entries");
        Some(Deletable { sequence, file: self.segments.remove(&sequence)?.file? })
    }

    /// Notes that all frames before this segment and offset are durable.
    pub fn advance_durable(&mut self, until: (u64, u64)) {
        assert!((self.durable_until..=self.batch_start).contains(&until), "durable ≤ written ≤ queued");
        self.durable_until = until;
    }

    /// Notes that the batch is durable and takes its buffer back.
    pub fn batch_durable(&mut self, number: u64, mut buffer: Vec<u8>) {
        assert!(
            matches!(number.checked_sub(self.durable_batch), Some(0 | 1)),
            "batches become durable in order"
        );
        self.durable_batch = number;
        buffer.clear();
        if buffer.capacity() <= SPARE_BYTES_MAX {
            self.spare = buffer;
        }
        self.evict();
    }

    /// Notifies `waiter` when everything queued so far is durable.
    pub fn wait(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
    }

    /// Refuses further calls, and makes a last batch due even if only committed positions are waiting for
    /// one.
    pub fn close(&mut self) {
        self.closing = true;
        self.flush_wanted = true;
    }

    /// Takes everybody who waits for the open batch, for when the WAL has failed.
    pub fn take_waiters(&mut self) -> Vec<Waiter> {
        std::mem::take(&mut self.waiters)
    }
}
