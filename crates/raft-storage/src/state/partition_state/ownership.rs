//! Which keys a partition takes, and the commands that change that: rules of co-location, and the entries of a split.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_protocol::internal::v1::split_entry::Step;
use evenkeel_protocol::internal::v1::{
    Command, Fence, Import, Misrouted, Outcome, Routing, SplitEntry, SplitState, TornBatch, import,
};
use evenkeel_protocol::v1::precondition::Condition;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{SYSTEM_GROUP, has_bug};
use prost::Message;

use super::{Batch, PartitionState, malformed};
use crate::state::layout::{KEY_BYTES_MAX, StoredRecord};
use crate::state::records::Written;
use crate::state::response_rows::Response;
use crate::state::split_delta::Item;
use crate::state::split_phases::{self, Place};
use crate::state::{fences, torn_batches};

/// The decoded rows of an import. All are validated before any is applied, so a malformed import changes nothing.
struct Imported {
    /// `None` deletes the key.
    records: Vec<(Bytes, Option<StoredRecord>)>,
    fences: Vec<Fence>,
    requests: Vec<(u64, Response)>,
    clock_ms: u64,
    last_token: u64,
}

impl Imported {
    fn parse(Import { records, fences, requests, clock_ms, last_token, .. }: Import) -> Option<Self> {
        let record = |import::Record { key, stored }| {
            let record = if stored.is_empty() { None } else { Some(StoredRecord::decode(stored).ok()?) };
            let is_sound = record.as_ref().is_none_or(|record| record.version > 0);
            (is_sound && (1..=KEY_BYTES_MAX).contains(&key.len())).then_some((key, record))
        };
        let fence = |import::Fence { pool, shard, token }| {
            Some(Fence { pool, shard, token }).filter(fences::is_well_formed)
        };
        let request =
            |import::Request { client_id, response }| Some((client_id, Response::decode(&response).ok()?));
        Some(Self {
            records: records.into_iter().map(record).collect::<Option<_>>()?,
            fences: fences.into_iter().map(fence).collect::<Option<_>>()?,
            requests: requests.into_iter().map(request).collect::<Option<_>>()?,
            clock_ms,
            last_token,
        })
    }
}

impl PartitionState {
    /// Adopts the command's co-location rules if they are newer. Returns a refusal if the partition does not serve
    /// the command's keys.
    pub(super) fn route(&mut self, batch: &mut Batch, command: &mut Command) -> Option<Misrouted> {
        let never_split = SplitState::default();
        let split = self.row.split.as_ref().unwrap_or(&never_split);
        let misses_keys = command.doublings.is_some_and(|doublings| !split.serves(doublings))
            && !(has_bug!(RaiseSkipsChild) && command.fence.is_some());
        if misses_keys || split.is_waiting() && command.fence.is_some() {
            return Some(Misrouted { routing: None });
        }
        let is_newer = |new: &Routing| self.routing.as_ref().is_none_or(|known| known.version < new.version);
        if let Some(routing) = command.routing.take().filter(|new| is_newer(new)) {
            // The rules decide which rows are hidden and swept, so they must not change between the seal and the
            // last sweep.
            if routing.version > 0 && !split.is_settled() && !split.is_waiting() {
                return Some(Misrouted { routing: None });
            }
            (batch.routing, self.routing, self.row.has_routing) =
                (Some(routing.encode_to_vec()), Some(routing.into()), true);
        }
        let mut keys = command.operations.iter().filter_map(|operation| operation.key());
        keys.find_map(|key| split.refuses(self.partition, self.routing.as_deref(), key))
    }

    /// Whether a split hides this key's record. See [`SplitState::hides`].
    pub(super) fn hides(&self, key: &[u8]) -> bool {
        self.row.split.as_ref().is_some_and(|split| split.hides(self.partition, self.routing.as_deref(), key))
    }

    /// Applies a split entry to `batch`. A no-op is also reported as applied: the proposer learns the result from
    /// the partition's state.
    pub(super) fn stage_split(
        &mut self,
        batch: &mut Batch,
        position: u64,
        entry: SplitEntry,
    ) -> io::Result<Outcome> {
        let (before, mut written) = (self.row.split.clone().unwrap_or_default(), Written::default());
        let at = Place { partition: self.partition, position, routing: self.routing.as_deref() };
        let Some(mut after) = split_phases::next(&before, &entry, at) else {
            return Ok(Outcome { outcome: Some(self.account(batch, position, written)) });
        };
        match entry.step {
            Some(Step::Import(import)) => {
                let Some(imported) = Imported::parse(import) else {
                    return Ok(malformed("an import has a row that cannot be decoded"));
                };
                let through = self.import_requests(&imported.requests, before.requests_through);
                after.requests_through = if after.is_waiting() { through } else { 0 };
                written = self.import_rows(batch, imported)?;
            }
            Some(Step::Sweep(sweep)) => {
                let released =
                    sweep.keys.into_iter().filter(|key| key.len() <= KEY_BYTES_MAX && self.hides(key));
                written = batch.records.replace(released.map(|key| (key, None)), self)?;
            }
            Some(Step::Release(_)) => {
                self.row.torn_batch = torn_batches::after_split(self.row.torn_batch.take(), after.modulus());
            }
            _ => {}
        }
        let outcome = self.account(batch, position, written);
        if let (Some(origin), true) = (&mut after.origin, before.is_waiting()) {
            origin.records = self.row.records_count;
        }
        self.row.split = Some(after);
        Ok(Outcome { outcome: Some(outcome) })
    }

