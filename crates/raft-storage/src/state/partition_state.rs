//! Applies entries to one partition's state: its records, change history and request ids. Snapshots are made
//! from this state, and replace it.

mod ownership;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1 as internal;
use evenkeel_protocol::internal::v1::{Misrouted, Outcome, Routing, outcome};
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v2::WatchEvent;
use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use openraft::EntryPayload;
use prost::Message;

use super::change_rows::{ChangeRows, RetainedChanges};
use super::checksum::Checksum;
use super::fences::{self, Fences};
use super::fingerprint::Fingerprint;
use super::layout::{
    Kind, PartitionRow, RecordHead, Scope, StoredRecord, damaged, encode_membership, membership_key, row_key,
};
use super::markers::Markers;
use super::partition_reader::{PartitionReader, PartitionShared};
use super::records::{Change, Moment, Staged, StagedRecords, Stored, Written};
use super::request_ids::{RequestIds, Seen};
use super::response_rows::Response;
use super::snapshot::{Snapshot, SnapshotView};
use super::snapshot_receiver::ReceivedGeneration;
use super::split_delta::{Changed, Item};
use super::store_inner::StoreInner;
use super::version_cache::VersionCache;
use super::{exporter_positions, renewals, size_estimate};
use crate::disk::wait_for_fd;
use crate::lsm::database::{Rows, UserValue};
use crate::quiet_watch;
use crate::type_config::{GroupId, TypeConfig, encode_log_id, raft};

pub(super) type RaftSnapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Snapshot>;

/// What was staged since the last commit, besides the state that it has already changed.
#[derive(Default)]
pub(super) struct Batch {
    /// Of its commands, and of the stored records that they may write again.
    pub(super) bytes: usize,
    records: StagedRecords,
    changes: ChangeRows,
    membership: Option<Vec<u8>>,
    routing: Option<Vec<u8>>,
}

/// The state that a partition's next entry is applied to.
pub(super) struct PartitionState {
    pub(super) store: Arc<StoreInner>,
    pub(super) partition: GroupId,
    shared: Arc<PartitionShared>,
    pub(super) row: PartitionRow,
    pub(super) changes: RetainedChanges,
    /// Includes the last applied entry.
    checksum: Checksum,
    pub(super) membership: raft::StoredMembership,
    pub(super) requests: RequestIds,
    versions: VersionCache,
    fences: Fences,
    routing: Option<Arc<Routing>>,
    /// Rows of changes since `applied` was last published, if the partition has a tail.
    tail: Option<Vec<UserValue>>,
    /// The earliest deadline that was set since then; [`u64::MAX`] for none.
    earliest_new_deadline: u64,
    /// What has changed since then, while a leader copies the partition.
    changed: Option<Changed>,
    /// Shared by the snapshots in flight to other replicas.
    pub(super) in_flight: Arc<()>,
    /// False while memory is ahead of the database; stays false if a commit failed or was interrupted.
    pub(super) usable: bool,
    /// Marks this partition's state machine as in use.
    in_use: Arc<()>,
}

impl PartitionState {
    pub(super) fn load(
        store: Arc<StoreInner>,
        partition: GroupId,
        in_use: Arc<()>,
        markers: &Arc<Markers>,
    ) -> io::Result<(Self, PartitionReader)> {
        let row = store.read_row(partition)?;
        let mut row = row.unwrap_or_else(|| PartitionRow::empty(0));
        let scope = Scope { partition, generation: row.generation };
        if row.records_bytes.is_none() && row.records_count > 0 {
            row.records_bytes = Some(size_estimate::records_bytes(&*store.database.view()?, scope, &row));
        }
        let checksum = Checksum::of_row(&row);
        let routing = row.routing(partition, |key| store.database.get(key))?.map(Arc::new);
        // The rest is published below, before anybody can read it.
        let shared = Arc::new(PartitionShared {
            partition,
            generation: AtomicU32::new(row.generation),
            changes_first: AtomicU64::new(row.changes_first),
            earliest_new_deadline: AtomicU64::new(u64::MAX),
            incarnation: store.incarnation(partition),
            markers: Arc::downgrade(markers),
            ..PartitionShared::default()
        });
        let requests = load_requests(&store, scope)?;
        let membership = store.read_membership(partition)?;
        let versions = VersionCache::new(store.version_budget.clone(), row.records_count);
        let reader = PartitionReader { store: Arc::clone(&store), shared: Arc::clone(&shared) };
        let mut machine = Self {
            changes: RetainedChanges::new(&store.options, &row),
            store,
            partition,
            shared,
            row,
            checksum,
            membership,
            requests,
            versions,
            fences: Fences::default(),
            routing,
            tail: None,
            earliest_new_deadline: u64::MAX,
            changed: None,
            in_flight: Arc::default(),
            usable: true,
            in_use,
        };
        machine.publish();
        Ok((machine, reader))
    }

