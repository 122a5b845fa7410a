//! Receives a snapshot's bytes and fills a new generation with them, next to the live one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes, BytesMut};
use evenkeel_protocol::internal::v1::{Fence, Routing};
use prost::Message;

use super::fences;
use super::incarnation::Incarnation;
use super::layout::{KEY_BYTES_MAX, Kind, PartitionRow, RECORD_HEAD_BYTES, Scope, StoredRecord};
use super::received_changes::ReceivedChanges;
use super::response_rows::{Response, ResponseRows};
use super::snapshot_frames::{
    FORMAT_WITH_CHANGES, FORMAT_WITH_FENCES, FORMAT_WITH_SPLIT, FORMAT_WITHOUT_CHANGES, FRAME_CHANGES,
    FRAME_CHANGES_LOST, FRAME_END, FRAME_FENCE, FRAME_HEAD_BYTES, FRAME_HEADER, FRAME_RECORD, FRAME_REQUEST,
    FRAME_ROUTING, SnapshotEnd, SnapshotHeader, invalid,
};
use super::store_inner::StoreInner;
use crate::lsm::database::Rows;
use crate::type_config::GroupId;

/// Longest frame that is accepted; bounds how much a wrong length makes the receiver hold.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A generation that is not live (yet): dropped along with this value, unless kept.
struct Filling {
    store: Arc<StoreInner>,
    scope: Scope,
    incarnation: Arc<Incarnation>,
    kept: bool,
}

impl Drop for Filling {
    fn drop(&mut self) {
        self.incarnation.received_bytes.store(0, Ordering::Relaxed);
        if !self.kept {
            self.store.cleaner.drop_later(self.scope);
        }
    }
}

/// A generation that holds a whole snapshot.
pub(crate) struct ReceivedGeneration {
    filling: Filling,
    row: PartitionRow,
}

impl ReceivedGeneration {
    pub(super) async fn persist(&self) -> io::Result<()> {
        self.filling.store.persist_now().await
    }

    pub(crate) fn scope(&self) -> Scope {
        self.filling.scope
    }

    /// The row that makes it live.
    pub(crate) fn row(&self) -> &PartitionRow {
        &self.row
    }

    /// Keeps the generation, because it went live.
    pub(crate) fn keep(mut self) {
        self.filling.kept = true;
    }
}

struct Receiving {
    filling: Filling,
    /// The beginning of a frame whose rest has not arrived.
    buffer: BytesMut,
    /// Present once the header has arrived.
    row: Option<PartitionRow>,
    /// What has been counted so far.
    counted: SnapshotEnd,
    responses: ResponseRows,
    /// Present after a header of format 2 or later.
    changes: Option<ReceivedChanges>,
    may_have_fences: bool,
    ended: bool,
}

/// Receives one snapshot of a partition: push every chunk in order, then finish.
///
/// An error, or dropping this or its snapshot before that is installed, discards what was received.
pub struct SnapshotReceiver {
    /// Absent after an error, and while it is held by a push that was never awaited to its end.
    receiving: Option<Receiving>,
}

impl SnapshotReceiver {
    pub(crate) async fn begin(store: Arc<StoreInner>, partition: GroupId) -> io::Result<Self> {
        let (begun, incarnation) = (Arc::clone(&store), store.incarnation(partition));
        // Created in there, so that it is dropped even if nobody waits for it any more.
        let fill = move || {
            // Otherwise it would wait for a table that never comes.
            begun.database.check_compactor()?;
            let scope = begun.begin_generation(partition)?;
            Ok(Filling { store: begun, scope, incarnation, kept: false })
        };
        let receiving = Receiving {
            filling: store.blocking(fill).await?,
            buffer: BytesMut::new(),
            row: None,
            counted: SnapshotEnd::default(),
            responses: ResponseRows::default(),
            changes: None,
            may_have_fences: false,
            ended: false,
        };
        Ok(Self { receiving: Some(receiving) })
    }

