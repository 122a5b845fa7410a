//! Runs in the system group: created whole, read back from any gateway, the oldest forgotten.
//!
//! ```text
//! rebalance/active               who carries which run out; exists while one is under way
//! rebalance/cancel/ID            somebody wants it to stop
//! rebalance/last-id              the last id given
//! rebalance/head/ID              a run as a whole
//! rebalance/plan/ID/CHUNK        its plan, never changed
//! rebalance/left-alone/ID        the partitions that were led as wanted
//! rebalance/journal/ID/BEAT      what happened to its partitions
//! rebalance/ended/ID             there once it has ended
//! rebalance/request/HASH         which run an Idempotency-Key gave
//! ```

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::runs::model::{ActiveRun, Run, RunHead, Transition};
use crate::runs::plan::PlannedPartition;
use crate::system_store::{Batch, Expect, SystemStore, SystemStoreError, Versioned};

const ACTIVE_RUN_KEY: &str = "rebalance/active";
const LAST_ID_KEY: &str = "rebalance/last-id";
const HEADS: &str = "rebalance/head/";
const REQUESTS: &str = "rebalance/request/";

/// How many runs can be looked up afterwards.
pub const RUNS_KEPT_MAX: usize = 100;
/// How many Idempotency-Keys are remembered, each with its run.
const REQUESTS_KEPT_MAX: usize = 1_000;
/// Partitions in one record of a plan. Lists are read in pages.
const PLAN_CHUNK_PARTITIONS: usize = 200;
/// Most records that one write deletes.
const DELETES_PER_WRITE: usize = 500;
/// How many times another gateway may be faster in taking an id.
const ID_ATTEMPTS_MAX: u32 = 10;
/// For how long an Idempotency-Key gives the same run.
const IDEMPOTENCY: Duration = Duration::from_secs(24 * 3_600);

pub fn head_key(id: u64) -> String {
    format!("{HEADS}{id:020}")
}

fn plan_prefix(id: u64) -> String {
    format!("rebalance/plan/{id:020}/")
}

fn left_alone_key(id: u64) -> String {
    format!("rebalance/left-alone/{id:020}")
}

fn journal_prefix(id: u64) -> String {
    format!("rebalance/journal/{id:020}/")
}

pub fn journal_key(id: u64, beat: u64) -> String {
    format!("{}{beat:010}", journal_prefix(id))
}

fn ended_key(id: u64) -> String {
    format!("rebalance/ended/{id:020}")
}

pub fn cancel_key(id: u64) -> String {
    format!("rebalance/cancel/{id:020}")
}

/// Changes the record of a run under way that has this version. The next run's record goes through the same
/// versions again: the mark of this run's end keeps a gateway that slept until then from changing that one.
pub fn change_active(active: &ActiveRun, version: u64) -> Result<Batch, SystemStoreError> {
    let mut batch = Batch::default();
    batch.put(ACTIVE_RUN_KEY, active, Expect::Version(version))?;
    // This deletes nothing. It makes sure that there is no such mark.
    batch.delete(&ended_key(active.id), Expect::Absent);
    Ok(batch)
}

/// Ends a run whose record has this version.
pub fn end_active(id: u64, version: u64) -> Result<Batch, SystemStoreError> {
    let mut batch = Batch::default();
    batch.delete(ACTIVE_RUN_KEY, Expect::Version(version));
    batch.put(&ended_key(id), &true, Expect::Absent)?;
    Ok(batch)
}

/// Which run a key gave.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Requested {
    key: String,
    run: u64,
    /// Seconds since 1970.
    at_s: u64,
}

/// Some of a run's journal.
#[derive(Clone, Debug, PartialEq)]
pub struct JournalPart {
    pub transitions: Vec<Transition>,
    /// The lowest beat of anything that is written after them.
    pub next: u64,
}

/// Whether an Idempotency-Key has given a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyUse {
    /// It gave this one.
    Gave(u64),
    /// It gave none. While that is so, its record is as expected here.
    Unused(Expect),
}

/// Access to the stored runs. Cheap to clone.
#[derive(Clone)]
pub struct RunStore {
    pub store: SystemStore,
}

