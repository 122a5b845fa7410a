//! A partition's whole state at one log position, either being sent as a stream of bytes, or received and
//! ready to install.
//!
//! # Format
//! A stream of bytes, cut anywhere into chunks. It consists of frames: kind u8, length of the payload u32,
//! payload. Integers are little-endian.
//!
//! | kind | payload |
//! | --- | --- |
//! | 1 header, first | [`SnapshotHeader`] |
//! | 8 rules of co-location; format 4 | an encoded `Routing` |
//! | 2 record, in key order | length of the key u32, key, value as in the state database |
//! | 7 fence; format 3 | an encoded `Fence` |
//! | 3 request id | client id u64, its last response as in the state database |
//! | 5 changes, oldest first; format 2 | a row of changes as in the state database |
//! | 6 changes lost; format 2 | empty: the sender cannot read its other changes, and the receiver keeps none |
//! | 4 end, last | [`SnapshotEnd`]: counts, and CRC32C of all bytes before this frame |
//!
//! Format 1 has no changes for watchers: the receiver's first available change is the one after the sender's
//! last. It is only received. Format 2 has all that the sender retains. Format 3 is format 2 with fences, and is sent
//! exactly if the partition has any. Format 4 is sent, likewise, if the partition has had a TTL or a rule, and
//! format 5 if it has taken part in a split. All formats are accepted.

use std::sync::Arc;
use std::{fmt, io};

use bytes::{BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::sync::mpsc;

use super::fences;
use super::layout::{Kind, PartitionRow, Scope, damaged};
use super::renewals;
use super::request_ids::RequestIds;
use super::response_rows::Response;
use super::snapshot_frames::{
    FORMAT_WITH_CHANGES, FORMAT_WITH_CLOCK, FORMAT_WITH_FENCES, FORMAT_WITH_SPLIT, FRAME_CHANGES,
    FRAME_CHANGES_LOST, FRAME_END, FRAME_FENCE, FRAME_HEADER, FRAME_RECORD, FRAME_REQUEST, FRAME_ROUTING,
    SnapshotEnd, SnapshotHeader,
};
use super::snapshot_receiver::{ReceivedGeneration, SnapshotReceiver};
use super::store_inner::StoreInner;
use crate::lsm::database::{RowIter, StateView};
use crate::offload::Offload;
use crate::type_config::GroupId;

/// Most bytes in a chunk.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// Chunks read ahead of the sender.
const CHUNKS_AHEAD_MAX: usize = 2;

/// A consistent view of a partition's state in the database; holds its old versions until dropped.
pub(crate) struct SnapshotView {
    pub store: Arc<StoreInner>,
    pub view: Box<dyn StateView>,
    pub partition: GroupId,
    pub row: PartitionRow,
    /// See [`Snapshot::in_flight`].
    pub in_flight: Option<Arc<()>>,
}

enum Content {
    View(SnapshotView),
    Received(ReceivedGeneration),
    /// Of a snapshot that only states what is durable.
    None,
}

/// A partition's state at one position: openraft's snapshot data.
///
/// No larger than a pointer, because each replica's channels reserve space for many.
pub struct Snapshot {
    content: Box<Content>,
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.content {
            Content::View(view) => {
                write!(f, "Snapshot(of partition {}, {:?})", view.partition, view.row.applied)
            }
            Content::Received(received) => write!(f, "Snapshot(received, {:?})", received.scope()),
            Content::None => write!(f, "Snapshot(without content)"),
        }
    }
}

impl Snapshot {
    pub(crate) fn from_view(view: SnapshotView) -> Self {
        Self { content: Box::new(Content::View(view)) }
    }

    pub(crate) fn without_content() -> Self {
        Self { content: Box::new(Content::None) }
    }

    /// While this is held, the partition is not snapshotted again, nor is its log purged of what follows this
    /// snapshot. Drop it once the receiver has installed the snapshot.
    pub fn in_flight(&self) -> Option<Arc<()>> {
        match &*self.content {
            Content::View(view) => view.in_flight.clone(),
            Content::Received(_) | Content::None => None,
        }
    }

    /// The bytes to send, [`CHUNK_BYTES_MAX`] at a time. Reading them blocks; see [`Self::stream`].
    ///
    /// A received snapshot has none: it can only be installed.
    pub fn chunks(self) -> io::Result<SnapshotChunks> {
        self.into_view().map(SnapshotChunks::new)
    }

