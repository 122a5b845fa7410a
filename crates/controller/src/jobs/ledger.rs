//! The records that every kind of job has in the system group.
//!
//! ```text
//! KIND/active            the active job and its owner
//! KIND/cancel/ID         cancel marker
//! KIND/last-id           the last id assigned
//! KIND/head/ID           a job's summary
//! KIND/plan/ID/CHUNK     its plan
//! KIND/journal/ID/BEAT   what its owners have journalled
//! KIND/ended/ID          end marker
//! KIND/request/HASH      the job that an Idempotency-Key started
//! ```

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

/// How many jobs of a kind can be looked up afterwards.
pub(crate) const JOBS_KEPT_MAX: usize = 100;
/// How many Idempotency-Keys are kept, each with its job.
const REQUESTS_KEPT_MAX: usize = 1_000;
/// Partitions in one record of a plan. Lists are read in pages.
const PLAN_CHUNK_PARTITIONS: usize = 200;
/// Most records that one write deletes.
const DELETES_PER_WRITE: usize = 500;
/// How long an Idempotency-Key returns the same job.
const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3_600);

/// The job that is active in the cluster, and its owner. Stored, so the field names are fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ActiveJob {
    pub(crate) id: u64,
    /// The gateway that executes it. Empty if the last owner has released it.
    pub(crate) owner: String,
    /// Counts the owners' writes, heartbeats included. The next owner continues from it.
    pub(crate) beat: u64,
    pub(crate) cancel_requested: bool,
}

/// The job that a key started. Stored, so the field names are fixed.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct IdempotencyRecord {
    key: String,
    run: u64,
    /// Seconds since 1970.
    at_s: u64,
}

/// Whether an Idempotency-Key has started a job, and which.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyUse {
    Used(u64),
    Unused(UnusedKey),
}

/// The write that claims an Idempotency-Key, and fails if another request has claimed it since it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnusedKey {
    key: String,
    expect: Expect,
    at: SystemTime,
}

/// The stored jobs of one kind. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub(crate) store: SystemStore,
    /// The first segment of the keys, and the job's name in the log.
    pub(crate) kind: &'static str,
    /// The records to delete with a job, besides its markers and its head.
    pub(crate) parts: &'static [&'static str],
}

impl Ledger {
    fn prefix(&self, part: &str) -> String {
        format!("{}/{part}/", self.kind)
    }

    /// The key of one of a job's records, or the prefix of several.
    pub(crate) fn key(&self, part: &str, id: u64) -> String {
        format!("{}{id:020}", self.prefix(part))
    }

    pub(crate) fn active_key(&self) -> String {
        format!("{}/active", self.kind)
    }

    pub(crate) fn head_key(&self, id: u64) -> String {
        self.key("head", id)
    }

    pub(crate) fn cancel_key(&self, id: u64) -> String {
        self.key("cancel", id)
    }

    pub(crate) fn ended_key(&self, id: u64) -> String {
        self.key("ended", id)
    }

    pub(crate) fn journal_prefix(&self, id: u64) -> String {
        format!("{}/", self.key("journal", id))
    }

    pub(crate) fn journal_key(&self, id: u64, beat: u64) -> String {
        format!("{}{beat:010}", self.journal_prefix(id))
    }

    fn request_key(&self, key: &str) -> String {
        format!("{}{:032x}", self.prefix("request"), xxh3_128(key.as_bytes()))
    }

    /// The next id, and the write that takes it.
    pub(crate) async fn next_id(&self) -> Result<(u64, Batch), SystemStoreError> {
        let key = format!("{}/last-id", self.kind);
        let last: Option<Versioned<u64>> = self.store.get(&key).await?;
        let id = last.as_ref().map_or(1, |last| last.value + 1);
        let mut batch = Batch::default();
        batch.put(&key, &id, Expect::unchanged(&last))?;
        Ok((id, batch))
    }

    /// Makes a job active, if no other is. Its record is the first of the batch.
    pub(crate) fn begin(&self, id: u64, owner: &str) -> Result<(ActiveJob, Batch), SystemStoreError> {
        let active = ActiveJob { id, owner: owner.to_owned(), beat: 0, cancel_requested: false };
        let mut batch = Batch::default();
        batch.put(&self.active_key(), &active, Expect::Absent)?;
        Ok((active, batch))
    }