impl RunStore {
    /// The run under way, if there is one.
    pub async fn active(&self) -> Result<Option<Versioned<ActiveRun>>, SystemStoreError> {
        self.store.get(ACTIVE_RUN_KEY).await
    }

    /// Changes the record of the run under way, see [`change_active`]. Returns its new version.
    pub async fn change_active(&self, active: &ActiveRun, version: u64) -> Result<u64, SystemStoreError> {
        let versions = self.store.commit(change_active(active, version)?).await?;
        Ok(versions.first().copied().unwrap_or_default())
    }

    /// Tells the owner of a run, with its next write, that it has to stop. The run's record changes too often
    /// for others to say so there.
    pub async fn request_cancel(&self, id: u64) -> Result<(), SystemStoreError> {
        self.store.put(&cancel_key(id), &true, Expect::Anything).await.map(drop)
    }

    /// Whether that has been requested.
    pub async fn is_cancel_requested(&self, id: u64) -> Result<bool, SystemStoreError> {
        Ok(self.store.get::<bool>(&cancel_key(id)).await?.is_some())
    }

    /// Whether this key gave a run within the last day.
    pub async fn key_use(&self, key: &str, now: SystemTime) -> Result<KeyUse, SystemStoreError> {
        let stored: Option<Versioned<Requested>> = self.store.get(&request_key(key)).await?;
        Ok(match stored {
            None => KeyUse::Unused(Expect::Absent),
            Some(Versioned { value, .. }) if value.key == key && !is_expired(&value, now) => {
                KeyUse::Gave(value.run)
            }
            Some(stale) => KeyUse::Unused(Expect::Version(stale.version)),
        })
    }

