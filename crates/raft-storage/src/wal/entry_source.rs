//! Where an entry can be read from, and reading it without the WAL's lock.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use super::entry_codec::decode_payload;
use super::frame::{self, Salt};
use super::group_index::{Location, Slot};
use super::wal_core::WalCore;
use crate::disk::DiskFile;
use crate::type_config::GroupId;
use crate::type_config::raft::{Entry, LogId};

/// Stored entries at most this far apart in a segment are read together ...
const READ_GAP_BYTES_MAX: u64 = 4 << 10;
/// ... up to this many bytes.
const READ_BYTES_MAX: u64 = 1 << 20;

/// An entry, or where it is stored. Stays valid if the entry is purged or its segment deleted meanwhile.
pub enum EntrySource {
    Cached(Entry),
    Stored { log_id: LogId, location: Location, file: Arc<dyn DiskFile> },
}

impl EntrySource {
    /// The source of the entry in `slot`.
    pub fn of(core: &WalCore, index: u64, slot: &Slot) -> Option<Self> {
        let log_id = LogId::new(slot.leader, index);
        if let Some(payload) = &slot.cached {
            return Some(Self::Cached(Entry { log_id, payload: payload.clone() }));
        }
        let file = core.segments.get(&slot.location.segment)?.file.clone()?;
        Some(Self::Stored { log_id, location: slot.location, file })
    }
}

/// Reads all sources of a group, in order, checking every stored frame.
pub fn read_all(sources: Vec<EntrySource>, group: GroupId, salt: Salt) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::with_capacity(sources.len());
    let mut sources = sources.into_iter().peekable();
    while let Some(source) = sources.next() {
        let (log_id, first, file) = match source {
            EntrySource::Cached(entry) => {
                entries.push(entry);
                continue;
            }
            EntrySource::Stored { log_id, location, file } => (log_id, location, file),
        };
        let mut run = vec![(log_id, first)];
        let mut last = first;
        while let Some(EntrySource::Stored { log_id, location, .. }) =
            sources.next_if(|next| is_near(next, &first, &last))
        {
            run.push((log_id, location));
            last = location;
        }
        let mut buffer = vec![0; (last.offset + u64::from(last.bytes) - first.offset) as usize];
        file.read_exact_at(&mut buffer, first.offset)?;
        let buffer = Bytes::from(buffer);
        for (log_id, location) in run {
            let from = (location.offset - first.offset) as usize;
            let bytes = buffer.slice(from..from + location.bytes as usize);
            entries.push(decode(&bytes, &log_id, group, salt, &location)?);
        }
    }
    Ok(entries)
}

/// Whether a source is stored so close behind `last` that everything from `first` on is read at once.
fn is_near(source: &EntrySource, first: &Location, last: &Location) -> bool {
    let EntrySource::Stored { location, .. } = source else { return false };
    let last_end = last.offset + u64::from(last.bytes);
    location.segment == last.segment
        && location.offset >= last_end
        && location.offset - last_end <= READ_GAP_BYTES_MAX
        && location.offset + u64::from(location.bytes) - first.offset <= READ_BYTES_MAX
}

fn decode(
    bytes: &Bytes,
    log_id: &LogId,
    group: GroupId,
    salt: Salt,
    location: &Location,
) -> io::Result<Entry> {
    let damaged = |what: String| {
        let Location { segment, offset, .. } = location;
        let message =
            format!("WAL segment {segment}, byte {offset}: entry {log_id} of group {group}: {what}");
        io::Error::new(io::ErrorKind::InvalidData, message)
    };
    let (header, payload) = frame::decode(bytes, salt).map_err(|bad| damaged(bad.to_string()))?;
    let leader = log_id.committed_leader_id();
    let found = (header.group, header.term, header.node, header.index);
    if !header.kind.is_entry() || found != (group, leader.term, leader.node_id, log_id.index) {
        return Err(damaged(format!("another frame is stored there: {header:?}")));
    }
    let payload =
        decode_payload(&header, bytes.slice_ref(payload)).map_err(|error| damaged(error.to_string()))?;
    Ok(Entry { log_id: *log_id, payload })
}