    /// Changes the active job's record if it has this version. The next job's record goes through the same
    /// versions again, so the write also requires that this job has no end marker. That fences an owner that
    /// slept through the end of its job.
    pub(super) fn change_active(&self, active: &ActiveJob, version: u64) -> Result<Batch, SystemStoreError> {
        let mut batch = Batch::default();
        batch.put(&self.active_key(), active, Expect::Version(version))?;
        batch.require_absent(&self.ended_key(active.id));
        Ok(batch)
    }

    /// Ends a job whose record has this version.
    pub(super) fn end_active(&self, id: u64, version: u64) -> Result<Batch, SystemStoreError> {
        let mut batch = Batch::default();
        batch.delete(&self.active_key(), Expect::Version(version));
        batch.put(&self.ended_key(id), &true, Expect::Absent)?;
        Ok(batch)
    }

    /// The active job, if there is one.
    pub(crate) async fn active(&self) -> Result<Option<Versioned<ActiveJob>>, SystemStoreError> {
        self.store.get(&self.active_key()).await
    }

    /// Writes the cancel marker, which the owner finds with its next write. The active job's record changes
    /// too often for another gateway to win a compare-and-set on it.
    pub(crate) async fn request_cancel(&self, id: u64) -> Result<(), SystemStoreError> {
        self.store.put(&self.cancel_key(id), &true, Expect::Anything).await.map(drop)
    }

    /// Whether the job has a cancel marker.
    pub(crate) async fn is_cancel_requested(&self, id: u64) -> Result<bool, SystemStoreError> {
        Ok(self.store.get::<bool>(&self.cancel_key(id)).await?.is_some())
    }

    /// Whether this key started a job within the last day.
    pub(crate) async fn key_use(&self, key: &str, now: SystemTime) -> Result<KeyUse, SystemStoreError> {
        let stored: Option<Versioned<IdempotencyRecord>> = self.store.get(&self.request_key(key)).await?;
        Ok(match stored {
            Some(Versioned { value, .. }) if value.key == key && !is_expired(&value, now) => {
                KeyUse::Used(value.run)
            }
            stale => {
                KeyUse::Unused(UnusedKey { key: key.to_owned(), expect: Expect::unchanged(&stale), at: now })
            }
        })
    }

    /// Adds the write that ties the key to the job `id`.
    pub(crate) fn claim_key(
        &self,
        batch: &mut Batch,
        key: UnusedKey,
        id: u64,
    ) -> Result<(), SystemStoreError> {
        let UnusedKey { key, expect, at } = key;
        let at_s = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        batch.put(&self.request_key(&key), &IdempotencyRecord { key, run: id, at_s }, expect)
    }

    /// The head of a job.
    pub(crate) async fn head<H: DeserializeOwned>(&self, id: u64) -> Result<Option<H>, SystemStoreError> {
        Ok(self.store.get(&self.head_key(id)).await?.map(|head| head.value))
    }

    /// Adds the records of a job's plan.
    pub(crate) fn put_plan<T: Serialize>(
        &self,
        batch: &mut Batch,
        id: u64,
        plan: &[T],
    ) -> Result<(), SystemStoreError> {
        for (number, chunk) in plan.chunks(PLAN_CHUNK_PARTITIONS).enumerate() {
            batch.put(&format!("{}/{number:06}", self.key("plan", id)), &chunk, Expect::Anything)?;
        }
        Ok(())
    }

    /// The plan of a job; empty if it has none.
    pub(crate) async fn plan<T: DeserializeOwned>(&self, id: u64) -> Result<Vec<T>, SystemStoreError> {
        let chunks = self.store.list::<Vec<T>>(&format!("{}/", self.key("plan", id))).await?;
        Ok(chunks.into_iter().flat_map(|(_, chunk)| chunk.value).collect())
    }

    /// The heads of all stored jobs, newest first. Those that only a newer version can read are skipped, so
    /// that they break nothing after a downgrade.
    pub(crate) async fn heads<H: DeserializeOwned>(&self) -> Result<Vec<H>, SystemStoreError> {
        let heads: Vec<(String, Versioned<serde_json::Value>)> =
            self.store.list(&self.prefix("head")).await?;
        let read = |(key, head): (String, Versioned<serde_json::Value>)| {
            let head: Result<H, _> = serde_json::from_value(head.value);
            head.inspect_err(|error| tracing::debug!("skipping {key}, which is unreadable: {error}")).ok()
        };
        Ok(heads.into_iter().rev().filter_map(read).collect())
    }