    pub(super) fn applied(&self) -> Option<raft::LogId> {
        self.checksum.applied
    }

    /// Makes watches that resume before `position` fail, as if the changes up to there had been trimmed.
    pub(super) fn skip_changes_through(&mut self, position: u64) {
        assert!(self.applied().is_none_or(|applied| applied.index < position), "it skips only forward");
        (self.row.changes_first, self.row.changes_last) = (position + 1, Some(position));
        (self.row.changes_count, self.row.changes_bytes) = (0, 0);
        self.changes = RetainedChanges::new(&self.store.options, &self.row);
    }

    fn scope(&self) -> Scope {
        Scope { partition: self.partition, generation: self.row.generation }
    }

    pub(super) fn check_usable(&self) -> io::Result<()> {
        if self.usable {
            return Ok(());
        }
        let partition = self.partition;
        Err(io::Error::other(format!(
            "state of partition {partition}: an earlier write failed; restart the broker"
        )))
    }

    /// Whether a command's fence, and the versions of the records that it writes, are in memory.
    pub(super) fn has_cached(&self, command: &internal::Command) -> bool {
        if command.fence.as_ref().is_some_and(|fence| !self.fences.knows(&fences::key(self.scope(), fence))) {
            return false;
        }
        let is_cached = |key: &[u8], needs_value: bool| {
            !needs_value && self.versions.knows(key)
                || renewals::is_cached(&*self.store.database, self.scope(), key, self.row.expiring > 0)
        };
        command.split.is_none()
            && command.tick.as_ref().is_none_or(|tick| tick.keys.is_empty())
            && command.operations.iter().all(|operation| {
                let reads = !matches!(
                    operation.operation,
                    Some(Operation::Put(_) | Operation::Delete(_) | Operation::Check(_) | Operation::Lock(_))
                );
                let tests_lock = |key: &[u8]| {
                    operation.precondition().is_some()
                        && self.versions.get(key).is_some_and(|head| head.is_lock)
                };
                operation.key().is_none_or(|key| is_cached(key, reads || tests_lock(key)))
            })
    }