    fn into_view(self) -> io::Result<SnapshotView> {
        match *self.content {
            Content::View(view) => Ok(view),
            Content::Received(_) => Err(io::Error::other("a received snapshot can only be installed")),
            Content::None => Err(without_content()),
        }
    }

    /// The same bytes, read on a blocking thread a few chunks ahead. Dropping the stream stops the reading.
    pub fn stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + Unpin + 'static {
        let view = match self.into_view() {
            Ok(view) => view,
            Err(error) => return futures::stream::iter([Err(error)]).boxed(),
        };
        if view.store.offload == Offload::InPlace {
            return futures::stream::iter(SnapshotChunks::new(view)).boxed();
        }
        let (sender, mut receiver) = mpsc::channel(CHUNKS_AHEAD_MAX);
        // Sending fails once nobody waits for the chunks any more.
        let send = move |chunk| sender.blocking_send(chunk).is_ok();
        tokio::task::spawn_blocking(move || SnapshotChunks::new(view).all(&send));
        futures::stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
    }

    /// Turns the snapshot into a generation of this partition: a view, of whichever store, is copied through
    /// the stream's format.
    pub(crate) async fn into_received(
        self,
        store: &Arc<StoreInner>,
        partition: GroupId,
    ) -> io::Result<ReceivedGeneration> {
        let view = match *self.content {
            Content::Received(received) => return Ok(received),
            Content::View(view) => view,
            Content::None => return Err(without_content()),
        };
        let mut receiver = SnapshotReceiver::begin(Arc::clone(store), partition).await?;
        let mut chunks = Self::from_view(view).stream();
        while let Some(chunk) = chunks.next().await {
            receiver.push(chunk?).await?;
        }
        receiver.finish_generation().await
    }
}

impl SnapshotReceiver {
    /// Checks that everything arrived, and makes it durable; the returned snapshot is ready to install.
    pub async fn finish(self) -> io::Result<Snapshot> {
        let received = self.finish_generation().await?;
        // Persist now: while openraft installs it, the replica neither votes nor appends, and a full disk may
        // take forever.
        received.persist().await?;
        Ok(Snapshot { content: Box::new(Content::Received(received)) })
    }
}

fn without_content() -> io::Error {
    io::Error::other("this snapshot says only what is durable")
}

enum Section {
    Header(Box<SnapshotHeader>),
    Records,
    Fences,
    Requests(Box<dyn Iterator<Item = (u64, Response)> + Send>),
    Changes,
    End,
    Done,
}

/// Reads a view as bytes.
pub struct SnapshotChunks {
    section: Section,
    routing: RowIter,
    records: RowIter,
    records_count: u64,
    fences: std::iter::Peekable<RowIter>,
    /// Present until they have been read.
    responses: Option<RowIter>,
    /// `None` in format 1.
    changes: Option<RowIter>,
    buffer: BytesMut,
    end: SnapshotEnd,
    /// See [`Snapshot::in_flight`].
    _in_flight: Option<Arc<()>>,
    /// Keeps open what is being read.
    _store: Arc<StoreInner>,
}

impl SnapshotChunks {
    /// Opens iterators over all rows, and releases the view: sending them may take minutes.
    fn new(SnapshotView { store, view, partition, row, in_flight }: SnapshotView) -> Self {
        let scope = Scope { partition, generation: row.generation };
        let all = |kind| view.range(&scope.prefix(kind), &scope.end(kind));
        let mut fences = all(Kind::Fence).peekable();
        let format = match fences.peek() {
            _ if row.split.is_some() => FORMAT_WITH_SPLIT,
            _ if row.has_routing || row.last_token > 0 || row.expiring > 0 || row.clock_ms > 0 => {
                FORMAT_WITH_CLOCK
            }
            Some(_) => FORMAT_WITH_FENCES,
            None => FORMAT_WITH_CHANGES,
        };
        let changes_from = scope.number_key(Kind::Change, row.changes_first);
        let header = SnapshotHeader {
            format,
            partition,
            applied: row.applied,
            exported: row.exported.clone(),
            changes_last: row.changes_last,
            checksum_since: row.checksum_since,
            checksum: row.checksum,
            clock_ms: row.clock_ms,
            last_token: row.last_token,
            recoveries: row.recoveries.clone(),
            last_write_unix_ms: row.last_write_unix_ms,
            timelines: row.timelines.clone(),
            split: row.split.clone(),
            torn_batch: row.torn_batch.clone(),
            changes_first: row.changes_first,
        };
        Self {
            section: Section::Header(Box::new(header)),
            routing: all(Kind::Routing),
            records: renewals::whole_records(&*view, scope),
            records_count: row.records_count,
            fences,
            responses: Some(all(Kind::Responses)),
            changes: Some(view.range(&changes_from, &scope.end(Kind::Change))),
            buffer: BytesMut::with_capacity(CHUNK_BYTES_MAX),
            end: SnapshotEnd::default(),
            _in_flight: in_flight,
            _store: store,
        }
    }

