//! Stores runs in the system group, and prunes the oldest.
//!
//! ```text
//! rebalance/active               the active run and its owner
//! rebalance/cancel/ID            cancel marker
//! rebalance/last-id              the last id assigned
//! rebalance/head/ID              a run's summary
//! rebalance/plan/ID/CHUNK        its plan, never changed
//! rebalance/left-alone/ID        the partitions that were balanced already
//! rebalance/journal/ID/BEAT      what happened to its partitions
//! rebalance/ended/ID             end marker
//! rebalance/request/HASH         the run that an Idempotency-Key started
//! ```

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::model::{ActiveRun, Run, RunHead, Transition};
use crate::steps::planned::PlannedPartition;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

const ACTIVE_RUN_KEY: &str = "rebalance/active";
const LAST_ID_KEY: &str = "rebalance/last-id";
const HEADS: &str = "rebalance/head/";
const REQUESTS: &str = "rebalance/request/";

/// How many runs can be looked up afterwards.
pub(crate) const RUNS_KEPT_MAX: usize = 100;
/// How many Idempotency-Keys are kept, each with its run.
const REQUESTS_KEPT_MAX: usize = 1_000;
/// Partitions in one record of a plan. Lists are read in pages.
const PLAN_CHUNK_PARTITIONS: usize = 200;
/// Most records that one write deletes.
const DELETES_PER_WRITE: usize = 500;
/// How often to retry if another gateway takes the same id.
const ID_ATTEMPTS_MAX: u32 = 10;
/// How long an Idempotency-Key returns the same run.
const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3_600);

pub(crate) fn head_key(id: u64) -> String {
    format!("{HEADS}{id:020}")
}

fn plan_prefix(id: u64) -> String {
    format!("rebalance/plan/{id:020}/")
}

fn unchanged_key(id: u64) -> String {
    format!("rebalance/left-alone/{id:020}")
}

fn journal_prefix(id: u64) -> String {
    format!("rebalance/journal/{id:020}/")
}

pub(crate) fn journal_key(id: u64, beat: u64) -> String {
    format!("{}{beat:010}", journal_prefix(id))
}

fn ended_key(id: u64) -> String {
    format!("rebalance/ended/{id:020}")
}

pub(crate) fn cancel_key(id: u64) -> String {
    format!("rebalance/cancel/{id:020}")
}

/// Changes the active run's record if it has this version. The next run's record goes through the same
/// versions again, so the write also requires that this run has no end marker. That fences an owner that
/// slept through the end of its run.
pub(crate) fn change_active(active: &ActiveRun, version: u64) -> Result<Batch, SystemStoreError> {
    let mut batch = Batch::default();
    batch.put(ACTIVE_RUN_KEY, active, Expect::Version(version))?;
    batch.require_absent(&ended_key(active.id));
    Ok(batch)
}

/// Ends a run whose record has this version.
pub(crate) fn end_active(id: u64, version: u64) -> Result<Batch, SystemStoreError> {
    let mut batch = Batch::default();
    batch.delete(ACTIVE_RUN_KEY, Expect::Version(version));
    batch.put(&ended_key(id), &true, Expect::Absent)?;
    Ok(batch)
}

/// The run that a key started. Stored, so the field names are fixed.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct IdempotencyRecord {
    key: String,
    run: u64,
    /// Seconds since 1970.
    at_s: u64,
}

/// A suffix of a run's journal.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct JournalPart {
    pub(crate) transitions: Vec<Transition>,
    /// The beat from which to read on.
    pub(crate) next: u64,
}

/// Whether an Idempotency-Key has started a run, and which.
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

/// Access to the stored runs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RunStore {
    pub(crate) store: SystemStore,
}

impl RunStore {
    /// The active run, if there is one.
    pub(crate) async fn active(&self) -> Result<Option<Versioned<ActiveRun>>, SystemStoreError> {
        self.store.get(ACTIVE_RUN_KEY).await
    }

    /// Commits [`change_active`], and returns the record's new version.
    pub(crate) async fn change_active(
        &self,
        active: &ActiveRun,
        version: u64,
    ) -> Result<u64, SystemStoreError> {
        self.store.commit(change_active(active, version)?).await
    }

    /// Writes the cancel marker, which the owner finds with its next write. The active run's record changes
    /// too often for another gateway to win a compare-and-set on it.
    pub(crate) async fn request_cancel(&self, id: u64) -> Result<(), SystemStoreError> {
        self.store.put(&cancel_key(id), &true, Expect::Anything).await.map(drop)
    }

    /// Whether the run has a cancel marker.
    pub(crate) async fn is_cancel_requested(&self, id: u64) -> Result<bool, SystemStoreError> {
        Ok(self.store.get::<bool>(&cancel_key(id)).await?.is_some())
    }