    /// Accepts the next bytes, cut anywhere.
    pub async fn push(&mut self, chunk: Bytes) -> io::Result<()> {
        let mut receiving = self.take()?;
        let store = Arc::clone(&receiving.filling.store);
        let push = move || receiving.push(&chunk).map(|()| receiving);
        let receiving = store.blocking(push).await?;
        self.receiving = Some(receiving);
        Ok(())
    }

    pub(crate) async fn finish_generation(mut self) -> io::Result<ReceivedGeneration> {
        let receiving = self.take()?;
        match receiving.row {
            Some(row) if receiving.ended => Ok(ReceivedGeneration {
                filling: receiving.filling,
                row: PartitionRow { records_count: receiving.counted.records_count, ..row },
            }),
            _ => Err(invalid("cut off before its end")),
        }
    }

    fn take(&mut self) -> io::Result<Receiving> {
        self.receiving.take().ok_or_else(|| invalid("abandoned after an earlier error"))
    }
}

impl Receiving {
    fn push(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.filling.incarnation.check(self.filling.scope.partition)?;
        self.buffer.extend_from_slice(chunk);
        let mut rows = Rows::default();
        while let Some((kind, payload)) = self.next_frame()? {
            self.take_frame(kind, payload, &mut rows)?;
        }
        self.responses.write(self.filling.scope, &mut rows);
        let database = &*self.filling.store.database;
        if let (Some(changes), Some(row)) = (&mut self.changes, &mut self.row) {
            changes.write(row, database, &mut rows)?;
        }
        let received = self.row.as_ref().map_or(0, PartitionRow::size_bytes);
        self.filling.incarnation.received_bytes.store(received, Ordering::Relaxed);
        database.commit_bulk(rows)
    }

