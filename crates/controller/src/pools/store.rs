//! Where pools are in the system group.
//!
//! ```text
//! pools/head             the revision and the last token; every commit is conditional on it
//! pools/pool/POOL        a pool's shard count
//! pools/member/POOL/ID   a member, and what it owns
//! pools/log/REVISION     what each of the last commits changed
//! pools/beat/POOL/ID     nothing but its version, which each heartbeat raises
//! pools/restore          the restore that has not finished, if there is one
//! ```
//!
//! A gateway reads the pools and members once, and then follows the log. Heartbeats touch neither, so they
//! conflict with nothing but the member's own expiry.

use std::sync::Arc;

use evenkeel_cluster::restore_source::RESTORE_KEY;
use serde::{Deserialize, Serialize};

use super::state::{Delta, Member, MemberRef, Pool, PoolHead, State};
use super::timers::Beats;
use crate::system_store::{Batch, CHANGE_ATTEMPTS_MAX, Expect, SystemStore, SystemStoreError, Versioned};

pub(super) const HEAD_KEY: &str = "pools/head";
const POOLS: &str = "pools/pool/";
const MEMBERS: &str = "pools/member/";
const LOG: &str = "pools/log/";
const BEATS: &str = "pools/beat/";
/// A gateway that is further behind reads everything again.
const LOG_ENTRIES_KEPT: u64 = 128;

/// Stored, so the field names are fixed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Head {
    revision: u64,
    last_token: u64,
    /// Chosen at random by the first commit. It shows a gateway that its copy is of another cluster.
    history: u32,
}

fn log_key(revision: u64) -> String {
    format!("{LOG}{revision:020}")
}

pub(super) fn beat_key(pool: &str, id: &str) -> String {
    format!("{BEATS}{pool}/{id}")
}

/// One gateway's copy of the pools.
pub(super) struct PoolStore {
    store: SystemStore,
    state: Arc<State>,
    history: u32,
}

impl PoolStore {
    pub(super) fn new(store: SystemStore) -> Self {
        Self { store, state: Arc::default(), history: 0 }
    }

    pub(super) fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Afterwards the copy has every commit that was acknowledged before the call.
    pub(super) async fn catch_up(&mut self) -> Result<(), SystemStoreError> {
        let mut revision = 0;
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            let head: Head = self.store.get(HEAD_KEY).await?.map(|head| head.value).unwrap_or_default();
            revision = head.revision;
            let behind =
                head.revision.checked_sub(self.state.revision).filter(|_| head.history == self.history);
            let start = match behind {
                Some(0) => return Ok(()),
                Some(behind) if behind < LOG_ENTRIES_KEPT => State::clone(&self.state),
                _ => self.read_all(head).await?,
            };
            if let Some(state) = self.replay(start).await?.filter(|state| state.revision >= head.revision) {
                (self.state, self.history) = (Arc::new(state), head.history);
                return Ok(());
            }
        }
        Err(SystemStoreError::Conflict { key: HEAD_KEY.to_owned(), current_version: revision })
    }

    /// The lists are no snapshot: records may be newer than `head` until the log has been replayed.
    async fn read_all(&self, Head { revision, last_token, .. }: Head) -> Result<State, SystemStoreError> {
        let restore = self.store.get(RESTORE_KEY).await?.map(|stored| stored.value);
        let mut state = State { revision, last_token, restore, ..State::default() };
        for (key, Versioned { value: head, .. }) in self.store.list::<PoolHead>(POOLS).await? {
            state.pools.insert(key[POOLS.len()..].to_owned(), Arc::new(Pool { head, ..Pool::default() }));
        }
        for (key, member) in self.store.list::<Member>(MEMBERS).await? {
            if let Some((pool, id)) = key[MEMBERS.len()..].split_once('/')
                && let Some(pool) = state.pools.get_mut(pool)
            {
                Arc::make_mut(pool).members.insert(id.to_owned(), Arc::new(member.value));
            }
        }
        Ok(state)
    }

    /// `None` if the log no longer reaches back to this state.
    async fn replay(&self, mut state: State) -> Result<Option<State>, SystemStoreError> {
        for (_, delta) in self.store.list_after::<Delta>(LOG, &log_key(state.revision)).await? {
            if delta.value.revision != state.revision + 1 {
                return Ok(None);
            }
            state.apply(delta.value);
        }
        Ok(Some(state))
    }

    /// Stores a draft of the copy, if no other commit came first and `conditions` hold. A draft without
    /// changes is not stored.
    pub(super) async fn commit(&mut self, draft: State, conditions: Batch) -> Result<(), SystemStoreError> {
        let delta = self.state.delta_to(&draft);
        if delta.pools.is_empty() && delta.restore.is_none() && draft.last_token == self.state.last_token {
            return Ok(());
        }
        // The head is written by every commit and by nothing else, so its version is the revision.
        let (expect, history) = match self.state.revision {
            0 => (Expect::Absent, rand::random_range(1..=u32::MAX)),
            revision => (Expect::Version(revision), self.history),
        };
        let mut batch = Batch::default();
        batch.put(
            HEAD_KEY,
            &Head { revision: draft.revision, last_token: draft.last_token, history },
            expect,
        )?;
        batch.append(conditions);
        add_delta(&mut batch, &delta)?;
        self.store.commit(batch).await?;
        (self.state, self.history) = (Arc::new(draft), history);
        Ok(())
    }
}

fn add_delta(batch: &mut Batch, delta: &Delta) -> Result<(), SystemStoreError> {
    batch.put(&log_key(delta.revision), delta, Expect::Anything)?;
    if let Some(oldest) = delta.revision.checked_sub(LOG_ENTRIES_KEPT) {
        batch.delete(&log_key(oldest), Expect::Anything);
    }
    match delta.restore.as_ref().map(|restore| &restore.unfinished) {
        Some(Some(restore)) => batch.put(RESTORE_KEY, restore, Expect::Anything)?,
        Some(None) => batch.delete(RESTORE_KEY, Expect::Anything),
        None => {}
    }
    for (name, pool) in &delta.pools {
        match &pool.head {
            Some(head) => batch.put(&format!("{POOLS}{name}"), head, Expect::Anything)?,
            None => batch.delete(&format!("{POOLS}{name}"), Expect::Anything),
        }
        for (id, member) in &pool.members {
            let key = format!("{MEMBERS}{name}/{id}");
            let Some(member) = member else {
                batch.delete(&key, Expect::Anything);
                batch.delete(&beat_key(name, id), Expect::Anything);
                continue;
            };
            batch.put(&key, member, Expect::Anything)?;
            if member.since == delta.revision {
                batch.put(&beat_key(name, id), &(), Expect::Anything)?;
            }
        }
    }
    Ok(())
}

pub(super) async fn read_beats(store: &SystemStore) -> Result<Beats, SystemStoreError> {
    let mut beats = Beats::new();
    for (key, beat) in store.list::<()>(BEATS).await? {
        if let Some((pool, id)) = key[BEATS.len()..].split_once('/') {
            beats.entry(pool.to_owned()).or_default().insert(id.to_owned(), beat.version);
        }
    }
    Ok(beats)
}

/// Conditions for a commit that removes these members: none has sent another heartbeat.
pub(super) fn still_silent(members: &[(MemberRef, u64)]) -> Batch {
    let mut conditions = Batch::default();
    for (MemberRef { pool, id, .. }, version) in members {
        conditions.delete(&beat_key(pool, id), Expect::Version(*version));
    }
    conditions
}