    /// Whether this key started a run within the last day.
    pub(crate) async fn key_use(&self, key: &str, now: SystemTime) -> Result<KeyUse, SystemStoreError> {
        let stored: Option<Versioned<IdempotencyRecord>> = self.store.get(&request_key(key)).await?;
        Ok(match stored {
            Some(Versioned { value, .. }) if value.key == key && !is_expired(&value, now) => {
                KeyUse::Used(value.run)
            }
            stale => {
                KeyUse::Unused(UnusedKey { key: key.to_owned(), expect: Expect::unchanged(&stale), at: now })
            }
        })
    }

    /// Takes an id that no run has had yet.
    async fn new_id(&self) -> Result<u64, SystemStoreError> {
        let mut attempt = 1;
        loop {
            let last: Option<Versioned<u64>> = self.store.get(LAST_ID_KEY).await?;
            let expect = Expect::unchanged(&last);
            let id = last.map_or(1, |last| last.value + 1);
            match self.store.put(LAST_ID_KEY, &id, expect).await {
                Ok(_) => return Ok(id),
                Err(error) if error.is_conflict() && attempt < ID_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Assigns the run an id and stores it as active, in one write. Fails with [`SystemStoreError::Conflict`]
    /// if another run is active, if `preconditions` no longer hold, or if the key has been used meanwhile.
    pub(crate) async fn create(
        &self,
        run: &mut Run,
        owner: &str,
        preconditions: Batch,
        key: Option<UnusedKey>,
    ) -> Result<Versioned<ActiveRun>, SystemStoreError> {
        let id = self.new_id().await?;
        run.head.id = id;
        let mut batch = Batch::default();
        let active = ActiveRun { id, owner: owner.to_owned(), beat: 0, cancel_requested: false };
        batch.put(ACTIVE_RUN_KEY, &active, Expect::Absent)?;
        batch.append(preconditions);
        put_run(&mut batch, run, key)?;
        Ok(Versioned { value: active, version: self.store.commit(batch).await? })
    }

    /// Like [`create`](Self::create), for a run that had nothing to do and is never active.
    pub(crate) async fn create_ended(
        &self,
        run: &mut Run,
        key: Option<UnusedKey>,
    ) -> Result<(), SystemStoreError> {
        assert!(run.head.finished_at.is_some(), "only the active run is unfinished");
        run.head.id = self.new_id().await?;
        let mut batch = Batch::default();
        batch.require_absent(ACTIVE_RUN_KEY);
        put_run(&mut batch, run, key)?;
        self.store.commit(batch).await.map(drop)
    }

    /// Corrects a run that [`create_ended`](Self::create_ended) stored.
    pub(crate) async fn correct_ended(
        &self,
        head: &RunHead,
        corrections: &[Transition],
    ) -> Result<(), SystemStoreError> {
        let mut batch = Batch::default();
        batch.put(&head_key(head.id), head, Expect::Anything)?;
        batch.put(&journal_key(head.id, 0), &corrections, Expect::Absent)?;
        self.store.commit(batch).await.map(drop)
    }

    /// A run, with its whole journal applied.
    pub(crate) async fn load(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        Ok(self.load_with_journal(id).await?.map(|(run, _)| run))
    }

    /// A run that has ended. `None` if only a newer version can read it, as with [`heads`](Self::heads).
    pub(crate) async fn load_ended(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        match self.load(id).await {
            Err(error @ SystemStoreError::Unreadable { .. }) => {
                tracing::debug!(run = id, "skipping an unreadable rebalance: {error}");
                Ok(None)
            }
            loaded => loaded,
        }
    }

    /// A run, and the beat from which its journal continues.
    pub(crate) async fn load_with_journal(&self, id: u64) -> Result<Option<(Run, u64)>, SystemStoreError> {
        let Some(head) = self.head(id).await? else { return Ok(None) };
        let plan = self.plan(id).await?;
        let unchanged = self.store.get(&unchanged_key(id)).await?;
        let journal = self.journal(id, 0).await?;
        let mut run = Run::assemble(head, plan, journal.transitions);
        // A run that is being pruned may have lost this record already.
        run.unchanged = unchanged.map_or_else(Vec::new, |stored| stored.value);
        Ok(Some((run, journal.next)))
    }

    /// The head of a run.
    pub(crate) async fn head(&self, id: u64) -> Result<Option<RunHead>, SystemStoreError> {
        Ok(self.store.get(&head_key(id)).await?.map(|head| head.value))
    }

    async fn plan(&self, id: u64) -> Result<Vec<PlannedPartition>, SystemStoreError> {
        let chunks: Vec<(String, Versioned<Vec<PlannedPartition>>)> =
            self.store.list(&plan_prefix(id)).await?;
        Ok(chunks.into_iter().flat_map(|(_, chunk)| chunk.value).collect())
    }

    /// A run's journal from this beat on.
    pub(crate) async fn journal(&self, id: u64, from: u64) -> Result<JournalPart, SystemStoreError> {
        let prefix = journal_prefix(id);
        let after = from.checked_sub(1).map_or_else(String::new, |last| journal_key(id, last));
        let entries: Vec<(String, Versioned<Vec<Transition>>)> =
            self.store.list_after(&prefix, &after).await?;
        let last = entries.last().and_then(|(key, _)| key[prefix.len()..].parse::<u64>().ok());
        let transitions = entries.into_iter().flat_map(|(_, entry)| entry.value).collect();
        Ok(JournalPart { transitions, next: last.map_or(from, |last| last + 1) })
    }

    /// The heads of all stored runs, newest first. Those that only a newer version can read are skipped, so
    /// that they break nothing after a downgrade.
    pub(crate) async fn heads(&self) -> Result<Vec<RunHead>, SystemStoreError> {
        let heads: Vec<(String, Versioned<serde_json::Value>)> = self.store.list(HEADS).await?;
        let read = |(key, head): (String, Versioned<serde_json::Value>)| {
            let head: Result<RunHead, _> = serde_json::from_value(head.value);
            head.inspect_err(|error| tracing::debug!("skipping {key}, which is unreadable: {error}")).ok()
        };
        Ok(heads.into_iter().rev().filter_map(read).collect())
    }

    /// The ids of all stored runs, readable or not, newest first.
    async fn ids(&self) -> Result<Vec<u64>, SystemStoreError> {
        let heads: Vec<(String, Versioned<IgnoredAny>)> = self.store.list(HEADS).await?;
        Ok(heads.iter().rev().filter_map(|(key, _)| key.strip_prefix(HEADS)?.parse().ok()).collect())
    }

    /// Deletes the runs beyond the last hundred, except those that an unexpired Idempotency-Key returns, and
    /// the keys beyond the last thousand.
    pub(crate) async fn prune(&self, now: SystemTime) -> Result<(), SystemStoreError> {
        // Read these first, so that the request of each run is among those below.
        let runs = self.ids().await?;
        let requests: Vec<(String, Versioned<IdempotencyRecord>)> = self.store.list(REQUESTS).await?;
        // Requests of runs that are kept anyway are kept as well: `now` may be wrong.
        let oldest_kept = runs.get(RUNS_KEPT_MAX - 1).copied().unwrap_or(0);
        let (mut stale, mut recent): (Vec<_>, Vec<_>) = requests
            .into_iter()
            .partition(|(_, request)| request.value.run < oldest_kept && is_expired(&request.value, now));
        recent.sort_by_key(|(_, request)| Reverse(request.value.run));
        stale.extend(recent.drain(REQUESTS_KEPT_MAX.min(recent.len())..));
        let referenced: HashSet<u64> = recent.iter().map(|(_, request)| request.value.run).collect();
        // Delete keys before their runs, so that no key returns a run that is gone.
        for (key, request) in stale {
            let mut batch = Batch::default();
            batch.delete(&key, Expect::Version(request.version));
            match self.store.commit(batch).await {
                Err(error) if !error.is_conflict() => return Err(error),
                _ => {}
            }
        }
        for run in runs.into_iter().skip(RUNS_KEPT_MAX).filter(|run| !referenced.contains(run)) {
            self.delete_prefix(&ended_key(run)).await?;
            self.delete_run(run).await?;
        }
        Ok(())
    }

    /// Deletes a run, except for its end marker.
    pub(crate) async fn delete_run(&self, id: u64) -> Result<(), SystemStoreError> {
        self.delete_prefix(&plan_prefix(id)).await?;
        self.delete_prefix(&journal_prefix(id)).await?;
        self.delete_prefix(&unchanged_key(id)).await?;
        self.delete_prefix(&cancel_key(id)).await?;
        // Delete the head last, so that a half-deleted run is found again.
        self.delete_prefix(&head_key(id)).await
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

fn request_key(key: &str) -> String {
    format!("{REQUESTS}{:032x}", xxh3_128(key.as_bytes()))
}

/// Adds the records of a new run, and claims its key.
fn put_run(batch: &mut Batch, run: &Run, key: Option<UnusedKey>) -> Result<(), SystemStoreError> {
    let id = run.head.id;
    batch.put(&head_key(id), &run.head, Expect::Absent)?;
    batch.put(&unchanged_key(id), &run.unchanged, Expect::Absent)?;
    for (number, chunk) in run.plan.chunks(PLAN_CHUNK_PARTITIONS).enumerate() {
        batch.put(&format!("{}{number:06}", plan_prefix(id)), &chunk, Expect::Anything)?;
    }
    let Some(UnusedKey { key, expect, at }) = key else { return Ok(()) };
    let at_s = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    batch.put(&request_key(&key), &IdempotencyRecord { key, run: id, at_s }, expect)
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