    /// Adds one entry to the batch; its command may have been decoded already.
    pub(super) fn stage(
        &mut self,
        batch: &mut Batch,
        entry: raft::Entry,
        decoded: Option<internal::Command>,
    ) -> io::Result<Outcome> {
        let (partition, applied) = (self.partition, self.applied().map(|applied| applied.index));
        assert!(
            Some(entry.log_id.index) > applied,
            "partition {partition}: applied index {applied:?} went back"
        );
        let command = match &entry.payload {
            EntryPayload::Normal(command) => {
                batch.bytes += command.0.len();
                decoded.or_else(|| internal::Command::decode(command.0.clone()).ok())
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        self.checksum.advance(&entry, command.as_ref().is_some_and(|command| command.restart_checksum));
        match (entry.payload, command) {
            (_, Some(command)) => self.stage_command(batch, entry.log_id.index, command),
            (EntryPayload::Normal(_), None) => Ok(malformed("the command is not a Command message")),
            (EntryPayload::Blank, None) => {
                super::timelines::begin_term(&mut self.row.timelines);
                Ok(Outcome::default())
            }
            (EntryPayload::Membership(membership), None) => {
                self.membership = raft::StoredMembership::new(Some(entry.log_id), membership);
                batch.membership = Some(encode_membership(&self.membership)?);
                Ok(Outcome::default())
            }
        }
    }

    fn stage_command(
        &mut self,
        batch: &mut Batch,
        position: u64,
        mut command: internal::Command,
    ) -> io::Result<Outcome> {
        let fingerprint = || Fingerprint::of(&command.operations).fenced(command.fence.as_ref());
        let request = command.request_id.map(|id| (id, fingerprint()));
        if let Some((id, fingerprint)) = request.filter(|_| !has_bug!(SkipRequestIds)) {
            match self.requests.check(&id, fingerprint) {
                Seen::New => {}
                Seen::Duplicate(outcome) => return Ok(outcome),
                Seen::Reused => return Ok(reused(id)),
                Seen::Superseded { last_sequence } => {
                    let superseded = outcome::Superseded { last_sequence };
                    return Ok(Outcome { outcome: Some(outcome::Outcome::Superseded(superseded)) });
                }
            }
        }
        if !command.exported.is_empty()
            && let Err(reason) =
                exporter_positions::advance(&mut self.row.exported, std::mem::take(&mut command.exported))
        {
            return Ok(malformed(reason));
        }
        if let Some(tick) = command.tick {
            return self.stage_tick(batch, position, *tick);
        }
        // Not remembered: the same request is served once the seal has gone.
        if let Some(misrouted) = self.route(batch, &mut command) {
            let refusal = outcome::Malformed {
                reason: Misrouted::REASON.into(),
                misrouted: Some(misrouted),
                ..Default::default()
            };
            return Ok(Outcome { outcome: Some(outcome::Outcome::Malformed(refusal)) });
        }
        if let Some(entry) = command.split {
            return self.stage_split(batch, position, *entry);
        }
        if command.received_at_unix_ms > 0 {
            self.row.last_write_unix_ms = command.received_at_unix_ms;
            super::timelines::note_write(&mut self.row.timelines, &command);
        }
        let torn_batch = self.torn_batch(batch, position, &command)?;
        let at = Moment {
            token: command.token_floor.max(self.row.last_token.saturating_add(1)),
            ..self.moment(position)
        };
        let mut outcome = match &command.fence {
            None => self.stage_operations(batch, at, command.operations)?,
            Some(fence) if !fences::is_well_formed(fence) => {
                return Ok(malformed("a fence's pool name is empty or too long"));
            }
            Some(fence) => self.stage_fenced(batch, at, fence, command.operations)?,
        };
        if let (outcome::Outcome::Applied(applied), 1..) = (&mut outcome, command.token_floor) {
            applied.token = at.token;
            self.row.last_token = applied.token;
        }
        // A batch whose condition has failed counts too: its program will send it again.
        if let Some(torn) = torn_batch.filter(|_| !matches!(outcome, outcome::Outcome::Malformed(_))) {
            self.row.torn_batch = super::torn_batches::remember(self.row.torn_batch.take(), torn);
        }
        let outcome = Outcome { outcome: Some(outcome) };
        let Some((id, fingerprint)) = request else { return Ok(outcome) };
        let response = Response { sequence: id.sequence, position, outcome, fingerprint: Some(fingerprint) };
        self.requests.remember(id.client_id, &response);
        Ok(response.outcome)
    }

    fn stage_fenced(
        &mut self,
        batch: &mut Batch,
        at: Moment,
        fence: &internal::Fence,
        operations: Vec<BatchOperation>,
    ) -> io::Result<outcome::Outcome> {
        let key = fences::key(self.scope(), fence);
        let current_token = self.fences.token(&key, &*self.store.database)?;
        if fence.token < current_token {
            return Ok(outcome::Outcome::Fenced(outcome::Fenced { current_token }));
        }
        let outcome = self.stage_operations(batch, at, operations)?;
        // A failed precondition has told the new owner something that the old one must not change.
        if fence.token > current_token && !matches!(outcome, outcome::Outcome::Malformed(_)) {
            self.fences.raise(key, fence.token);
        }
        Ok(outcome)
    }

    fn stage_operations(
        &mut self,
        batch: &mut Batch,
        at: Moment,
        operations: Vec<BatchOperation>,
    ) -> io::Result<outcome::Outcome> {
        let executed = batch.records.execute(at, operations, self)?;
        Ok(executed.map_or_else(|rejection| rejection, |written| self.account(batch, at.position, written)))
    }

    fn stage_tick(&mut self, batch: &mut Batch, position: u64, tick: internal::Tick) -> io::Result<Outcome> {
        if tick.from != self.row.clock_ms {
            return Ok(malformed("another tick came first"));
        }
        if self.row.split.as_ref().is_some_and(|split| split.is_sealed() || split.is_waiting()) {
            return Ok(malformed("time stands still while records cannot be renewed"));
        }
        self.row.clock_ms = tick.to;
        let is_ours = |key: &[u8]| !self.hides(key) || has_bug!(ParentExpiresMovedKey);
        let written = batch.records.expire(self.moment(position), tick.keys, is_ours, self)?;
        Ok(Outcome { outcome: Some(self.account(batch, position, written)) })
    }

    fn moment(&self, position: u64) -> Moment {
        Moment { partition: self.partition, position, clock_ms: self.row.clock_ms, token: 0 }
    }

    fn account(&mut self, batch: &mut Batch, position: u64, written: Written) -> outcome::Outcome {
        batch.bytes += written.rewritten_bytes + written.renewed_bytes;
        let Written { results, values, records, events, records_added, bytes_added, .. } = written;
        let bytes = self.row.records_bytes.get_or_insert_default();
        *bytes = bytes.saturating_add_signed(bytes_added);
        self.row.records_count = self.row.records_count.saturating_add_signed(records_added);
        self.stage_changes(batch, position, events);
        outcome::Outcome::Applied(outcome::Applied { position, results, values, records, token: 0 })
    }

    fn stage_changes(&mut self, batch: &mut Batch, position: u64, events: Vec<WatchEvent>) {
        if events.is_empty() {
            return;
        }
        self.row.changes_last = Some(position);
        self.changes.stage(&mut batch.changes, &mut self.row, position, events);
    }

    /// Writes the rows of what is staged.
    pub(super) fn write_rows(&mut self, mut batch: Batch, write: &mut Rows) -> io::Result<()> {
        let scope = self.scope();
        self.changes.take(&mut batch.changes, &mut self.row, scope, &*self.store.database, write)?;
        // Before the commit, so that no trimmed change is reported as available.
        self.publish_first_change();
        if self.is_copied() {
            let items =
                self.fences.raised().map(|fence| fence.map(Item::fence)).collect::<io::Result<_>>()?;
            self.changed = Some(Changed { records: batch.records.sizes().collect(), items });
        }
        self.publish_lost_keys();
        for (key, staged) in batch.records.drain() {
            self.write_record(&key, staged, write)?;
        }
        // If some are trimmed before anybody has seen them, the rest must not be taken for all of them.
        let are_wanted =
            self.shared.tail.is_wanted() && self.row.changes_first <= *self.shared.applied.borrow() + 1;
        self.tail = are_wanted.then(Vec::new);
        for changes in batch.changes {
            let row = UserValue::from(changes.encode());
            if let Some(tail) = &mut self.tail {
                tail.push(row.clone());
            }
            write.insert(scope.number_key(Kind::Change, changes.last), row);
        }
        self.requests.write_rows(scope, write);
        self.fences.write_rows(write);
        if let Some(routing) = batch.routing {
            write.insert(scope.prefix(Kind::Routing), routing);
        }
        if let Some(membership) = batch.membership {
            write.insert(membership_key(self.partition), membership);
        }
        self.row.applied = self.applied().as_ref().map(encode_log_id);
        debug_assert!(self.row.changes_first <= self.row.position() + 1, "trimmed beyond the applied index");
        (self.row.checksum_since, self.row.checksum) = (self.checksum.since, self.checksum.value);
        write.insert(row_key(self.partition), self.row.encode_to_vec());
        Ok(())
    }

    fn write_record(
        &mut self,
        key: &[u8],
        Staged { change, stored }: Staged,
        write: &mut Rows,
    ) -> io::Result<()> {
        let (scope, head) = (self.scope(), change.head());
        self.versions.set(key, head);
        if ![0, head.deadline].contains(&stored.deadline) {
            debug_assert!(self.row.expiring > 0, "every stored deadline is counted");
            write.remove(scope.deadline_key(stored.deadline, key));
            self.row.expiring = self.row.expiring.saturating_sub(1);
        }
        if ![0, stored.deadline].contains(&head.deadline) {
            write.insert(scope.deadline_key(head.deadline, key), []);
            self.row.expiring += 1;
            self.earliest_new_deadline = self.earliest_new_deadline.min(head.deadline);
        }
        match change {
            Change::Renewed(_) if renewals::may_exist(head) => {
                write.insert(scope.key(Kind::Renewal, key), renewals::encode(head));
                return Ok(());
            }
            Change::Renewed(_) => {
                let record = self.record(key)?.ok_or_else(|| damaged("a renewed record is missing"))?;
                write.insert(
                    scope.key(Kind::Record, key),
                    StoredRecord { deadline: head.deadline, ..record }.encode(),
                );
            }
            Change::Put(record) => write.insert(scope.key(Kind::Record, key), record.encode()),
            Change::Deleted => write.remove(scope.key(Kind::Record, key)),
        }
        if renewals::may_exist(stored) {
            write.remove(scope.key(Kind::Renewal, key));
        }
        Ok(())
    }

    /// The exporters' positions go first. Otherwise the trim that they have allowed would look like a gap.
    fn publish_first_change(&self) {
        if self.shared.changes_first.load(Ordering::Relaxed) != self.row.changes_first {
            self.shared.exported.lock().clone_from(&self.row.exported);
            self.shared.changes_first.store(self.row.changes_first, Ordering::Release);
        }
    }

    /// Publishes to readers what was committed.
    pub(super) fn publish(&mut self) {
        self.shared.recoveries.lock().clone_from(&self.row.recoveries);
        self.shared.records_count.store(self.row.records_shown(), Ordering::Release);
        self.shared.size_bytes.store(self.row.size_bytes(), Ordering::Relaxed);
        self.shared.changes_bytes.store(self.row.changes_bytes, Ordering::Relaxed);
        self.shared.clock_ms.store(self.row.clock_ms, Ordering::Release);
        let earliest = std::mem::replace(&mut self.earliest_new_deadline, u64::MAX);
        self.shared.earliest_new_deadline.fetch_min(earliest, Ordering::AcqRel);
        self.shared.expiring.store(self.row.expiring, Ordering::Release);
        self.publish_ownership();
        self.shared.exported.lock().clone_from(&self.row.exported);
        *self.shared.checksum.lock() = self.checksum;
        let applied = self.row.position();
        let publish = || quiet_watch::set(&self.shared.applied, applied);
        self.shared.tail.applied(self.tail.take(), applied, publish);
    }

    /// Whether the next snapshot has to wait. Taking it would purge the entries after the one in flight,
    /// whose receiver would then need another at once. The wait has no timeout: the log grows meanwhile, and
    /// the code that bounds the log ends the wait.
    pub(super) fn defers_snapshot(&self) -> bool {
        let is_wanted = self.shared.snapshot_wanted.swap(false, Ordering::AcqRel);
        Arc::strong_count(&self.in_flight) > 1 && !is_wanted
    }

    /// This partition's state as it is now; nothing is applied to it meanwhile.
    pub(super) async fn raft_snapshot(&self, in_flight: Option<Arc<()>>) -> io::Result<RaftSnapshot> {
        let store = Arc::clone(&self.store);
        let view = self.store.blocking(move || store.database.view()).await?;
        let snapshot = Snapshot::from_view(SnapshotView {
            store: Arc::clone(&self.store),
            view,
            partition: self.partition,
            row: self.row.clone(),
            in_flight,
        });
        Ok(RaftSnapshot { meta: self.meta(), snapshot })
    }

    pub(super) fn meta(&self) -> raft::SnapshotMeta {
        raft::SnapshotMeta { last_log_id: self.applied(), last_membership: self.membership.clone() }
    }

    /// Makes a received generation the live one, durably.
    pub(super) async fn install(
        &mut self,
        meta: &raft::SnapshotMeta,
        received: ReceivedGeneration,
    ) -> io::Result<()> {
        let (scope, row) = (received.scope(), received.row().clone());
        let checksum = Checksum::of_row(&row);
        if scope.partition != self.partition || checksum.applied != meta.last_log_id {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("snapshot is of another partition or position than its description {meta}"),
            ));
        }
        let membership = encode_membership(&meta.last_membership)?;
        let old = self.scope();
        assert_ne!(scope, old, "the live generation would be dropped");
        let (store, in_use) = (Arc::clone(&self.store), Arc::clone(&self.in_use));
        self.usable = false;
        let install = move || {
            // Otherwise this could bring back a partition that was forgotten meanwhile.
            let _in_use = in_use;
            let requests = wait_for_fd(|| load_requests(&store, scope))?;
            let routing = row.routing(scope.partition, |key| wait_for_fd(|| store.database.get(key)))?;
            let mut rows = Rows::default();
            rows.insert(row_key(scope.partition), row.encode_to_vec());
            rows.insert(membership_key(scope.partition), membership);
            rows.remove(scope.prefix(Kind::Garbage));
            rows.insert(old.prefix(Kind::Garbage), []);
            store.database.commit(rows, true)?;
            Ok((row, requests, routing))
        };
        // The installation continues even if nobody waits for it any more, for instance because the broker
        // stops; and what could not be synced may exist anyway. A generation that did not become live is
        // dropped at the next start.
        received.keep();
        let (row, requests, routing) = self.store.blocking(install).await?;
        self.versions = VersionCache::new(self.store.version_budget.clone(), row.records_count);
        self.changes = RetainedChanges::new(&self.store.options, &row);
        self.row = row;
        self.requests = requests;
        self.routing = routing.map(Arc::new);
        self.fences = Fences::default();
        self.checksum = checksum;
        self.membership = meta.last_membership.clone();
        self.publish_first_change();
        self.publish_lost_keys();
        self.shared.generation.store(self.row.generation, Ordering::Release);
        self.usable = true;
        self.publish();
        self.store.cleaner.drop_later(old);
        Ok(())
    }
}