    /// Whether a later job than this one has been stored.
    pub(crate) async fn has_job_after(&self, id: u64) -> Result<bool, SystemStoreError> {
        let later: Vec<(String, Versioned<IgnoredAny>)> =
            self.store.list_after(&self.prefix("head"), &self.head_key(id)).await?;
        Ok(!later.is_empty())
    }

    /// The ids of all stored jobs, readable or not, newest first.
    async fn ids(&self) -> Result<Vec<u64>, SystemStoreError> {
        let prefix = self.prefix("head");
        let heads: Vec<(String, Versioned<IgnoredAny>)> = self.store.list(&prefix).await?;
        Ok(heads.iter().rev().filter_map(|(key, _)| key.strip_prefix(&prefix)?.parse().ok()).collect())
    }

    /// Deletes the jobs beyond the last hundred, except those that an unexpired Idempotency-Key returns, and
    /// the keys beyond the last thousand.
    pub(crate) async fn prune(&self, now: SystemTime) -> Result<(), SystemStoreError> {
        // Read these first, so that the request of each job is among those below.
        let runs = self.ids().await?;
        let requests: Vec<(String, Versioned<IdempotencyRecord>)> =
            self.store.list(&self.prefix("request")).await?;
        // Requests of jobs that are kept anyway are kept as well: `now` may be wrong.
        let oldest_kept = runs.get(JOBS_KEPT_MAX - 1).copied().unwrap_or(0);
        let (mut stale, mut recent): (Vec<_>, Vec<_>) = requests
            .into_iter()
            .partition(|(_, request)| request.value.run < oldest_kept && is_expired(&request.value, now));
        recent.sort_by_key(|(_, request)| Reverse(request.value.run));
        stale.extend(recent.drain(REQUESTS_KEPT_MAX.min(recent.len())..));
        let referenced: HashSet<u64> = recent.iter().map(|(_, request)| request.value.run).collect();
        // Delete keys before their jobs, so that no key returns a job that is gone.
        for (key, request) in stale {
            let mut batch = Batch::default();
            batch.delete(&key, Expect::Version(request.version));
            match self.store.commit(batch).await {
                Err(error) if !error.is_conflict() => return Err(error),
                _ => {}
            }
        }
        for run in runs.into_iter().skip(JOBS_KEPT_MAX).filter(|run| !referenced.contains(run)) {
            self.delete_prefix(&self.key("ended", run)).await?;
            self.delete(run).await?;
        }
        Ok(())
    }

    /// Deletes a job, except for its end marker.
    pub(crate) async fn delete(&self, id: u64) -> Result<(), SystemStoreError> {
        // Delete the head last, so that a half-deleted job is found again.
        for part in self.parts.iter().chain(&["cancel", "head"]) {
            self.delete_prefix(&self.key(part, id)).await?;
        }
        Ok(())
    }

    async fn delete_prefix(&self, prefix: &str) -> Result<(), SystemStoreError> {
        let records: Vec<(String, Versioned<IgnoredAny>)> = self.store.list(prefix).await?;
        for chunk in records.chunks(DELETES_PER_WRITE) {
            let mut batch = Batch::default();
            for (key, _) in chunk {
                batch.delete(key, Expect::Anything);
            }
            self.store.commit(batch).await?;
        }
        Ok(())
    }
}

/// A clock that was ahead may have dated the key in the future. It must not stay valid until then.
fn is_expired(request: &IdempotencyRecord, now: SystemTime) -> bool {
    let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    now_s.abs_diff(request.at_s) >= IDEMPOTENCY_TTL.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_expires_after_a_day_in_either_direction() {
        let now = UNIX_EPOCH + Duration::from_secs(10 * 86_400);
        let table =
            [(-86_401, true), (-86_399, false), (0, false), (60, false), (86_399, false), (86_401, true)];
        for (s, expired) in table {
            let request = IdempotencyRecord {
                key: "k".into(),
                run: 1,
                at_s: (10 * 86_400u64).saturating_add_signed(s),
            };
            assert_eq!(is_expired(&request, now), expired, "{s} s from now");
        }
    }
}