    /// Stores the request ids after position `through`, and returns the newest position. Earlier ones were already
    /// imported: the scan overlaps with the delta, and with earlier attempts.
    fn import_requests(&mut self, requests: &[(u64, Response)], mut through: u64) -> u64 {
        for (client, response) in requests.iter().filter(|_| !has_bug!(ChildForgetsRequestIds)) {
            if response.position > through {
                through = response.position;
                self.requests.remember(*client, response);
            }
        }
        through
    }

    fn import_rows(&mut self, batch: &mut Batch, imported: Imported) -> io::Result<Written> {
        for fence in imported.fences {
            let key = fences::key(self.scope(), &fence);
            if self.fences.token(&key, &*self.store.database)? < fence.token {
                self.fences.raise(key, fence.token);
            }
        }
        // An import that only deletes carries no clock. Any other overwrites the child's clock, even with a lower
        // value, because the clock of a parent that has lost writes may have gone back.
        if imported.clock_ms > 0 {
            self.row.clock_ms = imported.clock_ms;
        }
        self.row.last_token = self.row.last_token.max(imported.last_token);
        batch.records.replace(imported.records, self)
    }

    /// Finds two keys of this command that a doubling would put in different partitions.
    ///
    /// The batches of sessions survive a doubling, and are left out. A session renews with touches, and closes by
    /// deleting exact revisions of records that have a TTL or have expired.
    pub(super) fn torn_batch(
        &self,
        batch: &Batch,
        position: u64,
        command: &Command,
    ) -> io::Result<Option<TornBatch>> {
        if command.operations.len() < 2 || self.partition == SYSTEM_GROUP.0 {
            return Ok(None);
        }
        for operation in &command.operations {
            match &operation.operation {
                Some(Operation::Touch(_)) => continue,
                Some(Operation::Delete(delete)) if delete.key.len() <= KEY_BYTES_MAX => {
                    let head = batch.records.head(&delete.key, self)?;
                    let condition =
                        delete.precondition.as_ref().and_then(|only_if| only_if.condition.as_ref());
                    if matches!(condition, Some(Condition::RevisionEquals(_)))
                        && (head.version == 0 || head.deadline > 0)
                    {
                        continue;
                    }
                }
                _ => {}
            }
            let rules = self.routing.as_ref().map_or(&[][..], |routing| &routing.rules);
            return Ok(torn_batches::find(&command.operations, rules, position));
        }
        Ok(None)
    }

    /// Whether this batch's changes must be added to the delta of a running copy. Batches after the seal are left
    /// out, because they cannot change a moving key.
    pub(super) fn is_copied(&self) -> bool {
        let stays_sealed = || {
            self.shared.split.lock().is_sealed() && self.row.split.as_ref().is_some_and(SplitState::is_sealed)
        };
        self.shared.delta.lock().strong_count() > 0 && !stays_sealed()
    }

    /// Publishes a parent's split state. Call it before the batch's rows become visible: a reader that misses a
    /// swept record must also see that its key has moved.
    pub(super) fn publish_lost_keys(&self) {
        if self.row.split.is_some() && !self.shared.split.lock().is_waiting() {
            self.publish_split();
        }
    }

    /// Publishes the rules and the split state to readers, and adds the batch's changes to the delta. Call it after
    /// the commit and before publishing the applied index, so that the delta is complete once the seal shows as
    /// applied.
    pub(super) fn publish_ownership(&mut self) {
        self.shared.routing.lock().clone_from(&self.routing);
        self.shared.torn_batch.lock().clone_from(&self.row.torn_batch);
        self.publish_split();
        let Some(mut changed) = self.changed.take() else { return };
        changed.items.extend(self.requests.after(*self.shared.applied.borrow()).map(Item::request));
        let delta = self.shared.delta.lock().upgrade();
        if let Some(delta) = delta {
            delta.lock().add(changed);
        }
    }

    fn publish_split(&self) {
        let (never_split, mut published) = (SplitState::default(), self.shared.split.lock());
        let split = self.row.split.as_ref().unwrap_or(&never_split);
        if **published != *split {
            *published = Arc::new(split.clone());
        }
    }
}
