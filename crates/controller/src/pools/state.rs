//! All pools at one revision, and the difference between two revisions. Pure.
//!
//! A copy shares the pools and members that it has not changed, so copying and comparing are cheap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::v1::{self, Assignment, Grant};
use serde::{Deserialize, Serialize};

use super::refused::Refused;

/// A member may lose two heartbeats in a row, and still has a tenth of its timeout to unload.
const HEARTBEAT_PERCENT_OF_TIMEOUT: u32 = 30;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// Grows by one with each commit.
    pub(super) revision: u64,
    /// Of all pools, including deleted ones.
    pub(super) last_token: u64,
    pub(super) pools: BTreeMap<String, Arc<Pool>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pool {
    pub(super) head: PoolHead,
    /// By id.
    pub(super) members: BTreeMap<String, Arc<Member>>,
}

/// Stored, so the field names are fixed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PoolHead {
    pub(super) shards: u32,
    /// When the pool or one of its members last changed.
    pub(super) revision: u64,
    /// How many members have expired.
    pub(super) expiries: u64,
    /// Its last member has left by itself, so nobody misses an owner.
    pub(super) idle: bool,
}

/// Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) info: String,
    pub(super) timeout_ms: u32,
    pub(super) automatic: bool,
    /// The revision at which it joined. A join that was delayed can bring an id back after it has expired.
    pub(super) since: u64,
    /// When it last changed.
    pub(super) revision: u64,
    pub(super) leaving: bool,
    /// The token of each shard.
    pub(super) owns: BTreeMap<u32, u64>,
    /// The shards that a rebalance has asked for, and that have no answer yet.
    pub(super) asked: BTreeSet<u32>,
    /// The revision of that rebalance.
    pub(super) asked_at: u64,
    /// The revision at which it last declined each shard that it still owns.
    pub(super) declined: BTreeMap<u32, u64>,
}

impl Member {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }

    pub(super) fn heartbeat_ms(&self) -> u32 {
        self.timeout_ms / 100 * HEARTBEAT_PERCENT_OF_TIMEOUT
    }

    pub(super) fn holds(&self, grant: &Grant) -> bool {
        self.owns.get(&grant.shard) == Some(&grant.token)
    }

    pub(super) fn grants(&self) -> impl Iterator<Item = Grant> + '_ {
        self.owns.iter().map(|(&shard, &token)| Grant { shard, token })
    }

    pub(super) fn is_unloading(&self, shard: u32) -> bool {
        self.leaving || self.asked.contains(&shard)
    }

    pub(super) fn assignment(&self) -> Assignment {
        let (unload, keep) = self.grants().partition(|grant| self.is_unloading(grant.shard));
        Assignment { keep, unload, heartbeat_ms: self.heartbeat_ms(), revision: self.revision }
    }
}

impl Pool {
    pub(super) fn is_automatic(&self) -> bool {
        self.members.values().any(|member| member.automatic)
    }

    pub(super) fn unowned(&self) -> u32 {
        let owned: usize = self.members.values().map(|member| member.owns.len()).sum();
        self.head.shards.saturating_sub(owned as u32)
    }

    pub(super) fn to_v1(&self, name: &str) -> v1::Pool {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|(_, member)| member.since);
        let members = members.into_iter().map(|(id, member)| v1::PoolMember {
            member_id: id.clone(),
            name: member.name.clone(),
            info: member.info.clone(),
            owns: member.grants().collect(),
            unloading: member.owns.keys().copied().filter(|shard| member.is_unloading(*shard)).collect(),
            leaving: member.leaving,
            timeout_ms: member.timeout_ms,
        });
        v1::Pool {
            name: name.to_owned(),
            shards: self.head.shards,
            revision: self.head.revision,
            members: members.collect(),
            automatic: self.is_automatic(),
            unowned: self.unowned(),
        }
    }
}

impl State {
    pub(super) fn pool(&self, name: &str) -> Result<&Pool, Refused> {
        self.pools.get(name).map(|pool| &**pool).ok_or_else(|| Refused::UnknownPool { pool: name.to_owned() })
    }

    pub(super) fn member(&self, pool: &str, id: &str) -> Result<&Member, Refused> {
        let member = self.pools.get(pool).and_then(|pool| pool.members.get(id));
        member.map(|member| &**member).ok_or_else(|| Refused::gone(pool, id))
    }

    pub(super) fn members_count(&self) -> usize {
        self.pools.values().map(|pool| pool.members.len()).sum()
    }

    /// A copy to make the next revision from.
    pub(super) fn draft(&self) -> Self {
        Self { revision: self.revision + 1, ..self.clone() }
    }

    /// What turns this state into `next`.
    pub(super) fn delta_to(&self, next: &Self) -> Delta {
        let none = BTreeMap::new();
        let pools = differences(&self.pools, &next.pools).map(|(name, before, after)| {
            let [of_before, of_after] = [before, after].map(|pool| pool.map_or(&none, |pool| &pool.members));
            let members = differences(of_before, of_after).map(|(id, _, after)| (id.clone(), after.cloned()));
            (name.clone(), PoolDelta { head: after.map(|pool| pool.head), members: members.collect() })
        });
        Delta { revision: next.revision, last_token: next.last_token, pools: pools.collect() }
    }

    /// A delta holds whole records, so it may be applied to records that are newer already, as long as all
    /// later deltas follow.
    pub(super) fn apply(&mut self, delta: Delta) {
        (self.revision, self.last_token) = (delta.revision, delta.last_token);
        for (name, PoolDelta { head, members }) in delta.pools {
            let Some(head) = head else {
                self.pools.remove(&name);
                continue;
            };
            let pool = Arc::make_mut(self.pools.entry(name).or_default());
            pool.head = head;
            for (id, member) in members {
                match member {
                    Some(member) => pool.members.insert(id, Arc::new(member)),
                    None => pool.members.remove(&id),
                };
            }
        }
    }
}

/// The keys whose values are not shared, with the value on each side.
fn differences<'a, T>(
    before: &'a BTreeMap<String, Arc<T>>,
    after: &'a BTreeMap<String, Arc<T>>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    let removed = before.iter().filter(|(key, _)| !after.contains_key(*key));
    let changed = after.iter().filter_map(|(key, new)| match before.get(key) {
        Some(old) if Arc::ptr_eq(old, new) => None,
        old => Some((key, old.map(|old| &**old), Some(&**new))),
    });
    removed.map(|(key, old)| (key, Some(&**old), None)).chain(changed)
}

/// What one commit changed. Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Delta {
    pub(super) revision: u64,
    pub(super) last_token: u64,
    pub(super) pools: BTreeMap<String, PoolDelta>,
}

/// `None` stands for a removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PoolDelta {
    pub(super) head: Option<PoolHead>,
    pub(super) members: BTreeMap<String, Option<Member>>,
}