impl Stored for PartitionState {
    fn head(&self, key: &[u8]) -> io::Result<RecordHead> {
        match self.versions.get(key) {
            Some(head) => Ok(head),
            None => Ok(self.record(key)?.map(|record| record.head()).unwrap_or_default()),
        }
    }

    fn record(&self, key: &[u8]) -> io::Result<Option<StoredRecord>> {
        // The batch cannot be retried: request ids and counts have changed by now.
        let (scope, get) = (self.scope(), |row: &[u8]| wait_for_fd(|| self.store.database.get(row)));
        get(&scope.key(Kind::Record, key))?
            .map(|stored| renewals::record(scope, key, stored, get))
            .transpose()
    }
}

fn load_requests(store: &StoreInner, scope: Scope) -> io::Result<RequestIds> {
    RequestIds::of_view(&*store.database.view()?, scope)
}

/// Like a duplicate, this changes no state. So replicas that know no fingerprint stay the same as the others.
fn reused(RequestId { client_id, sequence }: RequestId) -> Outcome {
    let reason = format!(
        "client id {client_id} has used sequence {sequence} for a different write, so this one was not applied; \
         give each new write a higher sequence, and each process its own random client id"
    );
    let malformed = outcome::Malformed { reason, request_id_reused: true, ..Default::default() };
    Outcome { outcome: Some(outcome::Outcome::Malformed(malformed)) }
}

fn malformed(reason: &str) -> Outcome {
    let malformed = outcome::Malformed { reason: reason.into(), ..Default::default() };
    Outcome { outcome: Some(outcome::Outcome::Malformed(malformed)) }
}