    /// Takes an id that no run has had yet.
    async fn new_id(&self) -> Result<u64, SystemStoreError> {
        let mut attempt = 1;
        loop {
            let last: Option<Versioned<u64>> = self.store.get(LAST_ID_KEY).await?;
            let (id, expect) =
                last.map_or((1, Expect::Absent), |last| (last.value + 1, Expect::Version(last.version)));
            match self.store.put(LAST_ID_KEY, &id, expect).await {
                Ok(_) => return Ok(id),
                Err(error) if error.is_conflict() && attempt < ID_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Creates a run that this gateway owns. Fails with [`SystemStoreError::Conflict`] if there is one under
    /// way, if one of the `conditions` no longer holds, or if the key has been used in the meantime. Sets the
    /// run's id, and returns the version of the active run's record.
    pub async fn create(
        &self,
        run: &mut Run,
        owner: &str,
        conditions: Batch,
        idempotency_key: Option<(&str, Expect)>,
        now: SystemTime,
    ) -> Result<u64, SystemStoreError> {
        let id = self.new_id().await?;
        run.head.id = id;
        let mut batch = Batch::default();
        let active = ActiveRun { id, owner: owner.to_owned(), beat: 0, cancel_requested: false };
        batch.put(ACTIVE_RUN_KEY, &active, Expect::Absent)?;
        batch.put(&head_key(id), &run.head, Expect::Absent)?;
        batch.put(&left_alone_key(id), &run.left_alone, Expect::Absent)?;
        batch.append(conditions);
        use_key(&mut batch, idempotency_key, id, now)?;
        let prefix = plan_prefix(id);
        for (number, chunk) in run.plan.chunks(PLAN_CHUNK_PARTITIONS).enumerate() {
            batch.put(&format!("{prefix}{number:06}"), &chunk, Expect::Anything)?;
        }
        let versions = self.store.commit(batch).await?;
        Ok(versions.first().copied().unwrap_or_default())
    }

    /// Stores a run that had nothing to do, and so was never under way itself. Fails with
    /// [`SystemStoreError::Conflict`] if there is one under way, or if the key has been used in the meantime.
    /// Sets the run's id, and returns it.
    pub async fn create_ended(
        &self,
        run: &mut Run,
        idempotency_key: Option<(&str, Expect)>,
        now: SystemTime,
    ) -> Result<u64, SystemStoreError> {
        let id = self.new_id().await?;
        run.head.id = id;
        let mut batch = Batch::default();
        batch.put(&head_key(id), &run.head, Expect::Absent)?;
        batch.put(&left_alone_key(id), &run.left_alone, Expect::Absent)?;
        // This deletes nothing. It makes sure that there is no run.
        batch.delete(ACTIVE_RUN_KEY, Expect::Absent);
        use_key(&mut batch, idempotency_key, id, now)?;
        self.store.commit(batch).await?;
        Ok(id)
    }

    /// Adds what has happened since to a run that was stored as ended.
    pub async fn correct_ended(&self, head: &RunHead, since: &[Transition]) -> Result<(), SystemStoreError> {
        let mut batch = Batch::default();
        batch.put(&head_key(head.id), head, Expect::Anything)?;
        batch.put(&journal_key(head.id, 0), &since, Expect::Absent)?;
        self.store.commit(batch).await.map(drop)
    }

    /// A run, with everything that happened to it.
    pub async fn load(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        Ok(self.load_with_journal(id).await?.map(|(run, _)| run))
    }

    /// A run that has ended. `None` if only a newer version can read it, as with [`heads`](Self::heads).
    pub async fn load_ended(&self, id: u64) -> Result<Option<Run>, SystemStoreError> {
        match self.load(id).await {
            Err(error @ SystemStoreError::Unreadable { .. }) => {
                tracing::debug!(run = id, "left out: {error}");
                Ok(None)
            }
            loaded => loaded,
        }
    }

    /// The same, and the beat from which its journal continues.
    pub async fn load_with_journal(&self, id: u64) -> Result<Option<(Run, u64)>, SystemStoreError> {
        let Some(head) = self.head(id).await? else { return Ok(None) };
        let plan = self.plan(id).await?;
        let left_alone = self.store.get(&left_alone_key(id)).await?;
        let journal = self.journal(id, 0).await?;
        let run = Run::assemble(head, plan, journal.transitions);
        // A run that is just being forgotten may have none.
        let left_alone = left_alone.map_or_else(Vec::new, |stored| stored.value);
        Ok(Some((Run { left_alone, ..run }, journal.next)))
    }

    /// The head of a run.
    pub async fn head(&self, id: u64) -> Result<Option<RunHead>, SystemStoreError> {
        Ok(self.store.get(&head_key(id)).await?.map(|head| head.value))
    }

    async fn plan(&self, id: u64) -> Result<Vec<PlannedPartition>, SystemStoreError> {
        let chunks: Vec<(String, Versioned<Vec<PlannedPartition>>)> =
            self.store.list(&plan_prefix(id)).await?;
        Ok(chunks.into_iter().flat_map(|(_, chunk)| chunk.value).collect())
    }

    /// What has happened to a run's partitions from this beat on.
    pub async fn journal(&self, id: u64, from: u64) -> Result<JournalPart, SystemStoreError> {
        let prefix = journal_prefix(id);
        let after = from.checked_sub(1).map_or_else(String::new, |last| journal_key(id, last));
        let entries: Vec<(String, Versioned<Vec<Transition>>)> =
            self.store.list_after(&prefix, &after).await?;
        let last = entries.last().and_then(|(key, _)| key[prefix.len()..].parse::<u64>().ok());
        let transitions = entries.into_iter().flat_map(|(_, entry)| entry.value).collect();
        Ok(JournalPart { transitions, next: last.map_or(from, |last| last + 1) })
    }

    /// The heads of all runs that are remembered, the newest first. Those that only a newer version can read
    /// are left out: after a downgrade to this version they must not be in anybody's way.
    pub async fn heads(&self) -> Result<Vec<RunHead>, SystemStoreError> {
        let heads: Vec<(String, Versioned<serde_json::Value>)> = self.store.list(HEADS).await?;
        let read = |(key, head): (String, Versioned<serde_json::Value>)| {
            let head: Result<RunHead, _> = serde_json::from_value(head.value);
            head.inspect_err(|error| tracing::debug!("{key} is left out, it is not readable: {error}")).ok()
        };
        Ok(heads.into_iter().rev().filter_map(read).collect())
    }

    /// The ids of all runs that are remembered, readable or not, the newest first.
    async fn ids(&self) -> Result<Vec<u64>, SystemStoreError> {
        let heads: Vec<(String, Versioned<IgnoredAny>)> = self.store.list(HEADS).await?;
        Ok(heads.iter().rev().filter_map(|(key, _)| key.strip_prefix(HEADS)?.parse().ok()).collect())
    }

    /// Forgets runs beyond the last hundred, unless their request may still be repeated, which is possible
    /// for a day. Forgets requests beyond the last thousand.
    pub async fn forget_old(&self, now: SystemTime) -> Result<(), SystemStoreError> {
        // Read these first, so that the request of each run is among those below.
        let runs = self.ids().await?;
        let requests: Vec<(String, Versioned<Requested>)> = self.store.list(REQUESTS).await?;
        // Requests of runs that are kept anyway are kept as well: `now` may be wrong.
        let oldest_kept = runs.get(RUNS_KEPT_MAX - 1).copied().unwrap_or(0);
        let (mut stale, mut recent): (Vec<_>, Vec<_>) = requests
            .into_iter()
            .partition(|(_, request)| request.value.run < oldest_kept && is_expired(&request.value, now));
        recent.sort_by_key(|(_, request)| Reverse(request.value.run));
        stale.extend(recent.drain(REQUESTS_KEPT_MAX.min(recent.len())..));
        let asked_for: HashSet<u64> = recent.iter().map(|(_, request)| request.value.run).collect();
        // Delete them before their runs, so that no key gives a run that no longer exists.
        for (key, request) in stale {
            let mut batch = Batch::default();
            batch.delete(&key, Expect::Version(request.version));
            match self.store.commit(batch).await {
                Err(error) if !error.is_conflict() => return Err(error),
                _ => {}
            }
        }
        for run in runs.into_iter().skip(RUNS_KEPT_MAX).filter(|run| !asked_for.contains(run)) {
            self.forget(&ended_key(run)).await?;
            self.forget_run(run).await?;
        }
        Ok(())
    }

    /// Forgets everything about a run, except that it has ended.
    pub async fn forget_run(&self, id: u64) -> Result<(), SystemStoreError> {
        self.forget(&plan_prefix(id)).await?;
        self.forget(&journal_prefix(id)).await?;
        self.forget(&left_alone_key(id)).await?;
        self.forget(&cancel_key(id)).await?;
        // Delete this last, so that a run that is half forgotten is found again.
        self.forget(&head_key(id)).await
    }

    async fn forget(&self, prefix: &str) -> Result<(), SystemStoreError> {
        let records: Vec<(String, Versioned<IgnoredAny>)> = self.store.list(prefix).await?;
        for some in records.chunks(DELETES_PER_WRITE) {
            let mut batch = Batch::default();
            for (key, _) in some {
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

/// Notes that the key gave this run.
fn use_key(
    batch: &mut Batch,
    key: Option<(&str, Expect)>,
    run: u64,
    now: SystemTime,
) -> Result<(), SystemStoreError> {
    let Some((key, unused)) = key else { return Ok(()) };
    let at_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    batch.put(&request_key(key), &Requested { key: key.to_owned(), run, at_s }, unused)
}

/// A clock that was ahead for a while may have dated the request in the future: it must not stay valid until
/// then.
fn is_expired(request: &Requested, now: SystemTime) -> bool {
    let now_s = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    now_s.abs_diff(request.at_s) >= IDEMPOTENCY.as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gives_its_run_for_a_day_whichever_clock_dated_it() {
        let now = UNIX_EPOCH + Duration::from_secs(10 * 86_400);
        let table =
            [(-86_401, true), (-86_399, false), (0, false), (60, false), (86_399, false), (86_401, true)];
        for (s, expired) in table {
            let request =
                Requested { key: "k".into(), run: 1, at_s: (10 * 86_400u64).saturating_add_signed(s) };
            assert_eq!(is_expired(&request, now), expired, "{s} s from now");
        }
    }
}