    fn next_frame(&mut self) -> io::Result<Option<(u8, Bytes)>> {
        let Some((head, _)) = self.buffer.split_first_chunk::<FRAME_HEAD_BYTES>() else { return Ok(None) };
        let bytes = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if bytes > FRAME_BYTES_MAX {
            return Err(invalid("a frame is too long"));
        }
        if self.buffer.len() < FRAME_HEAD_BYTES + bytes {
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(FRAME_HEAD_BYTES + bytes).freeze();
        let kind = frame[0];
        if kind != FRAME_END {
            self.counted.crc32c = crc32c::crc32c_append(self.counted.crc32c, &frame);
        }
        frame.advance(FRAME_HEAD_BYTES);
        Ok(Some((kind, frame)))
    }

    fn take_frame(&mut self, kind: u8, mut payload: Bytes, rows: &mut Rows) -> io::Result<()> {
        if self.ended {
            return Err(invalid("goes on after its end"));
        }
        if (kind == FRAME_HEADER) == self.row.is_some() {
            return Err(invalid("does not begin with its only header"));
        }
        let scope = self.filling.scope;
        match kind {
            FRAME_HEADER => {
                let header = SnapshotHeader::decode(payload).map_err(|e| invalid(format!("header: {e}")))?;
                let has_changes = header.format >= FORMAT_WITH_CHANGES;
                self.may_have_fences = header.format >= FORMAT_WITH_FENCES;
                let row = self.row.insert(row_of_header(header, scope)?);
                let options = &self.filling.store.options;
                self.changes = has_changes.then(|| ReceivedChanges::new(options, scope, row));
            }
            FRAME_RECORD => {
                let key_bytes =
                    payload.try_get_u32_le().map_err(|_| invalid("a record is truncated"))? as usize;
                if key_bytes > KEY_BYTES_MAX || payload.len() < key_bytes + RECORD_HEAD_BYTES {
                    return Err(invalid("a record is truncated"));
                }
                if let Some(row) = &mut self.row {
                    *row.records_bytes.get_or_insert_default() += payload.len() as u64;
                }
                let key = payload.split_to(key_bytes);
                self.counted.records_count += 1;
                let record =
                    StoredRecord::decode(payload.clone()).map_err(|_| invalid("a record is truncated"))?;
                if let Some(row) = self
                    .row
                    .as_mut()
                    .filter(|_| record.deadline > 0 && !evenkeel_protocol::has_bug!(SnapshotDropsDeadlines))
                {
                    row.expiring += 1;
                    rows.insert(scope.deadline_key(record.deadline, &key), []);
                }
                // Copied: a slice would keep the whole chunk in the memtable.
                rows.insert(scope.key(Kind::Record, &key), payload.as_ref());
            }
            FRAME_ROUTING => {
                Routing::decode(&*payload).map_err(|e| invalid(format!("rules of co-location: {e}")))?;
                self.row.iter_mut().for_each(|row| row.has_routing = true);
                rows.insert(scope.prefix(Kind::Routing), payload.as_ref());
            }
            FRAME_FENCE if self.may_have_fences => {
                let fence = Fence::decode(payload).ok().filter(fences::is_well_formed);
                let fence = fence.ok_or_else(|| invalid("a fence cannot be decoded"))?;
                rows.insert(fences::key(scope, &fence), fence.token.to_le_bytes());
            }
            FRAME_FENCE => return Err(invalid("has a fence, which its format does not allow")),
            FRAME_REQUEST => {
                let client = payload.try_get_u64_le().map_err(|_| invalid("a request id is truncated"))?;
                let response = Response::decode(&payload).map_err(|e| invalid(format!("request id: {e}")))?;
                self.counted.requests_count += 1;
                self.responses.push(client, &response);
            }
            FRAME_CHANGES | FRAME_CHANGES_LOST => match (&mut self.changes, &mut self.row) {
                (Some(changes), Some(row)) if kind == FRAME_CHANGES => changes.push(payload, row)?,
                (Some(changes), _) => changes.discard(),
                (None, _) => return Err(invalid("has changes, which its format does not allow")),
            },
            FRAME_END => {
                let end = SnapshotEnd::decode(payload).map_err(|e| invalid(format!("end: {e}")))?;
                if end != self.counted {
                    return Err(invalid("counts or checksum differ from the sender's"));
                }
                if let (Some(changes), Some(row)) = (&self.changes, &self.row) {
                    changes.check_complete(row)?;
                }
                self.ended = true;
            }
            kind => return Err(invalid(format!("unknown frame kind {kind}"))),
        }
        Ok(())
    }
}

/// Checks a header, and returns the row of a generation that has received nothing else yet.
fn row_of_header(header: SnapshotHeader, scope: Scope) -> io::Result<PartitionRow> {
    if !(FORMAT_WITHOUT_CHANGES..=FORMAT_WITH_SPLIT).contains(&header.format) {
        let format = header.format;
        return Err(invalid(format!(
            "format {format} is unknown; upgrade this broker to the sender's release"
        )));
    }
    if header.partition != scope.partition {
        return Err(invalid(format!("of partition {}, not {}", header.partition, scope.partition)));
    }
    let position = header.applied.map_or(0, |applied| applied.index);
    let changes_last = header.changes_last.unwrap_or(position);
    let changes_first = match header.format {
        // Between the last change and the snapshot there was none to keep.
        FORMAT_WITHOUT_CHANGES => changes_last.saturating_add(1),
        _ => header.changes_first,
    };
    if position == u64::MAX
        || changes_last.max(header.checksum_since) > position
        || !(1..=position + 1).contains(&changes_first)
    {
        return Err(invalid("the positions in its header contradict each other"));
    }
    Ok(PartitionRow {
        generation: scope.generation,
        applied: header.applied,
        changes_first,
        changes_last: header.changes_last,
        exported: header.exported,
        checksum_since: header.checksum_since,
        checksum: header.checksum,
        clock_ms: header.clock_ms,
        last_token: header.last_token,
        recoveries: header.recoveries,
        last_write_unix_ms: header.last_write_unix_ms,
        timelines: header.timelines,
        split: header.split.filter(|_| !evenkeel_protocol::has_bug!(SnapshotDropsPhase)),
        torn_batch: header.torn_batch,
        ..PartitionRow::default()
    })
}
