//! Reads a partition's state concurrently with the state machine that writes it.
//!
//! Readers never wait for the writer. Installing a snapshot moves the partition to a new generation and drops
//! the old one afterwards; a `get` that began on the old one notices and starts over. Other reads take the
//! generation from the view that they read. Once the partition is forgotten, every read fails.

use std::borrow::Cow;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use evenkeel_protocol::Position;
use evenkeel_protocol::internal::v1::{
    ExportedPosition, Found, Misrouted, Recovery, Routing, SplitState, TornBatch,
};
use evenkeel_protocol::v2::Record;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::change_rows;
use super::change_tail::{ChangeTail, TailSlot};
use super::changes_page::{Changes, ChangesPage};
use super::checksum::Checksum;
use super::incarnation::Incarnation;
use super::layout::{Kind, PartitionRow, Scope, StoredRecord, number_of_key, row_key};
use super::markers::{MarkerWait, Markers};
use super::renewals;
use super::split_delta::Delta;
use super::store_inner::StoreInner;
use crate::lsm::database::StateView;
use crate::type_config::GroupId;

/// How many times a read starts over because a snapshot was installed meanwhile.
const ATTEMPTS_MAX: usize = 16;
/// More than a record takes in a response besides its key and its value.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// What the state machine shares with its readers. It is stored after the batch that it describes, except for
/// `changes_first`, which is stored before: a reader that sees a change trimmed must also see that it is no
/// longer available.
#[derive(Default)]
pub(crate) struct PartitionShared {
    pub partition: GroupId,
    pub generation: AtomicU32,
    pub changes_first: AtomicU64,
    pub records_count: AtomicU64,
    pub size_bytes: AtomicU64,
    pub changes_bytes: AtomicU64,
    pub clock_ms: AtomicU64,
    /// See [`PartitionReader::set_leader_clock_ms`].
    pub leader_clock_ms: AtomicU64,
    /// See [`PartitionReader::take_earliest_new_deadline`]; [`u64::MAX`] for none.
    pub earliest_new_deadline: AtomicU64,
    pub expiring: AtomicU64,
    pub routing: Mutex<Option<Arc<Routing>>>,
    /// Never older than the applied index. A parent publishes it before a batch's rows too, so that a swept record
    /// is refused rather than reported as absent.
    pub split: Mutex<Arc<SplitState>>,
    pub torn_batch: Mutex<Option<TornBatch>>,
    pub recoveries: Mutex<Vec<Recovery>>,
    /// See [`PartitionReader::split_source`].
    pub delta: Mutex<Weak<Mutex<Delta>>>,
    pub incarnation: Arc<Incarnation>,
    pub exported: Mutex<Vec<ExportedPosition>>,
    pub checksum: Mutex<Checksum>,
    pub markers: Weak<Markers>,
    pub applied: watch::Sender<u64>,
    pub tail: TailSlot,
    /// See [`PartitionReader::want_snapshot`].
    pub snapshot_wanted: AtomicBool,
}

/// Why changes cannot be returned.
#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    #[error("changes before position {first_available} are no longer kept")]
    OutOfRange { first_available: Position },
    #[error("reading changes: {0}")]
    Io(#[from] io::Error),
}

/// A page of a partition's records.
#[derive(Clone, Debug, PartialEq)]
pub struct ListPage {
    pub records: Vec<Record>,
    /// Whether more records match.
    pub more: bool,
    /// The page shows the records exactly as of this log index.
    pub position: u64,
    pub last_token: u64,
    /// The split state at the page's position, which says which keys the page covers.
    pub split: SplitState,
}

/// When a record is due by its partition's clock, and its key.
pub type Deadline = (u64, Bytes);

/// Reads one partition. Cheap to clone.
///
/// `get` takes microseconds, but tens of milliseconds while the state database adds a table, unless the key
/// is [cached](Self::is_cached). `list_page` and `changes` force a flush first, and read many keys. Call
/// anything that may take long through [`Self::off_runtime`].
#[derive(Clone)]
pub struct PartitionReader {
    pub(super) store: Arc<StoreInner>,
    pub(super) shared: Arc<PartitionShared>,
}

impl PartitionReader {
    /// Runs a read where it does not hold up other tasks.
    ///
    /// # Errors
    /// When the read panicked, or the runtime is stopping.
    pub async fn off_runtime<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> io::Result<T> {
        let reader = self.clone();
        self.store.offload.run(move || read(&reader)).await
    }

