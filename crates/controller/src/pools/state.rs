//! All pools at one revision, and the difference between two revisions. Pure.
//!
//! A copy shares the pools and members that it has not changed, so copying and comparing are cheap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_api::pools as api;
use evenkeel_protocol::v1::{Assignment, Grant};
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
    /// While there is one, no shard is granted.
    pub(super) restore: Option<Restore>,
}

/// A restore of the whole cluster that has not finished. Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Restore {
    pub id: u64,
    /// In RFC 3339.
    pub since: String,
    /// What its client has called the backup.
    pub source: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Pool {
    pub(super) head: PoolHead,
    /// By id.
    pub(super) members: BTreeMap<String, Arc<Member>>,
}

/// Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PoolHead {
    pub(super) shards: u32,
    /// When the pool or one of its members last changed.
    pub(super) revision: u64,
    /// How many members have expired.
    pub(super) expiries: u64,
    /// Its last member has left by itself, so nobody misses an owner.
    pub(super) idle: bool,
    /// Most owners have expired together, as after an outage. It is rebalanced automatically while they return.
    pub(super) regrouping: bool,
    /// By shard.
    pub(super) failures: BTreeMap<u32, Failure>,
}

/// A shard that members could not load. Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Failure {
    pub(super) count: u32,
    /// Of the grant that failed last.
    pub(super) token: u64,
    /// Its backoff has passed, so a member that has failed at it may try again.
    pub(super) due: bool,
    pub(super) error: String,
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
    /// It always waits for its assignment, so it gets offers in place of grants.
    pub(super) confirms: bool,
    /// Shards that its next request will turn into grants. It knows nothing of them, so they can be taken back.
    pub(super) offered: BTreeSet<u32>,
    /// The version of its heartbeat when it was found to have missed heartbeats or an offer.
    pub(super) silent: Option<u64>,
    pub(super) drained: bool,
    /// Its heartbeats are refused.
    pub(super) evicted: bool,
    /// The id of the member to which an operator sends what is `asked`.
    pub(super) successor: Option<String>,
    /// The token with which it last failed at each shard, until it is forgiven.
    pub(super) failed: BTreeMap<u32, u64>,
    /// How often it was forgiven for failing at shards that others could load.
    pub(super) strikes: u32,
}

impl Member {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }

    pub(super) fn heartbeat_ms(&self) -> u32 {
        self.timeout_ms / 100 * HEARTBEAT_PERCENT_OF_TIMEOUT
    }

    /// Whether it is about to go, or may have gone.
    pub(super) fn is_departing(&self) -> bool {
        self.leaving || self.evicted || self.silent.is_some()
    }

    pub(super) fn takes_shards(&self) -> bool {
        !self.is_departing() && !self.drained
    }

    /// Owned or offered.
    pub(super) fn shards(&self) -> impl Iterator<Item = u32> + '_ {
        self.owns.keys().chain(&self.offered).copied()
    }

    pub(super) fn shards_count(&self) -> usize {
        self.owns.len() + self.offered.len()
    }

    /// The member must be marked as changed.
    pub(super) fn ask(&mut self, shards: BTreeSet<u32>, successor: Option<String>) {
        (self.asked, self.asked_at, self.successor) = (shards, self.revision, successor);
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

    /// How many shards are neither owned nor offered.
    pub(super) fn vacant(&self) -> u32 {
        self.unowned().saturating_sub(self.members.values().map(|member| member.offered.len() as u32).sum())
    }

    /// The ids of the members that have failed at a shard which another one runs.
    pub(super) fn failing_members(&self) -> BTreeSet<&str> {
        if self.members.values().all(|member| member.failed.is_empty()) {
            return BTreeSet::new();
        }
        let running = self
            .members
            .values()
            .flat_map(|member| member.owns.keys().filter(|shard| !member.failed.contains_key(shard)));
        let running: BTreeSet<_> = running.collect();
        let failing = self
            .members
            .iter()
            .filter(|(_, member)| member.failed.keys().any(|shard| running.contains(shard)));
        failing.map(|(id, _)| id.as_str()).collect()
    }

    pub(super) fn describe(&self, name: &str) -> api::Pool {
        let failing = self.failing_members();
        let state = |id: &str, member: &Member| {
            let states = [
                (member.evicted, "evicted"),
                (member.leaving, "leaving"),
                (member.silent.is_some(), "silent"),
                (member.drained, "drained"),
                (failing.contains(id), "failing"),
            ];
            states.into_iter().find(|(holds, _)| *holds).map_or("active", |(_, state)| state).to_owned()
        };
        let failures = self.head.failures.iter().map(|(&shard, failure)| api::FailingShard {
            shard,
            failures: failure.count,
            error: failure.error.clone(),
        });
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|(_, member)| member.since);
        let members = members.into_iter().map(|(id, member)| api::PoolMember {
            state: state(id, member),
            member_id: id.clone(),
            name: member.name.clone(),
            info: member.info.clone(),
            owns: member.grants().map(|Grant { shard, token }| api::Grant { shard, token }).collect(),
            unloading: member.owns.keys().copied().filter(|shard| member.is_unloading(*shard)).collect(),
            leaving: member.leaving,
            timeout_ms: member.timeout_ms,
        });
        api::Pool {
            failing: failures.collect(),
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

    /// `None` once that stay has ended.
    pub(super) fn stay(&self, who: &MemberRef) -> Option<&Member> {
        self.member(&who.pool, &who.id).ok().filter(|member| member.since == who.since)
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
            (
                name.clone(),
                PoolDelta { head: after.map(|pool| pool.head.clone()), members: members.collect() },
            )
        });
        let restore =
            (self.restore != next.restore).then(|| RestoreDelta { unfinished: next.restore.clone() });
        Delta { revision: next.revision, last_token: next.last_token, pools: pools.collect(), restore }
    }

    /// A delta holds whole records, so it may be applied to records that are newer already, as long as all
    /// later deltas follow.
    pub(super) fn apply(&mut self, delta: Delta) {
        (self.revision, self.last_token) = (delta.revision, delta.last_token);
        if let Some(RestoreDelta { unfinished }) = delta.restore {
            self.restore = unfinished;
        }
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
    /// Absent unless it has changed, so that the commits of gateways before release 0.5.0 keep it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restore: Option<RestoreDelta>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreDelta {
    pub(super) unfinished: Option<Restore>,
}

/// `None` stands for a removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PoolDelta {
    pub(super) head: Option<PoolHead>,
    pub(super) members: BTreeMap<String, Option<Member>>,
}

/// The pool, marked as changed in this revision. It is created if there is none.
pub(super) fn pool_mut<'a>(draft: &'a mut State, name: &str) -> &'a mut Pool {
    let pool = Arc::make_mut(draft.pools.entry(name.to_owned()).or_default());
    pool.head.revision = draft.revision;
    pool
}

/// The member of a pool that is marked as changed, marked likewise. It is created if there is none.
pub(super) fn member_mut<'a>(pool: &'a mut Pool, id: &str) -> &'a mut Member {
    let member = Arc::make_mut(pool.members.entry(id.to_owned()).or_default());
    member.revision = pool.head.revision;
    member
}

/// One stay of a member in a pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberRef {
    pub(super) pool: String,
    pub(super) id: String,
    pub(super) since: u64,
}
