//! Laggard rewrite: moves the last live entries out of the oldest segment, so that it can be deleted.
//!
//! Only the oldest segment is ever deleted, so a single entry of an idle group would hold back every later
//! one. The oldest is emptied when little of it is live, or when most of the WAL is dead and waits behind it;
//! either way, at most about as much is rewritten as is freed. Votes and positions need no moving: they are
//! in each segment's checkpoint.

use std::collections::BTreeMap;

use metrics::counter;

use super::entry_source::{EntrySource, read_all};
use super::error::WalFailure;
use super::frame::MOVED;
use super::group_index::Location;
use super::shared::WalShared;
use super::wal_core::{Segment, WalCore};
use super::{entry_codec, segment};
use crate::metric_definitions as metric;
use crate::type_config::GroupId;

/// Bytes moved in one round, so that appends do not wait long.
const ROUND_BYTES_MAX: u64 = 1 << 20;
/// The oldest segment is emptied when at most one byte in this many is live.
const OLDEST_DEAD_RATIO: u64 = 4;
/// With this many finished segments, the oldest is also emptied when the WAL as a whole is mostly dead ...
const MOSTLY_DEAD_SEGMENTS_MIN: usize = 4;
/// ... that is, when at most one byte in this many is live.
const MOSTLY_DEAD_RATIO: u64 = 2;

/// Whether the oldest segment should be emptied, given all segments and the one being written. Pure.
pub fn should_empty_oldest(segments: &BTreeMap<u64, Segment>, open_segment: u64) -> bool {
    let Some((sequence, oldest)) = segments.first_key_value() else { return false };
    if *sequence >= open_segment || oldest.live_bytes == 0 {
        return false;
    }
    if oldest.live_bytes * OLDEST_DEAD_RATIO <= oldest.frame_bytes() {
        return true;
    }
    let finished = || segments.range(..open_segment).map(|(_, segment)| segment);
    let bytes: u64 = finished().map(Segment::frame_bytes).sum();
    let live_bytes: u64 = finished().map(|segment| segment.live_bytes).sum();
    finished().count() >= MOSTLY_DEAD_SEGMENTS_MIN && live_bytes * MOSTLY_DEAD_RATIO <= bytes
}

/// Entries of one group that are moved together.
struct Laggard {
    group: GroupId,
    locations: Vec<Location>,
    sources: Vec<EntrySource>,
}

/// What to move out of the segment with this number in one round.
fn choose(core: &WalCore, sequence: u64, oldest: &Segment) -> Vec<Laggard> {
    let mut chosen = Vec::new();
    let mut bytes = 0;
    for (group, frames) in oldest.live_groups() {
        let Some(index) = core.groups.get(&group).filter(|_| bytes < ROUND_BYTES_MAX) else { continue };
        let inside = index.entries().filter(|(_, slot)| slot.location.segment == sequence);
        let (locations, sources) = (inside.take(usize::try_from(frames).unwrap_or(usize::MAX)))
            .take_while(|(_, slot)| {
                let fits = bytes < ROUND_BYTES_MAX;
                bytes += u64::from(slot.location.bytes);
                fits
            })
            .filter_map(|(at, slot)| Some((slot.location, EntrySource::of(core, at, slot)?)))
            .unzip();
        chosen.push(Laggard { group, locations, sources });
    }
    chosen
}

impl WalShared {
    /// Queues some entries of the oldest segment again, if it should be emptied. Returns true if any was
    /// queued.
    pub(super) fn rewrite_laggards(&self) -> Result<bool, WalFailure> {
        let (sequence, laggards) = {
            let core = self.core.lock();
            let is_due = core.failure.is_none()
                && !core.closing
                && should_empty_oldest(&core.segments, core.written_segment());
            match core.segments.first_key_value().filter(|_| is_due) {
                Some((sequence, oldest)) => (*sequence, choose(&core, *sequence, oldest)),
                None => return Ok(false),
            }
        };
        let failed = |reason: String| WalFailure {
            action: "rewrite",
            path: segment::path(&self.options.directory, sequence),
            reason,
        };
        let mut encoded = Vec::new();
        for Laggard { group, locations, sources } in laggards {
            let entries = read_all(sources, group, self.salt).map_err(|error| failed(error.to_string()))?;
            for (entry, from) in entries.into_iter().zip(locations) {
                let entry = entry_codec::encode(group, entry, MOVED, self.salt);
                encoded.push((group, entry.map_err(|error| failed(error.to_string()))?, from));
            }
        }
        let mut core = self.core.lock();
        let moved: u64 =
            encoded.into_iter().map(|(group, entry, from)| core.move_forward(group, entry, from)).sum();
        drop(core);
        counter!(metric::LOG_REWRITTEN_BYTES).increment(moved);
        Ok(moved > 0)
    }
}