    /// Whether the state of this key is in memory because it was written or read recently.
    pub fn is_cached(&self, key: &[u8]) -> bool {
        renewals::is_cached(&*self.store.database, self.live_scope(), key, self.expiring() > 0)
    }

    /// The record with this key, if it exists.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Record>> {
        Ok(self.find(key)?.record)
    }

    /// Like [`Self::get`], but also returns the token if the record is a key lock.
    pub fn find(&self, key: &[u8]) -> io::Result<Found> {
        let get = |row: &[u8]| self.store.database.get_and_cache(row);
        // A record that is replaced between the two reads may show less of its TTL than it had left.
        let stored = self.on_live_generation(|scope| {
            get(&scope.key(Kind::Record, key))?
                .map(|stored| renewals::record(scope, key, stored, get))
                .transpose()
        })?;
        let Some(stored) = stored else { return Ok(Found::default()) };
        let lock_token = stored.lock.map_or(0, |lock| lock.token);
        Ok(Found {
            record: Some(self.record(Bytes::copy_from_slice(key), stored)),
            lock_token,
            is_too_large: false,
        })
    }

    /// The records of those keys that exist, in their order, as of one log index. If several exceed `bytes_max`, the
    /// page has `more` and no records.
    pub fn get_many(&self, keys: Vec<Bytes>, bytes_max: usize) -> io::Result<ListPage> {
        let (view, scope, row) = self.view()?;
        let mut page = ListPage::at(&row);
        let mut bytes = 0;
        for key in keys {
            let Some(stored) = view.get(&scope.key(Kind::Record, &key))? else { continue };
            bytes += RECORD_OVERHEAD_BYTES + key.len() + stored.len();
            if bytes > bytes_max && !page.records.is_empty() {
                return Ok(ListPage { more: true, ..ListPage::at(&row) });
            }
            let stored = renewals::record(scope, &key, stored, |row| view.get(row))?;
            page.records.push(self.record(key, stored));
        }
        Ok(page)
    }

    /// Changes after a position, in order, for keys that begin with `prefix`. Stops at about `limit` events
    /// or `bytes_max` bytes, but never in the middle of a position.
    pub fn changes(
        &self,
        after: Position,
        prefix: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<Changes, ChangesError> {
        let applied = *self.shared.applied.borrow();
        let (view, scope, row) = self.view()?;
        let first = Position(row.changes_first);
        if after.0.saturating_add(1) < first.0 {
            return Err(ChangesError::OutOfRange { first_available: first });
        }
        let mut page = ChangesPage::new(after, Position(applied), prefix, limit, bytes_max);
        if after.0 >= applied {
            return Ok(page.end());
        }
        // Changes that are committed but not yet published as applied come later: nobody could resume after
        // them yet.
        let [from, to] =
            [after.0, applied].map(|position| scope.number_key(Kind::Change, position.saturating_add(1)));
        for item in view.range(&from, &to) {
            let (_, row) = item?;
            for event in change_rows::decode(row.into())? {
                if !page.add(Cow::Owned(event?)) {
                    return Ok(page.end());
                }
            }
        }
        Ok(page.end())
    }

    /// All stored records in key order, including those that a split hides.
    pub fn stored_records(&self) -> io::Result<impl Iterator<Item = io::Result<Record>>> {
        let (view, scope, _) = self.view()?;
        let first = scope.key(Kind::Record, b"");
        Ok(view.range(&first, &super::layout::successor(first.clone())).map(move |row| {
            let (key, stored) = row?;
            let key = Bytes::from(key).slice(Scope::PREFIX_BYTES..);
            renewals::record(scope, &key, stored, |row| view.get(row)).map(|stored| self.record(key, stored))
        }))
    }

    /// Makes the state machine take the next snapshot even while one is in flight to another replica. That
    /// replica will then need another, because the log is purged of what follows the first.
    pub fn want_snapshot(&self) {
        self.shared.snapshot_wanted.store(true, Ordering::Release);
    }

    /// Starts keeping changes in memory for the caller as they are applied.
    #[must_use]
    pub fn tail_changes(&self) -> ChangeTail {
        ChangeTail::new(&self.shared.tail, &self.shared.applied)
    }

    /// Index of the last applied log entry, 0 if there is none; changes when there is something new to read.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    /// The position of the last change, unless a release that did not note it has applied that, and the index of the
    /// last applied entry. No read has shown a later change. Takes as long as [`Self::get`].
    pub fn last_change(&self) -> io::Result<(Option<u64>, u64)> {
        let row = self.current_row()?;
        Ok((row.changes_last, row.position()))
    }

    /// The partition's last recoveries from a loss, oldest first.
    pub fn recoveries(&self) -> Vec<Recovery> {
        self.shared.recoveries.lock().clone()
    }

    /// The last of [`Self::recoveries`].
    pub fn last_recovery(&self) -> Option<Recovery> {
        self.shared.recoveries.lock().last().copied()
    }

    /// The partition's [`timelines`](super::timelines). Takes as long as [`Self::get`].
    pub fn timelines(&self) -> io::Result<Vec<u32>> {
        Ok(self.current_row()?.timelines)
    }

    /// The position of the first write after this one that has changed a key with `prefix`. An expiry is no write.
    pub fn next_write(&self, mut after: Position, prefix: &[u8]) -> Result<Option<u64>, ChangesError> {
        let applied = *self.shared.applied.borrow();
        while after.0 < applied {
            let Changes { events, up_to } = self.changes(after, prefix, 256, 64 << 10)?;
            if let Some(record) =
                events.into_iter().filter(|event| !event.expired).find_map(|event| event.record)
            {
                return Ok(Some(record.position));
            }
            after = up_to;
        }
        Ok(None)
    }

    pub(crate) fn current_row(&self) -> io::Result<PartitionRow> {
        let partition = self.shared.partition;
        let row = self.store.database.get(&row_key(partition))?;
        self.shared.incarnation.check(partition)?;
        row.map_or(Ok(PartitionRow::empty(0)), |row| PartitionRow::parse(partition, &row))
    }

    /// The running checksum, with the entry that it belongs to.
    pub fn checksum(&self) -> Checksum {
        *self.shared.checksum.lock()
    }

    /// Starts waiting for the entry whose command has this `verify_marker`. Propose that command afterwards:
    /// an entry that is already in flight may be missed.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] for marker 0, [`io::ErrorKind::QuotaExceeded`] if too many callers
    /// wait, and another kind if the replica has stopped.
    pub fn view_at_marker(&self, marker: u64) -> io::Result<MarkerWait> {
        Markers::register(&self.shared.markers, marker)
    }

    /// The partition's clock, which only ticks advance.
    pub fn clock_ms(&self) -> u64 {
        self.shared.clock_ms.load(Ordering::Acquire)
    }

    /// Makes reads count remaining TTLs from this time, while it is ahead of the partition's clock. A leader
    /// measures time before it proposes a tick for it.
    pub fn set_leader_clock_ms(&self, clock_ms: u64) {
        self.shared.leader_clock_ms.store(clock_ms, Ordering::Relaxed);
    }

    /// The earliest deadline that commands have set since the last call. [`Self::deadlines`] shows it already.
    pub fn take_earliest_new_deadline(&self) -> Option<u64> {
        Some(self.shared.earliest_new_deadline.swap(u64::MAX, Ordering::AcqRel)).filter(|at| *at != u64::MAX)
    }

    /// Number of records with a TTL.
    pub fn expiring(&self) -> u64 {
        self.shared.expiring.load(Ordering::Acquire)
    }

    /// `None` until a rule of co-location was first declared.
    pub fn routing(&self) -> Option<Arc<Routing>> {
        self.shared.routing.lock().clone()
    }

    /// Why the partition does not serve this key, if it does not. A split may give or take the key during a read, so ask
    /// both before and after.
    pub fn refuses(&self, key: &[u8]) -> Option<Misrouted> {
        self.split().refuses(self.shared.partition, self.routing().as_deref(), key)
    }

    /// Which keys the partition owns. It is at least as new as [`Self::applied`].
    pub fn split(&self) -> Arc<SplitState> {
        self.shared.split.lock().clone()
    }

    /// The last batch that the nearest doubling would part, of those whose changes are still retained.
    pub fn torn_batch(&self) -> Option<TornBatch> {
        let stored = self.shared.torn_batch.lock().clone();
        super::torn_batches::first_since(stored, self.first_available_position().0)
    }

    /// The first deadlines after one, and before a time. Forces a flush, like `list_page`.
    pub fn deadlines(&self, (at, key): &Deadline, before: u64, limit: usize) -> io::Result<Vec<Deadline>> {
        if *at >= before {
            return Ok(Vec::new());
        }
        let (view, scope, _) = self.view()?;
        let from = [&scope.deadline_key(*at, key)[..], &[0]].concat();
        let rows = view.keys(&from, &scope.deadline_key(before, &[])).take(limit);
        rows.map(|row| {
            let row = row?;
            let (head, key) = row.split_at(row.len().min(Scope::PREFIX_BYTES + 8));
            Ok((number_of_key(head)?, Bytes::copy_from_slice(key)))
        })
        .collect()
    }

    /// Number of records that it serves.
    pub fn records_count(&self) -> u64 {
        self.shared.records_count.load(Ordering::Acquire)
    }

    /// Approximate bytes of the records and retained changes: what a copy of the partition transfers.
    pub fn size_bytes(&self) -> u64 {
        self.shared.size_bytes.load(Ordering::Relaxed)
    }

    /// The part of [`Self::size_bytes`] that retained changes take.
    pub fn changes_bytes(&self) -> u64 {
        self.shared.changes_bytes.load(Ordering::Relaxed)
    }

    /// The part of [`Self::size_bytes`] that records take.
    pub fn records_bytes(&self) -> u64 {
        self.size_bytes().saturating_sub(self.changes_bytes())
    }

    /// How much of a snapshot has arrived, counted like [`Self::size_bytes`]; 0 if none is arriving.
    pub fn received_bytes(&self) -> u64 {
        self.shared.incarnation.received_bytes.load(Ordering::Relaxed)
    }

    /// How far an exporter has got according to the partition's log; `None` if it never exported anything.
    pub fn exported(&self, exporter: &str) -> Option<Position> {
        let exported = self.shared.exported.lock();
        exported.iter().find(|known| known.exporter == exporter).map(|known| Position(known.position))
    }

    /// Whether this exporter has passed the seal in the partition that this one was split from.
    pub fn is_parent_done(&self, exporter: &str) -> bool {
        self.shared.exported.lock().iter().any(|known| known.exporter == exporter && known.parent_done)
    }

    /// Changes from this position on are kept.
    pub fn first_available_position(&self) -> Position {
        Position(self.shared.changes_first.load(Ordering::Acquire))
    }

    pub(super) fn live_scope(&self) -> Scope {
        Scope { partition: self.shared.partition, generation: self.shared.generation.load(Ordering::Acquire) }
    }

    /// A view of everything committed, with the partition's scope and row in that view.
    pub(super) fn view(&self) -> io::Result<(Box<dyn StateView>, Scope, PartitionRow)> {
        let view = self.store.database.view()?;
        let (scope, row) = self.row_in(&*view)?;
        Ok((view, scope, row))
    }

    /// The partition's scope and row in a view.
    pub(super) fn row_in(&self, view: &dyn StateView) -> io::Result<(Scope, PartitionRow)> {
        let partition = self.shared.partition;
        self.shared.incarnation.check(partition)?;
        let row = PartitionRow::of_view(view, partition)?;
        Ok((Scope { partition, generation: row.generation }, row))
    }

    /// Reads from the live generation. If that is still live after the read, dropping it cannot have begun
    /// earlier.
    fn on_live_generation<T>(&self, read: impl Fn(Scope) -> io::Result<T>) -> io::Result<T> {
        for _ in 0..ATTEMPTS_MAX {
            let generation = self.shared.generation.load(Ordering::Acquire);
            let result = read(Scope { partition: self.shared.partition, generation });
            self.shared.incarnation.check(self.shared.partition)?;
            if self.shared.generation.load(Ordering::Acquire) == generation {
                return result;
            }
        }
        Err(io::Error::new(
            io::ErrorKind::Interrupted,
            "snapshots were installed during every attempt to read",
        ))
    }

    pub(super) fn record(&self, key: Bytes, stored: StoredRecord) -> Record {
        let clock_ms = self.clock_ms().max(self.shared.leader_clock_ms.load(Ordering::Relaxed));
        Record {
            expires_in_ms: stored.expires_in_ms(clock_ms),
            ..stored.into_record(self.shared.partition, key)
        }
    }
}

impl ListPage {
    /// An empty page of the state that has this row.
    pub(super) fn at(row: &PartitionRow) -> Self {
        let split = row.split.clone().unwrap_or_default();
        Self { records: Vec::new(), more: false, position: row.position(), last_token: row.last_token, split }
    }
}