    /// Reads until a chunk is full or everything is read.
    fn fill(&mut self) -> io::Result<()> {
        while self.buffer.len() < CHUNK_BYTES_MAX {
            match &mut self.section {
                Section::Header(header) => {
                    let header = header.encode_to_vec();
                    self.section = Section::Records;
                    self.put_frame(FRAME_HEADER, &[&header])?;
                    if let Some((_, routing)) = self.routing.next().transpose()? {
                        self.put_frame(FRAME_ROUTING, &[&routing])?;
                    }
                }
                Section::Records => match self.records.next() {
                    Some(item) => {
                        let (key, stored) = item?;
                        let key = &key[Scope::PREFIX_BYTES..];
                        self.end.records_count += 1;
                        self.put_frame(FRAME_RECORD, &[&(key.len() as u32).to_le_bytes(), key, &stored])?;
                    }
                    None => {
                        if self.end.records_count != self.records_count {
                            let (found, counted) = (self.end.records_count, self.records_count);
                            return Err(damaged(format!("{found} records where {counted} were counted")));
                        }
                        self.section = Section::Fences;
                    }
                },
                Section::Fences => match self.fences.next() {
                    Some(item) => {
                        let (key, token) = item?;
                        self.put_frame(FRAME_FENCE, &[&fences::of_row(&key, &token)?.encode_to_vec()])?;
                    }
                    None => {
                        let responses = self.responses.take().map(RequestIds::of_rows).transpose()?;
                        self.section = Section::Requests(Box::new(responses.into_iter().flatten()));
                    }
                },
                Section::Requests(items) => match items.next() {
                    Some((client, response)) => {
                        self.end.requests_count += 1;
                        let mut payload = client.to_le_bytes().to_vec();
                        response.encode(&mut payload);
                        self.put_frame(FRAME_REQUEST, &[&payload])?;
                    }
                    None => self.section = Section::Changes,
                },
                Section::Changes => match self.changes.as_mut().and_then(Iterator::next) {
                    Some(Ok((_, row))) => self.put_frame(FRAME_CHANGES, &[&row])?,
                    // The replica matters more than its history: this sender may be the only one left.
                    Some(Err(error)) => {
                        tracing::warn!(%error, "changes cannot be read; the snapshot is sent without history");
                        self.section = Section::End;
                        self.put_frame(FRAME_CHANGES_LOST, &[])?;
                    }
                    None => self.section = Section::End,
                },
                Section::End => {
                    self.section = Section::Done;
                    let end = self.end.encode_to_vec();
                    self.put_frame(FRAME_END, &[&end])?;
                }
                Section::Done => return Ok(()),
            }
        }
        Ok(())
    }

    fn put_frame(&mut self, kind: u8, parts: &[&[u8]]) -> io::Result<()> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let bytes = u32::try_from(bytes).map_err(|_| damaged("record longer than a frame"))?;
        let start = self.buffer.len();
        self.buffer.put_u8(kind);
        self.buffer.put_u32_le(bytes);
        for part in parts {
            self.buffer.put_slice(part);
        }
        self.end.crc32c = crc32c::crc32c_append(self.end.crc32c, &self.buffer[start..]);
        Ok(())
    }
}

impl Iterator for SnapshotChunks {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Err(error) = self.fill() {
            self.section = Section::Done;
            self.buffer.clear();
            return Some(Err(error));
        }
        if self.buffer.is_empty() {
            return None;
        }
        let bytes = self.buffer.len().min(CHUNK_BYTES_MAX);
        Some(Ok(self.buffer.split_to(bytes).freeze()))
    }
}
